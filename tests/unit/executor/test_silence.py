"""A monitor without a verdict says nothing of the service: it is asked again, and people are told when it goes on."""

import asyncio
import os
import signal

import pytest

from hamail.core.model.executor_messages import GroupUp, ResourceDegraded, ResourceFailed, ResourceUp, RestartResource
from hamail.executor.resources import agent_warnings, monitoring
from hamail.executor.resources.agent_warnings import WarningFilter
from hamail.executor.resources.monitoring import InconclusiveMonitors
from hamail.executor.runner.agents import ActionResult
from hamail.system import patience
from tests.unit.executor.process_clock import until, virtual_clock  # noqa: F401
from tests.unit.executor.world import World, root_folder, service_agent, world, write_agent
from tests.unit.services.support import on_an_idle_machine
from tests.unit.system.patience_kit import starved

__all__ = ["starved"]  # The tests use these fixtures.

pytestmark = pytest.mark.root


@pytest.fixture(autouse=True)
def idle(monkeypatch):
    on_an_idle_machine(monkeypatch)


@pytest.fixture
def folder(monkeypatch):
    monkeypatch.setattr(monitoring, "RETRY_S", 0.1)
    monkeypatch.setattr("hamail.executor.resources.resource.RETRY_S", 0.1)
    with root_folder() as made:
        yield made


async def up(w: World, *resources) -> None:
    assert (await w.clean(w.group(*resources))).ok
    assert w.start(w.group(*resources)) == ""
    await w.wait_for(GroupUp)


def failures(w: World):
    return [n for n in w.notices if isinstance(n, ResourceFailed)]


@pytest.mark.slow
async def test_the_end_of_the_agent_server_is_no_failure_of_a_service(folder):
    async with world(folder) as w:
        await up(w, w.resource("smtp", monitor_interval_ms=500))
        asked = w.log("smtp").count("monitor")
        with w.gate("smtp", "monitor"):
            await until(lambda: w.log("smtp").count("monitor") > asked)
            os.kill(w.executor._tools.processes._server_pid, signal.SIGKILL)
            await until(lambda: w.executor._tools.processes._replacement)
        asked = w.log("smtp").count("monitor")
        while w.log("smtp").count("monitor") < asked + 2:
            await asyncio.sleep(0.01)
        assert not failures(w) and w.executor.welcome().groups["mail"].resources == {"smtp": "up"}


@pytest.fixture
def slow(folder):
    """An agent whose monitor hangs while the file `late` exists."""
    waits = (
        f'    if action == "monitor" and os.path.exists("{folder}/late"):\n'
        '        os.execvp("sleep", ["sleep", "1000"])\n'
    )
    text = service_agent("late").replace(
        '    if mode == action + "-hang":\n', f'{waits}    if mode == action + "-hang":\n'
    )
    write_agent(folder / "agents", "hamail", "late", text)
    return {"agent": "hamail:late", "monitor_interval_ms": 500, "monitor_timeout_ms": 300}


async def test_one_late_monitor_is_nothing_and_more_of_them_are_told(folder, slow, expect_message):
    async with world(folder) as w:
        await up(w, w.resource("smtp", **slow))
        (folder / "late").touch()
        trouble = (await w.wait_for(ResourceDegraded)).trouble
        assert trouble is not None and trouble.cause == "unwatched"
        expect_message(trouble.text, "monitor", "300")
        (folder / "late").unlink()
        assert (await w.wait_for(ResourceDegraded)).trouble is None
        assert not failures(w)


async def test_a_service_that_is_silent_for_long_has_failed(folder, slow, monkeypatch, expect_message):
    monkeypatch.setattr(monitoring, "SILENCE_MAX_S", 1.5)
    async with world(folder) as w:
        await up(w, w.resource("smtp", **slow))
        (folder / "late").touch()
        expect_message((await w.wait_for(ResourceFailed)).detail, "monitor")
        (folder / "late").unlink()
        assert w.ask(RestartResource, group="mail", epoch=1, resource="smtp") == ""
        await w.wait_for(ResourceUp, lambda n: n.resource == "smtp")


@pytest.mark.slow
@pytest.mark.usefixtures("starved")
async def test_a_starved_monitor_does_not_make_its_service_fail(folder, slow, monkeypatch):
    monkeypatch.setattr(monitoring, "SILENCE_MAX_S", 0.1)
    monkeypatch.setattr(patience, "OVERTIME_S_MAX", 0.3)
    async with world(folder) as w:
        await up(w, w.resource("smtp", **slow))
        (folder / "late").touch()
        await until(lambda: any(isinstance(notice, ResourceDegraded | ResourceFailed) for notice in w.notices))
        assert not failures(w)


async def test_a_process_that_ends_is_a_failure_at_once_also_while_its_monitor_is_silent(folder, slow, expect_message):
    async with world(folder) as w:
        await up(w, w.resource("smtp", **slow))
        (folder / "late").touch()
        await w.wait_for(ResourceDegraded)
        os.kill(w.pid("smtp"), signal.SIGKILL)
        expect_message((await w.wait_for(ResourceFailed, wait_s=0.5)).detail)


async def test_a_monitor_that_looked_before_the_process_ended_does_not_revive_it(folder):
    answers_late = f"""    code = globals()[action](state, mode)
    if action == "monitor" and code == 0 and os.path.exists(state + ".gate-answer"):
        open("{folder}/looked", "w").close()
        fcntl.flock(open(state + ".gate-answer"), fcntl.LOCK_SH)
    return code
"""
    text = service_agent("late").replace("    return globals()[action](state, mode)\n", answers_late)
    write_agent(folder / "agents", "hamail", "late", text)
    async with world(folder) as w:
        await up(w, w.resource("smtp", agent="hamail:late", monitor_interval_ms=500))
        with w.gate("smtp", "answer"):
            await until((folder / "looked").exists)
            os.kill(w.pid("smtp"), signal.SIGKILL)
            await w.wait_for(ResourceFailed)
            asked, known = w.log("smtp").count("monitor"), len(w.notices)
        while w.log("smtp").count("monitor") == asked:
            await asyncio.sleep(0.01)
        assert not [n for n in w.notices[known:] if isinstance(n, ResourceUp)]
        assert w.executor.welcome().groups["mail"].resources == {"smtp": "failed"}


@pytest.mark.slow
async def test_what_stands_on_a_restarted_service_is_not_restarted_for_a_late_monitor(folder, slow):
    async with world(folder) as w:
        await up(w, w.resource("db"), w.resource("smtp", after=("db",), **slow))
        (folder / "late").touch()
        before = w.pid("smtp")
        assert w.ask(RestartResource, group="mail", epoch=1, resource="db") == ""
        await w.wait_for(ResourceUp, lambda n: n.resource == "db")
        await asyncio.sleep(0.5)
        assert w.pid("smtp") == before and not failures(w)


def result(**given) -> ActionResult:
    fields = {"action": "monitor", "exit_code": None, "detail": "", "timed_out": True, "took_ms": 20_000} | given
    return ActionResult(**fields)


def test_when_silence_is_a_failure(monkeypatch):
    clock = [1000.0]
    monkeypatch.setattr(monitoring.time, "monotonic", lambda: clock[0])
    service = InconclusiveMonitors(storage=False)
    assert not service.count_and_check_failed(result(took_ms=400_000)), "once is never enough"
    assert service.count_and_check_failed(result())
    service.reset()
    assert not service.count_and_check_failed(result())
    clock[0] += 159
    assert not service.count_and_check_failed(result(stuck=("x",)))
    for _ in range(3):
        clock[0] += 100
        assert not service.count_and_check_failed(result(timed_out=False)), "what was not run accuses nobody"
        assert not service.count_and_check_failed(result(exit_code=126, timed_out=False))
    assert service.count_and_check_failed(result())
    assert InconclusiveMonitors(storage=True).count_and_check_failed(result(stuck=("x",))), (
        "dead storage keeps its monitor in the kernel"
    )


def test_a_warning_is_news_once_a_day(monkeypatch):
    clock = [0.0]
    monkeypatch.setattr(agent_warnings.time, "monotonic", lambda: clock[0])
    warned = WarningFilter()
    assert [warned.is_new(f"login took {s} s") for s in ("2.3", "2.4", "12.0")] == [True, False, False]
    assert sum(warned.is_new(f"{'x' * i} is odd") for i in range(100)) == agent_warnings.WARNINGS_PER_DAY - 1
    clock[0] += agent_warnings.DAY_S
    assert warned.is_new("login took 2.3 s")

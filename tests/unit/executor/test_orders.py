"""Orders that cross each other on their way: granted while it is searched, asked twice, too many at once."""

import asyncio
import os
import subprocess

import pytest

from hamail.core import resource_order
from hamail.core.executor import scheduler
from hamail.core.executor.events import ResourceState
from hamail.core.model.cluster_spec import GROUPS_MAX, ResourceSpec
from hamail.core.model.executor_messages import (
    CleanUp,
    Configure,
    GroupDown,
    GroupStartFailed,
    GroupUp,
    PrepareStart,
    ResourceFailed,
    ResourceRestarted,
    RestartResource,
    StopGroup,
)
from hamail.executor.resources import external_restart, process_watch
from tests.messages import logged
from tests.unit.executor.process_clock import virtual_clock  # noqa: F401
from tests.unit.executor.world import META, world, write_agent

pytestmark = pytest.mark.root


async def up(w, *resources, epoch=1):
    group = w.group(*resources)
    assert (await w.clean(group)).ok
    assert w.start(group, epoch=epoch) == ""
    await w.wait_for(GroupUp)
    return group


async def test_a_start_that_is_asked_for_twice_is_done_once(folder):
    async with world(folder) as w:
        group = w.group(w.resource("smtp", delay=0.3))
        assert (await w.clean(group)).ok
        assert w.start(group) == "" and w.start(group) == ""
        await w.wait_for(GroupUp)
        await asyncio.sleep(0.05)
        assert w.log("smtp").count("start") == 1 and not [n for n in w.notices if isinstance(n, GroupUp)]


async def test_a_late_end_of_an_earlier_grant_does_not_end_the_present_one(folder):
    async with world(folder) as w:
        group = await up(w, w.resource("smtp"))
        earlier = w.executor._core.held["mail"]
        assert w.ask(StopGroup, group="mail", epoch=1, why="test") == ""
        await w.wait_for(GroupDown)
        assert w.start(group, epoch=2) == ""
        await w.wait_for(GroupUp)
        deadline = w.executor._core.deadman.get("mail")
        w.executor._core._on_group_stopped(earlier)
        assert w.executor.welcome().groups["mail"].epoch == 2
        assert w.executor._core.deadman.get("mail") == deadline is not None


async def test_more_than_it_can_do_at_once_is_refused(folder, monkeypatch, expect_message):
    async with world(folder) as w:
        group = w.group(w.resource("smtp"))
        assert (await w.clean(group)).ok
        many = tuple(w.group(name=f"g{n}") for n in range(GROUPS_MAX + 1))
        expect_message(w.ask(Configure, cluster="test", groups=many), GROUPS_MAX)
        expect_message(w.ask(CleanUp), "65")  # it must not say that nothing is left
        assert set(w.executor._core.configured) == {"mail"}
        monkeypatch.setattr(scheduler, "JOBS_MAX", 0)
        expect_message(w.ask(PrepareStart, group=group))
        expect_message(w.ask(Configure, cluster="test", groups=()))
        expect_message(w.ask(StopGroup, group="mail", epoch=1, why="test"))


async def test_a_restart_of_what_is_not_there_is_refused(folder, expect_message):
    async with world(folder) as w:
        await up(w, w.resource("smtp"))
        expect_message(w.ask(RestartResource, group="mail", epoch=1, resource="imap"), "mail", "imap")


async def test_monitoring_goes_on_after_a_bug_in_a_monitor(folder, caplog, expect_message):
    async with world(folder) as w:
        await up(w, w.resource("smtp", mode="sick"))
        smtp = w.driven("smtp")

        def bug(*_given):
            del smtp._handle_monitor_result
            raise ValueError("a bug")

        smtp._handle_monitor_result = bug
        (folder / "smtp.state.sick").touch()
        smtp.begin_monitoring(0)
        assert (await w.wait_for(ResourceFailed)).resource == "smtp"
        expect_message(logged(caplog, "CRITICAL")[0], "smtp", "ValueError('a bug')")


async def test_a_failure_is_reported_although_asking_systemd_raises(folder, monkeypatch, expect_message):
    async def bug(*_given):
        raise ValueError("a bug")

    async with world(folder) as w:
        await up(w, w.resource("smtp"))
        monkeypatch.setattr(external_restart, "service_units", lambda _cgroups: ("smtp.service",))
        monkeypatch.setattr(external_restart, "is_restarted_externally", bug)
        os.kill(w.pid("smtp"), 9)
        expect_message((await w.wait_for(ResourceFailed)).detail)


STICKY = """\
#!/bin/sh
case $1 in
meta-data) cat <<'END'
{meta}END
;;
monitor) test -e {mark} || exit 7;;
stop) exit 1;;
esac
"""


@pytest.mark.slow
async def test_a_leftover_that_cannot_be_stopped_lets_nothing_start(folder, expect_message):
    mark = folder / "mark"
    meta = META.format(name="sticky")
    write_agent(folder / "agents", "other", "sticky", STICKY.format(meta=meta, mark=mark))
    async with world(folder) as w:
        assert (await w.clean(w.group(w.resource("smtp")))).ok
        mark.touch()
        group = w.group(w.resource("smtp"), w.resource("glue", agent="other:sticky", after=("smtp",)))
        assert w.start(group) == ""
        failed = await w.wait_for(GroupStartFailed)
        assert (failed.resource, failed.clean) == ("glue", False)
        expect_message(failed.detail)
        assert "start" not in w.log("smtp")
        mark.unlink()
        lets_go = STICKY.replace("stop) exit 1", "stop) exit 0")
        write_agent(folder / "agents", "other", "sticky", lets_go.format(meta=meta, mark=mark))
        assert w.ask(StopGroup, group="mail", epoch=1, why="test") == ""
        await w.wait_for(GroupDown)


async def test_a_service_that_ends_right_after_its_start_is_not_up(folder, monkeypatch, expect_message):
    class Gone:
        def __init__(self, *_given):
            raise ProcessLookupError

    async with world(folder) as w:
        group = w.group(w.resource("smtp"))
        assert (await w.clean(group)).ok
        monkeypatch.setattr(process_watch, "PidWatch", Gone)
        assert w.start(group) == ""
        failed = await w.wait_for(GroupStartFailed)
        assert failed.clean
        expect_message(failed.detail)


async def test_a_service_that_cannot_be_watched_is_up_all_the_same_and_monitored(
    folder, monkeypatch, caplog, expect_message
):
    class Blind:
        def __init__(self, *_given):
            raise OSError(24, "Too many open files")

    async with world(folder) as w:
        with monkeypatch.context() as m:
            m.setattr(process_watch, "PidWatch", Blind)
            await up(w, w.resource("smtp"))
        unwatched = next(line for line in logged(caplog, "WARNING") if "Too many open files" in line)
        expect_message(unwatched, "smtp", replace={r"\d+": "N"})
        os.kill(w.pid("smtp"), 9)
        assert (await w.driven("smtp").monitor_once()).exit_code == 7
        assert (await w.wait_for(ResourceFailed)).resource == "smtp"


async def test_the_process_that_the_agent_names_last_is_the_one_that_is_watched(folder, expect_message):
    async with world(folder) as w:
        await up(w, w.resource("smtp"))
        first = w.pid("smtp")
        second = subprocess.Popen(["sleep", "1000"])
        ticks = open(f"/proc/{second.pid}/stat").read().rpartition(")")[2].split()[19]
        (folder / "smtp.state").write_text(f"{second.pid} {ticks}")
        smtp = w.driven("smtp")
        await smtp.monitor_once()
        assert [pid for pid, _ticks in smtp._main.watches] == [second.pid]
        os.kill(first, 9)
        await asyncio.sleep(0.1)
        assert smtp.state is ResourceState.UP
        second.kill()
        second.wait()
        expect_message((await w.wait_for(ResourceFailed)).detail, second.pid)


async def test_what_is_being_started_is_not_monitored(folder):
    async with world(folder) as w:
        await up(w, w.resource("smtp", monitor_interval_ms=1000))
        smtp = w.driven("smtp")
        smtp.state = ResourceState.STARTING
        before = w.log("smtp").count("monitor")
        smtp.begin_monitoring(0)
        await asyncio.sleep(0.3)
        assert w.log("smtp").count("monitor") == before
        smtp.state = ResourceState.UP
        smtp.begin_monitoring(0)
        await asyncio.sleep(0.3)
        assert w.log("smtp").count("monitor") == before + 1


@pytest.mark.slow
async def test_a_restart_brings_up_everything_that_went_down_below_it(folder):
    """The storage was restarted and did not come back, so what stands on it is down; the topmost is asked for next."""
    write_agent(folder / "agents", "hamail", "lvm")
    async with world(folder) as w:
        await up(
            w,
            w.resource("store", agent="hamail:lvm"),
            w.resource("smtp", after=("store",)),
            w.resource("top", after=("smtp",)),
        )
        state = folder / "store.state"
        os.kill(w.pid("store"), 9)
        await w.wait_for(ResourceFailed)
        state.unlink()
        state.mkdir()  # its start fails from now on
        assert w.ask(RestartResource, group="mail", epoch=1, resource="store") == ""
        assert not (await w.wait_for(ResourceRestarted)).ok
        state.rmdir()
        assert w.ask(RestartResource, group="mail", epoch=1, resource="top") == ""
        assert (await w.wait_for(ResourceRestarted)).ok
        resources = w.executor.welcome().groups["mail"].resources
        assert resources == {"store": "up", "smtp": "up", "top": "up"}
        assert sorted(resources, key=w.last_start_s) == ["store", "smtp", "top"]


def test_resources_that_wait_for_each_other_have_no_order():
    """The configuration refuses them; whoever has taken hamaild over may send them all the same."""
    ring = tuple(ResourceSpec(name=n, agent="hamail:x", after=(m,)) for n, m in (("a", "b"), ("b", "a")))
    assert resource_order.all_dependents(ring, "a") == resource_order.all_dependencies(ring, "a") == ()

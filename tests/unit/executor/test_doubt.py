"""What the executor does not know for sure counts as running: faults that its chaos has found, with real processes."""

import asyncio
import os
import resource
import shutil
import signal
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

from hamail.core.executor.effects import Checkpoint, HeldGroup
from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec
from hamail.core.model.executor_messages import (
    CleanUp,
    CleanUpResult,
    Configure,
    DeadlinePassed,
    GroupDown,
    GroupStartFailed,
    GroupStopFailed,
    GroupUp,
    PrepareStart,
    ResourceRestarted,
    RestartResource,
    SetMaintenanceMode,
    StopGroup,
    StrayFound,
)
from hamail.executor import message_encoding
from hamail.executor.allowlist import ALLOW_ALL
from hamail.executor.executor import CheckpointFile
from hamail.executor.resources import kernel_checks
from hamail.executor.resources import resource as resource_module
from hamail.executor.resources.addresses_and_mounts import MountPoint
from hamail.executor.resources.group_driver import GroupDriver
from hamail.executor.resources.strays import StrayAddressesAndMounts
from hamail.executor.runner.agents import NAME, AgentCatalog, AgentError
from hamail.executor.runner.job_runner import Job, JobRunner
from hamail.executor.runner.process_sets import detect_process_sets, is_zombie
from hamail.executor.watchdog import Watchdog
from tests.harness.needs import lacking
from tests.steady import at_once
from tests.unit.executor.process_clock import until, virtual_clock  # noqa: F401
from tests.unit.executor.world import world, write_agent

pytestmark = pytest.mark.root


async def up(w, *resources):
    group = w.group(*resources)
    assert (await w.clean(group)).ok
    assert w.start(group) == ""
    await w.wait_for(GroupUp)
    return group


def start_by_hand(folder, name):
    """A service as an executor before this one has left it: outside of any set, known to its agent."""
    agent = folder / "agents" / "hamail" / "service"
    if not agent.exists():
        write_agent(folder / "agents", "hamail", "service")
    state = folder / f"{name}.state"
    subprocess.run(
        [agent, "start"], env=os.environ | {"OCF_RESKEY_state": str(state)}, check=True, stdout=subprocess.DEVNULL
    )
    return int(state.read_text().split()[0])


def runs(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] not in "ZX"
    except OSError:
        return False


def full(_page):
    raise OSError(28, "No space left on device")


async def test_a_restart_asked_for_right_after_a_stop_does_not_outlive_it(folder, expect_message):
    async with world(folder) as w:
        await up(w, w.resource("storage"), w.resource("smtp", after=("storage",), delay="0.1"))
        assert w.ask(StopGroup, group="mail", epoch=1, why="a move") == ""
        expect_message(w.ask(RestartResource, group="mail", epoch=1, resource="storage"), "mail", "stopping")
        await w.wait_for(GroupDown)
        await asyncio.sleep(0.3)
        assert w.log("storage").count("start") == 1
        assert not runs(w.pid("storage")) and not runs(w.pid("smtp"))


async def test_a_restart_under_way_ends_with_the_stop(folder):
    async with world(folder) as w:
        await up(w, w.resource("storage"))
        with w.gate("storage", "start"):
            assert w.ask(RestartResource, group="mail", epoch=1, resource="storage") == ""
            await until(lambda: w.log("storage").count("start") == 2)
            assert w.ask(StopGroup, group="mail", epoch=1, why="a move") == ""
            await w.wait_for(GroupDown)
        await asyncio.sleep(0.3)
        assert not runs(w.pid("storage")) and not [n for n in w.notices if isinstance(n, ResourceRestarted)]


@pytest.mark.slow
async def test_what_was_left_running_in_maintenance_does_not_go_on_after_it(folder):
    pid = start_by_hand(folder, "smtp")
    spec = ResourceSpec(
        name="smtp", agent="hamail:service", parameters={"state": str(folder / "smtp.state"), "delay": "0.2"}
    )
    group = GroupSpec(name="mail", nodes=("n1",), resources=(spec,))
    CheckpointFile(folder / "held", "test-boot").write(
        Checkpoint(boot_id="test-boot", cluster="c", groups=(HeldGroup(spec=group, epoch=3),), maintenance=True)
    )
    fed = []
    (folder / "dog").touch()

    def ioctl(_fd, number, data):
        fed.append(number)
        return b"\5\0\0\0" if len(data) == 4 else data

    async with world(folder, Watchdog(str(folder / "dog"), 5, ioctl, at_once), pulse=False) as w:
        w.executor.feed()
        assert fed.pop() and runs(pid)
        fed.clear()
        assert w.ask(SetMaintenanceMode, on=False) == ""
        w.executor.feed()
        assert not fed, "the watchdog is fed while something runs that has no deadline"
        page = CheckpointFile(folder / "held", "test-boot").checkpoint
        assert page.groups and not page.maintenance, "a crash now must not forget what was left"
        async with asyncio.timeout(5):
            while w.executor._core.memory.inherited_groups:
                await asyncio.sleep(0.01)
        w.executor.feed()
        assert fed and not runs(pid)
        assert CheckpointFile(folder / "held", "test-boot").checkpoint.groups == ()


async def test_what_cannot_be_stopped_after_maintenance_starves_the_watchdog(folder, expect_message):
    spec = ResourceSpec(name="ghost", agent="other:none")
    group = GroupSpec(name="mail", nodes=("n1",), resources=(spec,))
    page = Checkpoint(boot_id="test-boot", groups=(HeldGroup(spec=group, epoch=3),), maintenance=True)
    CheckpointFile(folder / "held", "test-boot").write(page)
    async with world(folder) as w:
        assert w.ask(SetMaintenanceMode, on=False) == ""
        async with asyncio.timeout(5):
            while not CheckpointFile(folder / "held", "test-boot").checkpoint.reset_pending:
                await asyncio.sleep(0.01)
        expect_message(w.executor.watchdog.status().detail, "other:none")


@pytest.mark.slow
async def test_without_free_descriptors_nothing_is_called_stopped(folder):
    async with world(folder) as w:
        await up(w, w.resource("smtp"))
        pid = w.pid("smtp")
        before = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, before[1]))
        try:
            assert w.ask(StopGroup, group="mail", epoch=1, why="test") == ""
            failed = await w.wait_for(GroupStopFailed)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, before)
        assert "Too many open files" in failed.detail and runs(pid)
        assert w.ask(StopGroup, group="mail", epoch=1, why="test") == ""
        await w.wait_for(GroupDown)
        assert not runs(pid)


@pytest.mark.slow
async def test_without_free_descriptors_nothing_is_called_clean(folder):
    async with world(folder) as w:
        group = w.group(w.resource("smtp"))
        assert (await w.clean(group)).ok
        pid = start_by_hand(folder, "smtp")
        before = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, before[1]))
        try:
            assert w.ask(CleanUp) == ""
            cleaned = await w.wait_for(CleanUpResult)
            assert w.ask(StopGroup, group="mail", epoch=7, why="test") == ""
            await w.wait_for(GroupStopFailed)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, before)
        assert not cleaned.ok and cleaned.groups == (), "what was clean before is not clean for ever"
        os.kill(pid, signal.SIGKILL)


def test_a_process_that_cannot_be_seen_is_not_dead(monkeypatch):
    def refuse(*_arguments, **_named):
        raise OSError(24, "Too many open files")

    monkeypatch.setattr(kernel_checks.Path, "read_text", refuse)
    with pytest.raises(OSError, match="Too many"):
        kernel_checks.is_alive(1, 1)
    with pytest.raises(OSError, match="Too many"):
        kernel_checks.pids_below(Path("/sys/fs/cgroup"))


@pytest.mark.slow
async def test_epochs_that_are_over_stay_over_in_the_next_life(folder, expect_message):
    async with world(folder) as w:
        group = await up(w, w.resource("smtp"))
        assert w.ask(StopGroup, group="mail", epoch=5, why="test") == ""
        assert (await w.wait_for(GroupDown)).epoch == 5
        expect_message(w.start(group, epoch=5), "5")
    async with world(folder) as w:
        assert (await w.clean(group)).ok
        expect_message(w.start(group, epoch=5), "5")
        assert w.start(group, epoch=6) == ""
        await w.wait_for(GroupUp)


@pytest.mark.slow
async def test_a_start_whose_agent_cannot_be_used_is_not_clean_unless_the_kernel_agrees(folder, expect_message):
    agent = write_agent(folder / "agents", "other", "service")
    async with world(folder) as w:
        if w.executor._tools.sets._root is None:
            lacking("control groups")
        group = w.group(w.resource("smtp", agent="other:service"))
        assert (await w.clean(group)).ok
        agent.chmod(0o777)
        assert w.start(group, epoch=1) == ""
        assert (await w.wait_for(GroupStartFailed)).clean
        stray = subprocess.Popen(["sleep", "1000"])
        for file in w.executor._tools.sets.get("mail.smtp.service").join_files():
            Path(file).write_text(str(stray.pid))
        try:
            assert w.start(group, epoch=2) == ""
            failed = await w.wait_for(GroupStartFailed)
            assert not failed.clean
            expect_message(failed.detail, stray.pid)
        finally:
            agent.chmod(0o755)
            assert w.ask(StopGroup, group="mail", epoch=2, why="test") == ""
            await w.wait_for(GroupDown)
            stray.wait()


async def test_maintenance_that_cannot_be_written_down(folder, monkeypatch, expect_message):
    """On is refused: a new life would stop everything. Off holds at once, and is written as soon as that works."""
    async with world(folder) as w:
        await up(w, w.resource("smtp"))
        monkeypatch.setattr(w.executor._checkpoint_file, "write", full)
        expect_message(w.ask(SetMaintenanceMode, on=True))
        assert not w.executor.welcome().maintenance
        monkeypatch.undo()
        assert w.ask(SetMaintenanceMode, on=True) == ""
        monkeypatch.setattr(w.executor._checkpoint_file, "write", full)
        assert w.ask(SetMaintenanceMode, on=False) == ""
        assert CheckpointFile(folder / "held", "test-boot").checkpoint.maintenance
        monkeypatch.undo()
        w.executor.feed()
        assert not CheckpointFile(folder / "held", "test-boot").checkpoint.maintenance


async def test_a_bug_in_the_search_leaves_no_order_without_an_answer(folder, monkeypatch, expect_message):
    async with world(folder) as w:
        group = w.group(w.resource("smtp"))

        async def bug(_self):
            raise ValueError("a bug")

        monkeypatch.setattr("hamail.executor.resources.group_driver.GroupDriver._find_active", bug)
        assert w.ask(Configure, cluster="test", groups=(group,)) == ""
        assert w.ask(CleanUp) == ""
        cleaned = await w.wait_for(CleanUpResult)
        assert not cleaned.ok
        expect_message(cleaned.detail)


async def test_an_address_that_hangs_holds_up_only_its_own_group(monkeypatch):
    monkeypatch.setattr(kernel_checks, "visible_mounts", lambda _mount: [])
    groups = [
        GroupSpec(
            name=name,
            nodes=("n1",),
            resources=(ResourceSpec(name="ip", agent="hamail:vip", parameters={"address": ip}),),
        )
        for name, ip in (("a", "192.0.2.1"), ("b", "192.0.2.2"))
    ]
    told: list[StrayFound] = []
    begun: list[str] = []

    async def remove_stray(group, _addresses):
        begun.append(group.name)
        if group.name == "a":
            await asyncio.sleep(1000)
        return []

    police = StrayAddressesAndMounts(lambda: groups, remove_stray, told.append)
    looks = [asyncio.create_task(police.scan(frozenset({"192.0.2.1", "192.0.2.2"}))) for _ in range(2)]
    await asyncio.sleep(0.01)
    assert {s.group for s in told} == {"b"} and begun.count("a") == 1
    for look in looks:
        look.cancel()


async def test_given_up_runs_leave_no_descriptor_when_the_agent_server_dies(folder):
    program = write_agent(folder / "agents", "other", "hang", "#!/bin/sh\nexec sleep 1000\n")
    processes = JobRunner.fork((folder / "agents",))
    processes.attach()
    sets = detect_process_sets(folder)
    try:
        job = Job(path=program, arguments=("start",), environment={}, processes=sets.get("x"), timeout_ms=60_000)
        before = len(os.listdir("/proc/self/fd"))
        run = asyncio.create_task(processes.run(job))
        async with asyncio.timeout(5):
            while not any(r.pidfd >= 0 for r in processes._running.values()):
                await asyncio.sleep(0.01)
        os.kill(processes._server_pid, signal.SIGSTOP)  # it reports no end any more
        run.cancel()
        await asyncio.wait((run,))
        assert any(r.abandoned for r in processes._running.values())
        os.kill(processes._server_pid, signal.SIGKILL)
        async with asyncio.timeout(5):
            while processes._running:
                await asyncio.sleep(0.01)
        assert len(os.listdir("/proc/self/fd")) <= before
    finally:
        processes.close()
        sets.remove()


async def test_an_epoch_before_the_first_is_refused(folder, expect_message):
    async with world(folder) as w:
        group = w.group(w.resource("smtp"))
        assert (await w.clean(group)).ok
        expect_message(w.start(group, epoch=0), "0")


async def test_a_run_that_was_never_sent_leaves_nothing(folder, monkeypatch):
    program = write_agent(folder / "agents", "other", "hang", "#!/bin/sh\nexec sleep 1000\n")
    processes = JobRunner.fork((folder / "agents",))
    processes.attach()

    def busy(*_arguments):
        raise BlockingIOError

    monkeypatch.setattr("hamail.executor.runner.job_runner.socket.send_fds", busy)
    try:
        sets = detect_process_sets(folder)
        job = Job(
            path=program, arguments=("start",), environment={}, processes=sets.get("x"), timeout_ms=50, grace_ms=10
        )
        assert (await processes.run(job)).timed_out
        assert not processes._running
    finally:
        processes.close()
        sets.remove()


async def past_its_deadline_and_stuck(w, monkeypatch):
    """A group in an emergency stop that has failed once. Returns what `left_over` calls left: empty it to let go."""
    monkeypatch.setattr("hamail.executor.resources.resource.VERIFY_WAIT_MS", 20)
    monkeypatch.setattr("hamail.core.executor.group.EMERGENCY_RETRY_MS", 50)
    monkeypatch.setattr("hamail.core.executor.group.EMERGENCY_TRIES_MAX", 60)
    stuck = ["process 1 (stuck)"]

    async def left_over(_self):
        return list(stuck)

    group = w.group(w.resource("smtp", stop_timeout_ms=30_000, delay="0"))
    assert (await w.clean(group)).ok
    assert w.start(group, soft_s=0.5, hard_s=60) == ""
    await w.wait_for(GroupUp)
    monkeypatch.setattr("hamail.executor.resources.resource.Resource.leftovers", left_over)
    await w.wait_for(GroupStopFailed)
    assert w.executor.welcome().groups["mail"].state == "stop_failed"
    return stuck


async def test_a_stop_does_not_replace_an_emergency_stop(folder, monkeypatch):
    async with world(folder) as w:
        stuck = await past_its_deadline_and_stuck(w, monkeypatch)
        assert w.ask(StopGroup, group="mail", epoch=4, why="a move") == ""
        assert (await w.wait_for(GroupStopFailed)).epoch == 4, "who asks is answered"
        tried = w.log("smtp").count("stop")
        async with asyncio.timeout(5):
            while w.log("smtp").count("stop") < tried + 2:
                await asyncio.sleep(0.01)
        assert not [n for n in w.notices if isinstance(n, GroupStopFailed)], "once"
        stuck.clear()
        assert (await w.wait_for(GroupDown)).epoch == 4


@pytest.mark.slow
async def test_the_end_of_the_executor_does_not_replace_an_emergency_stop(folder, monkeypatch):
    async with world(folder) as w:
        stuck = await past_its_deadline_and_stuck(w, monkeypatch)
        ending = asyncio.create_task(w.executor.shutdown())
        tried = w.log("smtp").count("stop")
        async with asyncio.timeout(5):
            while w.log("smtp").count("stop") < tried + 4:
                await asyncio.sleep(0.01)
        stuck.clear()
        assert await ending, "in the end everything is verified stopped"


async def test_doomed_is_written_down_as_soon_as_that_works(folder, monkeypatch, expect_message):
    async with world(folder) as w:
        await up(w, w.resource("smtp"))
        monkeypatch.setattr(w.executor._checkpoint_file, "write", full)
        w.executor._core._on_hard_deadline("mail", None)
        w.executor._timer_fired()
        monkeypatch.undo()
        w.executor.feed()
        expect_message(CheckpointFile(folder / "held", "test-boot").checkpoint.reset_pending)
        assert w.ask(StopGroup, group="mail", epoch=1, why="test") == ""
        await w.wait_for(GroupDown)
        page = CheckpointFile(folder / "held", "test-boot").checkpoint
        assert page.groups == () and page.reset_pending, "being stopped in the end takes nothing back"


async def test_names_whose_process_sets_could_be_those_of_others_are_refused(folder, expect_message):
    async with world(folder) as w:
        good = w.group(w.resource("smtp"))
        assert (await w.clean(good)).ok
        bad = [
            w.group(w.resource("smtp"), name="mail.prepare"),
            w.group(w.resource("prepare.smtp")),
            w.group(w.resource("../smtp")),
            w.group(w.resource("smtp"), w.resource("smtp")),
        ]
        for group in bad:
            for refused in (
                w.start(group),
                w.ask(PrepareStart, group=group),
                w.ask(Configure, cluster="test", groups=(good, group)),
            ):
                expect_message(refused)
        assert not w.executor.welcome().groups
    sets = detect_process_sets(folder)
    agents = AgentCatalog((folder / "agents",), None, sets, ALLOW_ALL)
    asked = []

    async def run(job):
        asked.append(job.processes.name)
        raise AgentError("not run")

    agents._processes = SimpleNamespace(run=run)
    with pytest.raises(AgentError):
        await agents.metadata("hamail:service")
    assert not NAME.fullmatch(asked[0].partition(".")[0]), "no group can be called so"
    sets.remove()


@pytest.mark.slow
async def test_agents_that_change_or_go_are_asked_again(folder, monkeypatch, expect_message):
    """Their meta-data is kept for as long as the file is the same one, and not for ever."""
    monkeypatch.setattr("hamail.executor.runner.agents.CACHED_AGENTS_MAX", 2)
    async with world(folder) as w:
        agents = w.executor._tools.agents
        for name in ("a", "b", "c"):
            write_agent(folder / "agents", "other", name)
            assert (await agents.metadata(f"other:{name}")).parameters.keys() >= {"state", "mode"}
        assert len(agents._cache) == 1, "it was full, and began anew"
        monkeypatch.setattr(agents, "locate", lambda _name: folder / "gone")
        with pytest.raises(AgentError) as raised:
            await agents.metadata("other:a")
        expect_message(raised.value, "other:a")


@pytest.mark.parametrize("name", ["", "a b", "../x", "a\nb"])
async def test_a_resource_without_a_usable_name_is_refused_before_anything_is_run(folder, name, expect_message):
    async with world(folder) as w:
        with pytest.raises(AgentError) as raised:
            await w.executor._tools.agents.check(w.resource(name))
        expect_message(raised.value)
        assert w.log(name) == []


async def test_a_notice_that_cannot_be_sent_does_not_hold_up_the_emergency_stop(folder, caplog):
    async with world(folder, pulse=False) as w:

        def hear(notice):
            if isinstance(notice, DeadlinePassed):
                raise TypeError("a bug")
            w._hear(notice)

        await up(w, w.resource("a"))
        w.executor.set_listener(hear)
        soft_ns, _hard_ns = w.executor._core.deadline("mail")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("hamail.executor.executor.boottime_ns", lambda: soft_ns)
            w.executor.feed()  # if this raises, the pulse ends and the watchdog resets the machine
        await w.wait_for(GroupDown)
        assert "TypeError('a bug')" in caplog.text


async def test_a_start_is_refused_whatever_keeps_it_from_being_written_down(folder, expect_message):
    async with world(folder) as w:
        group = w.group(w.resource("a"))
        assert (await w.clean(group)).ok
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(CheckpointFile, "write", lambda *_: "\udcff".encode())
            expect_message(w.start(group))
        assert not w.executor.welcome().groups and "start" not in w.log("a")


async def test_an_action_that_ends_with_the_cancellation_of_something_else_has_failed(folder, expect_message):
    async def cancelled(_driver):
        raise asyncio.CancelledError

    async with world(folder) as w:
        await up(w, w.resource("a"))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(GroupDriver, "_find_leftovers", cancelled)
            assert w.ask(StopGroup, group="mail", epoch=1, why="test") == ""
            expect_message((await w.wait_for(GroupStopFailed)).detail)
        assert w.ask(StopGroup, group="mail", epoch=1, why="test") == ""
        await w.wait_for(GroupDown)


def test_a_process_whose_name_is_not_utf8_is_alive_and_can_be_named(tmp_path):
    """The kernel cuts a name after 15 bytes, also in the middle of a character."""
    program = shutil.copy("/bin/sh", tmp_path / os.fsdecode(b"zustellung-f\xc3"))
    with subprocess.Popen([program, "-c", "echo; read end"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        child.stdout.readline()
        start_ticks = int(Path(f"/proc/{child.pid}/stat").read_bytes().rpartition(b")")[2].split()[19])
        assert not is_zombie(child.pid)
        [left] = kernel_checks.processes_left([(child.pid, start_ticks)], (), ())
        assert b"zustellung-f" in message_encoding.encode(left)


@pytest.mark.privileged
def test_a_mount_whose_source_is_not_utf8_can_be_named(tmp_path, monkeypatch):
    words = ["unshare", "-m", "sh", "-c", b"mount -t tmpfs stra\xdfe $0; echo; read end", tmp_path]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as machine:
        machine.stdout.readline()
        monkeypatch.setenv("HAMAIL_MOUNTS_OF", str(machine.pid))
        [found] = kernel_checks.visible_mounts(MountPoint(device="", directory=str(tmp_path)))
        assert b"is mounted on" in message_encoding.encode(found)


async def test_a_stop_begins_only_when_the_processes_of_a_cancelled_start_are_gone(folder, monkeypatch):
    """A killed process still finishes its mount call, which must not come after the stop has looked."""
    kill_process_set = resource_module.kill_process_set
    actions_before_the_end = []

    async def note_actions(processes):
        actions_before_the_end.append(w.log("disk")[-1])
        return await kill_process_set(processes)

    async with world(folder) as w:
        group = w.group(w.resource("disk"))
        await w.clean(group)
        monkeypatch.setattr(resource_module, "kill_process_set", note_actions)
        with w.gate("disk", "start"):
            assert w.start(group) == ""
            while "start" not in w.log("disk"):
                await asyncio.sleep(0.01)
            assert w.ask(StopGroup, group="mail", epoch=1, why="test", at_once=True) == ""
            await w.wait_for(GroupDown)
    assert actions_before_the_end[:1] == ["start"]

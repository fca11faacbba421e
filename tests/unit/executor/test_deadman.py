"""The dead-man's switch: the bookkeeping alone, and with real processes and a watchdog."""

import asyncio
import errno
import os
import resource
import select
import struct
import threading
import time
from unittest.mock import Mock

import msgspec
import pytest

from hamail.core.executor.deadman import DeadmanSwitch
from hamail.core.executor.effects import Checkpoint
from hamail.core.model.cluster_spec import RequiredProof
from hamail.core.model.executor_messages import (
    CleanUp,
    CleanUpResult,
    DeadlinePassed,
    ExtendDeadlines,
    GroupDown,
    GroupStopFailed,
    GroupUp,
    ResourceFailed,
    ResourceUp,
    SetMaintenanceMode,
    StopGroup,
    WatchdogChanged,
)
from hamail.executor.clock import BootTimer, boottime_ns
from hamail.executor.executor import CheckpointFile
from hamail.executor.watchdog import WDIOC_GETSUPPORT, WDIOC_GETTIMEOUT, WDIOC_KEEPALIVE, Watchdog
from tests.unit.executor.process_clock import virtual_clock  # noqa: F401
from tests.unit.executor.world import PATIENCE_S, world, write_agent

S = 10**9


class Recorder:
    def __init__(self):
        self.soft, self.hard = [], []
        self.deadman = DeadmanSwitch(lambda g, _d: self.soft.append(g), lambda g, _d: self.hard.append(g))


def test_deadlines_pass_once_and_in_order():
    r = Recorder()
    assert r.deadman.arm("g", 1, 10 * S, 20 * S, 0) == ""
    assert r.deadman.next_check_ns() == 10 * S
    r.deadman.check(10 * S - 1)
    assert (r.soft, r.hard) == ([], [])
    r.deadman.check(10 * S)
    r.deadman.check(11 * S)
    assert (r.soft, r.hard) == (["g"], [])
    assert r.deadman.next_check_ns() == 20 * S
    assert r.deadman.overdue_groups(19 * S) == []
    r.deadman.check(20 * S)
    r.deadman.check(30 * S)
    assert (r.soft, r.hard) == (["g"], ["g"])
    assert r.deadman.overdue_groups(20 * S) == ["g"]
    assert r.deadman.next_check_ns() is None


def test_both_deadlines_missed_at_once_act_in_order():
    r = Recorder()
    r.deadman.arm("g", 1, 10 * S, 20 * S, 0)
    r.deadman.check(100 * S)  # as after a suspend
    assert (r.soft, r.hard) == (["g"], ["g"])


class Stopping(Recorder):
    """Group g, which other nodes start only after a fence: its stop begins at 10 s and has 5 s."""

    def __init__(self):
        super().__init__()
        self.deadman.arm("g", 1, 10 * S, 15 * S, 0, patient=True)

    def run(self, since, until):
        """Let it look whenever it wants to."""
        now = since
        while now < until:
            self.deadman.check(now)
            now = max(now + 1, min(until, self.deadman.next_check_ns() or until))

    @property
    def unfed(self):
        return self.deadman.feed_until_ns()


def test_who_stood_still_is_excused_and_not_fed_until_the_stop_is_verified():
    r = Stopping()
    r.run(60 * S, 65 * S)
    assert (r.soft, r.hard, r.deadman.overdue_groups(65 * S)) == (["g"], [], [])
    assert r.unfed == 15 * S, "the reset comes no later for that"
    r.deadman.disarm("g")
    assert r.unfed is None


def test_a_pause_in_the_middle_of_a_stop():
    r = Stopping()
    for since, until in ((10, 12), (30, 33), (60, 64)):
        r.run(since * S, until * S)
        assert (r.soft, r.hard, r.unfed) == (["g"], [], 15 * S), since


def test_a_stop_that_hangs_is_not_excused():
    r = Stopping()
    r.run(0, 15 * S)
    assert (r.soft, r.hard) == (["g"], [])
    r.deadman.check(15 * S)
    assert r.hard == ["g"]
    r.run(100 * S, 101 * S)  # nor by a pause afterwards
    assert r.deadman.overdue_groups(101 * S) == ["g"]


def test_each_group_that_stood_still_is_judged_by_what_others_go_by():
    r = Stopping()
    r.deadman.arm("timed", 2, 11 * S, 14 * S, 0)
    r.deadman.check(60 * S)
    assert (sorted(r.soft), r.hard, r.deadman.overdue_groups(60 * S)) == (["g", "timed"], ["timed"], ["timed"])


def test_a_pause_that_ends_before_the_deadlines_changes_nothing():
    r = Stopping()
    r.run(9 * S, 15 * S)
    r.deadman.check(15 * S)
    assert (r.soft, r.hard) == (["g"], ["g"])


def test_extend_only_the_held_epoch_only_forward_only_in_time(expect_message):
    r = Recorder()
    r.deadman.arm("g", 5, 10 * S, 20 * S, 0)
    assert r.deadman.extend("g", 5, 12 * S, 22 * S, 1 * S) == ""
    expect_message(r.deadman.extend("g", 4, 13 * S, 23 * S, 1 * S), "4")
    expect_message(r.deadman.extend("g", 6, 13 * S, 23 * S, 1 * S), "6")
    expect_message(r.deadman.extend("g", 5, 11 * S, 23 * S, 1 * S))
    expect_message(r.deadman.extend("g", 5, 13 * S, 21 * S, 1 * S))
    expect_message(r.deadman.extend("h", 5, 13 * S, 23 * S, 1 * S))
    expect_message(r.deadman.extend("g", 5, 25 * S, 24 * S, 1 * S))
    expect_message(r.deadman.extend("g", 5, 13 * S, 4000 * S, 1 * S))
    expect_message(r.deadman.extend("g", 5, 40 * S, 50 * S, 12 * S))
    r.deadman.check(12 * S)
    expect_message(r.deadman.extend("g", 5, 40 * S, 50 * S, 12 * S))


def test_past_deadline_is_not_armed(expect_message):
    r = Recorder()
    expect_message(r.deadman.arm("g", 1, 8 * S, 20 * S, 10 * S), "2.000", replace={r"\d+\.\d+ s": "N s"})
    assert r.deadman.get("g") is None


def test_maintenance_suspends_and_ends_in_passing():
    r = Recorder()
    r.deadman.arm("g", 1, 10 * S, 20 * S, 0)
    r.deadman.suspend(on=True)
    r.deadman.check(30 * S)
    assert (r.soft, r.deadman.next_check_ns(), r.deadman.overdue_groups(30 * S)) == ([], None, [])
    assert r.deadman.extend("g", 1, 40 * S, 50 * S, 30 * S) == ""
    r.deadman.suspend(on=False)
    r.deadman.check(39 * S)
    assert r.soft == []
    r.deadman.check(40 * S)
    assert r.soft == ["g"]


def test_boot_timer_is_exact():
    """With the real clock: the kernel is asked what the timer is set to."""
    fired = Mock()
    timer = BootTimer(Mock(), fired)

    def left_ns():
        with open(f"/proc/self/fdinfo/{timer._fd}") as file:
            info = dict(line.split(":") for line in file)
        assert int(info["clockid"]) == time.CLOCK_BOOTTIME
        seconds, nanoseconds = map(int, info["it_value"].strip(" ()\n").split(","))
        return seconds * S + nanoseconds

    at = boottime_ns() + 3600 * S
    timer.set(at)
    assert boottime_ns() <= at - left_ns() <= boottime_ns()
    timer.set(None)
    assert left_ns() == 0 and not select.select([timer._fd], [], [], 0)[0]
    for count, at in enumerate((boottime_ns() + S // 100, boottime_ns() - S, 0), 1):
        timer.set(at)
        assert select.select([timer._fd], [], [], PATIENCE_S)[0] and boottime_ns() >= at
        timer._expired()
        assert fired.call_count == count
    timer.close()


class FakeWatchdog:
    """An ioctl for a plain file that counts the feeds."""

    def __init__(self, path):
        path.touch()
        self.fed_at = []
        self.timeout = 0
        self.watchdog = Watchdog(str(path), 2, self.ioctl)

    def ioctl(self, _fd, request, data):
        if request == WDIOC_GETSUPPORT:
            return struct.pack("=II32s", 0x8180, 1, b"fake")
        if request == WDIOC_KEEPALIVE:
            self.fed_at.append(time.monotonic())
        elif request != WDIOC_GETTIMEOUT:
            (self.timeout,) = struct.unpack("=i", data)
        return struct.pack("=i", self.timeout)


async def up(w, *resources, **deadlines):
    group = w.group(*resources)
    assert (await w.clean(group)).ok
    assert w.start(group, **deadlines) == ""
    await w.wait_for(GroupUp)
    return group


@pytest.mark.root
async def test_group_is_stopped_at_its_soft_deadline(folder):
    fake = FakeWatchdog(folder / "watchdog")
    async with world(folder, fake.watchdog) as w:
        storage = w.resource("storage", agent="hamail:service")
        await up(w, storage, w.resource("smtp", after=("storage",)), soft_s=1.5, hard_s=3)
        soft = w.executor.welcome().groups["mail"].soft_ns
        await w.wait_for(DeadlinePassed)
        assert 0 <= boottime_ns() - soft < 30_000_000
        down = await w.wait_for(GroupDown)
        assert boottime_ns() - soft < 400_000_000
        assert down.epoch == 1 and w.executor.welcome().groups == {}
        count = len(fake.fed_at)
        await asyncio.sleep(0.6)
        assert len(fake.fed_at) > count  # a verified stop: the machine lives on


@pytest.mark.slow
@pytest.mark.root
async def test_what_has_opened_a_volume_is_stopped_after_its_file_system(folder):
    """It is a service by its agent, and would close the volume under the mount."""
    write_agent(folder / "agents", "hamail", "lvm")
    async with world(folder) as w:
        disk = w.resource("disk", agent="hamail:lvm", after=("key",), delay=0.2)
        await up(w, w.resource("key"), disk, w.resource("smtp", after=("disk",)), soft_s=1.5, hard_s=6)
        await w.wait_for(GroupDown)

    def stopped_s(name):
        lines = [line.split() for line in (folder / f"{name}.state.log").read_text().splitlines()]
        return next(float(at_s) for action, epoch, at_s in lines if (action, epoch) == ("stop", "1"))

    assert stopped_s("smtp") < stopped_s("disk") < stopped_s("key") - 0.2


@pytest.mark.slow
@pytest.mark.root
@pytest.mark.parametrize("requires", [proof for proof in RequiredProof if proof is not RequiredProof.NOTHING])
async def test_a_node_that_stood_still_lives_on_where_others_wait_for_a_fence(folder, requires, virtual_clock):  # noqa: F811
    fake = FakeWatchdog(folder / "watchdog")
    async with world(folder, fake.watchdog) as w:
        group = msgspec.structs.replace(w.group(w.resource("smtp")), requires=requires)
        assert (await w.clean(group)).ok
        assert w.start(group, soft_s=1, hard_s=2) == ""
        await w.wait_for(GroupUp)
        virtual_clock.skip(2.5)
        await w.wait_for(DeadlinePassed)
        await w.wait_for(GroupDown)
        count = len(fake.fed_at)
        await asyncio.sleep(1.2)
        lives = requires in (RequiredProof.FENCING, RequiredProof.COPIES)
        assert (len(fake.fed_at) > count, w.executor.watchdog.will_reset) == (lives, not lives)
        assert w.executor.welcome().clean == lives


@pytest.mark.root
async def test_it_is_not_fed_before_its_late_stop_is_verified(folder, virtual_clock):  # noqa: F811
    fake = FakeWatchdog(folder / "watchdog")
    async with world(folder, fake.watchdog) as w:
        await up(w, w.resource("smtp", mode="stop-hang"), soft_s=1, hard_s=4)
        hard = w.executor.welcome().groups["mail"].hard_ns
        virtual_clock.skip(4.2)
        down = await w.wait_for(GroupDown)
        hard_at = time.monotonic() - (boottime_ns() - hard) / S
        assert down.took_ms > 500
        assert not [at for at in fake.fed_at if 0 < at - hard_at < down.took_ms / 1000]
        await asyncio.sleep(1.2)
        assert fake.fed_at[-1] > hard_at


@pytest.mark.root
async def test_a_slow_watchdog_costs_no_lease(folder):
    """A management board that restarts keeps its driver waiting for seconds."""
    fake = FakeWatchdog(folder / "watchdog")
    answers, real = threading.Event(), fake.ioctl
    answers.set()

    def slow(fd, request, data):
        answers.wait(PATIENCE_S)
        return real(fd, request, data)

    fake.watchdog._ioctl = slow
    async with world(folder, fake.watchdog) as w:
        await up(w, w.resource("smtp"), soft_s=1, hard_s=2)
        answers.clear()
        for _round in range(8):
            await asyncio.sleep(0.25)
            now = boottime_ns()
            assert w.ask(ExtendDeadlines, group="mail", epoch=1, soft_ns=now + S, hard_ns=now + 2 * S) == ""
        assert not (await w.wait_for(WatchdogChanged, lambda n: not n.watchdog.armed)).watchdog.armed
        answers.set()
        assert (await w.wait_for(WatchdogChanged, lambda n: n.watchdog.armed)).watchdog.armed
        assert not [n for n in w.notices if isinstance(n, DeadlinePassed | GroupDown)]


@pytest.mark.root
async def test_extended_group_lives_on(folder):
    async with world(folder) as w:
        await up(w, w.resource("smtp"), soft_s=1, hard_s=2)
        for _round in range(6):
            await asyncio.sleep(0.3)
            now = boottime_ns()
            assert w.ask(ExtendDeadlines, group="mail", epoch=1, soft_ns=now + S, hard_ns=now + 2 * S) == ""
        assert w.executor.welcome().groups["mail"].state == "up"
        assert not [n for n in w.notices if isinstance(n, DeadlinePassed)]


@pytest.mark.slow
@pytest.mark.root
async def test_hung_and_stubborn_services_are_killed_before_the_hard_deadline(folder):
    async with world(folder) as w:
        await up(w, w.resource("smtp", mode="stop-hang"), w.resource("imap", mode="stubborn"), soft_s=1.5, hard_s=3.5)
        hard = w.executor.welcome().groups["mail"].hard_ns
        pids = [w.pid("smtp"), w.pid("imap")]
        await w.wait_for(GroupDown)
        assert boottime_ns() < hard
        assert not [p for p in pids if os.path.exists(f"/proc/{p}") and "Z" not in open(f"/proc/{p}/stat").read()]


@pytest.mark.slow
@pytest.mark.root
async def test_unverified_stop_starves_the_watchdog_for_ever(folder, monkeypatch, expect_message):
    monkeypatch.setattr(
        "hamail.core.executor.group.EMERGENCY_TRIES_MAX", 4
    )  # the end of the executor waits for the last one
    text = """\
        #!/bin/sh
        case $1 in
        meta-data) echo '<resource-agent name="ghost"><parameters/><actions/></resource-agent>';;
        monitor) test -e STATE || exit 7;;
        start) touch STATE;;
        stop) exit 1;;
        esac
        exit 0
        """.replace("STATE", str(folder / "ghost"))
    write_agent(folder / "agents", "other", "ghost", text)
    fake = FakeWatchdog(folder / "watchdog")
    async with world(folder, fake.watchdog) as w:
        await up(w, w.resource("ghost", agent="other:ghost", parameters={}), soft_s=0.3, hard_s=0.9)
        hard = w.executor.welcome().groups["mail"].hard_ns
        expect_message((await w.wait_for(GroupStopFailed)).detail)
        while boottime_ns() < hard + 50_000_000:
            await asyncio.sleep(0.01)
        count = len(fake.fed_at)
        status = w.executor.watchdog.status()
        assert not status.armed
        expect_message(status.detail)
        await asyncio.sleep(1.2)
        assert len(fake.fed_at) == count
        w.executor.watchdog.disarm()  # refused
        assert b"V" not in (folder / "watchdog").read_bytes()
        assert not await w.executor.shutdown()


@pytest.mark.root
async def test_maintenance_suspends_everything(folder, expect_message):
    async with world(folder) as w:
        group = await up(w, w.resource("smtp"), soft_s=0.4, hard_s=0.6)
        assert w.ask(SetMaintenanceMode, on=True) == ""
        w.notices.clear()
        await asyncio.sleep(0.8)
        assert w.executor.welcome().groups["mail"].state == "up"
        expect_message(w.start(group, epoch=2))
        os.kill(w.pid("smtp"), 9)  # an administrator at work
        await asyncio.sleep(0.1)
        assert not w.notices
        assert await w.executor.shutdown()  # an upgrade: leaves what runs


@pytest.mark.root
async def test_what_was_repaired_during_maintenance_counts_as_up(folder):
    async with world(folder) as w:
        sick = folder / "smtp.state.sick"
        await up(w, w.resource("smtp", mode="sick"))
        resource = w.driven("smtp")
        sick.touch()
        await resource.monitor_once()
        await w.wait_for(ResourceFailed)
        assert w.ask(SetMaintenanceMode, on=True) == ""
        sick.unlink()
        w.notices.clear()
        assert w.ask(SetMaintenanceMode, on=False) == ""
        assert (await w.wait_for(ResourceUp)).resource == "smtp"


@pytest.mark.root
async def test_what_cannot_be_written_down_is_not_started(folder, monkeypatch, expect_message):
    """A new life of the executor would not know of it, and nobody would mind its deadline."""
    async with world(folder) as w:
        group = w.group(w.resource("smtp"))
        assert (await w.clean(group)).ok

        def full(_page):
            raise OSError(28, "No space left on device")

        monkeypatch.setattr(w.executor._checkpoint_file, "write", full)
        expect_message(w.start(group, epoch=1))
        assert w.executor.welcome().groups == {}
        assert w.log("smtp").count("start") == 0
        monkeypatch.undo()
        assert w.start(group, epoch=2) == ""
        await w.wait_for(GroupUp)
        monkeypatch.setattr(w.executor._checkpoint_file, "write", full)
        assert w.ask(StopGroup, group="mail", epoch=2, why="test") == ""
        await w.wait_for(GroupDown)  # a stop does not depend on it


@pytest.mark.root
async def test_the_watchdog_starves_also_when_that_cannot_be_written_down(folder, monkeypatch):
    fake = FakeWatchdog(folder / "watchdog")
    async with world(folder, fake.watchdog) as w:

        def full(_page):
            raise OSError(28, "No space left on device")

        monkeypatch.setattr(w.executor._checkpoint_file, "write", full)
        w.executor._core._on_hard_deadline("mail", None)
        w.executor._timer_fired()
        assert not w.executor.watchdog.status().armed


def test_a_page_that_was_cut_off_does_not_replace_the_one_before(tmp_path, monkeypatch):
    ledger = CheckpointFile(tmp_path / "held", "boot")
    ledger.write(Checkpoint(boot_id="boot", cluster="c"))
    pwrite = os.pwrite

    def little_room(descriptor, data, offset):
        if offset:
            raise OSError(28, "No space left on device")
        return pwrite(descriptor, data[:5], offset)

    monkeypatch.setattr(os, "pwrite", little_room)
    with pytest.raises(OSError, match="No space"):
        ledger.write(Checkpoint(boot_id="boot", cluster="d"))
    monkeypatch.undo()
    assert CheckpointFile(tmp_path / "held", "boot").checkpoint.cluster == "c"


@pytest.mark.root
async def test_a_machine_that_its_watchdog_will_reset_takes_nothing_more(folder, expect_message):
    """A stop that ends late does not call the reset off: what is given back until then would be lost with it."""
    fake = FakeWatchdog(folder / "watchdog")
    async with world(folder, fake.watchdog) as w:
        group = w.group(w.resource("smtp"))
        assert (await w.clean(group)).ok
        w.executor._core._on_hard_deadline("mail", None)
        w.executor._timer_fired()
        expect_message((await w.wait_for(CleanUpResult, lambda n: not n.ok)).detail)
        assert not w.executor.welcome().clean
        expect_message(w.start(group))
        assert w.ask(CleanUp) == ""
        await asyncio.sleep(0.3)
        assert not w.executor.welcome().clean, "no search makes up for it"


async def test_a_boot_timer_that_cannot_be_had_or_set_is_an_error(monkeypatch):
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, before[1]))
    try:
        with pytest.raises(OSError, match="timerfd_create") as caught:
            BootTimer(asyncio.get_running_loop(), lambda: None)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)
    assert caught.value.errno == errno.EMFILE
    timer = BootTimer(asyncio.get_running_loop(), lambda: None)
    timer.close()
    timer.close()
    with pytest.raises(OSError, match="timerfd_settime") as caught:
        timer.set(None)
    assert caught.value.errno == errno.EBADF


async def test_a_boot_timer_that_was_set_anew_after_its_wake_up_does_not_call():
    called = []
    timer = BootTimer(asyncio.get_running_loop(), lambda: called.append(1))
    timer.set(boottime_ns() + 3600 * S)
    timer._expired()
    assert called == []
    timer.close()

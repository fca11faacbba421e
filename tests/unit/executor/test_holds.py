"""The executor keeps a group's services down for a hold, and never starts them on a marked storage."""

import asyncio
import errno
import os
import signal
import subprocess
from contextlib import ExitStack

import msgspec
import pytest

from hamail.core.model.cluster_spec import ResourceSpec
from hamail.core.model.executor_messages import (
    GroupDown,
    GroupUp,
    ResourceDegraded,
    ResourceFailed,
    ResourceRestarted,
    RestartResource,
    StopGroup,
)
from hamail.core.model.group_parts import FileSystem, GroupParts
from hamail.core.model.unfinished_work import RESTORE, work_on_group
from hamail.ocf import unit_inhibit
from hamail.system import holds, locks
from hamail.system.holds import Hold
from hamail.system.processes import find
from tests.unit.executor.process_clock import virtual_clock  # noqa: F401
from tests.unit.executor.world import WAIT_S, world

pytestmark = pytest.mark.root

WORK = work_on_group(RESTORE, "mail")


@pytest.fixture
def storage(folder, monkeypatch):
    """An ordinary folder stands for the group's mounted disk."""
    (folder / "disk").mkdir()
    disk = ResourceSpec(name="disk", agent="hamail:filesystem", parameters={"device": "/dev/mail"})
    monkeypatch.setattr(GroupParts, "file_systems", [FileSystem(disk, "/dev/mail", str(folder / "disk"))])
    return folder / "disk"


def mark(storage):
    (storage / holds.MARK).write_bytes(msgspec.json.encode(Hold(work=WORK)))


def request(w, name, **fields):
    content = msgspec.json.encode(Hold(work=WORK, id=name, **fields))
    return locks.published(holds.request_file(w.folder / "holds", "mail"), content)


async def answer_to(w, name):
    async with asyncio.timeout(WAIT_S):
        while not (answer := holds.read_answer(w.folder / "holds", "mail")) or answer.id != name:
            await asyncio.sleep(0.05)
    return answer


def running(w):
    started = (name for name in ("db", "imap") if (w.folder / f"{name}.state").exists())
    return {name for name in started if (process := find(w.pid(name))) and process.alive()}


async def started(w, **imap):
    group = w.group(w.resource("db"), w.resource("imap", after=("db",), **imap))
    await w.clean(group)
    assert w.start(group) == ""
    await w.wait_for(GroupUp)


async def released(w):
    await w.wait_for(ResourceDegraded, lambda notice: notice.resource == "imap" and notice.trouble is None)


async def test_a_request_stops_the_services_and_they_return_when_its_writer_ends(folder, storage):
    async with world(folder) as w:
        await started(w)
        with request(w, "first"):
            assert (await answer_to(w, "first")).problems == ()
            assert running(w) == set()
            assert w.executor.welcome().groups["mail"].troubles["imap"].work == WORK
            with request(w, "second", keeps_running=("db",)):
                await answer_to(w, "second")
                assert running(w) == {"db"}
        await released(w)
        assert running(w) == {"db", "imap"}
        assert not any(isinstance(notice, ResourceFailed) for notice in w.notices)


async def test_with_a_mark_the_services_stay_down_after_the_writer_has_ended(folder, storage):
    async with world(folder) as w:
        await started(w)
        with request(w, "first"):
            await answer_to(w, "first")
            mark(storage)
        await asyncio.sleep(5)
        assert running(w) == set()
        (storage / holds.MARK).unlink()
        await released(w)
        assert running(w) == {"db", "imap"}


async def test_the_services_stay_down_while_the_mark_cannot_be_read(folder, storage, monkeypatch):
    def failing_disk(*_):
        raise OSError(errno.EIO, "Input/output error")

    mark(storage)
    async with world(folder) as w:
        await started(w)
        monkeypatch.setattr(holds, "read_mark", failing_disk)
        await asyncio.sleep(5)
        assert "start" not in w.log("db") + w.log("imap")


async def test_neither_a_start_nor_a_restart_passes_a_mark(folder, storage):
    mark(storage)
    async with world(folder) as w:
        await started(w)
        assert w.ask(RestartResource, group="mail", epoch=1, resource="imap") == ""
        await w.wait_for(ResourceRestarted)
        assert w.ask(StopGroup, group="mail", epoch=1, why="test") == ""
        await w.wait_for(GroupDown)
        assert "start" not in w.log("db") + w.log("imap")


async def test_a_request_whose_writer_has_ended_holds_nothing(folder, storage):
    async with world(folder) as w:
        with request(w, "old"):
            pass
        await started(w)
        await asyncio.sleep(3)
        assert running(w) == {"db", "imap"}


async def test_a_service_that_is_started_by_hand_is_stopped_again(folder, storage):
    mark(storage)
    async with world(folder) as w:
        await started(w, monitor_interval_ms=1000)
        environment = {"OCF_RESKEY_state": str(folder / "imap.state"), "PATH": os.environ["PATH"]}
        subprocess.check_call([folder / "agents/hamail/service", "start"], env=environment, stdout=subprocess.DEVNULL)
        async with asyncio.timeout(WAIT_S):
            while running(w):
                await asyncio.sleep(0.1)


async def test_a_failed_service_can_be_held(folder, storage):
    async with world(folder) as w:
        await started(w)
        os.kill(w.pid("imap"), signal.SIGKILL)
        await w.wait_for(ResourceFailed)
        with request(w, "first"):
            assert (await answer_to(w, "first")).problems == ()
        await released(w)
        assert running(w) == {"db", "imap"}


async def test_a_start_that_fails_after_the_hold_is_reported_to_both_sides(folder, storage):
    mark(storage)
    async with world(folder) as w:
        await started(w, mode="start-6")
        with request(w, "release", is_release=True):
            assert len((await answer_to(w, "release")).problems) == 1
        await w.wait_for(ResourceFailed)


async def test_a_stop_does_not_wait_for_a_release_that_hangs(folder, storage):
    mark(storage)
    async with world(folder) as w:
        await started(w, start_timeout_ms=600_000)
        with ExitStack() as stack:
            stack.enter_context(w.gate("imap", "start"))
            stack.enter_context(request(w, "release", is_release=True))
            async with asyncio.timeout(WAIT_S):
                while "start" not in w.log("imap"):
                    await asyncio.sleep(0.05)
            assert w.ask(StopGroup, group="mail", epoch=1, why="test", at_once=True) == ""
            await w.wait_for(GroupDown)
        assert running(w) == set()


async def test_a_held_service_stays_blocked_in_maintenance(folder, storage, monkeypatch):
    monkeypatch.setattr(unit_inhibit, "FOLDER", folder)
    mark(storage)
    async with world(folder) as w:
        await started(w)
        unit_inhibit.block_start("service")
        w.executor._stray_services.configure((w.group(w.resource("imap")),), hands_off=("mail",))
        assert (folder / unit_inhibit.MARK.format(service="service")).exists()

"""What the kernel says: mounts, addresses, processes; and the police that acts on it. In a network of its own."""

import asyncio
import contextlib
import errno
import os
import shutil
import signal
import subprocess
import threading
import time
from pathlib import Path
from unittest.mock import patch

import pytest

from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec
from hamail.core.model.executor_messages import (
    Configure,
    GroupDown,
    GroupStopFailed,
    GroupUp,
    ResourceFailed,
    SetMaintenanceMode,
    StopGroup,
    StrayFound,
)
from hamail.executor.resources import kernel_checks
from hamail.executor.resources.addresses_and_mounts import MountPoint
from hamail.executor.resources.strays import NETLINK_READS_MAX, AddressEvents, StrayAddressesAndMounts
from hamail.executor.runner.process_sets import cgroup_dirs
from tests import ROOT
from tests.messages import logged
from tests.screens import mentions
from tests.unit.executor.process_clock import until, virtual_clock  # noqa: F401
from tests.unit.executor.world import PATIENCE_S, WAIT_S, ip, root_folder, world, write_agent

pytestmark = pytest.mark.root
VIP = "192.0.2.77"
LYING = """\
#!/bin/sh
case $1 in
meta-data) echo '<resource-agent name="IPaddr2"><parameters><parameter name="ip"/></parameters><actions/>
</resource-agent>';;
monitor) exit 7;;
esac
exit 0
"""  # every action says that it is done
STAYING = LYING.replace("monitor)", f"start) ip address add {VIP}/24 dev v0;;\nmonitor)")
AGENTS = ROOT / "agents"


def mounts_left(mount):
    with patch.object(kernel_checks, "STORAGE_TIMEOUT_S", PATIENCE_S):
        return asyncio.run(kernel_checks.mounts_left(mount))


@pytest.fixture
def folder():
    with root_folder() as made:
        (made / "agents" / "hamail").mkdir(parents=True)
        shutil.copy(AGENTS / "vip", made / "agents" / "hamail" / "vip")
        (made / "agents" / "hamail" / "vip").chmod(0o755)
        yield made


def vip(w, name="vip", **fields):
    parameters = {"address": f"{VIP}/24", "interface": "v0", "conflict_wait_ms": "10", "arp_repeat": "1"}
    return w.resource(name, agent="hamail:vip", parameters=parameters, **fields)


@pytest.mark.slow
async def test_lost_address_is_put_back_at_once(network, folder):
    async with world(folder) as w:
        group = w.group(w.resource("smtp"), vip(w, after=("smtp",)))
        assert (await w.clean(group)).ok
        assert w.start(group) == ""
        up = await w.wait_for(GroupUp)
        assert VIP in kernel_checks.local_addresses()
        assert set(up.stamps) == {"services", "address"}
        removed = time.monotonic()
        ip("address", "del", f"{VIP}/24", "dev", "v0")
        while VIP not in kernel_checks.local_addresses():
            assert time.monotonic() - removed < 2
            await asyncio.sleep(0.005)
        assert not [n for n in w.notices if isinstance(n, ResourceFailed)]
        assert w.ask(StopGroup, group="mail", epoch=1, why="test") == ""
        await w.wait_for(GroupDown)
        assert VIP not in kernel_checks.local_addresses()


async def test_stray_address_is_removed_at_once(network, folder):
    async with world(folder) as w:
        group = w.group(vip(w))
        assert (await w.clean(group)).ok
        ip("address", "add", f"{VIP}/24", "dev", "v0")
        await until(lambda: VIP not in kernel_checks.local_addresses())
        stray = await w.wait_for(StrayFound)
        assert stray == StrayFound(group="mail", what=f"address {VIP}", removed=True)
        assert "192.0.2.1" in kernel_checks.local_addresses()  # what is not ours stays


@pytest.mark.slow
async def test_patrols_rest_until_something_is_mounted(network, folder, monkeypatch, expect_message):
    monkeypatch.setattr("hamail.executor.resources.strays.SERVICE_SCAN_S", 3600)
    write_agent(folder / "agents", "other", "Filesystem", LYING)
    # in a mount namespace of its own, where the mounts of other tests do not show
    words = ["unshare", "-m", "sh", "-c", f"echo; read go; mount -t tmpfs stray {folder}; read end"]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as machine:
        machine.stdout.readline()
        monkeypatch.setenv("HAMAIL_MOUNTS_OF", str(machine.pid))
        async with world(folder) as w:
            store = w.resource("fs", agent="other:Filesystem", parameters={"device": "stray", "directory": str(folder)})
            assert w.ask(Configure, cluster="test", groups=(w.group(store),)) == ""
            await until(lambda: not w.executor._is_stray_scan_due())
            machine.stdin.write(b"\n")
            expect_message((await w.wait_for(StrayFound)).what, "stray", folder)


async def test_maintenance_leaves_a_stray_address_alone(network, folder):
    async with world(folder) as w:
        assert (await w.clean(w.group(vip(w)))).ok
        assert w.ask(SetMaintenanceMode, on=True) == ""
        ip("address", "add", f"{VIP}/24", "dev", "v0")
        await asyncio.sleep(1.2)
        assert VIP in kernel_checks.local_addresses() and not [n for n in w.notices if isinstance(n, StrayFound)]
        assert w.ask(SetMaintenanceMode, on=False) == ""
        await until(lambda: VIP not in kernel_checks.local_addresses())


@pytest.mark.slow
async def test_stray_that_cannot_be_removed_is_told_once(network, folder):
    write_agent(folder / "agents", "other", "IPaddr2", LYING)
    async with world(folder) as w:
        group = w.group(w.resource("vip", agent="other:IPaddr2", parameters={"ip": VIP}))
        assert (await w.clean(group)).ok
        ip("address", "add", f"{VIP}/24", "dev", "v0")
        stray = await w.wait_for(StrayFound)
        assert not stray.removed
        await asyncio.sleep(2.5)
        assert not [n for n in w.notices if isinstance(n, StrayFound)]
        # a stop that says "done" while the address is there is no stop
        assert w.ask(StopGroup, group="mail", epoch=1, why="test") == ""
        assert f"address {VIP}" in (await w.wait_for(GroupStopFailed)).detail
        ip("address", "del", f"{VIP}/24", "dev", "v0")


@pytest.mark.slow
async def test_emergency_stop_takes_the_address_away_first(network, folder):
    async with world(folder) as w:
        # the service stands on the address and its stop hangs: in a planned stop the address would have to wait for it
        group = w.group(vip(w), w.resource("smtp", after=("vip",), mode="stop-hang"))
        assert (await w.clean(group)).ok
        assert w.start(group, soft_s=0.8, hard_s=3.8) == ""
        await w.wait_for(GroupUp)
        soft = w.executor.welcome().groups["mail"].soft_ns
        await until(lambda: VIP not in kernel_checks.local_addresses())
        assert time.clock_gettime_ns(time.CLOCK_BOOTTIME) - soft < 150_000_000
        assert w.executor.welcome().groups["mail"].state == "stopping"
        await w.wait_for(GroupDown)


@pytest.mark.slow
async def test_emergency_stop_does_not_wait_for_an_address_that_stays(network, folder):
    """The services and the storage have the rest of the lease: no time of theirs is spent on looking again."""
    write_agent(folder / "agents", "other", "IPaddr2", STAYING)
    async with world(folder) as w:
        address = w.resource("vip", agent="other:IPaddr2", parameters={"ip": VIP})
        assert (await w.clean(group := w.group(address, w.resource("smtp")))).ok
        assert w.start(group, soft_s=0.8, hard_s=2.05) == ""
        await w.wait_for(GroupUp)
        soft = w.executor.welcome().groups["mail"].soft_ns
        await until(lambda: "stop" in w.log("smtp"))
        assert time.clock_gettime_ns(time.CLOCK_BOOTTIME) - soft < 700_000_000
        ip("address", "del", f"{VIP}/24", "dev", "v0")
        await w.wait_for(GroupDown)


@pytest.mark.slow
async def test_emergency_stop_gives_a_slow_agent_its_time_in_the_end(network, folder):
    """Past the hard deadline nothing is won by hurry: a stop that takes 0.6 s must succeed at some time."""
    slow = STAYING.replace("monitor)", f"stop) sleep 0.6; ip address del {VIP}/24 dev v0;;\nmonitor)")
    write_agent(folder / "agents", "other", "IPaddr2", slow)
    async with world(folder) as w:
        group = w.group(w.resource("vip", agent="other:IPaddr2", parameters={"ip": VIP}))
        assert (await w.clean(group)).ok
        assert w.start(group, soft_s=0.3, hard_s=0.6) == ""
        await w.wait_for(GroupUp)
        await w.wait_for(GroupDown)


@contextlib.contextmanager
def image(folder):
    file = folder / "image"
    with file.open("wb") as made:
        made.truncate(8 << 20)
    subprocess.run(["mke2fs", "-q", "-t", "ext4", str(file)], check=True)
    loop = subprocess.run(["losetup", "-f", "--show", str(file)], check=True, capture_output=True, text=True)
    device = loop.stdout.strip()
    try:
        yield device
    finally:
        subprocess.run(["losetup", "-d", device], check=False)


@pytest.mark.privileged
def test_mounts_are_seen_by_device_and_by_directory(folder):
    here, other = folder / "mail", folder / "other place"
    here.mkdir()
    other.mkdir()
    with image(folder) as device:
        mount = MountPoint(device, str(here))
        assert mounts_left(mount) == [] and mounts_left(None) == []
        for place in (here, other):
            subprocess.run(["mount", device, str(place)], check=True)
            try:
                (mounted,) = mounts_left(mount)
                assert mentions(mounted, device) and mentions(mounted, place)
                with (place / "file").open("w"):
                    if place == here:
                        assert any(mentions(line, os.getpid()) for line in kernel_checks.mount_holders(mount))
            finally:
                subprocess.run(["umount", str(place)], check=True)
        subprocess.run(["mount", "-t", "tmpfs", "none", str(here)], check=True)
        try:
            (mounted,) = mounts_left(mount)
            assert mentions(mounted, "none") and mentions(mounted, here)
        finally:
            subprocess.run(["umount", str(here)], check=True)
        assert mounts_left(mount) == []


@pytest.mark.privileged
def test_mount_in_another_namespace_is_seen_by_the_kernels_claim(folder, expect_message):
    here = folder / "mail"
    here.mkdir()
    with image(folder) as device:
        holder = subprocess.Popen(
            [
                "unshare",
                "-m",
                "--propagation",
                "private",
                "sh",
                "-c",
                f"mount {device} {here} && echo ok && exec sleep 1000",
            ],
            stdout=subprocess.PIPE,
        )
        try:
            assert holder.stdout.readline() == b"ok\n"
            mount = MountPoint(device, str(here))
            assert kernel_checks.visible_mounts(mount) == []
            expect_message(mounts_left(mount)[0])
            assert any(f"{holder.pid} (" in line for line in kernel_checks.mount_holders(mount))
        finally:
            holder.kill()
            holder.wait()
        until_s = time.monotonic() + PATIENCE_S
        while mounts_left(mount):
            assert time.monotonic() < until_s
            time.sleep(0.01)


async def test_storage_that_hangs_does_not_hang_us(monkeypatch, tmp_path, expect_message):
    released = threading.Event()
    monkeypatch.setattr(kernel_checks, "is_held_exclusively", lambda _device: released.wait(PATIENCE_S))
    began = time.monotonic()
    left = await kernel_checks.mounts_left(MountPoint("/dev/hung", str(tmp_path / "mail")))
    (unanswered,) = left
    expect_message(unanswered, "/dev/hung")
    assert time.monotonic() - began < 1
    threads = threading.active_count()
    assert await kernel_checks.mounts_left(MountPoint("/dev/hung", str(tmp_path / "mail"))) == left
    assert threading.active_count() <= threads  # hung storage is looked at again and again: threads must not pile up
    monkeypatch.setattr(kernel_checks, "is_held_exclusively", lambda _device: False)
    released.set()
    assert await kernel_checks.mounts_left(MountPoint("/dev/hung", str(tmp_path / "mail"))) == []


async def test_an_answer_is_never_older_than_its_question(monkeypatch, tmp_path):
    """Somebody gave up on a question that was put before the unmount; its answer says nothing about now."""
    first = threading.Event()
    answers = iter([True, False])
    monkeypatch.setattr(kernel_checks, "is_held_exclusively", lambda _device: first.wait(PATIENCE_S) and next(answers))
    mount = MountPoint("/dev/slow", str(tmp_path / "mail"))
    given_up = asyncio.create_task(kernel_checks.mounts_left(mount))
    await asyncio.sleep(0.05)
    given_up.cancel()
    asyncio.get_running_loop().call_later(0.05, first.set)
    assert await kernel_checks.mounts_left(mount) == []


def test_devices_by_other_names():
    assert kernel_checks.block_path("/dev/x") == "/dev/x"
    assert kernel_checks.block_path("UUID=ab-c") == "/dev/disk/by-uuid/ab-c"
    assert kernel_checks.block_path("LABEL=../../x") is None
    assert kernel_checks.block_path("server:/export") is None


def test_alive_knows_a_process_by_its_start():
    child = subprocess.Popen(["sleep", "1000"])
    start = int(Path(f"/proc/{child.pid}/stat").read_text().rpartition(")")[2].split()[19])
    assert kernel_checks.is_alive(child.pid, start) and not kernel_checks.is_alive(child.pid, start + 1)
    child.send_signal(signal.SIGKILL)
    deadline = time.monotonic() + PATIENCE_S
    while kernel_checks.is_alive(child.pid, start):  # it becomes a zombie, which is dead enough
        assert time.monotonic() < deadline
    child.wait()


async def test_a_change_of_addresses_is_told_also_when_events_were_lost_or_never_end(monkeypatch):
    class Flood:
        def __init__(self, error=None):
            self.error, self.reads = error, 0

        def recv(self, _size):
            self.reads += 1
            if self.error:
                raise self.error
            return b"x"

    calls = []
    events = AddressEvents(lambda: calls.append(1))
    real = events._socket
    try:
        for flood, reads in ((Flood(OSError(105, "No buffer space available")), 1), (Flood(), NETLINK_READS_MAX)):
            events._socket = flood
            events._readable()
            events._readable()
            await asyncio.sleep(0.05)
            assert flood.reads == 2 * reads, "and then the others have their turn"
        assert len(calls) == 2, "a burst is told once"
    finally:
        events._socket = real
        events.close()


async def test_mounts_that_cannot_be_looked_at_hide_no_others(monkeypatch, caplog, expect_message):
    def store(name):
        parameters = {"device": "/dev/x", "directory": f"/srv/{name}"}
        resources = (ResourceSpec(name="fs", agent="hamail:filesystem", parameters=parameters),)
        return GroupSpec(name=name, nodes=("n1",), resources=resources)

    def visible(mount):
        if mount.directory == "/srv/a":
            raise OSError(24, "Too many open files")
        return [f"/dev/x is mounted on {mount.directory}"]

    async def remove_stray(_group, _addresses):
        raise AssertionError("nobody has an address")

    monkeypatch.setattr(kernel_checks, "visible_mounts", visible)
    told = []
    await StrayAddressesAndMounts(lambda: [store("a"), store("b")], remove_stray, told.append).scan(frozenset())
    assert [(s.group, s.what, s.removed) for s in told] == [("b", "/dev/x is mounted on /srv/b", False)]
    expect_message(logged(caplog, "WARNING"), "a", "Too many open files")


def test_only_so_many_holders_are_named(monkeypatch):
    children = [subprocess.Popen(["sleep", "1000"], cwd="/run") for _ in range(kernel_checks.HOLDERS_NAMED_MAX + 1)]
    try:
        users = kernel_checks._processes_using(MountPoint("", "/run"))
        assert len(users) == kernel_checks.HOLDERS_NAMED_MAX
    finally:
        for child in children:
            child.kill()
            child.wait()


@pytest.mark.privileged
def test_only_so_many_namespaces_are_named(monkeypatch, tmp_path):
    """Each of these has a mount namespace of its own."""
    monkeypatch.setattr(kernel_checks, "HOLDERS_NAMED_MAX", 2)
    words = ["unshare", "-m", "sh", "-c", "echo; exec sleep 1000"]
    children = [subprocess.Popen(words, stdout=subprocess.PIPE) for _ in range(3)]
    try:
        assert all(child.stdout.readline() for child in children)
        assert len(kernel_checks._namespaces_with_mount(MountPoint("", "/proc"))) == 2
        assert kernel_checks._namespaces_with_mount(MountPoint("", str(tmp_path))) == []
    finally:
        for child in children:
            child.kill()
            child.wait()


async def test_a_change_of_addresses_is_told_even_if_its_author_cannot_be_named(network, monkeypatch):
    """Patrols rest until they are told."""
    told = asyncio.Event()
    monkeypatch.setattr(
        "hamail.executor.resources.strays.pids_that_removed_addresses", lambda _messages: b"\xff".decode()
    )
    with contextlib.closing(AddressEvents(told.set)) as events:
        asyncio.get_running_loop().remove_reader(events._socket.fileno())
        ip("address", "del", "192.0.2.1/24", "dev", "v0")
        with contextlib.suppress(UnicodeDecodeError):
            events._readable()
        await asyncio.wait_for(told.wait(), WAIT_S)


@pytest.mark.parametrize("point", ["/srv/a\x0cb", "/srv/a\u2028b", "/srv/a\xa0b"])
def test_a_mount_is_found_whatever_its_name_contains(point):
    table = f"1 0 8:1 / {point} rw - ext4 /dev/lun rw\n2 0 0:9 / /mnt rw - tmpfs  rw\n"
    with patch("hamail.system.processes.read_proc_text", return_value=table):
        (mounted,) = kernel_checks._mounts_in("self", MountPoint("", point), None)
        assert mentions(mounted, "/dev/lun") and point in mounted


@pytest.mark.slow
@pytest.mark.privileged
async def test_a_stop_is_not_verified_while_a_directory_with_an_unusual_name_is_mounted(folder, monkeypatch):
    """Only the directory gives this mount away, because its source is not the configured device."""
    point = str(folder / "Büro mail")
    write_agent(folder / "agents", "other", "Filesystem", LYING.replace('"ip"', '"directory"'))
    script = 'mkdir "$0" && mount -t tmpfs lun "$0" && echo ok'
    script += ' && read go && umount "$0" && echo ok && read end'
    words = ["unshare", "-m", "--propagation", "private", "sh", "-c", script, point]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as machine:
        assert machine.stdout.readline() == b"ok\n"
        monkeypatch.setenv("HAMAIL_MOUNTS_OF", str(machine.pid))
        async with world(folder) as w:
            store = w.resource("fs", agent="other:Filesystem", parameters={"directory": point})
            assert w.ask(Configure, cluster="test", groups=(w.group(store),)) == ""
            assert w.ask(StopGroup, group="mail", epoch=1, why="test") == ""
            assert point in (await w.wait_for(GroupStopFailed)).detail
            assert not [n for n in w.notices if isinstance(n, GroupDown)]
            machine.stdin.write(b"\n")
            assert machine.stdout.readline() == b"ok\n"
            assert w.ask(StopGroup, group="mail", epoch=1, why="test") == ""
            await w.wait_for(GroupDown)


@pytest.mark.parametrize(
    "line",
    [
        "9 1 8:1 / /srv/mail rw - ext4 /dev/other rw",
        "9 1 8:1 / /mnt rw - ext4 /dev/lun rw",
        "9 1 7:3 /folder /mnt rw shared:1 - ext4 /dev/alias rw",
    ],
    ids=["by directory", "by source", "by device number"],
)
def test_any_one_sign_of_a_mount_is_enough(line):
    table = f"1 0 7:30 / /srv/mailbox rw - ext4 /dev/lun2 rw\n{line}\n"
    with patch("hamail.system.processes.read_proc_text", return_value=table):
        assert len(kernel_checks._mounts_in("self", MountPoint("/dev/lun", "/srv/mail/"), "7:3")) == 1


@pytest.mark.parametrize("table", [OSError(errno.EMFILE, "Too many open files"), "1 0 8:1 / /srv/ma"])
def test_a_list_of_mounts_that_cannot_be_read_is_not_an_empty_one(table):
    mount = MountPoint("/dev/lun", "/srv/mail")
    with patch("hamail.system.processes.read_proc_text", side_effect=[table] * 3):
        for look in (
            lambda: mounts_left(mount),
            lambda: kernel_checks.mount_problem(mount),
            lambda: cgroup_dirs("a.service"),
        ):
            with pytest.raises(OSError):
                look()

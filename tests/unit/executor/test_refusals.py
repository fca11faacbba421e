"""What the executor does not do, each with its reason; and what it can do without: systemd, a console, cgroups."""

import asyncio
import os
import signal
import socket
import subprocess
from pathlib import Path

import pytest

from hamail.core.model.cluster_spec import ResourceSpec
from hamail.executor import allowlist, main, watchdog
from hamail.executor.allowlist import Policy
from hamail.executor.runner import agent_server_protocol, process_sets
from hamail.executor.runner.process_sets import CgroupSet, EnvironmentMarkedSet, ProcessSets
from hamail.system import memory_footprint
from hamail.system.systemd import notify
from tests.messages import logged
from tests.steady import at_once
from tests.unit.executor.process_clock import virtual_clock  # noqa: F401
from tests.unit.executor.world import PATIENCE_S

NODE = Policy(
    agents=("hamail:*",),
    mounts=("/srv/mail",),
    units=("dovecot", "mail.target"),
    secrets=("/etc/s",),
    fence_parameters=(),
)


def resource(agent="hamail:filesystem", **parameters):
    return ResourceSpec(name="x", agent=agent, parameters=parameters)


@pytest.mark.parametrize(
    ("spec", "data"),
    [
        (resource(device="/dev/sda", directory="/srv/../etc"), ()),
        (resource(device="/dev/sda", directory="srv/mail"), ()),
        (resource(device="/dev/sda", directory="/etc"), ("/etc",)),
        (resource(device="/dev/../etc/x", directory="/srv/mail"), ("/dev",)),
        (resource(device="//server/share", directory="/srv/mail"), ("allow.mounts",)),
        (resource("hamail:systemd", unit="sshd"), ("sshd",)),
        (resource("hamail:systemd", unit="dovecot.target"), ("dovecot.target",)),
        (resource("hamail:postfix", config_dir="/tmp/x"), ()),
        (resource("hamail:dovecot", probe_password_file="/etc/shadow"), ()),
        (resource("hamail:dovecot", probe_password_file="/etc/s/../shadow"), ()),
    ],
)
def test_a_resource_beyond_the_bounds_of_the_node_is_refused(spec, data, expect_message):
    expect_message(NODE.refuse_resource(spec), *data)


@pytest.mark.parametrize(
    "spec",
    [
        resource(device="UUID=1-2", directory="/srv/mail"),
        resource("hamail:systemd", unit="dovecot.service"),
        resource("hamail:systemd", unit="mail.target"),
        resource("hamail:postfix", config_dir="/srv/mail/not-mounted-yet"),
        resource("hamail:dovecot", probe_password_file="/etc/s/probe"),
        resource("hamail:service"),
    ],
)
def test_a_resource_within_the_bounds_is_not(spec):
    assert NODE.refuse_resource(spec) == ""


@pytest.mark.parametrize(
    ("agent", "parameters", "plugs", "secrets", "data"),
    [
        ("/bin/sh", {}, {}, {}, ()),
        ("fence_x", {"ip": "$(reboot)"}, {}, {}, ()),
        ("fence_x", {}, {"n1": "1;reboot"}, {}, ()),
        ("fence_x", {}, {}, {"password": "/etc/shadow"}, ()),
        ("fence_x", {"ip": "192.0.2.1"}, {"n1": "1"}, {"password": "/etc/s/ipmi"}, None),
        ("fence_virsh", {"identity_file": "/etc/s/id_ed25519"}, {}, {}, None),
        ("fence_virsh", {"identity_file": "/root/.ssh/id_ed25519"}, {}, {}, ()),
        ("fence_virsh", {"identity_file": "/etc/s/id -o ProxyCommand=reboot"}, {}, {}, ()),
        ("fence_vmware_rest", {"username": "ACME\\fence.svc"}, {}, {}, None),
        ("fence_vmware_rest", {"username": "ACME\\;reboot"}, {}, {}, ()),
        ("fence_vmware_rest", {"username": "hamail\\"}, {}, {}, ()),
        ("fence_vmware_rest", {}, {"n1": "Mail Server 1"}, {}, None),
        ("fence_x", {}, {"n1": ("1", "2;reboot")}, {}, ()),
        ("fence_x", {}, {"n1": "mail1 --graceful"}, {}, ()),
        ("fence_x", {}, {"n1": "mail1  2"}, {}, ()),
    ],
)
def test_a_fence_beyond_the_bounds_is_refused(agent, parameters, plugs, secrets, data, expect_message):
    refused = NODE.refuse_fence(agent, parameters, plugs, secrets)
    assert bool(refused) == (data is not None)
    if refused:
        expect_message(refused, *data)


def test_nobody_leads_a_mount_astray(tmp_path, expect_message):
    (tmp_path / "mine").mkdir(mode=0o777)
    (tmp_path / "mine").chmod(0o777)
    anywhere = Policy(agents=(), mounts=(str(tmp_path),), units=(), secrets=(), fence_parameters=())
    expect_message(anywhere.refuse_resource(resource(device="/dev/sda", directory=f"{tmp_path}/mine/mail")))


@pytest.mark.root
def test_a_symbolic_link_is_no_mount_point(expect_message):
    link = Path(f"/run/hamail-link-{os.getpid()}")
    link.symlink_to("/etc")
    try:
        expect_message(allowlist._why_mount_point_unsafe(link), replace={r"-\d+": "-PID"})
        assert allowlist._why_mount_point_unsafe(Path("/run/hamail-none/of/these")) == ""
    finally:
        link.unlink()


def order(path, *arguments, environment=None, joins=()):
    return agent_server_protocol.Spawn(
        id=1, path=path, arguments=list(arguments), environment=environment or {}, join_files=list(joins)
    )


@pytest.mark.parametrize(
    ("ordered", "data"),
    [
        (order("/usr/bin/env", "start"), None),  # as if /usr were the folder of agents, and bin a provider
        (order("/usr/bin/env", "start", "stop"), ()),
        (order("/usr/bin/env", "-c"), ()),
        (order("/bin/sh"), ()),
        (order("/sbin/fence_x", "off"), ()),
        (order("/usr/bin/env", "start", environment={"LD_PRELOAD": "x"}), ("LD_PRELOAD",)),
        (order("/usr/bin/env", "start", environment={"PATH": "/tmp"}), ("PATH",)),
        (order("/usr/bin/env", "start", joins=("/etc/passwd",)), ()),
        (order("/usr/bin/env", "start", joins=("/sys/fs/../cgroup.procs",)), ()),
        (order("/usr/bin/no-such-thing", "start"), ()),
    ],
)
def test_the_agent_server_runs_agents_and_fence_agents_only(ordered, data, expect_message):
    refused = agent_server_protocol.why_refused(ordered, (Path("/usr"),))
    assert bool(refused) == (data is not None)
    if refused:
        expect_message(refused, *data)


def test_systemd_is_told_and_missed_by_nobody(tmp_path, monkeypatch):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(tmp_path / "notify"))
        monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
        notify.notifier_from_environment().send("READY=1", "STATUS=up")
        assert systemd.recv(100) == b"READY=1\nSTATUS=up"
    notify.Notifier(str(tmp_path / "gone")).send("READY=1")
    notify.Notifier("@hamail-test-gone").send("READY=1")
    notify.Notifier(None).send("READY=1")


async def test_systemd_learns_at_once_what_is_held_no_more(monkeypatch):
    """An upgrade asks systemd before it restarts the executor; a word that is five seconds old would keep it."""
    monkeypatch.setenv("WATCHDOG_USEC", str(10**12))
    monkeypatch.setattr(main, "_NOTIFY_INTERVAL_MAX_S", 3600)
    said, holding = asyncio.Queue(), ["holding mail up"]

    class Listens:
        def send(self, *lines):
            said.put_nowait(lines)

    class Holds:
        def status_line(self):
            return holding[0]

    news = asyncio.Event()
    telling = asyncio.create_task(main._notify_systemd_forever(Listens(), Holds(), news))
    try:
        assert await said.get() == ("WATCHDOG=1", "STATUS=holding mail up")
        holding[0] = "holding nothing"
        news.set()
        async with asyncio.timeout(60):
            assert await said.get() == ("WATCHDOG=1", "STATUS=holding nothing")
        assert said.empty()
    finally:
        telling.cancel()


def test_a_refused_protection_of_the_memory_is_not_passed_over(monkeypatch):
    class Refuses:
        def prctl(self, *_arguments):
            return -1

    monkeypatch.setattr(memory_footprint.resource, "setrlimit", lambda *_a: None)
    monkeypatch.setattr(memory_footprint, "libc", Refuses())
    with pytest.raises(OSError, match="PR_SET_DUMPABLE"):
        memory_footprint.forbid_core_dumps()


def test_marked_processes_are_found_killed_and_left_alone_otherwise():
    marked = ProcessSets(None, "no cgroup", "salt").get("mail.x.service")
    assert isinstance(marked, EnvironmentMarkedSet) and marked.join_files() == ()
    mine = subprocess.Popen(["sleep", "1000"], env=marked.environment())
    other = subprocess.Popen(["sleep", "1000"], env={process_sets.MARKER: "salt/mail.x.services"})
    try:
        while not all(
            Path(f"/proc/{process.pid}/environ").read_bytes().startswith(process_sets.MARKER.encode())
            for process in (mine, other)
        ):
            continue
        assert mine.pid in marked.pids() and other.pid not in marked.pids()
        marked.signal(signal.SIGTERM)
        assert mine.wait(PATIENCE_S) == -signal.SIGTERM
        assert other.poll() is None and marked.pids() == []
    finally:
        for process in (mine, other):
            process.kill()
            process.wait()


def test_a_set_that_cannot_be_seen_is_not_signalled(monkeypatch, caplog, expect_message):
    def unseen(_self):
        raise OSError(24, "Too many open files")

    monkeypatch.setattr(CgroupSet, "pids", unseen)
    CgroupSet(Path("/sys/fs/cgroup/none"), "x").signal(signal.SIGTERM)
    expect_message(logged(caplog, "WARNING"))


def test_without_a_hierarchy_processes_are_marked(tmp_path, monkeypatch, expect_message):
    monkeypatch.setattr(process_sets, "candidate_roots", lambda: [("v2", tmp_path / "no" / "cgroup")])
    found = process_sets.detect_process_sets(tmp_path)
    assert found._root is None
    hashed = {r"hamail-[0-9a-f]{8}": "hamail-HASH"}
    expect_message(found.detail, replace=hashed)
    (tmp_path / "file").touch()
    monkeypatch.setattr(process_sets, "candidate_roots", lambda: [("v2", tmp_path / "file")])
    expect_message(process_sets.detect_process_sets(tmp_path).detail, replace=hashed)
    found.remove()


def test_a_watchdog_that_cannot_be_closed_or_fed_says_so(tmp_path, monkeypatch, caplog, expect_message):
    (tmp_path / "dog").touch()

    def refuse(_fd, number, data):
        if number == watchdog.WDIOC_KEEPALIVE:
            raise OSError(5, "Input/output error")
        return b"\5\0\0\0" if len(data) == 4 else data

    dog = watchdog.Watchdog(str(tmp_path / "dog"), 5, refuse, at_once)
    dog.arm()
    dog.feed()
    assert dog.status().armed, "a write is food as well"

    def full(_fd, _data):
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(watchdog.os, "write", full)
    dog.feed()
    assert not dog.status().armed
    expect_message(dog.status().detail)
    dog.disarm()
    expect_message(logged(caplog, "ERROR"), "Input/output error")

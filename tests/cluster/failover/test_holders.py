"""Ordinary things on a healthy server never get it fenced: other mounts, readers, narrow paths, a halted helper."""

import json
import re
from collections.abc import Iterator

import pytest

from tests.cluster.reasons import find, mentions
from tests.cluster.world import World, spares
from tests.lab import fenced
from tests.lab.cluster import NODES, WITNESS
from tests.lab.instruments import other
from tests.lab.switch import run

HOLD = """
mkdir -p '/var/backup/Büro post' /srv/mail/scan /srv/mail/box
mount --bind /srv/mail/box '/var/backup/Büro post'
mount -t tmpfs scan /srv/mail/scan
systemd-run -q --unit=container unshare -m --propagation private sh -c 'touch /run/contained; exec sleep 999'
systemd-run -q --unit=confined -p Type=exec -p MountFlags=private -p PrivateTmp=yes sleep 999
until rm /run/contained; do sleep 0.05; done
"""
SANDBOXES = {
    "tmp": "-p PrivateTmp=yes -p ProtectSystem=full -p ProtectHome=yes",
    "strict": "-p ProtectSystem=strict -p ReadWritePaths=/srv/mail/box -p PrivateDevices=yes",
    "dynamic": "-p DynamicUser=yes -p PrivateUsers=yes -p ReadOnlyPaths=/srv",
    "private": "-p MountFlags=private -p ProtectSystem=strict -p ReadWritePaths=/srv",
    "hidden": "-p InaccessiblePaths=/srv/mail",
    "monitor": "-p BindReadOnlyPaths=/:/mnt",
}
PACKAGE = r"""
mkdir -p /tmp/starter/DEBIAN && cd /tmp/starter/DEBIAN
printf 'Package: starter\nVersion: 1\nArchitecture: all\nMaintainer: test\nDescription: starts Dovecot\n' >control
printf '#!/bin/sh\nsystemctl restart dovecot\n' >postinst && chmod 755 postinst
dpkg-deb -b /tmp/starter /tmp/starter.deb
"""
FLOOD = """
import collections, contextlib, json, threading, time
from hamail.api.client import ControlClient, ControlError
client = lambda: ControlClient("/run/hamail/control.sock", 3000)
source = client().config().config.source + "".join(f"k{i}=1\\n" for i in range(28_000))
end, done = time.monotonic() + 8, collections.Counter()
def ask(path):
    while time.monotonic() < end:
        with contextlib.suppress(ControlError):
            client().get(path, dict) if path else client().check_config(source + f"# {time.time()}")
            done[path] += 1
        time.sleep(0.05)
paths = [""] * 20 + ["status", "state", "history", "why/mail", "situation", "reports", "preflight/switchover/mail"] * 8
threads = [threading.Thread(target=ask, args=(path,)) for path in paths]
[thread.start() for thread in threads]
print("begun", flush=True)
[thread.join() for thread in threads]
print(json.dumps(done))
"""


@pytest.fixture(autouse=True)
def nobody_is_fenced(world: World) -> Iterator[None]:
    yield
    assert fenced.since(world.lab, world.began_ns) == []


def doctor(world: World, node: str, area: str) -> str:
    return world.ctl(node, f"doctor --only {area} --json", None).stdout


def test_a_switchover_releases_other_mounts_and_ends_no_bystander(world: World) -> None:
    active = world.active
    world.nodes[active].run(HOLD)
    world.ctl(other(active), "switchover mail --yes")
    assert world.active == other(active) and not world.holds(active)
    world.nodes[active].run("systemctl is-active container && systemctl is-active confined")
    assert not world.nodes[active].run("grep -l ' - ext4 /dev/lun ' /proc/[0-9]*/mountinfo", check=False).stdout
    world.nodes[active].run("systemctl stop container confined")


def test_a_service_that_binds_the_storage_never_runs_without_it_and_sandboxes_keep_running(world: World) -> None:
    active = world.active
    node = world.nodes[active]
    node.run("mkdir -p /srv/mail/box /var/volume")
    options = SANDBOXES | {
        "bound": "-p BindPaths=/srv/mail/box:/var/volume",
        # This one cannot start while the mount point is gone, and must keep trying until the storage is back.
        "restarted": "-p BindPaths=/srv/mail:/var/volume:norbind -p MountFlags=private -p Restart=always "
        "-p StartLimitIntervalSec=0",
    }
    for unit, words in options.items():
        node.run(f"systemd-run -q --collect --unit=test-{unit} -p Type=exec {words} sleep 999")
    bystanders = {unit: world.main_pid(active, f"test-{unit}") for unit in SANDBOXES}
    bound = world.main_pid(active, "test-bound")
    world.ctl(WITNESS, "switchover mail --yes")
    assert node.run("systemctl is-active test-bound", check=False).returncode
    world.until(lambda: world.recorded("trouble.remark", detail=mentions(f" {bound} ")), 60, "the history names it")
    world.ctl(WITNESS, "switchover mail --yes")
    sees_storage = "test -d /proc/$(systemctl show -P MainPID test-restarted)/root/var/volume/box"
    world.until(lambda: not node.run(sees_storage, check=False).returncode, 60, "it has the storage again")
    assert {unit: world.main_pid(active, f"test-{unit}") for unit in SANDBOXES} == bystanders
    node.run("systemctl stop 'test-*'")


def test_what_may_not_be_released_is_named_and_refuses_the_commands(world: World) -> None:
    active = world.active
    node = world.nodes[active]
    node.run("mkdir -p /mnt/empty /mnt/merged /srv/mail/box")
    node.run("mount -t overlay -o lowerdir=/mnt/empty:/srv/mail/box overlay /mnt/merged")
    try:
        for command in ("switchover mail --yes", "stop mail --yes", f"standby {active} --yes"):
            causes = world.refusal(other(active), command)
            assert find(causes, "check.stop_may_fail", detail=mentions("/mnt/merged")), command
        assert "/mnt/merged" in world.alert("service-degraded", WITNESS)["text"]
        assert "/mnt/merged" in doctor(world, WITNESS, "storage")
    finally:
        node.run("umount /mnt/merged")
    world.ctl(WITNESS, "switchover mail --yes")


def test_a_reader_cannot_disturb_the_active_node_or_keep_root_out(world: World) -> None:
    active, epoch = world.active, world.epoch()
    as_reader = ["setpriv", "--reuid=nobody", "--regid=hamail", "--clear-groups", "/usr/lib/hamail/bin/python", "-c"]
    with world.nodes[active].popen([*as_reader, FLOOD], stdout=-1) as flood:
        assert flood.stdout.readline()
        world.ctl(active, "config check /etc/hamail/cluster.toml")
        answered = json.loads(flood.stdout.read())
    assert answered["status"] and (world.active, world.epoch()) == (active, epoch)


def test_doctor_names_a_small_mtu_and_disturbs_nothing(world: World) -> None:
    active, epoch, switch = world.active, world.epoch(), world.lab.switch
    for name in NODES:
        run("ip", "-n", switch.namespace_of(name), "link", "set", "eth0", "gso_max_segs", "1")
    run("ip", "-n", switch.namespace, "link", "set", f"p-{active}", "mtu", "1400")
    try:
        for name in (active, WITNESS):
            assert re.search(r"\b140[04] bytes", doctor(world, name, "nodes"))  # a port leaves room for a VLAN tag
        assert all(
            report.machine for name, report in world.client(WITNESS).reports().reports.items() if name != WITNESS
        )
        assert (world.active, world.epoch(), world.unhealthy()) == (active, epoch, "")
    finally:
        run("ip", "-n", switch.namespace, "link", "set", f"p-{active}", "mtu", "1500")


def test_a_large_configuration_is_checked_over_a_slow_link_without_delaying_heartbeats(world: World) -> None:
    active, epoch = world.active, world.epoch()
    source = world.source() + "# a comment that takes room\n" * 3000
    world.nodes[active].run(["sh", "-c", "cat >/tmp/large.toml"], input=source)
    world.lab.switch.slow(other(active), "256kbit")
    with world.nodes[active].popen(["hamailctl", "config", "check", "/tmp/large.toml", "--json"], stdout=-1) as check:
        silences = []
        while check.poll() is None:
            silences.append(world.view(active, by=other(active))["silent_ms"])
        told = check.stdout.read()
    assert check.returncode == 0 and not json.loads(told)["unknown"]
    assert max(silences) < 1000 and (world.active, world.epoch()) == (active, epoch)


def test_a_restart_of_the_agent_server_ends_at_once(world: World) -> None:
    active = world.active
    for name in (other(active), active):
        before = world.main_pid(name, "hamail-agents")
        world.nodes[name].run("systemctl restart hamail-agents", timeout_s=20)
        assert world.main_pid(name, "hamail-agents") != before
    world.ctl(active, "switchover mail --yes")
    assert not world.failures()


def test_a_halted_agent_server_delays_no_move(world: World) -> None:
    active = world.active
    for name in (other(active), active):
        world.nodes[name].run(f"kill -STOP {world.main_pid(name, 'hamail-agents')}")
    assert spares(world.group(WITNESS)) == [other(active)]
    world.ctl(active, "switchover mail --yes")
    assert world.active == other(active) and not world.failures()


def test_a_spare_without_an_agent_server_is_not_said_to_be_able(world: World) -> None:
    spare = other(world.active)
    world.nodes[spare].run("systemctl stop hamail-agents.socket hamail-agents.service", timeout_s=20)
    try:
        world.until(lambda: not spares(world.group(WITNESS)), 15, "the spare is ruled out")
        assert "hamail-agents" in world.alert("no-standby", WITNESS)["text"]
    finally:
        world.nodes[spare].run("systemctl start hamail-agents.socket")
    world.until(lambda: spares(world.group(WITNESS)), 30, "the spare is ready again")


def test_a_switchover_is_refused_while_another_machine_has_the_address(world: World) -> None:
    active, address = world.active, f"{world.lab.addresses.vip}/24"
    rival = ("ip", "-n", world.lab.switch.namespace, "address")
    run(*rival, "add", address, "dev", "br0")
    try:
        causes = world.refusal(WITNESS, "switchover mail --yes")
    finally:
        run(*rival, "del", address, "dev", "br0")
    assert find(causes, "check.no_way_back", detail=mentions(world.lab.addresses.vip))
    world.ctl(WITNESS, "switchover mail --yes")
    assert world.active == other(active)


@pytest.mark.parametrize("unit", ["postfix.service", "dovecot.service"])
def test_a_masked_unit_rules_the_spare_out(world: World, unit: str) -> None:
    spare = world.nodes[other(world.active)]
    spare.run(f"systemctl mask {unit}")
    try:
        causes = world.refusal(WITNESS, "switchover mail --yes")
    finally:
        spare.run(f"systemctl unmask {unit}")
    assert find(causes, "check.test_failed", detail=mentions(unit))


def test_a_package_script_starts_nothing_on_the_spare_during_maintenance(world: World) -> None:
    spare = world.nodes[other(world.active)]
    mark = "/run/hamail-executor/only-hamail-starts-dovecot"
    world.until(lambda: not spare.run(f"test -f {mark}", check=False).returncode, 40, "the spare has its mark")
    spare.run(["sh", "-ec", PACKAGE])
    world.ctl(WITNESS, "maintenance on --reason test")
    try:
        world.until(lambda: spare.run(f"test -e {mark}", check=False).returncode, 10, "a person may start it")
        spare.run("dpkg -i /tmp/starter.deb")
        assert spare.run("systemctl show -P ConditionResult -P ActiveState dovecot").stdout.split() == [
            "inactive",
            "no",
        ]
    finally:
        world.ctl(WITNESS, "maintenance off --yes")


def test_a_reboot_with_other_mounts_is_a_planned_move(world: World) -> None:
    active = world.active
    generation = world.nodes[active].generation
    world.nodes[active].run(HOLD)
    world.nodes[active].run("systemctl reboot", check=False)
    world.until_active(other(active), 30)
    world.until(lambda: world.nodes[active].generation > generation, 30, "it boots again")

"""What an administrator stops on purpose stays stopped, and everything else is repaired."""

import time
from typing import Any

import pytest

from hamail.core.node.stopped_services import RECORD_AFTER_MS
from tests.cluster.world import MASTER_PID, PATIENT_DETECTION, World, spares
from tests.lab.cluster import MAIL_NODES
from tests.lab.instruments import other

DETECTION = PATIENT_DETECTION
PATIENCE_S = 60.0
RECORDED_S = RECORD_AFTER_MS / 1000 + PATIENCE_S
WATCHED_S = 6.0  # A repair would have begun within this time.
PROGRAMS = {"postfix": "master", "dovecot": "dovecot", "filter": "tail"}
# Its installation stops Dovecot, and forgets to start it again.
PACKAGE = r"""
mkdir -p /tmp/stopper/DEBIAN && cd /tmp/stopper/DEBIAN
printf 'Package: stopper\nVersion: 1\nArchitecture: all\nMaintainer: test\nDescription: stops Dovecot\n' >control
printf '#!/bin/sh\nsystemctl stop dovecot; sleep 4\n' >postinst && chmod 755 postinst
dpkg-deb -b /tmp/stopper /tmp/stopper.deb
"""
# On Debian 13, hamail's stop of Dovecot goes through systemd, which then stops this unit too.
UNIT = "[Unit]\nPartOf=dovecot.service\n[Service]\nExecStart=/usr/bin/tail -f /dev/null\n"
RESOURCE = """
[groups.mail.resources.filter]
agent = "hamail:systemd"
parameters = { unit = "rspamd.service" }
critical = false
"""


def trouble(world: World, service: str) -> dict[str, Any]:
    return world.group().get("troubles", {}).get(service, {})


def pids(world: World, service: str) -> str:
    return world.nodes[world.active].run(f"pgrep -r R,S,D -x {PROGRAMS[service]}", check=False).stdout


def stays_stopped(world: World, service: str) -> None:
    world.until(lambda: trouble(world, service).get("cause") == "stopped", PATIENCE_S, "the stop is reported")
    world.never(lambda: pids(world, service), WATCHED_S, f"{service} was started")


def is_watched_again(world: World, service: str) -> None:
    world.until(lambda: world.group()["resources"][service] == "up", PATIENCE_S, f"{service} is up")
    assert pids(world, service)


def is_repaired_after(world: World, service: str, script: str) -> None:
    before = len(world.recorded("event.restarted", resource=service))
    began_s = time.monotonic()
    world.nodes[world.active].run(script)
    world.until(lambda: len(world.recorded("event.restarted", resource=service)) > before, PATIENCE_S, "a repair")
    print(f"{script}: repaired after {time.monotonic() - began_s:.2f} s")
    world.ctl(world.active, "clear mail")


@pytest.mark.parametrize(
    ("service", "stop", "start"),
    [
        ("postfix", "systemctl stop postfix", "systemctl start postfix"),
        ("postfix", "postfix stop", "postfix start"),
        ("postfix", "postfix stop", "hamailctl restart mail postfix --yes"),
        ("dovecot", "systemctl stop dovecot", "hamailctl restart mail dovecot --yes"),
        ("dovecot", "doveadm stop", "systemctl start dovecot"),
    ],
)
def test_a_stop_lasts_until_the_start_and_a_crash_after_it_is_repaired(
    world: World, service: str, stop: str, start: str
) -> None:
    active, epoch = world.active, world.epoch()
    world.nodes[active].run(stop)
    stays_stopped(world, service)
    assert not world.failures()
    world.nodes[active].run(start, timeout_s=PATIENCE_S)
    is_watched_again(world, service)
    is_repaired_after(world, service, f"pkill -9 -x {PROGRAMS[service]}")
    assert (world.active, world.epoch()) == (active, epoch)


@pytest.mark.parametrize("signal", ["TERM", "SEGV"])
def test_a_signal_to_the_master_of_postfix_is_no_order(world: World, signal: str) -> None:
    is_repaired_after(world, "postfix", f"kill -{signal} $(cat {MASTER_PID})")


def test_a_stop_outlasts_an_upgrade_maintenance_and_hamaild_and_becomes_critical(world: World) -> None:
    active, epoch = world.active, world.epoch()
    node = world.nodes[active]
    node.run(f"{PACKAGE}\npostfix stop")
    stays_stopped(world, "postfix")
    node.run("dpkg -i /tmp/stopper.deb; dpkg -P stopper", timeout_s=PATIENCE_S)
    world.until_recorded("repair.started_again", PATIENCE_S, resource="dovecot")
    world.ctl(active, "maintenance on")
    world.ctl(active, "maintenance off --yes")
    node.run("systemctl restart hamaild")
    world.until(lambda: trouble(world, "postfix").get("outage"), PATIENCE_S, "the stop is an outage")

    def is_critical() -> bool:
        return any(alert["severity"] == "critical" for alert in (world.status(active) or {}).get("alerts", ()))

    world.until(is_critical, PATIENCE_S, "the alert is critical")
    print(world.ctl(active, "status", None).stdout)
    stays_stopped(world, "postfix")
    assert (world.active, world.epoch()) == (active, epoch)
    node.run("systemctl start postfix")
    is_watched_again(world, "postfix")


def test_a_stop_outlasts_the_executor_and_a_power_cut_and_status_says_how_to_end_it(world: World) -> None:
    def stays_stopped_in_a_new_epoch(epoch: int) -> None:
        world.until(lambda: world.group()["phase"] == "active" and world.epoch() > epoch, PATIENCE_S, "mail starts")
        stays_stopped(world, "postfix")
        assert pids(world, "dovecot")
        world.partial.update(move["id"] for move in world.moves())

    world.nodes[world.active].run("systemctl stop postfix")
    world.until_recorded("event.service_stopped", RECORDED_S, resource="postfix")
    epoch = world.epoch()
    world.nodes[world.active].run("systemctl restart hamail-executor", timeout_s=PATIENCE_S)
    stays_stopped_in_a_new_epoch(epoch)

    world.until(lambda: spares(world.group()), PATIENCE_S, "there is a spare")
    lost, epoch = world.active, world.epoch()
    world.lab.cut(lost)
    world.until_active(other(lost), PATIENCE_S)
    stays_stopped_in_a_new_epoch(epoch)

    command = "hamailctl restart mail postfix"
    world.until(lambda: command in world.ctl(world.active, "status", None).stdout, PATIENCE_S, "status has the cure")
    world.nodes[world.active].run(f"{command} --yes", timeout_s=PATIENCE_S)
    is_watched_again(world, "postfix")
    world.lab.on(lost)
    world.wait_healthy(PATIENCE_S)


def test_a_power_cut_during_the_short_stop_of_a_hook_leaves_nothing_stopped(world: World) -> None:
    lost = world.active
    world.nodes[lost].run("systemctl stop dovecot")
    world.until(lambda: trouble(world, "dovecot").get("cause") == "stopped", PATIENCE_S, "the stop is reported")
    world.lab.cut(lost)
    world.until_active(other(lost), PATIENCE_S)
    world.partial.update(move["id"] for move in world.moves())  # The history dates the outage from the stop.
    is_watched_again(world, "dovecot")


def test_a_reboot_is_no_stop_on_purpose(world: World) -> None:
    before = world.active
    node = world.nodes[before]
    generation = node.generation
    node.run("systemctl reboot", check=False)
    # A command that the lab ran there now could make systemd's last step wait for 90 s.
    world.until(lambda: node.generation > generation, PATIENCE_S, "the node boots again")
    world.until_active(other(before), PATIENCE_S)
    world.wait_healthy(PATIENCE_S)
    assert not world.recorded("event.service_stopped")


def test_a_unit_stays_stopped_only_on_an_order_even_after_a_switchover(world: World) -> None:
    active, source = world.active, world.source()
    node = world.nodes[active]
    for name in MAIL_NODES:
        install = "cat >/run/systemd/system/rspamd.service; systemctl daemon-reload"
        world.nodes[name].run(["sh", "-c", install], input=UNIT)
    try:
        world.apply(source + RESOURCE)
        world.until(lambda: pids(world, "filter"), PATIENCE_S, "the unit runs")
        for no_order in ("pkill -x tail", "hamailctl restart mail dovecot --yes"):
            is_watched_again(world, "filter")
            node.run(no_order, timeout_s=PATIENCE_S)
            world.never(lambda: trouble(world, "filter").get("cause") == "stopped", WATCHED_S, "it stays stopped")
        is_watched_again(world, "filter")
        node.run("systemctl stop rspamd; postfix stop")
        for service in ("filter", "postfix"):
            stays_stopped(world, service)
            world.until_recorded("event.service_stopped", RECORDED_S, resource=service)
        world.ctl(active, "switchover mail --yes", None)
        world.until_active(other(active), PATIENCE_S)
        world.partial.update(move["id"] for move in world.moves())  # The history dates the outage from the stop.
        for service in ("filter", "postfix"):
            stays_stopped(world, service)
            world.ctl(world.active, f"restart mail {service} --yes")
            is_watched_again(world, service)
    finally:
        world.apply(source, interrupt=True)
        for name in MAIL_NODES:
            world.nodes[name].run("rm /run/systemd/system/rspamd.service", check=False)

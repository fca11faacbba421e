"""One service is ill or restarted by others: the rest of the group goes on."""

import time

import pytest

from hamail.core.wording.render import quote
from tests.cluster.reasons import mentions
from tests.cluster.world import MASTER_PID, PATIENT_DETECTION, World
from tests.lab.cluster import MAIL_NODES
from tests.lab.debian import postfix_unit
from tests.lab.probe import outage

pytestmark = pytest.mark.xdist_group("short patient files")

DETECTION = PATIENT_DETECTION
FATAL = 'unknown inet_protocols value "ip9"'


def resources(world: World) -> dict[str, str]:
    return world.group().get("resources", {})


def test_imap_goes_on_while_postfix_can_start_nowhere(world: World) -> None:
    for name in MAIL_NODES:
        world.nodes[name].run(
            "cp -p /etc/postfix/main.cf /root/main.cf; echo 'inet_protocols = ip9' >>/etc/postfix/main.cf"
        )
    try:
        with world.probing("partly") as probe:
            fault_ns = time.monotonic_ns()
            world.nodes[world.active].run(f"kill -9 $(cat {MASTER_PID})")
            world.until(lambda: "service-missing mail" in world.alerts(world.active or "n1"), 15, "told as missing")
            owner, epoch = world.active, world.epoch()
            world.partial.update(move["id"] for move in world.moves())
            assert probe.wait_until_up(("imap",), 15), "IMAP is not served"
            back_ns = time.monotonic_ns()
            world.never(lambda: world.epoch() != epoch or resources(world)["dovecot"] != "up", 6, "IMAP goes on")
            attempts = probe.stop()
        out = outage(attempts, "imap", fault_ns)
        print(f"IMAP was out for {out.ms:.0f} ms")
        assert len(world.moves()) <= 1, world.story()
        later = [a for a in attempts if a.service == "imap" and a.started > back_ns]
        assert any(a.ok for a in later) and not [a for a in later if not a.ok and a.why != "timeout"], "turned away"
        (alert,) = [a for a in world.status(owner)["alerts"] if a["name"] == "service-missing"]
        assert quote(FATAL).strip('"') in alert["text"], alert
        assert alert["severity"] == "critical" and owner in alert["next_step"]
    finally:
        for name in MAIL_NODES:
            world.nodes[name].run("mv /root/main.cf /etc/postfix/main.cf")
    world.until(lambda: resources(world).get("postfix") == "up", 10, "Postfix comes back by itself")
    assert (world.active, world.epoch()) == (owner, epoch)
    assert "service-missing mail" not in world.alerts(owner)


def test_restarts_through_systemd_are_accepted(world: World) -> None:
    """As package upgrades and certificate hooks do it; more of them than hamail would forgive as failures."""
    active, epoch = world.active, world.epoch()
    node = world.nodes[active]
    for _round in range(5):
        before = world.main_pid(active, "dovecot")
        node.run("systemctl restart dovecot")
        assert world.main_pid(active, "dovecot") != before
    node.run(f"systemctl restart {postfix_unit()}")
    for service in ("postfix", "dovecot"):
        world.until_recorded("trouble.remark", detail=mentions(service, "systemd"))
    world.until(lambda: set(resources(world).values()) == {"up"}, 5, "all is up")
    assert (world.active, world.epoch()) == (active, epoch)
    assert not world.moves() and not world.failures()
    node.run("kill -9 $(systemctl show -P MainPID dovecot)")  # a crash is one, also of the new process
    world.until_recorded("event.restarted", resource="dovecot")

"""Dovecot greets, but serves nobody. These tests show that its checks also work under hamail's own units."""

import pytest

from tests.cluster.world import PATIENT_DETECTION, World
from tests.lab.cluster import MAIL_NODES

pytestmark = pytest.mark.debian(13)

DETECTION = PATIENT_DETECTION
CONFIG = "/etc/dovecot/dovecot.conf"
AGENT = 'agent = "hamail:dovecot"\n'
PROBE = 'parameters = { probe_user = "probe@example.test", probe_address = "probe@example.test" }\n'


def troubles(world: World) -> list[tuple[str, str]]:
    return [(one["cause"], one["text"]) for one in world.group().get("troubles", {}).values()]


def test_a_misspelt_plugin_is_named(world: World) -> None:
    """The spare has the same fault, so nothing moves."""
    owner, epoch = world.active, world.epoch()
    world.until(lambda: world.load.progress().acknowledged, 30, "a mailbox exists")
    for name in MAIL_NODES:
        world.nodes[name].run(
            f"cp -p {CONFIG} /root/; printf 'protocol imap {{\\nmail_plugins = qouta\\n}}\\n' >>{CONFIG}"
        )
    try:
        world.nodes[owner].run("doveadm reload")
        world.until(lambda: any("qouta" in text for _, text in troubles(world)), 90, "the plugin is named")
        assert [cause for cause, _ in troubles(world)] == ["configuration"]
    finally:
        for name in MAIL_NODES:
            world.nodes[name].run(f"mv /root/dovecot.conf {CONFIG}")
        world.nodes[owner].run("doveadm reload")
    world.until(lambda: not troubles(world), 90, "the trouble ends")
    assert (world.active, world.epoch()) == (owner, epoch)


def test_the_test_mail_makes_its_round_trip_and_leaves_nothing(world: World) -> None:
    before = world.source()
    world.apply(before.replace(AGENT, AGENT + PROBE), interrupt=True)

    def run(command: str) -> str:
        return world.nodes[world.active].run(f"{command} || true").stdout.strip()

    def mailbox() -> set[str]:
        return set(run("doveadm mailbox status -u probe@example.test 'messages uidnext' INBOX").split())

    world.until(lambda: world.active and run("ls /srv/mail/box | grep probe"), 90, "the test account logs in")
    world.until(lambda: mailbox() == {"INBOX", "messages=0", "uidnext=2"}, 120, "one mail has come and gone")
    assert not troubles(world)

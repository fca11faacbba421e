"""Notifications on real nodes, judged by what a web server and a mail relay outside the cluster receive."""

import email
import email.policy
import json
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests import ROOT
from tests.cluster.world import World
from tests.lab import receivers
from tests.lab.cluster import MAIL_NODES, NODES, WITNESS
from tests.lab.instruments import other

pytestmark = pytest.mark.debian(13)

TOKEN = "canary-T0K3N-9f2c"
QUIET_S = 12  # longer than an alert must last below, so a second message would have come
SLOW_S = 18  # longer than hamaild waits for a confirmation before it goes on
CHANNELS = """
[notify]
warning_after = "10s"

[notify.webhook.hook]
url_file = "/etc/hamail/secrets/notify-hook"
ca_file = "/etc/hamail/receiver.pem"

[notify.mail.admins]
relay = "{address}"
from = "hamail@lab.test"
to = ["anna@outside.test"]
username = "hamail"
password_file = "/etc/hamail/secrets/notify-relay"
ca_file = "/etc/hamail/receiver.pem"

[notify.command.pager]
program = "/etc/hamail/notify.d/pager"
secret_file = "/etc/hamail/secrets/notify-relay"
severity = "critical"
"""
PAGER = """\
#!/bin/sh
set -e
[ -s "$HAMAIL_SECRET_FILE" ] && [ ! -r /etc/hamail/secrets/notify-hook ]
echo "$(id -un) $HAMAIL_KIND" >>~/paged
"""


class Outside:
    """The receivers, on the lab's client."""

    def __init__(self, world: World, folder: Path) -> None:
        self.world, self.folder = world, folder
        self.address = world.lab.addresses.v4("client")
        self.read = 0

    def put(self, node: str, path: str, mode: str, text: str) -> None:
        self.world.nodes[node].run(["sh", "-c", f"cat >{path} && chmod {mode} {path}"], input=text)

    def furnish(self, node: str) -> None:
        url = f"https://{self.address}:{receivers.WEB_PORT}/hooks/{TOKEN}\n"
        self.put(node, "/etc/hamail/secrets/notify-hook", "600", url)
        self.put(node, "/etc/hamail/secrets/notify-relay", "600", f"{receivers.PASSWORD}\n")
        self.put(node, "/etc/hamail/receiver.pem", "644", (self.folder / "ca.pem").read_text())
        self.put(node, "/etc/hamail/notify.d/pager", "755", PAGER)
        self.world.nodes[node].run("sync -f /etc/hamail")

    def all(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in (self.folder / "got.jsonl").read_text().split("\n")[:-1]]

    def skip(self) -> None:
        self.read = len(self.all())

    def hooks(self) -> list[dict[str, Any]]:
        return [got | json.loads(got["body"]) for got in self.all()[self.read :] if got["by"] == "web"]

    def subjects(self) -> list[str]:
        mails = (got["body"] for got in self.all()[self.read :] if got["by"] == "mail" and got["tls"])
        return [email.message_from_string(body, policy=email.policy.default)["Subject"] for body in mails]

    def until_resolved(self) -> None:
        """Until everything that was reported has been reported as over."""

        def over() -> bool:
            open_ones = set()
            for hook in (json.loads(got["body"]) for got in self.all() if got["by"] == "web"):
                open_ones |= {(a["name"], a["subject"]) for a in hook["alerts"]}
                open_ones -= {(a["name"], a["subject"]) for a in hook["resolved"]}
            waiting = any(channel["waiting"] for channel in self.world.ask("status")["notify"]["channels"])
            return not open_ones and not waiting

        self.world.until(over, 60, "everything is resolved")

    def show(self) -> None:
        for hook in self.hooks():
            print(f"--- from {hook['peer']}: {hook['title']}\n{hook['text']}")


@pytest.fixture
def outside(world: World, tmp_path: Path) -> Iterator[Outside]:
    outside, source = Outside(world, tmp_path), world.source()
    command = world.lab.enter("client", [sys.executable, "-m", "tests.lab.receivers", outside.address, str(tmp_path)])
    with subprocess.Popen(command, stdin=subprocess.PIPE, cwd=ROOT):
        world.until((tmp_path / "got.jsonl").exists, 30, "the receivers listen")
        for node in MAIL_NODES:
            outside.furnish(node)
        world.apply(source + CHANNELS.format(address=outside.address))
        try:
            yield outside
        finally:
            outside.show()
            world.lab.restore()
            world.wait_healthy(60)
            world.apply(source)
            for node in NODES:
                files = "secrets/notify-* receiver.pem notify.d/pager /var/lib/hamail-notify/paged"
                world.nodes[node].run(f"cd /etc/hamail && rm -f {files}")


def the_witness_lacks_its_files(world: World, outside: Outside) -> None:
    world.until(lambda: "notify-failed hook" in world.alerts("n1"), 30, "the missing file is noticed without a test")
    attempts = {each["node"]: each for each in world.ctl_json("n1", "notify test hook", code=1)["attempts"]}
    assert attempts["n1"]["sent"] and not attempts[WITNESS]["sent"]
    assert "/etc/hamail/secrets/notify-hook: No such" in attempts[WITNESS]["error"]
    outside.furnish(WITNESS)
    outside.skip()
    world.ctl(WITNESS, "notify test")
    peers = sorted(hook["peer"] for hook in outside.hooks() if hook["kind"] == "test")
    assert peers == [world.lab.addresses.v4(node) for node in NODES]
    titles = {hook["title"] for hook in outside.hooks() if hook["kind"] == "test"}
    assert sum(subject in titles for subject in outside.subjects()) == len(NODES)
    assert world.nodes[WITNESS].run("cat /var/lib/hamail-notify/paged").stdout == "hamail-notify test\n"
    world.until(lambda: not world.alerts("n1"), 15, "the alert is over")
    outside.until_resolved()


def planned_work_wakes_nobody(world: World, outside: Outside) -> None:
    outside.skip()
    world.ctl(WITNESS, f"switchover mail --to {other(world.active)} --yes")
    world.nodes[WITNESS].run("systemctl restart hamaild")
    world.never(lambda: outside.hooks() or outside.subjects(), QUIET_S, "a notification")
    world.until(world.devices_ready, 20, "the fence devices answer")


def a_witness_that_loses_its_network_raises_no_alarm(world: World, outside: Outside) -> None:
    world.lab.isolate(WITNESS)
    world.until(lambda: world.ask("status", WITNESS)["notify"]["channels"][1]["waiting"], 20, "it tries to send")
    world.lab.heal()
    world.wait_healthy(30)
    outside.until_resolved()
    assert not [hook["title"] for hook in outside.hooks() if hook["severity"] == "critical"]
    outside.skip()


def a_power_cut_is_one_message(world: World, outside: Outside) -> None:
    """Even through a relay that is slow to confirm it, which does not delay the webhook."""

    def waiting() -> dict[str, int]:
        return {channel["name"]: channel["waiting"] for channel in world.ask("status")["notify"]["channels"]}

    active, began_s = world.active, time.monotonic()
    (outside.folder / "slow").touch()
    world.lab.cut(active)
    world.until(lambda: outside.hooks() and outside.subjects(), 30, "a notification")
    world.never(lambda: len(outside.hooks()) > 1 or len(outside.subjects()) > 1, SLOW_S, "a second one")
    assert waiting() == {"admins": 1, "hook": 0, "pager": 0}
    (outside.folder / "slow").unlink()
    world.until(lambda: not any(waiting().values()), 15, "the late confirmation counts")
    (hook,) = outside.hooks()
    print(
        f"power cut to webhook and mail: {[round(got['at'] - began_s, 2) for got in outside.all()[outside.read :]]} s"
    )
    assert outside.subjects() == [hook["title"]]
    (move,) = hook["takeovers"]
    assert (hook["kind"], move["trigger"]) == ("takeover", "node lost") and move["outage_ms"]
    assert (move["source"], move["target"]) == (active, other(active))
    assert all(node in hook["title"] for node in MAIL_NODES)
    assert active in move["cause"] and move["cause"] in hook["text"]
    assert move["next_step"] and move["next_step"] in hook["text"]
    assert "no-standby" in [alert["name"] for alert in hook["alerts"]]
    outside.show()


def the_witness_is_left_while_a_channel_is_down(world: World, outside: Outside) -> None:
    outside.skip()
    (outside.folder / "down").touch()
    began_s = time.monotonic()
    world.lab.cut(world.active)
    world.until(outside.subjects, 30, "the witness sends a mail")
    (mail,) = outside.all()[outside.read :]
    print(f"second power cut to the witness's mail: {mail['at'] - began_s:.2f} s")
    assert mail["peer"] == world.lab.addresses.v4(WITNESS)
    (subject,) = outside.subjects()
    assert all(node in subject for node in NODES)
    paged = "cat /var/lib/hamail-notify/paged"
    world.until(lambda: world.nodes[WITNESS].run(paged).stdout.endswith(" alert\n"), 20, "the program has run")
    critical = world.nodes[WITNESS].run("journalctl -b -o cat -u hamaild -p crit").stdout
    assert "alert=no-majority" in critical and "level=info" not in critical

    world.nodes[WITNESS].run("systemctl restart hamaild")  # without a majority: it has only its own disk
    (outside.folder / "down").unlink()
    world.until(outside.hooks, 40, "what has waited is sent")
    assert [hook["title"] for hook in outside.hooks()] == outside.subjects()
    first = outside.hooks()[0]
    assert (first["title"], first["severity"]) == (subject, "critical")
    assert ("no-majority", WITNESS) in [(alert["name"], alert["subject"]) for alert in first["alerts"]]

    world.lab.all_on()
    world.wait_healthy(60)
    outside.until_resolved()
    names = [hook["id"] for hook in outside.hooks()]
    assert len(names) == len(set(names)) and [hook["title"] for hook in outside.hooks()] == outside.subjects()


def test_a_night_of_failures(world: World, outside: Outside) -> None:
    the_witness_lacks_its_files(world, outside)
    planned_work_wakes_nobody(world, outside)
    a_witness_that_loses_its_network_raises_no_alarm(world, outside)
    a_power_cut_is_one_message(world, outside)
    the_witness_is_left_while_a_channel_is_down(world, outside)
    for name in NODES:
        seen = world.nodes[name].run("journalctl -a -o cat; hamailctl notify status; cat /var/lib/hamail/notifications")
        assert "notification sent" in seen.stdout
        assert TOKEN not in seen.stdout and receivers.PASSWORD not in seen.stdout
        warnings = world.nodes[name].run("journalctl -o cat -p warning -u hamaild -u hamail-executor").stdout
        assert "level=info" not in warnings and "\nINFO " not in warnings

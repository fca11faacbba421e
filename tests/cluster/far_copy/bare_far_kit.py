"""A far server that begins with only Debian and SSH, and the messages that it sends."""

import json
from pathlib import Path

import tomlkit

from tests.lab.lab import Lab
from tests.lab.node import Node
from tests.lab.waiting import until
from tests.manual_labs.protect import webhook_url
from tests.manual_labs.tutorial import WITHOUT_HAMAIL

COMMAND_S = 900
ALERT_AFTER_S = 60


def remove_hamail(node: Node) -> None:
    node.run(f"{WITHOUT_HAMAIL}sync", timeout_s=COMMAND_S)


def add_channel(lab: Lab, node: Node) -> None:
    node.run("hamailctl notify add chat --webhook json", input=f"{webhook_url(lab)}\n", timeout_s=COMMAND_S)


def set_alert_after(node: Node, far: Node, seconds: int = ALERT_AFTER_S) -> None:
    config = tomlkit.parse(node.run("hamailctl config show").stdout)
    config["groups"]["mail"]["resources"]["far"]["parameters"]["alert_after"] = str(seconds)
    source = tomlkit.dumps(config)
    node.run("cat >/tmp/new.toml; hamailctl config apply /tmp/new.toml --yes", input=source, timeout_s=COMMAND_S)
    record = far.root / "var/lib/hamail-far/channels.json"
    until(lambda: json.loads(record.read_text())["alert_after_s"] == seconds, "the far server knows the limit")


def messages_from(messages: Path, address: str) -> list[dict]:
    """Return the notifications that the webhook has got from this address."""
    got = map(json.loads, messages.read_text().splitlines())
    return [json.loads(message["body"]) for message in got if (message["by"], message["peer"]) == ("web", address)]


def expect_kinds(messages: Path, address: str, *kinds: str) -> dict:
    """Wait for as many notifications as there are kinds, compare them, and return the last one."""
    until(lambda: len(messages_from(messages, address)) >= len(kinds), f"{address} has sent {kinds}", COMMAND_S / 2)
    sent = messages_from(messages, address)
    assert tuple(notification["kind"] for notification in sent) == kinds
    print(sent[-1]["text"])
    return sent[-1]

"""A single server becomes a pair, and keeps its channel, backups and far copy. The tests build on each other."""

import json
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.far_copy import bare_far_kit
from tests.cluster.far_copy.far_copy_kit import REFUSED, command
from tests.cluster.single import kit
from tests.cluster.world import spares
from tests.lab import ordinary
from tests.lab.lab import Lab
from tests.lab.node import Node
from tests.lab.waiting import until
from tests.manual_labs.protect import surroundings
from tests.profiles import administrator

MAIL = kit.SYSTEM_USERS
USER = MAIL.users[0]
SLOW = ("--detection", "10s")


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with kit.single_server(newcomer=True) as lab:
        yield lab


@pytest.fixture(scope="module")
def server(lab: Lab) -> Node:
    return lab.nodes["n1"]


@pytest.fixture(scope="module")
def messages(lab: Lab) -> Iterator[Path]:
    with surroundings(lab) as file:
        yield file


def job_facts(node: Node, kind: str) -> dict:
    return next((job[kind] for job in kit.status(node).get("jobs", ()) if job[kind]), {})


def wait_until_copied(node: Node) -> None:
    now_ms = time.time() * 1000
    until(lambda: job_facts(node, "far").get("good_ms", 0) > now_ms, lambda: f"copied: {job_facts(node, 'far')}", 300)


def delete(node: Node, subject: str) -> None:
    node.run(["doveadm", "expunge", "-u", USER, "mailbox", "INBOX", "subject", subject])


def copies_of(node: Node, subject: str) -> int:
    return len(node.run(["doveadm", "search", "-u", USER, "subject", subject]).stdout.splitlines())


def test_the_single_server_is_protected(lab: Lab, server: Node, messages: Path) -> None:
    far = lab.addresses.v4("n4")
    client = kit.client_of(lab)
    kit.allow_ssh(lab, "n4")
    bare_far_kit.add_channel(lab, server)
    kit.deliver(client, "only-in-a-backup")
    setup = f"backup setup sftp:anna@{far}:/home/anna/mail --yes"
    key = next(word for word in command(server, setup, REFUSED).split() if word.startswith("AAAAC3"))
    authorise = "runuser -u anna -- sh -c 'mkdir -p ~/.ssh; cat >>~/.ssh/authorized_keys'"
    lab.nodes["n4"].run(authorise, input=f"ssh-ed25519 {key}\n")
    command(server, setup)
    command(server, "backup run")
    delete(server, "only-in-a-backup")
    command(server, f"far add {far} --yes")
    kit.deliver(client, "only-in-the-history")
    wait_until_copied(server)
    delete(server, "only-in-the-history")
    wait_until_copied(server)


def test_a_cancelled_growth_leaves_the_single_server(lab: Lab, server: Node) -> None:
    configuration = server.run("hamailctl config show").stdout
    with kit.Traffic(kit.client_of(lab), "cancelled") as traffic:
        words = [*ordinary.init_command(lab, MAIL), *SLOW]
        with server.popen(words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as init:
            next(line for line in init.stdout if "hamailctl join" in line)
            server.run("pkill -KILL -f 'hamailctl ini[t]'")
        command(server, "init --cancel --yes")
        kit.wait_until_watched(server)
        traffic.wait_for_more()
    assert traffic.failures == []
    assert server.run("hamailctl config show").stdout == configuration
    command(server, "backup run")
    wait_until_copied(server)


def test_the_usual_commands_make_a_pair(lab: Lab, server: Node) -> None:
    before = kit.client_of(lab).folders(USER)
    administrator.make_pair(lab, MAIL, options=SLOW)
    after = ordinary.clients(lab, MAIL, floating=True)[0].folders(USER)
    assert {name: folder.mails for name, folder in after.items()} == {
        name: folder.mails for name, folder in before.items()
    }
    assert server.run("ls -d /.hamail-* /var/lib/hamail-single", check=False).stdout == ""
    command(server, "audit verify")


def test_the_second_server_has_it_all(lab: Lab, messages: Path) -> None:
    second = lab.nodes["n2"]
    until(lambda: spares(kit.status(second)["groups"][0]), "n2 could take over", kit.COMMAND_S)
    command(second, "switchover mail --yes")
    sent = len(messages.read_text().splitlines())
    command(second, "notify test")
    assert len(messages.read_text().splitlines()) > sent

    command(second, "backup run")
    assert len(json.loads(second.run("hamailctl backup list --json").stdout)["backups"]) > 1
    kit.deliver(ordinary.clients(lab, MAIL, floating=True)[0], "on-the-pair")
    wait_until_copied(second)
    command(second, f"restore {USER} --since 1h --yes")
    assert (copies_of(second, "only-in-a-backup"), copies_of(second, "only-in-the-history")) == (1, 1)
    alarms = {"mail-lost", "mail-dropped", "far-copy-lacks-mail", "backup-failed"}
    assert not alarms & {alert["name"] for alert in kit.status(second)["alerts"]}

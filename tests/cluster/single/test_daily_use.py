"""What the administrator of a single server sees, while it is well and after faults. The tests build on each other."""

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.cluster.single import kit
from tests.lab import profile, receivers
from tests.lab.lab import Lab
from tests.lab.node import Node
from tests.lab.waiting import until
from tests.manual.terminal import Terminal
from tests.manual_labs.protect import PASSWORD, surroundings
from tests.single_server import pair_words

pytestmark = pytest.mark.debian(13)

REFUSED = 3
WALK_S = 900
ALERT_S = 240
VIEWS = (
    "status",
    "status -v",
    "status --nagios",
    "why mail",
    "events",
    "config check /etc/hamail/cluster.toml",
    "protect --list",
)
MASTERS = "cat /run/dovecot/master.pid /var/spool/postfix/pid/master.pid"
BROKEN = "/etc/dovecot/conf.d/99-broken.conf"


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


def show(server: Node, words: str) -> tuple[int, str]:
    done = server.run(f"hamailctl {words}", check=False, timeout_s=kit.COMMAND_S)
    print(f"# hamailctl {words}\n{done.stdout}{done.stderr}")
    return done.returncode, done.stdout + done.stderr


def expect_nothing_of_a_pair(server: Node, *more: str) -> None:
    found = {words: pair_words(show(server, words)[1]) for words in (*VIEWS, *more)}
    assert not any(found.values()), found


def alerts(server: Node) -> set[str]:
    return {alert["name"] for alert in kit.status(server).get("alerts", [{"name": "no answer"}])}


def wait_until_well(server: Node) -> None:
    def is_served() -> bool:
        groups = kit.status(server).get("groups")
        return bool(groups) and (groups[0]["clients"] or {}).get("state") == "served" and not alerts(server)

    until(is_served, lambda: f"all is well: {show(server, 'status')}", ALERT_S)


def test_one_walk_leads_to_alerts_and_a_proven_backup(lab: Lab, server: Node, messages: Path) -> None:
    user = kit.SYSTEM_USERS.users[1]
    answers = {
        "now?": "",
        "again?": "later",
        "continue connecting": "yes",
        "[y/N]": "y",
        "Notify": "mail",
        "Mail relay": lab.addresses.v4("client"),
        "User name": receivers.USER,
        "Sender": "ha@example.test",
        "Recipients": "anna@example.net",
        "relay's password": receivers.PASSWORD,
        "Repository": f"sftp:vault@{lab.addresses.v4('n3')}:/home/vault/mail",
        "Place": f"anna@{lab.addresses.v4('n4')}:safe",
        "Its login name": user,
        "Its mail address": profile.address(user),
        "Its password": profile.PASSWORD,
        "password": PASSWORD,
    }
    masters = server.run(MASTERS).stdout
    with closing(Terminal(server, "hamailctl protect", {})) as terminal:
        try:
            code = terminal.follow(lambda asked: next(text for key, text in answers.items() if key in asked), WALK_S)
        finally:
            print(walk := "\n".join(terminal.lines))
    assert code == 0
    assert server.run(MASTERS).stdout == masters
    assert {step["name"]: step["state"] for step in kit.status(server)["steps"]} == dict.fromkeys(
        ("notifications", "backups", "saved-secret", "test-account"), "done"
    )
    assert messages.read_text()
    assert "hamailctl far add" in walk
    assert not pair_words(walk)


def test_a_healthy_server_is_green(server: Node) -> None:
    wait_until_well(server)
    assert show(server, "status --strict")[0] == 0
    assert show(server, "test mail")[0] == 0
    expect_nothing_of_a_pair(server, "doctor --all --no-dns", "doctor", "runbook", "readings")
    lines = json.loads(server.run("hamailctl doctor --no-dns --json", timeout_s=kit.COMMAND_S).stdout)["lines"]
    assert not [line for line in lines if line["verdict"] != "ok"]


def test_the_commands_for_a_pair_change_nothing(server: Node) -> None:
    for words in ("standby n1 --yes", "switchover mail --yes", "fence n1 --yes", "drill node-loss --yes", "sync"):
        code, text = show(server, words)
        assert code == REFUSED and "hamailctl init" in text
    assert kit.status(server)["groups"][0]["phase"] == "active"


def test_a_killed_dovecot_is_restarted(lab: Lab, server: Node) -> None:
    server.run("systemctl kill -s KILL dovecot")
    until(lambda: kit.status(server)["groups"][0]["failures"], "the restart is recorded")
    wait_until_well(server)
    kit.deliver(kit.client_of(lab), "after the kill")
    expect_nothing_of_a_pair(server)


def test_a_broken_configuration_is_reported_until_it_is_fixed(server: Node, messages: Path) -> None:
    server.run(f"echo 'no such setting' >{BROKEN}; systemctl kill -s KILL dovecot")
    try:
        until(lambda: "99-broken" in messages.read_text(), "a mail names the broken file", ALERT_S)
        assert show(server, "status")[0] == 1
        expect_nothing_of_a_pair(server, "doctor --no-dns")
        assert show(server, "doctor --only nodes")[0] == 1
        assert not pair_words(messages.read_text())
    finally:
        print(messages.read_text())
        server.run(f"rm {BROKEN}")
    wait_until_well(server)


def test_a_postfix_that_listens_only_on_loopback_is_an_outage(server: Node) -> None:
    server.run("postconf -e inet_interfaces=loopback-only; systemctl restart postfix")
    try:
        until(lambda: "clients-not-served" in alerts(server), "the closed ports are noticed", ALERT_S)
        expect_nothing_of_a_pair(server, "doctor --no-dns")
    finally:
        server.run("postconf -e inet_interfaces=all; systemctl restart postfix")
    wait_until_well(server)

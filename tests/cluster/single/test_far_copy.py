"""A single server loses power under traffic, its far server takes over, and both are merged.

The users have their mail in their homes, and each machine has only one disk. The tests build on each other.
"""

import time
from collections import Counter
from collections.abc import Iterator

import pytest

from tests.cluster.far_copy.far_copy_kit import command
from tests.cluster.single import kit
from tests.lab.clients import Client, message
from tests.lab.instruments import netns
from tests.lab.lab import Lab
from tests.lab.node import Node
from tests.lab.profile import address
from tests.lab.waiting import until

MAIL = kit.SYSTEM_USERS
USER = MAIL.users[0]
NEW_USER = "dora"
COPIED_S = 300


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with kit.single_server() as lab:
        kit.allow_ssh(lab, "n3")
        try:
            yield lab
        finally:
            for node in (node for node in lab.nodes.values() if node.powered):
                print(node.run("journalctl -q -n 20 -u 'hamail-job-*' -u 'hamail-far-*'", check=False).stdout)


@pytest.fixture(scope="module")
def server(lab: Lab) -> Node:
    return lab.nodes["n1"]


@pytest.fixture(scope="module")
def far(lab: Lab) -> Node:
    return lab.nodes["n3"]


def far_facts(server: Node) -> dict:
    return next((job["far"] for job in kit.status(server).get("jobs", ()) if job["far"]), {})


def wait_until_copied(server: Node) -> None:
    now_ms = time.time() * 1000
    until(lambda: far_facts(server).get("good_ms", 0) > now_ms, lambda: f"copied: {far_facts(server)}", COPIED_S)
    assert not far_facts(server)["lacking"]


def test_the_far_server_gets_only_the_mail_and_passes_a_drill(lab: Lab, server: Node, far: Node) -> None:
    server.run(f"echo private >/home/{USER}/thesis.txt")
    command(server, f"far add {lab.addresses.v4('n3')} --yes")
    wait_until_copied(server)
    far.run(f"test -d /home/{USER}/Maildir/cur; test ! -e /home/{USER}/thesis.txt")
    until(lambda: far_facts(server)["tested_ms"], "it is tested", kit.COMMAND_S)
    assert not far_facts(server)["unfit"]
    command(server, "drill far-takeover --yes")


def test_a_new_system_user_is_copied_and_restored(lab: Lab, server: Node, far: Node) -> None:
    server.run(f"useradd --create-home {NEW_USER}; echo {NEW_USER}:secret | chpasswd")
    client = kit.client_of(lab)
    to = address(NEW_USER)
    client.send(25, "friend@client.lab", to, message("friend@client.lab", to, "welcome"))
    until(lambda: kit.subjects(client, NEW_USER) == ["welcome"], "the mail has arrived")
    wait_until_copied(server)
    far.run(f"grep -rq 'Subject: welcome' /home/{NEW_USER}/Maildir")
    server.run(f"doveadm expunge -u {NEW_USER} mailbox INBOX all")
    wait_until_copied(server)
    command(server, f"restore {NEW_USER} --since 1h --in-place --yes")
    assert kit.subjects(client, NEW_USER) == ["welcome"]


def test_no_acknowledged_mail_is_missing_after_a_power_cut_and_a_merge(lab: Lab, server: Node, far: Node) -> None:
    home = kit.client_of(lab)
    away = Client(netns(lab, "client"), lab.addresses.v4("n3"), MAIL)
    old = kit.subjects(home, USER)
    server.run("sync")  # useradd does not wait for the disk.
    with kit.Traffic(home, "before") as before:
        before.wait_for_more()
        copied = set(before.acknowledged)
        wait_until_copied(server)
        lab.partition("n3", ["n1"])  # So the far server certainly lacks some mail.
        before.wait_for_more()
        lab.cut("n1")
    lab.heal()
    command(far, "far takeover --yes")
    assert copied.isdisjoint(before.missing_at(away)) and before.missing_at(away)
    assert kit.subjects(away, NEW_USER) == ["welcome"]
    with kit.Traffic(away, "during") as during:
        during.wait_for_more()
        lab.on("n1")
        until(lambda: far_facts(server).get("taken_over"), "the server knows of the takeover", kit.COMMAND_S)
        command(server, "far merge --yes")
    expected = {*old, *before.acknowledged, *during.acknowledged}
    until(lambda: not expected - set(kit.subjects(home, USER)), "all mail is home")
    twice = [subject for subject, count in Counter(kit.subjects(home, USER)).items() if count > 1]
    print(f"{len(before.acknowledged)} and {len(during.acknowledged)} mails were acknowledged; doubled: {twice}")
    assert not set(twice) & {*old, *copied, *during.acknowledged}  # Postfix may deliver again at a power cut.
    kit.deliver(home, "afterwards")
    wait_until_copied(server)
    assert not {"mail-lost", "mail-dropped"} & {alert["name"] for alert in kit.status(server)["alerts"]}


def test_the_history_is_pruned_and_the_far_copy_ends(server: Node, far: Node) -> None:
    command(far, "far prune --keep-days 1 --yes")
    command(server, "far remove --yes")
    far.run(f"test ! -e /var/lib/hamail-far; grep -rq 'Subject: afterwards' /home/{USER}/Maildir")

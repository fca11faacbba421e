"""One command makes a bare machine the far server of a single server, and it reports that server's death.

The tests build on each other.
"""

import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.cluster.far_copy import bare_far_kit
from tests.cluster.far_copy.bare_far_kit import COMMAND_S, expect_kinds
from tests.cluster.far_copy.far_copy_kit import REFUSED, command
from tests.cluster.single import kit
from tests.lab.clients import Client
from tests.lab.instruments import netns
from tests.lab.kernel import in_netns
from tests.lab.lab import Lab
from tests.lab.node import Node
from tests.lab.waiting import until
from tests.manual_labs.protect import surroundings

MAIL_PORTS = (25, 110, 143, 587, 993, 995)
USERS = kit.SYSTEM_USERS.users
PUBLIC_KEY = '. /etc/hamail/secrets/backup.draft; umask 077; echo "$HAMAIL_SSH_KEY" >/run/key; ssh-keygen -yf /run/key'
FINGERPRINT = "dpkg-query --show; cat /etc/passwd /etc/group; find /etc | sort; ls /var/lib /usr/lib"


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with kit.single_server(newcomer=True) as lab:
        bare_far_kit.remove_hamail(lab.nodes["n3"])
        kit.allow_ssh(lab, "n3")
        yield lab


@pytest.fixture(scope="module")
def server(lab: Lab) -> Node:
    return lab.nodes["n1"]


@pytest.fixture(scope="module")
def far(lab: Lab) -> Node:
    """It has the account vault, whose ID belongs to a mail user on the server."""
    return lab.nodes["n3"]


@pytest.fixture(scope="module")
def host(lab: Lab) -> str:
    return lab.addresses.v4("n3")


@pytest.fixture(scope="module", autouse=True)
def messages(lab: Lab) -> Iterator[Path]:
    with surroundings(lab) as file:
        yield file


@contextmanager
def closed_ports(lab: Lab, host: str) -> Iterator[None]:
    """Try the mail ports again and again during the block, and assert that none has ever answered."""
    opened = set()
    ends = threading.Event()

    def knock() -> None:
        while not ends.wait(0.2):
            for port in MAIL_PORTS:
                with in_netns(netns(lab, "client")), socket.socket() as client:
                    client.settimeout(1)
                    if client.connect_ex((host, port)) == 0:
                        opened.add(port)

    thread = threading.Thread(target=knock)
    thread.start()
    try:
        yield
    finally:
        ends.set()
        thread.join()
    assert not opened


def reboot(node: Node) -> None:
    generation = node.generation
    node.run("systemctl reboot", check=False)
    until(lambda: node.generation != generation, f"{node.name} has rebooted", COMMAND_S)
    node.wait_booted()


def far_facts(server: Node) -> dict:
    return next((job["far"] for job in kit.status(server).get("jobs", ()) if job.get("far")), {})


def wait_until_copied(server: Node) -> None:
    now_ms = time.time() * 1000
    until(lambda: far_facts(server).get("good_ms", 0) > now_ms, lambda: f"all is copied: {far_facts(server)}", 300)


def set_up_backups(server: Node, far: Node, account: str, host: str) -> None:
    """Without a terminal, the first call only makes the key, which the administrator then authorises."""
    words = f"backup setup sftp:{account}@{host}:/home/{account}/mail --yes"
    command(server, words, REFUSED)
    key = server.run(PUBLIC_KEY).stdout
    far.run(f"runuser -u {account} -- sh -c 'cd; mkdir -p .ssh; cat >>.ssh/authorized_keys'", input=key)
    command(server, words)


def test_a_dry_run_and_another_release_change_nothing(server: Node, far: Node, host: str) -> None:
    before = far.run(FINGERPRINT).stdout
    command(server, f"far add {host} --dry-run")
    far.run("cp /usr/lib/os-release /run/; sed -i 's/^VERSION_ID=.*/VERSION_ID=9/' /usr/lib/os-release")
    try:
        command(server, f"far add {host} --yes", REFUSED)
    finally:
        far.run("cp /run/os-release /usr/lib/")
    assert far.run(FINGERPRINT).stdout == before


def test_one_command_builds_it_although_it_is_interrupted(lab: Lab, server: Node, far: Node, host: str) -> None:
    set_up_backups(server, far, "vault", host)
    command(server, "backup run")
    bare_far_kit.add_channel(lab, server)
    client = kit.client_of(lab)
    add = f"far add {host} --yes"
    with closed_ports(lab, host), kit.Traffic(client, "adding") as traffic:
        with server.popen(["sh", "-c", f"echo $$ >/run/adding; exec hamailctl {add}"]) as adding:
            until(lambda: (far.root / "usr/lib/hamail").exists() or adding.poll(), "hamail is unpacked", COMMAND_S)
            server.run("kill -KILL $(cat /run/adding)")
        with server.popen(["hamailctl", *add.split()]) as adding:
            enabled = far.root / "etc/systemd/system/multi-user.target.wants/dovecot.service"
            until(lambda: enabled.is_symlink() or adding.poll(), "Dovecot's package has enabled it", COMMAND_S)
            reboot(far)
        began_s = time.monotonic()
        command(server, add)
        print(f"the last far add took {time.monotonic() - began_s:.0f} s")
        wait_until_copied(server)
    assert traffic.acknowledged and not traffic.failures
    ids = f"getent passwd {' '.join(USERS)}; getent shadow {' '.join(USERS)} | cut -d: -f1,2"
    assert far.run(ids).stdout == server.run(ids).stdout
    assert not far.run("dpkg --audit").stdout
    until(lambda: far_facts(server).get("tested_ms"), "the regular test has run", COMMAND_S)
    assert not far_facts(server)["unfit"]


def test_the_same_machine_keeps_the_backups(server: Node, far: Node) -> None:
    assert far.run("id -u vault").stdout != server.run(f"id -u {USERS[0]}").stdout
    command(server, "backup run")
    command(server, "backup test")


def test_a_reboot_of_the_server_raises_no_alert(lab: Lab, server: Node, far: Node, host: str, messages: Path) -> None:
    expect_kinds(messages, host, "test")
    until(lambda: far_facts(server).get("cannot_alert") == "", "the server knows that the channel works there")
    reboot(server)
    wait_until_copied(server)
    expect_kinds(messages, host, "test")


def test_a_silence_is_reported_once_and_ended(lab: Lab, server: Node, far: Node, host: str, messages: Path) -> None:
    bare_far_kit.set_alert_after(server, far)
    server.run("sync")
    lab.cut("n1")
    assert "hamailctl far takeover" in expect_kinds(messages, host, "test", "alert")["text"]
    with closed_ports(lab, host):
        reboot(far)
        lab.on("n1")
        expect_kinds(messages, host, "test", "alert", "resolved")


def test_the_command_in_the_alert_serves_the_users(lab: Lab, server: Node, host: str, messages: Path) -> None:
    wait_until_copied(server)
    kit.deliver(kit.client_of(lab), "the last mail")
    wait_until_copied(server)
    before = kit.subjects(kit.client_of(lab), USERS[0])
    lab.cut("n1")
    expect_kinds(messages, host, "test", "alert", "resolved", "alert")
    command(lab.nodes["n3"], "far takeover --yes")
    expect_kinds(messages, host, "test", "alert", "resolved", "alert", "resolved")
    client = Client(netns(lab, "client"), host, kit.SYSTEM_USERS)
    assert sorted(kit.subjects(client, USERS[0])) == sorted(before)
    kit.deliver(client, "after the takeover")

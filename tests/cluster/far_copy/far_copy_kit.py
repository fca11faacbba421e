"""What the tests in `test_far_copy` share with other tests."""

import imaplib
import itertools
import os
import re
import smtplib
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from tests.cluster.conftest import NAME, SAY, missing
from tests.cluster.far_copy.handover_kit import answers
from tests.cluster.setup.new_administrator_kit import bare
from tests.lab import cluster, names
from tests.lab.clients import message, ok
from tests.lab.instruments import netns
from tests.lab.kernel import in_netns
from tests.lab.lab import Lab, Missing
from tests.lab.node import Node
from tests.lab.waiting import until
from tests.profiles.administrator import witness

USERS = [f"u{n}@example.test" for n in range(int(os.environ.get("HAMAIL_FAR_USERS", "12")))]
BOX, REFUSED = "/srv/mail/box", 3
ACCESS = """mkdir -p /root/.ssh; cd /root/.ssh; echo StrictHostKeyChecking no >config
cp /etc/ssh/ssh_host_ed25519_key id_ed25519; cp /etc/ssh/ssh_host_ed25519_key.pub authorized_keys"""
NUMBERS = itertools.count()


class Sites:
    """The lab, and what its clients were told: the acknowledged mails, and the mail behind each UID."""

    def __init__(self, lab: Lab) -> None:
        self.lab, self.far = lab, lab.nodes["n4"]
        self.main_address, self.far_address = lab.addresses.vip, lab.addresses.v4("n4")
        self.names = names.NameServers(lab.switch, lab.folder).up()
        self.acknowledged: dict[str, tuple[str, float]] = {}  # The user and the time, by subject.
        self.known: dict[tuple[str, int], str] = {}
        self.validity: dict[str, bytes] = {}

    @property
    def active(self) -> Node:
        return self.lab.nodes[until(lambda: witness(self.lab).status().groups[0].owner, "mail is active")]

    def facts(self) -> Any:
        return next(job.far for job in witness(self.lab).status().jobs if not job.backup)

    def alerts(self) -> set[str]:
        return {alert.name for alert in witness(self.lab).status().alerts}

    def until_copied(self) -> None:
        now_ms = time.time() * 1000
        until(lambda: self.facts().good_ms > now_ms, "the copy has caught up")

    def send(self, host: str | Node, user: str) -> str:
        """A node gets the mail from one of its own programs, which works while its ports are closed too."""
        subject = f"m{next(NUMBERS)}"
        if isinstance(host, Node):
            text = message("friend@client.lab", user, subject).decode()
            host.run(["sendmail", "-f", "friend@client.lab", user], input=text)
            self.acknowledged[subject] = user, time.time()
            return subject
        with in_netns(netns(self.lab, "client")):
            smtp = smtplib.SMTP(host, 25, "client.lab", timeout=30)
        try:
            smtp.sendmail("friend@client.lab", [user], message("friend@client.lab", user, subject))
            self.acknowledged[subject] = user, time.time()
        finally:
            smtp.close()
        return subject

    @contextmanager
    def sending(self, users: list[str], round_s: float, *hosts: str | Node) -> Iterator[None]:
        """Send to each user in turn. A refused mail is not tried again."""
        stop = threading.Event()

        def send() -> None:
            began_s = time.monotonic()
            for number, user in enumerate(itertools.cycle(users)):
                if stop.wait(began_s + number * round_s / len(users) - time.monotonic()):
                    return
                for host in hosts:
                    with suppress(OSError):
                        self.send(host, user)

        with ThreadPoolExecutor(1) as pool:
            sender = pool.submit(send)
            try:
                yield
            finally:
                stop.set()
                sender.result()

    def read(self, host: str, user: str) -> list[str]:
        """Return the subjects in the inbox, and assert that no UID has changed its meaning."""
        with in_netns(netns(self.lab, "client")):
            imap = imaplib.IMAP4(host, timeout=60)
        with imap:
            imap.login(user, "any")
            ok(imap.select("INBOX", readonly=True))
            validity = imap.response("UIDVALIDITY")[1][0]
            parts = ok(imap.uid("FETCH", "1:*", "(BODY.PEEK[HEADER.FIELDS (SUBJECT)])"))
        assert self.validity.setdefault(user, validity) == validity
        found = {int(re.search(rb"UID (\d+)", p[0])[1]): p[1].split()[1].decode() for p in parts if type(p) is tuple}
        for uid, subject in found.items():
            assert self.known.setdefault((user, uid), subject) == subject, f"{user}: UID {uid} was reused"
        return list(found.values())

    def read_all(self, host: str, users: list[str] = USERS) -> Counter[str]:
        with ThreadPoolExecutor(8) as pool:
            return Counter(itertools.chain(*pool.map(lambda user: self.read(host, user), users)))

    def is_open(self, port: int) -> bool:
        with in_netns(netns(self.lab, "client")), socket.socket() as client:
            return client.connect_ex((self.far_address, port)) == 0

    def main_site_answers(self) -> bool:
        return any(answers(self.lab, self.main_address, port) for port in (25, 143))

    def in_far_history(self) -> set[str]:
        """Return the subjects in the history. A mail that needs a copy of its own reaches the inboxes there later."""
        return set(self.far.run("grep -rh '^Subject: ' /srv/mail/.hamail-history/objects").stdout.split())

    def on_far_disk(self, seen: dict[Path, str]) -> set[str]:
        """Return the subjects in the far server's inboxes, without asking any program there."""
        for file in (file for user in USERS for file in (self.far.root / BOX[1:] / user).glob("[nc][eu][wr]/*")):
            with suppress(FileNotFoundError):
                seen[file] = seen.get(file) or re.search(r"Subject: (\S+)", file.read_text())[1]
        return set(seen.values())


def command(node: Node, words: str, code: int = 0) -> str:
    done = node.run(f"exec 2>&1; hamailctl {words}", check=False, timeout_s=900, input="")
    print(f"{node.name}# hamailctl {words}\n{done.stdout}", flush=True)
    assert done.returncode == code
    return done.stdout


def allow_fanotify(node: Node) -> None:
    """From its next boot, the node's services may use the calls with which the copier learns of changes."""
    (node.folder / "options").write_text("--system-call-filter=fanotify_init fanotify_mark open_by_handle_at")


def furnish(lab: Lab, node: Node) -> None:
    if node.name == "n4":
        bare(node)
        return
    allow_fanotify(node)
    source = lab.cluster_toml() + names.RESOURCE
    for name in cluster.MAIL_NODES:
        source = source.replace(f"[nodes.{name}]\n", f'[nodes.{name}]\npublic_address = "{lab.addresses.v4(name)}"\n')
    cluster.write(node.root / "etc/hamail/cluster.toml", source)
    cluster.initialise(node.root)
    cluster.enable(node.root, node.name)


@contextmanager
def two_sites(
    suffix: str, detection: str, delay_ms: int, new_lab: Callable[..., Lab] = Lab, packages: Sequence[str] = ()
) -> Iterator[Sites]:
    lab = new_lab(f"{NAME[:6]}{suffix}", **SAY)
    try:
        more = {"packages": ["openssh-server", *packages], "newcomer": True, "volatile": True, "lun_bytes": 2 << 30}
        lab.up(detection, hamail=False, furnish=lambda node: furnish(lab, node), **more)
        made = Sites(lab)
        for name in cluster.MAIL_NODES:
            made.names.install(lab.nodes[name].root)
        for name in ("n1", "n4"):
            lab.nodes[name].run(ACCESS)
        if delay_ms:
            lab.delay(delay_ms, hosts=["n4"])
        until(
            lambda: (lab.status("n3") or {}).get("groups") and lab.status("n3")["groups"][0]["phase"] == "active", "up"
        )
        yield made
    except Missing as error:
        missing(error)
    finally:
        for node in (node for node in lab.nodes.values() if node.powered and node.name != "n3"):
            journal = "journalctl -q -n 12 -u 'hamail-job-*' -u 'hamail-far-*'; journalctl -q -n 8 -perr"
            print(node.run(journal, check=False).stdout)
        lab.down()

"""A lab in which n1 is an ordinary mail server with one disk, and n2 and n3 are bare machines."""

import imaplib
import json
import smtplib
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from tests.cluster.conftest import NAME, SAY, missing
from tests.lab import ordinary, profile
from tests.lab.clients import Client, message, ok
from tests.lab.lab import Lab, Missing
from tests.lab.node import Node
from tests.lab.profile import Profile, address
from tests.lab.waiting import until

_MAILDIR = profile.load("maildir")
SYSTEM_USERS = replace(_MAILDIR, packages=(*_MAILDIR.packages, "restic"))  # The mail is in the users' homes.
INIT = "hamailctl init --single --cluster lab --detection 10s --yes"
COMMAND_S = 600
PAUSE_S = 0.3  # The time between two clients of `Traffic`.


@contextmanager
def ordinary_server(mail: Profile = SYSTEM_USERS, **options: Any) -> Iterator[Lab]:
    """Boot the lab. hamail is installed everywhere, and not set up. `options` are those of `ordinary.up`."""
    lab = Lab(f"{NAME[:6]}s", **SAY)
    try:
        ordinary.up(lab, mail, **({"bare": True} | options))
        yield lab
    except Missing as error:
        missing(error)
    finally:
        lab.down()


@contextmanager
def single_server(mail: Profile = SYSTEM_USERS, **options: Any) -> Iterator[Lab]:
    """Boot the lab, and make n1 a single server."""
    with ordinary_server(mail, **options) as lab:
        lab.nodes["n1"].run(INIT, timeout_s=COMMAND_S)
        yield lab


def allow_ssh(lab: Lab, target: str) -> None:
    """Let root of n1 log in to another machine, as an administrator would with ssh-copy-id."""
    first = lab.nodes["n1"]
    first.run("mkdir -p /root/.ssh; cd /root/.ssh; test -e id_ed25519 || ssh-keygen -qt ed25519 -N '' -f id_ed25519")
    key = first.run("cat /root/.ssh/id_ed25519.pub")
    lab.nodes[target].run("mkdir -p /root/.ssh; cat >>/root/.ssh/authorized_keys", input=key.stdout)
    first.run(f"ssh-keyscan {lab.addresses.v4(target)} >>/root/.ssh/known_hosts")


def client_of(lab: Lab, mail: Profile = SYSTEM_USERS) -> Client:
    return ordinary.clients(lab, mail, floating=False)[0]


def status(node: Node) -> dict[str, Any]:
    """Return the node's status, or {} if hamaild does not answer."""
    answer = json.loads(node.run("hamailctl status --json", check=False).stdout or "{}")
    return answer if "groups" in answer else {}


def wait_until_watched(node: Node) -> None:
    def is_watched() -> bool:
        groups = status(node).get("groups")
        return bool(groups) and groups[0]["phase"] == "active" and bool(groups[0]["held"])

    until(is_watched, f"hamail watches the mail of {node.name}")


def subjects(client: Client, user: str) -> list[str]:
    """Return the subjects of the mails in a user's inbox."""
    with client.imap(user) as imap:
        if ok(imap.select("INBOX")) == [b"0"]:
            return []
        parts = ok(imap.fetch("1:*", "(BODY.PEEK[HEADER.FIELDS (SUBJECT)])"))
    return [part[1].decode().partition(":")[2].strip() for part in parts if isinstance(part, tuple)]


def deliver(client: Client, subject: str) -> None:
    """Send a mail to the first user, and wait until that user can read it."""
    user = client.profile.users[0]
    client.send(25, "friend@client.lab", address(user), message("friend@client.lab", address(user), subject))
    until(lambda: subject in subjects(client, user), f"{subject} has arrived")


class Traffic:
    """Sends mail to the first user and logs in as that user, again and again, while its `with` block runs."""

    def __init__(self, client: Client, name: str) -> None:
        self.acknowledged: list[str] = []  # The subjects of the mails that the server has accepted.
        self.failures: list[str] = []
        self._client = client
        self._name = name
        self._ends = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> "Traffic":
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ends.set()
        self._thread.join()

    def _run(self) -> None:
        user = self._client.profile.users[0]
        number = 0
        while not self._ends.wait(PAUSE_S):
            number += 1
            subject = f"{self._name}-{number}"
            try:
                text = message("friend@client.lab", address(user), subject)
                self._client.send(25, "friend@client.lab", address(user), text)
                self.acknowledged.append(subject)
                with self._client.imap(user) as imap:
                    ok(imap.select("INBOX"))
            except (OSError, smtplib.SMTPException, imaplib.IMAP4.error) as error:
                self.failures.append(f"{subject}: {error!r}")

    def wait_for_more(self, count: int = 5) -> None:
        goal = len(self.acknowledged) + count
        until(lambda: len(self.acknowledged) >= goal, f"{count} more mails are accepted")

    def missing_at(self, client: Client) -> set[str]:
        """Return the acknowledged mails that this server does not show."""
        return set(self.acknowledged) - set(subjects(client, client.profile.users[0]))

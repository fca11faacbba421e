"""A pair whose backups go to a REST server on the lab's client, and which has made its first backup."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.cluster.backups import Backups, serving
from tests.lab.lab import Lab
from tests.lab.waiting import until
from tests.manual import labs
from tests.manual.reader import Reader
from tests.manual_labs import sync

USER = "user1@example.test"


@contextmanager
def up(lab: Lab) -> Iterator[None]:
    labs.pair(lab, "restic")
    with tempfile.TemporaryDirectory() as folder, serving(lab, Path(folder)) as server:
        backups = Backups(lab, server)
        for user in ("ann", "bob", "ann"):
            backups.active.run(f"doveadm save -u {user}@example.test", input="Subject: Hello\n\nHello\n")
        backups.set_up()
        until(lambda: backups.record().get("pruned_at"), "the first backup has ended")
        yield


def delete_a_mail(reader: Reader) -> None:
    """Only the newest backup has the mail."""
    reader.step_run("n1", rf"printf 'Subject: Offer\n\nHello\n' | doveadm save -u {USER}")
    reader.step_run("n1", "hamailctl backup run")
    reader.step_run("n1", f"doveadm expunge -u {USER} mailbox INBOX subject Offer")


def delete_a_folder(reader: Reader) -> None:
    """Only the backup before the newest has the folder."""
    reader.step_run("n1", f"doveadm mailbox create -u {USER} Projects")
    reader.step_run("n1", rf"printf 'Subject: Plan\n\nHello\n' | doveadm save -u {USER} -m Projects")
    reader.step_run("n1", "hamailctl backup run")
    reader.step_run("n1", f"doveadm mailbox delete -u {USER} Projects")
    reader.step_run("n1", "hamailctl backup run")


def sftp_account(reader: Reader, node: str) -> None:
    """For a pair without backups: `node` gets the account vault, and the users get some mail."""
    sync.allow_ssh(reader)
    reader.step_run(node, "useradd -m vault && echo vault:vault-password | chpasswd")
    for user in ("ann", "bob", "ann"):
        reader.step_run("n1", rf"printf 'Subject: Hello\n\nHello\n' | doveadm save -u {user}@example.test")

"""Two rooms, with the means to compare their mailboxes and to lose mail."""

import os
import shlex
import subprocess
from pathlib import Path

from hamail.admin.mail_store import room
from hamail.core.model.jobs import FarFacts
from hamail.disaster_recovery import set_aside_reader
from hamail.disaster_recovery.mailbox import scratch
from hamail.disaster_recovery.set_aside import entries
from hamail.services.mail import losses
from tests.unit.disaster_recovery.backup.room import MOUNT, mail, quiet, tokens_in
from tests.unit.disaster_recovery.far_copy.two_rooms import TwoRooms

KEPT = "hamail-lost-"
NO_LIMIT = ("-o", "plugin/quota_max_mail_size=0", "-o", "quota_mail_size=unlimited")


class Mirror(TwoRooms):
    def save(self, user: str, token: str, folder: str = "INBOX", size: int = 0) -> None:
        subprocess.run(["doveadm", *NO_LIMIT, "save", "-u", user, "-m", folder], input=mail(token, size), check=True)

    def do(self, user: str, command: str, *arguments: str) -> None:
        self.main.doveadm(*command.split(), "-u", user, *arguments)

    @staticmethod
    def contents(side, user: str) -> list[str]:
        """Return all that a client can see, but for the folders of lost mail."""
        folders = side.doveadm("-f", "flow", "mailbox", "status", "-u", user, "uidvalidity uidnext", "*", "INBOX/*")
        mails = side.doveadm("-f", "tab", "fetch", "-u", user, "mailbox uid flags guid", "all").replace("\\Recent", "")
        subscribed = side.doveadm("mailbox", "list", "-s", "-u", user)
        lines = [line for line in (folders + mails + subscribed).splitlines() if KEPT not in line]
        return [*sorted(" ".join(line.split()) for line in lines), *side.tokens(user, "not", "mailbox", f"*{KEPT}*")]

    def kept(self, user: str) -> list[str]:
        """Return the mail in the far server's folders of lost mail."""
        return self.far.tokens(user, "mailbox", f"*{KEPT}*")

    def expect_mirror(self, *users: str) -> FarFacts:
        facts = self.settle()
        assert facts.good_ms > 0 and not (facts.error or facts.drop or facts.waiting), facts
        for user in users:
            here, there = self.contents(self.main, user), self.contents(self.far, user)
            assert here == there, (set(here) - set(there), set(there) - set(here), len(here), len(there))
        return facts

    def set_aside(self, user: str) -> list[str]:
        tokens = []
        for entry in entries.list_entries([MOUNT]):
            if user in entry.users:
                with set_aside_reader.open_mailbox(self.main.store, entry, user, quiet) as mailbox:
                    tokens += tokens_in(mailbox.run("fetch", "body", "all").stdout)
        return sorted(tokens)


def mail_files(home: Path, token: str = "") -> list[Path]:
    files = [file for pattern in ("cur/*", "new/*", "u.*", "m.*") for file in home.rglob(pattern)]
    return sorted(file for file in files if f"TOKEN-{token}".encode() in file.read_bytes())


def lose_mail(sites: Mirror, user: str, token: str) -> None:
    """With mdbox, that takes the other mails in its file too."""
    mail_files(sites.main.home(user), token)[0].unlink()
    sites.do(user, "force-resync", "*")


def noted() -> dict[str, int]:
    return {loss.user: loss.mails for loss in losses.current(MOUNT)}


def follow_advice(sites: Mirror) -> None:
    (loss,) = losses.current(MOUNT)
    print(sites.hamailctl(*shlex.split(loss.remedy)[1:], "--yes").check().text)


def leave_spare(size: int) -> None:
    """The node's own disk has no room either."""
    scratch.SCRATCH = MOUNT / "node"
    with (MOUNT / "ballast").open("wb") as ballast:
        os.posix_fallocate(ballast.fileno(), 0, room.spare_bytes(MOUNT) - size)

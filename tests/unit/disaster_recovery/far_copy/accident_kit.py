"""Two rooms in which mail is lost, and ways to see what the copier has made of that."""

import shlex
from contextlib import suppress
from pathlib import Path

from hamail.disaster_recovery.far_copy import holds
from hamail.disaster_recovery.far_copy.history.format import Hold
from hamail.disaster_recovery.far_copy.history.reading import HistoryReader
from hamail.services.mail import losses
from tests.unit.disaster_recovery.backup.room import MOUNT, USERS, Room
from tests.unit.disaster_recovery.far_copy.two_rooms import FAR_DISK, TwoRooms
from tests.unit.disaster_recovery.far_copy.usual_server import only, save
from tests.unit.services.support import until

FORMS = ["maildir", "mdbox", "sdbox"]
ONE_FILE_EACH = "mdbox_rotate_size = 100"
MANY_USERS = ["ann", "bob", "cid", "dora", "eva", "finn"]  # The loss of one of them is no sharp drop.


class Sites(TwoRooms):
    def copy(self) -> None:
        facts = self.settle()
        assert facts.good_ms > 0 and not (facts.error or facts.waiting), facts

    def save(self, user: str, token: str, folder: str = "INBOX", size: int = 0) -> None:
        save(self, self.main, user, token, folder, size)

    def do(self, user: str, command: str, *words: str) -> None:
        self.main.doveadm(*command.split(), "-u", user, *words)

    def expunge(self, user: str, token: str) -> None:
        self.do(user, "expunge", "mailbox", "*", *only(token))

    def file_of(self, user: str, token: str) -> Path:
        files = [file for pattern in ("cur/*", "new/*", "u.*", "m.*") for file in self.main.home(user).rglob(pattern)]
        for file in files:
            with suppress(FileNotFoundError):  # Busy clients rename and delete the other mails.
                if f"TOKEN-{token}\n".encode() in file.read_bytes():
                    return file
        raise AssertionError(f"{user} has no file with {token}")

    def lose(self, user: str, token: str) -> None:
        """With mdbox, that takes the other mails in its file too."""
        self.file_of(user, token).unlink()

    def accept(self, *options: str) -> None:
        self.hamailctl("storage", "accept-drop", *options, "--yes").check()

    def follow_advice(self) -> None:
        (loss,) = losses.current(MOUNT)
        self.hamailctl(*shlex.split(loss.remedy)[1:], "--yes").check()


def remove_account(name: str) -> None:
    lines = USERS.read_text().splitlines(keepends=True)
    USERS.write_text("".join(line for line in lines if not line.startswith(f"{name}:")))
    until(lambda: "uid" not in Room.doveadm("user", name, check=False))  # Dovecot reads it at most once a second.


def far_history() -> HistoryReader:
    return HistoryReader([FAR_DISK / "mail"])


def held(kind: str = holds.LOSS) -> dict[str, list[Hold]]:
    """Return the holds of a kind that the far server knows, by the owners of their units."""
    history = far_history()
    labels = {unit.partition("/")[2]: history.newest(unit).label for unit in history.units()}
    by_owner = {owner: [hold for hold in label.holds if hold.kind == kind] for owner, label in labels.items()}
    return {owner: found for owner, found in by_owner.items() if found}


def ever_held(kind: str = holds.LOSS) -> set[Hold]:
    history = far_history()
    labels = [stored.state.label for unit in history.units() for stored in history.states(unit)]
    return {hold for label in labels for hold in label.holds if hold.kind == kind}


def noted() -> dict[str, int]:
    return {loss.key: loss.mails for loss in losses.current(MOUNT)}

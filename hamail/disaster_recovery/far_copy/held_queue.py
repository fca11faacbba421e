"""Keeps the main site's queued mail on hold during a planned takeover, and moves it to the far server.

The mail moves only once that server serves. If the takeover is given up instead, the mail is released here. Meanwhile
it lies in Postfix's own hold queue, where an administrator finds it even without hamail.
"""

import stat
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from hamail.admin.mail_store.store import Store
from hamail.admin.ssh.session import Session
from hamail.disaster_recovery.far_copy import changes, protocol
from hamail.disaster_recovery.far_copy.state import remove_file
from hamail.services.base.setup_host import Machine
from hamail.services.postfix import commands as postfix_commands
from hamail.services.postfix.diagnose import queue_files
from hamail.system.stored_records import EssentialRecord, UnusableRecord

ROUNDS = 3  # A mail that Postfix moves between its folders just then can escape one round of holding.
IDS_MAX = 500  # The most mails that one command or request names.

FILE = "held-queue.json"  # For each instance of Postfix, the mails that hamail has put on hold.
REMEDY = "Release that mail with postsuper -H, and remove the file"

_HELD = EssentialRecord(dict[str, set[str]], REMEDY, makes_folder=True)


def stranded_mail(folder: Path) -> str:
    """Describe the mail that stays on hold because its list is damaged, or return "".

    hamail cannot tell that mail from what an administrator has put on hold, so it neither releases nor moves any.
    """
    try:
        _HELD.read(folder / FILE)
    except UnusableRecord:
        return f"mail that a takeover has put on hold, as {folder / FILE} is damaged. {REMEDY}"
    return ""


def _whole_mails(queue: str, folders: Sequence[str]) -> Iterator[Path]:
    for folder in folders:
        for file in map(Path, queue_files(f"{queue}/{folder}")):
            with suppress(FileNotFoundError):
                if file.stat().st_mode & stat.S_IXUSR:  # Without this bit, it was never received completely.
                    yield file


class HeldQueue:
    """The methods raise HamailError or OSError, and can be repeated."""

    def __init__(self, machine: Machine, folder: Path) -> None:
        self._machine = machine
        self._file = folder / FILE

    @property
    def is_held(self) -> bool:
        return self._file.exists() and not stranded_mail(self._file.parent)

    def _held(self) -> dict[str, set[str]]:
        return _HELD.read(self._file) or {}

    def _queues(self, store: Store) -> list[tuple[str, str]]:
        return list(zip(store.configs("postfix"), changes.queue_folders(store, self._machine.ask), strict=True))

    def _run(self, command: Callable[[str, Sequence[str]], list[str]], config: str, ids: Sequence[str]) -> None:
        for start in range(0, len(ids), IDS_MAX):
            self._machine.ask(*command(config, ids[start : start + IDS_MAX]))

    def hold(self, store: Store) -> None:
        """Put all queued mail on hold, so that none of it reaches a mailbox here after the last copy."""
        held = self._held()
        for _ in range(ROUNDS):
            waiting = {
                config: [file.name for file in _whole_mails(queue, postfix_commands.DELIVERED_FROM)]
                for config, queue in self._queues(store)
            }
            for config, ids in waiting.items():
                held.setdefault(config, set()).update(ids)
            _HELD.write(self._file, held)
            if not any(waiting.values()):
                return
            for config, ids in waiting.items():
                self._run(postfix_commands.hold_mails, config, ids)

    def release(self) -> None:
        if not self.is_held:
            return
        for config, ids in self._held().items():
            self._run(postfix_commands.release_mails, config, sorted(ids))
            if ids:
                self._machine.run(postfix_commands.flush_queue(config))
        remove_file(self._file)

    def move(self, store: Store, session: Session) -> None:
        """Move the hold queue. A mail is deleted here once it is stored there, and is delivered there only after that.

        What an administrator has put on hold stays on hold there.
        """
        held = self._held()
        for number, (config, queue) in enumerate(self._queues(store)):
            files = list(_whole_mails(queue, ["hold"]))
            while files:
                mails = _next_batch(files)
                folders = {name: "deferred" if name in held.get(config, ()) else "hold" for name in mails}
                session.ask(protocol.TAKE_QUEUE, {f"{number}.{folders[name]}.{name}": mails[name] for name in mails})
                self._run(postfix_commands.delete_held_mails, config, list(mails))
        session.ask(protocol.END_QUEUE)
        remove_file(self._file)


def _next_batch(files: list[Path]) -> dict[str, bytes]:
    """Take files from the list, and return their content by their queue IDs."""
    mails: dict[str, bytes] = {}
    size = 0
    while files and len(mails) < IDS_MAX and size < protocol.CHUNK_BYTES:
        file = files.pop()
        mails[file.name] = file.read_bytes()
        size += len(mails[file.name])
    return mails

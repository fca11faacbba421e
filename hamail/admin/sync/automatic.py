"""Writes the files that schedule the next attempt of automatic sync, and that show hamaild why an attempt has failed.

hamail-sync.service waits for as many turns as the file `turns` says, until a file in `watched` is newer than that
list, or until one in `awaited` exists. An attempt first schedules a retry, so that nothing is missed if it is killed.

An attempt begins with the machine's packages, users and other items, if those are due. It then copies the mail files.
"""

import os
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from hamail.admin.sync import peers
from hamail.admin.sync.server import Server
from hamail.admin.troubleshooting_archive import Redactor
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.stored_records import RebuildableRecord

TURN_S = 20  # The length of one turn of the waiting loop in hamail-sync.service.
RETRY_S = 100  # The time until the next attempt after a failure.
RECHECK_S = 3 * 3600  # The time until the next attempt after a success, unless a file changes.
ALWAYS_WATCHED = "/etc/hamail"
MACHINE_RUN = "machine.json"
WAKE = "wake"


class MachineRun(Struct, frozen=True, kw_only=True):
    """What an attempt has last done about the machine's items."""

    began_s: float = 0
    ended_s: float = 0
    last_move: int = 0
    watched: list[str] = []  # A change of these paths makes the items due again.
    awaited: list[str] = []  # So does the creation of one of these.
    problem: str = ""  # Why a change has not arrived.
    is_unfinished: bool = False  # True if the next attempt is to try again.

    @property
    def is_outdated(self) -> bool:
        """True if a watched path has changed, vanished or appeared since the run began."""
        if any(map(os.path.lexists, self.awaited)):
            return True
        try:
            return any(os.lstat(path).st_ctime >= self.began_s for path in self.watched)
        except OSError:
            return True


_MACHINE_RUN = RebuildableRecord(MachineRun)


def last_machine_run() -> MachineRun:
    return _MACHINE_RUN.read(peers.RUN / MACHINE_RUN) or MachineRun()


def note_machine_run(run: MachineRun) -> None:
    (peers.RUN / MACHINE_RUN).write_bytes(_MACHINE_RUN.encode(run))


def wake_file() -> Path:
    """Return the file whose change makes the machine's items due. It is created if it is missing."""
    file = peers.RUN / WAKE
    if not file.exists():
        peers.RUN.mkdir(0o700, exist_ok=True)
        file.touch()
    return file


def begin_attempt() -> None:
    """Schedule a retry, and mark the sync as pending until `end_attempt` finds no problem."""
    _schedule(RETRY_S)
    _watch(set(), [])
    with suppress(OSError):  # The folder is missing while the executor is not running.
        peers.PENDING.touch()


def watch_files_of(here: Server) -> None:
    """Let any later change of this node's shared files start the next attempt at once."""
    groups = [group.name for group in here.state.spec.groups.values() if here.name in group.nodes]
    machine = last_machine_run()
    visited = set(machine.watched)
    here.listed_files(groups, [], visited)
    _watch(visited, machine.awaited)


def end_attempt(problems: list[str]) -> None:
    """Schedule the next attempt. `problems` say why mail files have not arrived."""
    machine = last_machine_run()
    problems = list(dict.fromkeys(filter(None, [machine.problem, *problems])))
    if machine.is_outdated:
        _schedule(0)
    elif not problems and not machine.is_unfinished:
        _schedule(RECHECK_S)
    if not problems:
        peers.PENDING.unlink(missing_ok=True)
        return
    text = Redactor(hide_addresses=False).redact("; ".join(problems))  # A program's error may quote a password.
    with suppress(OSError):
        write_atomically(RealDisk(), peers.PENDING, text.encode(errors="replace"), mode=0o644)


def _schedule(due_s: int) -> None:
    peers.RUN.mkdir(0o700, exist_ok=True)
    (peers.RUN / "turns").write_text(f"{due_s // TURN_S}\n")


def _watch(paths: set[str], awaited: list[str]) -> None:
    (peers.RUN / "awaited").write_text("\0".join(awaited))
    watched = {ALWAYS_WATCHED, *map(_nearest_existing, paths)}
    (peers.RUN / "watched").write_text("\0".join(sorted(watched)))


def _nearest_existing(path: str) -> str:
    """Return the path, or its nearest existing parent folder, in which the missing file would appear."""
    return str(next(place for place in (Path(path), *Path(path).parents) if os.path.lexists(place)))

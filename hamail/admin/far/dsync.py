"""Runs `doveadm sync` for one user, and compares both sides afterwards, because its exit code 0 proves nothing."""

import base64
import queue
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from hamail.admin.backup.manifest import User
from hamail.admin.backup.store import Store
from hamail.admin.far.link import ssh_command
from hamail.services.dovecot.settings import CONFIG
from hamail.system import programs
from hamail.system.errors import HamailError
from hamail.system.programs import ProgramError

RUN = Path("/run/hamail-far")
SESSIONS_MAX = 8  # By default, sshd allows ten sessions in one connection.
STALL_S = "120"
TRIES = 3
LISTING = ("mailbox mailbox-guid guid uid", "all")
Mail = tuple[bytes, ...]  # The GUIDs of its folder and of itself, and its UID.


class Different(HamailError):
    """The sides differ although the sync has reported success."""


def doveadm(config: str) -> list[str]:
    """With -c, doveadm parses the configuration each time, instead of asking the running Dovecot."""
    return ["doveadm", *(("-c", config) if config != CONFIG else ())]


def mails_in(state: str) -> int:
    """Return the number of mails in a state of dsync. It has 44 bytes for each folder, and the last four are those."""
    data = base64.b64decode(state)[4:-4]
    return sum(int.from_bytes(data[at : at + 4], "little") for at in range(40, len(data), 44))


def shared_connections(store: Store, server: str, purpose: str, parallel: int) -> list[list[str]]:
    """Return an SSH command for each worker. Several share a connection, which saves a login for each user."""
    RUN.mkdir(0o700, exist_ok=True)
    paths = (f"ControlPath={RUN}/{store.group.name}.{purpose}.{n // SESSIONS_MAX}" for n in range(parallel))
    found = [ssh_command(store, server, path, "ControlMaster=auto", "ControlPersist=1h") for path in paths]
    for command in found[::SESSIONS_MAX]:
        programs.run([*command, "open"], None, cwd="/")
    return found


class Dsync:
    """Any number of threads may call its methods, which raise HamailError. Each takes one of `connections`."""

    def __init__(self, config: str, connections: list[list[str]]) -> None:
        self._doveadm, self._free = doveadm(config), queue.SimpleQueue[list[str]]()
        for command in connections:
            self._free.put(command)

    @contextmanager
    def _connection(self) -> Iterator[list[str]]:
        command = self._free.get()
        try:
            yield command
        finally:
            self._free.put(command)

    def _run(self, *words: str) -> bytes:
        done = programs.run(words, None, env=programs.CLEAN_ENVIRONMENT, cwd="/")
        if done.code:
            lines = done.stderr.strip().splitlines() or [f"{words[0]} ended with {done.code}"]
            cause = next((line for line in lines if "Warning: " not in line), lines[0])
            raise ProgramError(re.sub(r"\(\S*\)(<\S*>)?: (Error|Fatal)", "", cause)[:250])
        return done.data

    def _sync(self, name: str, user: User, far: list[str], *options: str) -> str:
        # Without -n, dsync would leave out a namespace that has a place of its own.
        spaces = (word for space in user.namespaces for word in ("-n", space.get("prefix", "")))
        return (
            self._run(*self._doveadm, "sync", "-u", name, "-T", STALL_S, *spaces, *options, *far, name).decode().strip()
        )

    def _mails(self, name: str, user: User, far: list[str] | None = None) -> set[Mail]:
        here = (*self._doveadm, "-f", "tab", "fetch", "-u", name, *LISTING)
        lines, ignored = self._run(*(far and (*far, "list", name)) or here).splitlines()[1:], (*user.ignored,)
        return {
            tuple(line.split(b"\t")[-3:]) for line in lines if not line.decode(errors="replace").startswith(ignored)
        }

    def copy(self, name: str, user: User, state: str) -> str:
        """Copy what has changed since `state`, or everything, and return the new state. This side is only read."""
        with self._connection() as far:
            with suppress(ProgramError):  # A state can go stale.
                if state:
                    return self._sync(name, user, [*far, "copy"], "-1", "-s", state)
            return self._sync_fully(name, user, far, merge=False)

    def merge(self, name: str, user: User) -> None:
        """Give each side what only the other has. Every mail of the far side then has the same UID here."""
        with self._connection() as far:
            self._sync_fully(name, user, far, merge=True)

    def _sync_fully(self, name: str, user: User, far: list[str], *, merge: bool) -> str:
        """Mail may arrive and go meanwhile. So only a mail that was here before and afterwards must be there too."""
        verb, options = ("merge", ["-f"]) if merge else ("copy", ["-f", "-1"])
        for _ in range(TRIES):
            try:
                before, state = self._mails(name, user), self._sync(name, user, [*far, verb], *options, "-s", "")
                theirs = self._mails(name, user, far)
                if not (lacking := _without_uids(before) - _without_uids(theirs)) and not merge:
                    return state
                after = self._mails(name, user)
                lacking &= _without_uids(after) - _without_uids(theirs)
                if not (count := len(lacking) + (len(theirs - after) if merge else 0)):
                    return state
                problem: HamailError = Different(f"the two sides differ in {count} mails, although dsync has succeeded")
            except ProgramError as error:
                problem = error
        raise problem


def _without_uids(mails: set[Mail]) -> Counter[Mail]:
    return Counter(mail[:2] for mail in mails)

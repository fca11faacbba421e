"""Runs `doveadm sync` for one user, and compares both sides afterwards, because its exit code 0 proves nothing."""

import base64
import queue
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from hamail.admin.far.link import ssh_command
from hamail.admin.mail_store.store import Store
from hamail.admin.mail_store.users import User
from hamail.services.dovecot.settings import CONFIG
from hamail.services.dovecot.uid_reuse_guard import UID_GAP
from hamail.system import programs
from hamail.system.errors import HamailError
from hamail.system.programs import ProgramError

RUN = Path("/run/hamail-far")
SESSIONS_MAX = 8  # By default, sshd allows ten sessions in one connection.
STALL_S = "120"
COPY_TRIES = 3
MERGE_TRIES = 8
CHANGED_MEANWHILE = 2  # An exit code of dsync.
FOLDERS = ("guid", "*")
LISTING = ("mailbox mailbox-guid guid uid flags", "all")


class Mail(NamedTuple):
    folder: str  # The folder's GUID.
    guid: str
    uid: int
    flags: str


class Restless(HamailError):
    """The mailbox has changed during the sync."""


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
        self._doveadm = doveadm(config)
        self._free = queue.SimpleQueue[list[str]]()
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
            raise (Restless if done.code == CHANGED_MEANWHILE else ProgramError)(
                re.sub(r"\(\S*\)(<\S*>)?: (Error|Fatal)", "", cause)[:250]
            )
        return done.data

    def _sync(self, name: str, user: User, far: list[str], *options: str) -> str:
        # Without -n, dsync would leave out a namespace that has a place of its own.
        spaces = (word for space in user.namespaces for word in ("-n", space.get("prefix", "")))
        return (
            self._run(*self._doveadm, "sync", "-u", name, "-T", STALL_S, *spaces, *options, *far, name).decode().strip()
        )

    def _mails(self, name: str, user: User, far: list[str] | None = None) -> set[Mail]:
        listing = (
            self._run(*far, "list", name)
            if far
            else self._run(*self._doveadm, "-f", "tab", "fetch", "-u", name, *LISTING)
        )
        rows = (
            line.rsplit("\t", 4) for line in listing.decode(errors="replace").replace("\\Recent", "").split("\n")[1:-1]
        )
        own = (row for row in rows if not row[0].startswith((*user.ignored,)))
        return {Mail(folder, guid, int(uid), " ".join(sorted(flags.split()))) for _, folder, guid, uid, flags in own}

    def copy(self, name: str, user: User, state: str) -> str:
        """Copy what has changed since `state`, or everything, and return the new state. This side is only read."""
        with self._connection() as far:
            with suppress(HamailError):  # A state can go stale.
                if state:
                    return self._sync(name, user, [*far, "copy"], "-1", "-s", state)
            for tries_left in reversed(range(COPY_TRIES)):
                with suppress(*[HamailError] * bool(tries_left)):
                    before = self._mails(name, user)
                    state = self._sync(name, user, [*far, "copy"], "-f", "-1", "-s", "")
                    # Mail may come and go meanwhile, so only what was here before and afterwards must be there too.
                    if _lacking(before, theirs := self._mails(name, user, far)):
                        _require_none(_lacking(before, theirs) & _lacking(self._mails(name, user), theirs))
                    break
            return state

    def _folders(self, name: str, far: list[str] | None = None) -> dict[str, str]:
        """Return the GUID of each folder by its name."""
        here = (*self._doveadm, "-f", "tab", "mailbox", "status", "-u", name, *FOLDERS)
        lines = self._run(*((*far, "folders", name) if far else here)).decode(errors="replace").split("\n")[1:-1]
        return dict(line.rpartition("\t")[::2] for line in lines)

    def _prepare_folders(self, name: str, user: User, far: list[str], forget: Callable[[User], None]) -> None:
        """Keep dsync from deleting a folder, and from failing on one that both sides have created."""
        ours = self._folders(name)
        theirs = self._folders(name, far)
        if set(ours.values()) != set(theirs.values()):
            forget(user)
        for folder in ours.keys() & theirs.keys():
            if ours[folder] not in theirs.values() and theirs[folder] not in ours.values():
                self._run(
                    *self._doveadm, "mailbox", "update", "-u", name, "--mailbox-guid", theirs[folder], "--", folder
                )

    def merge(self, name: str, user: User, forget: Callable[[User], None]) -> None:
        """Give each side what only the other has. Every mail of the far side then has the same UID here.

        `forget` must run `changes.forget_deleted_folders` on both sides.
        """
        with self._connection() as far:
            for tries_left in reversed(range(MERGE_TRIES)):
                with suppress(*[HamailError] * bool(tries_left)):
                    before = self._mails(name, user)
                    self._prepare_folders(name, user, far, forget)
                    self._sync(name, user, [*far, "merge"], "-f")
                    theirs, ours = self._mails(name, user, far), self._mails(name, user)
                    # A twin goes only if both sides agree on both mails. Otherwise each side might drop another one.
                    for twin in _twins(theirs & ours):
                        self._run(
                            *self._doveadm, "expunge", "-u", name, "mailbox-guid", twin.folder, "uid", str(twin.uid)
                        )
                    moved = {mail[:3] for mail in theirs} - {mail[:3] for mail in ours}
                    _require_none([*moved, *_twins(ours), *_lacking(before, theirs) & _lacking(ours, theirs)])
                    return


def _lacking(ours: set[Mail], theirs: set[Mail]) -> Counter[tuple[str, str]]:
    return Counter(mail[:2] for mail in ours) - Counter(mail[:2] for mail in theirs)


def _twins(mails: set[Mail]) -> list[Mail]:
    """Return the further instances of a mail in its folder that have the same flags, and a UID from after a takeover.

    dsync makes them if a mail arrives while it gives new UIDs in that folder.
    """
    ordered = sorted(mails, key=lambda mail: (mail.folder, mail.guid, mail.flags, mail.uid))
    return [mail for first, mail in pairwise(ordered) if first._replace(uid=mail.uid) == mail and mail.uid >= UID_GAP]


def _require_none(differences: Collection[object]) -> None:
    if differences:
        raise Different(f"the two sides differ in {len(differences)} of the mails, although dsync has succeeded")

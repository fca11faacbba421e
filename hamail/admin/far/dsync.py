"""Runs `doveadm sync` for one user, and compares both sides afterwards, because its exit code 0 proves nothing.

doveadm starts ssh as root, and then reads the far server's stream with the rights of that user's mail.
"""

import base64
import queue
import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple, TypeVar

from hamail.admin.far.link import ssh_command
from hamail.admin.mail_store.store import Store
from hamail.admin.mail_store.users import User
from hamail.admin.ssh.wire import harmless
from hamail.services.dovecot.settings import CONFIG
from hamail.services.dovecot.uid_reuse_guard import UID_GAP
from hamail.system import programs
from hamail.system.errors import HamailError
from hamail.system.programs import ProgramError

RUN = Path("/run/hamail-far")
SESSIONS_MAX = 8  # By default, sshd allows ten sessions in one connection.
STALL_S = "120"
OPEN_S = 120.0
LISTING_S = 3600.0
COPY_TRIES = 3
MERGE_TRIES = 8
CHANGED_MEANWHILE = 2  # An exit code of dsync.
ERROR_CHARACTERS = 250
FOLDERS = ("guid", "*")
LISTING = ("mailbox mailbox-guid guid uid flags", "all")
# With that setting, the name of a folder in the far server's stream could be any path.
ONLY_MAILBOXES = ("-o", "mail_full_filesystem_access=no")
FOLDER_GUID = re.compile(r"[0-9a-f]{32}")
UID = re.compile(r"[0-9]{1,10}")
# A state of dsync has a header and a checksum. Between them, each folder has a record that ends with its mail count.
STATE_FRAME_BYTES = 4
STATE_RECORD_BYTES = 44
STATE_COUNT_BYTES = 4

Outcome = TypeVar("Outcome")


class Mail(NamedTuple):
    folder: str  # The folder's GUID.
    guid: str
    uid: int
    flags: str


class ChangedMeanwhile(HamailError):
    """The mailbox has changed during the sync."""


class SidesDiffer(HamailError):
    """The sides differ although the sync has reported success."""


def doveadm(config: str) -> list[str]:
    """With -c, doveadm parses the configuration each time, instead of asking the running Dovecot."""
    if config == CONFIG:
        return ["doveadm"]
    return ["doveadm", "-c", config]


def mails_in(state: str) -> int:
    """Return the number of mails in a state of dsync."""
    records = base64.b64decode(state)[STATE_FRAME_BYTES:-STATE_FRAME_BYTES]
    total = 0
    for end in range(STATE_RECORD_BYTES, len(records) + 1, STATE_RECORD_BYTES):
        total += int.from_bytes(records[end - STATE_COUNT_BYTES : end], "little")
    return total


def connect(store: Store, server: str, purpose: str, parallel: int) -> "Dsync":
    """Several workers share each SSH connection, which saves a login for each user."""
    RUN.mkdir(0o700, exist_ok=True)
    commands = []
    for worker in range(parallel):
        socket = RUN / f"{store.group.name}.{purpose}.{worker // SESSIONS_MAX}"
        commands.append(ssh_command(store, server, f"ControlPath={socket}", "ControlMaster=auto", "ControlPersist=1h"))
    for command in commands[::SESSIONS_MAX]:
        programs.run([*command, "open"], OPEN_S, cwd="/")
    return Dsync(store.configs("dovecot")[0], commands)


def _run(words: Sequence[str], limit_s: float | None = LISTING_S) -> str:
    done = programs.run(words, limit_s, env=programs.CLEAN_ENVIRONMENT, cwd="/")
    if not done.code:
        return done.stdout
    lines = done.stderr.strip().splitlines() or [f"{words[0]} ended with {done.code}"]
    errors = [line for line in lines if "Warning: " not in line] or lines
    cause = re.sub(r"\(\S*\)(<\S*>)?: (Error|Fatal)", "", errors[0][: 4 * ERROR_CHARACTERS])
    kind = ChangedMeanwhile if done.code == CHANGED_MEANWHILE else ProgramError
    raise kind(harmless(cause, ERROR_CHARACTERS))


def _rows(table: str) -> list[str]:
    """The first line is the heading."""
    return table.split("\n")[1:-1]


def parse_mails(table: str, user: User) -> set[Mail]:
    mails = set()
    for row in _rows(table):
        columns = row.rsplit("\t", 4)
        if len(columns) != 5 or not UID.fullmatch(columns[3]):
            raise ProgramError("a list of mails cannot be read")
        folder_name, folder_guid, guid, uid, flags = columns
        if not folder_name.startswith(tuple(user.ignored)):
            lasting_flags = sorted(set(flags.split()) - {"\\Recent"})
            mails.add(Mail(folder_guid, guid, int(uid), " ".join(lasting_flags)))
    return mails


def parse_folders(table: str) -> dict[str, str]:
    """Return the GUID of each folder by its name."""
    folders = {}
    for row in _rows(table):
        name, _, guid = row.rpartition("\t")
        if not FOLDER_GUID.fullmatch(guid):
            raise ProgramError("a list of folders cannot be read")
        folders[name] = guid
    return folders


def _with_retries(tries: int, attempt: Callable[[], Outcome]) -> Outcome:
    """Users keep changing their mail, which can make any one attempt fail."""
    for _ in range(tries - 1):
        with suppress(HamailError):
            return attempt()
    return attempt()


class UserSync:
    """One user's mail on both sides. `far` is the SSH command that reaches the far server's gate."""

    def __init__(self, config: str, far: list[str], name: str, user: User) -> None:
        self._doveadm = doveadm(config)
        self._far = far
        self._name = name
        self._user = user

    def _sync(self, verb: str, *options: str) -> str:
        words = [*self._doveadm, *ONLY_MAILBOXES, "sync", "-u", self._name, "-T", STALL_S]
        for namespace in self._user.namespaces:  # Without -n, dsync would leave out one that has a place of its own.
            words += ["-n", namespace.get("prefix", "")]
        return _run([*words, *options, *self._far, verb, self._name], limit_s=None).strip()

    def _our_mails(self) -> set[Mail]:
        return parse_mails(_run([*self._doveadm, "-f", "tab", "fetch", "-u", self._name, *LISTING]), self._user)

    def _their_mails(self) -> set[Mail]:
        return parse_mails(_run([*self._far, "list", self._name]), self._user)

    def copy_changes(self, state: str) -> str:
        return self._sync("copy", "-1", "-s", state)

    def copy_all(self) -> str:
        before = self._our_mails()
        state = self._sync("copy", "-f", "-1", "-s", "")
        theirs = self._their_mails()
        lacking = _lacking(before, theirs)
        if lacking:  # Mail may come and go meanwhile, so only what was here before and afterwards must be there too.
            lacking &= _lacking(self._our_mails(), theirs)
        _require_no_difference(len(lacking))
        return state

    def merge(self, forget_deleted_folders: Callable[[], None]) -> None:
        before = self._our_mails()
        self._prepare_folders(forget_deleted_folders)
        self._sync("merge", "-f")
        theirs = self._their_mails()
        ours = self._our_mails()
        # A twin goes only if both sides agree on both mails. Otherwise each side might drop another one.
        for twin in _twins(theirs & ours):
            _run([*self._doveadm, "expunge", "-u", self._name, "mailbox-guid", twin.folder, "uid", str(twin.uid)])
        not_at_home = _without_flags(theirs) - _without_flags(ours)
        not_copied = _lacking(before, theirs) & _lacking(ours, theirs)
        _require_no_difference(len(not_at_home) + len(_twins(ours)) + len(not_copied))

    def _prepare_folders(self, forget_deleted_folders: Callable[[], None]) -> None:
        """Keep dsync from deleting a folder, and from failing on one that both sides have created."""
        ours = parse_folders(_run([*self._doveadm, "-f", "tab", "mailbox", "status", "-u", self._name, *FOLDERS]))
        theirs = parse_folders(_run([*self._far, "folders", self._name]))
        our_guids = set(ours.values())
        their_guids = set(theirs.values())
        if our_guids != their_guids:
            forget_deleted_folders()
        for folder in ours.keys() & theirs.keys():
            if ours[folder] not in their_guids and theirs[folder] not in our_guids:
                update = ["mailbox", "update", "-u", self._name, "--mailbox-guid", theirs[folder], "--", folder]
                _run([*self._doveadm, *update])


class Dsync:
    """Any number of threads may call its methods, which raise HamailError. Each takes one of `connections`."""

    def __init__(self, config: str, connections: list[list[str]]) -> None:
        self._config = config
        self._free = queue.SimpleQueue[list[str]]()
        for command in connections:
            self._free.put(command)

    @contextmanager
    def _user_sync(self, name: str, user: User) -> Iterator[UserSync]:
        command = self._free.get()
        try:
            yield UserSync(self._config, command, name, user)
        finally:
            self._free.put(command)

    def copy(self, name: str, user: User, state: str) -> str:
        """Copy what has changed since `state`, or everything, and return the new state. This side is only read."""
        with self._user_sync(name, user) as sync:
            if state:
                with suppress(HamailError):  # A state can go stale.
                    return sync.copy_changes(state)
            return _with_retries(COPY_TRIES, sync.copy_all)

    def merge(self, name: str, user: User, forget_deleted_folders: Callable[[], None]) -> None:
        """Give each side what only the other has. Every mail of the far side then has the same UID here.

        `forget_deleted_folders` must run the function of that name in `changes` on both sides.
        """
        with self._user_sync(name, user) as sync:
            _with_retries(MERGE_TRIES, lambda: sync.merge(forget_deleted_folders))


def _without_flags(mails: set[Mail]) -> set[Mail]:
    return {mail._replace(flags="") for mail in mails}


def _lacking(ours: set[Mail], theirs: set[Mail]) -> Counter[tuple[str, str]]:
    """Count the mails that a folder has more often here than there, whatever their UIDs are."""
    here = Counter((mail.folder, mail.guid) for mail in ours)
    there = Counter((mail.folder, mail.guid) for mail in theirs)
    return here - there


def _twins(mails: set[Mail]) -> list[Mail]:
    """Return the further instances of a mail in its folder that have the same flags, and a UID from after a takeover.

    dsync makes them if a mail arrives while it gives new UIDs in that folder.
    """
    ordered = sorted(mails, key=lambda mail: (mail.folder, mail.guid, mail.flags, mail.uid))
    twins = []
    for previous, mail in pairwise(ordered):
        if previous._replace(uid=mail.uid) == mail and mail.uid >= UID_GAP:
            twins.append(mail)
    return twins


def _require_no_difference(differences: int) -> None:
    if differences:
        raise SidesDiffer(f"the two sides differ in {differences} of the mails, although dsync has succeeded")

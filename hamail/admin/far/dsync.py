"""Runs `doveadm sync` for one user, and compares both sides afterwards, because its exit code 0 proves nothing.

doveadm starts ssh as root, and then reads the far server's stream with the rights of that user's mail.
"""

import base64
import queue
import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple, TypeVar

from hamail.admin.far.link import ssh_command
from hamail.admin.mail_store.store import Store
from hamail.admin.mail_store.users import User
from hamail.admin.ssh.wire import harmless
from hamail.services.dovecot.settings import CONFIG
from hamail.system import programs
from hamail.system.errors import HamailError
from hamail.system.programs import ProgramError

RUN = Path("/run/hamail-far")
SESSIONS_MAX = 8  # By default, sshd allows ten sessions in one connection.
STALL_S = "120"
OPEN_S = 120.0
LISTING_S = 3600.0
COPY_TRIES = 3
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


def run(words: Sequence[str], limit_s: float | None = LISTING_S) -> str:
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


def with_retries(tries: int, attempt: Callable[[], Outcome]) -> Outcome:
    """Users keep changing their mail, which can make any one attempt fail."""
    for _ in range(tries - 1):
        with suppress(HamailError):
            return attempt()
    return attempt()


class UserSync:
    """One user's mail on both sides. `far` is the SSH command that reaches the far server's gate."""

    def __init__(self, config: str, far: list[str], name: str, user: User) -> None:
        self.doveadm = doveadm(config)
        self.far = far
        self.name = name
        self.user = user

    def sync(self, verb: str, *options: str) -> str:
        words = [*self.doveadm, *ONLY_MAILBOXES, "sync", "-u", self.name, "-T", STALL_S]
        for namespace in self.user.namespaces:  # Without -n, dsync would leave out one that has a place of its own.
            words += ["-n", namespace.get("prefix", "")]
        return run([*words, *options, *self.far, verb, self.name], limit_s=None).strip()

    def our_mails(self) -> set[Mail]:
        return parse_mails(run([*self.doveadm, "-f", "tab", "fetch", "-u", self.name, *LISTING]), self.user)

    def their_mails(self) -> set[Mail]:
        return parse_mails(run([*self.far, "list", self.name]), self.user)

    def copy_changes(self, state: str) -> str:
        return self.sync("copy", "-1", "-s", state)

    def copy_all(self) -> str:
        before = self.our_mails()
        state = self.sync("copy", "-f", "-1", "-s", "")
        theirs = self.their_mails()
        absent = lacking(before, theirs)
        if absent:  # Mail may come and go meanwhile, so only what was here before and afterwards must be there too.
            absent &= lacking(self.our_mails(), theirs)
        require_no_difference(len(absent))
        return state


class Dsync:
    """Any number of threads may call its methods, which raise HamailError. Each takes one of `connections`."""

    def __init__(self, config: str, connections: list[list[str]]) -> None:
        self._config = config
        self._free = queue.SimpleQueue[list[str]]()
        for command in connections:
            self._free.put(command)

    @contextmanager
    def user_sync(self, name: str, user: User) -> Iterator[UserSync]:
        command = self._free.get()
        try:
            yield UserSync(self._config, command, name, user)
        finally:
            self._free.put(command)

    def copy(self, name: str, user: User, state: str) -> str:
        """Copy what has changed since `state`, or everything, and return the new state. This side is only read."""
        with self.user_sync(name, user) as sync:
            if state:
                with suppress(HamailError):  # A state can go stale.
                    return sync.copy_changes(state)
            return with_retries(COPY_TRIES, sync.copy_all)


def lacking(ours: set[Mail], theirs: set[Mail]) -> Counter[tuple[str, str]]:
    """Count the mails that a folder has more often here than there, whatever their UIDs are."""
    here = Counter((mail.folder, mail.guid) for mail in ours)
    there = Counter((mail.folder, mail.guid) for mail in theirs)
    return here - there


def require_no_difference(differences: int) -> None:
    if differences:
        raise SidesDiffer(f"the two sides differ in {differences} of the mails, although dsync has succeeded")

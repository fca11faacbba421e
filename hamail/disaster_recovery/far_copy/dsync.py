"""Runs dsync (`doveadm sync`) for one user, and lists the mail on both sides.

Each sync must be followed by a comparison of those lists, because dsync's exit code 0 proves nothing. doveadm starts
ssh as root, and then reads the far server's stream with the rights of that user's mail. The "gate" is the script that
sshd runs on the far server (see `enrolment`).
"""

import queue
import re
import socket
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache, partial
from itertools import filterfalse
from pathlib import Path
from typing import TypeVar

from hamail.admin.mail_store.store import Store
from hamail.admin.ssh.wire import harmless
from hamail.disaster_recovery.far_copy.containers import pipes
from hamail.disaster_recovery.far_copy.link import ssh_command
from hamail.services import dovecot_commands
from hamail.services.dovecot import settings
from hamail.services.dovecot.mailboxes import closed_folders, overrides, stand_in
from hamail.services.dovecot.mailboxes.folders import STATUS_FIELDS
from hamail.services.dovecot.mailboxes.mail_reader import Mailbox
from hamail.services.dovecot.mailboxes.mails import MAIL_FIELDS, ListedMail, parse_mails
from hamail.services.dovecot.mailboxes.overrides import NO_SIZE_LIMITS, ONLY_MAILBOXES
from hamail.services.dovecot.mailboxes.users import User, mail_places
from hamail.system import programs
from hamail.system.errors import HamailError
from hamail.system.programs import ProgramError

RUN = Path("/run/hamail-far")  # The folder for the sockets of shared SSH connections.
SESSIONS_MAX = 8  # By default, sshd allows ten sessions in one connection.
STALL_S = "120"  # dsync gives up after this long without progress.
OPEN_S = 120.0  # The timeout for opening an SSH connection.
LISTING_S = 3600.0  # The timeout for listing one user's mail.
LOCK_S = "60"  # How long dsync waits for its lock on a user.
# A folder counts as closed if it cannot be opened this many times. Dovecot repairs some damage when it first meets it,
# and a client may just have deleted a folder.
PROBES = 2
CHANGED_MEANWHILE = 2  # An exit code of dsync.
ERROR_CHARACTERS = 250
MERGE = "merge"  # The gate's request for dsync.
FOLDERS = ("guid", "*")  # doveadm's arguments for the gate's request `folders`.

Outcome = TypeVar("Outcome")


class ChangedMeanwhile(HamailError):
    """The mailbox has changed during the sync."""


class SidesDiffer(HamailError):
    """The sides differ although the sync has reported success."""


def connect(store: Store, server: str, purpose: str, parallel: int) -> "Dsync":
    """Open SSH connections to the far server for `parallel` workers.

    Several workers share each connection, which saves a login for each user.
    """
    _lock_environment.cache_clear()
    RUN.mkdir(0o700, exist_ok=True)
    if store.is_stack:
        pipes.show_to_containers()
    connections = []
    for worker in range(parallel):
        control_path = RUN / f"{store.group.name}.{purpose}.{worker // SESSIONS_MAX}"
        connections.append(
            ssh_command(store, server, f"ControlPath={control_path}", "ControlMaster=auto", "ControlPersist=1h")
        )
    # Open each shared connection once, before the workers use it.
    for command in connections[::SESSIONS_MAX]:
        programs.run([*command, "open"], OPEN_S, cwd="/")
    return Dsync(store.configs("dovecot")[0], connections)


def options_for_sync() -> list[str]:
    """Return the options for both ends of dsync. A site's lazy_expunge would keep each mail that gets a new UID."""
    return [*NO_SIZE_LIMITS, "-o", overrides.without_lazy_expunge()]


def run(words: Sequence[str], limit_s: float | None = LISTING_S) -> str:
    return output_of(_try(words, limit_s))


def _try(words: Sequence[str], limit_s: float | None = LISTING_S) -> programs.Result:
    environment = _lock_environment() if dovecot_commands.is_quick_doveadm(words) else {}
    return dovecot_commands.run(words, limit_s, environment=environment, holds_locks=True)


def _with_far_side(
    words: list[str], far: list[str], run_here: Callable[[list[str]], programs.Result]
) -> programs.Result:
    """Run dsync, which starts the command `far` itself. In a container it cannot, and gets pipes to that command."""
    if dovecot_commands.installation().server is None:
        return run_here([*words, *far])
    return pipes.run_through(far, lambda relay: run_here([*words, *relay]))


@cache
def _lock_environment() -> dict[str, str]:
    """Return the variables with which doveadm writes Dovecot's host name into its locks, as it does with -c.

    A merge can be killed while Dovecot keeps running. Dovecot soon removes the lock of a dead process, but waits
    two minutes for one that names another host.
    """
    printed = dovecot_commands.run([dovecot_commands.DOVECONF, "import_environment"], OPEN_S).check().stdout
    name = settings.lock_hostname(settings.parse(printed))
    if not name or "%" in name:  # Only Dovecot can expand a variable.
        return {}
    # Without the second variable, doveadm would look the name up in DNS.
    return {"DOVECOT_HOSTNAME": name, "DOVECOT_HOSTDOMAIN": socket.gethostname()}


def run_status(words: Sequence[str], closed: Collection[str] | None) -> str:
    """Run `doveadm mailbox status`, and return its table.

    That command cannot leave out a folder, so it fails if any folder cannot be opened. Such a failure is ignored for
    the folders in `closed`, or for all folders if `closed` is None. The command also exits with 0 if it cannot read the
    mailbox at all. That raises ProgramError, so that it is not taken for a mailbox without mail.
    """
    done = _try(words)
    has_empty_result = not done.code and not dovecot_commands.table_rows(done.stdout)
    if has_empty_result and "Error: " in done.stderr:
        raise ProgramError(_first_error(done))
    failed = closed_folders.named_by(done)
    if failed and (closed is None or failed.issubset(closed)):
        return done.stdout
    return output_of(done)


def folder_status(mailbox: Mailbox, fields: str) -> str:
    """Return the table of a live mailbox's folders, without those that cannot be opened."""
    status = [*dovecot_commands.quick_doveadm(mailbox.config), "-f", "tab", "mailbox", "status", "-u", mailbox.name]
    return run_status([*status, fields, *mailbox.user.folder_patterns()], None)


def _closed_for(*probes: Sequence[str]) -> frozenset[str]:
    """Run these commands, and return the names of the folders that they repeatedly cannot open."""
    closed_names: frozenset[str] = frozenset()
    for _ in range(PROBES):
        closed_names = frozenset(name for words in probes for name in closed_folders.named_by(_try(words)))
        if not closed_names:
            break
    return closed_names


def output_of(done: programs.Result) -> str:
    """Return what a program has printed, or raise its first error."""
    if not done.code:
        return done.stdout
    kind = ChangedMeanwhile if done.code == CHANGED_MEANWHILE else ProgramError
    raise kind(_first_error(done))


def _first_error(done: programs.Result) -> str:
    lines = done.stderr.strip().splitlines() or [f"{done.program} ended with {done.code}"]
    errors = [line for line in lines if "Warning: " not in line] or lines
    # Shorten a prefix such as "doveadm(ann)<123>: Error" to "doveadm".
    cause = re.sub(r"\(\S*\)(<\S*>)?: (Error|Fatal)", "", errors[0][: 4 * ERROR_CHARACTERS])
    return harmless(cause, ERROR_CHARACTERS)


def with_retries(tries: int, attempt: Callable[[], Outcome]) -> Outcome:
    """Call `attempt` up to `tries` times, until it raises no HamailError.

    Users keep changing their mail, which can make any one attempt fail.
    """
    for _ in range(tries - 1):
        with suppress(HamailError):
            return attempt()
    return attempt()


class UserSync:
    """One user's mail on both sides. `far` is the SSH command that reaches the far server's gate."""

    def __init__(self, config: str, far: list[str], name: str, user: User) -> None:
        self.config = config
        self.doveadm = dovecot_commands.quick_doveadm(config)
        self.far = far
        self.name = name
        self.user = user
        self.closed: frozenset[str] = frozenset()  # The names of the folders that all syncs and lists leave out.

    def leave_out_closed_here(self) -> None:
        """Reset `closed` to the folders that cannot be opened on the main site."""
        patterns = self.user.folder_patterns()
        status = [*self.doveadm, "mailbox", "status", "-u", self.name, "--", STATUS_FIELDS, *patterns]
        search = [*self.doveadm, "search", "-u", self.name, *closed_folders.NO_MAIL]
        self.closed = frozenset()
        self.leave_out(_closed_for(status, search))

    def leave_out_closed_there(self) -> frozenset[str]:
        """Add the folders that the far server cannot open to `closed`, and return them."""
        status = [*self.far, "status", "\n".join([self.name, *self.user.folder_patterns()])]
        search = [*self.far, "mails", "\n".join([self.name, *closed_folders.NO_MAIL])]
        closed = _closed_for(status, search, [*self.far, "folders", self.name])
        self.leave_out(closed)
        return closed

    def leave_out(self, names: Collection[str]) -> None:
        """Add these folders to `closed`.

        A search takes a name as a pattern. So the other folders that a name matches are added too, or they would seem
        to have lost their mail.
        """
        closed = set(names)
        patterns = sorted(name for name in names if "*" in name or "%" in name)
        if patterns:
            closed.update(run([*self.doveadm, "mailbox", "list", "-u", self.name, "--", *patterns]).splitlines())
        self.closed |= closed

    @property
    def _separator(self) -> str:
        return self.user.namespaces[0].get("separator", "/")

    def foreign_patterns(self) -> list[str]:
        """Return the patterns for the folders that are not the user's own, such as virtual and shared ones."""
        tops = [prefix.removesuffix(self._separator) for prefix in self.user.ignored]
        return [*filterfalse(self.user.owns, tops), *(f"{prefix}*" for prefix in self.user.ignored)]

    def search_own(self) -> list[str]:
        """Return the search for the user's own mail, without that of the closed folders.

        doveadm reports a mail in a virtual folder under its real folder's name, so only the search can leave it out.
        """
        return ["all", *closed_folders.search_without([*self.foreign_patterns(), *self.closed])]

    def sync(self, *options: str) -> None:
        """Run dsync for this user."""
        words = [*self.doveadm, *ONLY_MAILBOXES, *options_for_sync(), "sync", "-u", self.name, "-T", STALL_S]
        if self._can_lock_home():
            words += ["-l", LOCK_S]
        words += [*_namespaces(self.user), *self._exclusions(), *options]
        output_of(_with_far_side(words, [*self.far, MERGE, self.name], lambda command: _try(command, None)))

    def _exclusions(self) -> list[str]:
        return closed_folders.sync_without(self.closed, self._separator)

    def _can_lock_home(self) -> bool:
        """True if dsync can take its lock, which needs a home that the user can write to.

        That lock keeps out an administrator's own sync.
        """
        home = Path(self.user.home)
        with suppress(OSError, IndexError):
            return mail_places(self.user)[0].is_relative_to(home) and home.stat().st_uid == self.user.uid
        return False

    def fetch_folder(self, box: Mailbox, folder_guid: str, *options: str) -> None:
        """Copy a far folder into a mailbox that has a configuration of its own. The far side is only read."""
        # dsync fails without a place for the folder's attributes.
        attributes = dovecot_commands.as_options(overrides.with_attributes_in(f"{box.environment['HOME']}/attributes"))
        sync = ["sync", "-1", "-R", "-g", folder_guid, *options, "-f", "-T", STALL_S]
        words = dovecot_commands.doveadm(box.config, *ONLY_MAILBOXES, *attributes, *sync)
        words += [*_namespaces(box.user), *self._exclusions(), *overrides.options_without_user_database()]
        run_here = partial(dovecot_commands.run, limit_s=None, environment=box.environment)
        output_of(_with_far_side(words, [*self.far, MERGE, self.name], run_here))

    def our_mails(self) -> set[ListedMail]:
        words = [*self.doveadm, "-f", "tab", "fetch", "-u", self.name, "--", MAIL_FIELDS, *self.search_own()]
        return parse_mails(run(words), self.user)

    def their_mails(self) -> set[ListedMail]:
        """List the user's own mails on the far server."""
        table = run([*self.far, "mails", "\n".join([self.name, *self.search_own()])])
        return parse_mails(table, self.user, self.closed)


class Dsync:
    """A pool of SSH connections to the far server, over which users are synced.

    Any number of threads may call its methods, which raise HamailError. Each takes one of `connections`.
    """

    def __init__(self, config: str, connections: list[list[str]]) -> None:
        self._config = config
        self._free = queue.SimpleQueue[list[str]]()
        for command in connections:
            self._free.put(command)

    @contextmanager
    def user_sync(self, name: str, user: User) -> Iterator[UserSync]:
        command = self._free.get()
        try:
            yield UserSync(stand_in.config_for(self._config, name, user), command, name, user)
        finally:
            self._free.put(command)


def _namespaces(user: User) -> list[str]:
    """Return dsync's options for all of the user's namespaces. It would leave out one with a place of its own."""
    return [word for space in user.namespaces for word in ("-n", space.get("prefix", ""))]


def require_no_difference(differences: int) -> None:
    if differences:
        raise SidesDiffer(f"the two sides differ in {differences} of the mails, although dsync has succeeded")

"""Looks up one user without a password, and opens that user's inbox read-only.

Dovecot's programs get the master's configuration socket instead of the file. So they use the settings that sessions
use, even if the file has been edited since the last reload.
"""

import math
import os
import re
from collections import Counter
from collections.abc import Sequence
from enum import Enum, auto
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from hamail.ocf.codes import Failure, Outage
from hamail.ocf.commands import require_program, run
from hamail.ocf.trouble import Trouble
from hamail.ocf.unresponsive import find_overload
from hamail.services.base.mail_agent_helpers import ProgramRunner, cause_of_log_line
from hamail.services.base.new_complaints import ONLY_REFERS_TO_LOG
from hamail.services.base.outcomes import PARTIES_MIN
from hamail.services.dovecot.check_session import CheckSession, NoSession
from hamail.services.dovecot.diagnose import BUSY, EX_TEMPFAIL, UNKNOWN_USER, RunningDovecot, logged_errors
from hamail.services.dovecot.error_log import read_errors
from hamail.services.dovecot.mailbox_paths import INBOX, MAILBOXES, NO_SUCH_USER, expand_variables, path_templates
from hamail.services.dovecot.settings import ConfigBlock, password_files, read_settings
from hamail.services.dovecot_commands import DOVEADM
from hamail.system.patience import stretched_s
from hamail.system.programs import Result, read_head

ANSWER_S = 4.0  # The time limit for one lookup, or for opening one inbox.
HASH_TEST_S = 0.4  # Dovecot logs the result at once, but delays its reply to a wrong password.
LOG_WINDOW_S = 45  # How far back the log is searched for the reason of a failed lookup.
# With an empty mail_inbox_path, Dovecot 2.4 keeps the inbox of a Maildir in a subfolder.
MAILDIR_INBOX = tuple(f"{inbox}{part}" for inbox in ("", ".INBOX/", "INBOX/") for part in ("cur", "new"))
MAILDIR_MARKS = tuple(part for part in MAILDIR_INBOX if part.endswith("cur"))
MAILBOX_MARKS = (*MAILDIR_MARKS, "mailboxes", ".imap", ".subscriptions")  # One of these shows a mailbox.
# These folders and files grow with the number of mails. SMALL_BYTES stands for a few thousand mails.
GROWING = (*MAILDIR_INBOX, "mailboxes/INBOX/dbox-Mails", "storage/dovecot.map.index")
SMALL_BYTES = 256 * 1024
BAD_HASH = re.compile(r"Unknown scheme|not valid for scheme")
# Matches a logged error of the user or password database.
# It skips the errors of listings, of idle connections, and of clients' logins, whose lines have an IP address.
LOOKUP_ERROR = re.compile(
    r"(?i)^(?!.*(iterat|reconnecting|\([^()]*,[\da-f]*[.:][\da-f.:]+[,)]))"
    r".*Error: auth.*(passwd-file|sql|ldap|query|Invalid [ug]id)"
)
# The error messages that show each of these causes (keys of hamail.ocf.trouble.CAUSES).
CAUSES = {
    "permissions": re.compile(r"Permission denied|Operation not permitted"),
    "configuration": re.compile(
        r"(?i)syntax|column|access denied|authentication failed|scheme|passwd-file|[ug]id value"
    ),
}

# Matches the note on a memory limit that is too small for any session. That is no sign of a busy machine.
TINY_LIMIT = re.compile(r"\(vsz_limit is [0-5]?\d MB\)")


class Working(NamedTuple):
    """What is remembered of a user whose inbox has opened."""

    uid: str
    folder: str
    in_passdb: bool  # False for password databases that need the password for a lookup, such as PAM.


class Skipped(Enum):
    """Why a user's result shows neither success nor a fault."""

    NO_USER = auto()
    NO_MAILBOX = auto()  # The user exists, but has no mailbox here that says anything about other users.


class Vanished(Trouble):
    """A database no longer has a user."""


class Misplaced(Trouble):
    """A user's mail is not where Dovecot looks for it."""


class UserProbe:
    """Tries users of a running Dovecot one at a time: it looks each up, and opens the inbox."""

    def __init__(
        self, running: RunningDovecot, socket: str, imap: str, memory_limit: int, session: CheckSession
    ) -> None:
        """Prepare the checks of a running Dovecot.

        `imap` is the path of Dovecot's imap program, or "" if only POP3 is served.
        """
        self._running = running
        self._socket = socket
        self._imap = imap
        self._memory_limit = memory_limit
        self.session = session
        self.known: dict[str, Working] = {}  # The users whose inboxes have opened in earlier checks.
        self.slow: list[str] = []  # The users whose inbox once took too long to open.
        self.expected: Sequence[str] = ()  # Further names that the password database has to know.
        self.owners: Sequence[str] = ()  # The names that the paths of existing mailboxes show.
        self.users_with_errors: Sequence[str] = ()  # The users whose real sessions have just met errors.
        self.are_users_served = False  # True if a real user has just logged in.
        self.doubts_hashes = False  # True if logins have met stored passwords that do not fit their scheme.
        self.login_works = False  # True once the lookups for some user's login have worked.
        self.timeouts = 0  # How often the password database has not answered in time.

    @cached_property
    def config(self) -> ConfigBlock:
        return read_settings(ProgramRunner(ANSWER_S), self._running.config, "-n")

    def visit(self, user: str) -> Working | Trouble | Skipped:
        """Return how a user is served. Raises TimeoutError if the server is too busy to tell."""
        try:
            passdb = self._ask_passdb(user)
            if re.search(r"(?m)^\s*proxy\s*(:|$)", passdb.stdout):  # Another server has this user's mailbox.
                self.login_works = True
                return Skipped.NO_MAILBOX
            fields = self._ask_userdb(user)
            if fields is None or user == UNKNOWN_USER:
                return Skipped.NO_USER
            # With several password databases, another one may accept the user.
            if self.doubts_hashes and not passdb.code and len(password_files(self.config)) == 1:
                self._test_hash(user)
            self.login_works |= passdb.code != NO_SUCH_USER
            in_passdb = not passdb.code
            return self._open(user, fields, in_passdb)
        except Trouble as trouble:
            return trouble

    def doveadm(self, *words: str, seconds: float = 0) -> Result:
        """Run a command that opens no mailbox. The exit code is negative if it does not end in time."""
        program = require_program(DOVEADM)
        try:
            return run([program, "-c", self._socket, *words], seconds or ANSWER_S)
        except Failure:
            return Result(program, -1)

    def _as_client(self) -> tuple[str, ...]:
        # SQL queries often depend on the protocol, for which Dovecot 2.3 and 2.4 have different names.
        protocol = "imap" if self._imap else "pop3"
        return "-x", f"service={protocol}", "-x", f"protocol={protocol}"

    def _look_up(self, user: str, *command: str) -> Result:
        return self.doveadm(*command, *self._as_client(), user)

    def _test_hash(self, user: str) -> None:
        """Raise Trouble if no password can match the user's stored hash. A wrong password is enough to show that."""
        base = str(Path(self._socket).parent)
        before = read_errors(base)
        self.doveadm("auth", "test", *self._as_client(), user, os.urandom(8).hex(), seconds=HASH_TEST_S)
        # The difference leaves the errors that were logged during the test.
        for error in Counter(read_errors(base)) - Counter(before):
            if error.is_unusable_hash and error.is_about(user):
                raise _login_fault(user, f"{error.message}. Check the default password scheme", "configuration")

    def _ask_passdb(self, user: str) -> Result:
        done = self._look_up(user, "auth", "lookup")
        if done.code < 0:
            self.timeouts += 1
            errors = self._logged(LOOKUP_ERROR)
            text = f"no answer within {ANSWER_S:g} s"
            if errors:
                raise _login_fault(user, f"{text}: {errors[-1]}", "database")
            overload, load = find_overload(self._running.processes)
            if overload and self.are_users_served:
                raise TimeoutError
            raise _login_fault(user, ": ".join(filter(None, (text, load))), overload or "slow")
        if done.code == EX_TEMPFAIL:
            self._raise_logged_error(user, done)
        was_in_passdb = user in self.known and self.known[user].in_passdb
        if done.code == NO_SUCH_USER and (was_in_passdb or user in self.expected):
            self._raise_vanished(user, "password")
        return done

    def _ask_userdb(self, user: str) -> dict[str, str] | None:
        done = self._look_up(user, "user")
        if not done.code:
            return dict(re.findall(r"(?m)^(\S+)\t(.*)$", done.stdout))
        if done.code < 0:
            raise TimeoutError
        if done.code == NO_SUCH_USER:
            if user in self.known:
                self._raise_vanished(user, "user")
            return None
        self._raise_logged_error(user, done)
        if user in (*self.known, *self.owners):  # doveadm does not show why it refuses a uid or gid, but imap does.
            error = self._start_session(user, "", "userdb lookup:" in done.output, examine=False)
            if re.search(r"(?i)\b[ug]id\b", error):
                raise _mailbox_fault(user, error)
        return None

    def _logged(self, pattern: re.Pattern[str]) -> list[str]:
        return list(filter(pattern.search, logged_errors(self._socket, LOG_WINDOW_S)))

    def _raise_logged_error(self, user: str, done: Result) -> None:
        """Raise the logged reason for a failed lookup. Without one, the database may just not support lookups."""
        if "support credentials lookups" in done.output:
            errors = [line for line in self._logged(BAD_HASH) if user in line]
        else:
            errors = self._logged(LOOKUP_ERROR)
        if errors:
            raise _login_fault(user, errors[-1])

    def _raise_vanished(self, user: str, kind: str) -> None:
        """Raise Vanished, unless logins are limited to certain networks. A lookup comes from none, so it fails then."""
        files = list(filter(None, password_files(self.config)))
        texts = [f"{key}={value}" for _, key, value in self.config.all_settings()]
        texts += [read_head(Path(file)) for file in files]
        if not any(re.search(r"(?m)^(?!#).*allow_(real_)?nets\b", text) for text in texts):
            where = f" ({', '.join(files)})" if files else ""
            text = f"its {kind} database{where} does not return {user} or any other known user"
            raise Vanished.in_server("Dovecot", "configuration" if files else "database", text, Outage.LOGIN)

    def _open(self, user: str, fields: dict[str, str], in_passdb: bool) -> Working | Skipped:
        """Open the user's inbox, but only if it exists, because Dovecot would otherwise create it."""
        remembered = self.known.get(user)
        home = fields.get("home", "")
        templates = path_templates(fields | {"mail_location": fields.get("mail", "")})
        places = {template.what: expand_variables(template.path, user, home, {}) for template in templates}
        folder = places.get(MAILBOXES) or f"{home}/Maildir"
        actual = self._mail_elsewhere(user, folder, remembered) if MAILBOXES in places else ""
        if actual:
            text = f"the mail of {user} is in {actual}, but Dovecot now expects it in {folder}"
            raise Misplaced.in_server("Dovecot", "configuration", text, Outage.MAILBOX)
        # Dovecot has just tried to create the mailbox of such a user, so another attempt does no harm.
        was_not_created = user in self.users_with_errors and MAILBOXES in places and not os.path.lexists(folder)
        if not was_not_created and not (_is_mailbox(folder) and Path(places.get(INBOX, folder)).exists()):
            return Skipped.NO_MAILBOX
        # Opening an inbox may rebuild its index or rewrite an mbox file, and its user would have to wait. So for an
        # mbox, which has none of the growing files, and for a large or slow inbox, the session is only started.
        growing = [Path(folder, name) for name in GROWING]
        sizes = [path.stat().st_size for path in growing if path.exists()]
        is_small = bool(sizes) and sum(sizes) < SMALL_BYTES
        examine = (is_small or (was_not_created and INBOX not in places)) and user not in self.slow
        error = self._open_inbox(user, folder, "mail_path" in fields, examine=examine)
        if not error:
            return Working(fields.get("uid", ""), folder, in_passdb)
        if re.search(r"(?i)quota exceeded|OVERQUOTA", error):
            return Skipped.NO_MAILBOX
        if self._imap and f"{self._imap}: " in error:  # The program is on this node, not on the storage.
            raise _mailbox_fault(user, error)
        raise _mailbox_fault(user, error, same_uid=remembered is not None and remembered.uid == fields.get("uid"))

    def _mail_elsewhere(self, user: str, folder: str, remembered: Working | None) -> str:
        """Return the folder that has the user's mail if `folder` does not, or else ""."""
        if remembered and remembered.folder != folder and _is_mailbox(remembered.folder):
            is_maildir = any(Path(folder, mark).exists() for mark in MAILDIR_MARKS)
            created = is_maildir and 2 * _count_mails(folder) < _count_mails(remembered.folder)
            return remembered.folder if created or not _is_mailbox(folder) else ""
        return self._mailbox_with_similar_path(user, Path(folder))

    def _mailbox_with_similar_path(self, user: str, folder: Path) -> str:
        """Return a mailbox whose path differs from the missing `folder` only by what may be a typo, or ""."""
        from_the_top = (*reversed(folder.parents), folder)
        missing = next((path for path in from_the_top if not path.exists()), None)
        if missing is None or not missing.is_absolute():
            return ""
        if any(part.lower() in missing.name.lower() for part in user.split("@")):
            return ""  # A similar name would be that of another user.
        for namespace in self.config.walk("namespace"):
            if namespace.get("inbox") == "yes" and (namespace.get("location") or namespace.get("mail_path")):
                return ""  # The inbox has a location of its own.
        from difflib import get_close_matches

        siblings = {path.name.lower(): path for path in missing.parent.iterdir()}
        for name in get_close_matches(missing.name.lower(), siblings, cutoff=0.65):
            candidate = str(siblings[name] / folder.relative_to(missing))
            if _is_mailbox(candidate):
                return candidate
        return ""

    def _open_inbox(self, user: str, folder: str, is_2_4: bool, *, examine: bool) -> str:
        """Return why the inbox does not open, or "".

        An inbox that does not open in time is only slow, unless real sessions of several users meet errors too.
        """
        try:
            return self._start_session(user, folder, is_2_4, examine=examine)
        except TimeoutError as error:
            if not examine or isinstance(error, NoSession):
                raise
            if len(self.users_with_errors) < PARTIES_MIN or find_overload(self._running.processes)[0]:
                self.slow.append(user)
                raise
            return f"the inbox does not open within {ANSWER_S:g} s"

    def _start_session(self, user: str, folder: str, is_2_4: bool, *, examine: bool) -> str:
        """Return why the session or the inbox does not open, or "". This does not count as the user's last login."""
        # A session that only waits for another's lock gives up soon after the check has, so the next user can be tried.
        options = ["-c", self._socket, "-o", f"mail_max_lock_timeout={math.ceil(stretched_s(ANSWER_S)) + 1}s"]
        if not self._imap:
            words = ("status", "-u", user, "messages") if examine else ("list", "-u", user)
            command = [require_program(DOVEADM), *options, "mailbox", *words, "INBOX"]
            done = self.session.run(command, "", folder, ANSWER_S)
            return done.last_line if done.code else ""
        quiet = "last_login/dict=" if is_2_4 else "plugin/last_login_dict="
        limit = ["prlimit", f"--as={self._memory_limit}"] if self._memory_limit and Path(self._imap).exists() else []
        command = [*limit, self._imap, *options, "-o", quiet, "-u", user]
        done = self.session.run(command, "EXAMINE INBOX" if examine else 'LIST "" INBOX', folder, ANSWER_S)
        return _error_of_imap(done.stdout, self._imap, self._memory_limit)


def _is_mailbox(folder: str) -> bool:
    return folder.startswith("/") and any(Path(folder, mark).exists() for mark in MAILBOX_MARKS)


def _count_mails(maildir: str) -> int:
    return sum(1 for part in MAILDIR_INBOX for _ in Path(maildir, part).glob("*"))


def _login_fault(user: str, error: str, cause: str = "") -> Trouble:
    cause = cause or next((name for name, pattern in CAUSES.items() if pattern.search(error)), "database")
    detail = f"The lookup of {user} fails: {error}"
    return Trouble.in_server("Dovecot", cause, detail, Outage.LOGIN, effect="nobody can log in.")


def _mailbox_fault(user: str, error: str, same_uid: bool = False) -> Trouble:
    cause = "configuration" if TINY_LIMIT.search(error) else cause_of_log_line(error)
    if cause in BUSY:
        raise TimeoutError
    if CAUSES["permissions"].search(error):
        # If the same uid has opened this mailbox before, the permissions on the storage have changed for both nodes.
        cause = "temporary-failure" if same_uid else "permissions"
    if cause in ("", "milter"):
        cause = "configuration"
    return Trouble.in_server("Dovecot", cause, f"For {user}: {error}", Outage.MAILBOX, effect="no mailbox opens.")


def _error_of_imap(text: str, program: str, memory_limit: int) -> str:
    """Return the error in the output of Dovecot's imap program, or ""."""
    if re.search(r"(?m)^a (OK|NO \[INUSE)", text):
        return ""
    errors = re.findall(r"(?:Error|Fatal|Panic): (?!Raw backtrace)(.*)", text) or text.splitlines()
    errors = [error for error in errors if ONLY_REFERS_TO_LOG not in error] or errors
    last = errors[-1].strip()[:300] if errors else f"{program} ended without a reply"
    short = memory_limit and re.search(r"memory|failed to map|without a reply", last)
    return f"{last} (vsz_limit is {memory_limit >> 20} MB)" if short else last

"""Reads the logins of real users from Dovecot's log, and decides whether all users are shut out (ADR 63).

Only sessions with the right password count here. Refused logins are judged separately, in `base/regular_users.py`.
The regular expressions never match text that a client controls, because a client could otherwise fake an outage.
"""

import re
import time
import zlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

from msgspec import Struct, field

from hamail.ocf.codes import Failure, Outage
from hamail.ocf.notes import Note
from hamail.ocf.trouble import Trouble
from hamail.services.base import mail_log, outcomes
from hamail.services.base.mail_log import LogLine, Position, quote
from hamail.services.base.outcomes import Attempt
from hamail.services.base.regular_users import OUTAGE_KEPT_S, Refusal, RegularUsers
from hamail.services.dovecot.settings import ConfigBlock

KEYS = ("log_path", "info_log_path")  # The settings that name Dovecot's log files.
SYSLOG = "syslog"
# How many users `Memory.users` and `Memory.users_with_errors` hold.
USERS_KEPT = 50
USERS_WITH_ERRORS_KEPT = 3
# If Dovecot's processes have changed and the last check is older than this, Dovecot is taken to have been away from
# this node, rather than just restarted. The refused logins from before are then forgotten.
AWAY_S = 90.0
FAILURES_KEPT_S = 1800.0  # A failed session is forgotten after this time, unless all users are shut out.

# What precedes the program's name in a line of a log file.
_TIMESTAMP = re.compile(r".{0,40}?(?=\b[a-z][\w-]*(?:\(|: ))")
# For example, "imap-login: Login: user=<anna>, method=PLAIN, rip=192.0.2.1, ...".
_LOGIN_LINE = re.compile(
    r"(?:imap|pop3)-login: (?:Info: )?(?P<event>[^<]*): user=<(?P<user>[^>]*)>(?P<rest>.*)",
)
_LOGIN_WARNING = re.compile(r"(?:imap|pop3)-login: Warning: (?P<event>[^<]*) \(rip=(?P<address>[\da-f.:]+)\)$")
# A client that left without a login attempt, and not because of TLS.
_LEFT_WITHOUT_TRYING = re.compile(r"(?!.*(SSL|TLS)).*\(no auth attempts")
_OWN_CHECK = ", method=HAMAIL-CHECK,"  # The other nodes' checks of the ports name this method.
# For example, "imap(anna)<1234><AbCd>: Disconnected: Logged out".
_SESSION_LINE = re.compile(r"(?:imap|pop3)\((?P<user>[^)]+)\)(?:<(?P<pid>\d+)><[^>]*>)?: (?:Info: )?(?P<event>.*)")
_SESSION_ERROR = re.compile(r"(?:imap|pop3)(?:\([^)]*\)\S*)?: (?:Error|Fatal|Panic): ")
# The events with which a session has failed. Other errors may be harmless, and only start the users' check early.
_FAILED_END = re.compile(
    r"Fatal: |Panic: |Error: (Post-login|Timeout waiting for post-login) "
    r"|Disconnected: (Internal error|FETCH (read\(\) )?failed)"
)
_LOGGED_OUT = re.compile(r"(Disconnected: )?Logged out")


class Memory(Struct):
    """What is kept in a note from one reading of the log to the next."""

    settings_mark: str = ""  # It changes when Dovecot is restarted or reloaded.
    checked_s: float = 0.0  # The Unix time of the last reading.
    served_s: float = 0.0  # The Unix time of the last session that has worked.
    is_explained: bool = False  # True if the check of the users has found an outage since the log was last read.
    positions: dict[str, Position] = {}  # How far each log has been read.
    users: dict[str, str] = {}  # Each user whose session has worked, with its address.
    failures: list[Attempt] = []  # The sessions that have failed since the last one that worked.
    users_with_errors: list[str] = []  # The users whose latest sessions have logged an error.
    regulars: RegularUsers = field(default_factory=RegularUsers)  # The record of refused logins.


_MEMORY = Note(Memory)


class Sessions(NamedTuple):
    """The result of `check_sessions`."""

    troubles: list[Trouble]
    has_new_errors: bool  # True if a session has met an error, so that the check of the users should run now.
    users_with_errors: list[str]  # The users of those sessions.
    served_s: float  # The Unix time of the last session that has worked, or 0.
    completed_s: float  # When the last session began that the new lines show up to its logout, or 0.


class Event(NamedTuple):
    """What became of one session. `error` is "" if it has worked."""

    at_s: float
    user: str
    address: str = ""
    error: str = ""


class SessionReader:
    """Turns log lines into attempts to log in. It does no I/O, and updates `users` and `regulars`."""

    def __init__(self, users: dict[str, str], regulars: RegularUsers) -> None:
        self.has_errors = False
        self.completed_s = 0.0
        self.users_with_errors: list[str] = []
        self._users = users
        self._regulars = regulars
        self._error = ""  # The latest error line of any session.
        self._sessions: dict[str, Event] = {}  # What became of each session, by its pid or else a line's id.
        # For each user, the key of the latest session. It is needed for an early error, whose line has no pid.
        self._latest: dict[str, str] = {}

    def read(self, lines: Iterable[LogLine]) -> list[Attempt]:
        for number, line in enumerate(lines):
            start = _TIMESTAMP.match(line.text)
            self._read_line(line.at_s, line.text[start.end() :] if start else line.text, f"{line.at_s} {number}")
        attempts = [self._attempt(session, event) for session, event in self._sessions.items()]
        for user in list(self._users)[:-USERS_KEPT]:
            del self._users[user]
        return attempts

    def _read_line(self, at_s: float, text: str, line_id: str) -> None:
        if _SESSION_ERROR.match(text):
            self.has_errors = True
            self._error = text
        if match := _SESSION_LINE.match(text):
            if _SESSION_ERROR.match(text) and match["user"] not in self.users_with_errors:
                self.users_with_errors.append(match["user"])
            if _FAILED_END.match(match["event"]):
                session = match["pid"] or self._latest.pop(match["user"], line_id)
                self._sessions[session] = Event(at_s, match["user"], error=self._error or match["event"])
            elif _LOGGED_OUT.match(match["event"]) and match["pid"] in self._sessions:
                self.completed_s = max(self.completed_s, self._sessions[match["pid"]].at_s)
        elif match := _LOGIN_LINE.match(text):
            self._read_login(at_s, match, line_id)
        elif match := _LOGIN_WARNING.match(text):
            self._regulars.refused(match["address"], Refusal(at_s, quote(match["event"])))

    def _read_login(self, at_s: float, match: re.Match[str], line_id: str) -> None:
        """Record a line of a login process as a new session, an internal failure or a refused login."""
        event, user, rest = match.group("event", "user", "rest")
        addresses = re.findall(r", rip=([\da-f.:]+),", rest)
        address = addresses[-1] if addresses else ""
        self.has_errors |= bool(re.search(r"(internal|temporary)[ _]failure", event))
        if event in ("Login", "Logged in"):
            # mpid is the pid of the session's process, which its later lines name. rip, above, is the client's
            # address.
            self._latest[user] = "".join(re.findall(r", mpid=(\d+)", rest)) or line_id
            self._sessions.setdefault(self._latest[user], Event(at_s, user, address))
            self._regulars.served(user, address)
        elif re.search(r"internal[ _]failure", event):
            self._sessions[line_id] = Event(at_s, user, address, self._error or event)
        elif not _LEFT_WITHOUT_TRYING.match(event) and not rest.startswith(_OWN_CHECK):
            method = re.match(r", method=[\w-]+", rest)
            self._regulars.refused(address, Refusal(at_s, quote(event + (method[0] if method else ""))), user)

    def _attempt(self, session: str, event: Event) -> Attempt:
        """Turn a session's result into an attempt, and remember a user who has got in.

        Only a user who has got in before counts, because others may be blocked on purpose.
        """
        if not event.error:
            self._users.pop(event.user, None)
            self._users[event.user] = event.address
            return Attempt(event.at_s)
        return Attempt(event.at_s, quote(event.error), event.user if event.user in self._users else "", session)


def checksum_of_settings(config: ConfigBlock) -> str:
    return f"{zlib.crc32(ascii(list(config.all_settings())).encode()):08x}"


def check_sessions(
    note: str, unit: str, logs: Sequence[str], settings_mark: str, checksum: str, *, has_trial_failed: bool = False
) -> Sessions:
    """Read the new lines of these logs. A start or a reload changes `settings_mark`.

    The earlier failures end with new settings, or after Dovecot was away. A mere restart shows nothing.
    """
    memory = _load(note)
    was_away = settings_mark != memory.settings_mark and time.time() - memory.checked_s > AWAY_S
    if was_away:
        memory.regulars.refusals.clear()
    memory.settings_mark = settings_mark
    memory.checked_s = time.time()
    memory.regulars.begin_check(checksum)
    reader = SessionReader(memory.users, memory.regulars)
    attempts = reader.read(line for log in logs for line in _new_lines(memory, unit, log))
    if was_away or memory.regulars.have_settings_just_changed:
        memory.failures = []
    memory.served_s = max([memory.served_s, *(attempt.at_s for attempt in attempts if not attempt.error)])
    failures = outcomes.failures_since_success([*memory.failures, *attempts])
    if memory.is_explained:
        memory.is_explained = False
        memory.regulars.refusals.clear()
        failures = []
    if any(not attempt.error for attempt in attempts):  # Users who failed earlier have problems of their own.
        for failure in memory.failures:
            memory.users.pop(failure.party, None)
    kept_s = OUTAGE_KEPT_S if _are_all_shut_out(memory) else FAILURES_KEPT_S  # Users soon give up trying.
    memory.failures = [failure for failure in failures if time.time() - failure.at_s < kept_s]
    if attempts or reader.has_errors:
        earlier = [user for user in memory.users_with_errors if user not in reader.users_with_errors]
        with_errors = [*earlier, *reader.users_with_errors] if reader.users_with_errors else []
        memory.users_with_errors = with_errors[-USERS_WITH_ERRORS_KEPT:]
    _MEMORY.write(note, memory)
    troubles = _judge(memory, has_trial_failed)
    return Sessions(troubles, reader.has_errors, memory.users_with_errors, memory.served_s, reader.completed_s)


def note_explained(note: str) -> None:
    """Record that the check of the users has found the outage, so that the failures in the log are dropped.

    That check will show the end of the outage. The log would show that only when a user logs in.
    """
    memory = _load(note)
    memory.is_explained = True
    _MEMORY.write(note, memory)


def _load(note: str) -> Memory:
    return _MEMORY.read(note) or Memory()


def _new_lines(memory: Memory, unit: str, log: str) -> list[LogLine]:
    position = memory.positions.get(log, Position(time.time()))
    lines: list[LogLine] = []
    with suppress(Failure, OSError):  # Without the log, the check of the users still runs.
        if log.startswith("/") and not log.startswith("/dev/"):
            lines, position = mail_log.read_file(log, position)
        elif unit:
            lines, position = mail_log.read_journal(unit, position)
    memory.positions[log] = position
    return lines


def _are_all_shut_out(memory: Memory) -> bool:
    return outcomes.is_broken(memory.failures, parties_min=outcomes.parties_needed(len(memory.users)))


def _judge(memory: Memory, has_trial_failed: bool) -> list[Trouble]:
    if _are_all_shut_out(memory):
        return [Trouble.in_server("Dovecot", "temporary-failure", memory.failures[-1].error, Outage.LOGIN)]
    if finding := memory.regulars.judge(time.time(), has_trial_failed=has_trial_failed):
        return [
            Trouble.in_server("Dovecot", "temporary-failure", finding.text, Outage.LOGIN if finding.is_outage else None)
        ]
    return []

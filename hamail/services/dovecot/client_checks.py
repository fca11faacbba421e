"""Decides which checks of Dovecot's service to clients are due, and runs them.

The agent server keeps this module loaded. To save memory, the rare checks are imported only when they are due.

The checks keep their state in "notes", which are small files that last from one monitor to the next. A check runs again
when its "occasion" changes, which is a text made of Dovecot's config processes and the current period of time.
"""

import re
import time
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from hamail.ocf.codes import Failure, Outage
from hamail.ocf.notes import Note
from hamail.ocf.saved_state import delete_note, fingerprint, read_note, write_note
from hamail.ocf.trouble import Trouble, decode, encode
from hamail.ocf.unresponsive import find_overload
from hamail.services.base.mail_agent_helpers import CRASH_LOG_WINDOW_S, ProgramRunner, cause_in_log
from hamail.services.dovecot import pam, remote_clients, sessions, settings
from hamail.services.dovecot.check_session import CheckSession
from hamail.services.dovecot.diagnose import BUSY, CheckResult, RunningDovecot, logged_errors
from hamail.services.dovecot.error_log import LoggedError, read_errors
from hamail.services.dovecot.login import Account, ServerFault, logged_in
from hamail.services.dovecot.pam import PamUse
from hamail.services.dovecot.settings import Listener
from hamail.services.dovecot.user_check import MEMORY, check_users, report_hang
from hamail.services.dovecot.user_probe import UserProbe, Working
from hamail.system.mail_client import MailSession, NoAnswer, NoAnswerKind, expect_220
from hamail.system.patience import stretched_s
from hamail.system.processes import boottime_s
from hamail.system.timed_probe import ProbeFailed, ProbeHung, run_with_deadline

ANSWER_S = 2.0  # How long Dovecot may take to answer on a port.
USER_CHECK_S = 14.0  # The time limit of one check of TLS or of the users.
USERS_EVERY_S = 60.0
SERVED_S = 20.0  # Users count as served for this long after a real login.
TLS_EVERY_S = 600.0
OUTAGE_KEPT_S = 90.0  # An outage is still reported for this long while later checks have no clear result.
ROUND_TRIP_EVERY_S = 300.0
ROUND_TRIP_STEP_S = 8.0
SESSION_PROGRAMS = ("imap", "pop3")


class LoadedSettings(Struct, frozen=True):
    """What the checks need of the settings that Dovecot has loaded. The names are the keys of a note."""

    pids: list[int]  # The config processes. Each start or reload starts a new one.
    listeners: list[Listener]
    sieve: list[Listener]
    memory: int  # The memory limit of imap processes in bytes, or 0.
    closed: str  # The settings that shut out clients on other machines, as text for a message, or "".
    pam: PamUse
    logs: list[str]  # The log files, or "syslog".
    checksum: str  # A checksum of all settings. Unlike `pids`, it stays the same after a reload without changes.

    @property
    def protocols(self) -> set[str]:
        return {listener.protocol for listener in self.listeners}


_LOADED = Note(LoadedSettings)
_OUTAGES = Note(tuple[float, str, str])  # When they were found, the checksum of the settings, and the encoded troubles.


class FailedStep(Enum):
    """How the monitor's own greeting, or the test account's login after it, has just failed."""

    NONE = auto()
    GREETING = auto()
    LOGIN_REFUSED = auto()  # The login has raised a Trouble, as for a refused password.
    LOGIN_BROKEN = auto()  # It has met an error of the server, a closed connection or a short timeout.
    LOGIN_HUNG = auto()  # It has waited in vain, for longer than any penalty.


class ClientChecks(NamedTuple):
    """The checks of whether clients of a running Dovecot are served: TLS, logins, mailboxes, LMTP and Sieve."""

    running: RunningDovecot
    base: str  # Dovecot's base_dir.
    libexec: str  # The folder of Dovecot's programs.
    unit: str  # The systemd unit, or "".
    note: str  # The prefix of the notes in which the checks keep their state.
    test_account: str  # The agent's parameter probe_user, or "".
    error: NoAnswer | None  # The error of a greeting or login that has just failed. It makes all checks due.
    failed_step: FailedStep
    session: CheckSession  # It runs the programs that open a mailbox.

    @property
    def socket(self) -> str:
        return f"{self.base}/config"

    def run(self, seconds: float) -> list[Trouble]:
        """Run the checks that are due, and return the troubles that they find."""
        end_s = boottime_s() + stretched_s(seconds)
        if not Path(self.socket).is_socket():
            return []
        loaded = self._loaded_settings()
        if loaded is None:
            return []
        errors = read_errors(self.base)
        period = f"{boottime_s() // TLS_EVERY_S}"
        troubles = self._if_due("tls", loaded, period, partial(self._tls, loaded), seconds)
        # The log counts even without a listener that this node can check, as behind a proxy.
        note = f"{self.note}.sessions"
        was_refused = self.failed_step is FailedStep.LOGIN_REFUSED
        real_sessions = sessions.check_sessions(
            note, self.unit, loaded.logs, str(loaded.pids), loaded.checksum, has_trial_failed=was_refused
        )
        if loaded.protocols.intersection(SESSION_PROGRAMS):
            # The note "served" shows that the check of the users has passed. Deleting it makes that check due.
            if real_sessions.has_new_errors:
                delete_note(f"{self.note}.served")
            period = f"{boottime_s() // USERS_EVERY_S} {self._mark_of_password_files()}"
            check_users = partial(self._users, loaded, errors, real_sessions)
            user_troubles = self._if_due("served", loaded, period, check_users, end_s - boottime_s())
            # If that check has found the outage, it will also show its end, so the failures in the log are dropped.
            if any(trouble.outage for trouble in user_troubles):
                sessions.note_explained(note)
            troubles += user_troubles
        troubles += real_sessions.troubles
        if loaded.protocols.intersection(SESSION_PROGRAMS):
            troubles += troubles_of(partial(report_hang, self.session, f"{self.note}.users"))
        with suppress(Failure, OSError):
            troubles += troubles_of(partial(self._check_remote_clients, loaded))
        troubles += troubles_of(partial(self._check_lmtp, loaded.listeners, errors))
        troubles += troubles_of(partial(self._check_sieve, loaded.sieve))
        return troubles

    def _check_remote_clients(self, loaded: LoadedSettings) -> None:
        remote_clients.check_remote_clients(self.running, self.socket, f"{self.note}.remote", loaded.closed)

    def _loaded_settings(self) -> LoadedSettings | None:
        """Return the settings as of the last start or reload, or the earlier ones if they cannot be read now."""
        note = f"{self.note}.loaded"
        pids = [process.pid for process in self.running.processes if Path(process.exe()).name == "config"]
        last_loaded = _LOADED.read(note)
        if last_loaded is not None and last_loaded.pids == pids:
            return last_loaded
        ask = ProgramRunner(2 * ANSWER_S)
        keys = ("default_vsz_limit", *settings.LISTENER_KEYS, *remote_clients.KEYS, *sessions.KEYS)
        try:
            config = settings.read_settings(ask, self.running.config, *keys)
            if ask.last.code:
                return last_loaded
            non_default = settings.read_settings(ask, self.running.config, "-n")
            loaded = LoadedSettings(
                pids=pids,
                listeners=list(settings.checkable_listeners(config)),
                sieve=list(settings.sieve_listeners(config)),
                memory=_imap_memory_limit(config),
                closed=remote_clients.why_closed_to_remote_clients(config),
                pam=pam.pam_use(non_default),
                logs=list(dict.fromkeys(filter(None, map(config.get, sessions.KEYS)))) or [sessions.SYSLOG],
                checksum=sessions.checksum_of_settings(non_default),
            )
        except Failure:
            return last_loaded
        _LOADED.write(note, loaded)
        return loaded

    def _if_due(
        self, name: str, loaded: LoadedSettings, period: str, check: Callable[[], CheckResult], seconds: float
    ) -> list[Trouble]:
        """Run a check, unless it has passed with the same settings in the same period.

        An inconclusive check does not end an outage that was found a moment ago.
        """
        note = f"{self.note}.{name}"
        occasion = f"{loaded.pids} {period}"
        if not self.error and read_note(note) == occasion:
            return []

        def check_and_note() -> None:
            if check() is CheckResult.PASSED:
                write_note(note, occasion)

        delete_note(note)
        troubles = troubles_within(min(USER_CHECK_S, seconds), check_and_note)
        settings_mark = loaded.checksum  # A restart does not change it, and so does not end an outage.
        if not troubles and not read_note(note):
            return _recent_outages(f"{note}.last", settings_mark)
        outages = [trouble for trouble in troubles if trouble.outage]
        _OUTAGES.write(f"{note}.last", (boottime_s(), settings_mark, encode(outages)))
        return troubles

    def _mark_of_password_files(self) -> str:
        saved = MEMORY.read(f"{self.note}.users")
        files = [file for file in map(Path, ("/etc/passwd", *(saved.files if saved else ()))) if file.exists()]
        # Dovecot notices a change to a password file up to a second late, so a check that soon has to be repeated.
        return f"{fingerprint(*files)} {[time.time() - file.stat().st_ctime < 2 for file in files]}"

    def _tls(self, loaded: LoadedSettings) -> CheckResult:
        from hamail.services.dovecot.tls_check import check_tls

        return check_tls(loaded.listeners, self.socket)

    def _users(
        self, loaded: LoadedSettings, errors: list[LoggedError], real_sessions: sessions.Sessions
    ) -> CheckResult:
        imap = f"{self.libexec}/imap" if "imap" in loaded.protocols else ""
        probe = UserProbe(self.running, self.socket, imap, loaded.memory, self.session)
        probe.users_with_errors = real_sessions.users_with_errors
        probe.are_users_served = time.time() - real_sessions.served_s < SERVED_S
        error = self.error
        probe.doubts_hashes = self._hashes_are_in_doubt(errors)
        if missing := next(pam.missing_modules(loaded.pam), None):
            raise Trouble.in_server("Dovecot", missing.cause, missing.reason, missing.outage)
        result = check_users(probe, f"{self.note}.users", self.test_account, USER_CHECK_S)
        is_server_error = error and (isinstance(error, ServerFault) or error.kind is NoAnswerKind.BROKEN)
        if self.failed_step is not FailedStep.GREETING and is_server_error:
            lines = logged_errors(self.socket, CRASH_LOG_WINDOW_S)
            # If the account's own data is fine, the fault is in a step that all logins share.
            if lines and not _shows_busy_server(lines) and isinstance(probe.visit(self.test_account), Working):
                raise Trouble.in_server(
                    "Dovecot", "configuration", lines[-1], Outage.LOGIN, effect="nobody can log in:"
                )
        # Dovecot logs a login as soon as the password is right, so only a logout shows that a session has worked.
        if self.failed_step is FailedStep.LOGIN_HUNG and time.time() - real_sessions.completed_s >= SERVED_S:
            self._report_hanging_logins(probe)
        return result

    def _report_hanging_logins(self, probe: UserProbe) -> None:
        """Raise Trouble, unless the test account's own data or a limit on the number of clients may be the cause."""
        lines = logged_errors(self.socket, CRASH_LOG_WINDOW_S)
        if _shows_busy_server(lines) or not isinstance(probe.visit(self.test_account), Working):
            return
        overload, load = find_overload(self.running.processes)
        hang = f"the login of {self.test_account} hangs, although its mailbox opens ({self.error})"
        text = "; ".join(filter(None, (hang, load, *lines[-1:])))
        raise Trouble.in_server("Dovecot", overload or "slow", text, Outage.LOGIN, effect="nobody can log in:")

    def _hashes_are_in_doubt(self, errors: list[LoggedError]) -> bool:
        """Return True if a login has met an unusable hash since the last check, and nobody is logged in.

        That alone is no fault, because strangers also try locked accounts. While the fault lasts, the test of the
        hashes logs new errors, and so it is repeated.
        """
        note = f"{self.note}.hashes"
        unusable = [error for error in errors if error.is_unusable_hash]
        if not unusable:
            return False
        mark = f"{len(unusable)} {unusable[-1].at_s}"
        if read_note(note) == mark:
            return False
        write_note(note, mark)
        return not any(Path(process.exe()).name in SESSION_PROGRAMS for process in self.running.processes)

    def _check_lmtp(self, listeners: list[Listener], errors: list[LoggedError]) -> None:
        """Raise Trouble if an LMTP process has died and LMTP does not greet now.

        This is only a warning, because Postfix may deliver mail in another way.
        """
        deaths = [error for error in errors if error.program == "lmtp" and error.level == "fatal"]
        lmtp = [listener for listener in listeners if listener.protocol == "lmtp"]
        listener = next(filter(Listener.is_reachable, lmtp), None)
        note = f"{self.note}.lmtp"
        mark = str(deaths[-1:])
        if not (deaths and listener) or read_note(note) == mark:
            return
        try:
            with MailSession(listener.endpoint, ANSWER_S, proxy=listener.proxy, tls=listener.tls) as talk:
                expect_220(talk)
                talk.quit("QUIT")
        except NoAnswer:
            logged = deaths[-1].message
            cause = "busy" if _shows_busy_server([logged]) else "configuration"
            text = f"it accepts no mail by LMTP at {listener.endpoint}: {logged}"
            raise Trouble.in_server("Dovecot", cause, text) from None
        write_note(note, mark)  # Each greeting is logged, so the next one waits for a new error.

    def _check_sieve(self, listeners: list[Listener]) -> None:
        listener = next(filter(Listener.is_reachable, listeners), None)
        if listener is None:
            return
        try:
            with MailSession(listener.endpoint, ANSWER_S, proxy=listener.proxy, tls=listener.tls) as talk:
                while not talk.read_line().startswith("OK"):
                    pass
                talk.quit("LOGOUT")
        except NoAnswer as error:
            logged = [line for line in logged_errors(self.socket, CRASH_LOG_WINDOW_S) if "managesieve" in line]
            if not logged and (error.kind is NoAnswerKind.UNASKED or find_overload(self.running.processes)[0]):
                return
            cause = "busy" if _shows_busy_server(logged) else "configuration"
            text = f"users cannot edit their filters by ManageSieve: {logged[-1] if logged else error}"
            raise Trouble.in_server("Dovecot", cause, text) from None


def _shows_busy_server(lines: list[str]) -> bool:
    cause, _ = cause_in_log(lines)
    return cause in BUSY


def _recent_outages(note: str, settings_mark: str) -> list[Trouble]:
    """Return the outages of the last check with a clear result, if that was a moment ago and had the same settings."""
    saved = _OUTAGES.read(note)
    if not saved:
        return []
    found_s, mark, outages = saved
    is_recent = 0 <= boottime_s() - found_s < OUTAGE_KEPT_S
    return decode(outages) if is_recent and mark == settings_mark else []


def _imap_memory_limit(config: settings.ConfigBlock) -> int:
    """Return the vsz_limit of imap processes in bytes, or 0 if there is none."""
    own = [service.get("vsz_limit") for service in config.child_blocks("service") if service.name == "imap"]
    for value in (*own, config.get("default_vsz_limit")):
        if not value.startswith(("$", "18446744073709551615")):  # These values stand for the default.
            size = re.fullmatch(r"(\d+) ?([BKMGT]?)\w*", value.upper())
            if size is None:
                return 0
            number, unit = size.groups()
            unit_bytes: int = 1024 ** "BKMGT".index(unit or "B")
            return int(number) * unit_bytes
    return 0


class RoundTripProgress(Struct, frozen=True):
    """The state of the test mails. The names are the keys of a note."""

    occasion: str  # The epoch and the address, a change of which discards the state.
    due_s: float = 0  # When the next step is due.
    failures: int = 0  # The number of test mails in a row that have failed.
    sent: tuple[str, float] | None = None  # The Message-ID of the mail that is on its way, and when it was sent.
    trouble: str = "[]"  # The last failure, encoded.


_ROUND_TRIP = Note(RoundTripProgress)


def advance_round_trip(
    note: str, epoch: int | None, address: str, account: Callable[[], Account], seconds: float
) -> None:
    """Send a test mail or look for it, if that is due. Raise Trouble if the last two have failed."""
    occasion = f"{epoch} {address}"

    # The step runs in a child process, so each change goes through the note.
    def load() -> RoundTripProgress:
        saved = _ROUND_TRIP.read(note)
        return saved if saved and saved.occasion == occasion else RoundTripProgress(occasion)

    def save(**changes: object) -> None:
        _ROUND_TRIP.write(note, replace(load(), **changes))

    def step() -> None:
        from hamail.services.dovecot.round_trip import RoundTrip

        login = account()
        sent = load().sent
        began_s = time.time()
        trip = RoundTrip(address, login.listener.protocol, lambda: logged_in(*login))
        if not sent:
            save(due_s=boottime_s() + ROUND_TRIP_EVERY_S)  # If sending hangs, it is not repeated at once.
            save(sent=(trip.send(), began_s), due_s=0)
        elif trip.has_arrived(*sent):
            save(sent=None, failures=0, due_s=boottime_s() + ROUND_TRIP_EVERY_S)

    if boottime_s() >= load().due_s:
        troubles = troubles_within(min(ROUND_TRIP_STEP_S, seconds), step)
        if troubles:
            save(sent=None, due_s=0, failures=load().failures + 1, trouble=encode(troubles))
    progress = load()
    if progress.failures > 1:
        raise decode(progress.trouble)[0]


def troubles_of(check: Callable[[], object]) -> list[Trouble]:
    """Run a check, and return the Trouble that it raises as a list, which is empty if it passes."""
    try:
        check()
    except Trouble as trouble:
        return [trouble]
    return []


def troubles_within(seconds: float, check: Callable[[], object]) -> list[Trouble]:
    """Run a check in a child process, because storage may hang. A check that fails or hangs has found nothing."""
    with suppress(ProbeFailed, ProbeHung):
        return decode(run_with_deadline(lambda: encode(troubles_of(check)), seconds))
    return []

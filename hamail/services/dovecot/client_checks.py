"""Decides which checks of Dovecot's service to clients are due, and runs them.

Every deep monitor imports this module again, so it imports the larger checks only when they are due.
"""

import json
import re
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from hamail.ocf.codes import Failure, Outage
from hamail.ocf.saved_state import delete_note, fingerprint, read_note, write_note
from hamail.ocf.trouble import Trouble, decode, encode
from hamail.ocf.unresponsive import find_overload
from hamail.services.base.mail_agent_helpers import CRASH_LOG_WINDOW_S, ProgramRunner, cause_in_log
from hamail.services.dovecot import pam, real_logins, settings
from hamail.services.dovecot.diagnose import BUSY, RunningDovecot, logged_errors
from hamail.services.dovecot.error_log import LoggedError, read_errors
from hamail.services.dovecot.login import Account, ServerFault, logged_in
from hamail.services.dovecot.settings import Listener
from hamail.services.dovecot.troubles import troubles_of, troubles_within
from hamail.system.mail_client import MailSession, NoAnswer, NoAnswerKind, expect_220
from hamail.system.processes import boottime_s

ANSWER_S = 2.0
USER_CHECK_S = 14.0
USERS_EVERY_S = 60.0
TLS_EVERY_S = 600.0
OUTAGE_KEPT_S = 90.0
ROUND_TRIP_EVERY_S = 300.0
ROUND_TRIP_STEP_S = 8.0


class ClientChecks(NamedTuple):
    running: RunningDovecot
    base: str
    libexec: str
    note: str
    test_account: str
    error: NoAnswer | None  # The error of a greeting or login that has just failed. It makes all checks due.
    greeted: bool

    @property
    def socket(self) -> str:
        return f"{self.base}/config"

    def run(self, seconds: float) -> list[Trouble]:
        end_s = boottime_s() + seconds
        if not Path(self.socket).is_socket() or not (loaded := self._loaded_settings()):
            return []
        errors = read_errors(self.base)
        occasion = f"{loaded['pids']} {boottime_s() // TLS_EVERY_S}"
        found = self._if_due("tls", occasion, partial(self._tls, loaded), seconds)
        if any(protocol in {"imap", "pop3"} for protocol, *_ in loaded["listeners"]):
            occasion = f"{loaded['pids']} {boottime_s() // USERS_EVERY_S} {self._mark_of_password_files()}"
            found += self._if_due("served", occasion, partial(self._users, loaded, errors), end_s - boottime_s())
        with suppress(Failure, OSError):
            found += troubles_of(partial(real_logins.check_sessions_start, self.base, f"{self.note}.refused", errors))
            remote = (self.running, self.socket, f"{self.note}.remote", loaded["closed"])
            found += troubles_of(partial(real_logins.check_remote_clients, *remote))
        found += troubles_of(partial(self._check_lmtp, [Listener(*one) for one in loaded["listeners"]], errors))
        return found + troubles_of(partial(self._check_sieve, [Listener(*one) for one in loaded["sieve"]]))

    def _loaded_settings(self) -> dict[str, Any]:
        """Return the settings as of the last start or reload, each of which starts a new config process."""
        pids = [one.pid for one in self.running.processes if Path(one.exe()).name == "config"]
        loaded: dict[str, Any] = json.loads(read_note(f"{self.note}.loaded") or "{}")
        if loaded.get("pids") != pids:
            with suppress(Failure):
                ask = ProgramRunner(2 * ANSWER_S)
                keys = (*settings.LISTENER_KEYS, *real_logins.KEYS)
                config = settings.read_settings(ask, self.running.config, "default_vsz_limit", *keys)
                if not ask.last.code:
                    loaded = {"pids": pids, "listeners": settings.checkable_listeners(config)}
                    loaded |= {"sieve": settings.sieve_listeners(config), "memory": _imap_memory_limit(config)}
                    loaded["closed"] = real_logins.why_closed_to_remote_clients(config)
                    loaded["pam"] = pam.pam_use(settings.read_settings(ask, self.running.config, "-n"))
                    write_note(f"{self.note}.loaded", json.dumps(loaded))
        return loaded

    def _if_due(self, name: str, occasion: str, check: Callable[[], bool], seconds: float) -> list[Trouble]:
        """Run a check, unless it has passed on the same occasion.

        A check without a clear result returns False. That does not end an outage that was found a moment ago.
        """
        note = f"{self.note}.{name}"
        if not self.error and read_note(note) == occasion:
            return []
        delete_note(note)
        found = troubles_within(min(USER_CHECK_S, seconds), lambda: write_note(note, occasion) if check() else None)
        settings_mark = occasion.partition("]")[0]  # An occasion begins with the list of config processes.
        if found or read_note(note):
            write_note(
                f"{note}.last", json.dumps([boottime_s(), settings_mark, encode([t for t in found if t.outage])])
            )
            return found
        found_s, mark, outages = json.loads(read_note(f"{note}.last") or '[0, "", "[]"]')
        return decode(outages) if mark == settings_mark and 0 <= boottime_s() - found_s < OUTAGE_KEPT_S else []

    def _mark_of_password_files(self) -> str:
        saved = json.loads(read_note(f"{self.note}.users") or "{}")
        files = [file for file in map(Path, ("/etc/passwd", *saved.get("files", ()))) if file.exists()]
        # Dovecot notices a change to a password file up to a second late, so a check that soon has to be repeated.
        return f"{fingerprint(*files)} {[time.time() - file.stat().st_ctime < 2 for file in files]}"

    def _tls(self, loaded: dict[str, Any]) -> bool:
        from hamail.services.dovecot.tls_check import check_tls

        return check_tls([Listener(*one) for one in loaded["listeners"]], self.socket)

    def _users(self, loaded: dict[str, Any], errors: list[LoggedError]) -> bool:
        from hamail.services.dovecot.user_check import check_users
        from hamail.services.dovecot.user_probe import UserProbe, Working

        imap = f"{self.libexec}/imap" if any(protocol == "imap" for protocol, *_ in loaded["listeners"]) else ""
        probe = UserProbe(self.running, self.socket, imap, loaded["memory"])
        error = self.error
        probe.doubts_hashes = self._hashes_are_in_doubt(errors)
        for missing in pam.missing_modules(pam.PamUse(*loaded["pam"])):
            raise Trouble.in_server("Dovecot", missing.cause, missing.reason, missing.outage)
        served = check_users(probe, f"{self.note}.users", self.test_account, USER_CHECK_S)
        if self.greeted and error and (isinstance(error, ServerFault) or error.kind is NoAnswerKind.BROKEN):
            lines = logged_errors(self.socket, CRASH_LOG_WINDOW_S)
            # If the account's own data is fine, the fault is in a step that all logins share.
            if lines and cause_in_log(lines)[0] not in BUSY and isinstance(probe.visit(self.test_account), Working):
                raise Trouble.in_server(
                    "Dovecot", "configuration", lines[-1], Outage.LOGIN, effect="nobody can log in:"
                )
        return served

    def _hashes_are_in_doubt(self, errors: list[LoggedError]) -> bool:
        """Return True if a login has met an unusable hash since the last check, and nobody is logged in.

        That alone is no fault, because strangers also try locked accounts. While the fault lasts, the test of the
        hashes logs new errors, and so it is repeated.
        """
        note = f"{self.note}.hashes"
        times = [str(one.at_s) for one in errors if one.is_unusable_hash]
        if not times or read_note(note) == (mark := f"{len(times)} {times[-1]}"):
            return False
        write_note(note, mark)
        return not any(Path(one.exe()).name in {"imap", "pop3"} for one in self.running.processes)

    def _check_lmtp(self, listeners: list[Listener], errors: list[LoggedError]) -> None:
        """Raise Trouble if an LMTP process has died and LMTP does not greet now.

        This is only a warning, because Postfix may deliver mail in another way.
        """
        deaths = [one for one in errors if (one.program, one.level) == ("lmtp", "fatal")]
        listener = next((one for one in listeners if one.protocol == "lmtp" and one.is_reachable()), None)
        note = f"{self.note}.lmtp"
        mark = str(deaths[-1:])
        if not (deaths and listener) or read_note(note) == mark:
            return
        try:
            with MailSession(listener.endpoint, ANSWER_S, proxy=listener.proxy, tls=listener.tls) as talk:
                expect_220(talk)
                talk.quit("QUIT")
        except NoAnswer:
            text = f"Dovecot runs, but it accepts no mail by LMTP at {listener.endpoint}: {deaths[-1].message}"
            raise Trouble("busy" if cause_in_log([deaths[-1].message])[0] in BUSY else "configuration", text) from None
        write_note(note, mark)  # Each greeting is logged, so the next one waits for a new error.

    def _check_sieve(self, listeners: list[Listener]) -> None:
        if not (listener := next(filter(Listener.is_reachable, listeners), None)):
            return
        try:
            with MailSession(listener.endpoint, ANSWER_S, proxy=listener.proxy, tls=listener.tls) as talk:
                while not talk.read_line().startswith("OK"):
                    pass
                talk.quit("LOGOUT")
        except NoAnswer as error:
            logged = [line for line in logged_errors(self.socket, CRASH_LOG_WINDOW_S) if "managesieve" in line]
            if logged or not (error.kind is NoAnswerKind.UNASKED or find_overload(self.running.processes)[0]):
                text = f"Dovecot runs, but users cannot edit their filters by ManageSieve: {[error, *logged][-1]}"
                raise Trouble("busy" if cause_in_log(logged)[0] in BUSY else "configuration", text) from None


def _imap_memory_limit(config: settings.ConfigBlock) -> int:
    """Return the vsz_limit of imap processes in bytes, or 0 if there is none."""
    own = [one.get("vsz_limit") for one in config.child_blocks("service") if one.name == "imap"]
    for value in (*own, config.get("default_vsz_limit")):
        if not value.startswith(("$", "18446744073709551615")):  # These values stand for the default.
            size = re.fullmatch(r"(\d+) ?([BKMGT]?)\w*", value.upper())
            return int(size[1]) << 10 * "BKMGT".index(size[2] or "B") if size else 0
    return 0


def advance_round_trip(
    note: str, epoch: int | None, address: str, account: Callable[[], Account], seconds: float
) -> None:
    """Send a test mail or look for it, if that is due. Raise Trouble if the last two have failed."""
    fresh = {"occasion": f"{epoch} {address}", "due_s": 0, "failures": 0, "sent": None}

    def load() -> dict[str, Any]:
        saved = json.loads(read_note(note) or "{}")
        return saved if saved.get("occasion") == fresh["occasion"] else fresh

    def save(**changes: object) -> None:
        write_note(note, json.dumps(load() | changes))

    def step() -> None:
        from hamail.services.dovecot.round_trip import RoundTrip

        login = account()
        sent = load()["sent"]
        began_s = time.time()
        trip = RoundTrip(address, login.listener.protocol, lambda: logged_in(*login))
        if not sent:
            save(due_s=boottime_s() + ROUND_TRIP_EVERY_S)  # If sending hangs, it is not repeated at once.
            save(sent=(trip.send(), began_s), due_s=0)
        elif trip.has_arrived(*sent):
            save(sent=None, failures=0, due_s=boottime_s() + ROUND_TRIP_EVERY_S)

    if boottime_s() >= load()["due_s"] and (found := troubles_within(min(ROUND_TRIP_STEP_S, seconds), step)):
        save(sent=None, due_s=0, failures=load()["failures"] + 1, trouble=encode(found))
    if load()["failures"] > 1:
        raise decode(load()["trouble"])[0]

"""Finds out why Dovecot could not start on this node, refuses logins or answers late.

Each search returns a FoundCause, which is a pair of a code such as "database" and a message. NO_CAUSE is ("", "").
"""

import grp
import pwd
import re
import time
from collections.abc import Sequence
from enum import Enum, auto
from pathlib import Path
from typing import NamedTuple

from hamail.ocf import unmounted_paths
from hamail.ocf.codes import Code, Failure
from hamail.ocf.commands import require_program, run
from hamail.ocf.disk_space import find_full_disk, free_space
from hamail.ocf.unresponsive import NO_CAUSE, FoundCause, first_cause
from hamail.services.base.mail_agent_helpers import (
    CRASH_LOG_WINDOW_S,
    LOG_WINDOW_S,
    ProgramRunner,
    cause_in_log,
    cause_of_log_line,
    internal_fatal_error,
    log_lines,
)
from hamail.services.dovecot.settings import ConfigBlock, read_settings
from hamail.services.dovecot_commands import DOVEADM
from hamail.system.processes import Process
from hamail.system.timed_probe import run_with_deadline

PROBE_TIMEOUT_S = 3.0
LOGIN_PROGRAMS = frozenset({"imap-login", "pop3-login", "managesieve-login", "submission-login"})
UNKNOWN_USER = "hamail-check"  # A made-up user, whose lookup tests the user database.
EX_TEMPFAIL = 75  # doveadm's exit code for a temporary failure.
BUSY = frozenset({"busy", "logins-used-up", "overloaded"})  # These causes are never an outage.
DEFAULT_PROCESS_LIMIT = 100


class CheckResult(Enum):
    """The result of a check that has found no fault. A check that finds one raises Trouble."""

    PASSED = auto()
    INCONCLUSIVE = auto()  # The check has proven nothing, as on a busy server, and has to be repeated soon.


class RunningDovecot(NamedTuple):
    """A running Dovecot: its configuration file, its mail store and its processes."""

    config: str
    store: str  # A folder on the mail store, or "" if none is known.
    processes: tuple[Process, ...]
    greeter: str = "imap-login"  # The login program whose greeting is checked.


def find_trouble(instance: RunningDovecot, seconds: float) -> FoundCause:
    """Return the first cause that explains why Dovecot refuses clients or answers late, or NO_CAUSE."""
    searches = (
        lambda: _find_full_storage(instance),
        lambda: _find_exhausted_process_limit(instance),
        find_full_disk,
        lambda: _find_userdb_trouble(instance),
        lambda: cause_in_log(logged_errors(instance.config)),
    )
    return first_cause(searches, seconds)


def find_hidden_trouble(instance: RunningDovecot, seconds: float, user_found: bool = False) -> FoundCause:
    """Search for faults that Dovecot's greeting does not reveal: a full disk, or an unresponsive user database.

    `user_found` means that another check has just looked up a real user, so the database need not be asked.
    """
    return first_cause((find_full_disk, lambda: NO_CAUSE if user_found else _find_userdb_trouble(instance)), seconds)


def fail_on_crash_loop(instance: RunningDovecot, answer: str, seconds: float) -> None:
    """Raise Failure if a misconfiguration on this node crashes Dovecot's auth or login process at every start.

    Call this after Dovecot has failed to greet. `answer` is the error from that attempt.
    """
    cause, detail = first_cause((lambda: _find_crash_loop(instance, answer),), seconds)
    if cause:
        raise Failure(Code.GENERIC, f"Dovecot cannot accept any login: {detail}", cause)


def _find_crash_loop(instance: RunningDovecot, answer: str) -> FoundCause:
    lines = logged_errors(instance.config, CRASH_LOG_WINDOW_S)
    running = {Path(process.exe()).name for process in instance.processes}
    for program in ("auth", instance.greeter):
        is_broken_auth = program == "auth" and "Auth process broken" in answer
        if program not in running or is_broken_auth:
            fatal = internal_fatal_error([line for line in lines if f" {program}: " in line])
            # True if a signal killed the process. That may be a one-off, so it does not count as a crash loop.
            crashed = "killed with signal" in fatal
            if fatal and not crashed and not _is_any_disk_full(instance):
                return "configuration", f"its {program} process dies at every start: {fatal[fatal.index(program) :]}"
    return NO_CAUSE


def _is_any_disk_full(instance: RunningDovecot) -> bool:
    cause, _ = _find_full_storage(instance)
    if not cause:
        cause, _ = find_full_disk()
    return bool(cause)


def _find_userdb_trouble(instance: RunningDovecot) -> FoundCause:
    """Check that Dovecot's user database answers, by looking up a made-up user. Such a lookup is not logged."""
    doveadm = require_program(DOVEADM)
    try:
        done = run([doveadm, "-c", instance.config, "auth", "lookup", UNKNOWN_USER], PROBE_TIMEOUT_S)
    except Failure:
        return "database", f"its user database has not answered within {PROBE_TIMEOUT_S:g} s"
    if done.code != EX_TEMPFAIL:
        return NO_CAUSE
    # A failed lookup alone proves nothing, because some user databases do not support this kind of lookup. So report a
    # fault only if Dovecot has also logged a database error.
    errors = [line for line in logged_errors(instance.config) if cause_of_log_line(line) == "database"]
    return ("database", f"its user database cannot be queried: {errors[-1]}") if errors else NO_CAUSE


def _find_exhausted_process_limit(instance: RunningDovecot) -> FoundCause:
    """Find a login service, such as imap-login, that has reached its process limit.

    This can happen because, by default, each TLS session occupies one login process until the session ends.
    """
    names = [Path(process.exe()).name for process in instance.processes]
    for program in sorted(LOGIN_PROGRAMS.intersection(names)):
        setting = f"service/{program}/process_limit"
        config = read_settings(ProgramRunner(PROBE_TIMEOUT_S), instance.config, setting, "default_process_limit")
        chosen = [config.get(name) for name in (setting, "default_process_limit")]
        limit = next((int(value) for value in chosen if value.isdigit() and value != "0"), DEFAULT_PROCESS_LIMIT)
        if names.count(program) >= limit:
            detail = (
                f"all {limit} processes of {program} are taken, so that nobody else can log in. Existing sessions are "
                f"still served. Raise process_limit of service {program}"
            )
            return "logins-used-up", detail
    return NO_CAUSE


def _find_full_storage(instance: RunningDovecot) -> FoundCause:
    if not instance.store:
        return NO_CAUSE
    lacking = run_with_deadline(lambda: free_space(instance.store).full, PROBE_TIMEOUT_S)
    return ("storage-full", f"{lacking} for mail on {instance.store}") if lacking else NO_CAUSE


def logged_errors(config: str, since_s: int = LOG_WINDOW_S) -> list[str]:
    """Return the latest errors from the memory of Dovecot's log process, the newest last."""
    return log_lines(require_program(DOVEADM), "-c", config, "log", "errors", "-s", str(int(time.time()) - since_s))


# The functions below predict whether Dovecot would start, from its own check and from missing programs and files.

PROTOCOL_PROGRAMS = {"imap": "imap", "pop3": "pop3", "lmtp": "lmtp", "sieve": "managesieve", "submission": "submission"}
TLS_FILE_SETTINGS = frozenset({"ssl_server_cert_file", "ssl_server_key_file"})
# Captures the path in an error of doveconf such as "open(/srv/mail/key.pem) failed: No such file".
MISSING_FILE_ERROR = re.compile(r"(?:open file |open\()(/.*?)(?:\) failed)?: No such file")
ACCOUNT = re.compile(r"[A-Za-z_][\w.-]*")  # Matches an account name, but not variables or numeric ids.


def start_problem(
    file: str, libexec: str, seconds: float, unmounted: Sequence[str] = (), protocols: Sequence[str] = ()
) -> str:
    """Return why Dovecot would not start on this node, or "" if it would."""
    ask = ProgramRunner(seconds)
    config = read_settings(ask, file, "-n", "-x")
    missing = MISSING_FILE_ERROR.search(ask.last.stderr) if ask.last.code else None
    missing_file = missing[1] if missing else ""
    if missing_file and unmounted_paths.is_below(missing_file, unmounted):
        config = read_settings(ask, file, "-n")
        if ask.last.code and missing_file in ask.last.stderr:
            # The configuration refers to a file on the group's storage, which is not mounted here. That is no fault.
            return ""
    if ask.last.code:
        return ask.last.stderr.rpartition("\n")[2] or "doveconf failed without a message"
    return (
        _missing_program(protocols, libexec)
        or _missing_account(config)
        or _missing_file(config, unmounted)
        or _missing_driver(config, libexec, ask)
    )


def _missing_program(protocols: Sequence[str], libexec: str) -> str:
    for name in filter(PROTOCOL_PROGRAMS.get, protocols):
        program = Path(libexec, PROTOCOL_PROGRAMS[name])
        if not program.exists():
            return f"protocols has {name}, but {program} is missing: install Dovecot's package for it"
    return ""


def _missing_file(config: ConfigBlock, unmounted: Sequence[str] = ()) -> str:
    """Return a message if a configured certificate or key file is missing, or else "".

    Since Dovecot 2.4, doveconf does not notice this, because the service that needs the file opens it.
    """
    for blocks, name, path in config.all_settings():
        in_full = {name, "_".join((*blocks[-1:], name))}
        if in_full & TLS_FILE_SETTINGS and path.startswith("/") and unmounted_paths.is_missing(path, unmounted):
            return f"there is no {path} on this node, but it is configured as a certificate or key"
    return ""


def _missing_driver(config: ConfigBlock, libexec: str, ask: ProgramRunner) -> str:
    """Return a message if Dovecot uses LDAP but its LDAP driver is not installed, or else "".

    The driver is a separate package if Dovecot was built with LDAP as a plugin.
    """
    used = any(
        blocks and blocks[0].startswith(("passdb", "userdb")) and (name, value) == ("driver", "ldap")
        for blocks, name, value in config.all_settings()
    )
    module = Path(libexec, "modules/auth/libauthdb_ldap.so")
    if not used or module.exists() or not module.parent.is_dir():
        return ""
    plugin = "ldap(plugin)" in ask("dovecot", "--build-options")
    return f"users are looked up by LDAP, but {module} is missing: install dovecot-ldap" if plugin else ""


def _missing_account(config: ConfigBlock) -> str:
    """Return a message if a `service` block names a user or group that this node lacks, or else "".

    Other blocks are ignored, because their `user` settings do not name system accounts.
    """
    for blocks, name, account in config.all_settings():
        if "service" not in blocks or not ACCOUNT.fullmatch(account):
            continue
        try:
            if name == "user":
                pwd.getpwnam(account)
            elif name == "group":
                grp.getgrnam(account)
        except KeyError:
            who = f"as user {account}, who" if name == "user" else f"with group {account}, which"
            return f"a service is set to run {who} does not exist on this node"
    return ""

"""Monitors a running Dovecot. Each monitor checks its greetings, and the deep one checks that users are served.

The deep monitor is a more thorough one that runs less often. A "trouble" is a fault of a Dovecot that still runs, and
it is an "outage" if it shuts out all users.
"""

import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from msgspec import structs

from hamail.core.model.resource_reports import PathFault
from hamail.ocf import measurements, saved_state, systemd_units, unmounted_paths, unresponsive
from hamail.ocf.agent import Call
from hamail.ocf.codes import Failure, Outage
from hamail.ocf.saved_state import read_note, write_note
from hamail.ocf.trouble import Trouble
from hamail.services.base import new_complaints
from hamail.services.base.mail_agent_helpers import CRASH_LOG_WINDOW_S, DEEP_CHECK_LEVEL
from hamail.services.base.mail_log import quote
from hamail.services.base.path_report import PathReport
from hamail.services.dovecot import diagnose
from hamail.services.dovecot.client_checks import (
    ClientChecks,
    FailedStep,
    advance_round_trip,
    troubles_of,
    troubles_within,
)
from hamail.services.dovecot.diagnose import RunningDovecot, fail_on_crash_loop, find_hidden_trouble, find_trouble
from hamail.services.dovecot.digests import record_dovecot
from hamail.services.dovecot.error_log import read_errors
from hamail.services.dovecot.greetings import best_listener, check_greeting, listeners_to_check
from hamail.services.dovecot.instance import SERVER, DovecotSettings, check_session, find_processes, read_config
from hamail.services.dovecot.login import Account, PasswordRefused, open_inbox
from hamail.services.dovecot.settings import LISTENER_KEYS, PROTOCOLS, ConfigBlock, Listener
from hamail.services.dovecot.stale_locks import mail_store_folder
from hamail.system.mail_client import NoAnswer, NoAnswerKind
from hamail.system.processes import Process, boottime_s
from hamail.system.text.files import TextError, read_secret
from hamail.system.timed_probe import ProbeFailed, ProbeHung, run_with_deadline

SEARCH_RESERVE_S = 7.0  # The number of seconds of an agent action's timeout that are reserved for diagnosing a fault.
SLOW_LOGIN_S = 2.0
PENALTY_S = (
    15.0  # After wrong passwords from an address, such as the webmail's, Dovecot delays its logins by this much.
)
SILENT_S = 25.0  # If no greeting has come for this long, users are shut out.
# The time limit and the interval of the search for mail folders that are outside the storage.
STRAY_SEARCH_S = 10.0
STRAY_EVERY_S = 300.0
# The settings and the time limit of the search for flaws, which are faults that a spare's test would find.
FLAW_KEYS = ("mail_plugin_dir", "default_internal_user", *LISTENER_KEYS)
FLAW_SEARCH_S = 4.0
PASSWD_FILE = Path("/etc/passwd")


def check_service(call: Call, settings: DovecotSettings, master: Process) -> None:
    """Check Dovecot's greeting and, in a deep monitor, logins and mailboxes. Raises Trouble or Failure."""
    deep = call.level >= DEEP_CHECK_LEVEL
    try:
        if is_greeting_due(call, settings):
            settings = check_greeting(call, settings)
            SERVER.record_greeting(call, greeting_occasion(settings))
    except NoAnswer as error:
        raise judge_bad_answer(call, settings, master, error, FailedStep.GREETING) from None
    troubles: list[Trouble] = []
    try:
        if deep and call.text("probe_user"):
            troubles += troubles_of(partial(check_login, call, settings))
    except NoAnswer as error:
        has_hung = error.kind is NoAnswerKind.LATE and call.limit_s("login_timeout") > PENALTY_S
        failed_step = FailedStep.LOGIN_HUNG if has_hung else FailedStep.LOGIN_BROKEN
        raise judge_bad_answer(call, settings, master, error, failed_step) from None
    unresponsive.record_answer(SERVER.note_name(call))
    if deep:
        running = running_instance(call, settings)
        failed_step = FailedStep.LOGIN_REFUSED if troubles else FailedStep.NONE
        if call.text("probe_address") and not troubles:
            troubles += troubles_of(partial(check_round_trip, call, settings))
        troubles += find_client_troubles(call, settings, running, failed_step)
        if any(trouble.outage for trouble in troubles):
            raise report_outages(call, troubles)
        write_note(f"{SERVER.note_name(call)}.well")  # This records the time of the last check without an outage.
        # The note "served" exists if the latest check of real users has passed, which shows that their database works.
        user_found = bool(read_note(f"{SERVER.note_name(call)}.served"))
        cause, detail = find_hidden_trouble(running, call.remaining_s(SEARCH_RESERVE_S), user_found)
        if cause:
            raise SERVER.trouble_with_cause(call, cause, detail)
        if troubles:
            raise troubles[0]
        search_stray_mail_if_due(call)


def greeting_occasion(settings: DovecotSettings) -> str:
    """Return a text that changes with each reload, and with each error or warning in the log."""
    return str(read_errors(settings.base)[-1:])


def is_greeting_due(call: Call, settings: DovecotSettings) -> bool:
    endpoints = [listener.endpoint for listener in listeners_to_check(call, settings)]
    return SERVER.is_greeting_due(call, endpoints, find_processes(settings), greeting_occasion(settings))


def judge_bad_answer(
    call: Call, settings: DovecotSettings, master: Process, error: NoAnswer, failed_step: FailedStep
) -> Failure:
    """Return the monitor's result after a failed greeting or login."""
    SERVER.fail_if_halted(master)
    running = running_instance(call, settings)
    fail_on_crash_loop(running, str(error), call.remaining_s())
    # SAID is an error reply, BROKEN a closed connection, and LATE a timeout.
    has_answered_wrongly = error.kind in (NoAnswerKind.SAID, NoAnswerKind.BROKEN)
    if has_answered_wrongly or (error.kind is NoAnswerKind.LATE and call.level >= DEEP_CHECK_LEVEL):
        troubles = find_client_troubles(call, settings, running, failed_step, error)
        if any(trouble.outage for trouble in troubles):
            unresponsive.record_answer(SERVER.note_name(call))
            return report_outages(call, troubles)
    search = partial(find_trouble, running, call.remaining_s(SEARCH_RESERVE_S))
    verdict = SERVER.classify_bad_answer(call, error, running.processes, search)
    # An error in place of the greeting shuts out all clients, unless Dovecot is merely busy.
    if failed_step is FailedStep.GREETING and error.kind is NoAnswerKind.SAID and verdict.cause not in diagnose.BUSY:
        verdict.outage = Outage.DELIVERY if error.code else Outage.LOGIN  # Only LMTP and SMTP have reply codes.
        return report_outages(call, [verdict])
    # The cause "slow" means that neither load nor a limit explains it.
    is_silent = failed_step is FailedStep.GREETING and verdict.cause == "slow"
    if is_silent and unresponsive.seconds_unresponsive(SERVER.note_name(call)) >= SILENT_S:
        return report_outages(call, [silent_outage(call, settings, error)])
    return verdict


def silent_outage(call: Call, settings: DovecotSettings, error: NoAnswer) -> Trouble:
    """Return the outage of a Dovecot that does not greet, with its latest logged error if there is one."""
    listener = best_listener(call, settings)
    outage = Outage.DELIVERY if listener and listener.protocol == "lmtp" else Outage.LOGIN
    recent = [entry for entry in read_errors(settings.base) if time.time() - entry.at_s < CRASH_LOG_WINDOW_S]
    logged = [entry for entry in recent if new_complaints.may_explain_an_outage(entry.message)]
    errors = [entry for entry in logged if entry.level != "warning"]
    texts = [f"{entry.program} logs {quote(entry.message)}" for entry in (errors or logged)[-1:]]
    return Trouble.in_server(SERVER.name, "slow", "; ".join([str(error), *texts]), outage)


def report_outages(call: Call, troubles: Sequence[Failure]) -> Failure:
    """Report each failing path. The test of a spare is run here too, to see whether it would show the fault."""
    flaws = []
    with suppress(Failure):
        flaws = find_flaws(call, read_config(call, *FLAW_KEYS), unmounted_paths.moving_places(call))
    flaw = next((trouble for trouble in flaws if trouble.outage), None)
    logged = new_complaint(call)
    report = PathReport(SERVER.name)
    for trouble in troubles:
        if trouble.outage:
            text = trouble.summary.removeprefix(f"{SERVER.name}: ") or trouble.reason
            is_queued = trouble.outage is Outage.DELIVERY
            is_quoted = logged.rpartition(": ")[2] in text  # The logged error is then not repeated as a hint.
            fault = PathFault(outage=trouble.outage, text=text, queued=is_queued, hint="" if is_quoted else logged)
            # A flaw of TLS explains no failed login, and the other way round.
            if flaw and (flaw.outage is Outage.TLS) == (trouble.outage is Outage.TLS):
                fault = structs.replace(fault, hint=flaw.reason, testable=True)
            report.add_fault(fault, trouble.cause)
    return report.as_trouble() or troubles[0]


def new_complaint(call: Call) -> str:
    """Return what a mail program has begun to log since the last deep check without an outage, or ""."""
    well_s = saved_state.read_note_time_s(f"{SERVER.note_name(call)}.well")
    if well_s is None or not systemd_units.systemd_runs():
        return ""
    return new_complaints.describe(time.time() - (boottime_s() - well_s))


def find_client_troubles(
    call: Call,
    settings: DovecotSettings,
    running: RunningDovecot,
    failed_step: FailedStep,
    error: NoAnswer | None = None,
) -> list[Trouble]:
    """Check that clients are served. `error` is from a greeting or login that has just failed."""
    name = SERVER.note_name(call)
    account = call.text("probe_user")
    session = check_session(call)
    checks = ClientChecks(
        running, settings.base, settings.libexec, settings.unit, name, account, error, failed_step, session
    )
    return checks.run(call.remaining_s(SEARCH_RESERVE_S))


def check_round_trip(call: Call, settings: DovecotSettings) -> None:
    if not call.text("probe_user"):
        raise Trouble("configuration", "probe_address is set, but no test mail is sent, because probe_user is not")

    def account() -> Account:
        listener = login_listener(call, settings)
        return Account(listener, call.text("probe_user"), read_probe_password(call), call.limit_s("login_timeout"))

    note = f"{SERVER.note_name(call)}.trip"
    seconds = call.remaining_s(SEARCH_RESERVE_S)
    advance_round_trip(note, call.epoch, call.text("probe_address"), account, seconds)


def search_stray_mail_if_due(call: Call) -> None:
    """Search for mail folders that are outside the group's storage.

    If the last search found none, wait STRAY_EVERY_S before searching again. Search earlier if the group has been
    started again or /etc/passwd has changed.
    """
    name = SERVER.note_name(call)
    occasion = f"{call.epoch} {PASSWD_FILE.stat().st_mtime_ns}"
    last_s = saved_state.read_note_time_s(f"{name}.inside")
    if last_s is None or boottime_s() - last_s >= STRAY_EVERY_S or read_note(f"{name}.occasion") != occasion:
        search_stray_mail(call)
        write_note(f"{name}.inside")
        write_note(f"{name}.occasion", occasion)


def search_stray_mail(call: Call) -> None:
    """Raise Trouble if any mail folder is outside the group's storage."""
    points = unmounted_paths.mount_points(call)
    if len(points) != 1:
        return
    from hamail.services.dovecot import stray_mail

    find_problem = stray_mail.missing_links_problem if call.spare else stray_mail.stray_mail_problem
    search = partial(find_problem, call.text("config_file"), points[0])
    # A failed search is not a fault of Dovecot. `hamailctl doctor` runs the same search and shows the error.
    with suppress(ProbeFailed, ProbeHung):
        if problem := run_with_deadline(search, min(STRAY_SEARCH_S, call.remaining_s(reserve_s=3.0))):
            raise Trouble("mail-outside", problem)


def take_readings(call: Call, running: Sequence[Listener]) -> None:
    """Record the digests of Dovecot's files and accounts and, if it is due, the expiry of its certificate."""

    def certificate() -> measurements.Values:
        from hamail.services.dovecot import facts

        return facts.measure_certificate_expiry(call.text("config_file"), running, active=not call.spare)

    record_dovecot(call)
    if not call.probe:
        measurements.measure_if_due(call, "certificate", certificate, measurements.CERTIFICATE_EVERY_S)


def running_instance(call: Call, settings: DovecotSettings) -> RunningDovecot:
    protocols = {listener.protocol for listener in listeners_to_check(call, settings)}
    greeter = next((name for name, protocol in PROTOCOLS.items() if protocol in protocols), "imap-login")
    return RunningDovecot(
        call.text("config_file"), mail_store_folder(call, settings.mail), tuple(find_processes(settings)), greeter
    )


def login_listener(call: Call, settings: DovecotSettings) -> Listener:
    """Return a checked IMAP or POP3 listener, or else the best listener in Dovecot's configuration."""
    candidates = (*listeners_to_check(call, settings), best_listener(call, settings))
    for candidate in candidates:
        if candidate and candidate.protocol in {"imap", "pop3"}:
            return candidate
    user = call.text("probe_user")
    problem = f"it offers this node no IMAP or POP3 for the login of {user}"
    raise Trouble.in_server(SERVER.name, "configuration", problem)


def check_login(call: Call, settings: DovecotSettings) -> None:
    began_s = boottime_s()
    user = call.text("probe_user")
    try:
        open_inbox(login_listener(call, settings), user, read_probe_password(call), call.limit_s("login_timeout"))
    except NoAnswer as error:
        if error.kind is not NoAnswerKind.REFUSED and not isinstance(error, PasswordRefused):
            raise
        problem = f"{user} cannot log in for the check: {error}"
        raise Trouble.in_server(SERVER.name, "configuration", problem) from None
    took_s = boottime_s() - began_s
    measurements.record_response_time(call, "login_time", took_s)
    # Warn about a slow login only if another cluster manager runs this agent, because hamail raises its own alert.
    if took_s > SLOW_LOGIN_S and not call.meta("hamail_group"):
        call.warn(f"login, EXAMINE and NOOP as {user} took {took_s:.1f} s")


def read_probe_password(call: Call) -> str:
    path = call.text("probe_password_file")
    if not path:
        return ""
    try:
        return read_secret(path).partition("\n")[0]
    except TextError as error:
        raise Trouble("configuration", f"probe_password_file cannot be read: {error}") from None


def find_flaws(call: Call, values: ConfigBlock, unmounted: Sequence[str]) -> list[Trouble]:
    from hamail.services.dovecot.flaws import check_flaws

    seconds = min(FLAW_SEARCH_S, call.remaining_s(3.0))
    return troubles_within(seconds, partial(check_flaws, call.text("config_file"), values, seconds, unmounted))

"""The agent's check of the SMTP listener: its banner and, in a deep check, one recipient."""

from dataclasses import replace
from functools import partial

from hamail.ocf import measurements
from hamail.ocf.agent import Call
from hamail.ocf.codes import Failure
from hamail.services.base.mail_agent_helpers import DEEP_CHECK_LEVEL, REFUSED_RETRY_S
from hamail.services.postfix import dependency_probes, diagnose, flaws
from hamail.services.postfix.dependency_probes import Late
from hamail.services.postfix.instance import SAVED_SETTINGS, SERVER, PostfixSettings, read_settings
from hamail.services.postfix.settings import Listener, choose_listener
from hamail.services.postfix.trials import SYSTEM_ERROR
from hamail.system.mail_client import MailSession, NoAnswer, NoAnswerKind, expect_220, wait_for
from hamail.system.processes import boottime_s

LOGIN_REQUIRED = 530  # The SMTP reply code.
DEFAULT_RECIPIENT = "postmaster"
SEARCH_RESERVE_S = 14.0  # The number of seconds of an agent action's timeout that are reserved for diagnosing a fault.


class DovecotUnreachable(NoAnswer):
    """The SMTP check was skipped, because a connection would make smtpd exit while Dovecot's SASL socket is down."""


class SystemFault(NoAnswer):
    """Postfix has answered with an error that every client would get."""


def listener_to_check(call: Call, settings: PostfixSettings) -> Listener | None:
    return choose_listener(settings.listeners, call.text("banner"))


def check_greeting(call: Call, settings: PostfixSettings) -> None:
    """Check that the SMTP listener answers. Raises NoAnswer.

    On failure, read the settings again and try the new listener, because a reload may have changed the listener.
    """
    listener = listener_to_check(call, settings)
    try:
        wait_for(partial(probe_smtp, call, settings), REFUSED_RETRY_S, frozenset({NoAnswerKind.REFUSED}))
    except NoAnswer as error:
        try:
            reread = replace(settings, listeners=read_settings(call).listeners)
        except Failure:
            raise error from None
        if listener_to_check(call, reread) == listener:
            raise
        try:
            probe_smtp(call, reread)
        except NoAnswer as second_error:
            # Both the old and the newly configured listener failed. Report the old listener's error, because Postfix
            # may still be using the old configuration. But if the old port is closed, report the new listener's error.
            raise (second_error if error.kind is NoAnswerKind.REFUSED else error) from None
        SAVED_SETTINGS.write(SERVER.note_name(call), reread)


def probe_smtp(call: Call, settings: PostfixSettings) -> None:
    """Read the banner and, in a deep check, go on as far as the recipient. Raises NoAnswer."""
    listener = listener_to_check(call, settings)
    if listener is None:
        return
    if problem := dependency_probes.dovecot_problem(listener.sasl, settings.queue):
        raise DovecotUnreachable(problem, NoAnswerKind.LATE if isinstance(problem, Late) else NoAnswerKind.SAID)
    seconds = call.limit_s("banner_timeout")
    if not call.given("banner_timeout"):
        seconds += listener.delay_s
    began_s = boottime_s()
    with MailSession(listener.endpoint, seconds, proxy=listener.proxy, tls=listener.tls) as session:
        expect_220(session)
        took_s = boottime_s() - began_s
        # postscreen delays its greeting on purpose, so that delay is subtracted from the measured greeting time.
        intended_s = listener.delay_s if took_s >= listener.delay_s else 0
        measurements.record_response_time(call, "greeting_time", took_s - intended_s)
        if call.level >= DEEP_CHECK_LEVEL:
            try_recipient(call, session)
        session.quit("QUIT")


def try_recipient(call: Call, talk: MailSession) -> None:
    """Begin a mail for `probe_recipient`, without sending it. Raises NoAnswer.

    The default recipient is tried only if Postfix serves just this machine, because there is no other trial then.
    """
    probe_recipient = call.text("probe_recipient")
    instance = diagnose.configured_instance(call.text("config_dir"))
    if probe_recipient == DEFAULT_RECIPIENT and any(flaws.inbound_ports(instance)):
        return
    talk.allow(min(call.limit_s("banner_timeout"), call.remaining_s(SEARCH_RESERVE_S)))
    # Postfix looks nothing up for an address without a domain.
    recipient = probe_recipient
    if probe_recipient == DEFAULT_RECIPIENT:
        recipient = f"{probe_recipient}@{instance.value('myhostname') or 'localhost'}"
    for command in ("EHLO localhost", "MAIL FROM:<> SIZE=2000", f"RCPT TO:<{recipient}>"):
        code, line = talk.smtp(command)
        text = f"{talk.endpoint} answers {line[:120]!r} to {command}"
        if SYSTEM_ERROR.match(line):
            raise SystemFault(text, code=code)
        # Any other error ends the test without a fault, unless the configured recipient is refused permanently.
        if code >= 400:
            is_refused = command.startswith("RCPT") and code >= 500 and code != LOGIN_REQUIRED
            if is_refused and probe_recipient != DEFAULT_RECIPIENT:
                raise NoAnswer(text, code=code)
            return

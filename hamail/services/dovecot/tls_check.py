"""Checks that TLS completes on each of Dovecot's listeners that offers or needs it."""

import re
from collections.abc import Sequence
from typing import NamedTuple

from hamail.ocf.codes import Outage
from hamail.ocf.trouble import Trouble
from hamail.services.dovecot.diagnose import CheckResult, logged_errors
from hamail.services.dovecot.settings import Listener
from hamail.system.mail_client import LINES_MAX, MailSession, NoAnswer, NoAnswerKind

ANSWER_S = 2.0
LOG_WINDOW_S = 60  # How far back the log is searched for the cause.


class Dialogue(NamedTuple):
    """The commands of one protocol that ask whether TLS is offered, start it, and end the session."""

    list_features: str
    last_line: str  # A pattern for the start of the last line in the reply to `list_features`.
    feature: str  # The name under which that reply offers TLS.
    start_tls: str
    log_out: str = "QUIT"


DIALOGUES = {
    "imap": Dialogue("a CAPABILITY", last_line=r"a ", feature="STARTTLS", start_tls="b STARTTLS", log_out="c LOGOUT"),
    "pop3": Dialogue("CAPA", last_line=r"\.|-ERR", feature="STLS", start_tls="STLS"),
    "submission": Dialogue("EHLO localhost", last_line=r"(?!220)\d{3} ", feature="STARTTLS", start_tls="STARTTLS"),
    "lmtp": Dialogue("LHLO localhost", last_line=r"(?!220)\d{3} ", feature="STARTTLS", start_tls="STARTTLS"),
}


def check_tls(listeners: Sequence[Listener], config: str) -> CheckResult:
    """Raise Trouble if TLS fails. The check is inconclusive if a listener gives no clear answer."""
    errors = {}
    working_protocols = set()
    for listener in filter(Listener.is_reachable, _first_of_each_port(listeners)):
        try:
            if _shake_hands(listener):
                working_protocols.add(listener.protocol)
        except NoAnswer as error:
            if error.kind is NoAnswerKind.LATE:
                return CheckResult.INCONCLUSIVE
            if error.kind in (NoAnswerKind.BROKEN, NoAnswerKind.SAID):
                errors[listener] = str(error)
    if not errors:
        return CheckResult.PASSED
    logged = [line for line in logged_errors(config, LOG_WINDOW_S) if re.search(r"(Error|Fatal): .*(SSL|TLS)", line)]
    # A closed connection alone proves nothing, because Dovecot also closes connections when it has too many.
    reasons = logged or [text for text in errors.values() if "ALERT" in text]
    if not reasons:
        return CheckResult.INCONCLUSIVE
    # It is an outage only if a protocol of users has no listener at which TLS works.
    failing_protocols = {listener.protocol for listener in errors} - working_protocols - {"lmtp"}
    endpoints = ", ".join(listener.endpoint for listener in errors)
    reason, _, _ = reasons[-1].partition(": user=<")
    raise Trouble.in_server(
        "Dovecot", "tls", f"TLS fails at {endpoints}: {reason}", Outage.TLS if failing_protocols else None
    )


def _first_of_each_port(listeners: Sequence[Listener]) -> list[Listener]:
    """Return one listener for each TCP port, which is enough to check it. Unix sockets are left out."""
    by_port: dict[str, Listener] = {}
    for listener in listeners:
        _, colon, port = listener.endpoint.rpartition(":")
        if colon:
            by_port.setdefault(port, listener)
    return list(by_port.values())


def _shake_hands(listener: Listener) -> bool:
    """Complete TLS with the listener, and return False if it does not offer TLS. Raises NoAnswer."""
    dialogue = DIALOGUES[listener.protocol]
    with MailSession(listener.endpoint, ANSWER_S, proxy=listener.proxy, tls=listener.tls) as talk:
        talk.read_line()
        has_tls = listener.tls
        if not has_tls and _offers_tls(talk, dialogue):
            talk.send_line(dialogue.start_tls)
            talk.read_line()
            talk.start_tls()
            has_tls = True
        talk.quit(dialogue.log_out)
    return has_tls


def _offers_tls(talk: MailSession, dialogue: Dialogue) -> bool:
    talk.send_line(dialogue.list_features)
    is_offered = False
    for _ in range(LINES_MAX):
        line = talk.read_line()
        if dialogue.feature in line:
            is_offered = True
        if re.match(dialogue.last_line, line):
            break
    return is_offered

"""Checks that TLS completes on each of Dovecot's listeners that offers or needs it."""

import re
from collections.abc import Sequence

from hamail.ocf.codes import Outage
from hamail.ocf.trouble import Trouble
from hamail.services.dovecot.diagnose import logged_errors
from hamail.services.dovecot.settings import Listener
from hamail.system.mail_client import LINES_MAX, MailSession, NoAnswer, NoAnswerKind

ANSWER_S = 2.0
LOG_WINDOW_S = 60
# For each protocol: the command that lists the features, the start of its reply's last line, and the command for TLS.
DIALOGUES = {
    "imap": ("a CAPABILITY", r"a ", "b STARTTLS"),
    "pop3": ("CAPA", r"\.|-ERR", "STLS"),
    "submission": ("EHLO localhost", r"(?!220)\d{3} ", "STARTTLS"),
    "lmtp": ("LHLO localhost", r"(?!220)\d{3} ", "STARTTLS"),
}


def check_tls(listeners: Sequence[Listener], config: str) -> bool:
    """Raise Trouble if TLS fails. Return False if a listener gave no clear answer, as on a busy server."""
    ports = {one.endpoint.rpartition(":")[2]: one for one in reversed(listeners) if ":" in one.endpoint}
    errors = {}
    working = set()
    for listener in filter(Listener.is_reachable, reversed(ports.values())):
        try:
            if _shake_hands(listener):
                working.add(listener.protocol)
        except NoAnswer as error:
            if error.kind is NoAnswerKind.LATE:
                return False
            if error.kind in (NoAnswerKind.BROKEN, NoAnswerKind.SAID):
                errors[listener] = str(error)
    if not errors:
        return True
    logged = [line for line in logged_errors(config, LOG_WINDOW_S) if re.search(r"(Error|Fatal): .*(SSL|TLS)", line)]
    # A closed connection alone proves nothing, because Dovecot also closes connections when it has too many.
    if not (reasons := logged or [text for text in errors.values() if "ALERT" in text]):
        return False
    shut_out = {one.protocol for one in errors} - working - {"lmtp"}
    text = f"TLS fails at {', '.join(one.endpoint for one in errors)}: {reasons[-1]}"
    raise Trouble.in_server("Dovecot", "tls", text.partition(": user=<")[0], Outage.TLS if shut_out else None)


def _shake_hands(listener: Listener) -> bool:
    """Complete TLS with the listener, and return False if it does not offer TLS. Raises NoAnswer."""
    ask, last_line, start = DIALOGUES[listener.protocol]
    with MailSession(listener.endpoint, ANSWER_S, proxy=listener.proxy, tls=listener.tls) as talk:
        talk.read_line()
        offered = listener.tls
        if not offered:
            talk.send_line(ask)
            for _ in range(LINES_MAX):
                line = talk.read_line()
                offered = offered or start.removeprefix("b ") in line
                if re.match(last_line, line):
                    break
            if offered:
                talk.send_line(start)
                talk.read_line()
                talk.start_tls()
        talk.quit("c LOGOUT" if listener.protocol == "imap" else "QUIT")
    return offered

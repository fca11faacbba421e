"""Asks a running Postfix which addresses it accepts, without sending mail. Both sites use the same questions."""

import re
from collections.abc import Sequence

from hamail.services.postfix import commands
from hamail.services.postfix.mailtest import LOGIN_REQUIRED, SMTP_TIMEOUT_S, PostfixTools, outside_listener
from hamail.services.postfix.recipients import FAILED, FOREIGN_DOMAIN, resolve
from hamail.services.postfix.settings import Listener
from hamail.system.errors import HamailError
from hamail.system.mail_client import MailSession, NoAnswer, expect_220

HELLO = "EHLO localhost"
RECIPIENTS_MAX = 50  # The most addresses that are tried in one SMTP session.
REFUSALS_MAX = 5  # A session ends after this many refusals, because Postfix slows it down after ten errors.
LOOKUP_FAILS = "it cannot look up the domain"


def is_temporary(reason: str) -> bool:
    """True for a failed lookup, or for an SMTP reply such as "450 ..."."""
    return reason.startswith(LOOKUP_FAILS) or bool(re.match(r"4\d\d ", reason))


def domain_problem(instances: Sequence[PostfixTools], address: str) -> str:
    """Return why the address is in none of Postfix's own domains, or "".

    A test connection cannot show this, because it comes from `mynetworks` and may send mail anywhere.
    """
    domain = address.partition("@")[2]
    routes = [resolve(postfix.instance, address) for postfix in instances]
    if any(not route.flags & (FAILED | FOREIGN_DOMAIN) for route in routes):
        return ""
    if any(route.flags & FAILED for route in routes):
        return f"{LOOKUP_FAILS} {domain}"
    return f"{domain} is not among its domains"


def refusals(instances: Sequence[PostfixTools], addresses: Sequence[str]) -> dict[str, str]:
    """Map each address that Postfix does not accept to the reason. Raises HamailError."""
    reasons = {}
    for address in addresses:
        if problem := domain_problem(instances, address):
            reasons[address] = problem
    waiting = [address for address in addresses if address not in reasons]
    # A suite's filters treat this machine as a stranger without a name, and may ban it.
    is_in_container = waiting and commands.installation().server is not None
    postfix_and_listener = None if is_in_container else outside_listener(instances)
    try:
        while postfix_and_listener and waiting:
            _, listener = postfix_and_listener
            reasons |= _ask_in_one_session(listener, waiting)
    except NoAnswer as error:
        raise HamailError(f"Postfix does not take mail: {error}") from None
    return reasons


def _ask_in_one_session(listener: Listener, waiting: list[str]) -> dict[str, str]:
    """Try some addresses in one SMTP session, remove them from `waiting`, and return the reply for each refused one."""
    refused: dict[str, str] = {}
    with MailSession(listener.endpoint, SMTP_TIMEOUT_S, proxy=listener.proxy) as session:
        expect_220(session)
        session.smtp(HELLO)
        if session.offers("STARTTLS") and session.smtp("STARTTLS")[0] == 220:
            session.start_tls()
            session.smtp(HELLO)
        code, line = session.smtp("MAIL FROM:<>")
        if code == LOGIN_REQUIRED:  # No port takes mail from other servers.
            waiting.clear()
        elif code != 250:
            raise NoAnswer(f"{session.endpoint} answers {line!r} to MAIL FROM")
        for _ in range(min(len(waiting), RECIPIENTS_MAX)):
            address = waiting.pop()
            session.allow(SMTP_TIMEOUT_S)
            code, line = session.smtp(f"RCPT TO:<{address}>")
            if code >= 400:
                refused[address] = line
            if len(refused) == REFUSALS_MAX:
                break
        session.quit("QUIT")
    return refused

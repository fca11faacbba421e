"""Does what a client of a running Postfix does, short of sending mail: TLS, the offer to log in, a real recipient."""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from hamail.ocf.codes import Failure, Outage
from hamail.ocf.commands import require_program, run
from hamail.ocf.saved_state import delete_note, read_note, read_note_time_s, write_note
from hamail.ocf.trouble import Trouble
from hamail.services.postfix.diagnose import TABLE_FILE
from hamail.services.postfix.flaws import SMTP_PORT, Entrance
from hamail.services.postfix.settings import PostfixInstance, split_list_value
from hamail.system.mail_client import MailSession, NoAnswer, NoAnswerKind
from hamail.system.mail_socket import connect
from hamail.system.processes import boottime_s
from hamail.system.programs import read_head

HELLO = "EHLO localhost"
LOOKUP_S = 3.0
SEARCH_EVERY_S = 3600.0  # How often to search again if no real recipient was found.
USERS_RESOLVED = 40
USERS_TRIED = 4
# The flags in an answer of trivial-rewrite: the lookup failed, the domain has only aliases, it is not Postfix's own.
FAILED = 1 << 3
ALIAS_DOMAIN = 1 << 9
FOREIGN_DOMAIN = 1 << 12
_RESOLVED = re.compile(rb"\0transport\0(.*?)\0nexthop\0(.*?)\0recipient\0.*?\0flags\0(\d+)\0")
_ADDRESS = re.compile(r"[\w.+-]+(@[\w.-]+)?", re.ASCII)
# Matches replies that do not depend on the client: a failed lookup, no space, a tiny size limit, a wrong setting.
SYSTEM_ERROR = re.compile(r"\b(4\d\d 4\.3\.[015]|552 5\.3\.4) ")
# Matches greylisting, rate limits and full mailboxes.
_DELAYED = re.compile(r"450|4\d\d 4\.[27]\.")


class Route(NamedTuple):
    target: str = ""  # The transport:nexthop.
    flags: int = FAILED


def resolve(instance: PostfixInstance, address: str) -> Route:
    """Ask Postfix's address resolver where mail for `address` would go. This leaves no line in the log."""
    with suppress(OSError), connect(f"{instance.queue}/private/rewrite", LOOKUP_S) as link:
        link.sendall(b"request\0resolve\0sender\0\0address\0%b\0\0" % address.encode())
        reply = b""
        while chunk := link.recv(4096):
            reply += chunk
            if found := _RESOLVED.search(reply):
                transport, next_hop, flags = found.groups()
                target = transport + b":" + next_hop
                return Route(target.decode(errors="replace"), int(flags))
    return Route()


def own_route(instance: PostfixInstance, address: str) -> str:
    """Return the transport:nexthop for an address in a domain with mailboxes, or "" for any other address."""
    route = resolve(instance, address)
    if route.flags & (FAILED | ALIAS_DOMAIN | FOREIGN_DOMAIN):
        return ""
    if route.target.startswith("local:"):
        return instance.value("mailbox_transport") or route.target
    return route.target


def greet(talk: MailSession, entrance: Entrance | None) -> None:
    """Send EHLO, start TLS if it is offered, and check that users could log in. Raises NoAnswer or Trouble."""
    ask(talk, HELLO)
    if entrance is None or entrance.is_on("smtpd_tls_req_ccert") or entrance.own["smtpd_tls_cert_file"] == "none":
        return
    if talk.offers("STARTTLS"):
        code, line = talk.smtp("STARTTLS")
        if code == 220:
            talk.start_tls()
            ask(talk, HELLO)
        elif line.startswith("454 4.7.0 TLS"):  # Other replies come from a milter or a rate limit.
            raise Trouble("tls", f"{talk.endpoint} answers {line!r} to STARTTLS", entrance.outage(Outage.TLS))
        else:
            return
    hiding = ("sasl_exceptions_networks", "discard_ehlo_keyword_address_maps")
    expected = entrance.is_on("smtpd_sasl_auth_enable") and not any(entrance.is_on(f"smtpd_{key}") for key in hiding)
    # An additional port, such as that for a filter, often inherits the setting without being meant for logins.
    for_users = entrance.port != SMTP_PORT and entrance.outage(Outage.SENDING)
    if expected and for_users and talk.offers("ENHANCEDSTATUSCODES") and not talk.offers("AUTH"):
        reason = f"{talk.endpoint} offers no login, although smtpd_sasl_auth_enable is set"
        raise Trouble("configuration", reason, Outage.SENDING)


def ask(talk: MailSession, command: str) -> str:
    """Return the reply to a command. Raises NoAnswer for a temporary error, unless Postfix only delays this client."""
    code, line = talk.smtp(command)
    if SYSTEM_ERROR.match(line) or (400 <= code < 500 and not _DELAYED.match(line)):
        raise NoAnswer(f"{talk.endpoint} answers {line[:120]!r} to {command}", NoAnswerKind.SAID, code)
    return line


def known_recipient(instance: PostfixInstance) -> str:
    """Return a user's address that Postfix has accepted on this node, or ""."""
    return read_note(f"postfix-{instance.folder}.recipient")


def check_real_recipient(talk: MailSession, instance: PostfixInstance) -> None:
    """Raise Trouble if Postfix no longer knows any of its users. Call this after MAIL FROM.

    A user who was deleted is no fault, so other users are tried first. Only "User unknown" counts as a refusal, because
    other replies may be meant for this client alone.
    """
    note = f"postfix-{instance.folder}.recipient"
    known = known_recipient(instance)
    refusals: list[str] = []

    def has_a_user(addresses: Sequence[str]) -> bool:
        for address in islice(_in_own_domains(instance, addresses, refusals), USERS_TRIED):
            line = ask(talk, f"RCPT TO:<{address}>")
            if "user unknown" not in line.lower():
                if line.startswith("2") and address != known:
                    write_note(note, address)
                return True
            refusals.append(f"{talk.endpoint} answers {line[:160]!r}")
        return False

    if known and has_a_user([known]):
        return
    searched_s = read_note_time_s(f"{note}.searched")
    if known or not searched_s or boottime_s() - searched_s >= SEARCH_EVERY_S:
        delete_note(f"{note}.searched")
        listed = _listed_mailboxes(instance)
        if not has_a_user(listed):
            users = _dovecot_users(instance, known, qualify=not listed)
            talk.allow(LOOKUP_S)
            certain = known in (*listed, *users) or (listed and instance.value("virtual_mailbox_domains"))
            if not has_a_user(users):
                if certain:
                    raise Trouble("configuration", f"it refuses mail for its users: {refusals[0]}", Outage.MAIL)
                delete_note(note)
        write_note(f"{note}.searched")
    if not known_recipient(instance):
        # Postfix looks nothing up for an address without a domain.
        ask(talk, f"RCPT TO:<postmaster@{instance.value('myhostname') or 'localhost'}>")


def _in_own_domains(instance: PostfixInstance, addresses: Sequence[str], refusals: list[str]) -> Iterator[str]:
    """Yield a sample of the addresses, without those that Postfix would accept only from `mynetworks`."""
    stride = 1 + len(addresses) // USERS_RESOLVED
    for address in addresses[::stride]:
        flags = resolve(instance, address).flags
        if flags & FOREIGN_DOMAIN and not flags & FAILED:
            refusals.append(f"the domain of {address} is in neither virtual_mailbox_domains nor mydestination")
        else:
            yield address


def _listed_mailboxes(instance: PostfixInstance) -> list[str]:
    tables = TABLE_FILE.findall(instance.value("virtual_mailbox_maps"))
    text = "\n".join(read_head(Path(path)) for kind, path in tables if kind.endswith(("hash", "btree", "db")))
    return re.findall(r"(?am)^([\w.+-]+@[\w.-]+)\s", text)


def _dovecot_users(instance: PostfixInstance, known: str, *, qualify: bool) -> list[str]:
    """Return the addresses of Dovecot's users. With `qualify`, names get a domain if none of them has one."""
    try:
        listing = run([require_program("doveadm"), "user", "*"], LOOKUP_S).stdout
    except Failure:
        return []
    names = list(filter(_ADDRESS.fullmatch, listing.split("\n")))
    addresses = [name for name in names if "@" in name]
    if addresses or not qualify:
        return addresses
    host = instance.value("myhostname")
    listed = split_list_value(f"{instance.value('virtual_mailbox_domains')} {instance.value('mydestination')}")
    domains = [name for name in listed if re.fullmatch(r"(?!localhost)[\w-]+\.[\w.-]+", name) and name != host]
    if not domains:
        _, _, known_domain = known.partition("@")
        domains = [known_domain or host]
    return [f"{name}@{domain}" for domain in domains for name in names]

"""Sends the prober's test messages, reads them back by IMAP, and finds lost or damaged ones.

All network calls block.
"""

import asyncio
import contextlib
import hashlib
import imaplib
import re
import secrets
import smtplib
import socket
import ssl
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from hamail.monitoring.probe.connection import NEEDS_LOGIN, ProbedService, connect_to_any
from hamail.system import mail_socket
from hamail.system.errors import HamailError
from hamail.system.external_tls import client_context
from hamail.system.text.files import TextError, read_text
from hamail.system.text.shell import shell_words

DOMAIN = "probe.hamail.invalid"  # The domain in the Message-IDs of test messages. Nobody can own a name under .invalid.
TIMEOUT_S = 10.0
BODY_LINES = 6  # The number of random lines in the body of a test message.
# The outcomes of a delivery attempt: acknowledged (OK), definitely not accepted (FAIL), or unknown (INFO).
OK = "ok"
FAIL = "fail"
INFO = "info"
WHY_CHARS_MAX = 200  # Error texts are cut to this length.


@dataclass(frozen=True, kw_only=True)
class ProbeAccount:
    """The mailbox that the prober writes to and reads. Its password goes only to the server, and is never shown."""

    sender: str  # The envelope sender. "" is the null sender, which receives no bounces.
    recipient: str
    user: str = ""
    password: str = ""
    # The name that the server's certificate must carry. If it is "", the probed host's name is used.
    tls_name: str = ""
    plain: bool = False  # True if the administrator allows sending the password without TLS.

    def __repr__(self) -> str:
        return f"Account({self.recipient!r}, user {self.user!r})"


class BadPasswordFile(HamailError):
    """The password file cannot be used. The message names the file, but never its content."""


def read_password(file: Path) -> str:
    """Return the first line of a file that only its owner can read. Raises BadPasswordFile."""
    try:
        mode = file.stat().st_mode
        text = read_text(file, secret=True)
    except OSError as error:
        raise BadPasswordFile(f"{file}: {error.strerror}") from error
    except TextError as error:
        raise BadPasswordFile(str(error)) from error
    if mode & 0o077:
        raise BadPasswordFile(f"{file}: others can read it; chmod 600 {shell_words(file)}")
    first_line = text.partition("\n")[0]
    if not first_line:
        raise BadPasswordFile(f"{file}: its first line is empty")
    return first_line


@dataclass(frozen=True)
class ProbeMessage:
    id: str
    digest: str  # A hash of the test message's body, used to detect corruption.
    data: bytes


def build_test_message(run: str, number: int, account: ProbeAccount) -> ProbeMessage:
    """Build a unique test message.

    The body consists of hexadecimal digits, so it needs no SMTP dot-stuffing and no server has a reason to change it.
    """
    message_id = f"{run}.{number}@{DOMAIN}"
    body = "".join(f"{secrets.token_hex(32)}\r\n" for _ in range(BODY_LINES)).encode()
    sender = account.sender or f"probe@{DOMAIN}"
    head = (
        f"From: <{sender}>\r\nTo: <{account.recipient}>\r\nSubject: hamail probe {run}\r\n"
        f"Message-ID: <{message_id}>\r\nAuto-Submitted: auto-generated\r\nPrecedence: bulk\r\n\r\n"
    ).encode()
    return ProbeMessage(message_id, body_digest(body), head + body)


def body_digest(body: bytes) -> str:
    """Return a digest that ignores whitespace, because servers may change line endings and add empty lines."""
    return hashlib.sha256(b"".join(body.split())).hexdigest()


def deliver(service: ProbedService, account: ProbeAccount, message: ProbeMessage) -> tuple[str, str]:
    """Try one delivery on a new connection, and return the outcome and its cause. Network errors are not raised.

    The outcome is OK (acknowledged), FAIL (definitely not accepted) or INFO (unknown).
    """
    sent_all = False
    try:
        with _open_for_delivery(service, account) as smtp:
            _expect(smtp.mail(account.sender), 250)
            _expect(smtp.rcpt(account.recipient), 250, 251)
            _expect(smtp.docmd("DATA"), 354)
            sent_all = True  # From here on, the server may have the whole message even if no reply arrives.
            smtp.send(message.data + b".\r\n")
            _expect(smtp.getreply(), 250)
            return OK, ""
    except _SmtpRefusal as error:
        return FAIL, str(error)[:WHY_CHARS_MAX]
    except (OSError, smtplib.SMTPException, ValueError) as error:
        return (INFO if sent_all else FAIL), f"{type(error).__name__}: {error}"[:WHY_CHARS_MAX]


class _SmtpRefusal(OSError):
    """The server replied with an unexpected code, so the message was definitely not accepted."""


def _expect(reply: tuple[int, bytes], *codes: int) -> None:
    """Raise _SmtpRefusal unless the SMTP reply has one of the `codes`."""
    code, text = reply
    if code not in codes:
        raise _SmtpRefusal(f"{code} {text.decode(errors='replace')}")


class _SmtpConnection(smtplib.SMTP):
    """An SMTP connection that sends QUIT and closes at once, because the reply to QUIT does not matter."""

    def __exit__(self, *_args: object) -> None:
        try:
            if self.sock is not None:
                self.send(b"QUIT\r\n")
        except (OSError, smtplib.SMTPException):
            pass  # The connection is already closed.
        finally:
            self.close()


class _LmtpConnection(_SmtpConnection):
    ehlo_msg = "lhlo"


def _open_for_delivery(service: ProbedService, account: ProbeAccount) -> _SmtpConnection:
    context = client_context(None)
    smtp = open_smtp(service, context, account.tls_name or service.host)
    try:
        if service.name in NEEDS_LOGIN:
            _log_in(smtp, service, account, context)
    except BaseException:
        smtp.close()
        raise
    return smtp


def connect(service: ProbedService, timeout_s: float, context: ssl.SSLContext, name: str) -> socket.socket:
    """Connect to the service, with TLS if its port needs TLS.

    If `context` verifies host names, the server's certificate must be valid for `name`.
    """
    if service.is_unix_socket:
        return mail_socket.connect(service.host, timeout_s)
    if service.others:
        sock = asyncio.run(asyncio.wait_for(connect_to_any(service), timeout_s))
    else:
        sock = socket.create_connection((service.host, service.port), timeout_s)
    try:
        sock.settimeout(timeout_s)
        if service.proxy:
            sock.sendall(mail_socket.proxy_header(sock))
        return context.wrap_socket(sock, server_hostname=name) if service.protocol.tls else sock
    except BaseException:
        sock.close()
        raise


def open_smtp(
    service: ProbedService, context: ssl.SSLContext, name: str, timeout_s: float = TIMEOUT_S
) -> _SmtpConnection:
    """Connect and send EHLO. The server's certificate must carry `name`. Raises OSError."""
    smtp = _LmtpConnection() if service.name == "lmtp" else _SmtpConnection()
    smtp._host = name  # type: ignore[attr-defined]  # STARTTLS checks this name.
    try:
        smtp.sock = connect(service, timeout_s, context, name)
        _expect(smtp.getreply(), 220)
        smtp.ehlo_or_helo_if_needed()
    except BaseException:
        smtp.close()
        raise
    return smtp


def _log_in(smtp: _SmtpConnection, service: ProbedService, account: ProbeAccount, context: ssl.SSLContext) -> None:
    """Start TLS if necessary, and log in if the account has a user. Without TLS, refuse unless `account.plain`."""
    if not service.protocol.tls and smtp.has_extn("starttls"):
        smtp.starttls(context=context)
        smtp.ehlo()
    elif not service.protocol.tls and not account.plain:
        raise _SmtpRefusal(f"{service.endpoint} offers no TLS: the password was not sent (--plain sends it anyway)")
    if account.user:
        smtp.login(account.user, account.password)


# The functions below read the test messages back by IMAP. They block, so run them in a thread. They raise OSError or
# imaplib.IMAP4.error.

FETCHED_MAX = 500  # One IMAP command handles at most this many messages.
_ID = re.compile(rb"^Message-ID:\s*<([^>\s]+)>", re.IGNORECASE | re.MULTILINE)
_UID = re.compile(rb"UID (\d+)")


@dataclass
class MailboxCursor:
    """The position up to which the mailbox has been read."""

    validity: bytes = b""
    uid: int = 0


@dataclass(frozen=True)
class MailboxContents:
    """The messages found in the mailbox. `digests` maps each message id to the body digests of all its copies."""

    digests: dict[str, list[str]] = field(default_factory=dict)
    uids: tuple[int, ...] = ()


class TlsNotOffered(imaplib.IMAP4.error):
    """The server offers no TLS, so the password was not sent."""


class _ImapConnection(imaplib.IMAP4):
    """An IMAP connection that checks the server's certificate against `name` instead of the host it connects to."""

    def __init__(self, service: ProbedService, name: str, context: ssl.SSLContext) -> None:
        self._service = service
        self._context = context
        super().__init__(name, service.port)

    def _create_socket(self, _timeout: float | None) -> socket.socket:
        return connect(self._service, TIMEOUT_S, self._context, self.host)


def fetch_new_ids(service: ProbedService, account: ProbeAccount, run: str, place: MailboxCursor) -> list[str]:
    """Return the Message-IDs of newly arrived test messages that belong to the prober run `run`.

    `place` records how far the mailbox has been read, and is advanced by this call.
    """
    with _open_inbox(service, account) as imap:
        validity = bytes((imap.untagged_responses.get("UIDVALIDITY") or [b""])[0] or b"")  # type: ignore[arg-type]
        if validity != place.validity:
            place.validity = validity
            place.uid = 0
        _, parts = imap.uid("FETCH", f"{place.uid + 1}:*", "(UID BODY.PEEK[HEADER.FIELDS (MESSAGE-ID)])")
    message_ids = []
    for head, text in (part for part in parts if isinstance(part, tuple)):
        uid = _UID.search(head)
        if uid is None or int(uid[1]) <= place.uid:
            continue  # Skip a message that was already seen. The IMAP range "N:*" always includes the newest message.
        place.uid = max(place.uid, int(uid[1]))
        message_ids += [
            message_id
            for message_id in (raw_id.decode(errors="replace") for raw_id in _ID.findall(text))
            if _belongs_to_run(message_id, run)
        ]
    return message_ids


def fetch_run_messages(service: ProbedService, account: ProbeAccount, run: str) -> MailboxContents:
    """Return the test messages of the prober run `run` that are in the mailbox, with the digests of their bodies."""
    digests: dict[str, list[str]] = {}
    with _open_inbox(service, account) as imap:
        uids = _search_run_uids(imap, run)
        for begin in range(0, len(uids), FETCHED_MAX):
            uid_set = ",".join(map(str, uids[begin : begin + FETCHED_MAX]))
            status, parts = imap.uid("FETCH", uid_set, "(BODY.PEEK[])")
            if status != "OK":
                raise imaplib.IMAP4.error(f"FETCH: {parts!r}"[:200])
            for _, text in (part for part in parts if isinstance(part, tuple)):
                head, _, body = text.replace(b"\r\n", b"\n").partition(b"\n\n")
                for message_id in (raw_id.decode(errors="replace") for raw_id in _ID.findall(head)[:1]):
                    if _belongs_to_run(message_id, run):
                        digests.setdefault(message_id, []).append(body_digest(body))
    return MailboxContents(digests, tuple(uids))


def remove_run_messages(service: ProbedService, account: ProbeAccount, run: str) -> None:
    """Delete the test messages of the prober run `run` from the mailbox. All other messages are kept."""
    with _open_inbox(service, account, readonly=False) as imap:
        uids = _search_run_uids(imap, run)
        for begin in range(0, len(uids), FETCHED_MAX):
            uid_set = ",".join(map(str, uids[begin : begin + FETCHED_MAX]))
            imap.uid("STORE", uid_set, "+FLAGS.SILENT", r"(\Deleted)")
            _, capabilities = imap.capability()  # Servers report fewer capabilities before the login, so ask again.
            if b"UIDPLUS" in b" ".join(capabilities).upper().split():
                imap.uid("EXPUNGE", uid_set)


def _search_run_uids(imap: imaplib.IMAP4, run: str) -> list[int]:
    status, response = imap.uid("SEARCH", "HEADER", "Message-ID", f'"{run}."')
    if status != "OK":
        raise imaplib.IMAP4.error(f"SEARCH: {response!r}"[:200])
    return [int(word) for word in (response[0] or b"").split()]


def _belongs_to_run(message_id: str, run: str) -> bool:
    return message_id.startswith(f"{run}.") and message_id.endswith(f"@{DOMAIN}")


@contextlib.contextmanager
def _open_inbox(service: ProbedService, account: ProbeAccount, readonly: bool = True) -> Iterator[imaplib.IMAP4]:
    context = client_context(None)
    imap = _ImapConnection(service, account.tls_name or service.host, context)
    try:
        if not service.protocol.tls and "STARTTLS" in imap.capabilities:
            imap.starttls(context)
        elif not service.protocol.tls and not account.plain:
            raise TlsNotOffered(
                f"{service.endpoint} offers no TLS: the password was not sent (--plain sends it anyway)"
            )
        imap.login(account.user, account.password)
        status, data = imap.select("INBOX", readonly=readonly)
        if status != "OK":
            raise imaplib.IMAP4.error(f"SELECT: {data!r}"[:200])
        yield imap
        imap.logout()
    finally:
        with contextlib.suppress(OSError):
            imap.shutdown()


# The code below decides what became of each message. A message that was acknowledged but is not in the mailbox is lost.
# If the connection broke after the body was sent, the outcome is unknown.

# Each list of lost, duplicated or corrupt messages in the totals keeps at most this many ids.
NAMED_MAX = 100


@dataclass
class MessageState:
    """What is known about one test message that was sent."""

    digest: str
    # The outcome of the delivery attempt. It is INFO, meaning unknown, until the attempt has ended.
    outcome: str = INFO
    ended_ms: float = 0.0  # When the delivery attempt ended, or 0 while it is running.
    seen: bool = False  # True once the message has been seen in the mailbox.


@dataclass(frozen=True, kw_only=True)
class DeliveryVerdict:
    """What became of a set of test messages. The numbers are counts, and the tuples hold Message-IDs."""

    sent: int
    acknowledged: int
    found: int
    lost: tuple[str, ...]
    duplicated: tuple[str, ...]
    corrupt: tuple[str, ...]
    unknown: int  # The messages that the server may or may not have accepted, and that are not in the mailbox.
    recovered: int  # The messages that are in the mailbox although the server never acknowledged them.

    @property
    def is_clean(self) -> bool:
        return not (self.lost or self.corrupt)


@dataclass
class DeliveryLedger:
    """Tracks the sent test messages. Old ones are kept only as totals (`settled`), so the prober can run for months."""

    open: dict[str, MessageState] = field(default_factory=dict)
    settled: list[DeliveryVerdict] = field(default_factory=list)

    def missing_ids(self) -> list[str]:
        """Return the ids of the messages that were acknowledged, but not yet seen in the mailbox."""
        return [message_id for message_id, state in self.open.items() if state.outcome == OK and not state.seen]

    def compute_verdict(
        self, copies: Mapping[str, Sequence[str]], chosen: Sequence[str] | None = None
    ) -> DeliveryVerdict:
        """Compare the sent messages with those in the mailbox, to find lost, duplicated and corrupt messages.

        `copies` maps each Message-ID in the mailbox to the body digests of all messages with that id.
        """
        states = {message_id: self.open[message_id] for message_id in (self.open if chosen is None else chosen)}

        def those(outcome: str, there: bool) -> list[str]:
            return [
                message_id
                for message_id, state in states.items()
                if state.outcome == outcome and bool(copies.get(message_id)) is there
            ]

        corrupt = [
            message_id
            for message_id, state in states.items()
            if any(digest != state.digest for digest in copies.get(message_id, ()))
        ]
        return DeliveryVerdict(
            sent=len(states),
            acknowledged=sum(state.outcome == OK for state in states.values()),
            found=sum(bool(copies.get(message_id)) for message_id in states),
            lost=tuple(those(OK, there=False)),
            duplicated=tuple(message_id for message_id in states if len(copies.get(message_id, ())) > 1),
            corrupt=tuple(corrupt),
            unknown=len(those(INFO, there=False)),
            recovered=len(those(INFO, there=True)) + len(those(FAIL, there=True)),
        )

    def finalize(self, copies: Mapping[str, Sequence[str]], chosen: Sequence[str]) -> DeliveryVerdict:
        """Add the final results of the `chosen` messages to the totals, and forget those messages."""
        verdict = self.compute_verdict(copies, chosen)
        for name in chosen:
            del self.open[name]
        self.settled = [sum_verdicts([*self.settled, verdict])]
        return verdict


def sum_verdicts(verdicts: Sequence[DeliveryVerdict]) -> DeliveryVerdict:
    def names(key: str) -> tuple[str, ...]:
        return tuple(name for v in verdicts for name in getattr(v, key))[:NAMED_MAX]

    def count(key: str) -> int:
        return sum(getattr(v, key) for v in verdicts)

    return DeliveryVerdict(
        sent=count("sent"),
        acknowledged=count("acknowledged"),
        found=count("found"),
        lost=names("lost"),
        duplicated=names("duplicated"),
        corrupt=names("corrupt"),
        unknown=count("unknown"),
        recovered=count("recovered"),
    )

"""Queries Postfix's lookup tables, queue and log for the test mail, and submits that mail."""

import contextlib
import json
import re
import smtplib
import socket
from collections.abc import Callable, Container, Iterator, Sequence
from dataclasses import dataclass
from email.parser import HeaderParser
from functools import cached_property
from typing import Any

from hamail.core.model.mailtest import TIMEOUT_S
from hamail.services.postfix import commands, settings
from hamail.services.postfix.settings import Listener, PostfixInstance
from hamail.system import mail_socket
from hamail.system.errors import HamailError
from hamail.system.mail_client import split_endpoint
from hamail.system.patience import stretched_s
from hamail.system.programs import SYSTEM_PATH, ProgramError, Result, run
from hamail.system.systemd import journal

SMTP_TIMEOUT_S = 30
LOG_BYTES = 4 << 20  # How much of a file's end is read.
_OUTCOME = re.compile(r"status=|discard|reject|redirect")  # Matches a log line that shows what became of a mail.
PROGRAM_TIMEOUT_S = 30
_LISTABLE_TABLES = ("hash:", "btree:", "lmdb:", "texthash:", "inline:")


@dataclass(frozen=True)
class QueuedMail:
    """A mail in Postfix's queue. `queue` is a name such as "deferred", and `reason` is why it was delayed."""

    id: str
    queue: str
    reason: str


class PostfixTools:
    """Runs the programs of one Postfix instance through `run`. Every method may raise ProgramError."""

    def __init__(self, folder: str, run: Callable[..., Result]) -> None:
        self.folder = folder
        self._run = run

    def run(self, program: str, *words: str, codes: tuple[int, ...] = (0,)) -> str:
        return self._run(*commands.command(program, "-c", self.folder, *words), codes=codes).stdout

    def sendmail(self, address: str, text: str) -> None:
        self._run(
            *commands.command("sendmail", "-C", self.folder, "-i", "-f", "<>", "--", address), stdin=text.encode()
        )

    @cached_property
    def instance(self) -> PostfixInstance:
        return settings.read_instance(lambda *words: self._run(*words).stdout, self.folder)

    def list_entries(self, setting: str) -> list[str]:
        """Return the entries of a list setting. Any "proxy:" prefix is removed, so that tables are read directly."""
        return [item.removeprefix("proxy:") for item in settings.split_list_value(self.instance.value(setting))]

    def lookup(self, setting: str, key: str) -> str:
        """Look `key` up in the tables of this setting, and return the first answer or ""."""
        # Skip NIS tables, which are in Postfix's defaults but are rarely set up.
        tables = [table for table in self.list_entries(setting) if not table.startswith("nis:")]
        return next((answer for table in tables if (answer := self._query(table, key))), "")

    def table_keys(self, setting: str) -> Iterator[str]:
        """Yield the keys of the tables in this setting, and skip tables that cannot be listed."""
        for table in self.list_entries(setting):
            yield from self._keys_of(table)

    def _keys_of(self, table: str) -> Iterator[str]:
        with contextlib.suppress(ProgramError):
            yield from (line.split("\t")[0] for line in self.run("postmap", "-s", table).splitlines())

    def domains(self, setting: str) -> Iterator[str]:
        """Yield the entries of a list of domains, with each file name replaced by the file's entries."""
        for item in self.list_entries(setting):
            if item.startswith("/"):
                yield from settings.split_list_value(re.sub(r"#.*", "", _read_file_tail(item)))
            else:
                yield item

    def listable_domains(self, setting: str) -> Iterator[str]:
        """Yield a list's entries, and the keys of its tables in files. Listing any other would log a fatal error."""
        for entry in self.domains(setting):
            if entry.startswith(_LISTABLE_TABLES):
                yield from self._keys_of(entry)
            else:
                yield entry

    def lists_domain(self, setting: str, domain: str) -> bool:
        """True if the setting includes the domain. The first match decides, and "!" before an entry excludes."""
        for item in self.domains(setting):
            entry = item.removeprefix("!")
            is_table = ":" in entry
            matches = self._query(entry, domain) if is_table else entry.lower() == domain.lower()
            if matches:
                return entry == item
        return False

    def _query(self, table: str, key: str) -> str:
        return self.run("postmap", "-q", key, table, codes=(0, 1)).strip()

    def _queue_entries(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.run("postqueue", "-j").split("\n")[:-1]]

    def recipients_on_hold(self) -> dict[str, list[str]]:
        """Return the recipients of each mail in the hold queue, by its ID."""
        held = (entry for entry in self._queue_entries() if entry["queue_name"] == "hold")
        return {entry["queue_id"]: [recipient["address"] for recipient in entry["recipients"]] for entry in held}

    def find_in_queue(self, message_id: str, since_s: float) -> Iterator[QueuedMail]:
        """Yield the test mail's queue entries. They are found by Message-ID, because a filter changes the queue ID."""
        for entry in self._queue_entries():
            if entry["arrival_time"] < int(since_s) - 1 or "@" in entry["sender"]:
                continue
            try:
                header = self.run("postcat", "-hq", entry["queue_id"])
            except ProgramError:
                continue  # The mail has just left the queue.
            if HeaderParser().parsestr(header).get("Message-ID", "").strip() == message_id:
                reasons = (recipient.get("delay_reason", "") for recipient in entry["recipients"])
                yield QueuedMail(entry["queue_id"], entry["queue_name"], "; ".join(filter(None, reasons)))

    def retry(self, mail: QueuedMail) -> None:
        # `postqueue -i` fails if Postfix's flush service is disabled. Ignore that, and the test will report the mail as
        # deferred.
        with contextlib.suppress(ProgramError):
            self.run("postqueue", "-i", mail.id)

    def remove(self, mail: QueuedMail) -> None:
        self.run("postsuper", "-d", mail.id, mail.queue)

    def logged_outcome(self, message_id: str, since_s: float) -> str:
        """Return the log line that shows what happened to this mail, or "" if there is none."""
        for text in self._log_texts(since_s):
            for queue_id in reversed(re.findall(rf"(\w+): message-id={re.escape(message_id)}", text)):
                lines = [line for line in re.findall(rf"\b{queue_id}: .*", text) if _OUTCOME.search(line)]
                if lines:
                    return str(lines[-1])
        return ""

    def delete_all_queued_mail(self) -> None:
        self.run("postsuper", "-d", "ALL")

    def _log_texts(self, since_s: float) -> Iterator[str]:
        yield _read_file_tail(self.instance.value("maillog_file") or "/var/log/mail.log")
        with contextlib.suppress(ProgramError):
            yield self._run(*journal.mail_log(since_s, count=20_000)).stdout


def _read_file_tail(name: str) -> str:
    path = commands.installation().file(name)
    if not path.is_file():
        return ""
    with path.open("rb") as file:
        file.seek(max(0, path.stat().st_size - LOG_BYTES))
        return file.read(LOG_BYTES).decode(errors="replace")


# The test mail is submitted where mail from other servers comes in, so that it passes the same filters.

SMTP_PORT = 25
SUBMISSION_PORT = 587
LOGIN_REQUIRED = 530
Entry = tuple[PostfixTools, Listener]  # A listener at which mail can be handed in, with its instance.


def outside_listener(instances: Sequence[PostfixTools]) -> Entry | None:
    """Return the listener at which mail from other servers comes in, with its instance."""
    candidates = [
        (postfix, listener)
        for postfix in instances
        for listener in postfix.instance.listeners()
        if _accepts_outside_mail(listener)
    ]
    return min(candidates, key=lambda pair: split_endpoint(pair[1].endpoint)[1] != SMTP_PORT, default=None)


def submit(instances: Sequence[PostfixTools], address: str, text: str, offered: Entry | None = None) -> str:
    """Submit the test mail by SMTP, or with sendmail if SMTP needs a login. Raises HamailError.

    Return a description of the method that was used. `offered` replaces the listener for mail from other servers.
    """
    offered = offered or outside_listener(instances)
    if offered:
        postfix, listener = offered
        host, port = split_endpoint(listener.endpoint)
        where = f"port {port} of {host}"
        try:
            _send(_SmtpClient(listener, postfix.instance.value("myhostname")), address, text)
            return f"accepted by Postfix on {where}"
        except smtplib.SMTPRecipientsRefused as error:
            code, reply = error.recipients[address]
        except smtplib.SMTPResponseException as error:
            code = error.smtp_code
            reply = error.smtp_error if isinstance(error.smtp_error, bytes) else b""
        except OSError as error:
            raise HamailError(f"Postfix does not answer on {where}: {error.strerror or error}") from error
        if code != LOGIN_REQUIRED:
            raise HamailError(f"Postfix refused the mail on {where}: {code} {reply.decode(errors='replace')}")
    instances[0].sendmail(address, text)
    return "accepted by Postfix's sendmail command, since no port takes mail from other servers"


def _accepts_outside_mail(listener: Listener) -> bool:
    """True if the listener is on port 25, or is a port to which HAProxy forwards the connections for port 25."""
    port = split_endpoint(listener.endpoint)[1]
    return port == SMTP_PORT or (listener.proxy and not listener.tls and port != SUBMISSION_PORT)


class _SmtpClient(smtplib.SMTP):
    def __init__(self, listener: Listener, hostname: str) -> None:
        self._proxy = listener.proxy
        super().__init__(*split_endpoint(listener.endpoint), hostname, stretched_s(SMTP_TIMEOUT_S))

    def _get_socket(self, host: str, port: int, timeout: float) -> socket.socket:
        return mail_socket.connect((host, port), timeout, proxy=self._proxy)


def _send(smtp: smtplib.SMTP, address: str, text: str) -> None:
    with contextlib.closing(smtp):
        # If the server refuses STARTTLS, continue without TLS, as a sending mail server would.
        with contextlib.suppress(smtplib.SMTPNotSupportedError, smtplib.SMTPResponseException):
            smtp.starttls()
        smtp.sendmail("", [address], text.replace("\n", "\r\n").encode(), [] if address.isascii() else ["SMTPUTF8"])
        with contextlib.suppress(OSError):
            smtp.quit()


def run_checked(*words: str, stdin: bytes = b"", codes: Container[int] = (0,), holds_locks: bool = False) -> Result:
    """Run a program of Postfix or Dovecot. Raises ProgramError on a fatal message or an exit code not in `codes`."""
    done = run(words, PROGRAM_TIMEOUT_S, stdin=stdin, env={"PATH": SYSTEM_PATH, "LC_ALL": "C"}, holds_locks=holds_locks)
    # Check the error output too, because postmap exits with 1 both for "not found" and for real errors.
    if done.code not in codes or ": fatal: " in done.stderr:
        errors = [line for line in done.stderr.strip().splitlines() if "Debug: " not in line]
        raise ProgramError("; ".join(errors[-3:]) or f"{words[0]} ended with exit code {done.code}")
    return done


# How long to wait for the test mail's delivery. The last 20 s of the test's timeout are reserved for cleaning up.
DELIVERY_S = TIMEOUT_S - 20


# The test mail has an empty envelope sender, so it causes neither a bounce nor a vacation reply.
MESSAGE = """\
From: hamail <postmaster@{domain}>
To: <{address}>
Subject: Test mail from hamail
Date: {date}
Message-ID: {message_id}
Auto-Submitted: auto-generated
MIME-Version: 1.0
Content-Type: text/plain; charset=us-ascii

Your administrator is testing whether mail is delivered.
This message is normally removed at once. You can delete it.

{token}
"""

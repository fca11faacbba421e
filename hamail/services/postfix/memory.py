"""What the checks of a Postfix remember from one monitor to the next.

All of it is kept in a state file on this node. What has been learnt about the server is also kept in the queue's
folder, so that it moves with the mail, and the next node knows what used to work.

A "trial" is a test transaction by hamail itself, and an "envelope" is the client and the addresses that it poses as.
"""

from contextlib import suppress
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple

from msgspec import Struct, field

from hamail.ocf.notes import Note
from hamail.ocf.saved_state import delete_note
from hamail.services.base.mail_log import Position
from hamail.services.base.outcomes import Attempt
from hamail.services.base.regular_users import RegularUsers
from hamail.services.postfix.settings import PostfixInstance
from hamail.system.stored_records import HintRecord

LEARNT_FILE = "hamail-paths"


class MailPath(StrEnum):
    """A way that mail takes through Postfix."""

    RECEIVE = "receive"  # Other servers hand in mail.
    SUBMIT = "submit"  # Users log in and hand in mail.
    DELIVER = "deliver"  # Mail goes from the queue to the mailboxes.
    SEND_OUT = "send out"  # Mail goes from the queue to other servers.
    SENDMAIL = "sendmail"  # Local programs hand in mail.


class Envelope(NamedTuple):
    """A client and its mail. Only a user who has logged in has a `login` and an outside `recipient`."""

    client: str
    sender: str
    login: str = ""
    recipient: str = ""
    port: int = 0


class NewMail(Struct):
    """A mail that smtpd has begun to take."""

    at_s: float
    client: str
    login: str
    sender: str | None = None  # None until the queue manager has taken the mail.
    recipients: list[str] | None = None  # A few of them. They are read only if the mail seems stuck.
    is_tried: bool = False  # True after the first attempt to deliver it.


class Learnt(Struct, kw_only=True):
    """What has worked on this server, and what is broken. It moves with the queue."""

    recipients: list[str] = []  # Users whose mail has been delivered.
    destinations: dict[str, str] = {}  # Each domain that has taken mail, with its server. The latest comes last.
    networks: list[str] = []  # The networks from which other servers have handed in mail. The latest comes last.
    senders: list[int] = []  # The checksums of those servers' sender addresses. The latest comes last.
    seen: list[Envelope] = []  # The envelopes of real mail that was accepted.
    proven: list[Envelope] = []  # The envelopes that have passed a trial.
    proven_content: list[MailPath] = []  # The paths on which the test mail has passed the filters.
    regulars: RegularUsers = field(default_factory=RegularUsers)  # The users who log in, and their refused logins.
    has_smtpd_started: bool = False  # True once a trial has got a greeting.
    has_tls_worked: bool = False  # True once a trial has completed TLS.
    has_postdrop_worked: bool = False  # True once postdrop has accepted a trial.
    broken: dict[MailPath, list[Attempt]] = {}  # The paths that are broken, with their failures.

    def essence(self) -> object:
        """Return the part whose change is worth a write to the storage."""
        amounts = (len(self.recipients), len(self.destinations), len(self.networks), len(self.regulars.addresses))
        successes = (
            self.has_smtpd_started,
            self.has_tls_worked,
            self.has_postdrop_worked,
            self.regulars.proven_settings,
        )
        return amounts, successes, list(self.proven), list(self.proven_content), sorted(self.broken)


class Memory(Struct, kw_only=True):
    """All that the checks know about the running Postfix. A start forgets everything but `learnt`."""

    learnt: Learnt = field(default_factory=Learnt)
    position: Position = Position()  # How far the log has been read.
    mails: dict[str, NewMail] = {}  # By queue ID.
    failures: dict[MailPath, list[Attempt]] = {}  # Each path's failed attempts since its last success.
    # The refusals that known senders have got since mail last came in, by the checksum of the sender's address.
    refused_senders: dict[int, str] = {}
    picked_up: list[str] = []  # The latest local mails. pickup also logs one that a filter then defers.
    complaint: tuple[float, str] = (0, "")  # The last error that a program other than smtpd has logged, and when.
    users: list[str] = []  # A sample of the users that the tables list.
    unwelcome: list[Envelope] = []  # The envelopes that have not passed their first trial.
    late_mails: list[str] = []  # The queue IDs of test mails for which a filter has needed too long.
    done_s: dict[str, float] = {}  # When each occasional check has last run, by the check's name.
    settings_mark: str = ""  # A checksum that changes with the configuration.
    silent_since_s: dict[MailPath, float] = {}  # Since when the trials have got no answer.
    waiting_since_s: dict[MailPath, float] = {}  # Since when connections have not been accepted.
    failed_since_s: dict[MailPath, float] = {}  # Since when the trials have failed.
    excused: dict[MailPath, str] = {}  # The error that the trials have got while real clients were served.
    well_s: float = 0  # The Unix time until which all was well. Later log lines may explain an outage.
    served_s: dict[MailPath, float] = {}  # The last success on each path, or the start if it worked until then.
    owners: dict[str, str] = {}  # The systemd unit behind each service that Postfix needs.


_MEMORY = Note(Memory)
_LEARNT = HintRecord(Learnt, durable=False)


def _note_name(folder: str) -> str:
    return f"postfix-{folder}.paths"


def forget_since_start(folder: str) -> None:
    delete_note(_note_name(folder))


def load(instance: PostfixInstance, started_s: float) -> Memory:
    """Return the memory. After a start, it has only what was learnt. This hangs if the storage is dead."""
    if memory := _MEMORY.read(_note_name(instance.folder)):
        return memory
    learnt = _LEARNT.read(Path(instance.queue, LEARNT_FILE)) or Learnt()
    served_s = {path: started_s for path in MailPath if path not in learnt.broken}
    return Memory(learnt=learnt, position=Position(started_s), failures=dict(learnt.broken), served_s=served_s)


def save(instance: PostfixInstance, memory: Memory, *, has_learnt: bool) -> None:
    _MEMORY.write(_note_name(instance.folder), memory)
    if has_learnt:
        with suppress(OSError):  # On a full disk, the next node has to learn it again.
            _LEARNT.write(Path(instance.queue, LEARNT_FILE), memory.learnt)

"""Notifications, and the record of what has been sent. Nodes exchange that record outside the Raft log (ADR 37).

A channel is one way to notify administrators, such as mail or a webhook. Any node may send a notification, even without
a majority, so the record keeps the others from sending it again.
"""

from enum import Enum, StrEnum, auto

from msgspec import Struct
from msgspec.structs import replace

from hamail.core.model.alerts import Alert
from hamail.core.model.base import GroupName, LogIndex, NodeName
from hamail.core.model.cluster_spec import Channel, ChannelName
from hamail.core.model.state import Severity

TEST_PATH = "notify-test"  # The route in the control API.
SEND_LIMIT_S = 20  # The time limit for one node's attempt to hand a notification over.
CONFIRM_LIMIT_S = 600  # How long a relay may then take to confirm it (RFC 5321, section 4.5.3.2.6).


class MoveSummary(Struct, frozen=True, kw_only=True):
    """A switchover or failover, as a notification describes it."""

    move: LogIndex  # The move's id.
    group: GroupName
    source: NodeName | None
    target: NodeName | None
    trigger: str  # The kind of event that started the move, such as "node lost".
    cause: str
    at_ms: int
    outage_ms: int | None
    next_step: str
    drill: bool = False  # True if a drill caused the move.


class Notification(Struct, frozen=True, kw_only=True):
    """One notification. It is also the body of a generic webhook, and the standard input of a command channel."""

    schema: int = 1
    id: str  # Identifies the notification. A duplicate has the same id.
    cluster: str
    node: NodeName  # The node that wrote the notification.
    at_ms: int
    kind: str  # takeover | alert | reminder | resolved | test
    severity: Severity
    title: str
    text: str
    takeovers: tuple[MoveSummary, ...] = ()
    alerts: tuple[Alert, ...] = ()
    resolved: tuple[Alert, ...] = ()

    def for_programs(self) -> "Notification":
        """Return a copy whose text begins with the title, because a user's program may pass on the text alone."""
        return replace(self, text=f"{self.title}\n\n{self.text}")


class ReportedAlert(Struct, frozen=True, kw_only=True):
    """The record of the last notification about one alert. Between two nodes' records, the higher version wins."""

    version: int
    at_ms: int
    alert: Alert | None = None  # None if the alert has ended.
    steps: tuple[str, ...] = ()  # The advice to the administrator that the notification contained.
    # True if the alert skipped its usual delay, to be sent with a failover's notification.
    early: bool = False
    returns: int = 0  # How often in a row the alert came back soon after it had ended.


class OutboxEntry(Struct, frozen=True, kw_only=True):
    """A notification in the outbox. The entry stays after sending, so that no other node sends it again."""

    version: int
    at_ms: int
    notification: Notification | None = None  # The notification to send; None once no channel still has to send it.
    waiting: tuple[ChannelName, ...] = ()  # The channels that still have to send it.
    sent: bool = False  # True once at least one channel has sent the notification.
    # The recipients that already have a partly delivered notification, as "CHANNEL ADDRESS".
    served: tuple[str, ...] = ()
    alone: bool = False  # True if the node that wrote the notification had no contact with a majority.
    # For each channel: the number of deliveries that were never confirmed, and the time of the last attempt.
    unconfirmed: dict[ChannelName, tuple[int, int]] = {}


class NotificationLedger(Struct, frozen=True, kw_only=True):
    """The record of reported alerts and sent notifications. Nodes exchange it, so that nothing is sent twice."""

    # The last notification about each alert. The key is the alert's name and subject, as "NAME SUBJECT".
    alerts: dict[str, ReportedAlert] = {}
    moves: dict[GroupName, LogIndex] = {}  # The id of each group's last move that the notifier has handled.
    outbox: dict[str, OutboxEntry] = {}  # The notifications that are waiting or were sent, by id.


class NotifierState(Struct, frozen=True, kw_only=True):
    """The state of a node's notifier, which the node sends to the others whenever it changes."""

    life: str  # An id that changes with every start of hamaild.
    ledger: NotificationLedger = NotificationLedger()
    quorum: bool = False  # True if the node is in contact with a majority.
    busy: tuple[ChannelName, ...] = ()  # The channels through which the node is sending now.
    pending: tuple[tuple[ChannelName, str], ...] = ()  # The channel and id of each delivery that awaits confirmation.
    channels: dict[ChannelName, str] = {}  # The error of each channel on this node; "" if the channel works.
    own: tuple[Alert, ...] = ()  # The alerts that only this node can see.


class SendOrder(Struct, frozen=True, kw_only=True):
    """The request from hamaild to hamail-notify."""

    channel: Channel
    notification: Notification | None = None  # If None, the channel is only checked, and nothing is sent.
    accepts_pending: bool = False  # hamaild always sets this, because the sender of hamail 0.5.0 reads it.


class SendFailureKind(StrEnum):
    """The kinds of failure to send a notification. The kind decides when and how hamail tries again."""

    # The connection failed or a file is missing. A test without a message can detect that this is fixed.
    CONNECTION = "connection"
    # The login failed. A test of the channel can detect that this is fixed, but frequent tests may lock the account.
    LOGIN = "login"
    # The receiver has a temporary failure. Only sending a real message shows when the receiver has recovered.
    RECEIVER = "receiver"
    ADDRESS = "address"  # The receiver does not accept this node's URL or token.
    MESSAGE = "message"  # The receiver refuses this message, but may accept others.
    RECIPIENT = "recipient"  # A relay has deferred some of the recipients.


class SendOutcome(Enum):
    SENT = auto()  # The message was sent or, in a test without sending, could have been.
    PENDING = auto()  # The receiver has the message and is slow to confirm it. A final result follows.
    UNCONFIRMED = auto()  # The attempt has ended, and the message may or may not have arrived.
    FAILED = auto()


class SendResult(Struct, frozen=True, kw_only=True):
    """The result of one attempt. The flags `sent`, `pending` and `unconfirmed` are how `outcome` is encoded."""

    sent: bool = False
    # The error, if any. It can be set even if `sent` is true, when a relay has refused one of several recipients.
    error: str = ""
    obstacle: SendFailureKind = SendFailureKind.CONNECTION
    # The recipients that need no retry, if a relay has deferred only some recipients.
    served: tuple[str, ...] = ()
    # The next two are not kinds of obstacle, because an older node could not read a new kind.
    pending: bool = False
    unconfirmed: bool = False
    retry_after_s: int = 0  # The pause that the receiver has asked for.

    @property
    def outcome(self) -> SendOutcome:
        if self.sent:
            return SendOutcome.SENT
        if self.pending:
            return SendOutcome.PENDING
        return SendOutcome.UNCONFIRMED if self.unconfirmed else SendOutcome.FAILED


class NotifyTestRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    channel: ChannelName = ""  # The channel to test. An empty name means all channels.
    node: NodeName = ""


class SendAttempt(Struct, frozen=True, kw_only=True):
    channel: ChannelName
    node: NodeName
    sent: bool
    error: str = ""


class NotifyTest(Struct, frozen=True, kw_only=True):
    attempts: tuple[SendAttempt, ...]

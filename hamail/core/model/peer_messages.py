"""The messages between hamaild processes.

`RaftMessage` wraps the messages of the consensus library, and all other messages are hamail's own. They are sent
without waiting for a disk write, except for a `ReleaseAnswer` that confirms that a lease has expired.

A lease is a majority's time-limited permission for one node, the owner, to run a group. An epoch numbers one period of
ownership. An answer repeats the `nonce` of its request, so that the two can be matched.
"""

from typing import TypeAlias

from msgspec import Struct

from hamail.core.model.base import DeviceName, Epoch, GroupName, Incarnation, LogIndex, NodeName, ResourceName
from hamail.core.model.client_access import ClientAccess, PortResult
from hamail.core.model.good_state import GoodState, GoodStateAnswer, GoodStateRequest
from hamail.core.model.jobs import JobReport
from hamail.core.model.lost_mail import LossReport
from hamail.core.model.mailtest import MailTest, MailTestRequest
from hamail.core.model.node_report import MailPort, NodeReport
from hamail.core.model.notifications import Notification, NotifierState, SendResult
from hamail.core.model.reason import Reason
from hamail.core.model.rehearsals import ExaminationRequest, Finding, SpareProof
from hamail.core.model.resource_reports import CopyReport, DiskTest, SpareFlaw, Trouble
from hamail.core.model.thresholds import Reachability, Reading
from hamail.core.model.unfinished_work import UnfinishedWork


class Message(Struct, frozen=True, kw_only=True, tag_field="type", omit_defaults=True):
    """The base of all messages between nodes.

    Unknown fields are ignored. Fields with their default value are not sent.
    """


class NodeCondition(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What the sender of a heartbeat says about itself."""

    # Identifies the sender's current boot and executor process. It is None on a witness, and while hamaild is not
    # connected to its executor.
    incarnation: Incarnation | None
    applied: LogIndex  # The last log entry that the sender has applied.
    ready: bool  # True if the sender has joined, its executor is connected and its state file is healthy.
    fence_ready: dict[DeviceName, str] = {}  # The error of each device's last check; "" if the device answered.
    # If not 0, the sender's hamaild is about to restart, and will send no heartbeats for at most this long.
    restarting_ms: int = 0
    stalled_ms: int = 0  # How long writes to the sender's Raft log have been blocked by its disk.
    # The sender's `detection`, if it stretches its times for it, and so bears slower messages. Otherwise 0.
    stretched_for_ms: int = 0
    version: str = ""
    edition: int = 1  # The newest version of the log's rules that the sender supports.
    # Why the sender is not ready or, if it is ready, a problem that will soon make it unready.
    detail: str = ""
    cause: Reason | None = None  # `detail` as a reason code.
    watchdog_armed: bool = False
    gateway: Reachability = Reachability.UNKNOWN
    # Whether the sender reaches any other node over the main network. Used only if the cluster has two networks.
    first_network: Reachability = Reachability.UNKNOWN
    resources: dict[GroupName, dict[ResourceName, str]] = {}  # The state of each resource on the sender.
    troubles: dict[GroupName, dict[ResourceName, Trouble]] = {}  # The problems of the sender's resources.
    # For each group, the error from the sender's last test of whether it could start the group; "" if none.
    spare: dict[GroupName, str] = {}
    # For each group, the resources that failed the sender's test of whether it could start the group.
    spare_faults: dict[GroupName, tuple[ResourceName, ...]] = {}
    # For each group, the mail that users would not see if the sender took over, because a link to the group's storage
    # is missing.
    unlinked: dict[GroupName, str] = {}
    flaws: dict[GroupName, tuple[SpareFlaw, ...]] = {}  # For each group, why the sender would not serve all its users.
    differences: dict[GroupName, str] = {}  # For each group, the files and accounts that differ from the active node's.
    proofs: dict[GroupName, SpareProof] = {}  # For each group, what the sender has proved as its spare.
    machine: str = ""  # A checksum of the sender's packages, programs and settings.
    unable: tuple[GroupName, ...] = ()  # The groups that the sender cannot start, however often it tries.
    disks: dict[GroupName, DiskTest] = {}  # The sender's tests of shared disks that are suspected of a fault.
    copies: dict[GroupName, dict[ResourceName, CopyReport]] = {}  # The agents' reports on replicated resources.
    clients: dict[GroupName, ClientAccess] = {}  # For each group that the sender runs, whether clients reach it.


class FoundOff(Struct, frozen=True):
    """A fence device has reported a silent node as off, in a check that began after the node's last heartbeat."""

    device: DeviceName
    last_beat_ms: int  # The `at_ms` of that heartbeat. The report says nothing to a node that has had another one.


class Heartbeat(NodeCondition, Message, frozen=True, kw_only=True, tag_field="type", tag="heartbeat"):
    """Shows that the sender is alive, and reports its condition and the age of each peer's last heartbeat."""

    sequence: int
    silent_ms: dict[NodeName, int]
    at_ms: int = 0  # The sender's wall clock; 0 if it is not sent.
    # When each group last served clients, as far as the sender knows, on the cluster's common clock.
    served_ms: dict[GroupName, int] = {}
    # Only from the coordinator: the condition of each node that it hears, but that another node misses.
    relayed: dict[NodeName, NodeCondition] = {}
    found_off: dict[NodeName, FoundOff] = {}

    def condition(self) -> NodeCondition:
        return NodeCondition(**{name: getattr(self, name) for name in NodeCondition.__struct_fields__})


class LeaseRequest(Message, frozen=True, kw_only=True, tag="lease_request"):
    """A group's owner asks a voter to confirm its lease.

    The voter then supports no other owner for `Timings.wait_ms`, counted from when it receives the request.
    """

    group: GroupName
    epoch: Epoch
    # The time on the owner's clock when it sent the request. The voter's promise begins later, so the owner can safely
    # count its lease from this time.
    nonce: int
    # How long the voter must support no other owner. It is sent because the owner's and the voter's timings may differ
    # while the configuration changes.
    wait_ms: int = 0


class LeaseAnswer(Message, frozen=True, kw_only=True, tag="lease_answer"):
    group: GroupName
    epoch: Epoch
    nonce: int
    promised: bool
    why: str = ""


class ReleaseRequest(Message, frozen=True, kw_only=True, tag="release_request"):
    """The coordinator asks a voter whether the lease that the voter confirmed for the group's owner has expired.

    `epoch` identifies that owner's period of ownership.
    """

    group: GroupName
    epoch: Epoch


class ReleaseAnswer(Message, frozen=True, kw_only=True, tag="release_answer"):
    """A voter's answer to whether an owner's lease has expired.

    Before the voter answers `yes`, it stores that answer on disk, and it never renews that lease again.
    """

    group: GroupName
    epoch: Epoch
    yes: bool
    remaining_ms: int = 0


class RaftMessage(Message, frozen=True, kw_only=True, tag="raft"):
    """A message of the consensus library. The adapter decodes `payload` with its own strict codec."""

    payload: bytes


class ReportRequest(Message, frozen=True, kw_only=True, tag="report_request"):
    """Asks a node for a report on its machine and its links. No cluster decision depends on the `ReportAnswer`."""

    nonce: int
    # If True, the node checks only its storage and addresses again, which is quicker than a full report.
    troubles_only: bool = False
    # The group that is about to move to the node. The report then needs only what the checks before a move use.
    incoming: GroupName = ""


class ReportAnswer(Message, frozen=True, kw_only=True, tag="report_answer"):
    nonce: int
    report: NodeReport


class Ping(Message, frozen=True, kw_only=True, tag="ping"):
    nonce: int


class Pong(Message, frozen=True, kw_only=True, tag="pong"):
    nonce: int
    at_us: int  # The wall clock of the answering node.


class RevocationMessage(Message, frozen=True, kw_only=True, tag="revoked"):
    """The list of revoked certificates, signed by the CA. It is handled outside the decision engine."""

    statement: str


class DeadPathsReport(Message, frozen=True, kw_only=True, tag="dead_paths"):
    """The peers that the sender reaches over only one of two networks. The decision engine does not see this."""

    networks: dict[NodeName, str]  # For each peer, the network that is down: "first" or "second".


class ReadingsReport(Message, frozen=True, kw_only=True, tag="readings"):
    """The sender's measurements for threshold alerts. They are handled outside the decision engine."""

    readings: tuple[Reading, ...] = ()
    jobs: tuple[JobReport, ...] = ()  # All that the sender knows about jobs and backups.
    work: tuple[UnfinishedWork, ...] = ()  # The work that is running or was interrupted on the sender.
    losses: tuple[LossReport, ...] = ()  # All that the sender knows about lost mail.
    good_states: tuple[GoodState, ...] = ()  # The sender's copy of each group's last good state.
    # True if the sender has just started, and wants all readings that the receiver knows.
    asks: bool = False


class DigestsRequest(Message, frozen=True, kw_only=True, tag="digests_ask"):
    """A spare asks the active node for the digests of a group's mail configuration and accounts."""

    nonce: int
    group: GroupName
    known: int | None = None  # The checksum of the last response. The digests are left out if it still applies.


class DigestsResponse(Message, frozen=True, kw_only=True, tag="digests_told"):
    nonce: int
    checksum: int
    digests: dict[ResourceName, dict[str, str]] = {}


class PortCheckRequest(Message, frozen=True, kw_only=True, tag="ports_ask"):
    """The active node asks another node to connect to a group's mail ports."""

    nonce: int
    group: GroupName
    epoch: Epoch
    ports: tuple[MailPort, ...] = ()
    talk: tuple[MailPort, ...] = ()  # On these ports, also wait for the greeting and complete TLS.
    forget: tuple[MailPort, ...] = ()  # These ports were closed on purpose.
    brief: bool = False  # If True, do not wait for slow answers.
    node: NodeName = ""  # If set, only knock on the ports, at this node's own address.
    retest: bool = False  # If True, check no port, but repeat the test of whether the receiver could take over.


class PortCheckResponse(Message, frozen=True, kw_only=True, tag="ports_told"):
    nonce: int
    results: tuple[PortResult, ...] = ()  # One for each port of the request, or none if the request was refused.
    tested: bool = False


class ConfigCheckRequest(Message, frozen=True, kw_only=True, tag="config_ask"):
    """Asks a node whether it could use this configuration. The check runs outside the decision engine."""

    nonce: int
    source: str  # The configuration as TOML.


class ConfigCheckResponse(Message, frozen=True, kw_only=True, tag="config_told"):
    nonce: int
    problems: tuple[str, ...]
    doubts: tuple[str, ...] = ()  # The checks that the node could not run.


class PeerMailTestRequest(Message, frozen=True, kw_only=True, tag="mail_test_ask"):
    """Asks the active node to send a test mail. It is handled outside the decision engine."""

    nonce: int
    request: MailTestRequest


class PeerMailTestResponse(Message, frozen=True, kw_only=True, tag="mail_test_told"):
    nonce: int
    test: MailTest


class PeerExaminationRequest(Message, frozen=True, kw_only=True, tag="examine_ask"):
    """Asks a spare to rehearse or compare now. Only a node whose heartbeats have `machine` knows this message."""

    nonce: int
    request: ExaminationRequest


class PeerExaminationResponse(Message, frozen=True, kw_only=True, tag="examine_told"):
    nonce: int
    finding: Finding


class PeerGoodStateRequest(Message, frozen=True, kw_only=True, tag="good_state_ask"):
    """Asks the active node to compare a group with its last good state now. hamail 0.5.0 does not know this message."""

    nonce: int
    request: GoodStateRequest


class PeerGoodStateResponse(Message, frozen=True, kw_only=True, tag="good_state_told"):
    nonce: int
    answer: GoodStateAnswer


class NotifierStateUpdate(Message, frozen=True, kw_only=True, tag="notify_news"):
    """The sender's record of reported alerts and sent notifications. It is handled outside the decision engine."""

    state: NotifierState


class NotifyRequest(Message, frozen=True, kw_only=True, tag="notify_ask"):
    """Asks a node to send a notification through one of its channels. It is handled outside the decision engine."""

    nonce: int
    channel: str
    notification: Notification


class NotifyResponse(Message, frozen=True, kw_only=True, tag="notify_told"):
    nonce: int
    result: SendResult


NotifyMessage: TypeAlias = NotifierStateUpdate | NotifyRequest | NotifyResponse
AnyMessage: TypeAlias = (
    Heartbeat
    | LeaseRequest
    | LeaseAnswer
    | ReleaseRequest
    | ReleaseAnswer
    | RaftMessage
    | ReportRequest
    | ReportAnswer
    | Ping
    | Pong
    | RevocationMessage
    | ReadingsReport
    | DeadPathsReport
    | DigestsRequest
    | DigestsResponse
    | PortCheckRequest
    | PortCheckResponse
    | ConfigCheckRequest
    | ConfigCheckResponse
    | PeerMailTestRequest
    | PeerMailTestResponse
    | PeerExaminationRequest
    | PeerExaminationResponse
    | PeerGoodStateRequest
    | PeerGoodStateResponse
    | NotifyMessage
)

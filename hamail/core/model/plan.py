"""The input (`Situation`) and the output (`Plan`) of `hamailctl plan`, which predicts what hamail would do."""

from enum import StrEnum

from msgspec import Struct

from hamail.core.model.base import DeviceName, Evidence, GroupName, NodeName, ResourceName
from hamail.core.model.client_access import ClientAccess
from hamail.core.model.reason import Reason, Text
from hamail.core.model.rehearsals import SpareProof
from hamail.core.model.resource_reports import CopyReport, DiskTest, SpareFlaw, Trouble
from hamail.core.model.state import ClusterState, Event, Phase
from hamail.core.model.status import DeadPath
from hamail.core.model.thresholds import Reachability

PLAN_SCHEMA = "hamail/plan/1"


class ServiceImpact(StrEnum):
    UNINTERRUPTED = "uninterrupted"
    INTERRUPTED = "interrupted"  # The service comes back automatically.
    # The service stays down until an administrator acts or the failed part comes back, or it is not served now.
    DOWN = "down"


class PlanStep(Struct, frozen=True, kw_only=True):
    at_ms: int  # The time since the simulated fault, or from now if there is none.
    event: Event  # The predicted event. Its index is 0 if no log entry records it.
    assumed: bool = False  # True if the time depends on a duration that has never been measured.


class PhaseTime(Struct, frozen=True, kw_only=True):
    """The timing of one phase of a predicted move."""

    phase: str  # detect | fence | wait | stop | failing stop | grant | start | failing start
    node: NodeName  # The node on which the phase happens.
    # The phase's median duration in past moves; None if no move is recorded.
    usual_ms: int | None = None
    seen: int = 0  # The number of past moves of which `usual_ms` is the median.
    limit_ms: int | None = None  # The phase's time limit; None if the agents' own timeouts apply.
    parts: dict[str, int] = {}  # For the phase "start", the usual duration of each step, in milliseconds.


class GroupForecast(Struct, frozen=True, kw_only=True):
    """The predicted result for one group."""

    group: GroupName
    before: NodeName | None  # The node that serves the group now.
    after: NodeName | None  # The node that serves the group in the end.
    service: ServiceImpact
    outage_ms: int | None  # The estimated length of the outage; None if the outage does not end automatically.
    assumed: bool  # True if the estimate depends on durations that have never been measured.
    phases: tuple[PhaseTime, ...]  # The phases of the move; empty if the group does not move.
    # The sum of the phases' usual durations; None if one is unknown or nothing moves.
    usual_ms: int | None
    limit_ms: int | None  # The sum of the phases' limits; None if a phase has no limit or nothing moves.
    # The event from which the times are counted, such as "the last heartbeat from n1"; "" if the group does not move.
    counted_from: str
    phase: Phase  # The group's phase at the end of the simulation.
    trigger: str  # What triggers the group's last predicted move; "" if it does not move.
    result: str
    evidence: Evidence | None  # The proof that the former owner had stopped, which allows the predicted move.
    nodes: dict[NodeName, str]  # Why each node was chosen for the group, was eligible, or was ruled out.
    then: str  # What an administrator has to do; "" if nothing.
    estimated_from: int  # The number of past starts of the group on which the time estimate is based.
    node_causes: dict[NodeName, Reason] = {}  # `nodes` as reason codes.
    then_cause: Reason | None = None
    # A sentence on whether the group later moves back to a preferred node; "" if no such failback is configured.
    failback: str = ""
    failback_cause: Reason | None = None
    stopped: bool = False  # True if an administrator has stopped the group.


class Plan(Struct, frozen=True, kw_only=True):
    schema: str
    node: NodeName  # The node whose view the prediction starts from.
    at_ms: int
    supposed: tuple[str, ...]  # The failures that the prediction assumes.
    steps: tuple[PlanStep, ...]
    groups: tuple[GroupForecast, ...]
    at_rest: bool  # True if the simulated cluster settled. If False, the simulation was cut short.
    continues: bool  # True if every group is served in the end.


class FailureRisk(Struct, frozen=True, kw_only=True):
    """One possible failure, and its predicted effect."""

    failure: str  # A human-readable description of the failure.
    kind: str = ""  # node-down | node-cut-off | link-down | fence-fails | resource-failed
    node: NodeName = ""  # The node that fails, or one end of the link.
    supposed: tuple[str, ...]  # The failure in the syntax of `hamailctl plan --if`.
    continues: bool  # True if every group is served in the end.
    outage_ms: int | None  # The longest outage of any group; None if it does not end automatically.
    assumed: bool  # True if the estimate depends on durations that have never been measured.
    why: str  # Why service would not continue, or what it would depend on.
    causes: tuple[Reason, ...] = ()  # `why` as reason codes.


# The format id of a `Situation`, the snapshot of one node's knowledge from which `hamailctl plan` predicts. The
# snapshot comes from a running node or from a file.
SITUATION_SCHEMA = "hamail/situation/1"


class NodeFacts(Struct, frozen=True, kw_only=True):
    """What a node knows about another node from its heartbeats, or about itself."""

    # True if the node's last heartbeat arrived within the failure detection time.
    alive: bool = False
    # True if it is not `alive` for this node, but the coordinator hears it and passes its heartbeats on.
    is_relayed: bool = False
    suspected: bool = False  # True if a majority of voters no longer receive heartbeats from the node.
    accusers: tuple[NodeName, ...] = ()  # The voters that no longer receive heartbeats from the node.
    silent_ms: int = 0
    found_off_by: DeviceName = ""  # The fence device that has reported the node as off since its last heartbeat.
    ready: bool = False  # True if the node's executor is connected and its state file is healthy.
    detail: str = ""
    cause: Reason | None = None  # `detail` as a reason code.
    watchdog_armed: bool = False
    fence_ready: dict[DeviceName, str] = {}  # The error of each fence device that the node can use; "" if it works.
    restarting: bool = False
    clock_ms: int = 0  # How far the node's wall clock is ahead of the cluster's time; negative if behind.
    # The groups that the node reports as at least partly running; None if unknown.
    holds: tuple[GroupName, ...] | None = None
    # For each group, the error from the node's last test of whether it could start the group; "" if none.
    spare: dict[GroupName, str] = {}
    # For each group, the resources that failed the node's test of whether it could start the group.
    spare_faults: dict[GroupName, tuple[ResourceName, ...]] = {}
    # For each group, the mail that users would not see if the node took over, because a link to the group's storage is
    # missing.
    unlinked: dict[GroupName, str] = {}
    flaws: dict[GroupName, tuple[SpareFlaw, ...]] = {}  # For each group, why the node would not serve all its users.
    differences: dict[GroupName, str] = {}  # For each group, the files and accounts that differ from the active node's.
    proofs: dict[GroupName, SpareProof] = {}  # For each group, what the node has proved as its spare.
    unable: tuple[GroupName, ...] = ()  # The groups that the node cannot start, however often it tries.
    disks: dict[GroupName, DiskTest] = {}  # The node's tests of shared disks that are suspected of a fault.
    outside: dict[GroupName, str] = {}  # For each group that the node runs, any mail folders outside its storage.
    copies: dict[GroupName, dict[ResourceName, CopyReport]] = {}
    troubles: dict[GroupName, dict[ResourceName, Trouble]] = {}  # The problems of the resources that the node runs.
    clients: dict[GroupName, ClientAccess] = {}  # For each group that the node runs, whether clients reach it.
    gateway: Reachability = Reachability.UNKNOWN
    # Whether the node reaches any other node over the main network. Used only if the cluster has two networks.
    first_network: Reachability = Reachability.UNKNOWN

    @property
    def is_known(self) -> bool:
        """True if these facts are current."""
        return self.alive or self.is_relayed

    @property
    def problem(self) -> Text:
        """Return why the node is not ready or is impaired, or "" if it is healthy."""
        return self.cause or self.detail


class Situation(Struct, frozen=True, kw_only=True):
    """One node's view of the cluster, as input for `hamailctl plan`.

    `state` is the replicated state without its events, requests and configuration text. It has all moves, because
    decisions depend on earlier ones.
    """

    schema: str
    cluster: str
    node: NodeName  # The reporting node.
    at_ms: int
    coordinator: NodeName | None
    state: ClusterState
    heard: dict[NodeName, NodeFacts]  # What the reporting node knows about each node from heartbeats.
    retry_in_ms: dict[GroupName, int] = {}  # The time until each group that failed to start is tried again.
    # For each node that lags behind the log, how long it has kept sending heartbeats without applying new entries.
    behind_ms: dict[NodeName, int] = {}
    dead_paths: tuple[DeadPath, ...] = ()  # The pairs of nodes between which one of two networks is down.
    unserved: dict[GroupName, Reason] = {}  # What is wrong with each active group that does not serve its users.

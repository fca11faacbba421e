"""One node's current view of the cluster: the replicated state plus what the node knows from heartbeats.

`Status` is the output of `hamailctl status --json`. Its `schema` number is raised when a field changes its meaning or
is removed. The functions at the end compute the duration of a move and the length of its outage.
"""

from msgspec import UNSET, Struct, UnsetType

from hamail.core.model.alerts import Alert
from hamail.core.model.base import DeviceName, Epoch, GroupName, LogIndex, Milestone, NodeName, ResourceName
from hamail.core.model.client_access import ClientView
from hamail.core.model.cluster_spec import NotifyView, Objectives, RequiredProof
from hamail.core.model.drills import DrillRecord, Incident
from hamail.core.model.good_state import GoodState
from hamail.core.model.jobs import JobView
from hamail.core.model.lost_mail import LossReport
from hamail.core.model.protection import StepView
from hamail.core.model.reason import Reason
from hamail.core.model.rehearsals import Releases, SpareProof
from hamail.core.model.resource_reports import Trouble
from hamail.core.model.state import (
    FenceOrder,
    FenceRecord,
    Maintenance,
    Move,
    NodeShutdown,
    Phase,
    PowerOnOrder,
    RefutedFence,
    ScheduledMove,
    TimedSetting,
)
from hamail.core.model.thresholds import Reading
from hamail.core.model.unfinished_work import UnfinishedWork

# The version of the status JSON format. Version 2 replaced the fields `warnings` and `problems` with `alerts`.
STATUS_SCHEMA = 2


class NodeView(Struct, frozen=True, kw_only=True):
    """One node, as the status shows it."""

    name: NodeName
    address: str
    second_address: str = ""
    site: str = ""  # The name of the node's data centre; "" if it has none.
    public_addresses: tuple[str, ...] = ()  # Where clients reach a group on this node that has no floating address.
    witness: bool
    # True for the reporting node, and for a node whose last heartbeat arrived within the failure detection time.
    alive: bool
    suspected: bool  # True if a majority of voters no longer receive heartbeats from the node.
    silent_ms: int  # The time since the node's last heartbeat.
    joined: bool  # True if the log records that the node has joined the cluster.
    standby: bool
    ready: bool  # True if the node reports no problem. A witness or a node in standby can be ready too.
    detail: str = ""  # Why the node is not ready.
    cause: Reason | None = None  # `detail` as a reason code.
    watchdog: str = "none"  # armed | not armed | none
    fence: FenceOrder | None = None  # The pending order to fence the node, which cuts off its power or storage.
    fence_failure: str = ""  # The error of the last failed attempt to fence it.
    fence_failure_cause: Reason | None = None
    fence_devices: dict[DeviceName, str] = {}  # The error of each device that can fence this node; "" if it is ready.
    unchecked_devices: tuple[DeviceName, ...] = ()  # The `fence_devices` that no node has tested yet.
    restarting: bool = False
    left: NodeShutdown | None = None  # The node's announced shutdown. It stays set until the node is back.
    standby_term: TimedSetting | None = None  # Who put the node into standby, and until when.
    quarantine: TimedSetting | None = None
    maintenance: TimedSetting | None = None
    clock_ms: int = 0  # How far the node's wall clock is ahead of the cluster's time; negative if behind.
    # How often the node was recently lost and came back. Too many returns put the node into quarantine.
    returns: int = 0
    version: str = ""
    applied: LogIndex = 0  # The last log entry that the node has applied.
    # When the node's certificate expires, in Unix milliseconds; 0 if unknown because no link to the node is up.
    certificate_expires_ms: int = 0
    joining: bool = False  # True for a new node that does not vote yet, and may not have been set up at all.
    # True if the node presents a revoked certificate; False if it presents no certificate.
    certificate_revoked: bool = False
    cut: FenceRecord | None = None  # The node's last fence, whether by a device or confirmed by hand.
    power_on: PowerOnOrder | None = None
    refuted: RefutedFence | None = None  # Set if the node kept running after a fence.
    # The fence devices that are not trusted for this node, each with the reason.
    wrong_devices: dict[DeviceName, str] = {}
    wrong_devices_causes: dict[DeviceName, Reason] = {}
    # While the node is off, a text on who cut its power, when and why, and whether it will be switched on again.
    power: str = ""
    power_cause: Reason | None = None
    ran_on: str = ""  # If the node kept running after a fence, a text that explains the consequences.
    ran_on_cause: Reason | None = None


class FailoverLimitView(Struct, frozen=True, kw_only=True):
    """How many failovers a group is allowed within a period, and how many it has had."""

    allowed: str  # The limit as text, such as "3 in 1h".
    limit: int
    window_ms: int
    used: int
    # When the next failover is allowed, in Unix milliseconds; 0 if one is allowed now, or never.
    free_at_ms: int = 0


class PolicyView(Struct, frozen=True, kw_only=True):
    """A group's limits on restarts and failovers, their use so far, and its bans and maintenance."""

    restarts: str  # How often a failed resource is restarted before the group moves, such as "3 in 10m".
    restarted: dict[ResourceName, int] = {}  # How often each resource was restarted within the restart window.
    failovers: tuple[FailoverLimitView, ...] = ()
    used_up: str = ""  # A message that the group has reached its failover limit; empty while failovers are allowed.
    used_up_cause: Reason | None = None
    bans: dict[NodeName, TimedSetting] = {}
    maintenance: TimedSetting | None = None
    # A text that names the maintenance (of the cluster, the group or a node) that keeps hamail from acting on the
    # group; "" if there is none.
    hands_off: str = ""
    hands_off_cause: Reason | None = None
    remedies: str = ""  # A text that lists the steps that hamail takes after a failure, with their limits.
    steps: tuple[str, ...] = ()  # What hamail is doing about each problem now.
    steps_causes: tuple[Reason, ...] = ()


class Candidate(Struct, frozen=True, kw_only=True):
    """Whether one node could run a group, and why."""

    node: NodeName
    eligible: bool
    reason: str  # Why the node is eligible, or why not.
    cause: Reason | None = None  # `reason` as a reason code.
    # The error from the node's last test of whether it could start the group. It makes the node a last resort.
    doubt: str = ""
    # True if the node will be eligible once the clean-up after a configuration change has finished.
    soon: bool = False
    unlinked: str = ""  # A text on the mail that users would not see if this node took over, and on how to fix that.
    flaws: str = ""  # Why this node would not serve all users, although the group would start there.
    differences: str = ""  # The mail configuration files and accounts that differ from those of the active node.
    # What a rehearsal and a comparison with the active node have shown. It is left out if the node makes neither.
    proof: SpareProof | UnsetType = UNSET

    @property
    def untested(self) -> str:
        return self.proof.untested if self.proof else ""

    @property
    def unsettled(self) -> str:
        return self.proof.unsettled if self.proof and self.proof.compared else ""

    @property
    def releases(self) -> Releases | None:
        return self.proof.releases if self.proof else None

    @property
    def can_take_over(self) -> bool:
        """True if the node could take over, as far as is known."""
        return (self.eligible or self.soon) and not self.doubt


class CopyView(Struct, frozen=True, kw_only=True):
    """One node's replica of a resource."""

    resource: ResourceName
    node: NodeName
    role: str  # The replica's role: primary | copy (secondary) | stopped | failed | unknown
    current: bool  # True if the log records that the replica has every acknowledged write.
    since_ms: int  # When the replica became up to date or out of date; 0 if it was never up to date.
    state: str  # A human-readable description of the replica's state.
    cause: Reason | None = None  # `state` as a reason code.
    generation: str = ""
    # The state of replication to this replica, as the primary sees it: in-step | close | catching-up | away |
    # left-behind
    link: str = ""
    lag_bytes: int | None = None  # The number of bytes that the replica has not received; None if unknown.
    lag_ms: int | None = None
    replay_ms: int | None = None  # How far the replica is behind in applying the writes that it has received.
    delay_ms: int = 0  # The configured, deliberate delay in applying writes.
    waiting: bool = False  # True if this is the primary, and its writes are waiting for a replica.
    detail: str = ""  # The agent's description of any problem.


class FailureView(Struct, frozen=True, kw_only=True):
    """A recent failure of a resource."""

    resource: ResourceName
    node: NodeName
    at_ms: int
    error: str  # The error from the program or its agent; "" if the history no longer has it.
    restarts: int = 0  # How often the resource was restarted in place; 0 if the group had to leave the node.
    unserved: bool = False  # True if the resource kept running, and the group left because users were not served.
    unit: str = ""  # The systemd unit of another service that had really failed, such as postgrey.service.


class GroupView(Struct, frozen=True, kw_only=True):
    """One group, as the status shows it."""

    name: GroupName
    phase: Phase
    owner: NodeName | None
    epoch: Epoch
    since_ms: int
    sentence: str
    cause: Reason | None = None  # `sentence` as a reason code.
    trigger: str
    actor: str
    reason: str
    reason_cause: Reason | None = None  # `reason` as a reason code; None if an administrator wrote the text.
    requires: str
    protection: str  # A text that describes what prevents two nodes from running the group at once.
    protection_cause: Reason | None = None
    unsafe_reason: str | None
    lease_ms: int | None  # The time left on the owner's lease; None unless the reporting node is the owner.
    resources: dict[ResourceName, str] = {}  # up | degraded | starting | failed | stopping | down | unknown
    troubles: dict[ResourceName, Trouble] = {}  # The problems of the resources, as reported by the owner.
    candidates: tuple[Candidate, ...] = ()
    policy: PolicyView | None = None
    # The resources with `critical = false`, whose failure does not stop mail.
    optional: tuple[ResourceName, ...] = ()
    held: bool = False  # True if the reporting node's executor runs any part of the group.
    denied: bool = False  # True if the owner is online, but reports that it runs no part of the group.
    last_resorts: tuple[NodeName, ...] = ()  # Quarantined nodes, which are used only if no other node can take over.
    retry: str = ""  # A text on why no node runs the group, and when hamail tries again.
    retry_cause: Reason | None = None
    left_alone: str = ""  # A text on why the owner keeps the group although it sends no heartbeats.
    left_alone_cause: Reason | None = None
    unprovable: str = ""  # Why a failover would need an administrator to confirm that the owner is off.
    unprovable_cause: Reason | None = None
    # The nodes that could take over if the owner were lost. None from hamail 0.2.0 or older.
    successors: tuple[NodeName, ...] | None = None
    # Why a failover would not be automatic: maintenance is on, there is no majority, or hamail could not prove that the
    # owner has stopped.
    no_failover: str = ""
    no_failover_cause: Reason | None = None
    # True if only the owner's own BMC can fence it, so fencing fails if the owner loses mains power.
    needs_mains: bool = False
    addresses: tuple[str, ...] = ()  # The group's floating addresses.
    moved_from: NodeName | None = None  # The node that the group left in its last move.
    target: NodeName | None = None  # The node to which a requested move should take the group.
    failures: tuple[FailureView, ...] = ()
    # For each resource that is down because its storage is down, the name of that storage resource.
    without_storage: dict[ResourceName, ResourceName] = {}
    nodes: tuple[NodeName, ...] = ()  # The nodes that the configuration allows to run the group.
    copies: tuple[CopyView, ...] = ()
    stopped: TimedSetting | None = None  # Who ran `hamailctl stop`, when and why.
    changes: str = ""  # A text on the resources that do not run as configured.
    changes_cause: Reason | None = None
    clients: ClientView | None = None  # None unless the group is active on a reachable node.
    # The start and end of the recent periods in which the group ran without serving its clients, in Unix milliseconds.
    # The end is 0 while the outage continues.
    unserved: tuple[tuple[int, int], ...] = ()
    stack: ResourceName | UnsetType = UNSET  # The resource that runs a mail server in containers, if there is one.

    @property
    def is_single(self) -> bool:
        """True if this is the group of a single server."""
        return self.requires == RequiredProof.NOTHING

    @property
    def spares(self) -> tuple[NodeName, ...]:
        """Return the nodes that could take over: `successors` or, from an older hamaild, the suitable `candidates`."""
        if self.successors is not None:
            return self.successors
        return (
            tuple(
                candidate.node
                for candidate in self.candidates
                if candidate.can_take_over and candidate.node != self.owner
            )
            or self.last_resorts
        )

    @property
    def reliable_spares(self) -> tuple[NodeName, ...]:
        """Return the nodes that could take over the group, except those on which the group has recently failed."""
        failed = {failure.node for failure in self.failures if not failure.restarts}
        return tuple(node for node in self.spares if node not in failed)


class DeadPath(Struct, frozen=True, kw_only=True):
    """A pair of nodes that share two networks, but reach each other over only one."""

    network: str  # The network that is down: "first" or "second".
    nodes: tuple[NodeName, NodeName]


class Status(Struct, frozen=True, kw_only=True):
    schema: int
    cluster: str
    node: NodeName  # The reporting node.
    at_ms: int
    version: str
    # True if the reporting node receives heartbeats from a majority, and has recently seen a log entry committed.
    quorum: bool
    coordinator: NodeName | None
    term: int
    applied: LogIndex
    config_revision: int
    maintenance: Maintenance
    nodes: tuple[NodeView, ...]
    groups: tuple[GroupView, ...]
    # The pairs of running nodes in which at least one node receives no heartbeats from the other.
    broken_links: tuple[tuple[NodeName, NodeName], ...] = ()
    dead_paths: tuple[DeadPath, ...] = ()
    fault: str = ""  # A fault that keeps the reporting node out of the cluster until an administrator fixes it.
    readings: tuple[Reading, ...] = ()  # The measurements of all nodes for threshold alerts.
    jobs: tuple[JobView, ...] = ()  # The jobs and backups of all groups.
    losses: tuple[LossReport, ...] = ()  # One for each group with lost mail.
    good_states: tuple[GoodState, ...] = ()  # What each group did for its users while it was well.
    objectives: Objectives = Objectives()
    last_drill: DrillRecord | None = None
    scheduled: tuple[ScheduledMove, ...] = ()
    incidents: tuple[Incident, ...] = ()  # Only the open incidents.
    notify: NotifyView | None = None  # None if no channel is configured.
    unfinished: tuple[UnfinishedWork, ...] = ()  # The commands that are changing a server, or were interrupted.
    steps: tuple[StepView, ...] = ()  # The list of `hamailctl protect`. It is empty while a node has no such list.
    awaiting_backup: tuple[GroupName, ...] = ()  # The groups that need a backup, and have no known good one.
    alerts: tuple[Alert, ...] = ()  # The pending alerts, worst first.

    @property
    def own_node(self) -> NodeView | None:
        """Return the reporting node's view of itself, or None if the configuration does not name that node."""
        return next((node for node in self.nodes if node.name == self.node), None)

    @property
    def is_single(self) -> bool:
        return len(self.nodes) == 1

    def is_alive(self, name: NodeName) -> bool:
        return any(node.name == name and node.alive for node in self.nodes)

    @property
    def voters(self) -> tuple[NodeView, ...]:
        return tuple(node for node in self.nodes if not node.joining)

    @property
    def why_not_ready(self) -> str:
        """Return why the reporting node cannot take a group or cannot vote, or "" if it can do both."""
        me = self.own_node
        return self.fault or (me.detail if me is not None and not me.ready else "")


class StatusChange(Struct, frozen=True, kw_only=True):
    """The answer to GET /v1/changes."""

    mark: str  # A token for the current status. To wait for the next change, pass it as `seen` in the next request.
    status: Status
    schema: int = 1


# The results of a move after which the group runs again on some node.
SERVED_RESULTS = ("done", "rolled back", "cancelled")


def move_start_ms(move: Move) -> int:
    return min([move.started_at_ms, *move.stamps.values()])


def move_length_ms(move: Move) -> int | None:
    """Return the time from a move's start until the service answered again or, if unrecorded, until the move ended."""
    end = move.stamps.get(Milestone.ANSWERED) or move.stamps.get(Milestone.DONE)
    if end is None and move.result != "running" and move.stamps:
        end = max(move.stamps.values())
    return None if end is None else end - move_start_ms(move)


def downtime_before_move_ms(move: Move) -> int:
    """Return how long the service had already been down when the move began.

    If the owner was lost, the service has been down since the owner's last heartbeat. If the owner stops cleanly, the
    service is up until the move stops it.
    """
    return max(0, move_start_ms(move) - move.served_ms) if move.served_ms else move.silent_ms


def outage_ms(move: Move) -> int | None:
    """Return how long clients were not served, or None if the move has not brought the service back."""
    length = move_length_ms(move)
    return None if length is None or move.result not in SERVED_RESULTS else length + downtime_before_move_ms(move)

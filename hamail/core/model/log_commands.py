"""The commands that make up the Raft log. `hamail.core.state.apply` handles every one of them.

Every command carries the wall-clock time of its proposer (`at_ms`, for display only). A command about a group also
carries the group's epoch, a number that grows each time the group is given to a node. If the epoch has changed by the
time the command is applied, the command is rejected (compare-and-set).
"""

from typing import Literal, TypeAlias

from msgspec import Struct

from hamail.core.model.base import (
    DeviceName,
    Edition,
    Epoch,
    Evidence,
    GroupName,
    Incarnation,
    LogIndex,
    NodeName,
    RequestId,
    ResourceName,
)
from hamail.core.model.cluster_spec import ClusterSpec, ResourceSpec
from hamail.core.model.drills import DrillRecord, Fault
from hamail.core.model.manual_takeover import TakeoverRecord
from hamail.core.model.protection import Fingerprints, ProtectionChange, SecretFacts, StepName
from hamail.core.model.reason import Text
from hamail.core.model.state import ExpiringSetting


class DecisionBasis(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The facts that led a node to propose a command. They are kept in the history, for display only."""

    by: NodeName
    facts: dict[str, Text] = {}
    rejected: dict[str, Text] = {}  # For each alternative that the proposer considered, the reason why it was rejected.


class Command(Struct, frozen=True, kw_only=True, tag_field="kind"):
    at_ms: int
    request: RequestId = ""
    actor: str = "hamail"
    reason: Text = ""
    basis: DecisionBasis | None = None


class Barrier(Command, frozen=True, kw_only=True, tag="barrier"):
    """A no-op. Once a node has applied it, the node has applied everything committed before it was proposed."""

    node: NodeName


class Join(Command, frozen=True, kw_only=True, tag="join"):
    """A node or its executor has started, and runs no resources. The node loses any groups that it owned before."""

    node: NodeName
    incarnation: Incarnation
    # The log index of the node's last join or fence, as far as the node knows. The join is refused if the log has a
    # later one.
    after: LogIndex = 0
    watchdog_armed: bool = False  # True if the node's executor feeds a watchdog.
    # For each group, the log index of the configuration that the node used when it checked for the group's leftovers.
    cleaned: dict[GroupName, LogIndex] = {}


class CleanedUp(Command, frozen=True, kw_only=True, tag="cleaned_up"):
    """After a change of the configuration, a node has verified that no resource of these groups is left on it."""

    node: NodeName
    incarnation: Incarnation
    cleaned: dict[GroupName, LogIndex]


class ReportMacs(Command, frozen=True, kw_only=True, tag="macs"):
    """A node reports its MAC addresses, so that its successor can tell it from a stranger that has the address."""

    node: NodeName
    macs: tuple[str, ...]


class NodeBack(Command, frozen=True, kw_only=True, tag="node_back"):
    """A node without groups sends heartbeats again, after a majority had lost them. The node has not restarted."""

    node: NodeName
    silent_ms: int


class WatchdogReported(Command, frozen=True, kw_only=True, tag="watchdog_told"):
    """The target's heartbeats report that its watchdog was armed or disarmed.

    `life` is the log index of the target's last join or fence, and ties the report to the target's current run.
    """

    target: NodeName
    life: LogIndex
    armed: bool


class ReportWatchdogReset(Command, frozen=True, kw_only=True, tag="watchdog_reset"):
    """A node reports that its watchdog has caused its last boot. `boot` is its `Incarnation.boot_token`."""

    node: NodeName
    boot: str


class Leave(Command, frozen=True, kw_only=True, tag="leave"):
    """A node announces a clean shutdown of its machine or of hamail, so its groups move to other nodes.

    The node counts as shut down until its next `Join`.
    """

    node: NodeName
    # The log index of the node's last join or fence. It ties this command to the node's current run.
    life: LogIndex | None = None
    how: str  # The kind of shutdown, such as "reboot". `NodeShutdown.how` lists all values.


class CancelLeave(Command, frozen=True, kw_only=True, tag="stay"):
    """Withdraw a node's announcement of a shutdown (`Leave`).

    Normally the node's next `Join` does that. But a witness never sends `Join`, and neither does a node whose shutdown
    was cancelled.
    """

    node: NodeName
    left: LogIndex | None = None  # The index of the node's `Leave` entry.


class Grant(Command, frozen=True, kw_only=True, tag="grant"):
    """Make `node` the owner of the group.

    The log index of this entry becomes the group's epoch, which identifies this period of ownership.
    """

    group: GroupName
    node: NodeName
    expected_epoch: Epoch
    evidence: Evidence
    sentence: Text = ""
    # The voters that confirmed that the former owner's lease has expired. Used only with `Evidence.EXPIRED`.
    voters: tuple[NodeName, ...] = ()
    # The log index that identifies the set of voters which confirmed the lease's expiry.
    voters_since: LogIndex = 0
    # The nodes that have stopped sending heartbeats. They cannot be asked to clean up the group's leftovers, so the
    # start does not wait for them.
    unheard: tuple[NodeName, ...] = ()
    served_ms: int = 0  # When the group is last known to have served clients; 0 if unknown.


class GroupStarted(Command, frozen=True, kw_only=True, tag="started"):
    group: GroupName
    node: NodeName
    epoch: Epoch
    stamps: dict[str, int] = {}


class StartFailed(Command, frozen=True, kw_only=True, tag="start_failed"):
    """The owner could not start the group. `clean` is true if it has verified that nothing of the group is left."""

    group: GroupName
    node: NodeName
    epoch: Epoch
    resource: ResourceName
    clean: bool
    detail: Text


class GroupFailed(Command, frozen=True, kw_only=True, tag="failed"):
    """A resource has failed and cannot be repaired on its node, so the group must move to another node."""

    group: GroupName
    node: NodeName
    epoch: Epoch
    resource: ResourceName
    detail: Text
    served_ms: int = 0  # When the group last served clients; 0 if unknown.


class RestartedInPlace(Command, frozen=True, kw_only=True, tag="restarted"):
    """A resource failed and was restarted on the same node. This entry only records the restart."""

    group: GroupName
    node: NodeName
    epoch: Epoch
    resource: ResourceName
    detail: Text
    count: int


class GroupReleased(Command, frozen=True, kw_only=True, tag="released"):
    """The owner's executor has stopped the group and verified the stop."""

    group: GroupName
    node: NodeName
    epoch: Epoch
    stamps: dict[str, int] = {}
    served_ms: int = 0  # When the group last served clients; 0 if unknown.


class StopFailed(Command, frozen=True, kw_only=True, tag="stop_failed"):
    group: GroupName
    node: NodeName
    epoch: Epoch
    resource: ResourceName
    detail: Text


class RestartEnded(Command, frozen=True, kw_only=True, tag="restart_ended"):
    """The group's owner reports the result of a restart that an administrator requested."""

    group: GroupName
    node: NodeName
    order: LogIndex
    ok: bool
    detail: Text = ""


class ResourceChangeEnded(Command, frozen=True, kw_only=True, tag="change_ended"):
    """The owner has applied a new configuration to the group's resources. `problem` explains any part that failed."""

    group: GroupName
    node: NodeName
    order: LogIndex
    running: tuple[ResourceSpec, ...]
    problem: Text = ""


class ReportTakeover(Command, frozen=True, kw_only=True, tag="took_over"):
    """A node records in the log that `hamailctl takeover` was run on it, as soon as there is a majority again."""

    group: GroupName
    node: NodeName
    expected_epoch: int
    taken: TakeoverRecord


class OwnerLost(Command, frozen=True, kw_only=True, tag="owner_lost"):
    """A majority of voters no longer receive heartbeats from the group's owner."""

    group: GroupName
    node: NodeName
    epoch: Epoch
    silent_ms: int
    voters: tuple[NodeName, ...]


class OwnerStuck(Command, frozen=True, kw_only=True, tag="owner_stuck"):
    """The owner sends heartbeats, but has applied no log entries for `behind_ms`, so commands do not reach it."""

    group: GroupName
    node: NodeName
    epoch: Epoch
    behind_ms: int
    detail: Text = ""  # The owner's own description of its problem.


class OwnerBack(Command, frozen=True, kw_only=True, tag="owner_back"):
    """An owner that counted as lost keeps its group, because it responded before a fence or other irreversible step."""

    group: GroupName
    node: NodeName
    epoch: Epoch


class OwnerLostWithoutSpare(Command, frozen=True, kw_only=True, tag="owner_alone"):
    """The owner's heartbeats have stopped, but it keeps the group because no node can take over. See `reason`."""

    group: GroupName
    node: NodeName
    epoch: Epoch
    silent_ms: int
    voters: tuple[NodeName, ...]


class OwnerHeardAgain(Command, frozen=True, kw_only=True, tag="owner_heard"):
    """An unreachable owner, which kept its group because no node could take over, sends heartbeats again."""

    group: GroupName
    node: NodeName
    epoch: Epoch


class RetryStart(Command, frozen=True, kw_only=True, tag="retry"):
    """Let the nodes on which the group's start failed try again, now that the retry delay has passed."""

    group: GroupName
    expected_epoch: Epoch


class Failback(Command, frozen=True, kw_only=True, tag="failback"):
    """A switchover to a preferred node, decided by the coordinator."""

    group: GroupName
    target: NodeName
    expected_epoch: Epoch


class RunScheduledMove(Command, frozen=True, kw_only=True, tag="run_scheduled"):
    """Start a scheduled move that is due, or drop it if `refusal` is set. The move is never retried."""

    order: LogIndex
    group: GroupName
    target: NodeName | None
    expected_epoch: Epoch
    refusal: Text = ""


class RequestMove(Command, frozen=True, kw_only=True, tag="request_move"):
    group: GroupName
    target: NodeName
    expected_epoch: Epoch


class RequestFailover(Command, frozen=True, kw_only=True, tag="request_failover"):
    """Take the group from an owner that cannot stop it cleanly. The owner must still be proven to have stopped."""

    group: GroupName
    target: NodeName
    expected_epoch: Epoch


class ScheduleMove(Command, frozen=True, kw_only=True, tag="schedule_move"):
    """Move the group at the Unix time `due_ms`. If `target` is None, the best node at that time is chosen."""

    group: GroupName
    target: NodeName | None
    due_ms: int
    force: bool = False  # Move even if the preflight checks warn at that time.


class CancelMove(Command, frozen=True, kw_only=True, tag="cancel"):
    """Drop a scheduled move of a group, or send a moving group back to the node that it came from."""

    order: LogIndex


class RequestRestart(Command, frozen=True, kw_only=True, tag="request_restart"):
    """Restart a resource on its present node. An empty `resource` restarts all of the group's resources in turn."""

    group: GroupName
    resource: ResourceName
    expected_epoch: Epoch


class RequestStop(Command, frozen=True, kw_only=True, tag="request_stop"):
    """Stop the group, and keep it stopped on all nodes until `RequestStart`."""

    group: GroupName


class RequestStart(Command, frozen=True, kw_only=True, tag="request_start"):
    """Start a stopped group. `since` is the log index of the stop, so that a late start cannot undo a newer stop."""

    group: GroupName
    since: LogIndex
    target: NodeName | None = None  # The node to start the group on. None prefers the node where the group last ran.


class ActivateConfig(Command, frozen=True, kw_only=True, tag="request_activation"):
    """Restart or stop the resources that still run with an earlier configuration."""

    group: GroupName
    expected_revision: int


class ClearFailures(Command, frozen=True, kw_only=True, tag="clear"):
    """Reset a group's failure counts and its owner's failed fences, and try the group again.

    The command is refused unless the group's epoch (its period of ownership) still equals `epoch`, so a delayed command
    cannot affect a later owner. An `epoch` of -1 skips this check.
    """

    group: GroupName
    epoch: Epoch = -1


class RequestFence(Command, frozen=True, kw_only=True, tag="request_fence"):
    """An administrator wants a node fenced."""

    target: NodeName
    switch_on: bool = False  # True for a test, after which the node gets its power back.


class OrderFence(Command, frozen=True, kw_only=True, tag="order_fence"):
    target: NodeName
    device: DeviceName
    by: NodeName


class FenceDone(Command, frozen=True, kw_only=True, tag="fence_done"):
    """The result of a fence. `ok` is true only if the device itself reported the target as off."""

    target: NodeName
    order: LogIndex
    ok: bool
    detail: Text
    # True if the target was already off before the fence.
    was_off: bool = False


class FenceConfirmed(Command, frozen=True, kw_only=True, tag="fence_confirmed"):
    """An administrator confirms, by typing the node's name, that the node is off.

    `life` is the log index of the node's last join or fence at the time of the confirmation. If the node has joined
    again since, the confirmation is refused. A `life` of -1 skips this check.
    """

    target: NodeName
    life: LogIndex = -1


class FenceDeviceReported(Command, frozen=True, kw_only=True, tag="device_said"):
    """A fence device's report on the power state of `target` has changed, while `target` is known to be running.

    `node` queried the device, and received heartbeats from the same boot of `target` before and after the query. If the
    device reported the running target as off after a fence, `fence` is the log index of that fence. For a routine
    check, `fence` is 0.
    """

    node: NodeName
    device: DeviceName
    target: NodeName
    on: bool
    life: str = ""  # The id of the target's current boot.
    plugs: tuple[str, ...] = ()  # The plugs of the device that are off.
    fence: LogIndex = 0


class FenceOutcomeFound(Command, frozen=True, kw_only=True, tag="fence_outcome"):
    """`node` has asked `device` about `target` after a failed fence.

    Either the target is silent and off, or it is on and the fence is too old to take effect.
    """

    node: NodeName
    device: DeviceName
    target: NodeName
    fence: LogIndex  # The log entry that recorded the failure.
    life: LogIndex  # The target's `incarnation_index`, so that a delayed report is refused once it has joined again.
    off: bool


class FenceRefuted(Command, frozen=True, kw_only=True, tag="fence_refuted"):
    """A fence did not work: the target still responds, and has not rebooted.

    `life` is the id of the target's boot, and `cut` is the log index of the fence.
    """

    target: NodeName
    cut: LogIndex
    life: str


class TrustFence(Command, frozen=True, kw_only=True, tag="trust_fence"):
    """An administrator has fixed the cause of an ineffective fence, so the target's devices are trusted again."""

    target: NodeName


class RequestPowerOn(Command, frozen=True, kw_only=True, tag="request_power_on"):
    """An administrator wants a node switched on."""

    target: NodeName


class OrderPowerOn(Command, frozen=True, kw_only=True, tag="order_power_on"):
    """Instruct the node `by` to switch the target on.

    `after` is the log index of the fence or request that this command responds to, so a stale command is refused.
    """

    target: NodeName
    devices: tuple[DeviceName, ...]
    by: NodeName
    after: LogIndex


class PowerOnDone(Command, frozen=True, kw_only=True, tag="power_on_done"):
    """The result of `OrderPowerOn`. `final` is true if another try cannot help."""

    node: NodeName
    target: NodeName
    order: LogIndex
    ok: bool
    final: bool = False
    detail: Text = ""


class SetStandby(Command, frozen=True, kw_only=True, tag="set_standby"):
    node: NodeName
    standby: bool
    until_ms: int = 0  # 0 if the standby does not expire.


class SetMaintenance(Command, frozen=True, kw_only=True, tag="set_maintenance"):
    """Switch maintenance of the whole cluster on or off.

    When switching off, `since` is the log index at which the maintenance began, so that a delayed command cannot end a
    newer maintenance. A `since` of -1 matches any maintenance.
    """

    on: bool
    since: LogIndex = -1
    until_ms: int = 0  # 0 if the maintenance does not expire.


class AckMaintenance(Command, frozen=True, kw_only=True, tag="ack_maintenance"):
    """A node confirms that it has entered or left maintenance, depending on `on`.

    During maintenance the node suspends its dead-man's switch, which would stop its groups when their leases run out.
    """

    node: NodeName
    on: bool = True
    since: LogIndex = 0  # The log index of the `SetMaintenance` that is acknowledged.


class SetScopedMaintenance(Command, frozen=True, kw_only=True, tag="hands_off"):
    """Switch maintenance on or off for one group or one node. Exactly one of the two is named."""

    on: bool
    group: GroupName = ""
    node: NodeName = ""
    until_ms: int = 0


class SetBan(Command, frozen=True, kw_only=True, tag="set_ban"):
    """Ban the group from the node until `until_ms`. If the node runs the group, the group is switched over."""

    group: GroupName
    node: NodeName
    until_ms: int


class LiftBan(Command, frozen=True, kw_only=True, tag="lift_ban"):
    group: GroupName
    node: NodeName


class LiftQuarantine(Command, frozen=True, kw_only=True, tag="lift_quarantine"):
    node: NodeName


class ExpireSetting(Command, frozen=True, kw_only=True, tag="expire"):
    """A setting has expired by the coordinator's wall clock. `since` is the entry that made the setting."""

    lapse: ExpiringSetting
    since: LogIndex
    group: GroupName = ""
    node: NodeName = ""


CopyAction = Literal["suspend", "resume", "seed", "use"]


class CopyStateCommand(Command, frozen=True, kw_only=True):
    """The base of reports on a replica. `copy` is the node that has the replica, and `node` is the node that reports.

    The reporting node must be the group's owner. If the group has no owner, the reporting node must have an up-to-date
    replica.
    """

    group: GroupName
    node: NodeName
    epoch: Epoch
    resource: ResourceName
    copy: NodeName
    # The log index of the previous report on this replica, as far as the reporting node knows. This report is refused
    # if the log has a later one.
    mark: LogIndex
    generation: str = ""


class MarkCopyOld(CopyStateCommand, frozen=True, kw_only=True, tag="copy_old"):
    """Record a replica as out of date.

    Either the primary is about to acknowledge writes without this replica, or the replica is the primary's own and its
    disk has failed.
    """

    tolerable: bool = False  # True if the missing writes are within the resource's `loss` setting.


class MarkCopyCurrent(CopyStateCommand, frozen=True, kw_only=True, tag="copy_current"):
    """Record a replica as up to date, because synchronous replication to it has resumed, or it was promoted."""

    run: str = ""  # The id of the replica's server process. The report is valid only while that process runs.


class ChangeCopy(Command, frozen=True, kw_only=True, tag="change_copy"):
    """An administrator's command to suspend, resume, resynchronise or use a node's replicas.

    An empty `resource` means all of the group's replicated resources.
    """

    what: CopyAction
    group: GroupName
    node: NodeName
    resource: ResourceName = ""
    expected_epoch: Epoch


class SeedEnded(Command, frozen=True, kw_only=True, tag="seed_ended"):
    group: GroupName
    node: NodeName
    resource: ResourceName
    order: LogIndex
    problem: str = ""


class ApplyConfig(Command, frozen=True, kw_only=True, tag="apply_config"):
    spec: ClusterSpec
    source: str
    expected_revision: int
    # The version of the rules for applying log entries with which a new cluster starts. It is used only with the
    # cluster's first configuration.
    edition: Edition = 0


class AdoptEdition(Command, frozen=True, kw_only=True, tag="adopt"):
    """Switch to a newer version ("edition") of the rules for applying log entries, which every node now supports."""

    edition: Edition


NodeChange: TypeAlias = Literal["add", "remove", "replace", "renumber"]


class ChangeNodes(Command, frozen=True, kw_only=True, tag="change_nodes"):
    """Add, remove, replace or renumber a node. `spec` is the whole configuration after the change."""

    what: NodeChange
    node: NodeName
    spec: ClusterSpec
    source: str
    expected_revision: int
    # If set, a newer version of the log's rules to adopt with this change, because the dead node that is leaving was
    # the only node that did not support that version.
    edition: Edition = 0
    excused: tuple[NodeName, ...] = ()  # The voters that were down when the administrator forced this change.


class GiveVote(Command, frozen=True, kw_only=True, tag="give_vote"):
    """A new node has caught up with the log, and votes from now on.

    `since` is the index of the log entry that last added or changed this node.
    """

    node: NodeName
    since: LogIndex


class AckVoters(Command, frozen=True, kw_only=True, tag="voters_seen"):
    """A group's owner confirms that it no longer holds a lease from the previous set of voters.

    It has used the new set, from log index `since`, for longer than any lease lasts.
    """

    node: NodeName
    since: LogIndex


class OrderDrill(Command, frozen=True, kw_only=True, tag="order_drill"):
    """An administrator requests a fault for a drill. With `rehearse`, the node only checks that it could cause it."""

    fault: Fault
    group: GroupName
    epoch: Epoch
    node: NodeName
    target: NodeName = ""
    device: DeviceName = ""
    resource: ResourceName = ""
    duration_ms: int
    rehearse: bool = False


class DrillDone(Command, frozen=True, kw_only=True, tag="drill_done"):
    """A node reports the result of an `OrderDrill`: done, refused or undone."""

    node: NodeName
    order: LogIndex
    result: str
    detail: Text = ""


class EndDrill(Command, frozen=True, kw_only=True, tag="end_drill"):
    """Undo the drill's fault where possible, and remove the request for that fault from the cluster's state."""


class RecordDrill(Command, frozen=True, kw_only=True, tag="record_drill"):
    record: DrillRecord


class ChangeIncident(Command, frozen=True, kw_only=True, tag="change_incident"):
    """Open an incident, add a note to it, or close it."""

    what: Literal["open", "note", "close"]
    incident: LogIndex = 0
    text: str = ""
    since: LogIndex = 0


class ReportAudit(Command, frozen=True, kw_only=True, tag="report_audit"):
    """A node reports the newest entry of its audit trail. `anew` is true if the trail was lost and began again."""

    node: NodeName
    sequence: int
    digest: str
    anew: bool = False


class RecordBackup(Command, frozen=True, kw_only=True, tag="record_backup"):
    """Record that an external backup has just succeeded. hamail makes no backups itself."""


class ReportSecrets(Command, frozen=True, kw_only=True, tag="report_secrets"):
    """The fingerprints of a node's secrets have changed, or the channels through which it has delivered a message."""

    node: NodeName
    secrets: SecretFacts
    delivered: Fingerprints = {}


class ChangeProtection(Command, frozen=True, kw_only=True, tag="change_protection"):
    """Decline or reopen a step of `hamailctl protect`, or record that its `items` were saved to `place`."""

    what: ProtectionChange
    step: StepName
    items: Fingerprints = {}
    place: str = ""


class Annotate(Command, frozen=True, kw_only=True, tag="annotate"):
    """Add a note to the history, or add late timestamps to a move, such as when the service first answered again."""

    group: GroupName = ""
    epoch: Epoch = 0
    node: NodeName = ""
    event: str = ""
    sentence: Text = ""
    stamps: dict[str, int] = {}


AnyCommand: TypeAlias = (
    Barrier
    | Join
    | CleanedUp
    | ReportMacs
    | Grant
    | GroupStarted
    | StartFailed
    | GroupFailed
    | RestartedInPlace
    | GroupReleased
    | StopFailed
    | OwnerLost
    | OwnerStuck
    | OwnerBack
    | OrderFence
    | FenceDone
    | FenceConfirmed
    | RequestFence
    | RequestMove
    | RequestFailover
    | RequestRestart
    | RestartEnded
    | ScheduleMove
    | RunScheduledMove
    | CancelMove
    | SetStandby
    | SetMaintenance
    | AckMaintenance
    | ClearFailures
    | RetryStart
    | SetBan
    | LiftBan
    | LiftQuarantine
    | SetScopedMaintenance
    | ExpireSetting
    | NodeBack
    | ApplyConfig
    | AdoptEdition
    | OrderDrill
    | DrillDone
    | EndDrill
    | RecordDrill
    | RecordBackup
    | ReportSecrets
    | ChangeProtection
    | ChangeIncident
    | ReportAudit
    | Leave
    | CancelLeave
    | Annotate
    | FenceDeviceReported
    | FenceOutcomeFound
    | FenceRefuted
    | OrderPowerOn
    | OwnerLostWithoutSpare
    | OwnerHeardAgain
    | PowerOnDone
    | RequestPowerOn
    | TrustFence
    | WatchdogReported
    | ReportWatchdogReset
    | MarkCopyOld
    | MarkCopyCurrent
    | ChangeCopy
    | SeedEnded
    | ReportTakeover
    | ChangeNodes
    | GiveVote
    | AckVoters
    | ResourceChangeEnded
    | Failback
    | ActivateConfig
    | RequestStart
    | RequestStop
)


class Outcome(Struct, frozen=True, kw_only=True):
    """The result of applying a command. A rejected command has changed nothing."""

    index: LogIndex
    accepted: bool
    reasons: tuple[Text, ...] = ()


class UnknownOutcome(Struct, frozen=True, kw_only=True):
    """The result of a proposal that got no definite answer: the command may or may not take effect later.

    To find out, commit a no-op (`Barrier`) and then check the state.
    """

    why: str


# Maps a command's class name to the name that the history and the audit trail store, where the two differ.
RECORDED_NAMES = {
    "AckVoters": "VotersSeen",
    "ActivateConfig": "RequestActivation",
    "AdoptEdition": "Adopt",
    "CancelLeave": "Stay",
    "CancelMove": "Cancel",
    "ClearFailures": "Clear",
    "ExpireSetting": "Expire",
    "FenceDeviceReported": "DeviceSaid",
    "GroupFailed": "Failed",
    "GroupReleased": "Released",
    "GroupStarted": "Started",
    "MarkCopyCurrent": "CopyCurrent",
    "MarkCopyOld": "CopyOld",
    "OwnerHeardAgain": "OwnerHeard",
    "OwnerLostWithoutSpare": "OwnerAlone",
    "ReportTakeover": "TookOver",
    "ResourceChangeEnded": "ChangeEnded",
    "RestartedInPlace": "Restarted",
    "RetryStart": "Retry",
    "RunScheduledMove": "RunScheduled",
    "SetScopedMaintenance": "HandsOff",
    "WatchdogReported": "WatchdogTold",
}


def recorded_name(command: object) -> str:
    """Return the name under which the history and the audit trail store a command."""
    name = type(command).__name__
    return RECORDED_NAMES.get(name, name)

"""The closed set of requests from hamaild to the root executor, and of notices from the executor.

On the unix socket, each is a 4-byte big-endian length followed by one struct in msgpack
(see `hamail.executor.message_encoding`).
Deadlines are CLOCK_BOOTTIME nanoseconds of this machine. The executor trusts nothing else from hamaild: it runs only
agents from root-owned folders, and only with the parameters that their meta-data lists.

The executor is the process that starts and stops resources. An epoch numbers one assignment of a group to a node, so
that a late message about an earlier assignment can be recognised.
"""

from enum import StrEnum
from typing import TypeAlias

from msgspec import Struct

from hamail.core.model.base import DeviceName, Epoch, Evidence, GroupName, Incarnation, LogIndex, ResourceName
from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec
from hamail.core.model.disk_keys import Reservations
from hamail.core.model.drills import Fault
from hamail.core.model.machine_facts import MachineFacts
from hamail.core.model.resource_reports import CopyInstructions, CopyReport, LeaseTerms, SpareFault, SpareFlaw, Trouble

DEFAULT_DETECTION_MS = 1000  # The failure detection time that the executor assumes if hamaild does not send one.


class Request(Struct, frozen=True, kw_only=True, tag_field="request", omit_defaults=True):
    """The base of all requests to the executor.

    Fields with their default value are not sent. The executor ignores unknown fields, except in requests that cut
    power. A fence request that was only partly understood must not count as proof that a node is off.
    """

    id: int  # Identifies the request. The executor's reply (`Accepted` or `Refused`) carries the same id.


class Notice(Struct, frozen=True, kw_only=True, tag_field="notice", omit_defaults=True):
    """The base of all messages from the executor to hamaild."""

    pass


class Hello(Request, frozen=True, kw_only=True, tag="hello"):
    """The first request on a connection, answered by `Welcome`. A newer connection replaces an older one."""

    version: str


class GroupStatus(Struct, frozen=True, kw_only=True):
    """A group that the executor runs on this node. `state` is starting, up, stopping or stop_failed."""

    epoch: Epoch
    state: str
    # The state of each resource: up, degraded, starting, failed, stopping or down.
    resources: dict[ResourceName, str] = {}
    soft_ns: int = 0  # After this deadline, the executor stops the group.
    # If the group has not stopped by this deadline, the executor stops feeding the watchdog, which resets the machine.
    hard_ns: int = 0
    troubles: dict[ResourceName, Trouble] = {}  # The problems of degraded and failed resources.


class WatchdogStatus(Struct, frozen=True, kw_only=True):
    device: str = ""
    armed: bool = False
    timeout_s: int = 0
    identity: str = ""
    detail: str = ""
    starved: bool = False  # True if the executor has stopped feeding the watchdog, so this machine will be reset.
    caused_boot: bool = False  # True if the driver reports that the watchdog has caused the last boot.


class Welcome(Notice, frozen=True, kw_only=True, tag="welcome"):
    """The executor's answer to `Hello`: its present state, and the features that it supports."""

    incarnation: Incarnation
    groups: dict[GroupName, GroupStatus]
    watchdog: WatchdogStatus
    clean: bool  # True if the executor has removed all groups' leftovers (`CleanUp`) since it started.
    maintenance: bool = False
    # The executor sets all of these flags, because hamaild 0.5.0 uses a feature only if its flag is set.
    outlets: bool = False  # `SwitchOn`, and nodes with several power plugs
    fence_kinds: bool = False  # `RunFence.kinds`
    copies: bool = False  # replicated resources
    changes: bool = False  # `ChangeGroup` and `CleanUp.only`
    copies_suffice: bool = False  # a group with `requires = "copies"`
    holds_senders: bool = False  # `HoldSenders`
    reservations: bool = False  # `Configure.reservations`

    @property
    def is_too_old(self) -> bool:
        """True if the executor lacks a request that hamaild may send. `reservations` is the newest of its flags."""
        return not self.reservations


class WatchdogChanged(Notice, frozen=True, kw_only=True, tag="watchdog_changed"):
    """The watchdog was armed or disarmed."""

    watchdog: WatchdogStatus


class Accepted(Notice, frozen=True, kw_only=True, tag="accepted"):
    id: int


class Refused(Notice, frozen=True, kw_only=True, tag="refused"):
    id: int
    why: str


class Configure(Request, frozen=True, kw_only=True, tag="configure"):
    """Sends the configured groups to the executor.

    The executor then watches this node for addresses and mounts of these groups that should not be here. It watches
    even while it runs no group.
    """

    cluster: str
    groups: tuple[GroupSpec, ...]
    config: LogIndex = 0  # The index of the log entry that put this configuration into force.
    # The failure detection time. A shorter outage, such as that of a network interface, does not count as a failure.
    detection_ms: int = DEFAULT_DETECTION_MS
    # The groups that the executor must leave alone, because an administrator may have started them by hand.
    hands_off: tuple[GroupName, ...] = ()
    reservations: Reservations | None = None  # The keys for fencing through the disk. None leaves them as they are.


class SetMaintenanceMode(Request, frozen=True, kw_only=True, tag="maintain"):
    """Switch maintenance on or off.

    During maintenance the executor starts and stops nothing. It does not enforce lease deadlines, and does not check
    for addresses and mounts that should not be on this node.
    """

    on: bool


class CleanUp(Request, frozen=True, kw_only=True, tag="clean_up"):
    """Stop any leftover services, mounts and addresses of the configured groups that the executor does not run.

    The executor verifies that the leftovers are gone, and replies with `CleanUpResult`. After a boot, no group starts
    before this clean-up.
    """

    only: tuple[GroupName, ...] = ()  # Limits a repeated clean-up to these groups. Empty means all groups.


class PrepareStart(Request, frozen=True, kw_only=True, tag="prepare"):
    """The group may start here shortly, so hamail's own agents may do their read-only look-ups in advance.

    The request changes nothing on this node, delays nothing, and is followed by no notice.
    """

    group: GroupSpec
    # If these are named, the owner is only late so far, and nothing is prepared but the agents that would fence it.
    fence_agents: tuple[str, ...] = ()


class StartGroup(Request, frozen=True, kw_only=True, tag="start_group"):
    """Start the group on this node. The executor replies with `GroupUp` or `GroupStartFailed`.

    After the deadline `soft_ns`, the executor stops the group on its own. If that stop is not verified by `hard_ns`,
    the executor stops feeding the watchdog.
    """

    group: GroupSpec
    epoch: Epoch
    soft_ns: int
    hard_ns: int
    evidence: Evidence
    # If True, start as many of the group's resources as possible, because no other node could run all of them.
    partly: bool = False
    copies: dict[ResourceName, CopyInstructions] = {}  # What the agents need to promote each replicated resource.
    lease: LeaseTerms | None = None  # Only with `requires = "copies"`.
    stopped: tuple[ResourceName, ...] = ()  # An administrator has stopped these services, so they are not started.


class ExtendDeadlines(Request, frozen=True, kw_only=True, tag="extend"):
    """Move the deadlines of `StartGroup` forward, because the lease was renewed."""

    group: GroupName
    epoch: Epoch
    soft_ns: int
    hard_ns: int
    lease: LeaseTerms | None = None


class StopGroup(Request, frozen=True, kw_only=True, tag="stop_group"):
    """Stop the group, or verify that it is stopped. The executor replies with `GroupDown` or `GroupStopFailed`."""

    group: GroupName
    epoch: Epoch
    why: str
    at_once: bool = False  # If True, stop the group without waiting, because it was already given to another node.
    unplanned: bool = False  # If True, the group's drain does not wait for mail under way.
    # True if an administrator has ordered the stop. Without that, a single server's services keep running.
    ordered: bool = False


class RestartResource(Request, frozen=True, kw_only=True, tag="restart_resource"):
    """Stop, verify and start one resource and its dependents. The executor replies with `ResourceRestarted`."""

    group: GroupName
    epoch: Epoch
    resource: ResourceName


class ChangeGroup(Request, frozen=True, kw_only=True, tag="change_group"):
    """Switch a running group to the resources in `group`. Only the resources in `restart` may be interrupted.

    The executor replies with `GroupChanged`, unless another change is under way. It applies each change only once.
    """

    group: GroupSpec
    epoch: Epoch
    order: LogIndex
    restart: tuple[ResourceName, ...] = ()


class CleanUpResult(Notice, frozen=True, kw_only=True, tag="cleaned"):
    """The result of `CleanUp`.

    `groups` lists the groups that have no leftovers on this node, according to the configuration at log index `config`.
    The list is valid even if `ok` is false.
    """

    ok: bool
    detail: str = ""
    # The log index of the configuration that the clean-up used. 0 means unfinished, so no group may start.
    config: LogIndex = 0
    groups: tuple[GroupName, ...] = ()


class StrayFound(Notice, frozen=True, kw_only=True, tag="stray"):
    """The executor found a part of a group that should not be on this node, and tried to remove it."""

    group: GroupName
    what: str
    removed: bool


class GroupUp(Notice, frozen=True, kw_only=True, tag="group_up"):
    group: GroupName
    epoch: Epoch
    took_ms: int
    # The Unix time in milliseconds at which each step (`Milestone`) of the start was reached.
    stamps: dict[str, int] = {}


class GroupStartFailed(Notice, frozen=True, kw_only=True, tag="group_start_failed"):
    """The group did not start. `clean` is true if everything that had started is verified as stopped again."""

    group: GroupName
    epoch: Epoch
    resource: ResourceName
    detail: str
    clean: bool
    cause: str = ""  # The failure's cause, as a code from hamail.ocf.trouble.
    shared: bool = False


class GroupDown(Notice, frozen=True, kw_only=True, tag="group_down"):
    """The group is verified as stopped: its cgroups are empty, and its mounts and addresses are gone."""

    group: GroupName
    epoch: Epoch
    took_ms: int
    stamps: dict[str, int] = {}


class GroupStopFailed(Notice, frozen=True, kw_only=True, tag="group_stop_failed"):
    group: GroupName
    epoch: Epoch
    resource: ResourceName
    detail: str


class GroupChanged(Notice, frozen=True, kw_only=True, tag="group_changed"):
    """The result of `ChangeGroup`. `problem` explains why a change was rolled back or a resource does not run."""

    group: GroupName
    epoch: Epoch
    order: LogIndex
    running: tuple[ResourceSpec, ...]
    problem: str = ""


class DeadlinePassed(Notice, frozen=True, kw_only=True, tag="deadline_passed"):
    """The lease's deadline has passed, so the executor stops the group. `GroupDown` or `GroupStopFailed` follows."""

    group: GroupName
    epoch: Epoch


class ResourceUp(Notice, frozen=True, kw_only=True, tag="resource_up"):
    group: GroupName
    epoch: Epoch
    resource: ResourceName
    agent: str
    at_ms: int  # Unix time in milliseconds.
    took_ms: int


class ResourceFailed(Notice, frozen=True, kw_only=True, tag="resource_failed"):
    """A resource has failed, as seen by a pidfd, netlink or a monitor. `fatal` means that no restart can help."""

    group: GroupName
    epoch: Epoch
    resource: ResourceName
    detail: str
    fatal: bool = False
    cause: str = ""  # The failure's cause, as a code from hamail.ocf.trouble.
    shared: bool = False


class ResourceDegraded(Notice, frozen=True, kw_only=True, tag="resource_degraded"):
    """A resource is degraded, or has recovered if `trouble` is None. This causes no restart and no move."""

    group: GroupName
    epoch: Epoch
    resource: ResourceName
    trouble: Trouble | None = None


class ResourceRestarted(Notice, frozen=True, kw_only=True, tag="resource_restarted"):
    """The result of restarting a resource.

    If `ok` is true and `detail` is set, the failed service was restarted by systemd rather than by hamail.
    """

    group: GroupName
    epoch: Epoch
    resource: ResourceName
    ok: bool
    detail: str = ""
    cause: str = ""  # The failure's cause, as a code from hamail.ocf.trouble.
    shared: bool = False


class HistoryNotice(Notice, frozen=True, kw_only=True, tag="remark"):
    """An event that hamaild only has to record in the history."""

    group: GroupName
    epoch: Epoch
    resource: ResourceName
    text: str  # The event's description, without a final full stop.
    warning: bool = True


class CopyJob(StrEnum):
    """The operations on a replica. Each one runs the resource agent's action of the same name."""

    MONITOR = "monitor"
    REPLICATE = "replicate"
    START = "start"
    STOP = "stop"
    SEED = "seed"


class RunCopyJob(Request, frozen=True, kw_only=True, tag="tend_copy"):
    """Run an operation on this node's replica. The reply is `CopyJobResult`.

    The operations for one resource run in order. `epoch` numbers this node's period of owning the group. If the node
    does not run the group, `epoch` is 0, and a start of the group takes priority over the operation.
    """

    group: GroupName
    resource: ResourceName
    job: CopyJob
    epoch: Epoch
    terms: CopyInstructions


class CopyJobResult(Notice, frozen=True, kw_only=True, tag="copy_seen"):
    """The result of `RunCopyJob`. `problem` is its error. `report` is None if the replica's state is unknown."""

    id: int  # The id of the request.
    report: CopyReport | None = None
    problem: str = ""


class DeviceOutlets(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The plugs of one fence device that feed a node."""

    device: DeviceName
    agent: str
    plugs: tuple[str, ...]
    parameters: dict[str, str]
    secret_files: dict[str, str]
    # True if the administrator guarantees that "off" from this device never means a suspended machine.
    never_suspended: bool = False


class RunFence(Request, frozen=True, kw_only=True, tag="run_fence", forbid_unknown_fields=True):
    """Switch off every plug that feeds a node, and verify that each is off. The reply is `FenceResult`.

    `timeout_ms` covers the whole fence. Optional fields are sent only if the executor's `Welcome` shows support.
    """

    order: LogIndex
    device: DeviceName
    agent: str
    target: str
    plug: str
    parameters: dict[str, str]
    secret_files: dict[str, str]
    timeout_ms: int
    # Further plugs that feed the target and must be switched off too. They may be on any fence device.
    also: tuple[DeviceOutlets, ...] = ()
    # True if a device has reported the target as on while it was running. If False, "off" alone is no proof: the fence
    # must see the state change from on to off.
    seen_on: bool = True
    # True if the administrator guarantees that "off" from `device` never means a suspended machine.
    never_suspended: bool = False
    # If True, a target that is already off may be switched on first, so that the fence sees it go from on to off.
    revive: bool = False
    # The log index at which the target last joined the cluster. Only a power cut after that join proves that the target
    # is off.
    joined: LogIndex = 0
    # The kind of each device: power strip, management board or hypervisor. For a device that is not listed, the kind is
    # derived from the name of its fence agent.
    kinds: dict[DeviceName, str] = {}


class FenceResult(Notice, frozen=True, kw_only=True, tag="fence_result"):
    """The result of `RunFence`.

    `was_off` is true if the device reported the target as off before the fence. Such a target may be only suspended,
    and could be resumed, if the administrator has set `never_suspended` wrongly.
    """

    order: LogIndex
    target: str
    ok: bool
    detail: str
    took_ms: int
    was_off: bool = False


class CheckFence(Request, frozen=True, kw_only=True, tag="check_fence"):
    """Test that a device is reachable and reports a status for each plug. The reply is `FenceChecked`."""

    device: DeviceName
    agent: str
    plugs: dict[str, str | tuple[str, ...]]  # The plug or plugs that feed each target node.
    parameters: dict[str, str]
    secret_files: dict[str, str]
    timeout_ms: int


class FenceChecked(Notice, frozen=True, kw_only=True, tag="fence_checked"):
    """The result of `CheckFence`. `ok` is true if the device answered for every plug.

    A plug that is reported as off does not fail this check. The node's heartbeats, not the device's report, decide
    whether the node is running.
    """

    device: DeviceName
    ok: bool
    detail: str
    off: dict[str, tuple[str, ...]] = {}  # The plugs that are off, for each target that the device reported on.
    took_ms: int = 0  # How long the device took to answer for all plugs; 0 if that is unknown.
    id: int = 0  # The request that began the check; 0 if that is unknown. Later requests may share its result.


class SwitchOn(Request, frozen=True, kw_only=True, tag="switch_on"):
    """Switch on every plug that feeds a fenced node. The reply is `SwitchedOn`.

    The executor refuses this for devices that switch no power, and while it is fencing that node.
    """

    order: LogIndex
    target: str
    outlets: tuple[DeviceOutlets, ...]
    timeout_ms: int


class SwitchedOn(Notice, frozen=True, kw_only=True, tag="switched_on"):
    """The result of `SwitchOn`. `final` means that another try cannot help, as when the device switches no power."""

    order: LogIndex
    target: str
    ok: bool
    detail: str = ""
    final: bool = False


class CheckSpare(Request, frozen=True, kw_only=True, tag="check_spare"):
    """Test whether these groups could start on this node, by checking their disks and querying their agents.

    The test is read-only, and a real start takes priority over it. The reply is `SpareChecked`. If `proposed` is set,
    the groups come from a configuration that is not in force yet, and may include groups that this node runs.
    """

    groups: tuple[GroupSpec, ...]
    proposed: bool = False
    # True if an administrator is waiting for the result, so the agents must not use cached answers.
    wanted: bool = False
    # If True, do not test a start, but check the storage and addresses that are active on this node now.
    monitor_now: bool = False
    wait_s: int = 0  # How long to wait for those monitors; 0 for only a moment.


class HoldSenders(Request, frozen=True, kw_only=True, tag="hold_senders"):
    """Let the group's drain hold new SMTP connections while the group is on its way here, or release them again."""

    group: GroupSpec
    on: bool


class SpareChecked(Notice, frozen=True, kw_only=True, tag="spare_checked"):
    """The result of `CheckSpare`.

    `faults` has an entry for every requested group. If the test could not finish, `unfinished` has the error, and
    entries may be missing.
    """

    id: int  # The id of the request.
    faults: dict[GroupName, tuple[SpareFault, ...]]
    flaws: dict[GroupName, tuple[SpareFlaw, ...]] = {}
    unfinished: str = ""


class GatherFacts(Request, frozen=True, kw_only=True, tag="gather_facts"):
    """Inspect this machine for `hamailctl doctor`, without changing anything. The reply is `FactsGathered`.

    The request has no arguments, so only the executor and the configured groups determine what is read.
    """


class FactsGathered(Notice, frozen=True, kw_only=True, tag="facts_gathered"):
    """The result of `GatherFacts`. If the inspection failed, `facts` is None and `problem` has the error."""

    facts: MachineFacts | None
    problem: str = ""


class InjectFault(Request, frozen=True, kw_only=True, tag="practise"):
    """Cause a drill's fault for `duration_ms`, if root allows drills on this node. The reply is `FaultResult`.

    With `rehearse`, the executor only checks that it could cause the fault. A repeated request has no effect.
    """

    order: LogIndex
    fault: Fault
    group: GroupName  # It is empty for the network loss of a node that only shares a site with the group's owner.
    epoch: Epoch
    duration_ms: int
    resource: ResourceName = ""  # The resource to kill; if empty, the group's last service.
    rehearse: bool = False


class SwitchPowerForDrill(Request, frozen=True, kw_only=True, tag="switch_power", forbid_unknown_fields=True):
    """Switch a node's power for a drill, if root allows drills. Answered by `FaultResult`; never counts as a fence."""

    order: LogIndex
    on: bool
    device: DeviceName
    agent: str
    target: str
    plug: str
    parameters: dict[str, str]
    secret_files: dict[str, str]
    timeout_ms: int
    rehearse: bool = False
    # Further plugs that feed the target and must be switched too. They may be on any fence device.
    also: tuple[DeviceOutlets, ...] = ()


class UndoFault(Request, frozen=True, kw_only=True, tag="end_practice"):
    """Undo the effects of `InjectFault` at once, as far as that is possible."""


class FaultResult(Notice, frozen=True, kw_only=True, tag="practised"):
    """The result of a drill's request: done, refused or undone."""

    order: LogIndex
    result: str
    detail: str = ""


AnyRequest: TypeAlias = (
    Hello
    | Configure
    | CleanUp
    | PrepareStart
    | CheckSpare
    | HoldSenders
    | StartGroup
    | ExtendDeadlines
    | StopGroup
    | RestartResource
    | ChangeGroup
    | RunFence
    | CheckFence
    | InjectFault
    | SwitchPowerForDrill
    | SwitchOn
    | UndoFault
    | SetMaintenanceMode
    | GatherFacts
    | RunCopyJob
)


AnyNotice: TypeAlias = (
    Welcome
    | WatchdogChanged
    | Accepted
    | Refused
    | CleanUpResult
    | ResourceUp
    | GroupUp
    | GroupStartFailed
    | GroupDown
    | GroupStopFailed
    | ResourceFailed
    | ResourceDegraded
    | HistoryNotice
    | ResourceRestarted
    | GroupChanged
    | DeadlinePassed
    | FenceResult
    | FenceChecked
    | SwitchedOn
    | SpareChecked
    | StrayFound
    | FactsGathered
    | FaultResult
    | CopyJobResult
)

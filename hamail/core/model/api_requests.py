"""The API request bodies of administrators' commands. An unknown field is refused, because it may be a typo.

hamailctl sends these bodies to hamaild. A group is a set of resources that run together on one node, and preflight
checks are the checks that run before a command is carried out.
"""

from typing import Literal, TypeAlias

from msgspec import UNSET, Struct, UnsetType

from hamail.core.model.base import DeviceName, Epoch, GroupName, LogIndex, NodeName, RequestId, ResourceName
from hamail.core.model.drills import DrillRecord, Fault
from hamail.core.model.log_commands import CopyAction
from hamail.core.model.protection import Fingerprints, ProtectionChange, StepName
from hamail.core.model.unfinished_work import UnfinishedWork


class Request(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The base of all requests that change something. A retry with the same `request` id has no further effect."""

    request: RequestId = ""
    reason: str = ""  # The administrator's note for the history.


class RestrictionRequest(Request, frozen=True, kw_only=True):
    """The base of requests that set or lift a ban or a maintenance. A procedure names its own work in `work`."""

    work: UnfinishedWork | UnsetType = UNSET  # An administrator's own request leaves this out.


class SwitchoverRequest(Request, frozen=True, kw_only=True):
    """Switch a group over to another node in a planned way."""

    group: GroupName
    to: NodeName | None = None  # The destination. None selects the best node.
    force: bool = False  # Proceed even if the preflight checks warn.


class StandbyRequest(Request, frozen=True, kw_only=True):
    """Put a node into standby, where it runs no groups, or take it out again."""

    node: NodeName
    standby: bool
    for_ms: int = 0  # 0 if the standby does not expire.
    force: bool = False  # Proceed even if no other node can take one of the node's groups.


class MaintenanceRequest(Request, frozen=True, kw_only=True):
    """Switch maintenance of the whole cluster on or off. During maintenance, hamail watches but does not act."""

    on: bool
    for_ms: int = 0  # 0 if the maintenance does not expire.


class ClearRequest(Request, frozen=True, kw_only=True):
    """Reset a group's failure counts, and try the group again."""

    group: GroupName


class FenceRequest(Request, frozen=True, kw_only=True, omit_defaults=True):
    """Cut off a node's power or storage."""

    node: NodeName
    switch_on: bool = False  # True for a test, after which the node gets its power back.


class FenceConfirmRequest(Request, frozen=True, kw_only=True):
    """An administrator confirms that the node is off. `typed` is the node's name, typed a second time."""

    node: NodeName
    typed: NodeName


class PowerOnRequest(Request, frozen=True, kw_only=True):
    node: NodeName


class TrustFenceRequest(Request, frozen=True, kw_only=True):
    """An administrator reports that the node's fence devices work again, so that hamail may trust their "off"."""

    node: NodeName


class ApplyConfigRequest(Request, frozen=True, kw_only=True):
    source: str  # The text of the new cluster.toml.
    # Apply the configuration only if the current one has this revision number. None skips the check.
    expected_revision: int | None = None


class FailoverRequest(Request, frozen=True, kw_only=True):
    """Take a group by force from a node that cannot stop it cleanly."""

    group: GroupName
    to: NodeName | None = None  # The destination. None selects the best node.
    force: bool = False  # Proceed even if the preflight checks warn.


class RestartRequest(Request, frozen=True, kw_only=True):
    group: GroupName
    resource: ResourceName = ""  # The resource to restart. An empty name restarts all resources in turn.
    force: bool = False


class ScheduleSwitchoverRequest(Request, frozen=True, kw_only=True):
    """Schedule a switchover, either for the Unix time `at_ms` or after the delay `in_ms`.

    The delay is counted on the clock of the node that receives the request.
    """

    group: GroupName
    to: NodeName | None = None  # The destination. None selects the best node when the move is due.
    at_ms: int = 0
    in_ms: int = 0
    force: bool = False  # Proceed even if the preflight checks warn at that time.


class CancelRequest(Request, frozen=True, kw_only=True):
    """Cancel the scheduled or running move whose id is `order`."""

    order: LogIndex


class BanRequest(RestrictionRequest, frozen=True, kw_only=True):
    """Keep a group off one node for a limited time."""

    group: GroupName
    node: NodeName
    for_ms: int  # How long the ban lasts from now, by the clock of the node that receives the request.
    force: bool = False  # Proceed even if the preflight checks warn.


class UnbanRequest(RestrictionRequest, frozen=True, kw_only=True):
    group: GroupName
    node: NodeName


class ClearQuarantineRequest(Request, frozen=True, kw_only=True):
    """A request to take a node out of quarantine."""

    node: NodeName


class ScopedMaintenanceRequest(RestrictionRequest, frozen=True, kw_only=True):
    """Switch maintenance on or off for one group or one node. Exactly one of the two is named."""

    on: bool
    group: GroupName = ""
    node: NodeName = ""
    for_ms: int = 0  # 0 if the maintenance does not expire.


class DrillRequest(Request, frozen=True, kw_only=True):
    """Have `node` cause a fault on `target`. With `rehearse`, the node only checks that it could."""

    fault: Fault
    group: GroupName
    epoch: Epoch
    node: NodeName
    target: NodeName = ""
    device: DeviceName = ""
    resource: ResourceName = ""
    duration_ms: int
    rehearse: bool = False


class EndDrillRequest(Request, frozen=True, kw_only=True):
    pass


class RecordDrillRequest(Request, frozen=True, kw_only=True):
    record: DrillRecord


class RecordBackupRequest(Request, frozen=True, kw_only=True, omit_defaults=True):
    """Record that a backup has just succeeded."""

    from_spare: bool = False  # This node has fetched the mail from the active node.


class ProtectionRequest(Request, frozen=True, kw_only=True):
    """Decline or reopen a step of `hamailctl protect`, or record that its `items` were saved to `place`."""

    what: ProtectionChange
    step: StepName
    items: Fingerprints = {}
    place: str = ""


class IncidentRequest(Request, frozen=True, kw_only=True):
    what: Literal["open", "note", "close"]
    incident: LogIndex = 0
    text: str = ""
    since: LogIndex = 0


class CopyRequest(Request, frozen=True, kw_only=True):
    what: CopyAction
    group: GroupName
    node: NodeName
    resource: ResourceName = ""  # The resource to act on. An empty name means all replicated resources.


class NodeRequest(Request, frozen=True, kw_only=True):
    """Add, remove or change one node.

    The change is given either in these fields or as a whole configuration in `source`. A field that is None keeps its
    setting, and a field that is "" removes its setting.
    """

    what: Literal["add", "remove", "replace", "renumber"]
    node: NodeName
    address: str | None = None
    port: int | None = None
    second_address: str | None = None
    site: str | None = None
    public_address: str | None = None
    witness: bool = False
    virtual: bool | None = None
    watchdog_device: str | None = None
    plugs: dict[DeviceName, tuple[str, ...]] = {}
    groups: tuple[GroupName, ...] | None = None  # The groups that a new mail server may run; None for all.
    source: str = ""  # The text of the whole cluster.toml after the change.
    typed: NodeName = ""  # The node's name, typed again to confirm that the machine to be replaced is off.
    expected_revision: int | None = None
    force: bool = False


class StopRequest(Request, frozen=True, kw_only=True):
    group: GroupName
    force: bool = False  # Proceed even if the preflight checks warn.


class StartRequest(Request, frozen=True, kw_only=True):
    group: GroupName
    to: NodeName | None = None  # The node to start the group on. None prefers the node where the group last ran.
    force: bool = False  # Proceed even if the preflight checks warn.


class ActivateConfigRequest(Request, frozen=True, kw_only=True):
    """Restart or stop the resources of the group that still run with an earlier configuration."""

    group: GroupName
    # Act only if the current configuration has this revision number. None skips the check.
    expected_revision: int | None = None


AnyOrder: TypeAlias = (
    SwitchoverRequest
    | NodeRequest
    | StandbyRequest
    | MaintenanceRequest
    | ClearRequest
    | FenceRequest
    | FenceConfirmRequest
    | PowerOnRequest
    | TrustFenceRequest
    | ApplyConfigRequest
    | FailoverRequest
    | RestartRequest
    | ScheduleSwitchoverRequest
    | CancelRequest
    | BanRequest
    | UnbanRequest
    | ClearQuarantineRequest
    | ScopedMaintenanceRequest
    | DrillRequest
    | EndDrillRequest
    | RecordDrillRequest
    | RecordBackupRequest
    | ProtectionRequest
    | IncidentRequest
    | CopyRequest
    | StopRequest
    | StartRequest
    | ActivateConfigRequest
)

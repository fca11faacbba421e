"""The I/O that the executor's pure logic asks its caller to carry out, strictly in order.

A `handle` identifies the resources of one group from `OpenGroup` to `CloseGroup`.

The executor is the root process that starts and stops a group's resources, through programs called agents. Its logic
performs no I/O itself, and returns these records instead. An `Action` has a result, while the other effects have none.
"""

from typing import Any, Generic, Literal, TypeAlias, TypeVar

from msgspec import Struct, field

from hamail.core.executor.events import Job, ResourceFailure
from hamail.core.model.base import Epoch, GroupName, ResourceName
from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec
from hamail.core.model.executor_messages import AnyNotice, CopyJob
from hamail.core.model.resource_kinds import ResourceKind
from hamail.core.model.resource_reports import CopyInstructions, CopyReport


class HeldGroup(Struct, frozen=True, kw_only=True):
    """A group that runs on this node, as the checkpoint lists it."""

    spec: GroupSpec
    epoch: Epoch


class KnownCopy(Struct, frozen=True, kw_only=True):
    """A replica that may be running on this node. `spec` contains only the replicated resource."""

    spec: GroupSpec
    terms: CopyInstructions  # What its agent needs to know in order to stop it.


class Checkpoint(Struct, frozen=True, kw_only=True):
    """The state that an executor saves for its successor in the same boot."""

    boot_id: str
    # An id of the current boot. Unlike the kernel's `boot_id`, this id differs between a container and its host.
    boot: str = ""
    cluster: str = ""
    groups: tuple[HeldGroup, ...] = ()
    # The newest epoch (assignment number) of each group that ran or was stopped here. A start needs a higher epoch.
    epochs: dict[GroupName, Epoch] = {}
    copies: tuple[KnownCopy, ...] = ()  # The replicas that may be running.
    maintenance: bool = False
    # Why the watchdog must not be fed any more in this boot, or "".
    reset_pending: str = field(default="", name="doomed")


T = TypeVar("T")
LogLevel: TypeAlias = Literal["info", "warning", "error", "critical"]
# For each resource, a description of its parts that are still present on this node.
Remnants: TypeAlias = dict[ResourceName, list[str]]


class Action(Struct, Generic[T], frozen=True):
    """An I/O operation for the caller to perform. Its result has the type T."""


class SaveCheckpoint(Action[str], frozen=True):
    """Overwrite the crash-recovery checkpoint.

    The result is an error message or "", and the caller must deliver it before any other event.
    """

    page: Checkpoint


class StarveWatchdog(Action[bool], frozen=True):
    """Stop feeding the watchdog.

    The result is True if the machine will reset, and the caller must deliver it before any other event.
    """

    why: str


class Sleep(Action[None], frozen=True):
    ms: int


class PreloadAgents(Action[None], frozen=True):
    """Read the metadata of these resource agents now, to save time when a group starts later."""

    agents: tuple[str, ...]


class PrepareStart(Action[None], frozen=True):
    """Let the agents look up in advance what they need for a start."""

    group: GroupSpec
    kinds: frozenset[ResourceKind]


class GroupAction(Action[T], frozen=True):
    """An action on the group that was opened under `handle`."""

    handle: int


class LoadAgents(GroupAction[str], frozen=True):
    """Load the group's resource agents and check their parameters.

    The result is an error message or "". After loading, all resources count as down.
    """


class CheckResources(GroupAction[str], frozen=True):
    """Check the agents and parameters of a new resource list before it is applied. The result is an error or ""."""

    resources: tuple[ResourceSpec, ...]


class FindResources(GroupAction[list[ResourceName]], frozen=True):
    """Find the resources that are or might be present here, according to their agents or the kernel."""


class FindRunning(GroupAction[frozenset[ResourceName]], frozen=True):
    """Find out which of these services certainly run here."""

    services: frozenset[ResourceName]


class VerifyStopped(GroupAction[Remnants], frozen=True):
    """Ask the kernel which parts of the group are still present. This works even if no agent has been loaded."""


class ResourceAction(GroupAction[T], frozen=True):
    """An action on one resource. The actions on each resource run one after the other."""

    resource: ResourceName


class StartResult(Struct, frozen=True, kw_only=True):
    ok: bool  # True if the agent reported success and the kernel confirmed it.
    transient: bool  # True if a failed start may succeed when retried.
    took_ms: int
    failure: ResourceFailure  # The failure to report if the resource is not up.


class StartResource(ResourceAction[StartResult], frozen=True):
    stays_stopped: bool = False  # If True, the service is not started, and counts as up but stopped on purpose.


class StopResource(ResourceAction[list[str]], frozen=True):
    """Stop a resource and its monitor, and verify the stop.

    The resource is killed after `budget_ms`. The result describes whatever is still present.
    """

    budget_ms: int | None
    leaving: str = ""  # For a drain whose whole group is about to stop: "planned", or "failure" if it must not wait.


class KeepStopped(GroupAction[None], frozen=True):
    """Keep systemd from starting a single server's mail services, even after a reboot, until hamail starts them."""


class LetGo(ResourceAction[None], frozen=True):
    """Count a single server's service as down, but leave it running, so that its next start adopts it."""


class IsGone(ResourceAction[bool], frozen=True):
    """Find out whether the resource is certainly absent from this node."""


class IsBroken(ResourceAction[bool], frozen=True):
    """Run the resource's monitor now, and report whether it finds a failure."""


class CopyJobResult(Struct, frozen=True):
    report: CopyReport | None
    problem: str = ""


class RunCopyJob(ResourceAction[CopyJobResult], frozen=True):
    """Run a job, such as start, stop or seed, on a replicated resource.

    The replication instructions in `terms` also apply to all later actions on that resource.
    """

    job: CopyJob
    terms: CopyInstructions


class AbortWrites(ResourceAction[None], frozen=True):
    """Make the blocked writes on a replication primary fail.

    Services that are waiting for those writes cannot stop otherwise.
    """

    budget_ms: int


class BeginCall(Struct, frozen=True):
    """Begin an `Action`. The caller must report its end with exactly one `CallReturned` event."""

    call: int
    action: Action[Any]


class CancelCall(Struct, frozen=True):
    """Cancel an action begun by `BeginCall`. The caller still sends `CallReturned`, once the action has fully ended."""

    call: int


class OpenGroup(Struct, frozen=True):
    """Make a group's resources known under `handle`, which later actions use."""

    handle: int
    group: GroupSpec
    epoch: Epoch  # 0 if the group is opened only to search for leftover resources.
    evidence: str  # The proof that the group's former owner has stopped.
    copies: dict[ResourceName, CopyInstructions] = {}


class RedefineGroup(Struct, frozen=True):
    """Replace the group's list of resources, after `CheckResources` has checked the new list.

    Only resources that are down are replaced.
    """

    handle: int
    group: GroupSpec


class CloseGroup(Struct, frozen=True):
    """Forget a group's resources without stopping them."""

    handle: int


class SetMonitor(Struct, frozen=True):
    """Start monitoring a resource after `after_ms`, or stop monitoring it if `after_ms` is None.

    With `presume_up`, a failed resource counts as up again.
    """

    handle: int
    resource: ResourceName
    after_ms: int | None
    presume_up: bool = False


class ArmWatchdog(Struct, frozen=True):
    """Open the watchdog, which also feeds it."""


class SendNotice(Struct, frozen=True):
    notice: AnyNotice


class AnswerRequest(Struct, frozen=True):
    """Answer a request from hamaild. `refused` is the reason why nothing was done, or "" if it is accepted."""

    request: int
    refused: str


class JobFinished(Struct, frozen=True):
    job: Job
    left: list[str]  # The resources that could not be stopped.


class Log(Struct, frozen=True):
    level: LogLevel
    text: str
    error: BaseException | None = None


Effect: TypeAlias = (
    BeginCall
    | CancelCall
    | OpenGroup
    | RedefineGroup
    | CloseGroup
    | SetMonitor
    | ArmWatchdog
    | SendNotice
    | AnswerRequest
    | JobFinished
    | Log
)

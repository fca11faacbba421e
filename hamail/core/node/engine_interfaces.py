"""The effects that the engine returns, and the two interfaces that the engine's components may use.

The engine makes hamaild's decisions but does no I/O. It returns "effects", which are requests such as "send this
message", and its caller carries them out in order.

One effect needs care. `SaveRevokedEpochs` saves this node's promise not to renew a lease. The effects after it must
wait until that write is on disk, because a node must not announce a promise that it could forget in a crash. If the
write fails, the waiting effects are dropped and the node becomes passive.

A component that needs another component receives it as a constructor argument.
"""

from typing import Protocol, TypeAlias

from msgspec import Struct

from hamail.core.decide.cluster_facts import Facts
from hamail.core.model.base import Epoch, GroupName, Incarnation, NodeName, ResourceName
from hamail.core.model.cluster_spec import ClusterSpec, Timings
from hamail.core.model.executor_messages import AnyRequest, GroupStatus, WatchdogStatus
from hamail.core.model.log_commands import AnyCommand
from hamail.core.model.peer_messages import AnyMessage
from hamail.core.model.reason import Reason, Text
from hamail.core.model.state import ClusterState
from hamail.core.quorum.failure_detector import Membership
from hamail.core.quorum.lease import OwnerLease


class Send(Struct, frozen=True):
    """Send a message to another node."""

    to: NodeName
    message: AnyMessage


class Propose(Struct, frozen=True):
    """Propose a command to the log. The caller must pass the result to `Engine.on_proposal_result` exactly once."""

    key: str  # It names the proposal, so that the same one is not made again while it is unanswered.
    command: AnyCommand


class AskExecutor(Struct, frozen=True):
    """Send a request to the executor on this node."""

    request: AnyRequest


class SaveRevokedEpochs(Struct, frozen=True):
    """Write to disk, for each group, the newest epoch whose lease this node will never renew again."""

    revoked_epochs: dict[GroupName, Epoch]


class Transfer(Struct, frozen=True):
    """Hand the leadership of the log to another node."""

    to: NodeName


class LogMessage(Struct, frozen=True):
    """Write a message to this node's system log. `level` is "info" or "warning"."""

    level: str
    text: str


Effect: TypeAlias = Send | Propose | AskExecutor | SaveRevokedEpochs | Transfer | LogMessage


class EngineContext(Protocol):
    """The interface through which the engine's components see the cluster and write to the Raft log.

    `Engine` implements it and documents the members.
    """

    me: NodeName
    state: ClusterState
    timings: Timings
    members: Membership  # The other nodes, with their last heartbeats.
    now_ns: int  # The monotonic clock.
    at_ms: int  # Unix time as agreed by the cluster.
    leading: bool  # True if this node is the coordinator.
    fatal_problem: str  # Why this node has stopped taking part in the cluster, or "".
    log_problem: str  # A temporary problem with the Raft log, or "".
    rejoining: bool  # True if this node has lost its state file and has not recovered yet.
    disk_full: bool
    stalled_ms: int  # How long the Raft log has been blocked by a slow disk.

    @property
    def spec(self) -> ClusterSpec: ...
    @property
    def caught_up(self) -> bool: ...

    @property
    def why_gate_is_closed(self) -> Reason | None: ...
    def majority(self) -> int: ...
    def missed_nodes(self) -> frozenset[NodeName]: ...
    def facts(self) -> Facts: ...
    @property
    def reacts_at_once(self) -> bool: ...

    def request_tick(self) -> None: ...
    def emit(self, *effects: Effect) -> None: ...
    def note(self, level: str, text: str) -> None: ...
    def propose(self, key: str, command: AnyCommand) -> None: ...


class LocalMachine(Protocol):
    """The interface through which the engine's components see this machine and reach its executor.

    `LocalNode` implements it and documents the members.
    """

    connected: bool  # True while hamaild is connected to the executor.
    disconnected_ns: int
    incarnation: Incarnation | None  # It identifies the executor's process and the machine's boot.
    is_executor_too_old: bool  # If so, hamaild sends it no requests, and `connected` is false.
    watchdog: WatchdogStatus
    held: dict[GroupName, GroupStatus]  # The groups that the executor runs here.
    leases: dict[GroupName, OwnerLease]
    being_restarted: set[tuple[GroupName, Epoch, ResourceName]]

    @property
    def witness(self) -> bool: ...
    @property
    def joined(self) -> bool: ...
    def next_id(self) -> int: ...
    def ask_executor(self, request: AnyRequest) -> None: ...
    def set_resource_state(self, group: GroupName, epoch: Epoch, resource: ResourceName, state: str) -> None: ...
    def waits_for_disk(self, group: GroupName) -> bool: ...
    def stop_all_groups(self, why: Text) -> None: ...

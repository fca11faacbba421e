"""The commands that give a group to a node, report on it there, and take it away.

A group's owner is the node that runs it, and its epoch numbers that period of ownership. Each command names the epoch
that it is about, so that a delayed command cannot affect a later owner.
"""

from hamail.core.model.base import (
    Epoch,
    Evidence,
    GroupName,
    LogIndex,
    NodeName,
    ResourceName,
)
from hamail.core.model.cluster_spec import ResourceSpec
from hamail.core.model.log_commands.base import Command
from hamail.core.model.manual_takeover import TakeoverRecord
from hamail.core.model.reason import Text


class Grant(Command, frozen=True, kw_only=True, tag="grant"):
    """Make `node` the owner of the group.

    The log index of this entry becomes the group's epoch, which identifies this period of ownership.
    """

    group: GroupName
    node: NodeName
    expected_epoch: Epoch
    evidence: Evidence  # The proof that the former owner has stopped.
    sentence: Text = ""  # Why this node was chosen, for the history.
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
    stamps: dict[str, int] = {}  # The Unix time in milliseconds of each step (`Milestone`) of the start.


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


class ReportStoppedServices(Command, frozen=True, kw_only=True, tag="services_stopped"):
    """The owner lists the services that an administrator has stopped. They stay stopped when the group next starts."""

    group: GroupName
    node: NodeName
    epoch: Epoch
    resources: tuple[ResourceName, ...]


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


class RunScheduledSwitchover(Command, frozen=True, kw_only=True, tag="run_scheduled"):
    """Start a scheduled switchover that is due, or drop it if `refusal` is set. It is never retried."""

    order: LogIndex
    group: GroupName
    target: NodeName | None
    expected_epoch: Epoch
    refusal: Text = ""

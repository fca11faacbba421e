"""The commands with which an administrator moves, restarts, stops or starts a group.

A group's owner is the node that runs it, and its epoch numbers that period of ownership. A command with
`expected_epoch` is refused if the group has been assigned again in the meantime.
"""

from hamail.core.model.base import (
    Epoch,
    GroupName,
    LogIndex,
    NodeName,
    ResourceName,
)
from hamail.core.model.log_commands.base import Command


class RequestSwitchover(Command, frozen=True, kw_only=True, tag="request_move"):
    """Switch the group over to `target`: stop it cleanly on its owner, and then start it there."""

    group: GroupName
    target: NodeName
    expected_epoch: Epoch


class RequestFailover(Command, frozen=True, kw_only=True, tag="request_failover"):
    """Take the group from an owner that cannot stop it cleanly. The owner must still be proven to have stopped."""

    group: GroupName
    target: NodeName
    expected_epoch: Epoch


class ScheduleSwitchover(Command, frozen=True, kw_only=True, tag="schedule_move"):
    """Switch the group over at the Unix time `due_ms`. If `target` is None, the best node at that time is chosen."""

    group: GroupName
    target: NodeName | None
    due_ms: int
    force: bool = False  # Move even if the preflight checks warn at that time.


class CancelMove(Command, frozen=True, kw_only=True, tag="cancel"):
    """Drop a scheduled switchover of a group, or send a moving group back to the node that it came from."""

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

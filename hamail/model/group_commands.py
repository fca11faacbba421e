"""Commands that stop and start a group, change what it runs, and move it back to a preferred node."""

from hamail.model.command import Command
from hamail.model.ids import Epoch, GroupName, LogIndex, NodeName
from hamail.model.reason import Text
from hamail.model.spec import ResourceSpec


class RequestStop(Command, frozen=True, kw_only=True, tag="request_stop"):
    """Stop the group, and give it to nobody until `RequestStart`."""

    group: GroupName


class RequestStart(Command, frozen=True, kw_only=True, tag="request_start"):
    """`since` names the stop that is meant, so that a late entry cannot end a newer one."""

    group: GroupName
    since: LogIndex
    target: NodeName | None = None  # None: where it last ran, if possible


class RequestActivation(Command, frozen=True, kw_only=True, tag="request_activation"):
    """Restart or stop the resources that still run with an earlier configuration."""

    group: GroupName
    expected_revision: int


class ChangeEnded(Command, frozen=True, kw_only=True, tag="change_ended"):
    """The owner has changed what it runs. `problem`: why that is less than was ordered."""

    group: GroupName
    node: NodeName
    order: LogIndex
    running: tuple[ResourceSpec, ...]
    problem: Text = ""


class Failback(Command, frozen=True, kw_only=True, tag="failback"):
    """A switchover to a preferred node, decided by the coordinator."""

    group: GroupName
    target: NodeName
    expected_epoch: Epoch

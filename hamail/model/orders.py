"""Long-running commands of administrators, as the replicated state keeps them until they are carried out."""

from enum import StrEnum

from msgspec import Struct

from hamail.model.ids import Epoch, GroupName, LogIndex, NodeName, RequestId, ResourceName
from hamail.model.reason import Reason, Text
from hamail.model.spec import ResourceSpec

SCHEDULED_MAX = 20  # moves that wait for their time


class Lapse(StrEnum):
    """Settings that expire."""

    BAN = "ban"
    QUARANTINE = "quarantine"
    STANDBY = "standby"
    MAINTENANCE = "maintenance"
    NODE_MAINTENANCE = "maintenance of a node"
    GROUP_MAINTENANCE = "maintenance of a group"


class RestartOrder(Struct, frozen=True, kw_only=True):
    """Restart something in place; open until the owner has told how it ended, or the group has left it."""

    id: LogIndex
    resource: ResourceName  # "": every resource, one after the other
    epoch: Epoch
    actor: str = ""
    reason: Text = ""
    ordered_at_ms: int = 0


class Changes(Struct, frozen=True, kw_only=True):
    """The owner of a group runs other resources than those that are configured."""

    running: tuple[ResourceSpec, ...]
    since_ms: int = 0
    overtaken: tuple[ResourceSpec, ...] = ()  # of orders that were replaced before they ended: these may run too
    order: LogIndex = 0  # the owner has yet to act on this entry; 0: it has done what it could
    restart: tuple[ResourceName, ...] = ()  # what it may interrupt for that
    problem: Text = ""  # why the last order was not carried out in full
    problem_cause: Reason | None = None


class ScheduledMove(Struct, frozen=True, kw_only=True):
    """A move that the coordinator makes when its time has come, or never."""

    id: LogIndex
    group: GroupName
    target: NodeName | None  # None: the node that is best then
    due_ms: int  # wall clock
    force: bool = False
    actor: str = ""
    reason: Text = ""
    ordered_at_ms: int = 0
    request: RequestId = ""

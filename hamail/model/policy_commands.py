"""Commands about what an administrator or the cluster sets for a while: bans, quarantine, maintenance."""

from hamail.model.command import Command
from hamail.model.ids import GroupName, LogIndex, NodeName
from hamail.model.orders import Lapse


class SetBan(Command, frozen=True, kw_only=True, tag="set_ban"):
    """The node may not be given the group until then; if it runs the group, the group is switched over."""

    group: GroupName
    node: NodeName
    until_ms: int


class LiftBan(Command, frozen=True, kw_only=True, tag="lift_ban"):
    group: GroupName
    node: NodeName


class LiftQuarantine(Command, frozen=True, kw_only=True, tag="lift_quarantine"):
    node: NodeName


class HandsOff(Command, frozen=True, kw_only=True, tag="hands_off"):
    """Maintenance of one group or one node; exactly one of them is named."""

    on: bool
    group: GroupName = ""
    node: NodeName = ""
    until_ms: int = 0


class Expire(Command, frozen=True, kw_only=True, tag="expire"):
    """The time of something has passed by the coordinator's wall clock. `since` says which one of its kind is meant."""

    lapse: Lapse
    since: LogIndex
    group: GroupName = ""
    node: NodeName = ""


class NodeBack(Command, frozen=True, kw_only=True, tag="node_back"):
    """A node that owned nothing was missed by a majority, and responds again without having restarted."""

    node: NodeName
    silent_ms: int

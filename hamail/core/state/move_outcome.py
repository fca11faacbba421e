"""How a move ended, measured by what was asked for."""

from hamail.model.ids import GroupName, NodeName
from hamail.model.reason import Reason, Text, reason
from hamail.model.state import Move, Trigger

ASKED_AWAY = frozenset(
    {
        Trigger.SWITCHOVER,
        Trigger.STANDBY,
        Trigger.FAILOVER,
        Trigger.BAN,
        Trigger.LEFT,
        Trigger.FAILBACK,
        Trigger.GATEWAY_LOST,
    }
)


def ended(move: Move, group: GroupName, node: NodeName) -> tuple[str, Text]:
    """(result, why it is not what was asked: a reason, or nothing) now that the group runs on `node`."""
    if move.trigger not in ASKED_AWAY:
        return "done", ""
    others = blamed(move, node)
    if node != move.source:
        if move.asked in (None, node):
            return "done", ""
        return "done", reason("move.ended_elsewhere", group=group, node=node, asked=move.asked, failures=others)
    if move.cancelled:
        return "cancelled", reason("move.turned_back", group=group, node=node, why=move.cancelled)
    if others:
        return "rolled back", reason("move.rolled_back", group=group, node=node, failures=others)
    return "done", reason("move.no_other_node", group=group, node=node)


def blamed(move: Move, node: NodeName | None = None) -> tuple[Reason, ...]:
    """Who could not have the group, and why; `node`: not this one."""
    return tuple(
        reason("move.failure", node=name, why=why) for name, why in sorted(move.failures.items()) if name != node
    )

"""Which node may propose which command: only one that can know the fact, or may make the decision.

The leader checks every command that another node forwards; the certificate identifies the sender. So a compromised node
can speak only for itself: it cannot report that another node has stopped, is off or has joined, and it cannot decide in
the coordinator's place. No node can check what the leader itself writes.
"""

from hamail.core.state.command_rules import RULES
from hamail.model import commands as c
from hamail.model.ids import NodeName
from hamail.model.order_table import Permission
from hamail.model.reason import Reason, reason
from hamail.model.state import ClusterState
from hamail.wording import say


def refusal(state: ClusterState, sender: NodeName, command: c.AnyCommand) -> str:
    """Why `sender` may not have this in the log; empty when it may."""
    if state.config.revision and sender not in state.spec.nodes:
        return f"{sender} is not a node of this cluster"
    match RULES[type(command)].permission:
        case Permission.LEADER:
            return "only the coordinator decides that"
        case Permission.ANY_NODE | Permission.MAIL_NODE:
            return say(operator_refusal(state, sender, command))
        case Permission.ASSIGNEE:
            return _not_assigned(state, sender, command)
        case Permission.SUBJECT:
            about = getattr(command, "node", None)
            return "" if about in (sender, "") else f"{sender} cannot speak for {about}"


def _not_assigned(state: ClusterState, sender: NodeName, command: c.AnyCommand) -> str:
    match command:
        case c.FenceDone(target=target, order=order):
            known = state.node(target).fence
            if known is None or known.id != order or known.by != sender:
                return f"the fence order {order} is not {sender}'s"
            return ""
        case c.PowerOnDone(target=target, order=order):
            on = state.node(target).power_on
            mine = on is not None and on.order == order and on.by == sender
            return "" if mine else f"the order {order} to switch {target} on is not {sender}'s"
    return f"{sender} was not asked to do that"


def operator_refusal(state: ClusterState, sender: NodeName, command: c.AnyCommand) -> Reason | None:
    """Commands that could lead to two active nodes are accepted only on mail servers.

    A witness is the least well maintained machine, and none of these commands is needed there.
    """
    if RULES[type(command)].permission is not Permission.MAIL_NODE:
        return None
    node = state.spec.nodes.get(sender)
    if node is None or not node.witness:
        return None
    return reason("order.on_witness", node=sender)

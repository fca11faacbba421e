"""Why nobody could take a group over from its owner: whose order or which fault that is, and what helps."""

from collections.abc import Iterator, Mapping

from msgspec import Struct
from msgspec.structs import replace

from hamail.core.state.evidence_rules import RUNNING
from hamail.core.state.shutdown_reasons import RESTARTS, goes
from hamail.model.alert import KINDS, Alert, alert
from hamail.model.ids import NodeName
from hamail.model.reason import reason
from hamail.model.status import GroupView, NodeView, Status
from hamail.wording import say, statement

FORGOTTEN_MS = 15 * 60_000  # a server that was restarted on purpose, or taken out for work on it, is back by then


class Order(Struct, frozen=True, kw_only=True):
    """Why a node may not take over: somebody wanted it so."""

    text: str
    step: str  # what ends it
    since_ms: int
    returns: bool = False  # it comes back by itself


def orders(group: GroupView, status: Status) -> tuple[Order, ...]:
    """Those that keep other nodes of the group from it."""
    found = (_order(node, group, status) for node in _unable(group, status))
    return tuple(order for order in found if order is not None)


def recent(orders: tuple[Order, ...], status: Status) -> tuple[Order, ...]:
    """Whoever gave them knows of them."""
    return tuple(order for order in orders if status.at_ms - order.since_ms <= FORGOTTEN_MS)


def heard_by_others(group: GroupView, status: Status) -> tuple[NodeName, ...]:
    """Nodes of the group that live beyond a broken link of the node that tells: what they could is not known here."""
    beyond = {name for link in status.broken_links if status.node in link for name in link}
    return tuple(node.name for node in _unable(group, status) if node.name in beyond and not node.suspected)


def missing_votes(group: GroupView, status: Status) -> tuple[NodeName, ...]:
    """Nodes without which nobody could take over, for those left without the owner would be no majority."""
    others = [node for node in status.nodes if node.name != group.owner]
    linked = {name for link in status.broken_links for name in link}  # they live, and others hear them
    off = tuple(node.name for node in others if not node.alive and node.name not in linked)
    return off if (len(others) - len(off)) * 2 <= len(status.nodes) else ()


def of_group(group: GroupView, status: Status, ailing: Mapping[NodeName, Alert]) -> Iterator[Alert]:
    """`ailing`: what there is to say of a node. Where it is why nobody could take over, the alert says so itself."""
    name, others = group.name, [c for c in group.candidates if c.node != group.owner]
    doubts = [f"{c.node} could not start it ({c.doubt})" for c in others if c.doubt]
    if group.owner is None or group.phase not in RUNNING or group.left_alone:
        return  # what is down cannot get worse
    if unlinked := [c for c in others if c.unlinked]:
        text = "; ".join(f"a takeover by {c.node} would hide mail: {c.unlinked}" for c in unlinked)
        yield alert("mail-not-linked", name, text, node=unlinked[0].node)
    expected = recent(orders(group, status), status) or heard_by_others(group, status)
    if expected or any(c.could for c in others):
        if doubts:
            yield alert("standby-unfit", name, f"{name} has one standby fewer: {'; '.join(doubts)}")
        return
    then = f"if {group.owner} fails, mail stops"
    if group.last_resorts:
        then = f"if {group.owner} fails, {' or '.join(group.last_resorts)} is used all the same"
    whys, steps = _causes(group, status, ailing)
    text = f"{name} has no standby: {'; '.join([*whys, *doubts, *([] if doubts else [then])])}"
    causes = (reason("candidate.refused", node=c.node, why=c.cause) for c in others if c.node in group.nodes)
    found = alert("no-standby", name, text, *causes)
    if doubts:
        steps = [KINDS["standby-unfit"].step, *steps]
    yield replace(found, next_step="; ".join(dict.fromkeys(steps))) if steps else found


def told_with(group: GroupView, status: Status) -> frozenset[NodeName]:
    """Nodes whose ailing is told as the reason why the group has no standby."""
    return frozenset(node.name for node in _unable(group, status))


def _causes(group: GroupView, status: Status, ailing: Mapping[NodeName, Alert]) -> tuple[list[str], list[str]]:
    """Why each of the other nodes could not, and what helps."""
    whys, steps = [], []
    reasons = {c.node: c.cause or c.reason for c in group.candidates if not c.doubt}
    for node in _unable(group, status):
        if (known := ailing.get(node.name)) is not None:
            whys.append(known.text)
            steps.append(known.next_step)
        elif (order := _order(node, group, status)) is not None:
            whys.append(order.text)
            steps.append(order.step)
        elif why := reasons.get(node.name):
            whys.append(f"{node.name} could not take over ({statement(why)})")
    return whys, steps


def _unable(group: GroupView, status: Status) -> list[NodeView]:
    unable = {c.node for c in group.candidates if c.node != group.owner and not c.could}
    return [node for node in status.nodes if node.name in unable and node.name in group.nodes]


def _order(node: NodeView, group: GroupView, status: Status) -> Order | None:
    name = node.name
    if node.left is not None:
        words = goes(node.left.how) if node.left.how in RESTARTS and not node.alive else node.detail
        step = KINDS["node-not-heard"].step.format(subject=name)
        returns = node.left.how in RESTARTS
        return Order(text=f"{name} {say(words)}", step=step, since_ms=node.left.since_ms, returns=returns)
    if node.restarting:
        text, step = f"hamaild restarts on {name}", f"on {name}: systemctl status hamaild"
        return Order(text=text, step=step, since_ms=status.at_ms, returns=True)
    ban = group.policy.bans.get(name) if group.policy is not None else None
    for term, words, step in (
        (node.standby_term if node.standby else None, "is in standby", f"hamailctl unstandby {name}"),
        (ban, f"is banned from {group.name}", f"hamailctl unban {group.name} {name}"),
        (node.maintenance, "is in maintenance", f"hamailctl maintenance off --node {name}"),
    ):
        if term is not None:
            return Order(text=f"{name} {say(words)}", step=step, since_ms=term.since_ms)
    return None

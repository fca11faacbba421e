"""Who gets its power back after a fence, and what people are told of it."""

from hamail.core import placement, proof
from hamail.core.facts import Facts
from hamail.model import power_commands as pc
from hamail.model.fence_kinds import doubt, notices_refusal, switches_power
from hamail.model.ids import DeviceName, NodeName
from hamail.model.power import POWER_ONS_MAX, POWER_ONS_WINDOW_MS
from hamail.model.spec import ClusterSpec
from hamail.model.state import ClusterState, NodeState, Phase
from hamail.wording.times import clock

LIMIT_MS = 10_000  # more than the device is given, until nobody waits for whoever was to do it
RETRY_MS = 10_000


def recent(times: tuple[int, ...], at_ms: int) -> int:
    return sum(abs(at_ms - t) < POWER_ONS_WINDOW_MS for t in times)


def whose(spec: ClusterSpec, node: NodeState, target: NodeName, at_ms: int) -> str:
    """Why it is a person's business to switch the node on again; empty when hamail does it."""
    cut, hand = node.cut, f"hamailctl fence on {target} switches it on"
    if cut is None or cut.since < node.joined_at:
        return f"{target} is not off by a fence"
    if not cut.devices:
        return f"{cut.actor} has switched it off by hand"
    if not any(name not in spec.fencing or switches_power(spec.fencing[name].agent) for name in cut.devices):
        return f"{_listed(cut.devices)} has cut it off from its storage only, and switches no power"
    if cut.was_off and any(name not in spec.fencing or doubt(spec.fencing[name].agent) for name in cut.devices):
        return f"were it only suspended, it would write to storage that has a new owner. If that is impossible, {hand}"
    if cut.actor or cut.shut_down:
        return f"{cut.actor} wanted it off; {hand}" if cut.actor else f"it was being shut down; {hand}"
    if asleep := _perhaps_asleep(spec, target, cut.devices):
        return f"{asleep} may have taken a suspension for its cut: if {target} was not suspended, {hand}"
    if not spec.power_on_after_fence:
        return f"power_on_after_fence is off; {hand}"
    if recent(node.power_ons, at_ms) >= POWER_ONS_MAX:
        return f"it was switched on {POWER_ONS_MAX} times within the last hour: find out what ails it; {hand}"
    return ""


def _perhaps_asleep(spec: ClusterSpec, target: NodeName, devices: tuple[DeviceName, ...]) -> str:
    """What may have taken a suspension for its cut. Where only a fence frees what the target has, that is ruled out."""
    if proof.only_fences(spec, target):
        return ""
    used = [spec.fencing[name] for name in devices if name in spec.fencing]
    return next((d.name for d in used if not d.never_suspended and not notices_refusal(d.agent)), "")


def step(state: ClusterState, facts: Facts, target: NodeName) -> list[pc.OrderPowerOn | pc.PowerOnDone]:
    """What the coordinator orders next for a node without power."""
    node = state.node(target)
    order = node.power_on
    if order is not None and not order.open:
        return []
    if order is not None and order.order:
        return _unanswered(state, facts, target)
    if order is None and (
        facts.node(target).alive
        or whose(state.spec, node, target, facts.at_ms)
        or not _taken_over(state, facts, target)
    ):
        return []
    if node.fence is not None or facts.now_ns < facts.power_retry_at_ns.get(target, 0):
        return []
    used = node.cut.devices if node.cut is not None and node.cut.since > node.joined_at else ()
    able = [
        (device, by)
        for device in state.spec.devices_for(target)
        for by in state.spec.fence_executors(device, target)
        if _well(state, facts, by) and (not used or device.name in used)  # by what has cut it
    ]
    if not able:
        return []
    device, by = able[order.tries % len(able) if order is not None else 0]
    after = order.since if order is not None else node.cut.since if node.cut is not None else 0
    devices = tuple(d.name for d in state.spec.cutting(device, target))
    return [pc.OrderPowerOn(at_ms=facts.at_ms, target=target, devices=devices, by=by, after=after)]


def _well(state: ClusterState, facts: Facts, by: NodeName) -> bool:
    heard = facts.node(by)
    return heard.alive and heard.ready and not heard.suspected and state.node(by).fence is None


def _taken_over(state: ClusterState, facts: Facts, target: NodeName) -> bool:
    """Has everything been taken from it, and has what was on it been started elsewhere, or can nobody do that?"""
    for name in state.spec.groups:
        g = state.group(name)
        if g.owner == target:
            return False
        under_way = g.phase is Phase.STARTING or (g.phase is Phase.IDLE and placement.choose(state, facts, name))
        if g.former == target and under_way:
            return False
    return True


def _unanswered(state: ClusterState, facts: Facts, target: NodeName) -> list[pc.OrderPowerOn | pc.PowerOnDone]:
    order = state.node(target).power_on
    assert order is not None
    limits = [state.spec.fencing[d].timeout_ms for d in order.devices if d in state.spec.fencing]
    if facts.node(order.by).suspected:
        why = f"{order.by}, which was to do it, is not heard any more"
    elif facts.power_open_ms.get(target, 0) > max(limits, default=0) + LIMIT_MS:
        why = f"{order.by} has not answered"
    else:
        return []
    return [pc.PowerOnDone(at_ms=facts.at_ms, node=order.by, target=target, order=order.order, ok=False, detail=why)]


def words(state: ClusterState, target: NodeName, at_ms: int) -> str:
    """Who cut the power of a node that has not joined again since, when and why, and what becomes of it."""
    node = state.node(target)
    cut, on = node.cut, node.power_on
    if node.incarnation is not None or cut is None:
        return ""
    who = (
        f"hamail switched it off with {_listed(cut.devices)}" if cut.devices else f"{cut.actor} vouched that it is off"
    )
    if cut.was_off:
        who = f"it was off already when hamail fenced it with {_listed(cut.devices)}"
    elif cut.devices and cut.actor:
        who = f"{cut.actor} had it switched off with {_listed(cut.devices)}"
    why = f" ({cut.reason})" if cut.reason else ""
    return f"{who} at {clock(cut.at_ms)}{why}; {_since(state, target, at_ms) if on is None else _on(state, target)}"


def _since(state: ClusterState, target: NodeName, at_ms: int) -> str:
    why = whose(state.spec, state.node(target), target, at_ms)
    return f"it stays off: {why}" if why else "it is switched on again after the takeover"


def _on(state: ClusterState, target: NodeName) -> str:
    on = state.node(target).power_on
    assert on is not None
    if on.open:
        return "it is being switched on again"
    if on.result == "done":
        return f"it was switched on again at {clock(on.ended_ms)} and has not joined yet"
    return f"it could not be switched on again ({on.detail}): do it by hand"


def _listed(devices: tuple[DeviceName, ...]) -> str:
    return " and ".join(devices)

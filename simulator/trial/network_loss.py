"""A trial with a gateway or second addresses ends with one lasting network loss in an otherwise healthy cluster.

Among other faults, it cannot be decided whether the group must move. With only this one, it can.
"""

from hamail.core.decide import network_loss_moves
from hamail.core.model.base import GroupName, NodeName
from hamail.core.model.reason import Reason, reason_code
from hamail.core.state import placement_vetoes
from simulator.checked_world import CheckedWorld
from simulator.checkers import liveness
from simulator.checkers.findings import Violation
from simulator.checkers.gateway import FIRST_NETWORK_LOST_MS
from simulator.trial.plan import Loss

NEVER_ANSWERED = "gateway never answered"
# For these reasons, a group may stay on an owner whose gateway does not answer. That is intended, because a failed ping
# proves little.
REASONS_TO_STAY = frozenset(
    {
        NEVER_ANSWERED,
        "gateway.move_off",
        "gateway.pause",
        "policy.used_up",
        "candidate.recent_failure",
        "veto.quarantined",
    }
)


def inject_last_loss(world: CheckedWorld, loss: Loss) -> None:
    """Inject the loss on the owner of the first group. Raises Violation if the cluster reacts wrongly."""
    group = min(world.groups)
    owner, check = world.active_on(group), world.state.spec.gateway
    assert owner is not None
    others = (name for name in world.state.spec.groups[group].nodes if name != owner)
    if all(reason_code(placement_vetoes.first_veto(world.state, group, name)) == "veto.never_with" for name in others):
        return  # A node was removed, and the configuration leaves the group no other place.
    lost_after_ms = check.lost_after_ms if check else FIRST_NETWORK_LOST_MS
    world.run_ms(lost_after_ms)  # By then, every node that has just started is sure of its gateway.
    limit_ms = lost_after_ms + liveness.takeover_ms(world, group)
    fences = _fence_times(world)
    world.remark(f"the last loss, with {group} on {owner}: {loss}")
    if loss == "second network":
        world.network.second_cut.add(owner)
        liveness.expect_stable(world, group, limit_ms)
    elif loss == "gateway of all":
        world.uplinks.gateway_lost.update(world.machines)
        liveness.expect_stable(world, group, limit_ms)
    else:
        (world.uplinks.gateway_lost if loss == "gateway" else world.network.first_cut).add(owner)
        _expect_move(
            world,
            group,
            owner,
            limit_ms,
            accepted=REASONS_TO_STAY if loss == "gateway" else frozenset(),
        )
    heard_by_all = world.members.nodes.keys() <= world.network.with_second
    can_stop = loss != "first network" or (heard_by_all and not world.stores)  # A primary's writes hang.
    if can_stop and _fence_times(world) != fences:
        raise _violation(world, "S16", f"a node was fenced although {owner} had only lost its {loss}")


def _expect_move(
    world: CheckedWorld, group: GroupName, owner: NodeName, limit_ms: int, accepted: frozenset[str]
) -> None:
    """Check that the group is served elsewhere in time, unless it keeps running for one of the accepted reasons."""
    epoch = world.state.group(group).epoch
    if world.run_until(lambda: liveness.served(world, group) and world.active_on(group) != owner, limit_ms):
        return
    untouched = liveness.served(world, group) and world.state.group(group).epoch == epoch
    stay_reason = _reason_to_stay(world, group, owner) if untouched else ""
    if stay_reason not in accepted:
        raise _violation(world, "L1", f"clients have not reached {group} for {limit_ms / 1000:g} s ({stay_reason})")


def _reason_to_stay(world: CheckedWorld, group: GroupName, owner: NodeName) -> str:
    """Return the owner's reason for keeping the group. One accepted objection to another node is enough."""
    daemon = world.machines[owner].daemon
    assert daemon is not None
    verdict = network_loss_moves.network_verdict(daemon.engine.state, daemon.engine.facts(), group)
    if verdict is None:
        return NEVER_ANSWERED if world.uplinks.never_answers else "the owner has not noticed"
    whys = verdict.why.values.get("whys") or verdict.why.values.get("nodes")
    objections = [why for why in whys if isinstance(why, Reason)] if isinstance(whys, tuple) else [verdict.why]
    codes = [cause.code if isinstance(cause := why.values.get("why"), Reason) else why.code for why in objections]
    return next((code for code in codes if code in REASONS_TO_STAY), ", ".join(codes))


def _fence_times(world: CheckedWorld) -> list[int]:
    return [world.state.node(name).fenced_at for name in world.machines]


def _violation(world: CheckedWorld, code: str, what: str) -> Violation:
    return Violation(f"at {world.now_ns / 1e9:.3f} s: {code}: {what}\n{world.recent()}")

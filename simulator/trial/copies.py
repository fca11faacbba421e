"""Trials with replicated stores: any plan, with a store in each group and faults of copies mixed in."""

import random

from msgspec.structs import replace

from hamail.core.decide import copy_vetoes, placement
from hamail.model.copy_reports import Data
from hamail.model.ids import GroupName
from hamail.model.reason import code_of
from hamail.model.spec import Replication
from simulator.faults import Fault
from simulator.faults.copies import copies, order
from simulator.faults.dice import Dice
from simulator.replicas import FLAVOURS, RESOURCE
from simulator.trial.plan import Plan
from simulator.world import World

LIMITS = (Replication(), Replication(), Replication(), Replication(loss_ms=10_000), Replication(loss_bytes=20_000))
SLOWER = 1.5  # a copy has to catch up before it can take over
SHARES = (0.05, 0.3)  # of the faults: so many get a fault of copies beside them


def with_copies(plan: Plan) -> Plan:
    """A forked log is left out: the rule for copies stands on the log alone."""
    s = plan.settings
    rng = random.Random(f"copies {s.seed}")  # noqa: S311 - reproducible on purpose
    flavour = rng.choice(FLAVOURS) if len(s.mail) == 2 else "database"
    log = "perfect" if s.log == "malicious" else s.log
    settings = replace(s, copies=flavour, replication=rng.choice(LIMITS), log=log)
    dice, share, more = Dice(rng, settings.spec()), rng.choice(SHARES), []
    for fault in plan.faults:
        if dice.share(share):
            kind = dice.of(*copies.kinds)
            more.append(Fault(max(0, fault.at_ms + int(rng.uniform(-3000, 1000))), kind.name, kind.draw(dice)))
    faults = sorted((replace(f, at_ms=int(f.at_ms * SLOWER)) for f in (*plan.faults, *more)), key=lambda f: f.at_ms)
    return replace(plan, settings=settings, faults=tuple(faults), chaos_ms=int(plan.chaos_ms * SLOWER))


def see_to_copies(world: World, group: GroupName, lost_for_good: set[str]) -> None:
    """What a person does whom status asks: seed what has diverged, and accept an old copy if no better one returns."""
    daemon = world.machines[world.log.leader].daemon if world.log.leader is not None else None
    if daemon is None or group not in daemon.engine.state.spec.groups:
        return
    state, facts = daemon.engine.state, daemon.engine.facts()
    records = state.group(group).copies.get(RESOURCE, {})
    for node, copy in records.items():
        if world.active_on(group) is not None and copy.diverged and not copy.seed:
            order(world, "seed", group, node)
        elif copy.suspended and world.peace:
            order(world, "resume", group, node)
    stale = [n for n in records if code_of(placement.unfit(state, facts, group, n)) in copy_vetoes.CODES]
    if world.active_on(group) is None and set(records) <= {*stale, *lost_for_good}:
        reports = {n: copy_vetoes.report_of(facts, group, RESOURCE, n) for n in stale if n not in lost_for_good}
        whole = [n for n, seen in reports.items() if seen is not None and seen.data is not Data.PARTIAL]
        if whole and (owner := state.group(group).owner) in lost_for_good and owner is not None:
            world.power_off(owner)
        if whole:
            order(world, "use", group, max(whole, key=lambda n: (records[n].current, records[n].since)))


def not_current(world: World) -> list[str]:
    return [
        f"{group} on {node}"
        for group in world.stores
        for node, copy in world.state.group(group).copies.get(RESOURCE, {}).items()
        if not copy.current
    ]

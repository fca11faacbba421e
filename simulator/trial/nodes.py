"""Trials in which the nodes change: any plan, with further machines, and changes of the nodes mixed in."""

import random

from msgspec.structs import replace

from simulator.faults import Fault
from simulator.faults.dice import Dice
from simulator.faults.nodes import nodes
from simulator.trial.plan import Plan

# No log survives two lost disks in one majority, and with two voters on the way one is enough.
LOSE_A_DISK = {"flip_bit", "old_disk", "new_disk"}
FAULTS = 40  # the real log is slow, and many short trials reach more than a few long ones
SHARES = (0.3, 0.8)  # of the faults: so many get a change of the nodes beside them
WEIGHTS = {"add_or_remove_node": 6, "replace_node": 1, "renumber_node": 1, "owner_apart_with": 2}


def with_node_changes(plan: Plan) -> Plan:
    """Mostly on the real log. Nothing stays broken at the end: who is a minority then cannot be known before."""
    s = plan.settings
    rng = random.Random(f"nodes {s.seed}")  # noqa: S311 - reproducible on purpose
    settings = replace(
        s,
        mail=(*s.mail, "n6"),
        witnesses=(*s.witnesses, "n7"),
        outside=("n6", "n7"),
        log=rng.choice(("raft", "raft", "perfect")),
    )
    dice, share = Dice(rng, settings.spec()), rng.choice(SHARES)
    faults = [fault for fault in plan.faults if fault.kind not in LOSE_A_DISK][:FAULTS]
    chaos_ms = min(plan.chaos_ms, faults[-1].at_ms + 5000) if faults else 0
    for fault in [fault for fault in faults if dice.share(share)]:
        (kind,) = rng.choices(nodes.kinds, [WEIGHTS[kind.name] for kind in nodes.kinds])
        faults.append(Fault(max(0, fault.at_ms + int(rng.uniform(-3000, 300))), kind.name, kind.draw(dice)))
    return replace(
        plan, settings=settings, faults=tuple(sorted(faults, key=lambda f: f.at_ms)), broken={}, chaos_ms=chaos_ms
    )

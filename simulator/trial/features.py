"""With --crossed, each seed draws which of six features it uses, and gets their faults and commands."""

import random

from msgspec.structs import replace

from hamail.core.model.base import OLDEST_EDITION, OLDEST_RELEASE
from hamail.core.model.thresholds import GatewaySpec
from simulator.checkers.feature_coverage import FEATURES
from simulator.faults import FURTHER_TOPICS, Fault, uplinks
from simulator.faults.catalogue import FaultRandom
from simulator.faults.clients import clients
from simulator.faults.groups import groups
from simulator.faults.nodes import nodes
from simulator.faults.versions import versions
from simulator.trial.draw import mixed_in
from simulator.trial.plan import Loss, Plan

FEATURE_SHARE = 0.65  # Each feature is used by at least this share of the seeds.
STOP_SHARES = (0.05, 0.2)  # One of these shares of the faults is accompanied by a stop or a change of a group.
RAPID_SHARE = 0.04  # At the rapid pace, each feature adds about this share of faults.
SHORT = 100  # A trial with fewer faults than this is not thinned, because its features would hardly meet.
STOP_WEIGHTS = {"stop_for_a_while": 6}


def draw_features(seed: int) -> frozenset[str]:
    """Draw the features of a seed. There are at least two."""
    rng = random.Random(f"crossed {seed}")  # noqa: S311 - reproducible on purpose
    return frozenset((*rng.sample(FEATURES, 2), *(name for name in FEATURES if rng.random() < FEATURE_SHARE)))


def with_groups(plan: Plan, names: tuple[str, ...]) -> Plan:
    """Give the cluster these groups, and spread the faults that name a group over them."""
    rng = random.Random(f"groups {plan.settings.seed}")  # noqa: S311 - reproducible on purpose
    faults = tuple(
        replace(f, parameters={**f.parameters, "group": rng.choice(names)}) if "group" in f.parameters else f
        for f in plan.faults
    )
    return replace(plan, settings=replace(plan.settings, groups=names), faults=faults)


def with_stops(plan: Plan) -> Plan:
    rng = random.Random(f"stops {plan.settings.seed}")  # noqa: S311 - reproducible on purpose
    kinds = [kind for kind in groups.kinds for _ in range(STOP_WEIGHTS.get(kind.name, 1))]
    return replace(
        plan, faults=mixed_in(plan.faults, FaultRandom(rng, plan.settings.spec()), kinds, rng.choice(STOP_SHARES))
    )


def thinned(plan: Plan, usual: int) -> Plan:
    """Drop most of the faults that the features have added to the `usual` number, or few failovers would finish."""
    if usual < SHORT:
        return plan
    rng = random.Random(f"thinned {plan.settings.seed}")  # noqa: S311 - reproducible on purpose
    faults = list(plan.faults)
    for topic in (topic for topic in FURTHER_TOPICS if topic not in (versions, clients)):
        names = {kind.name for kind in topic.kinds}
        added = [number for number, fault in enumerate(faults) if fault.kind in names]
        dropped = set(rng.sample(added, max(0, len(added) - int(usual * RAPID_SHARE))))
        faults = [fault for number, fault in enumerate(faults) if number not in dropped]
    return replace(plan, faults=tuple(faults))


# This module adds further machines to a plan, and commands that add, remove, replace and renumber nodes.

NODE_CHANGE_SHARES = (0.3, 0.8)  # One of these shares of the faults is accompanied by a change of the nodes.
NODE_CHANGE_WEIGHTS = {"add_or_remove_node": 6, "replace_node": 1, "renumber_node": 1, "owner_apart_with": 2}
MAIL_SERVER_SHARE = 0.7  # The other seeds only get an extra witness, because a replicated disk allows only two servers.


def with_node_changes(plan: Plan) -> Plan:
    """Add node changes to the plan. No node stays broken at the end, because the final majority is not known yet."""
    s = plan.settings
    rng = random.Random(f"nodes {s.seed}")  # noqa: S311 - reproducible on purpose
    mail = ("n6",) if rng.random() < MAIL_SERVER_SHARE else ()
    settings = replace(s, mail=(*s.mail, *mail), witnesses=(*s.witnesses, "n7"), outside=(*mail, "n7"))
    kinds = [kind for kind in nodes.kinds for _ in range(NODE_CHANGE_WEIGHTS[kind.name])]
    faults = mixed_in(plan.faults, FaultRandom(rng, settings.spec()), kinds, rng.choice(NODE_CHANGE_SHARES))
    return replace(plan, settings=settings, faults=faults, broken={})


# This module adds a gateway or second addresses to a plan, with their faults and one final network loss.

UPLINK_SHARES = (0.1, 0.3, 0.6)  # One of these shares of the faults is accompanied by a fault of an uplink.
MOVE_SHARE = 0.85  # This share of the clusters with a gateway moves a group when it is lost.
IGNORED_SHARE = 0.1
WITNESS_SHARE = 0.6  # In this share of the clusters with second addresses, the witnesses have one too.


def with_uplinks(plan: Plan, *, gateway: bool, second_addresses: bool) -> Plan:
    s = plan.settings
    rng = random.Random(f"uplinks {s.seed}")  # noqa: S311 - reproducible on purpose
    kinds = []
    losses: list[Loss] = []
    if gateway:
        check = GatewaySpec(lost_after_ms=rng.choice((5000, 10_000)), move=rng.random() < MOVE_SHARE)
        s = replace(s, gateway=check, pings_ignored=rng.random() < IGNORED_SHARE)
        kinds += uplinks.gateway.kinds
        losses += ("gateway", "gateway", "gateway of all")
    if second_addresses:
        s = replace(s, second=(*s.mail, *s.witnesses) if rng.random() < WITNESS_SHARE else s.mail)
        kinds += uplinks.second_addresses.kinds
        losses += ("first network", "first network", "first network", "second network")
    faults = mixed_in(plan.faults, FaultRandom(rng, s.spec()), kinds, rng.choice(UPLINK_SHARES))
    return replace(plan, settings=s, faults=faults, last_loss=rng.choice(losses))


# This module adds faults that shut out clients.

CLIENT_SHARES = (0.05, 0.15, 0.4)  # One of these shares of the faults is accompanied by such a fault.


def with_client_faults(plan: Plan) -> Plan:
    rng = random.Random(f"clients {plan.settings.seed}")  # noqa: S311 - reproducible on purpose
    rand = FaultRandom(rng, plan.settings.spec())
    return replace(plan, faults=mixed_in(plan.faults, rand, clients.kinds, rng.choice(CLIENT_SHARES)))


# This module makes a plan begin with the newest release, and adds upgrades between its faults.

COMPLETED_SHARE = 0.7  # In the other seeds, one node is never upgraded.
BACK_AND_FORTH_SHARE = 0.05  # This share of the faults is accompanied by a further upgrade or downgrade.


def with_versions(plan: Plan) -> Plan:
    """Add mixed versions to the plan."""
    s = plan.settings
    if s.log == "malicious":
        return plan  # The malicious log replays its forks by the rules of the current edition.
    rng = random.Random(f"versions {s.seed}")  # noqa: S311 - reproducible on purpose
    nodes = rng.sample((*s.mail, *s.witnesses), len(s.mail) + len(s.witnesses))
    left_behind = None if rng.random() < COMPLETED_SHARE else nodes.pop()
    upgrades = [Fault(rng.randrange(plan.chaos_ms), "upgrade_node", {"node": n, "back_ms": 300}) for n in nodes]
    faults = mixed_in(plan.faults, FaultRandom(rng, s.spec()), versions.kinds, BACK_AND_FORTH_SHARE)
    kept = [f for f in faults if (f.kind, f.parameters.get("node")) != ("upgrade_node", left_behind)]
    faults = tuple(sorted((*kept, *upgrades), key=lambda fault: fault.at_ms))
    return replace(plan, settings=replace(s, edition=OLDEST_EDITION, release=OLDEST_RELEASE), faults=faults)

"""Which nodes are heard and yet do not follow the log: their part of it hangs, e.g. on a disk that never answers.

Their leases and heartbeats go on, since neither waits for a disk. Such an owner learns of no order, and can report
nothing. The coordinator measures it by its own clock, from what the heartbeats say to be applied.

A busy disk does the same, and mail is served meanwhile. So only an owner that serves nothing either is taken out.
"""

from hamail.core.decide.facts import Facts
from hamail.model.ids import GroupName, NodeName
from hamail.model.timings import Timings

STUCK_LEASES = 2  # a slow disk and a restart of hamaild are over long before


GIVEN_UP_MS = 60_000


def stuck(facts: Facts, node: NodeName, t: Timings) -> bool:
    """Has its log stood still for so long that it cannot be relied upon to carry an order out?"""
    return facts.behind_ms.get(node, 0) > STUCK_LEASES * t.lease_ms


def lost(facts: Facts, group: GroupName, node: NodeName) -> bool:
    """Has the owner neither followed the log nor served the group for so long that only its end helps?"""
    return min(facts.behind_ms.get(node, 0), facts.unserved_ms.get(group, 0)) > GIVEN_UP_MS

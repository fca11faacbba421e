"""Finds nodes that are online but do not follow the log, for example because their disk hangs.

Their leases and heartbeats continue, since neither waits for a disk. Such an owner receives no commands and can report
nothing. The coordinator measures the lag with its own clock, from the applied index in the heartbeats.

A busy disk has the same effect, but mail is still served. So an owner loses its group only if it also serves nothing.
"""

from hamail.core.decide.facts import Facts
from hamail.model.ids import GroupName, NodeName
from hamail.model.timings import Timings

STUCK_LEASES = 2  # a slow disk and a restart of hamaild are over long before


GIVEN_UP_MS = 60_000


def stuck(facts: Facts, node: NodeName, t: Timings) -> bool:
    """Has its log been stalled for so long that it cannot be relied on to carry out a command?"""
    return facts.behind_ms.get(node, 0) > STUCK_LEASES * t.lease_ms


def lost(facts: Facts, group: GroupName, node: NodeName) -> bool:
    """Has the owner neither followed the log nor served the group for so long that it must be fenced?"""
    return min(facts.behind_ms.get(node, 0), facts.unserved_ms.get(group, 0)) > GIVEN_UP_MS

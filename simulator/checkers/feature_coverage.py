"""Measures coverage: it counts the failovers during which two features were both in use.

A feature that is merely configured does not count. No rule is checked here.
"""

from collections import Counter
from itertools import combinations

from hamail.core.model import log_commands as c
from hamail.core.model.base import GroupName
from hamail.core.model.state import ClusterState, Phase, Trigger
from simulator.world import World

COPIES, NODES, VERSIONS, GROUPS, SECOND, STOPS = FEATURES = (
    "copies",
    "node changes",
    "mixed versions",
    "several groups",
    "second addresses",
    "stop and start",
)
PAIRS = tuple(f"{one} + {other}" for one, other in combinations(FEATURES, 2))
PLANNED_TRIGGERS = frozenset(
    {
        Trigger.FIRST_START,
        Trigger.SWITCHOVER,
        Trigger.STANDBY,
        Trigger.BAN,
        Trigger.LEFT,
        Trigger.STOP,
        Trigger.START,
        Trigger.FAILBACK,
    }
)  # Moves with these triggers are not failovers.
BEFORE_MS = 5000  # An event counts if it came during the failover, or at most this long before it.


class FeatureCoverage:
    def __init__(self, world: World) -> None:
        self._world = world
        self.failovers = Counter[str]()
        self._used_ns: dict[str, int] = {}  # This is when the log last accepted a node change, a stop or a start.
        self._moving_ns: dict[GroupName, int] = {}  # This is when each group last changed its phase.
        self._left_ns: dict[GroupName, int] = {}  # This is when each group last left the active phase.

    def committed(self, before: ClusterState, command: c.AnyCommand) -> None:
        state, now_ns = self._world.state, self._world.now_ns
        if isinstance(command, c.ChangeNodes | c.GiveVote):
            self._used_ns[NODES] = now_ns
        elif isinstance(command, c.RequestStop | c.RequestStart):
            self._used_ns[STOPS] = now_ns
        for name, g in state.groups.items():
            if g.phase is before.group(name).phase:
                continue
            self._moving_ns[name] = now_ns
            if before.group(name).phase is Phase.ACTIVE:
                self._left_ns[name] = now_ns
            elif isinstance(command, c.GroupStarted) and self._failed_over(name):
                self.failovers.update(f"{one} + {other}" for one, other in combinations(self._in_use(name), 2))

    def _failed_over(self, group: GroupName) -> bool:
        move = next((m for m in reversed(self._world.state.moves) if m.group == group), None)
        if move is None or move.result != "done":
            return False
        return move.trigger not in PLANNED_TRIGGERS and move.source not in (None, move.target)

    def _in_use(self, group: GroupName) -> list[str]:
        world = self._world
        since_ns = self._left_ns.get(group, world.now_ns) - BEFORE_MS * 1_000_000

        def recent(at_ns: int | None) -> bool:
            return at_ns is not None and at_ns >= since_ns

        used = {
            COPIES: bool(world.state.group(group).copies),  # The failover has promoted a copy.
            NODES: recent(self._used_ns.get(NODES)),
            VERSIONS: len({machine.release for machine in world.machines.values()}) > 1,
            GROUPS: any(recent(at_ns) for name, at_ns in self._moving_ns.items() if name != group),
            SECOND: recent(world.uplinks.one_network_ns),
            STOPS: recent(self._used_ns.get(STOPS)),
        }
        return [feature for feature in FEATURES if used[feature]]

"""Records which heartbeats really arrive, so that checkers can compare that with hamail's view."""

from collections import defaultdict

from hamail.core.model.base import NodeName
from hamail.core.timing import derive
from simulator.world import World

MS = 1_000_000
GAP_BEATS = 2.5  # A node counts as silent after this many heartbeat intervals.
# After this many heartbeats, even a node that learns of them indirectly, over a slow link, knows of them.
STEADY_BEATS = 12


class Arrivals:
    """This records the heartbeats that one node receives from another."""

    def __init__(self) -> None:
        self.since_ns = 0  # They have arrived without a gap since this true time.
        self.last_ns = 0
        self.arrived_ns = 0  # This is when the last one arrived, by the receiver's clock.


class Heartbeats:
    def __init__(self, world: World) -> None:
        self._world = world
        self._timings = derive(world.spec.detection_ms, 0)
        self._heard: defaultdict[NodeName, defaultdict[NodeName, Arrivals]] = defaultdict(lambda: defaultdict(Arrivals))

    def _beats_ns(self, count: float) -> int:
        detection_ms = self._world.state.spec.detection_ms
        if detection_ms != self._timings.detection_ms:
            self._timings = derive(detection_ms, 0)
        return int(count * self._timings.heartbeat_ms * MS)

    def heartbeat_arrived(self, sender: NodeName, receiver: NodeName) -> None:
        now_ns, heard = self._world.now_ns, self._heard[sender][receiver]
        if not heard.last_ns or now_ns - heard.last_ns >= self._beats_ns(GAP_BEATS):
            heard.since_ns = now_ns
        heard.last_ns, heard.arrived_ns = now_ns, self._world.machines[receiver].local_ns

    def last_heard_ns(self, sender: NodeName, receiver: NodeName) -> int:
        return self._heard[sender][receiver].last_ns

    def may_be_restarting(self, sender: NodeName, receiver: NodeName) -> bool:
        """Return True if the time since the last heartbeat arrived is no longer than a restart of hamaild may take."""
        state = self._world.state
        grace_ms = derive(max(state.detection_ms_max, state.spec.detection_ms), 0).restart_grace_ms
        return self._world.machines[receiver].local_ns - self._heard[sender][receiver].arrived_ns <= grace_ms * MS

    def _steady(self, sender: NodeName, receiver: NodeName) -> bool:
        """Return True if heartbeats have been arriving without a gap for a while."""
        now_ns, heard = self._world.now_ns, self._heard[sender][receiver]
        recent = now_ns - heard.last_ns < self._beats_ns(GAP_BEATS)
        return heard.last_ns > 0 and recent and now_ns - heard.since_ns >= self._beats_ns(STEADY_BEATS)

    def heard(self, node: NodeName, by: NodeName) -> bool:
        """Return True if `by` hears the node, either directly or through a third node."""
        others = (n for n in self._world.machines if n not in (node, by))
        return self._steady(node, by) or any(self._steady(node, v) and self._steady(v, by) for v in others)

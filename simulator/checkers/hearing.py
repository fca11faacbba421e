"""Who truly hears whom: what hamail believes of it is compared with this."""

from typing import TYPE_CHECKING

from hamail.core.timing import derive
from hamail.model.ids import NodeName

if TYPE_CHECKING:
    from simulator.world import World

MS = 1_000_000
GAP_BEATS = 2.5  # heartbeats that are missing: it is silent
STEADY_BEATS = 12  # also who hears of it by a third node, over a slow link, knows by then


class Hearing:
    def __init__(self, world: "World") -> None:
        self._world = world
        self._timings = derive(world.spec.detection_ms, 0)
        self._heard: dict[tuple[NodeName, NodeName], tuple[int, int]] = {}  # without a gap since, until (true time)
        self._arrived_ns: dict[tuple[NodeName, NodeName], int] = {}  # the last heartbeat, by the receiver's clock

    def _beats_ns(self, count: float) -> int:
        detection_ms = self._world.state.spec.detection_ms
        if detection_ms != self._timings.detection_ms:
            self._timings = derive(detection_ms, 0)
        return int(count * self._timings.heartbeat_ms * MS)

    def beat(self, sender: NodeName, receiver: NodeName) -> None:
        now_ns = self._world.now_ns
        since_ns, last_ns = self._heard.get((sender, receiver), (now_ns, now_ns))
        self._heard[sender, receiver] = (since_ns if now_ns - last_ns < self._beats_ns(GAP_BEATS) else now_ns, now_ns)
        self._arrived_ns[sender, receiver] = self._world.machines[receiver].local_ns

    def may_be_restarting(self, sender: NodeName, receiver: NodeName) -> bool:
        """Is the silence no longer than a restart may take? It counts from when the last heartbeat arrived."""
        state = self._world.state
        grace_ms = derive(max(state.detection_ms_max, state.spec.detection_ms), 0).restart_grace_ms
        return self._world.machines[receiver].local_ns - self._arrived_ns[sender, receiver] <= grace_ms * MS

    def _steady(self, sender: NodeName, receiver: NodeName) -> bool:
        """Have heartbeats been coming for a while, up to now?"""
        since_ns, last_ns = self._heard.get((sender, receiver), (0, 0))
        now_ns = self._world.now_ns
        recent = now_ns - last_ns < self._beats_ns(GAP_BEATS)
        return last_ns > 0 and recent and now_ns - since_ns >= self._beats_ns(STEADY_BEATS)

    def heard(self, node: NodeName, by: NodeName) -> bool:
        """Does `by` hear the node, or hear from others that they do?"""
        others = (n for n in self._world.machines if n not in (node, by))
        return self._steady(node, by) or any(self._steady(node, v) and self._steady(v, by) for v in others)

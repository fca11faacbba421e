"""For a failback: how long each node has been ready for a group without a break, and what time it is in a zone.

Every node keeps count, so that a new coordinator need not begin again and `hamailctl why` can answer anywhere.
"""

from collections.abc import Callable
from typing import Any

from hamail.core.node.context import Context
from hamail.core.orders import failback
from hamail.core.quorum.lease import MS
from hamail.model.ids import Epoch, GroupName, LogIndex, NodeName
from hamail.model.state import Phase


def only_utc(zone: str, _at_ms: int) -> int | None:
    return 0 if zone == "UTC" else None


class Steadiness:
    def __init__(self, ctx: Context) -> None:
        self.ctx = ctx
        self.utc_offset_s: Callable[[str, int], int | None] = only_utc  # the shell can look up the others
        self._since_ns: dict[tuple[GroupName, Epoch, NodeName, LogIndex], int] = {}
        self._offsets_s: dict[str, int] = {}

    def step(self) -> None:
        """Call at each full tick. A move of the group and a restart of the node both restart the count."""
        ctx, state = self.ctx, self.ctx.state
        wanted = {name: wish for name, wish in state.spec.placement.items() if wish.failback}
        if not wanted:
            self._since_ns = {}
            return
        facts = ctx.facts()
        ready = (
            (name, g.epoch, node, state.node(node).life)
            for name in wanted
            if (g := state.group(name)).phase is Phase.ACTIVE
            for node in state.spec.groups[name].nodes
            if node != g.owner and not failback.unready(state, facts, name, node)
        )
        self._since_ns = {key: self._since_ns.get(key, ctx.now_ns) for key in ready}
        zones = {window.zone for wish in wanted.values() for window in wish.windows}
        self._offsets_s = {zone: s for zone in zones if (s := self.utc_offset_s(zone, ctx.at_ms)) is not None}

    def facts(self) -> dict[str, Any]:
        """Its part of `Facts`."""
        state, now_ns = self.ctx.state, self.ctx.now_ns
        steady_ms = {
            (name, node): (now_ns - since_ns) // MS
            for (name, epoch, node, life), since_ns in self._since_ns.items()
            if (epoch, life) == (state.group(name).epoch, state.node(node).life)
        }
        return {"steady_ms": steady_ms, "utc_offsets_s": self._offsets_s}

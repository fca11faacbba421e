"""Which node should lead the log instead of this one (ADR 5)."""

from hamail.core.node.context import Context
from hamail.model.ids import NodeName

APPLIED_LAG_MAX = 8  # entries that a node may be behind and still be handed the lead


def heir(ctx: Context) -> NodeName | None:
    """The node that had better lead; None when this one had."""
    m, now, t = ctx.members, ctx.now_ns, ctx.timings
    deaf_to = ctx.missed()
    busy = ctx.state.node(ctx.me).left is not None or any(g.owner == ctx.me for g in ctx.state.groups.values())
    witnesses = {name for name, node in ctx.state.spec.nodes.items() if node.witness}
    for name in sorted(m.peers, key=lambda n: (n not in witnesses, n)):
        beat = m.peers[name].heartbeat
        if beat is None or name in deaf_to or not beat.ready or beat.detail or now < m.peers[name].excused_until_ns:
            continue
        if ctx.state.node(name).left is not None or name not in m.voters:
            continue
        owns = any(g.owner == name for g in ctx.state.groups.values())
        # Not one that is about to miss the same node: an election would only delay the failover.
        hears = any(beat.silent_ms.get(n, t.detection_ms) < t.detection_ms // 2 for n in deaf_to)
        if beat.applied + APPLIED_LAG_MAX < ctx.state.applied or (owns and not hears):
            continue
        if any(beat.silent_ms.get(n, 0) >= t.detection_ms for n in m.peers if n not in deaf_to):
            continue  # it would hand the lead back
        if busy or hears:
            return name
    return None

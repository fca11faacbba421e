"""Detects a node that responds in a life in which it was reported off. This must never happen, so every node checks.

A life is one boot here: a restart of the executor does not show that the node was ever off.
"""

from msgspec import Struct
from msgspec.structs import replace

from hamail.core.node.context import Context
from hamail.core.quorum.lease import MS
from hamail.model.ids import NodeName


class Claim(Struct, frozen=True):
    """A claim that a node is off, and the life in which that node last responded."""

    life: str
    told_ns: int  # when this node learnt of it
    heard: int | None = None  # number of the newest heartbeat when nothing older could be on its way any more


def life_of(ctx: Context, node: NodeName) -> str:
    """In which life it was heard last; empty when that is not known."""
    peer = ctx.members.peers.get(node)
    beat = peer.heartbeat if peer is not None else None
    return beat.incarnation.boot if beat is not None and beat.incarnation is not None else ""


def weigh(ctx: Context, node: NodeName, claim: Claim) -> tuple[Claim, bool | None]:
    """Was the claim wrong? None: not known yet, look again. A node that comes back in another life was truly off.

    What the node had sent before it was switched off may still arrive for a moment.
    """
    life = life_of(ctx, node)
    if not life or ctx.now_ns - claim.told_ns < ctx.timings.detection_ms * MS:
        return claim, None
    if life != claim.life:
        return claim, False
    beat = ctx.members.peers[node].heartbeat
    assert beat is not None
    if claim.heard is None:
        return replace(claim, heard=beat.sequence), None
    return claim, True if beat.sequence != claim.heard else None


class Survivors:
    """Of fences, for the leader of the log."""

    def __init__(self, ctx: Context) -> None:
        self.ctx = ctx
        self._claims: dict[NodeName, Claim] = {}

    def step(self) -> tuple[NodeName, ...]:
        """Nodes still running in the life that their fence should have ended, where that has not been recorded yet."""
        ctx, found = self.ctx, []
        for name, known in ctx.state.nodes.items():
            cut = known.cut
            told = cut is None or (known.refuted is not None and known.refuted.since > cut.since)
            if cut is None or told or not cut.life or name not in ctx.members.peers:
                self._claims.pop(name, None)
                continue
            claim = self._claims.get(name)
            if claim is None or claim.life != cut.life:
                claim = Claim(cut.life, ctx.now_ns)
            self._claims[name], wrong = weigh(ctx, name, claim)
            if wrong:
                found.append(name)
        return tuple(found)

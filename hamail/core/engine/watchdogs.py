"""Records in the log which nodes have an armed watchdog. A failover without fencing relies on that.

A node reports it when it joins. A device may also fail or recover later, which the heartbeats report.
"""

from hamail.core.node import readiness
from hamail.core.node.context import Context, Host
from hamail.core.quorum.lease import MS
from hamail.model import commands as c
from hamail.model.ids import NodeName
from hamail.model.state import Incarnation

STEADY_MS = 10_000  # for so long it must have been armed again: some devices come and go


class Watchdogs:
    """Runs on the leader of the log. The last report of a lost node also counts."""

    def __init__(self, ctx: Context, host: Host) -> None:
        self.ctx = ctx
        self.host = host
        self._armed_ns: dict[NodeName, int] = {}  # armed, which the log does not know: since when

    @property
    def pending(self) -> bool:
        """Has a watchdog yet to stay armed for long enough?"""
        return bool(self._armed_ns)

    def step(self) -> None:
        ctx = self.ctx
        for name, known in ctx.state.nodes.items():
            life, armed = self._heard(name)
            if life is None or known.incarnation is None or armed == known.watchdog_armed:
                self._armed_ns.pop(name, None)
                continue
            if armed:
                since_ns = self._armed_ns.setdefault(name, ctx.now_ns)
                if life != known.incarnation or ctx.now_ns - since_ns < STEADY_MS * MS:
                    continue  # of a life that has not joined yet: the previous one may have left something behind
            command = c.WatchdogTold(at_ms=ctx.at_ms, target=name, life=known.life, armed=armed)
            ctx.propose(f"watchdog of {name} armed {armed} {known.life}", command)

    def _heard(self, name: NodeName) -> tuple[Incarnation | None, bool]:
        """The node's last report on its watchdog, and the life of its executor in which it was made."""
        if name == self.ctx.me:
            return self.host.incarnation, readiness.watchdog_armed(self.ctx, self.host)
        peer = self.ctx.members.peers.get(name)
        beat = peer.heartbeat if peer is not None else None
        return (beat.incarnation, beat.watchdog_armed) if beat is not None else (None, False)

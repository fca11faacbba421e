"""Does this node reach its gateway? If not, it asks for an orderly move of the groups that it runs."""

from collections import deque

from hamail.core.decide import gateway
from hamail.core.node.context import Context
from hamail.model import commands as c
from hamail.model.thresholds import Reach

ROUND_MS = 1000  # one ping to each address
DOUBT_ROUNDS = 3  # fewer than the shortest `lost_after`: if all nodes lose it together, none looks better in time
STEADY_ROUNDS_MAX = 60
STEADY_SHARE = 0.8  # of the pings


class GatewayDuty:
    """It counts rounds of pings, not time, so a node that was paused does not wake up with a lost gateway."""

    def __init__(self, ctx: Context) -> None:
        self.ctx = ctx
        self.reach = Reach.UNKNOWN
        self._missed = 0  # rounds in a row
        self._steady = 0  # answered rounds since it was last in doubt
        self._answers = deque[bool](maxlen=STEADY_ROUNDS_MAX)

    def pinged(self, answered: bool | None) -> None:
        """The result of one round. None: the gateway is not, or cannot be, pinged."""
        check, before = gateway.settings(self.ctx.spec), self.reach
        if answered is None or check is None:
            self.reach, self._missed, self._steady = Reach.UNKNOWN, 0, 0
        else:
            self._answers.append(answered)
            self._missed = 0 if answered else self._missed + 1
            self._steady = 0 if self._missed >= DOUBT_ROUNDS else self._steady + answered
            self.reach = self._judged(check.lost_after_ms // ROUND_MS)
        if self.reach is not before:
            self.ctx.stir()

    def _judged(self, rounds: int) -> Reach:
        if self._missed >= rounds:
            return Reach.LOST
        recent = list(self._answers)[-rounds:]
        if self._steady >= min(rounds, STEADY_ROUNDS_MAX) and sum(recent) >= STEADY_SHARE * len(recent):
            return Reach.REACHED
        return Reach.RETURNING if self.reach.missing else Reach.DOUBTFUL

    def step(self) -> None:
        ctx = self.ctx
        if self.reach is not Reach.LOST:
            return
        for name in sorted(ctx.state.spec.groups):
            g = ctx.state.group(name)
            found = gateway.verdict(ctx.state, ctx.facts(), name) if g.owner == ctx.me else None
            if found is not None and found.target is not None:
                move = c.RequestMove(
                    at_ms=ctx.at_ms, group=name, target=found.target, expected_epoch=g.epoch, reason=found.why
                )
                ctx.propose(f"gateway {name} {g.epoch}", move)

"""Tracks whether this node reaches its gateway and its main network, so that its groups can move away if not."""

from collections import deque

from hamail.core.decide import network_loss_moves, placement
from hamail.core.model.thresholds import GatewaySpec, Reachability
from hamail.core.node.engine_interfaces import EngineContext

ROUND_MS = 1000  # The interval between rounds of pings. Each address gets one ping per round.
# After this many unanswered rounds of pings, a node stops reporting the network as reachable. That is sooner than it
# declares the network lost (`lost_after`). So if all nodes lose the gateway together, the active node sees no spare
# that still appears to reach the gateway.
DOUBT_ROUNDS = 3
STEADY_ROUNDS_MAX = 60  # A network counts as reachable again after at most this many answered rounds.
STEADY_SHARE = 0.8  # The share of recent pings that must be answered for a network to count as reliably reachable.


class ReachabilityTracker:
    """Tracks whether a network is reachable.

    It counts unanswered rounds of pings instead of elapsed time, so a pause of this node is not mistaken for a network
    loss.
    """

    def __init__(self, ctx: EngineContext) -> None:
        self.ctx = ctx
        self.reach = Reachability.UNKNOWN
        self._missed = 0  # The number of consecutive rounds of pings without an answer.
        # The number of answered rounds of pings. It is reset whenever `DOUBT_ROUNDS` rounds in a row go unanswered.
        self._steady = 0
        self._answers = deque[bool](maxlen=STEADY_ROUNDS_MAX)

    @property
    def silent_ms(self) -> int:
        return self._missed * ROUND_MS

    def record_round(self, answered: bool | None, check: GatewaySpec | None) -> None:
        """Record whether one round of pings was answered. None means that no check was made."""
        before = self.reach
        if answered is None or check is None:
            self.reach, self._missed, self._steady = Reachability.UNKNOWN, 0, 0
        else:
            self._answers.append(answered)
            self._missed = 0 if answered else self._missed + 1
            self._steady = 0 if self._missed >= DOUBT_ROUNDS else self._steady + answered
            self.reach = self._current_reach(check.lost_after_ms // ROUND_MS)
        if self.reach is not before:
            self.ctx.request_tick()

    def _current_reach(self, rounds: int) -> Reachability:
        """Classify the network by its recent pings. `rounds` unanswered rounds in a row mean that it is lost."""
        if self._missed >= rounds:
            return Reachability.LOST
        recent = list(self._answers)[-rounds:]
        if self._steady >= min(rounds, STEADY_ROUNDS_MAX) and sum(recent) >= STEADY_SHARE * len(recent):
            return Reachability.REACHED
        return Reachability.RETURNING if self.reach.counts_as_lost else Reachability.DOUBTFUL


class GatewayMonitor:
    """Tracks the gateway and the main network (`first_network`), and moves groups away if either is lost."""

    def __init__(self, ctx: EngineContext) -> None:
        self.ctx = ctx
        self._pings = ReachabilityTracker(ctx)
        self.first_network = ReachabilityTracker(ctx)

    @property
    def reach(self) -> Reachability:
        """Whether the gateway is reachable.

        If no gateway is configured, return whether the main network is reachable. So a node that has lost that
        network is avoided in the same way as one that has lost its gateway.
        """
        return self._pings.reach if self.ctx.spec.gateway else self.first_network.reach

    def record_ping(self, answered: bool | None) -> None:
        self._pings.record_round(answered, self.ctx.spec.gateway)

    def record_peer_check(self, reached: bool | None) -> None:
        self.first_network.record_round(reached, network_loss_moves.FIRST_NETWORK_CHECK)

    def step(self) -> None:
        """If the gateway or the main network is lost, propose to move each group that should leave this node."""
        ctx = self.ctx
        if Reachability.LOST not in (self.reach, self.first_network.reach):
            return
        planned_state = ctx.state
        for name in sorted(ctx.state.spec.groups):
            group_state = ctx.state.group(name)
            if group_state.owner != ctx.me:
                continue
            if move := network_loss_moves.move_command(planned_state, ctx.facts(), name, self.first_network.silent_ms):
                ctx.propose(f"gateway {name} {group_state.epoch}", move)
                planned_state = placement.assume_moving(planned_state, name, move.target)

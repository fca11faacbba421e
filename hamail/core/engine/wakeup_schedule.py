"""Decides how often the engine wakes up, and when it runs a full tick that checks everything (ADR 33).

An idle cluster should use little processor time. So the engine usually wakes up only to send heartbeats and renew
leases, and checks all groups and nodes often only while something is going on.
"""

from collections.abc import Callable
from enum import Enum

from hamail.core.decide import coordinator
from hamail.core.engine.heartbeats import HeartbeatSender, has_same_content
from hamail.core.engine.leader import Leader
from hamail.core.engine.local_node import LocalNode
from hamail.core.model.base import NodeName
from hamail.core.model.peer_messages import Heartbeat, ReleaseAnswer
from hamail.core.model.state import Phase
from hamail.core.node.engine_interfaces import EngineContext
from hamail.core.node.fence_crosscheck import last_heard_boot
from hamail.core.quorum import failure_detector
from hamail.core.quorum.lease import MS

# How soon the engine wakes up after a peer reports that another node's heartbeats have stopped.
MISSED_NODE_REACTION_MS = 2
# The longest time between two runs of all the engine's checks. A timer that `next_full_tick_ns` does not consider can
# fire this much too late.
FULL_TICK_MS_MAX = 5000


class Pace(Enum):
    """How often the engine runs a full tick. Each value describes its pace."""

    BUSY = "a full tick every `tick_ms`"
    WATCHFUL = "a full tick with every heartbeat"
    IDLE = "heartbeats and lease renewals only, until `next_full_tick_ns`"


class WakeupScheduler:
    """Chooses the time of the engine's next wake-up, so that an idle node does little work."""

    def __init__(self, ctx: EngineContext, local: LocalNode, lead: Leader, heartbeats: HeartbeatSender) -> None:
        self.ctx = ctx
        self.local = local
        self.lead = lead
        self.heartbeats = heartbeats
        self.due_ns = ctx.now_ns  # When `Engine.wake` must be called next.
        # A callback that notifies the engine's caller that the next wake-up (`due_ns`) has become earlier.
        self.on_earlier_wake: Callable[[], None] = lambda: None
        self.pace = Pace.BUSY
        # How long the Raft leader may go without sending Raft messages. The engine's caller passes this to
        # `Consensus.set_times`.
        self.log_pause_ms = 0
        self.full_ticks = 0
        self._next_full_tick_ns = 0

    @property
    def should_run_raft_first(self) -> bool:
        """True if the caller should run Raft before it calls `Engine.wake`.

        On the leader, this lets the Raft message be sent together with the heartbeat.
        """
        return self.ctx.leading or self.pace is Pace.BUSY

    def request_tick(self) -> None:
        """Schedule all the engine's checks for `tick_ms` after the last wake-up, because something has changed."""
        self.pace = Pace.BUSY
        self._wake_by(self.ctx.members.ticked_ns + self.heartbeats.timings.tick_ms * MS)

    def request_heartbeat(self) -> None:
        """Make a heartbeat due now, because a peer has a new connection and may have missed the last heartbeats."""
        self.heartbeats.due_ns = self.ctx.now_ns
        self._wake_by(self.ctx.now_ns)

    def is_full_tick_due(self) -> bool:
        return (
            self.pace is not Pace.IDLE
            or self.ctx.now_ns >= self._next_full_tick_ns
            or bool(self.ctx.missed_nodes() or self.ctx.stalled_ms)
            or bool(self.local.preparation.late_owners())
        )

    def after_full_tick(self, *, proposing: bool) -> None:
        """Choose how often to wake up from now on.

        `proposing` is true if a proposal is unanswered or awaits a retry.
        """
        self.full_ticks += 1
        self.lead.failback_timers.step()
        self.log_pause_ms = log_pause_ms(self.ctx)
        self.pace = Pace.BUSY if proposing else choose_wakeup_rate(self.ctx, self.local)
        if self.pace is Pace.IDLE:
            has_leader_work = self.ctx.leading and self.lead.pending
            self._next_full_tick_ns = 0 if has_leader_work else next_full_tick_ns(self.ctx, self.local)

    def schedule_wake(self) -> None:
        """Compute the time of the next wake-up (`due_ns`). This is the last step of every wake-up."""
        if self.pace is Pace.BUSY:
            due_ns = self.ctx.now_ns + self.heartbeats.timings.tick_ms * MS
        else:
            due_ns = self.local.next_renewal_ns(self.heartbeats.due_ns)
        due_ns = self.local.fences.early.next_check_ns(due_ns)
        if self.ctx.now_ns < self.lead.ask_again_ns:
            due_ns = min(due_ns, self.lead.ask_again_ns)
        self.due_ns = failure_detector.next_deadline_ns(self.ctx.members, self.ctx.now_ns, due_ns, self.ctx.timings)

    def _wake_by(self, due_ns: int) -> None:
        if due_ns < self.due_ns:
            self.due_ns = due_ns
            self.on_earlier_wake()

    def on_device_checked(self) -> None:
        """Wake up at once if the answer of a fence device has ended the wait for a silent node."""
        if any(peer.found_off for peer in self.ctx.members.peers.values()):
            self._wake_by(self.ctx.now_ns)

    def on_release_answer(self, answer: ReleaseAnswer) -> None:
        """Wake up at once after a yes, which may complete a majority. After a no, wake up in time to ask again."""
        self._wake_by(self.ctx.now_ns if answer.yes else self.lead.ask_again_ns)

    def on_heartbeat(self, sender: NodeName, beat: Heartbeat, now_ns: int) -> None:
        """Wake up sooner if a peer's heartbeat differs from its previous heartbeat.

        Call this before the failure detector records the new heartbeat.
        """
        timings, previous_beat = self.ctx.timings, self.ctx.members.peers[sender].heartbeat
        if previous_beat is None or failure_detector.has_heartbeat_timed_out(self.ctx.members, sender, now_ns, timings):
            self.request_tick()
        elif failure_detector.nodes_unheard_by(beat, timings) != failure_detector.nodes_unheard_by(
            previous_beat, timings
        ):
            self.request_tick()
            self._wake_by(now_ns + MISSED_NODE_REACTION_MS * MS)
        elif not has_same_content(previous_beat, beat):
            self.request_tick()
        elif self.pace is not Pace.BUSY:
            self.heartbeats.send_early()
            self._wake_by(self.heartbeats.due_ns)


def choose_wakeup_rate(ctx: EngineContext, local: LocalNode) -> Pace:
    """Return how often to wake up, given that all checks have just run and no proposal is pending."""
    hindered = (
        ctx.fatal_problem or ctx.log_problem or ctx.stalled_ms or not ctx.caught_up or not ctx.state.config.revision
    )
    if (
        hindered
        or _has_unfinished_work(ctx)
        or local.busy
        or (ctx.leading and _is_owner_unreachable_or_log_lagging(ctx))
    ):
        return Pace.BUSY
    return Pace.IDLE if _is_cluster_healthy(ctx) and not local.troubles.pending else Pace.WATCHFUL


def next_full_tick_ns(ctx: EngineContext, local: LocalNode) -> int:
    """Return when an idle engine must next run all its checks.

    The checks actually run when the engine sends its first heartbeat after that time.
    """
    ends_ms = (
        (coordinator.next_setting_expiry_ms(ctx.state), *(move.due_ms for move in ctx.state.scheduled))
        if ctx.leading
        else ()
    )
    # Sleep for only half the time until each deadline. The deadlines are wall-clock times, and the wall clock may run
    # faster than the monotonic clock that times the sleep.
    waits_ms = [(end_ms - ctx.at_ms) // 2 for end_ms in ends_ms if end_ms is not None]
    return min([ctx.now_ns + min([FULL_TICK_MS_MAX, *waits_ms]) * MS, *local.check_times_ns()])


def log_pause_ms(ctx: EngineContext) -> int:
    """Return how long the Raft leader may pause its messages, or 0. All nodes compute the same value.

    A pause delays elections, so the result is 0 in three cases: the cluster has not started, a group is moving, or an
    election could outlast `detection`.
    """
    timings = failure_detector.sending_timings(ctx.members, ctx.timings)
    pause_ms = failure_detector.heartbeat_interval_ms(timings)
    is_election_in_time = timings.election_max_ms + pause_ms <= timings.detection_ms
    return pause_ms if ctx.state.config.revision and is_election_in_time and _all_groups_active(ctx) else 0


def _all_groups_active(ctx: EngineContext) -> bool:
    """True if all groups are active, apart from those that an administrator has stopped."""
    groups = map(ctx.state.group, ctx.state.spec.groups)
    return all(group.phase is (Phase.ACTIVE if group.stopped is None else Phase.IDLE) for group in groups)


def _has_unfinished_work(ctx: EngineContext) -> bool:
    """True if the log shows an unfinished operation in which this node takes part."""
    state, maintenance = ctx.state, ctx.state.maintenance
    coordinates = ctx.leading and not maintenance.on
    return (
        (coordinates and not _all_groups_active(ctx))
        or any(group.owner == ctx.me and group.phase is not Phase.ACTIVE for group in state.groups.values())
        or any(node.fence is not None and (coordinates or node.fence.by == ctx.me) for node in state.nodes.values())
        or state.node(ctx.me).left is not None
        or (ctx.me not in maintenance.acknowledged if maintenance.on else ctx.me in maintenance.suspended)
    )


def _is_owner_unreachable_or_log_lagging(ctx: EngineContext) -> bool:
    """True if any node's log lags, or if any node has stopped receiving heartbeats from a group's owner."""
    missed = ctx.missed_nodes()
    beats = [
        peer.heartbeat for name, peer in ctx.members.peers.items() if peer.heartbeat is not None and name not in missed
    ]
    accused = missed.union(*(failure_detector.nodes_unheard_by(beat, ctx.timings) for beat in beats))
    lags = any(beat.stalled_ms or beat.applied < ctx.state.applied for beat in beats)
    return lags or any(group.owner in accused for group in ctx.state.groups.values())


def _is_cluster_healthy(ctx: EngineContext) -> bool:
    """True if every group runs, all nodes receive each other's heartbeats, and the log agrees with the heartbeats."""
    if (
        ctx.missed_nodes()
        or not _all_groups_active(ctx)
        or ctx.now_ns - ctx.members.began_ns < ctx.timings.settle_ms * MS
    ):
        return False
    for name, peer in ctx.members.peers.items():
        beat, cut = peer.heartbeat, ctx.state.node(name).cut
        if beat is None or not beat.ready or beat.restarting_ms or failure_detector.nodes_unheard_by(beat, ctx.timings):
            return False
        if cut is not None and cut.life == last_heard_boot(ctx, name):
            # The cluster is not healthy: this node has not rebooted since its fence, so it may have survived the fence.
            return False
    return not any(node.power_on is not None and node.power_on.is_open for node in ctx.state.nodes.values())

"""The coordinator's own work: proposing decisions, confirming that leases have expired, and timing fences.

The state in this module need not survive a change of coordinator, because the new coordinator collects it again.

The coordinator is the node that leads the Raft log. A lease is the active node's time-limited permission to run a
group, and a fence cuts off a node's power or storage. Either an expired lease or a fence can allow a failover.
"""

from collections.abc import Callable
from typing import Any

from hamail.core.decide import coordinator, power_restore
from hamail.core.decide.cluster_facts import FlapDetector
from hamail.core.engine.fence_pauses import FencePauses
from hamail.core.engine.peer_view import FailbackTimers
from hamail.core.model import log_commands as c
from hamail.core.model.base import Epoch, GroupName, Incarnation, LogIndex, NodeName
from hamail.core.model.peer_messages import ReleaseAnswer, ReleaseRequest
from hamail.core.model.reason import reason_code
from hamail.core.node import spare_readiness
from hamail.core.node.engine_interfaces import Effect, EngineContext, LocalMachine, Send, Transfer
from hamail.core.node.fence_crosscheck import FenceSurvivorDetector
from hamail.core.node.last_served import LastServedTracker
from hamail.core.node.maintenance import disturbs_takeover
from hamail.core.node.shutdown import better_coordinator
from hamail.core.orders import scheduled_moves
from hamail.core.quorum.failure_detector import STALL_MS
from hamail.core.quorum.lease import MS
from hamail.core.state.proof_of_stop import lease_expiry_proves_stop


class LogLagMonitor:
    """Measures how long each node has lagged behind the Raft log, and how long each group has served no clients."""

    def __init__(self, ctx: EngineContext, served: LastServedTracker) -> None:
        self.ctx = ctx
        self.served = served
        # For each lagging node, the last log index that it applied and the time when it was first seen at that index.
        self._stalled_at: dict[NodeName, tuple[LogIndex, int]] = {}
        # For each group: ((its epoch, when it last served a client), when that pair last changed).
        self._last_served: dict[GroupName, tuple[tuple[int, int], int]] = {}

    def reset(self) -> None:
        self._stalled_at.clear()
        self._last_served.clear()

    def step(self) -> None:
        ctx = self.ctx
        for name, peer in ctx.members.peers.items():
            applied = peer.heartbeat.applied if peer.heartbeat is not None else 0
            away = peer.heartbeat is None or name in ctx.missed_nodes()
            excused = ctx.now_ns < peer.excused_until_ns  # True while its hamaild is given time to restart.
            # True if the node has applied more entries since the last step, or was not lagging then.
            moved = self._stalled_at.get(name, (-1, 0))[0] != applied
            # Treat a node that cannot reach a majority as lagging even if its log is up to date, because it would miss
            # the next entry.
            cut_off = peer.heartbeat is not None and reason_code(peer.heartbeat.cause) == "unready.no_majority"
            if away or excused or (applied >= ctx.state.applied and not cut_off):
                self._stalled_at.pop(name, None)
            elif moved:
                self._stalled_at[name] = (applied, ctx.now_ns)

        for group in ctx.state.spec.groups:
            last = (ctx.state.group(group).epoch, self.served.at_ms.get(group, 0))
            if group not in self._last_served or self._last_served[group][0] != last:
                self._last_served[group] = (last, ctx.now_ns)

    def unserved_ms(self) -> dict[GroupName, int]:
        """Return how long each group has served no clients. A new owner or coordinator restarts the count."""
        return {group: (self.ctx.now_ns - since_ns) // MS for group, (_, since_ns) in self._last_served.items()}

    def behind_ms(self) -> dict[NodeName, int]:
        """Return how long each reachable node's log has been stalled, as measured here or reported by that node."""
        peers = self.ctx.members.peers if self.ctx.leading else ()
        measured = {name: (self.ctx.now_ns - since_ns) // MS for name, (_, since_ns) in self._stalled_at.items()}
        return {name: max(measured.get(name, 0), self._reported_stall_ms(name)) for name in peers}

    def _reported_stall_ms(self, name: NodeName) -> int:
        ctx, peer = self.ctx, self.ctx.members.peers[name]
        away = name in ctx.missed_nodes() or ctx.now_ns < peer.excused_until_ns
        return 0 if away or peer.heartbeat is None else peer.heartbeat.stalled_ms


# How long a watchdog must stay armed before the log records it as armed again, because some devices come and go.
REARMED_STEADY_MS = 10_000


class WatchdogRecorder:
    """Records in the Raft log which nodes have an armed watchdog, which a failover without fencing relies on.

    A node reports its watchdog's state when it joins, and reports later changes in its heartbeats. The last heartbeat
    of a node that has since been lost is used too.
    """

    def __init__(self, ctx: EngineContext, host: LocalMachine) -> None:
        self.ctx = ctx
        self.host = host
        # When each node's watchdog was first seen armed, for the nodes that the log does not yet record as armed.
        self._armed_ns: dict[NodeName, int] = {}

    @property
    def pending(self) -> bool:
        """True while a newly armed watchdog is waiting to be recorded in the log."""
        return bool(self._armed_ns)

    def step(self) -> None:
        ctx = self.ctx
        for name, node_state in ctx.state.nodes.items():
            incarnation, armed = self._last_report(name)
            if incarnation is None or node_state.incarnation is None or armed == node_state.watchdog_armed:
                self._armed_ns.pop(name, None)
                continue
            if armed:
                since_ns = self._armed_ns.setdefault(name, ctx.now_ns)
                if incarnation != node_state.incarnation or ctx.now_ns - since_ns < REARMED_STEADY_MS * MS:
                    # Do not record the watchdog as armed yet. It must stay armed for a while, and a restarted node must
                    # first rejoin, because its previous run may have left resources running.
                    continue
            command = c.WatchdogReported(at_ms=ctx.at_ms, target=name, life=node_state.incarnation_index, armed=armed)
            ctx.propose(f"watchdog of {name} armed {armed} {node_state.incarnation_index}", command)

    def _last_report(self, name: NodeName) -> tuple[Incarnation | None, bool]:
        """Return the id of the node's executor process and whether its watchdog is armed, as the node last reported."""
        if name == self.ctx.me:
            return self.host.incarnation, spare_readiness.is_watchdog_armed(self.ctx, self.host)
        peer = self.ctx.members.peers.get(name)
        beat = peer.heartbeat if peer is not None else None
        return (beat.incarnation, beat.watchdog_armed) if beat is not None else (None, False)


RELEASE_RETRY_MS = 200  # The voters are asked at least this often to confirm that a lease has expired.
TRANSFER_PAUSE_MS = 5000  # The pause between two attempts to pass on the Raft leadership.
LEAVING_PAUSE_MS = 300  # The same pause on a node that is shutting down.


class Leader:
    """Does the coordinator's work while this node leads the Raft log, and keeps the timers for it."""

    def __init__(
        self,
        ctx: EngineContext,
        host: LocalMachine,
        served: LastServedTracker,
        release: Callable[[NodeName, ReleaseRequest], tuple[Effect, ...]],
    ) -> None:
        self.ctx = ctx
        self._host = host
        self._served = served
        # A callback that asks this node, in its role as a voter, to confirm that a lease has expired.
        self._release = release
        # The voters that confirmed each lease's expiry.
        self._released_by: dict[tuple[GroupName, Epoch], set[NodeName]] = {}
        # When a majority had confirmed each lease's expiry.
        self._majority_at_ns: dict[tuple[GroupName, Epoch], int] = {}
        self.ask_again_ns = ctx.now_ns  # When the voters may next be asked for such confirmations.
        self._transfer_ns = ctx.now_ns  # When this node last tried to pass on the leadership.
        self.fence_pauses = FencePauses(ctx)
        self.lag = LogLagMonitor(ctx, served)
        self.flaps = FlapDetector()
        self.failback_timers = FailbackTimers(ctx)
        self._survivors = FenceSurvivorDetector(ctx, host)
        self._watchdogs = WatchdogRecorder(ctx, host)
        # When this node first saw each unanswered fence or power-on request, keyed by the request's log index.
        self._fence_seen_ns: dict[LogIndex, int] = {}
        self._timed_ns = ctx.now_ns  # When `_time_open_orders` last ran.
        # For each node being powered on: the request's log index, the number of tries, and the time of the next try.
        self._power_tries: dict[NodeName, tuple[LogIndex, int, int]] = {}

    def facts(self) -> dict[str, Any]:
        """Return the fields of `Facts` that only the coordinator knows."""
        return {
            **self.failback_timers.facts(),
            "released_by": {key: tuple(sorted(voters)) for key, voters in self._released_by.items()},
            "majority_at_ns": self._majority_at_ns,
            "fence_retry_at_ns": self.fence_pauses.retry_at_ns,
            "behind_ms": self.lag.behind_ms(),
            "unserved_ms": self.lag.unserved_ms(),
            "fence_open_ms": {
                name: (self.ctx.now_ns - self._fence_seen_ns[node.fence.id]) // MS
                for name, node in self.ctx.state.nodes.items()
                if node.fence is not None and node.fence.id in self._fence_seen_ns
            },
            "power_open_ms": {
                name: (self.ctx.now_ns - self._fence_seen_ns[node.power_on.order]) // MS
                for name, node in self.ctx.state.nodes.items()
                if node.power_on is not None and node.power_on.is_open and node.power_on.order in self._fence_seen_ns
            },
            "power_retry_at_ns": {name: at_ns for name, (_, _, at_ns) in self._power_tries.items()},
        }

    def reset(self) -> None:
        """Discard the lease confirmations and timers, because this node has become or ceased to be the coordinator."""
        self.forget_expiry_confirmations()
        self.lag.reset()
        self.flaps.reset()

    def forget_expiry_confirmations(self) -> None:
        self._released_by.clear()
        self._majority_at_ns.clear()

    @property
    def pending(self) -> bool:
        """True while a leadership transfer or a watchdog report is pending."""
        return self._watchdogs.pending or better_coordinator(self.ctx) is not None

    def coordinate(self, *, clock_is_sure: bool) -> None:
        """Propose all decisions that are due now. Those that depend on the time need a clock that a majority shares."""
        ctx = self.ctx
        self.step()
        facts = ctx.facts()
        for command in (
            *coordinator.decide(ctx.state, facts, ctx.timings),
            *self.flaps.step(ctx.state, facts),
        ):
            if (clock_is_sure or not isinstance(command, c.ExpireSetting)) and not disturbs_takeover(facts, command):
                ctx.propose(_proposal_key(command), self._served.add_served_time(command))
        for command in scheduled_moves.due_failbacks(ctx.state, facts, ctx.timings) if clock_is_sure else ():
            ctx.propose(_proposal_key(command), command)
        if ctx.state.scheduled and clock_is_sure:
            for command in scheduled_moves.due_scheduled_moves(ctx.state, ctx.facts(), ctx.timings):
                ctx.propose(_proposal_key(command), command)
        self.transfer_leadership()

    def step(self) -> None:
        nodes = self.ctx.state.nodes
        self._time_open_orders()
        self._schedule_power_retries()
        self.fence_pauses.step()
        for name in self._survivors.step():
            cut = nodes[name].cut
            if cut is not None:
                refuted = c.FenceRefuted(at_ms=self.ctx.at_ms, target=name, cut=cut.since, life=cut.life)
                self.ctx.propose(f"fence of {name} refuted {cut.since}", refuted)
        self._watchdogs.step()
        self.lag.step()
        self._request_expiry_confirmations()

    def _time_open_orders(self) -> None:
        """Track the age of each unanswered fence or power-on request.

        The time in which this node was stalled or did not coordinate is left out, because no result could reach it.
        """
        ctx = self.ctx
        nodes = ctx.state.nodes.values()
        open_orders = {node.fence.id for node in nodes if node.fence is not None}
        open_orders |= {node.power_on.order for node in nodes if node.power_on is not None and node.power_on.is_open}
        away_ns = max(0, ctx.now_ns - self._timed_ns - max(STALL_MS, ctx.timings.detection_ms) * MS)
        seen_ns = {order: at_ns + away_ns for order, at_ns in self._fence_seen_ns.items()}
        self._fence_seen_ns = {order: seen_ns.get(order, ctx.now_ns) for order in open_orders}
        self._timed_ns = ctx.now_ns

    def _schedule_power_retries(self) -> None:
        """Pause before the next try when a device has failed to switch a node on."""
        power_tries = {}
        for name, node in self.ctx.state.nodes.items():
            if node.power_on is not None and node.power_on.is_open:
                since, tries, at_ns = self._power_tries.get(name, (0, 0, 0))
                key = (node.power_on.since, node.power_on.tries)
                pause = (
                    self.ctx.now_ns + power_restore.RETRY_MS * MS
                    if node.power_on.tries and not node.power_on.order
                    else 0
                )
                power_tries[name] = (since, tries, at_ns) if (since, tries) == key and at_ns else (*key, pause)
        self._power_tries = power_tries

    def count_expiry_confirmation(self, voter: NodeName, answer: ReleaseAnswer) -> None:
        """Count a voter's confirmation that a lease has expired.

        The voter has saved a yes to disk, so that it can never be withdrawn. After a no, the voters are asked again
        just when that voter's promise ends.
        """
        if not self.ctx.leading or voter not in self.ctx.members.voters:
            return
        if not answer.yes:
            self.ask_again_ns = min(self.ask_again_ns, self.ctx.now_ns + max(1, answer.remaining_ms) * MS)
            return
        key = (answer.group, answer.epoch)
        self._released_by.setdefault(key, set()).add(voter)
        if len(self._released_by[key]) >= self.ctx.majority():
            self._majority_at_ns.setdefault(key, self.ctx.now_ns)

    def _request_expiry_confirmations(self) -> None:
        ctx = self.ctx
        waiting = [name for name in sorted(ctx.state.spec.groups) if lease_expiry_proves_stop(ctx.state, name)]
        if not waiting or ctx.now_ns < self.ask_again_ns:
            return
        self.ask_again_ns = ctx.now_ns + RELEASE_RETRY_MS * MS
        for name in waiting:
            request = ReleaseRequest(group=name, epoch=ctx.state.group(name).epoch)
            # Do not ask the voters that have already confirmed the expiry. A confirmation is permanent, and repeating
            # it would cost the voter a disk write.
            said_yes = self._released_by.get((name, request.epoch), set())
            for peer in ctx.members.peers:
                if peer not in said_yes and peer in ctx.members.voters:
                    ctx.emit(Send(peer, request))
            if ctx.me in said_yes:
                continue
            # Count this node's own confirmation at once, before it is saved. That is safe, because all effects that
            # follow are delayed until the confirmation is on disk.
            for effect in self._release(ctx.me, request):
                if isinstance(effect, Send) and isinstance(effect.message, ReleaseAnswer):
                    self.count_expiry_confirmation(ctx.me, effect.message)
                else:
                    ctx.emit(effect)

    def transfer_leadership(self) -> None:
        """Pass the Raft leadership to a node that runs no group and reaches all other nodes.

        If the active node then fails, the failover need not wait for an election.
        """
        ctx = self.ctx
        pause_ms = TRANSFER_PAUSE_MS if ctx.state.node(ctx.me).left is None else LEAVING_PAUSE_MS
        if ctx.now_ns - self._transfer_ns < pause_ms * MS:
            return
        better = better_coordinator(ctx)
        if better is not None:
            self._transfer_ns = ctx.now_ns
            ctx.emit(Transfer(better))


def _proposal_key(command: c.AnyCommand) -> str:
    """Return a key that identifies repeats of the same proposal. By default, it is the name of the command's type."""
    kind = type(command).__name__
    match command:
        case c.Grant() | c.RetryStart() | c.RunScheduledSwitchover():
            return f"{kind} {command.group} {command.expected_epoch}"
        case c.OwnerLost() | c.OwnerBack() | c.OwnerStuck() | c.OwnerLostWithoutSpare() | c.OwnerHeardAgain():
            return f"{kind} {command.group} {command.epoch}"
        case c.OrderFence() | c.OrderPowerOn():
            return f"{kind} {command.target}"
        case c.FenceDone() | c.PowerOnDone():
            return f"{kind} {command.target} {command.order}"
        case c.ExpireSetting():
            return f"{kind} {command.group or command.node} {command.since}"
        case c.NodeBack():
            return f"{kind} {command.node}"
        case _:
            return kind

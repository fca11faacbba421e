"""Does all I/O for the engine, which contains hamail's decision logic and does no I/O itself.

This module reads the clocks, passes incoming messages to the engine, and carries out the actions (effects) that the
engine returns, in order.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Protocol, TypeAlias

import msgspec
import structlog

from hamail.core.engine.engine import Engine, WriteBarrier
from hamail.core.model.base import LogIndex, NodeName
from hamail.core.model.executor_messages import AnyNotice, AnyRequest
from hamail.core.model.log_commands import AnyCommand, Outcome, UnknownOutcome
from hamail.core.model.peer_messages import AnyMessage, Heartbeat, RaftMessage
from hamail.core.model.state import ClusterState
from hamail.core.node.engine_interfaces import (
    AskExecutor,
    Effect,
    LogMessage,
    Propose,
    SaveRevokedEpochs,
    Send,
    Transfer,
)
from hamail.core.state.apply import apply
from hamail.core.state.authorization import proposal_refusal
from hamail.daemon.consensus.interface import Consensus, ConsensusHealth
from hamail.daemon.state_files import RevokedEpochsError, RevokedEpochsFile
from hamail.system import tasks

MS = 1_000_000  # Nanoseconds per millisecond.
NEVER_NS = 1 << 63  # A due time that is never reached.

log = structlog.get_logger("hamail")


def boottime_ns() -> int:
    """Return the monotonic clock that leases use. It keeps counting while the machine is suspended."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


def wall_ms() -> int:
    return time.time_ns() // MS


class EngineStateMachine:
    """Adapts hamail's decision engine to the `StateMachine` interface, so that Raft can apply log entries to it."""

    def __init__(self, engine: Engine, applied: Callable[[], None]) -> None:
        """`applied` is called after each log entry or snapshot has been applied."""
        self._engine = engine
        self._applied = applied
        # An optional callback that receives each applied Raft entry. The audit trail uses it.
        self.on_entry_applied: Callable[[LogIndex, AnyCommand, Outcome], None] | None = None

    def refusal(self, sender: NodeName, command: AnyCommand) -> str:
        return proposal_refusal(self._engine.state, sender, command)

    def apply(self, index: LogIndex, command: AnyCommand) -> Outcome:
        outcome = self._engine.apply(index, command)
        if self.on_entry_applied is not None:
            self.on_entry_applied(index, command, outcome)
        self._applied()
        return outcome

    def nodes(self) -> tuple[NodeName, ...]:
        return tuple(sorted(self._engine.state.spec.nodes))

    def voters(self) -> tuple[NodeName, ...]:
        return self._engine.state.spec.voters()

    def owners(self) -> tuple[NodeName, ...]:
        return tuple(sorted({g.owner for g in self._engine.state.groups.values() if g.owner is not None}))

    def voters_after(self, index: LogIndex, command: AnyCommand) -> tuple[NodeName, ...]:
        return apply(self._engine.state, index, command)[0].spec.voters()

    def snapshot(self) -> bytes:
        return msgspec.msgpack.encode(self._engine.state)

    def restore(self, data: bytes) -> None:
        self._engine.restore(msgspec.msgpack.decode(data, type=ClusterState))
        self._applied()


WriteCallback: TypeAlias = Callable[[Exception | None], None]
BackgroundRunner: TypeAlias = Callable[[Callable[[], None], WriteCallback], None]
"""A function that runs a disk write in any thread, and then calls the callback in the event loop.

The callback receives the exception that the write raised, or None.
"""


def run_inline(work: Callable[[], None], done: WriteCallback) -> None:
    """Run a disk write at once in this thread. This is the default `BackgroundRunner`."""
    try:
        work()
    except RevokedEpochsError as e:
        done(e)
    else:
        done(None)


def tick_consensus(consensus: Consensus, engine: Engine, now_ns: int, *, disk_full: bool) -> ConsensusHealth:
    """Run one tick of the replicated log, and report the log's health to the engine."""
    # Update the engine's clock before the Raft tick, because applying an entry may start a timer in the engine.
    engine.now_ns = max(engine.now_ns, now_ns)
    consensus.set_times(engine.heartbeats.timings, engine.pacer.log_pause_ms)
    # `restoration` tracks what must be done with this node's mail replicas if its disk was restored from a backup.
    restoration = engine.local.copies.restoration
    consensus.set_copies_state(
        present=any(g.copies for g in engine.state.groups.values()), settled=restoration.is_complete
    )
    consensus.tick(now_ns)
    health = consensus.health()
    restoration.follow_state_file(restored=health.restored, rejoining=health.rejoining)
    if health.problem:
        engine.fail(health.problem)
    engine.set_log_health(
        hindrance=health.hindrance,
        crowded=health.crowded or disk_full,
        rejoining=health.rejoining,
        stalled_ms=health.stalled_ms,
    )
    engine.set_leading(health.is_leader and health.caught_up_term and not health.problem)
    return health


class PeerSender(Protocol):
    def send(self, peer: NodeName, message: AnyMessage) -> bool: ...

    def batch(self) -> AbstractContextManager[None]: ...


class ExecutorSender(Protocol):
    def send(self, request: AnyRequest) -> bool: ...


class EngineShell:
    """Runs the decision engine in the event loop, and carries out the actions (effects) that the engine returns.

    `SaveRevokedEpochs` is the only effect that waits for the disk.
    """

    def __init__(
        self,
        engine: Engine,
        revoked_epochs: RevokedEpochsFile,
        alive: Callable[[], None],
        background: BackgroundRunner | None = None,
    ) -> None:
        """Wrap `engine`. The caller sets `consensus`, `links` and `executor` afterwards.

        `alive` is called at each timed run of the engine, to feed systemd's watchdog. `background` runs disk writes.
        """
        self._background = background or run_inline
        self._barrier = WriteBarrier()
        self.engine = engine
        self.machine = EngineStateMachine(engine, self._on_applied)
        self.consensus: Consensus | None = None  # The Raft log, or None if its file could not be opened.
        self.links: PeerSender | None = None
        self.executor: ExecutorSender | None = None
        # A callback that sees each message from the executor before the engine does. The callback must never raise or
        # block.
        self.observe_notice: Callable[[AnyNotice], None] = lambda _: None
        # Called when the log has applied an entry or answered a proposal.
        self.on_log_progress: Callable[[], None] = lambda: None
        self.before_heartbeat: Callable[[NodeName, Heartbeat], None] = lambda _peer, _beat: None
        self._revoked_epochs = revoked_epochs
        self._feed_watchdog = alive
        self._applied = asyncio.Event()
        self._log_progressed = False
        self._log_due_ns = 0
        self._timer: asyncio.TimerHandle | None = None
        # When the engine's timer will fire. 0 while the engine is running or about to run, so that no timer is set.
        self._timer_ns = 0
        self._disk_full = False
        self._stopped = False

    def start(self) -> None:
        self.engine.pacer.on_earlier_wake = self._set_timer
        self._on_timer()

    def stop(self) -> None:
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()

    def on_message(self, sender: NodeName, message: AnyMessage) -> None:
        if isinstance(message, RaftMessage):
            if self.consensus is not None:
                self.consensus.deliver(sender, message.payload)
                self.wake()
            return
        self.perform(self.engine.on_message(sender, message, boottime_ns(), wall_ms()))

    def on_notice(self, notice: AnyNotice) -> None:
        self.observe_notice(notice)
        self.perform(self.engine.on_notice(notice, boottime_ns(), wall_ms()))

    def on_disk_full(self, full: bool) -> None:
        self._disk_full = full

    def on_executor_lost(self) -> None:
        self.perform(self.engine.on_executor_lost(boottime_ns(), wall_ms()))

    def send_raft(self, peer: NodeName, payload: bytes) -> bool:
        return self.links is not None and self.links.send(peer, RaftMessage(payload=payload))

    def propose(self, command: AnyCommand, done: Callable[[Outcome | UnknownOutcome], None]) -> None:
        """Propose a command that does not come from the engine, such as an administrator's."""
        assert self.consensus is not None
        if why := self.engine.why_gate_is_closed:
            done(Outcome(index=0, accepted=False, reasons=(why,)))
            return
        self.consensus.propose(command, done)
        self.wake()

    def time_ms(self) -> int:
        """Return the cluster's time, which may differ from this node's wall clock."""
        return self.engine.clocks.time_ms(wall_ms(), boottime_ns())

    def health(self) -> ConsensusHealth:
        if self.consensus is None:
            return ConsensusHealth(journal_ok=False, problem=self.engine.fatal_problem)
        return self.consensus.health()

    async def wait_applied(self, after: LogIndex, timeout_s: float) -> LogIndex:
        """Wait until an entry later than `after` is applied, or until the timeout. Return the applied index."""
        try:
            # Use asyncio.timeout, because asyncio.wait_for can swallow a cancellation in Python 3.11.
            async with asyncio.timeout(timeout_s):
                while self.engine.state.applied <= after:
                    self._applied.clear()
                    await self._applied.wait()
        except TimeoutError:
            pass
        return self.engine.state.applied

    def _on_applied(self) -> None:
        self._log_progressed = True
        self._applied.set()

    def wake(self) -> None:
        """Schedule a tick of the replicated log as soon as possible."""
        self._log_due_ns = 0
        self._set_timer()

    def _set_timer(self) -> None:
        """Schedule the engine's next run.

        Use a timer even if it is due now, so that asyncio reads the sockets first.
        """
        due_ns = min(self.engine.pacer.due_ns, self._log_due_ns)
        if due_ns >= self._timer_ns or self._stopped:
            return
        if self._timer is not None:
            self._timer.cancel()
        delay_ns = max(0, due_ns - boottime_ns())
        self._timer_ns = due_ns if delay_ns else 0
        self._timer = asyncio.get_running_loop().call_later(delay_ns / 1e9, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._timer_ns = 0
        try:
            with self.links.batch() if self.links is not None else nullcontext():
                self._run_log_and_engine()
        # Exit on any error. Otherwise hamaild would look alive although its engine never ran again.
        except Exception as error:  # noqa: BLE001
            tasks.stop_process("the engine", error)
            return
        self._timer_ns = NEVER_NS
        self._set_timer()

    def _run_log_and_engine(self) -> None:
        """Run a Raft tick and then the engine, so that the engine can react to the entries that were just applied."""
        engine = self.engine
        now_ns = boottime_ns()
        if now_ns >= self._log_due_ns or engine.pacer.should_run_raft_first:
            self._run_log()
        has_progressed = self._log_progressed
        self._log_progressed = False
        if has_progressed:
            self.on_log_progress()
        if now_ns >= engine.pacer.due_ns:
            self.perform(engine.wake(boottime_ns(), wall_ms()))
            self._feed_watchdog()
        elif has_progressed:
            self.perform(engine.react(boottime_ns(), wall_ms()))

    def _run_log(self) -> None:
        self._log_due_ns = NEVER_NS
        if self.consensus is not None:
            tick_consensus(self.consensus, self.engine, boottime_ns(), disk_full=self._disk_full)
            # Use min(), because `wake` may have requested an earlier Raft tick while this tick was running.
            self._log_due_ns = min(self._log_due_ns, self.consensus.due_ns())

    def perform(self, effects: list[Effect]) -> None:
        """Carry out the effects in order, except those that must wait for a disk write to finish."""
        for effect in effects:
            if self._barrier.admit_or_hold(effect):
                self._carry_out(effect)

    def _carry_out(self, effect: Effect) -> None:
        match effect:
            case Send():
                if isinstance(effect.message, Heartbeat):
                    self.before_heartbeat(effect.to, effect.message)
                if self.links is not None:
                    self.links.send(effect.to, effect.message)
            case AskExecutor():
                if self.executor is not None:
                    self.executor.send(effect.request)
            case Propose():
                self._propose(effect)
            case SaveRevokedEpochs():
                self._save_revoked_epochs(effect)
            case Transfer():
                if self.consensus is not None and self.consensus.transfer_leadership(effect.to):
                    log.info("passing the coordinator role to another node", to=effect.to)
            case LogMessage():
                (log.warning if effect.level == "warning" else log.info)(effect.text)

    def _save_revoked_epochs(self, effect: SaveRevokedEpochs) -> None:
        """Save to disk which leases this node has revoked, and so must never renew.

        Until the write is finished, the engine's later actions are held back. Urgent actions, such as renewing other
        leases, are not held back.
        """
        self._barrier.close()

        def work() -> None:
            self._revoked_epochs.save(effect.revoked_epochs)

        def saved(error: Exception | None) -> None:
            held_back = self._barrier.open(durable=error is None)
            if error is not None:
                self.engine.fail(str(error))
            if not self._stopped:
                self.perform(held_back)

        self._background(work, saved)

    def _propose(self, effect: Propose) -> None:
        if self.consensus is None:
            return

        def done(result: Outcome | UnknownOutcome) -> None:
            self.engine.on_proposal_result(effect.key, result)
            self._log_progressed = True
            self.wake()

        self.consensus.propose(effect.command, done)
        self.wake()

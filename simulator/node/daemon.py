"""The simulated hamaild runs the real engine, and performs its effects on the simulated network, disk and log."""

from collections.abc import Callable
from typing import Protocol, TypeAlias

from msgspec.structs import replace

from hamail.core.engine.engine import Engine, WriteBarrier
from hamail.core.model import executor_messages as a
from hamail.core.model.base import NodeName
from hamail.core.model.log_commands import AnyCommand, ApplyConfig, Outcome, UnknownOutcome
from hamail.core.model.peer_messages import AnyMessage, RaftMessage
from hamail.core.node import engine_interfaces
from hamail.daemon.state_files import RevokedEpochsError, RevokedEpochsFile
from simulator.node.disk import REVOKED_EPOCHS, Writer
from simulator.node.host import Host

Done: TypeAlias = Callable[[Outcome | UnknownOutcome], None]


class LogClient(Protocol):
    """This connects one hamaild process to the replicated log, for as long as the process lives."""

    def start(self) -> None:
        """Open the journal, apply the entries that are known to be committed, and report any failure to the engine."""

    def before_tick(self) -> None:
        """Pass the log's current problems to the engine. This is called before each of its ticks."""

    def deliver(self, peer: NodeName, payload: bytes) -> None: ...

    def propose(self, command: AnyCommand, done: Done) -> None:
        """Propose a command. `done` is called at most once, and never after `end`."""

    def transfer(self, to: NodeName) -> None: ...

    def end(self) -> None:
        """Leave the log, because the process has ended."""


class Daemon:
    def __init__(
        self,
        host: Host,
        life: str,
        open_log_client: Callable[["Daemon"], LogClient],
        tell_executor: Callable[[a.AnyRequest], None],
    ) -> None:
        self.host = host
        self._ctx = ctx = host.ctx
        self._network = host.site.network
        self._tell_executor = tell_executor
        self.alive = True
        self.hung = False
        self.writer = Writer(host.disk, host.after_ms, lambda: self.hung)
        self._barrier = WriteBarrier()
        self._backlog: list[Callable[[], None]] = []
        self._timer_ns: int | None = ctx.now_ns  # This is a true time. It is None while the process is frozen.
        self._rank = sorted(ctx.spec.nodes).index(host.name) + 1
        self._revoked_epochs = RevokedEpochsFile(REVOKED_EPOCHS, host.disk)
        try:
            revoked_epochs, problem = self._revoked_epochs.load(), ""
        except RevokedEpochsError as error:
            revoked_epochs, problem = {}, str(error)
        self.engine: Engine = Engine(
            me=host.name,
            bootstrap=host.file or ctx.spec,
            source="simulated",
            revoked_epochs=revoked_epochs,
            life=life,
            now_ns=host.local_ns,
            version="simulated",
            edition=ctx.first_edition,
        )
        self.engine.local.older_version = host.release
        self.engine.pacer.on_earlier_wake = self._set_timer
        self.log_client = open_log_client(self)
        self.in_log = not problem  # The real hamaild does not open its log either if it cannot read its revoked epochs.
        if problem:
            self.engine.fail(problem)
        else:
            self.log_client.start()
        self._tick()

    def end(self, *, power: bool = False) -> None:
        """End the process, as SIGKILL or a power cut does."""
        self.alive = False
        self.writer.end(power=power)
        self.log_client.end()

    def run(self, callback: Callable[[], list[engine_interfaces.Effect]]) -> None:
        """Call the engine and perform its effects. If the process is frozen, wait until it runs again."""
        if not self.alive:
            return
        if self._frozen():
            self._backlog.append(lambda: self.run(callback))
            return
        for effect in callback():
            if isinstance(effect, engine_interfaces.Propose):
                self.host.events.proposing.emit(effect.command)
            self.host.events.failpoint.emit(effect)
            if self._ended():
                return
            self._perform(effect)
            if self._ended():
                return

    def _frozen(self) -> bool:
        return self.hung or self.host.paused

    def _ended(self) -> bool:
        return not self.alive

    def wake(self) -> None:
        """Unfreeze the process, and first handle everything that has queued up."""
        self.hung = False
        backlog, self._backlog = self._backlog, []
        for callback in backlog:
            callback()
        self.writer.resume()
        self.request_tick()

    def _tick(self) -> None:
        if not self.alive or self._ctx.now_ns != self._timer_ns:
            return  # A later call has replaced this timer.
        if not self._frozen():
            self.log_client.before_tick()
            self.run(lambda: self.engine.wake(self.host.local_ns, self.host.wall_ms))
        self._timer_ns = None
        self._set_timer()

    def _set_timer(self) -> None:
        due_ns = max(self._ctx.now_ns, self.host.clock.real_ns(self.engine.pacer.due_ns))
        if (self._timer_ns is None or due_ns < self._timer_ns) and not self._frozen():
            self._timer_ns = due_ns
            self._ctx.event_queue.at(due_ns, self._tick, self._rank)

    def request_tick(self) -> None:
        """Make the engine tick soon, because the simulator has changed its clock, disk or log."""
        self.engine.request_tick()
        self._set_timer()

    # ---- events -------------------------------------------------------------------------------------------------

    def message(self, sender: NodeName, message: AnyMessage) -> None:
        if isinstance(message, RaftMessage):
            self.raft(sender, message.payload)
            return
        self.run(lambda: self.engine.on_message(sender, message, self.host.local_ns, self.host.wall_ms))

    def notice(self, notice: a.AnyNotice) -> None:
        self.run(lambda: self.engine.on_notice(notice, self.host.local_ns, self.host.wall_ms))

    def executor_lost(self) -> None:
        self.run(lambda: self.engine.on_executor_lost(self.host.local_ns, self.host.wall_ms))

    def leadership(self, leading: bool) -> None:
        def callback() -> list[engine_interfaces.Effect]:
            self.engine.set_leading(leading)
            return []

        self.run(callback)

    def fail(self, problem: str) -> None:
        def callback() -> list[engine_interfaces.Effect]:
            self.engine.fail(problem)
            return []

        self.run(callback)

    def leave(self) -> None:
        self.run(lambda: self.engine.announce_restart(self.host.local_ns, self.host.wall_ms))

    def raft(self, sender: NodeName, payload: bytes) -> None:
        if not self.alive:
            return
        if self._frozen():
            self._backlog.append(lambda: self.raft(sender, payload))
        else:
            self.log_client.deliver(sender, payload)

    # ---- effects ------------------------------------------------------------------------------------------------

    def _perform(self, effect: engine_interfaces.Effect) -> None:
        if self._ctx.trace is not None:
            self._ctx.trace.add(self._ctx.now_ns, self.host.name, effect)
        if self._barrier.admit_or_hold(effect):
            self._carry_out(effect)

    def _carry_out(self, effect: engine_interfaces.Effect) -> None:
        match effect:
            case engine_interfaces.Send(to, message):
                if not self._network.send(self.host.name, to, message) and self._network.refuses(self.host.name, to):
                    self.engine.on_connection_refused(to)
            case engine_interfaces.Propose():
                self._propose(effect)
            case engine_interfaces.AskExecutor(request):
                self._tell_executor(request)
            case engine_interfaces.SaveRevokedEpochs():
                self._save(effect)
            case engine_interfaces.Transfer(to):
                self.log_client.transfer(to)
            case engine_interfaces.LogMessage(level, text):
                self._ctx.note(self.host.name, level, text)

    def _save(self, effect: engine_interfaces.SaveRevokedEpochs) -> None:
        """Save the revoked epochs, and hold back later effects until they are durable, as the real hamaild does."""
        self._barrier.close()

        def saved(error: Exception | None) -> None:
            held_back = self._barrier.open(durable=error is None)
            if error is not None:
                self.fail(str(error))
            self.run(lambda: held_back)

        self.writer.write(RevokedEpochsError, lambda: self._revoked_epochs.save(effect.revoked_epochs), saved)

    def _propose(self, effect: engine_interfaces.Propose) -> None:
        def done(result: Outcome | UnknownOutcome) -> None:
            self.engine.on_proposal_result(effect.key, result)

        command = effect.command
        if isinstance(command, ApplyConfig):  # The first configuration sets the edition of a new cluster.
            command = replace(command, edition=min(command.edition, self._ctx.first_edition))
        self.log_client.propose(command, done)

"""A simulated machine boots, pauses and loses its power, and starts and stops hamaild and the executor."""

from collections.abc import Callable
from functools import partial
from typing import Protocol

from hamail.core.executor.effects import Checkpoint
from hamail.core.model import executor_messages as a
from hamail.core.model.base import GroupName, Incarnation, NodeName, ResourceName
from hamail.core.model.resource_kinds import ResourceKind, resource_kind
from simulator.context import Context, Hazard
from simulator.event_queue import MS
from simulator.node.agents import Agents
from simulator.node.daemon import Daemon, LogClient
from simulator.node.disk import DiskImage
from simulator.node.executor import Executor
from simulator.node.host import Host, Site
from simulator.node.host_state import ResourceInstance
from simulator.node.watchdog import Watchdog

SOCKET_MS = 1


class LocalLog(Protocol):
    """The part of the replicated log that a machine uses."""

    def log_client(self, daemon: Daemon) -> LogClient:
        """Return the log client for a hamaild that is starting."""

    def break_journal(self, machine: "Machine", problem: str) -> None:
        """Make all further writes to the machine's journal fail."""

    def disk_replaced(self, machine: "Machine") -> None:
        """Set the node up again on an empty disk, as an administrator would."""

    def disk_put_back(self, machine: "Machine") -> None:
        """React to the machine's disk being restored from an old snapshot."""


class Machine(Host):
    """A machine is a host together with its watchdog, its resource agents, hamaild and the executor."""

    def __init__(
        self, ctx: Context, site: Site, log: LocalLog, name: NodeName, *, witness: bool, watchdog: bool, rate_ppm: int
    ) -> None:
        super().__init__(ctx, site, name, witness=witness, rate_ppm=rate_ppm)
        self._log = log
        self.watchdog = Watchdog(self, self._reset, armed=watchdog)
        self.agents = Agents(self)
        self.daemon: Daemon | None = None
        self.executor: Executor | None = None
        self.reboot_ms: float | None = None  # It boots this long after a watchdog reset, or stays off if None.
        self.returns_ms: float | None = None  # Someone switches it on this long after any loss of power.
        self._boots = 0
        self._process_starts = 0

    @property
    def votes(self) -> bool:
        """Return True if this node can take part in the replicated log now."""
        working = self.powered and not self.paused and not self.journal_problem and not self.disk_hangs
        return working and self.daemon is not None and self.daemon.in_log and not self.daemon.hung

    def set_rate(self, rate_ppm: int) -> None:
        super().set_rate(rate_ppm)
        if self.daemon is not None:
            self.daemon.request_tick()

    # ---- power --------------------------------------------------------------------------------------------------

    def power_on(self) -> None:
        if self.powered:
            return
        self._boots += 1
        self._generation += 1
        self.powered = True
        self.site.grid.powered_on(self.name)
        self.events.booting.emit()
        self.paused = self.shutting_down = False
        self.watchdog.boot()
        self.checkpoint = Checkpoint(boot_id="")
        self._timers.clear()
        self.clock.boot(self.ctx.now_ns)
        if not self.witness:
            self.start_executor()
        self.start_daemon()

    def power_off(self) -> None:
        if not self.powered:
            # This cancels a pending power-on if the machine is now meant to stay off.
            self._generation += self.returns_ms is None
            return
        self.powered = False
        self._generation += 1
        self.paused = False
        self._deferred = []
        self.on_resume = []
        self.host_state.power_lost()
        if self.daemon is not None:
            self.daemon.end(power=True)
        else:
            self.disk.interrupt(None, power=True)
        if self.executor is not None:
            self.executor.alive = False
        self.daemon = self.executor = None
        if self.returns_ms is not None:
            generation = self._generation
            self.ctx.event_queue.after_ms(
                self.returns_ms, lambda: self.power_on() if generation == self._generation else None
            )

    def pause(self, *, only_hamail: bool = False) -> None:
        """Freeze all processes, or only those of hamail. The clock and the watchdog keep running."""
        if self.powered and not self.paused:
            self.paused, self.only_hamail_paused = True, only_hamail
            self.paused_at_ns = self.ctx.now_ns
            self.events.paused.emit()
            self._watch_stop_deadlines()
            self.watchdog.starve("it stands still")

    def _watch_stop_deadlines(self) -> None:
        """Record a hazard if the machine is still frozen when a group must stop.

        Only a watchdog or a fence helps then.
        """
        generation, at_ns = self._generation, self.paused_at_ns

        def passed() -> None:
            if self.paused and (generation, at_ns) == (self._generation, self.paused_at_ns):
                self.ctx.hazards.add(Hazard.STOPPED_NODE)

        for group in self.executor.groups if self.executor is not None else ():
            soft_ns = self.executor.core.deadline(group)[0] if self.executor is not None else 0
            self.ctx.event_queue.at(self.clock.real_ns(soft_ns), passed)

    def pause_guest(self) -> None:
        """Pause a virtual machine, together with its clocks and its watchdog."""
        if self.powered and not self.paused:
            self.paused, self.only_hamail_paused = True, False
            self.paused_at_ns = self.ctx.now_ns
            self.events.paused.emit()
            self.ctx.hazards.add(Hazard.PAUSED_GUEST)
            self.clock.stop(self.ctx.now_ns)

    def resume(self) -> None:
        if not self.paused:
            return
        self.paused = False
        self.events.resumed.emit()
        self.slept_ns += self.ctx.now_ns - self.paused_at_ns
        if self.clock.stopped:
            self.clock.resume(self.ctx.now_ns)
            waiting, self.on_resume = self.on_resume, []
            for callback in waiting:
                callback()
        self.watchdog.feed("it stands still")
        deferred, self._deferred = self._deferred, []
        for callback in deferred:
            callback()
        if self.daemon is not None:
            self.daemon.wake()

    # ---- the watchdog -------------------------------------------------------------------------------------------

    def _reset(self) -> None:
        self.ctx.remark(f"the watchdog resets {self.name}")
        self.power_off()
        if self.reboot_ms is not None:
            self.ctx.event_queue.after_ms(self.reboot_ms, self.power_on)

    # ---- resources ------------------------------------------------------------------------------------------------

    def start_by_hand(self, group: GroupName, resource: ResourceName) -> None:
        """Start a resource as an administrator would, bypassing hamail. The group then counts as active here."""
        spec = next(r for g in self.ctx.spec.groups.values() for r in g.resources if r.name == resource)
        self.ctx.hazards.add(Hazard.BY_HAND)
        kind = resource_kind(spec)
        instance = ResourceInstance(
            kind, 0, self.site.luns[group].mount(self.name, 0) if kind is ResourceKind.STORAGE else None
        )
        instance.ready = True
        self.host_state.add(group, resource, instance)
        if kind is ResourceKind.ADDRESS and self.executor is not None:
            self.executor.addresses_changed()

    # ---- processes ----------------------------------------------------------------------------------------------

    def start_daemon(self) -> None:
        if self.daemon is not None or not self.powered:
            return
        self._process_starts += 1
        self.daemon = Daemon(self, f"{self.name}-{self._process_starts}", self._log.log_client, self.tell_executor)
        self.set_disk_nearly_full(self.disk_nearly_full)
        self.after_ms(SOCKET_MS, self._connect)

    def end_daemon(self) -> None:
        """Kill hamaild. The executor only notices that no more requests arrive."""
        if self.daemon is not None:
            self.daemon.end()
            self.daemon = None

    def start_executor(self) -> None:
        """Start the executor. It stops what its predecessor has left, and only then feeds the watchdog and answers."""
        if self.executor is not None or not self.powered:
            return
        self._process_starts += 1
        incarnation = Incarnation(
            boot_id=f"{self.name}-boot-{self._boots}", executor_id=f"b{self._boots}/x{self._process_starts}"
        )
        self.executor = Executor(self, self.agents, self.watchdog, incarnation, self.tell_daemon)
        self.after_ms(SOCKET_MS, partial(self.executor.recover, self._connect))

    def restart_executor(self, back_ms: float) -> None:
        """Restart the executor with SIGTERM. It stops its groups, and disarms the watchdog if that succeeds."""

        def ended(clean: bool) -> None:
            self.end_executor(disarmed=clean)
            self.after_ms(back_ms, self.start_executor)

        if self.executor is not None and self.executor.recovered:
            self.executor.shut_down(ended)
        else:
            ended(False)

    def end_executor(self, *, disarmed: bool = False) -> None:
        """End the executor's process. Services keep running unsupervised, and nobody feeds the watchdog."""
        if self.executor is None:
            return
        self.executor.alive = False
        self.executor = None
        if not disarmed or self.host_state.instances:
            self.ctx.hazards.add(Hazard.UNSTOPPABLE)
        if not disarmed:
            self.watchdog.starve("no executor")
        if self.daemon is not None:
            self.daemon.executor_lost()

    def _connect(self) -> None:
        if self.daemon is not None and self.executor is not None and self.executor.recovered:
            self.tell_executor(a.Hello(id=0, version="simulated"))

    def tell_executor(self, request: a.AnyRequest) -> None:
        executor = self.executor
        if executor is None:
            return
        self.after_ms(SOCKET_MS, lambda: executor.request(request) if executor.alive else None)

    def tell_daemon(self, notice: a.AnyNotice) -> None:
        """Send a notice to hamaild. As on a socket, it is lost if hamaild is not running."""
        daemon = self.daemon
        if daemon is not None:
            self.after_ms(SOCKET_MS, lambda: daemon.notice(notice))

    # ---- the disk -----------------------------------------------------------------------------------------------

    def break_journal(self, problem: str) -> None:
        """Make writes to the journal fail, so that this node leaves the log."""
        self._log.break_journal(self, problem)

    def set_disk_nearly_full(self, full: bool) -> None:
        """Let hamaild see that its disk is nearly full, or that it has room again."""
        self.disk_nearly_full = full
        if self.daemon is not None:
            self.daemon.engine.disk_full = full
            self.daemon.request_tick()

    def hang_disk(self, hangs: bool) -> None:
        """Begin or end a hang of the disk. It stalls the node's log, but not its heartbeats and leases."""
        self.disk.hung_at_ns = self.ctx.now_ns if hangs else None
        if self.daemon is not None:
            self.daemon.writer.resume()
            self.daemon.request_tick()

    def repair_disk(self) -> None:
        """Make the disk work again, and keep its data. A hamaild that has left the log still needs a restart."""
        self.journal_problem = ""
        self.disk.repair()
        if self.disk_hangs:
            self.hang_disk(False)

    def replace_disk(self) -> None:
        """Install an empty disk, and set it up for this known node. hamaild must not be running."""
        self.repair_disk()
        self.disk.wipe()
        self._log.disk_replaced(self)

    def put_disk_back(self, copy: DiskImage) -> None:
        """Restore the disk from the result of `disk.copy()`. hamaild must not be running."""
        self.repair_disk()
        self.disk.put_back(copy)
        self._log.disk_put_back(self)


# In a clean shutdown, hamaild is notified first, and the power goes off when hamaild no longer delays it.

SHUTDOWN_POLL_MS = 20
SHUTDOWN_LIMIT_MS = 60_000  # After this time, the system shuts down anyway, and the executor stops what still runs.


def shut_down(machine: Machine, how: str, on_power_off: Callable[[], None] = lambda: None) -> None:
    """Shut the machine down cleanly, and call `on_power_off` at the end.

    hamaild is notified first, and may delay the shutdown.
    """
    end_ns = machine.ctx.now_ns + SHUTDOWN_LIMIT_MS * MS
    machine.shutting_down = True

    def poll() -> None:
        daemon = machine.daemon
        if daemon is not None and daemon.alive and not daemon.hung:
            daemon.engine.local.shutdown.begin(how)
            daemon.request_tick()
            if daemon.engine.local.shutdown.why_shutdown_waits() and machine.ctx.now_ns < end_ns:
                machine.after_ms(SHUTDOWN_POLL_MS, poll)
                return
        machine.events.shutdown_ending.emit(machine.ctx.now_ns >= end_ns)
        machine.power_off()
        on_power_off()

    machine.after_ms(0, poll)

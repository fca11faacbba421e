"""A host is the hardware and the kernel of a simulated machine: its clock, timers, disk and running resources.

hamaild, the executor, the agents and the watchdog all run on a host. `Machine` puts them together.
"""

from collections.abc import Callable
from dataclasses import dataclass

from hamail.core.executor.effects import Checkpoint
from hamail.core.model import executor_messages as a
from hamail.core.model.base import DeviceName, GroupName, NodeName, ResourceName
from hamail.core.model.cluster_spec import ClusterSpec, GroupSpec
from hamail.core.model.log_commands import AnyCommand
from hamail.core.model.resource_kinds import ResourceKind
from hamail.core.node.engine_interfaces import Effect
from simulator.context import Context, Signal
from simulator.infrastructure.fence_device import FenceDevice, PowerGrid
from simulator.infrastructure.network import Network
from simulator.infrastructure.replicated_storage import Stores
from simulator.infrastructure.shared_storage import Luns
from simulator.infrastructure.switch import Switch
from simulator.node.clock import Clock
from simulator.node.disk import SimulatedDisk
from simulator.node.host_state import HostState


@dataclass(frozen=True)
class Site:
    """A site is the equipment to which all hosts are connected."""

    network: Network
    switch: Switch
    luns: Luns
    stores: Stores
    grid: PowerGrid
    devices: dict[DeviceName, FenceDevice]


class HostEvents:
    """These signals report what happens on one host."""

    def __init__(self) -> None:
        self.booting = Signal[[]]()
        self.paused = Signal[[]]()
        self.resumed = Signal[[]]()
        self.wall_clock_set = Signal[[]]()
        self.shutdown_ending = Signal[[bool]]()  # The flag is True if the shutdown has timed out.
        # hamaild emits these two before it performs an effect. A listener to the second one may kill it.
        self.proposing = Signal[[AnyCommand]]()
        self.failpoint = Signal[[Effect]]()
        # The executor and its agents emit the rest.
        self.start_requested = Signal[[a.StartGroup]]()
        self.restart_requested = Signal[[GroupName, ResourceName]]()
        self.agent_called = Signal[[GroupName, ResourceName, str]]()  # The action is "start" or "stop".
        self.notifying = Signal[[a.AnyNotice]]()
        self.redefining = Signal[[GroupSpec, GroupSpec]]()  # The arguments are the old and the new definition.
        self.redefined = Signal[[GroupName]]()


class Host:
    def __init__(self, ctx: Context, site: Site, name: NodeName, *, witness: bool, rate_ppm: int) -> None:
        self.ctx = ctx
        self.site = site
        self.name = name
        self.witness = witness
        self.events = HostEvents()
        self.file: ClusterSpec | None = None  # This is its cluster.toml, if that differs from `ctx.spec`.
        # This is the installed release, or "" for this version. The machine only reports it, and runs the current
        # code. The released code itself is tested in tests/cluster.
        self.release = ctx.first_release
        self.clock = Clock(rate_ppm)
        self.wall_offset_ms = 0
        self.powered = False
        self.shutting_down = False  # An orderly shutdown is in progress.
        self.paused = False
        self.only_hamail_paused = False  # The pause spares the services and the copies.
        self.paused_at_ns = 0
        self.slept_ns = 0  # This is the sum of all pauses.
        self.on_resume: list[Callable[[], None]] = []  # These run when a paused virtual machine resumes.
        self.host_state = HostState(name, site.switch, site.luns, site.stores)
        self.checkpoint = Checkpoint(boot_id="")  # The executor's checkpoint survives its restart, but not a reboot.
        self.disk = SimulatedDisk(name, ctx.seed)
        self.journal_problem = ""
        self.disk_nearly_full = False
        # The following attributes control how resources behave on this host.
        self.start_ms = 100.0
        self.stop_ms = 100.0
        self.start_fails: set[ResourceName] = set()
        self.stop_fails = False  # No resource can be stopped, not even by force.
        self.spare_faults: dict[ResourceName, str] = {}  # The spare check reports these faults, rightly or wrongly.
        self.spare_lasting = False  # The spare check reports its faults as permanent.
        self._timers: dict[int, tuple[int, Callable[[], None]]] = {}
        self._timer_count = 0
        self._generation = 0  # This changes when the power goes on or off, which cancels all scheduled callbacks.
        self._deferred: list[Callable[[], None]] = []  # These callbacks became due during a pause.

    @property
    def local_ns(self) -> int:
        return self.clock.local_ns(self.ctx.now_ns)

    @property
    def halted(self) -> bool:
        """Return True if the services and the copies stand still."""
        return self.paused and not self.only_hamail_paused

    @property
    def running_ns(self) -> int:
        """Return the true time without the pauses of this host."""
        return (self.paused_at_ns if self.paused else self.ctx.now_ns) - self.slept_ns

    @property
    def monotonic_ns(self) -> int:
        """Return CLOCK_MONOTONIC, which stops while the machine is paused. Only a planted bug may use it."""
        return self.local_ns - self.slept_ns

    @property
    def wall_ms(self) -> int:
        """Return the host's wall clock, which may be wrong by years."""
        return self.ctx.wall_ms + self.wall_offset_ms

    def wall_jump(self, by_ms: int) -> None:
        self.wall_offset_ms += by_ms
        self.events.wall_clock_set.emit()

    def set_rate(self, rate_ppm: int) -> None:
        self.clock.set_rate(self.ctx.now_ns, rate_ppm)
        for local_ns, due in list(self._timers.values()):
            self._schedule(self.clock.real_ns(local_ns), due)

    def after_ms(self, delay_ms: float, callback: Callable[[], None]) -> None:
        self._schedule(self.ctx.now_ns + int(delay_ms * 1_000_000), callback)

    def at_local(self, local_ns: int, callback: Callable[[], None]) -> None:
        """Run the callback when the host's clock shows `local_ns`, even if the clock's rate changes before that."""
        self._timer_count += 1
        number = self._timer_count

        def due() -> None:
            if number not in self._timers:
                return
            if self.local_ns < local_ns:
                self._schedule(self.clock.real_ns(local_ns), due)
            else:
                del self._timers[number]
                callback()

        self._timers[number] = (local_ns, due)
        self._schedule(self.clock.real_ns(local_ns), due)

    def _schedule(self, real_ns: int, callback: Callable[[], None]) -> None:
        generation = self._generation

        def guarded() -> None:
            if generation != self._generation:
                return
            if self.paused:
                self._deferred.append(guarded)
            else:
                callback()

        self.ctx.event_queue.at(real_ns, guarded)

    @property
    def disk_hangs(self) -> bool:
        """Return True if writes to the disk neither succeed nor fail."""
        return self.disk.hung_at_ns is not None

    @property
    def stalled_ms(self) -> int:
        hung_at_ns = self.disk.hung_at_ns
        return (self.ctx.now_ns - hung_at_ns) // 1_000_000 if hung_at_ns is not None else 0

    @property
    def running(self) -> dict[GroupName, frozenset[ResourceName]]:
        """Return the resources that really run on this host, by group."""
        return {group: frozenset(instances) for group, instances in self.host_state.instances.items()}

    def has(self, group: GroupName, kind: ResourceKind) -> bool:
        return any(instance.kind is kind for instance in self.host_state.of(group).values())

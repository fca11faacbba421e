"""Simulated resource agents start, stop and monitor resources. A faulty agent may report what it has not done."""

from collections.abc import Callable
from enum import StrEnum
from typing import TypeAlias

from hamail.core.model.base import Epoch, GroupName, ResourceName
from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec
from hamail.core.model.resource_kinds import ResourceKind, resource_kind
from hamail.services.storage_safety.claim_file import Claim
from simulator.context import Hazard
from simulator.infrastructure.shared_storage import StorageError
from simulator.node.host import Host
from simulator.node.host_state import ResourceInstance, StopCause

START_TIMEOUT_MS = 20_000
STOP_TIMEOUT_MS = 20_000
DEVICE_WAIT_MS = 3_000  # An agent waits this long for a missing device.
CLAIM_TIMEOUT_MS = 15_000  # An agent waits this long for hanging storage while it reads the claim.
SLOW_FACTOR = 20


class AgentFault(StrEnum):
    START_FAILS = "start fails"
    START_HANGS = "start hangs"
    START_SLOW = "start is slow"
    START_EMPTY = "start says 0 but does nothing"
    START_FALSE_FAILURE = "start fails but has done it"
    STOP_FAILS = "stop fails"
    STOP_HANGS = "stop hangs"
    STOP_LIES = "stop says 0 but does nothing"
    STOP_FALSE_FAILURE = "stop fails but has done it"
    UNKNOWN_EXIT = "every action ends with an exit code that does not exist"
    UNKILLABLE = "its process survives SIGKILL"  # This also stands for a busy mount, or an address that comes back.
    FALSE_ALARM = "monitor says failed though it works"
    MISSES_FAILURE = "monitor says well though it is gone"
    DEGRADED = "monitor says that it runs, but not as it should"
    WRONG_DEVICE = "its device leads to the storage of another cluster"


_STOP_FAULTS = frozenset({AgentFault.STOP_FAILS, AgentFault.STOP_HANGS, AgentFault.STOP_LIES})
Done: TypeAlias = Callable[[str], None]  # The argument is the error, or "" on success.
# This schedules a step, which is skipped if the operation is cancelled first.
After: TypeAlias = Callable[[float, Callable[[], None]], None]


class Agents:
    def __init__(self, host: Host) -> None:
        self._host = host
        self.faults: dict[ResourceName, set[AgentFault]] = {}

    def add(self, resource: ResourceName, fault: AgentFault) -> None:
        self.faults.setdefault(resource, set()).add(fault)

    def heal(self) -> None:
        self.faults.clear()

    def has(self, name: ResourceName, fault: AgentFault) -> bool:
        return fault in self.faults.get(name, ())

    # ---- start --------------------------------------------------------------------------------------------------

    def start(
        self,
        group: GroupSpec,
        spec: ResourceSpec,
        epoch: Epoch,
        after: After,
        done: Done,
    ) -> None:
        """Start the resource. Cancelling the operation kills the agent."""
        self._host.events.agent_called.emit(group.name, spec.name, "start")
        takes_ms = self._host.start_ms * (SLOW_FACTOR if self.has(spec.name, AgentFault.START_SLOW) else 1)
        limit_ms = spec.start_timeout_ms or START_TIMEOUT_MS
        times_out = takes_ms > limit_ms or self.has(spec.name, AgentFault.START_HANGS)
        if self.has(spec.name, AgentFault.START_EMPTY):
            after(takes_ms, lambda: done(""))
        elif resource_kind(spec) is ResourceKind.STORAGE:
            self._mount(group, spec, epoch, takes_ms, after, done)
        else:
            instance = ResourceInstance(resource_kind(spec), epoch)
            self._host.host_state.add(group.name, spec.name, instance)

            def finished() -> None:
                error = self._start_error(spec.name)
                instance.ready = not error
                done(error)

            after(
                limit_ms if times_out else takes_ms,
                finished if not times_out else lambda: done("it did not end in time"),
            )

    def _start_error(self, name: ResourceName) -> str:
        if self.has(name, AgentFault.UNKNOWN_EXIT):
            return "it exited with code 177, which does not exist"
        fails = (
            name in self._host.start_fails
            or self.has(name, AgentFault.START_FAILS)
            or self.has(name, AgentFault.START_FALSE_FAILURE)
        )
        return "it exited with code 1" if fails else ""

    def _mount(
        self,
        group: GroupSpec,
        spec: ResourceSpec,
        epoch: Epoch,
        takes_ms: float,
        after: After,
        done: Done,
    ) -> None:
        """Read the claim, mount, check the claim again, and write this node's claim.

        Time passes between these steps, so another node can get in between.
        """
        lun, node = self._host.site.luns[group.name], self._host.name
        ours = Claim(cluster=self._host.ctx.spec.name, group=group.name, epoch=epoch, node=node)
        error = self._start_error(spec.name)
        if self.has(spec.name, AgentFault.WRONG_DEVICE):
            error = "the storage belongs to another cluster: check `device`"
        if error:
            after(takes_ms, lambda: done(error))
            return
        if node in lun.hung or self.has(spec.name, AgentFault.START_HANGS):
            after(CLAIM_TIMEOUT_MS, lambda: done("reading the claim: no answer, the storage hangs"))
            return
        try:
            refused = lun.refusal(ours)
        except StorageError as e:
            detail = str(e)
            after(DEVICE_WAIT_MS, lambda: done(detail))
            return
        if refused:
            after(takes_ms, lambda: done(refused))
            return

        def mount() -> None:
            if node in lun.mounts:
                return  # An existing mount is adopted as it is.
            try:
                mounted = lun.mount(node, epoch)
            except StorageError:
                return  # `settle` will report the missing mount.
            self._host.host_state.add(group.name, spec.name, ResourceInstance(ResourceKind.STORAGE, epoch, mounted))

        def settle() -> None:
            if node in lun.hung:
                after(CLAIM_TIMEOUT_MS, lambda: done("claiming it: no answer, the storage hangs"))
                return
            error = lun.settle(ours)
            instance = self._host.host_state.of(group.name).get(spec.name)
            if error:
                self._host.host_state.remove(group.name, spec.name)
            elif instance is not None:
                instance.ready = True
                instance.epoch = epoch
            done(error)

        after(takes_ms / 2, mount)
        after(takes_ms, settle)

    # ---- stop ---------------------------------------------------------------------------------------------------

    def stop(
        self,
        group: GroupSpec,
        spec: ResourceSpec,
        takes_ms: float,
        limit_ms: float,
        end: StopCause,
        after: After,
        done: Callable[[bool], None],
    ) -> None:
        """Stop the resource, and call `done` with True if the agent reports success."""
        self._host.events.agent_called.emit(group.name, spec.name, "stop")
        name = spec.name
        present = name in self._host.host_state.of(group.name)
        hangs = (
            present
            and resource_kind(spec) is ResourceKind.STORAGE
            and self._host.name in self._host.site.luns[group.name].hung
        )
        ignores_stop = (
            self.faults.get(name, set()) & _STOP_FAULTS if resource_kind(spec) is not ResourceKind.SERVICE else set()
        )
        # A service whose agent fails to stop it is killed, so that is no hazard.
        if present and (hangs or ignores_stop or self.unstoppable(name)):
            self._host.ctx.hazards.add(Hazard.UNSTOPPABLE)
        if self.has(name, AgentFault.STOP_HANGS) or hangs or takes_ms > limit_ms:
            after(limit_ms, lambda: done(False))
            return
        if self.has(name, AgentFault.STOP_LIES):
            after(takes_ms, lambda: done(True))
            return

        def finished() -> None:
            unstoppable = self.unstoppable(name) or self.has(name, AgentFault.STOP_FAILS)
            if not unstoppable:
                self._host.host_state.remove(group.name, name, end)
            reports_failure = self.has(name, AgentFault.STOP_FALSE_FAILURE) or self.has(name, AgentFault.UNKNOWN_EXIT)
            done(not unstoppable and not reports_failure)

        after(takes_ms, finished)

    def unstoppable(self, name: ResourceName) -> bool:
        """Return True if neither an agent nor a signal can stop the resource."""
        return self._host.stop_fails or self.has(name, AgentFault.UNKILLABLE)

    # ---- monitor ------------------------------------------------------------------------------------------------

    def monitor(self, group: GroupName, spec: ResourceSpec) -> str:
        """Return the problem that the monitor reports, or "" if it reports none."""
        if self.has(spec.name, AgentFault.UNKNOWN_EXIT):
            return "monitor exited with code 177, which does not exist"
        if self.has(spec.name, AgentFault.FALSE_ALARM):
            return "monitor exited with code 1"
        if self.has(spec.name, AgentFault.MISSES_FAILURE):
            return ""
        instance = self._host.host_state.of(group).get(spec.name)
        if instance is None:
            return "it is not running"
        if not instance.ready:
            return "it does not answer"
        return self._storage_error(instance)

    def _storage_error(self, instance: ResourceInstance) -> str:
        if instance.mount is None:
            return ""
        if instance.mount.hangs:
            return "a synced write did not end: the storage hangs"
        try:
            instance.mount.sync()
        except StorageError as e:
            return f"a synced write failed: {e}"
        return "it has become read-only after storage errors" if instance.mount.read_only else ""

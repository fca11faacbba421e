"""Keeps this node's key on the shared SCSI disks, and notices when another node has removed it (ADR 66).

A fenced node may still hold unwritten data, so it must not register again before it has booted. Its key is missing
after a fence, but also after the storage has forgotten all keys. Only the reservation shows which of the two happened.
So no node reserves a disk before the other nodes have their keys on it.

A reserved disk accepts writes only from nodes whose key is registered on it, so a node is fenced by removing its key.
The `plan`, which hamaild sends, lists the disks and each node's key. APTPL is the SCSI option that makes the storage
keep the keys when it restarts.
"""

import asyncio
import logging
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from msgspec import Struct

from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.disk_keys import Reservations
from hamail.core.model.fence_kinds import agent_basename
from hamail.executor.allowlist import Policy
from hamail.executor.fencing import disk_layout
from hamail.executor.fencing.agent_calls import (
    DeviceSettings,
    FenceAgentCaller,
    FenceError,
    TimeBudget,
    describe_result,
)
from hamail.executor.fencing.sg_persist import DiskError, DiskState, SgPersist
from hamail.system.sg_persist_calls import CONFLICT, ILLEGAL_REQUEST
from hamail.system.stored_records import HintRecord

STEP_TIMEOUT_MS = 15_000  # The time limit for one operation with sg_persist.
AGENT_TIMEOUT_MS = 60_000  # The time limit for registering through a fence agent.
RENEWAL_PAUSE_S = 30.0  # The storage saves each renewal durably, so checks that follow each other closely share one.

log = logging.getLogger("hamail.executor.fences")


class KeyRecord(Struct):
    """The state of the keys, which is saved in a file so that the next executor of this boot knows it."""

    keys: dict[str, str] = {}  # The key that this node has registered on each disk.
    removed_from: str = ""  # A disk from which another node has removed that key.
    locked_out: set[str] = set()  # The keys of the nodes that were fenced, until they are registered again.


_KEY = HintRecord(KeyRecord, durable=False)


@dataclass(frozen=True, kw_only=True)
class KeyHost:
    """The settings and callbacks that `OwnKey` needs from the executor.

    `is_up` returns whether a group runs here under a lease, and `reset` resets this machine for a given reason.
    """

    node: str
    policy: Policy
    record_file: Path
    is_up: Callable[[str], bool]
    is_in_maintenance: Callable[[], bool]
    reset: Callable[[str], None]


class OwnKey:
    """This node's registration on the shared disks. `review` compares each disk with the plan that hamaild has sent."""

    def __init__(self, host: KeyHost, scsi: SgPersist, agents: FenceAgentCaller) -> None:
        self._host = host
        self._scsi = scsi
        self._agents = agents
        self._reviewing = asyncio.Lock()
        self._is_resetting = False
        self._next_renewal_s = 0.0
        self.record = _load(host.record_file)
        self.plan: Reservations | None = None  # This is None until hamaild has sent it.
        self.groups: tuple[GroupSpec, ...] = ()  # The groups that may run on this node.
        self.problems: dict[str, str] = {}  # The error of each disk that has failed its last review.

    @property
    def key(self) -> str:
        return self.plan.keys.get(self._host.node, "") if self.plan else ""

    def why_unregistered(self) -> str:
        """Return why this node lacks a key that it needs, or "". A disk that has failed later does not count."""
        if self.record.removed_from:
            return f"another node has removed its key from {self.record.removed_from}, so it must be rebooted"
        if self.plan is None:
            return ""
        for disk, planned_disk in self.plan.disks.items():
            # A foreign disk is used only by other groups' nodes. This node registers there only to fence them.
            if disk not in self.record.keys and not planned_disk.is_foreign:
                return f"it has no key on {disk} yet: {self.problems.get(disk, 'it is registering')}"
        return ""

    def note_locked_out(self, key: str) -> None:
        self.record.locked_out.add(key)
        self._save()

    async def review(self, *, renew: bool = False) -> None:
        """Bring the disks in line with the plan. With `renew`, also test the registration of each path."""
        async with self._reviewing:
            plan = self.plan
            renew = renew and time.monotonic() >= self._next_renewal_s
            if plan is not None and not plan.problem and not self.record.removed_from:
                self._follow_renamed_disks(plan)
                errors = await asyncio.gather(*(self._review_disk(plan, disk, renew=renew) for disk in plan.disks))
                self.problems = {disk: why for disk, why in zip(plan.disks, errors, strict=True) if why}
                if renew and not self.problems:
                    self._next_renewal_s = time.monotonic() + RENEWAL_PAUSE_S
                # These disks have this node's key, but are no longer in the plan.
                for disk in self.record.keys.keys() - plan.disks.keys():
                    await self._give_up(plan, disk)
            if self.record.removed_from and not self._is_resetting:
                self._is_resetting = True
                self._host.reset(f"another node has removed this node's key from {self.record.removed_from}")

    def _follow_renamed_disks(self, plan: Reservations) -> None:
        """Carry the recorded key over to a disk's new name, if the plan now names the same disk differently."""
        for old_name in self.record.keys.keys() - plan.disks.keys():
            names = disk_layout.base_devices(old_name)
            for disk in plan.disks.keys() - self.record.keys.keys():
                if names and names == disk_layout.base_devices(disk):
                    self._remember(disk, self.record.keys[old_name])

    async def _review_disk(self, plan: Reservations, disk: str, *, renew: bool) -> str:
        try:
            await self._keep_key(plan, disk, renew=renew)
        except (FenceError, OSError) as error:
            if self.problems.get(disk) != str(error):
                log.warning("%s", error)
            return str(error)
        return ""

    async def _keep_key(self, plan: Reservations, disk: str, *, renew: bool) -> None:
        """Register or renew this node's key on one disk as needed, and reserve the disk once that is allowed."""
        key = plan.keys[self._host.node]
        state = await self._read_and_note_fences(plan, disk)
        recorded_key = self.record.keys.get(disk, "")
        # The disk may have this node's key although the record lacks it. That key may be left from before a reboot,
        # and then has to be registered again. It is taken as valid only if a file system of the disk is mounted here.
        if not recorded_key and key in state.keys and self._groups_mounted_from(disk):
            self._remember(disk, key)
            recorded_key = key
        # `recorded_key` differs from `key` if the plan has changed this node's key. The disk may have either.
        is_registered = bool(recorded_key) and not state.keys.isdisjoint((recorded_key, key))
        if not is_registered:
            self._require_not_locked_out(plan, disk, state)
            state = await self._register(plan, disk, state)
        elif renew or recorded_key != key:
            await self._renew(disk, recorded_key, key)
            state = await self._read(disk)
        if not state.reservation and self._may_reserve(plan, disk, state):
            await self._scsi.reserve(disk, key, TimeBudget(STEP_TIMEOUT_MS))
            log.info("reserved %s for the nodes that have a key", disk)

    async def _read_and_note_fences(self, plan: Reservations, disk: str) -> DiskState:
        """Read a disk, and record which other nodes are locked out of it.

        Every node records that, because the node that takes over may not be the one that has fenced.
        """
        before = set(self.record.locked_out)  # A fence may add a key that the disk still had when it was read.
        state = await self._read(disk)
        other_keys = {plan.keys[node] for node in plan.disks[disk].nodes if node != self._host.node}
        registered_again = before & other_keys & state.keys
        locked_out = (self.record.locked_out - registered_again) | (other_keys & state.locked_out(plan.keys.values()))
        if locked_out != self.record.locked_out:
            self.record.locked_out = locked_out
            self._save()
        return state

    def _require_not_locked_out(self, plan: Reservations, disk: str, state: DiskState) -> None:
        """Raise DiskError unless this node, which has no key on the disk, may register."""
        mounted = self._groups_mounted_from(disk)
        if plan.disks[disk].is_foreign and not mounted:
            return  # Its users reserve it without waiting for this node, so a missing key shows no fence.
        was_registered = disk in self.record.keys
        if was_registered and plan.keys[self._host.node] in state.locked_out(plan.keys.values()):
            self.record.removed_from = disk
            self._save()
        if state.reservation:
            is_locked_out = was_registered or bool(mounted)
        else:
            is_locked_out = not all(map(self._host.is_up, mounted))
        if is_locked_out:
            raise DiskError(f"the key of {self._host.node} is missing on {disk}, so reboot {self._host.node}")

    async def _register(self, plan: Reservations, disk: str, state: DiskState) -> DiskState:
        key = plan.keys[self._host.node]
        errors = []
        # The agent also reserves a disk that has no reservation, which would lock out a node that lacks its key.
        if state.reservation and (why := await self._run_agent_on(plan, disk)):
            errors.append(why)
        # The agents skip a disk that has the key already, even if the key belongs to an earlier connection.
        for path in disk_layout.paths_to(disk):
            try:
                await self._scsi.register(path, key, TimeBudget(STEP_TIMEOUT_MS))
            except DiskError as error:
                errors.append(error.reason)
        state = await self._read(disk)
        if key not in state.keys:
            raise DiskError("; ".join(errors) or f"{disk} has not kept the key of {self._host.node}")
        self._remember(disk, key)
        self._next_renewal_s = 0.0
        log.info("registered the key %s on %s", key, disk)
        for why in errors:
            log.warning("%s", why)
        return state

    async def _run_agent_on(self, plan: Reservations, disk: str) -> str:
        """Register through the disk's fence agent. Return why that has failed, or ""."""
        node = self._host.node
        key = plan.keys[node]
        planned_disk = plan.disks[disk]
        parameters = planned_disk.parameters | {"devices": disk, "key": key}
        if agent_basename(planned_disk.agent) == "fence_scsi":
            parameters["aptpl"] = "1"
        if refused := self._host.policy.refuse_fence(planned_disk.agent, parameters, {node: key}, {}):
            return refused
        device = DeviceSettings(name=planned_disk.device, agent=planned_disk.agent, parameters=parameters, secrets={})
        try:
            ended = await self._agents.call("on", device, node, key, TimeBudget(AGENT_TIMEOUT_MS))
        except FenceError as error:
            return error.reason
        return "" if ended.exit_code == 0 else f"on {describe_result(device, ended)}"

    async def _renew(self, disk: str, old_key: str, key: str) -> None:
        """Register each path to a disk again, with `key` in place of `old_key`.

        This also switches APTPL on again, which any registration without it has switched off for all nodes.
        """
        paths = disk_layout.paths_to(disk)
        results = [await self._renew_path(path, old_key, key) for path in paths]
        if old_key != key and old_key not in (await self._read(disk)).keys:
            self._remember(disk, key)
        for error in filter(None, results):
            # A path that is down is left to multipath. But if no path accepts the command, no fence would work.
            if error.code in (ILLEGAL_REQUEST, CONFLICT) or all(results):
                raise error

    async def _renew_path(self, path: str, old_key: str, key: str) -> DiskError | None:
        for registered in dict.fromkeys((old_key, key)):
            try:
                await self._scsi.renew(path, registered, key, TimeBudget(STEP_TIMEOUT_MS))
            except DiskError as error:
                if error.code != CONFLICT:
                    return error
            else:
                return None
        node = self._host.node
        return DiskError(f"{node} cannot write through {path}, which has no key, so reboot {node}", CONFLICT)

    def _may_reserve(self, plan: Reservations, disk: str, state: DiskState) -> bool:
        """True if this node may reserve the disk, which normally needs all nodes' keys on it and no maintenance.

        If keys are missing, only the node that has the disk mounted goes ahead, and only if those nodes were fenced. It
        does so even in maintenance, which is when the storage is most likely to be restarted.
        """
        if missing := {plan.keys[node] for node in plan.disks[disk].nodes} - state.keys:
            return missing <= self.record.locked_out and bool(self._groups_mounted_from(disk))
        return not self._host.is_in_maintenance()

    async def _give_up(self, plan: Reservations, disk: str) -> None:
        """Free a disk that no section names any more. Otherwise it could refuse the writes of the next boot."""
        names = disk_layout.base_devices(disk)
        is_renamed = any(names & disk_layout.base_devices(other) for other in plan.disks)
        is_left_to_others = bool(plan.keys) and self._host.node not in plan.keys
        if names and not is_renamed and not is_left_to_others:
            try:
                await self._scsi.clear(disk, self.record.keys[disk], TimeBudget(STEP_TIMEOUT_MS))
            except DiskError as error:
                if error.code != CONFLICT:  # After a conflict, another node has freed the disk already.
                    log.warning("%s", error)
                    return
        del self.record.keys[disk]
        self._save()

    async def _read(self, disk: str) -> DiskState:
        return await self._scsi.read(disk, TimeBudget(STEP_TIMEOUT_MS))

    def _groups_mounted_from(self, disk: str) -> set[str]:
        return disk_layout.groups_mounted_from(disk, self.groups)

    def _remember(self, disk: str, key: str) -> None:
        self.record.keys[disk] = key
        self._save()

    def _save(self) -> None:
        try:
            _KEY.write(self._host.record_file, self.record)
        except OSError as error:
            log.critical("%s cannot be written: %s", self._host.record_file, error)


def _load(file: Path) -> KeyRecord:
    """Read the record, or return an empty one if the file is missing or damaged.

    Without the record, a node still does not register on a reserved disk that it has mounted.
    """
    return _KEY.read(file, lambda why: log.critical("the record of the key cannot be read: %s", why)) or KeyRecord()

"""`hamailctl storage reclaim` makes a storage that was restored, or that another cluster has used, belong to this one.

The claim is the file on the storage that records its last mount. There are three cases:

- The storage was mounted by hand. Its claim is removed.
- The claim has stopped a start on this node. It is overruled, and the start is tried again.
- The group runs here. The claim is replaced, and the next IMAP UIDs are raised while Dovecot is stopped.

A single server's disk has no claim, so only the UIDs are raised, as after a return to a snapshot of the machine.
"""

import os
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from hamail.admin.mail_store.store import describe_store
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.admin.setup.migration import service_control
from hamail.admin.storage import alerts
from hamail.admin.storage.pause import ServicePause
from hamail.api.client import ControlError
from hamail.core.model.api_requests import ClearRequest
from hamail.core.model.group_parts import GroupParts, has_own_agent
from hamail.core.model.resource_reports import CAUSE_STORAGE_CLAIM, CAUSE_STORAGE_RESTORED
from hamail.core.model.state import ClusterState, Phase
from hamail.core.model.status import Status
from hamail.core.state.placement_vetoes import maintenance_reason
from hamail.services.dovecot import uid_raise
from hamail.services.dovecot import units as dovecot_units
from hamail.services.storage_safety import claim_file, double_mount_detection, restore_detection
from hamail.services.storage_safety.claim_file import Claim
from hamail.system.errors import SetupError
from hamail.system.text.shell import shell_words


@dataclass(frozen=True, kw_only=True)
class Volume:
    """A file system of a group, as this node sees it."""

    group: str
    mount: str
    is_in_use_here: bool
    is_plain: bool
    blocking_claim: Claim | None  # The claim that has stopped a start on this node.


class ReclaimStorage(Procedure[tuple[str, ...]]):
    """The procedure of `hamailctl storage reclaim`.

    Its result is the mount points. `directory` is an absolute path, or empty for all that need it.
    """

    name = "storage reclaim"
    detached = True

    def __init__(self, context: Context, directory: str) -> None:
        super().__init__(context)
        self._directory = directory
        self._mounts: list[str] = []
        self._pauses: dict[str, ServicePause] = {}
        self._unclaimed: list[str] = []  # For each file system here that has no claim, the reason.

    @property
    def command(self) -> str:
        return f"{super().command} {shell_words(self._directory)}" if self._directory else super().command

    def check(self) -> Plan:
        directory = self._directory
        # hamail knows of no claim of its own for this mount, so the storage was mounted by hand.
        is_unclaimed = directory and os.path.ismount(directory) and double_mount_detection.our_claim(directory) is None
        if is_unclaimed and not self._is_plain_disk(directory):
            self._mounts = [directory]
            return Plan(
                steps=[Step("Removing the claim", self._remove_claim)],
                actions=[f"remove the claim from {directory}"],
                question=f"Remove the claim from {directory}? No other machine may be using this storage.",
            )
        return self._plan_in_cluster()

    def _is_plain_disk(self, directory: str) -> bool:
        try:
            groups = self.cluster.state().spec.groups.values()
        except ControlError:
            return directory == "/"
        disks = (disk for group in groups for disk in GroupParts(group).file_systems)
        return any(disk.is_plain and disk.directory == directory for disk in disks)

    def _remove_claim(self) -> None:
        # Mark the storage as restored, which makes the next start raise the IMAP UIDs. This must precede the removal of
        # the claim, or a start in between would leave the UIDs as they are.
        restore_detection.flag_restored_on_storage(self._directory)
        if not restore_detection.needs_uid_raise(self._directory):
            raise SetupError(f"{self._directory} cannot be written", "Is it full, or mounted read-only?")
        (Path(self._directory) / claim_file.CLAIM_FILE).unlink(missing_ok=True)

    def _plan_in_cluster(self) -> Plan:
        status = self.cluster.status()
        state = self.cluster.state()
        volumes = self._volumes(status, state)
        blocked = [volume for volume in volumes if volume.blocking_claim]
        in_use = [volume for volume in volumes if volume.is_in_use_here and not volume.blocking_claim]
        for volume in in_use:
            dovecots = [server.resource.name for server in GroupParts(state.spec.groups[volume.group]).dovecot]
            self._pauses[volume.group] = ServicePause(self, state, volume.group, dovecots)
        # A pause that is open already was left by an interrupted run, whose repair must be finished.
        faulty = [volume for volume in in_use if _is_faulty(volume.mount) or self._pauses[volume.group].is_open]
        # A restore can go unnoticed. So if nothing is known to be wrong, all storage here is repaired.
        is_problem_known = bool(faulty or blocked)
        to_repair = faulty if is_problem_known else in_use
        if not to_repair and not blocked and self._unclaimed:
            hint = "If an alert asks for higher IMAP UIDs, restart Dovecot: hamailctl restart GROUP RESOURCE"
            raise SetupError(self._unclaimed[0], hint)
        if not to_repair and not blocked:
            what = f"{self._directory} is not" if self._directory else "no storage is"
            hint = "Run it on the active node. If you have mounted the storage, name its directory"
            raise SetupError(f"{what} in use here, and no claim has stopped a start", hint)
        self._mounts = [volume.mount for volume in (*blocked, *to_repair)]
        steps = []
        actions = []
        if blocked:
            steps.append(Step("Overruling the claim", partial(self._overrule, blocked, has_majority=status.quorum)))
            actions += [f"overrule the claim on {volume.mount}" for volume in blocked]
        for volume in to_repair:
            steps += self._repair_steps(volume, is_in_maintenance=bool(maintenance_reason(state, volume.group)))
            whole = f"replace the claim on {volume.mount}, and raise the next IMAP UIDs"
            actions.append(f"raise the next IMAP UIDs of the mail on {volume.mount}" if volume.is_plain else whole)
            actions += self._pauses[volume.group].check()
        risk = "If another machine still uses it, its data is DESTROYED." if blocked else "Dovecot restarts."
        return Plan(
            steps=steps,
            actions=actions,
            warnings=[_describe(volume.mount, volume.blocking_claim) for volume in blocked if volume.blocking_claim],
            question=f"Reclaim {', '.join(self._mounts)}? {risk}",
        )

    def _volumes(self, status: Status, state: ClusterState) -> list[Volume]:
        volumes = []
        for name, spec in state.spec.groups.items():
            group = state.group(name)
            is_here = group.phase is Phase.ACTIVE and group.owner == status.node
            # While another node serves the group, its claim is the valid one, and must never be overruled.
            may_be_blocked = is_here or not status.quorum or group.phase in (Phase.IDLE, Phase.STARTING)
            for disk in GroupParts(spec).file_systems:
                mount = disk.directory
                if self._directory not in ("", mount):
                    continue
                if has_own_agent(disk.resource):
                    claim = _blocking_claim(mount) if may_be_blocked else None
                    volumes.append(
                        Volume(
                            group=name,
                            mount=mount,
                            is_in_use_here=is_here,
                            is_plain=disk.is_plain,
                            blocking_claim=claim,
                        )
                    )
                elif is_here:
                    self._unclaimed.append(f"{disk.resource.agent} mounts {mount}, and keeps no claim on it")
        return volumes

    def _overrule(self, blocked: list[Volume], *, has_majority: bool) -> None:
        for volume in blocked:
            if restore_detection.last_refused_claim(volume.mount):
                restore_detection.overrule_refused_claim(volume.mount)
        if not has_majority:
            return  # The cluster accepts no command now.
        for group in sorted({volume.group for volume in blocked}):
            self.cluster.send_order(ClearRequest(group=group, reason=self.command))
            self.console.say(f"hamail tries to start {group} again. To follow it: hamailctl status --watch")

    def _repair_steps(self, volume: Volume, *, is_in_maintenance: bool) -> list[Step]:
        pause = self._pauses[volume.group]
        first = Step(f"Replacing the claim on {volume.mount}", partial(self._replace_claim, volume.mount))
        if volume.is_plain:
            first = Step(f"Finding the mail on {volume.mount}", partial(self._mark_plain_disk, volume))
        steps = [
            first,
            Step("Stopping Dovecot", pause.begin, no_return=True),
            Step("Raising the next IMAP UIDs", partial(self._raise_uids, volume)),
            Step("Starting Dovecot", pause.end),
            Step("Checking the next IMAP UIDs", partial(_require_raised, volume.mount), changes=False),
        ]
        if not is_in_maintenance:
            causes = (CAUSE_STORAGE_CLAIM, CAUSE_STORAGE_RESTORED)
            wait = partial(alerts.wait_until_cleared, self.cluster, volume.group, causes)
            steps.append(Step("Waiting for the alert to clear", wait, changes=False))
        return steps

    def _replace_claim(self, mount: str) -> None:
        restore_detection.record_lost_writes(mount)
        if restore_detection.check_and_repair_claim(mount) == CAUSE_STORAGE_CLAIM:
            (Path(mount) / claim_file.CLAIM_FILE).unlink()
            restore_detection.check_and_repair_claim(mount)

    def _mark_plain_disk(self, volume: Volume) -> None:
        describe_store(self.cluster.state(), volume.group).record_places()
        restore_detection.record_lost_writes(volume.mount)

    def _raise_uids(self, volume: Volume) -> None:
        is_stopped = self._pauses[volume.group].is_by_executor
        if not is_stopped and dovecot_units.SERVICE in service_control.running_mail_units(self.machine):
            raise SetupError("the IMAP UIDs cannot be raised while Dovecot runs", "Stop Dovecot first")
        _, errors = uid_raise.raise_uids(volume.mount, self.console.progress)
        if errors:
            self.console.warn(f"{len(errors)} mailboxes could not be changed, such as {errors[0]}")

    def undo(self) -> bool:
        """Start Dovecot again, and return False, because the claim stays as it is now."""
        for pause in self._pauses.values():
            pause.end()
        return False

    def result(self) -> tuple[str, ...]:
        return tuple(self._mounts)


def _blocking_claim(mount: str) -> Claim | None:
    """Return the claim that has stopped a start on this node, or None.

    An overruled claim counts until the next mount, because an interrupted run may not have asked for that yet.
    """
    return restore_detection.last_refused_claim(mount) or restore_detection.overruled_claim(mount)


def _is_faulty(mount: str) -> bool:
    return restore_detection.needs_uid_raise(mount) or restore_detection.has_foreign_claim(mount)


def _require_raised(mount: str) -> None:
    if restore_detection.needs_uid_raise(mount):
        raise SetupError(f"not all IMAP UIDs on {mount} have been raised")


def _describe(mount: str, claim: Claim) -> str:
    return f"{mount} was claimed by {claim.node} of cluster {claim.cluster} under epoch {claim.epoch}."

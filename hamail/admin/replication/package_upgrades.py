"""Keeps mail running while apt upgrades a replicated database, whose package stops the server (ADR 91).

    before PACKAGE...   apt's hook runs this before any package changes. It switches the database's group over, and
                        suspends this node's copy. Exit with 3 if apt must not go on.
    resume              hamail-resume.service runs this. It resumes those copies when the package manager has ended.

The cluster's log moves no group to a suspended copy, and does not suspend a copy that a group needs. So two servers
that upgrade at the same time take turns.
"""

import sys
import time
from collections.abc import Collection
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from hamail.admin.local_databases import database_from_resource
from hamail.admin.replication.copy_commands import copies_on
from hamail.api.client import ControlClient, ControlError
from hamail.core.model.api_requests import CopyRequest, SwitchoverRequest
from hamail.core.model.log_commands import CopyAction
from hamail.core.model.resource_reports import Role
from hamail.core.model.state import ClusterState, CopyRecord, Phase
from hamail.core.model.status import GroupView, Status
from hamail.core.state.placement_vetoes import maintenance_reason
from hamail.system import locks, work_records
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import HamailError
from hamail.system.packages.package_manager import is_package_manager_running
from hamail.system.systemd.systemctl import Systemctl
from hamail.system.text.shell import shell_words
from hamail.system.waiting import wait_until

RESUME_UNIT = "hamail-resume.service"
LOCK_WAIT_S = 600
SYSTEMCTL_TIMEOUT_S = 120
WAIT_S = 900  # This is long enough for the other server's upgrade, and for its reboot.
POLL_S = 1.0
EXIT_REFUSED = 3  # It differs from a Python crash (1), which must not stop apt.


@dataclass(frozen=True)
class LocalCopy:
    """This node's copy of a replicated database."""

    group: str
    resource: str
    node: str

    @property
    def note(self) -> Path:
        """The file that exists while the copy is suspended for an upgrade, and not by an administrator."""
        return work_records.FOLDER / f"{self.group}@{self.resource}@{self.node}.suspended"

    def record(self, state: ClusterState) -> CopyRecord | None:
        return state.group(self.group).copies.get(self.resource, {}).get(self.node)

    def request(self, what: CopyAction, reason: str) -> CopyRequest:
        return CopyRequest(what=what, group=self.group, node=self.node, resource=self.resource, reason=reason)


def _notes_locked() -> AbstractContextManager[int]:
    """Return the lock under which a copy and its note change together."""
    work_records.FOLDER.mkdir(mode=0o755, exist_ok=True)
    return locks.locked(work_records.FOLDER / "suspensions.lock", wait_s=LOCK_WAIT_S)


def _say(line: str) -> None:
    sys.stderr.write(f"hamail: {line}\n")


@dataclass
class Preparation:
    """Frees one database on this node, so that its package may stop it."""

    cluster: ControlClient
    copy: LocalCopy
    package: str
    _has_asked_for_move: bool = False
    _shown: set[str] = field(default_factory=set)

    @property
    def _reason(self) -> str:
        return f"upgrade of {self.package}"

    def run(self) -> None:
        """Return when the database is free. Raises HamailError if it does not get free in time."""
        if not wait_until(self._is_free_after_next_step, WAIT_S, POLL_S):
            raise self._refusal("the wait has taken too long")

    def _is_free_after_next_step(self) -> bool:
        try:
            obstacle = self.take_next_step()
        except ControlError as error:
            obstacle = "; ".join((error.reason, *error.reasons))
        if obstacle and not self._shown:
            _say(f"{self.package} stops a replicated database, so apt waits up to {WAIT_S // 60} minutes for hamail.")
            _say(f"Ctrl-C is safe. {self._way_out}")
        if obstacle and obstacle not in self._shown:
            self._shown.add(obstacle)
            _say(f"  {obstacle}")
        return not obstacle

    def take_next_step(self) -> str:
        """Return what the upgrade must still wait for, or "". Raises ControlError if that may pass, too."""
        state = self.cluster.state()
        status = self.cluster.status()
        group = next(view for view in status.groups if view.name == self.copy.group)
        if maintenance_reason(state, group.name) or state.node(self.copy.node).maintenance:
            _say(f"Maintenance is on, so nothing is moved. {self.package} may come back read-only until it ends.")
            return ""
        if group.held or (status.quorum and group.owner == self.copy.node):
            return self._move_away(group)
        stays_down = group.phase is Phase.IDLE and not any(node.eligible or node.soon for node in group.candidates)
        record = self.copy.record(state)
        if stays_down or not status.quorum or record is None:
            return ""  # No writes wait for this copy.
        if record.seed:
            return f"the copy on {self.copy.node} is being seeded"
        if record.current and group.phase is not Phase.ACTIVE:
            return f"{group.name} is moving"
        if not record.suspended:
            self._suspend()
        if record.current or self._is_running(status):
            return f"suspending the copy on {self.copy.node}"
        return ""

    def _move_away(self, group: GroupView) -> str:
        """Begin the switchover, unless one of its checks objects. Return what to wait for."""
        if group.phase is not Phase.ACTIVE or group.owner != self.copy.node:
            return f"{group.name} is moving"
        if self._has_asked_for_move:
            raise self._refusal(f"{group.name} is back on {self.copy.node} after its switchover")
        # The spare's own test takes some seconds, so it runs only when all other checks pass.
        for examine in (False, True):
            preflight = self.cluster.preflight("switchover", group.name, examine=examine)
            if objections := (*preflight.refusals, *preflight.warnings):
                return f"{group.name} cannot be moved now: {'; '.join(objections)}"
        self.cluster.send_order(SwitchoverRequest(group=group.name, reason=self._reason))
        self._has_asked_for_move = True
        return f"switching {group.name} over to {preflight.target}"

    def _suspend(self) -> None:
        """Suspend the copy. Its resumption is arranged first, so that it also follows a kill or a power cut."""
        copy = self.copy
        with _notes_locked():
            write_atomically(RealDisk(), copy.note, b"", mode=0o644)
            Systemctl.within(SYSTEMCTL_TIMEOUT_S).restart(RESUME_UNIT)
            self.cluster.send_order(copy.request("suspend", self._reason))

    def _is_running(self, status: Status) -> bool:
        """True if the copy is known to run. One that has failed or reports nothing may need apt for its repair."""
        views = copies_on(status, self.copy.group, self.copy.node, self.copy.resource)
        return any(view.role in (Role.PRIMARY, Role.COPY) for view in views)

    @property
    def _way_out(self) -> str:
        stop = shell_words("hamailctl", "stop", self.copy.group)
        start = shell_words("hamailctl", "start", self.copy.group)
        return f"To upgrade without a spare, run '{stop}' before apt, and '{start}' after it."

    def _refusal(self, why: str) -> HamailError:
        return HamailError(f"{self.package} cannot be upgraded now, because {why}", self._way_out)


def preparations(cluster: ControlClient, packages: Collection[str]) -> list[Preparation]:
    """Return a preparation for each replicated database on this node that belongs to one of these packages."""
    node = cluster.status().node
    return [
        Preparation(cluster, LocalCopy(group.name, resource.name, node), database.package)
        for group in cluster.state().spec.groups.values()
        for resource in group.resources
        if node in group.nodes and (database := database_from_resource(resource)) and database.package in packages
    ]


def before_upgrade(cluster: ControlClient, packages: Collection[str]) -> int:
    """Prepare this node for a change of these packages, and return the hook's exit code."""
    try:
        needed = preparations(cluster, packages)
    except ControlError:
        return 0  # Without hamaild, this node keeps no group, or hamail is told not to act.
    try:
        for preparation in needed:
            preparation.run()
    except HamailError as error:
        _say(f"{error.reason}. No package was changed.")
        if error.hint:
            _say(error.hint)
        return EXIT_REFUSED
    return 0


def _suspended_for_upgrade() -> list[LocalCopy]:
    return [LocalCopy(*note.stem.split("@")) for note in sorted(work_records.FOLDER.glob("*.suspended"))]


def resume_if_upgraded(cluster: ControlClient) -> None:
    """Resume the copies that were suspended for an upgrade, unless that still goes on. Raises ControlError."""
    with _notes_locked():
        # Without a majority, this node's state may be too old to show the suspension.
        if is_package_manager_running() or not cluster.status().quorum:
            return
        for copy in _suspended_for_upgrade():
            record = copy.record(cluster.state())
            if record is not None and record.suspended:
                cluster.send_order(copy.request("resume", "the upgrade has ended"))
            copy.note.unlink()


def resume_after_upgrade(cluster: ControlClient) -> None:
    while _suspended_for_upgrade():
        time.sleep(POLL_S)
        with suppress(ControlError):  # The alert copy-suspended lasts until this succeeds.
            resume_if_upgraded(cluster)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["before", *changing]:
            try:
                sys.exit(before_upgrade(ControlClient(), changing))
            except KeyboardInterrupt:
                sys.exit(EXIT_REFUSED)
        case ["resume"]:
            resume_after_upgrade(ControlClient())
        case _:
            sys.exit("hamail: only apt and systemd run this program")

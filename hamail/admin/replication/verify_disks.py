"""`hamailctl copies verify` lets DRBD compare the mirrored disks block by block.

DRBD does the work in the kernel, and hamail's agent for DRBD deals with the differences that it finds (ADR 45).
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from msgspec import Struct

from hamail.admin.procedure.exit_codes import CommandFailed, ExitCode
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.core.model.cluster_spec import ResourceSpec
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.state import Phase
from hamail.core.model.status import GroupView
from hamail.ocf.codes import Failure
from hamail.services.drbd import settings
from hamail.services.drbd import state as drbd_state
from hamail.services.drbd.state import DrbdState
from hamail.system.errors import SetupError
from hamail.system.text.shell import shell_words
from hamail.system.waiting import wait_until

POLL_S = 0.5
READ_COUNTER_MODULUS = 1 << 41  # DRBD 8.4's read counter wraps at this many bytes (2**32 sectors).


class MirroredDisk(Struct, frozen=True, kw_only=True):
    """A DRBD resource of a group, and the spare whose copy is compared."""

    group: str
    name: str
    drbd_resource: str
    spare: str


class Comparison(Struct, frozen=True, kw_only=True):
    disk: MirroredDisk
    result: str  # "equal", "repaired", "interrupted", or "started" if the command does not wait.
    differing_bytes: int = 0


class VerifyProgress:
    """The progress of DRBD's comparison of one disk.

    DRBD 8.4 reports neither the progress of a comparison nor its completion. Both follow from the bytes read.
    """

    def __init__(self, before: DrbdState) -> None:
        self._size = before.size
        self._last = before  # DRBD's state at the last update.
        self._bytes_read = 0
        self.differing_bytes = 0

    def update(self, state: DrbdState) -> None:
        if state.in_sync:
            # Add what was read since the last update. The modulus corrects for a counter that has wrapped.
            self._bytes_read += (state.bytes_read - self._last.bytes_read) % READ_COUNTER_MODULUS
            self.differing_bytes = max(self.differing_bytes, state.out_of_sync or 0)
        self._last = state

    @property
    def percent(self) -> int:
        return min(99, self._bytes_read * 100 // max(1, self._size))

    @property
    def result(self) -> str:
        if not self._last.in_sync or self._bytes_read < self._size:
            return "interrupted"
        return "repaired" if self.differing_bytes else "equal"


class VerifyDisks(Procedure[list[Comparison]]):
    """The procedure of `hamailctl copies verify`. With `group` empty, it compares the disks of all groups.

    With `if_active`, a group that is not active on this node is skipped instead of refused.
    """

    name = "copies verify"

    def __init__(self, context: Context, group: str, *, if_active: bool, wait: bool) -> None:
        super().__init__(context)
        self._group = group
        self._if_active = if_active
        self._wait = wait
        self._comparisons: list[Comparison] = []
        self.disks: list[MirroredDisk] = []

    @property
    def command(self) -> str:
        return f"{super().command} {shell_words(self._group)}" if self._group else super().command

    @property
    def lock_name(self) -> str:
        return ""  # A comparison may take hours, and is no obstacle to other work.

    def check(self) -> Plan:
        status = self.cluster.status()
        groups = self.cluster.state().spec.groups
        if self._group and self._group not in groups:
            raise SetupError(f"there is no group {self._group}", "See: hamailctl status")
        for view in status.groups:
            if self._group in ("", view.name):
                for mirror in GroupParts(groups[view.name]).mirrors:
                    self.disks += self._copies_to_compare(view, mirror, status.node)
        if not self.disks and not self._if_active:
            raise SetupError(f"{self._group or 'this cluster'} has no disk that DRBD mirrors to another node")
        return Plan(
            steps=[Step(f"Comparing {disk.name}", partial(self._compare, disk)) for disk in self.disks],
            actions=[f"compare {disk.name} of {disk.group} with its copy on {disk.spare}" for disk in self.disks],
        )

    def _copies_to_compare(self, view: GroupView, mirror: ResourceSpec, me: str) -> list[MirroredDisk]:
        if view.phase is not Phase.ACTIVE or view.owner != me:
            if self._if_active:
                return []
            hint = f"Run it on {view.owner}" if view.phase is Phase.ACTIVE else "See: hamailctl status"
            raise SetupError(f"{view.name} is not active on this node", hint)
        disks = []
        for copy in view.copies:
            if copy.resource != mirror.name or copy.node == me:
                continue
            if not copy.current or copy.link != "in-step":
                reason = (
                    f"the copy of {mirror.name} on {copy.node} is not connected and in sync, so it cannot be compared"
                )
                raise SetupError(reason, "See: hamailctl copies")
            resource = mirror.parameters["resource"]
            disks.append(MirroredDisk(group=view.name, name=mirror.name, drbd_resource=resource, spare=copy.node))
        return disks

    def _compare(self, disk: MirroredDisk) -> None:
        with _errors_naming(disk):
            before = self._start(disk.drbd_resource)
            comparison = self._follow(disk, before) if self._wait else Comparison(disk=disk, result="started")
        self._comparisons.append(comparison)

    def _start(self, resource: str) -> DrbdState:
        """Start DRBD's comparison, and return its state from just before."""
        before = self._read_state(resource)
        if before.verifying:
            raise SetupError("DRBD is already comparing it")
        configuration = self.machine.run_checked("drbdsetup", "show", resource).strip()
        # The comparison needs a checksum algorithm. DRBD passes the setting on to the peer.
        if not settings.verify_algorithm(configuration, resource):
            connection = settings.connection_arguments(configuration, resource)
            option = f"--verify-alg={settings.VERIFY_ALGORITHM}"
            self.machine.run_checked("drbdsetup", "net-options", *connection, option)
        # Without --start=0, DRBD would resume an interrupted comparison instead of starting at the first sector.
        self.machine.run_checked("drbdadm", "--", "--start=0", "verify", resource)
        return before

    def _follow(self, disk: MirroredDisk, before: DrbdState) -> Comparison:
        progress = VerifyProgress(before)
        self.console.say("DRBD continues if you press Ctrl-C.", "dim")

        def has_ended() -> bool:
            state = self._read_state(disk.drbd_resource)
            progress.update(state)
            self.console.progress(f"Comparing {disk.name}: about {progress.percent}% done")
            return not state.verifying

        wait_until(has_ended, math.inf, POLL_S)
        return Comparison(disk=disk, result=progress.result, differing_bytes=progress.differing_bytes)

    def _read_state(self, resource: str) -> DrbdState:
        report = self.machine.run_checked("drbdsetup", "events2", "--now", "--statistics", resource)
        return drbd_state.parse(report.strip())

    def result(self) -> list[Comparison]:
        return self._comparisons


@contextmanager
def _errors_naming(disk: MirroredDisk) -> Iterator[None]:
    try:
        yield
    except (Failure, SetupError) as error:
        reason = f"{disk.name} of {disk.group} cannot be verified: {error.reason}"
        raise CommandFailed(ExitCode.FAILED, reason) from None

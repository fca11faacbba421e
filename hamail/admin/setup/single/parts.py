"""What hamail adds to a single server: its units, and its records on the plain disks."""

import os
from collections.abc import Iterable
from pathlib import Path

from hamail.admin import node_provisioning, own_units
from hamail.admin.setup.ca_node import ISSUER_SOCKET
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.status import Status
from hamail.monitoring.unfinished_work import require_no_work_on
from hamail.services.backup import snapshot_folder
from hamail.services.base.file_transaction import remove, write_config
from hamail.services.base.setup_host import Machine
from hamail.services.filesystem.tidying import SET_ASIDE
from hamail.services.job import units as job_units
from hamail.services.storage_safety.claim_file import CLAIM_FILE
from hamail.system import private_folders
from hamail.system.errors import SetupError
from hamail.system.waiting import wait_until

UNITS = (ISSUER_SOCKET, node_provisioning.RENEWAL_TIMER, *node_provisioning.hamail_units(witness=False))
ISSUER_DROP_IN = f"/etc/systemd/system/{ISSUER_SOCKET}.d/single.conf"
ONLY_LOOPBACK = """\
# Only this server itself renews a certificate here. Written by `hamailctl init --single`.
[Socket]
ListenStream=
ListenStream=127.0.0.1:7462
"""
JOBS_END_S = 10.0


def start_hamail(machine: Machine) -> None:
    """Start hamail now and at every boot. It opens no port to the network."""
    write_config(machine.path(ISSUER_DROP_IN), ONLY_LOOPBACK)
    machine.systemd.reload_unit_files()
    node_provisioning.start_units(machine, UNITS)
    node_provisioning.flush(machine.path("/etc"))


def stop_hamail(machine: Machine, disks: Iterable[Path]) -> None:
    """Stop hamail and its jobs permanently, and free the space of the backups' snapshots. Mail keeps running."""
    own_units.disable_all(machine, watchdog="")
    drop_in = machine.path(ISSUER_DROP_IN)
    remove(drop_in)
    if drop_in.parent.is_dir() and not any(drop_in.parent.iterdir()):
        drop_in.parent.rmdir()
    machine.systemd.reload_unit_files()
    machine.systemd.stop(job_units.slice_name())
    if not wait_until(lambda: not job_units.kill(), JOBS_END_S):
        raise SetupError("a backup or another job of hamail does not end")
    for disk in disks:
        snapshot_folder.discard(disk)


def require_nothing_unfinished(status: Status) -> None:
    """Refuse to end hamail's work while the mail is half restored, or while the far server has mail of its own."""
    require_no_work_on(status, [group.name for group in status.groups])
    require_no_far_takeover(status)


def require_no_far_takeover(status: Status) -> None:
    for job in status.jobs:
        if job.far and job.far.mode.has_taken_over:
            hint = "Bring it home with hamailctl far merge, or give it up with hamailctl far remove"
            raise SetupError(f"the far copy {job.far.server} has taken over, and has mail that is not here", hint)


def plain_disks(machine: Machine, spec: ClusterSpec) -> list[Path]:
    """Return the mount points of the plain disks. The first one has the records."""
    disks = (disk for group in spec.groups.values() for disk in GroupParts(group).file_systems if disk.is_plain)
    return sorted(machine.path(disk.directory) for disk in disks)


def records_in(disk: Path) -> list[Path]:
    """Return hamail's own files and folders in a mount point, except those that may hold the last copy of a mail."""
    own = (path for path in disk.glob(".hamail-*") if path.lstat().st_uid == os.geteuid())
    return sorted(path for path in own if path.name not in (CLAIM_FILE, *SET_ASIDE) or _holds_no_file(path))


def delete_records(disks: Iterable[Path]) -> None:
    """Delete hamail's records, and give each mount point back to the user from whom it was taken for their sake."""
    for disk in filter(Path.is_dir, disks):
        for record in records_in(disk):
            remove(record)
            if os.path.lexists(record):  # `remove` ignores the errors within a folder.
                raise SetupError(f"{record} could not be deleted")
        private_folders.give_back(disk)


def _holds_no_file(path: Path) -> bool:
    return path.is_dir() and not any(files for _, _, files in os.walk(path))


def describe_kept_mail(machine: Machine, disks: Iterable[Path]) -> list[str]:
    """Name the folders with mail that restores have set aside, which `records_in` leaves out."""
    kept = [disk / name for disk in disks for name in SET_ASIDE if (disk / name).is_dir()]
    return [
        f"Mail that a restore has set aside stays in {machine.name(folder)}. Delete it when you no longer need it."
        for folder in kept
        if not _holds_no_file(folder)
    ]

"""The agent hamail:filesystem on a single server, whose mail lies on a disk that other things use too.

It never mounts or unmounts that disk, and never ends a process. No action fails either, because a restart could not
help: each fault is only reported.
"""

from dataclasses import replace
from pathlib import Path

from hamail.ocf import measurements
from hamail.ocf.agent import Call
from hamail.ocf.codes import Code, Failure, Outage
from hamail.ocf.saved_state import delete_note, read_note, write_note
from hamail.ocf.trouble import Trouble
from hamail.services.far import ports as far_ports
from hamail.services.filesystem import storage_check, tidying
from hamail.services.mail import loss_report
from hamail.system.mounts import Disks, Mount, mount_of


def start(call: Call) -> None:
    write_note(_note_name(call))
    far_ports.before_services(call, call.text("directory"))


def stop(call: Call) -> None:
    delete_note(_note_name(call))
    storage_check.forget_mount(call.text("directory"))


def monitor(call: Call) -> Code | None:
    """Test the disk with a synced write, and report its free space and the notes of lost mail."""
    if call.probe:
        return None if read_note(_note_name(call)) else Code.NOT_RUNNING
    directory = call.text("directory")
    try:
        # On btrfs, the directory may be a subvolume that is no mount point.
        mount = replace(_writable_mount(directory), point=directory)
        space = storage_check.probe(mount, "", call.limit_s("probe_timeout"), call.number("stall_timeout")).space
    except Trouble:
        raise
    except Failure as failure:
        raise Trouble("storage-errors", failure.reason, Outage.MAILBOX) from None
    measurements.write_readings(call, "space", measurements.space_readings("storage", space, directory))
    loss_report.report(call, directory)
    tidying.launch_if_due(call, directory, space)
    tidying.remove_spool_locks_if_due(call, directory)
    storage_check.raise_if_full(mount, space, "enlarge the disk")
    return None


def validate(call: Call) -> None:
    _writable_mount(call.text("directory"))


def _writable_mount(directory: str) -> Mount:
    mount = mount_of(directory)
    if mount is None or Disks().top_of(Path(directory)) != Path(directory):
        raise Failure(Code.ARGUMENTS, f"no file system is mounted at {directory}")
    if not mount.writable:
        raise Failure(Code.GENERIC, f"{directory} is read-only, probably after disk errors: see the kernel log")
    return mount


def _note_name(call: Call) -> str:
    return f"plain-disk{call.text('directory')}"

"""How sg_persist, which reads and changes the reservations of SCSI disks, is called, and what its exit codes mean."""

from pathlib import Path

SG_PERSIST = Path("/usr/bin/sg_persist")
ILLEGAL_REQUEST = 5
UNIT_ATTENTION = 6
CONFLICT = 24
# A disk answers with a unit attention, and does nothing, once for each event that it has to report, such as a restart.
TRIES_MAX = 8


def arguments_for(disk: str, *options: str) -> tuple[str, ...]:
    """The disk is opened for reading, because udev probes it again whenever a writer closes it."""
    return ("--no-inquiry", "--readonly", *options, f"--device={disk}")

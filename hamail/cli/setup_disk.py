"""Which of a joining server's disks gets DRBD's copy."""

import click

from hamail.cli.app import App, Exit
from hamail.cli.prompts import until_good
from hamail.setup import reading
from hamail.setup.disks import Disk, disks
from hamail.setup.further import FurtherPlan
from hamail.setup.machine import Machine
from hamail.setup.mirrored import disk as own_disk
from hamail.setup.mirrored import drbd
from hamail.setup.mirrored.disk import OwnDisk
from hamail.setup.mirrored.drbd import Mirrored
from hamail.setup.problem import SetupError

CONSENT = "overwrite"
FLAG = "--overwrite-device"


def show_disks(app: App, listed: list[Disk]) -> None:
    app.say("Disks of this machine:" if listed else "No disk was found besides the system's own.")
    for number, disk in enumerate(listed, 1):
        app.say(f"  {number}  {disk.description}")
        app.say(f"     {disk.name}", "dim")


class DiskForCopy:
    """Changes nothing. Methods raise SetupError, OSError."""

    def __init__(
        self, app: App, machine: Machine, device: str, meta: str, *, asking: bool, overwrite: bool, flag: str = FLAG
    ) -> None:
        self._app, self._machine, self._device, self._meta = app, machine, device, meta
        self._asking, self._overwrite, self._flag = asking, overwrite, flag

    def choose(self, setup: FurtherPlan) -> Mirrored | None:
        if setup.mirror is None or setup.storage is None:
            if self._device or self._meta:
                raise SetupError(
                    "this machine needs no disk: the cluster has no DRBD for it, or its resource is already set up",
                    "Leave --device and --meta-device out",
                )
            return None
        if not setup.told.disk_bytes:
            raise SetupError(
                f"the DRBD resource {setup.mirror.parameters['resource']} was not made by init, so join cannot know "
                "its port and settings; nothing was changed",
                "Copy its resource file from the other server, run drbdadm create-md, and join without --device",
            )
        group = next(group for group in setup.spec.groups.values() if setup.mirror in group.resources)
        mirrored = Mirrored(
            disk=self._disk(setup.told.disk_bytes),
            resource=setup.mirror.parameters["resource"],
            device=setup.mirror.parameters["device"],
            nodes={name: setup.spec.nodes[name].address for name in group.nodes},
        )
        drbd.require_free(self._machine, mirrored)
        return mirrored

    def _disk(self, needed: int) -> OwnDisk:
        if self._device:
            return self._agreed(own_disk.for_further(self._machine, self._device, self._meta, needed))
        if not self._asking:
            why = "the cluster mirrors its mail with DRBD, so this server needs a disk; nothing was changed"
            self._app.end(Exit.USAGE, why, hint="Add --device PATH, with a name from /dev/disk/by-id")
        listed = disks(self._machine, own_disk.BY_PLACE)
        show_disks(self._app, listed)

        def read(text: str) -> OwnDisk:
            device = reading.device(text, listed, self._machine, own=True)
            return self._agreed(own_disk.for_further(self._machine, device, self._meta, needed))

        blank = [str(number) for number, disk in enumerate(listed, 1) if disk.blank]
        question = f"Disk for the copy of the mail ({'number or ' if listed else ''}path)"
        return until_good(self._app, question, blank[0] if len(blank) == 1 else "", read)

    def _agreed(self, disk: OwnDisk) -> OwnDisk:
        if not disk.erase or self._overwrite:
            return disk
        found = " and ".join(f"{device} has a signature of {what}" for device, what in disk.erase.items())
        question = f"{found}. To erase everything on it, type {CONSENT}"
        if self._asking and click.prompt(question, default="", show_default=False, err=True).strip() == CONSENT:
            return disk
        raise SetupError(
            f"{found}; nothing was changed", f"Is it the right disk? If nothing on it is needed, add {self._flag}"
        )

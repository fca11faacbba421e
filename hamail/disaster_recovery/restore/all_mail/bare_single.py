"""The parts of a restore on a bare machine that differ if the backup is a single server's.

The mail goes to its old paths, on whichever disks hold them here. The other services get their folders in place.
"""

import os
from pathlib import Path

from hamail.admin.mail_store.places import may_be_place
from hamail.disaster_recovery.backup import whole_backup
from hamail.disaster_recovery.backup.manifest import Manifest, SavedService
from hamail.disaster_recovery.restore.all_mail.journal import WORK, Journal
from hamail.disaster_recovery.restore.all_mail.old_machine import OldMachine
from hamail.services.base import companion_table
from hamail.services.base.setup_host import Machine
from hamail.services.companions import openldap
from hamail.services.dovecot import units as dovecot_units
from hamail.services.postfix import commands as postfix_commands
from hamail.system import safe_walk
from hamail.system.errors import HamailError, SetupError
from hamail.system.mounts import Disks

MAIL_UNITS = (dovecot_units.SERVICE, postfix_commands.UNIT)


def boot_units(manifest: Manifest) -> tuple[str, ...]:
    """Return the units that would start the mail. A stack has none, because its containers are created last."""
    return () if manifest.stack else MAIL_UNITS


def choose_disks(journal: Journal) -> None:
    """Enter the backup's places and their disks on this machine into the journal. Raises SetupError."""
    places = list(journal.manifest.storage)
    for place in places:
        if not may_be_place(place):
            raise SetupError(f"the backup names {place} as a mail folder, which cannot be one; nothing was changed")
        if os.path.realpath(place) != str(place):
            raise SetupError(f"{place} leads through a link on this machine; nothing was changed", "Remove that link")
    disks = Disks()
    journal.mounts = [str(mount) for mount in sorted(set(map(disks.top_of, places)))]
    journal.places = list(map(str, places))
    journal.is_plain = True
    if not journal.mounts:
        raise SetupError("the backup has no mail folders", "Choose another with --backup")


def require_no_mail(machine: Machine, journal: Journal) -> None:
    """Raise SetupError if this machine has somebody's mail, unless an earlier run has put it there and it is unused."""
    may_serve = any(
        machine.systemd.is_enabled(unit) or machine.systemd.is_active(unit) for unit in boot_units(journal.manifest)
    )
    if Path(journal.mounts[0], WORK).exists() and not may_serve:
        return
    for place in set(journal.places or ()) - set(journal.manifest.queues):
        if mail := safe_walk.survey(Path(place), queue=False).personal:
            hint = "Is it the right machine? If that mail is not needed, move it away first"
            raise SetupError(f"this machine has mail already, such as {mail}; nothing was changed", hint)


def install_services(machine: Machine, old: OldMachine, manifest: Manifest, replaced: Path) -> list[str]:
    """Give the filters and directories their saved data, and start them. Return what has failed.

    The data that they had is copied into the folder `replaced`.
    """
    problems = []
    for title, service in manifest.local_services.items():
        units = [f"{unit}.service" for unit in service.units]
        try:
            machine.systemd.stop(*units)
            for folder in service.places:
                old.install_folder(machine, Path(folder), replaced)
            if title == companion_table.OPENLDAP.title:
                _load_directories(service, manifest.dumps_folder(old.root))
            machine.systemd.start(*units)
        except (HamailError, OSError) as error:
            problems.append(f"The data of {title} is not restored: {error}")
    return problems


def _load_directories(service: SavedService, dumps_folder: Path) -> None:
    """Build OpenLDAP's databases from the dumps, because its files were saved while it was writing to them."""
    dumps = sorted(dumps_folder.glob(openldap.DUMPS))
    if len(dumps) != len(openldap.suffixes()):
        raise SetupError("the backup lacks a dump, so its files may be damaged")
    for folder in service.places:
        for file in Path(folder).rglob("*.mdb"):
            whole_backup.remove(file)
    for dump in dumps:
        openldap.load(dump.read_bytes())

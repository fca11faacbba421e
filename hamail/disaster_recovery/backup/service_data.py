"""Prepares the backup of a group's other services, such as OpenLDAP: lists their folders, and can pause them."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

from hamail.admin.mail_store.databases import write_script
from hamail.admin.mail_store.store import Progress, Store
from hamail.disaster_recovery.backup import contents
from hamail.disaster_recovery.backup.manifest import DUMPS, FOLDER, Manifest, SavedService
from hamail.services.base import companion_table
from hamail.services.companions import openldap, stored
from hamail.services.companions.discovery import Survey
from hamail.services.companions.model import companions_in, without_stand_ins_of_services
from hamail.services.mail.drops import NOBODY
from hamail.system import programs
from hamail.system.errors import HamailError
from hamail.system.host import Host
from hamail.system.systemd import systemctl, transient

HALT_S = 5  # The longest time for which a service is paused.


def describe(store: Store, manifest: Manifest, progress: Progress) -> None:
    """Add the services to the manifest, and dump OpenLDAP's directory.

    A failure is noted only as missing data, so it never keeps the mail from being restored.
    """
    companions = without_stand_ins_of_services(companions_in([store.group]))
    for companion in companions:
        # Units with the same folders are halted together.
        title = next(other.kind.title for other in companions if other.folders == companion.folders)
        service = manifest.services.setdefault(title, SavedService())
        service.units.append(companion.unit)
        for folder in companion.folders:
            if stored_folder := stored.find(store.mounts, folder):
                service.places[folder] = str(stored_folder.place)
            else:
                manifest.note_lacking(NOBODY, f"The data of {title} in {folder} is missing from the storage.")
    if store.is_plain and not store.is_stack:
        _describe_local_services(store, manifest)
    if companion_table.OPENLDAP.title in (*manifest.services, *manifest.local_services):
        try:
            for number, suffix in enumerate(openldap.suffixes(), 1):
                file = store.mounts[0] / FOLDER / DUMPS / openldap.DUMPS.replace("*", str(number))
                write_script([openldap.dump(suffix)], file, progress, may_borrow=True)
        except (HamailError, OSError) as error:
            manifest.note_lacking(NOBODY, f"OpenLDAP could not be dumped, so its files may be damaged: {error}")


def _describe_local_services(store: Store, manifest: Manifest) -> None:
    """Add the folders of the services that a single server's mail uses. They are saved as they are, without a pause."""
    try:
        companions = Survey(Host(), manifest.places or ()).companions()
    except (HamailError, OSError) as error:
        manifest.note_lacking(NOBODY, f"The data of the filters and other services cannot be listed: {error}")
        return
    for companion in companions:
        service = manifest.local_services.setdefault(companion.kind.title, SavedService(is_consistent=False))
        service.units.append(companion.unit)
        service.places.update({folder: folder for folder in companion.folders})
        contents.add_paths(store, companion.folders, companion.kind.title, manifest)


@contextmanager
def halted(units: Sequence[str]) -> Iterator[None]:
    """Halt the units' processes if possible. systemd lets them go on after HALT_S, even if this process dies."""
    services = [unit if unit.endswith(".scope") else f"{unit}.service" for unit in units]
    resume = systemctl.signal_command("CONT", *services)
    try:
        with suppress(HamailError):
            programs.output(*transient.timer(HALT_S, "100ms", resume))
            programs.output(*systemctl.signal_command("STOP", *services))
        yield
    finally:
        with suppress(HamailError):
            programs.output(*resume)

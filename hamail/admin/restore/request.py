"""What the administrator asks of a full restore, and what it reports."""

from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from hamail.admin.backup.manifest import Manifest
from hamail.admin.backup.repository import Backup
from hamail.system.errors import SetupError

CLIENTS_WARNING = "Mail programs drop mail that is newer than the backup. Users should first save it from there."
MBOX_WARNING = "The UIDs of mbox folders cannot be raised. Their users should clear their mail programs' caches."


class RestoreRequest(Struct, frozen=True, kw_only=True, omit_defaults=True):
    group: str = ""
    resource: str = ""  # The name of the repository.
    at_ms: int | None = None
    name: str = ""  # The name or ID of a backup.
    queue: bool = False
    overwrite: bool = False
    secret: Path | None = None
    without_mail: bool = False

    @property
    def names_a_backup(self) -> bool:
        return bool(self.name) or self.at_ms is not None

    def as_arguments(self) -> str:
        """Return the options as a text for `continuing`, or "" if none was given."""
        return "" if self == RestoreRequest(group=self.group) else msgspec.json.encode(self).decode()

    def continuing(self, arguments: str) -> "RestoreRequest":
        """Return the request of an interrupted restore, with the options that this request adds."""
        try:
            earlier = msgspec.json.decode(arguments, type=RestoreRequest)
        except msgspec.DecodeError:
            raise SetupError("it is not known which backup was chosen", "Name it with --backup") from None
        return replace(earlier, queue=self.queue or earlier.queue, overwrite=self.overwrite or earlier.overwrite)


class RestoreAllDocument(Struct, frozen=True, kw_only=True):
    result: str = "done"  # With --dry-run, this is "planned". With --cancel, it is "cancelled".
    backup: Backup | None  # None after --cancel, and in a dry run that cannot read the storage.
    databases: list[str] = []  # Those that were loaded.
    set_aside: list[str] = []  # The folders with the data that was replaced.
    discarded: bool = False  # True if --overwrite has deleted the former mail.
    queue_on_hold: bool = False  # True if the backup's queued mail was put on hold.
    unpacked: str = ""  # The folder with the backup's /etc.
    outage_ms: int | None = None
    warnings: list[str]
    failures: list[str] = []  # The services that did not start afterwards. The exit code is then 1.
    commands: list[str] = []  # On a bare machine, what to run next.


def warnings_about(backup: Backup, manifest: Manifest) -> list[str]:
    found = [CLIENTS_WARNING, *manifest.warnings()]
    if not backup.good:
        found.append(f"This backup is incomplete: {'; '.join(manifest.problems) or 'it lacks files'}")
    namespaces = (namespace for user in manifest.users.values() for namespace in user.namespaces)
    if any(namespace["mail_driver"] == "mbox" for namespace in namespaces):
        found.append(MBOX_WARNING)
    return found

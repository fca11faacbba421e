"""What the administrator asks of a full restore, and what it reports."""

from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from hamail.disaster_recovery.backup.repositories.catalogue import Backup
from hamail.disaster_recovery.mailbox.missing_mail import LostMail
from hamail.system.errors import SetupError


class RestoreRequest(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The options of `hamailctl restore --all`."""

    group: str = ""
    resource: str = ""  # The name of the repository.
    at_ms: int | None = None  # The time of --at, in Unix milliseconds.
    name: str = ""  # The name or ID of a backup.
    queue: bool = False  # True to put the backup's queued mail on hold.
    overwrite: bool = False  # True if the present files that the backup has too may be deleted to make room.
    exact: bool = False  # True if newer mail is not carried over.
    secret: Path | None = None  # On a bare machine, the file with the repository's secret.
    without_mail: bool = False  # True to prepare a bare machine without unpacking the mail.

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
        return replace(
            earlier,
            queue=self.queue or earlier.queue,
            overwrite=self.overwrite or earlier.overwrite,
            exact=self.exact or earlier.exact,
        )


class RestoreAllDocument(Struct, frozen=True, kw_only=True):
    """The report of a full restore, which is also its JSON output."""

    result: str = "done"  # With --dry-run, this is "planned". With --cancel, it is "cancelled".
    backup: Backup | None  # None after --cancel, and in a dry run that cannot read the storage.
    databases: list[str] = []  # Those that were loaded.
    set_aside: list[str] = []  # The folders with the data that was replaced.
    set_aside_names: list[str] = []  # Their names, for `restore USER --backup`.
    exact: bool = False
    newer_mails: int | None = None  # The plan's estimate of the mails that the backup lacks. None in a repeated run.
    # The kinds of changes since the backup that are undone, and kept only in the set-aside folders: "moves", "flags",
    # "deletions", and with --exact also "settings".
    as_in_backup: list[str] = []
    carried_over: int = 0  # The mails that were added to restored mailboxes. Newer mailboxes stay as a whole.
    removed: int = 0  # The mails that --exact has left in the set-aside folders.
    over_quota: list[str] = []  # The users whose quota is used up by the restored and the newer mail together.
    # About this many newer mails were deleted by an earlier release that began this restore. The exit code is then 1.
    given_up: int = 0
    lost: list[LostMail] = []  # What is intact neither in the backup nor in the former store. The exit code is then 1.
    problems: list[str] = []  # What else has failed. The exit code is then 1.
    discarded: bool = False  # True if an earlier release began this restore, and deleted files that the backup lacks.
    queue_on_hold: bool = False  # True if the backup's queued mail was put on hold.
    unpacked: str = ""  # The folder with the files of the backup's /etc that are not private.
    outage_ms: int | None = None  # How long the services were stopped.
    warnings: list[str]
    failures: list[str] = []  # The services that did not start afterwards. The exit code is then 1.
    commands: list[str] = []  # On a bare machine, what to run next.
    is_single: bool = False  # True if the bare machine has got the mail of a single server.

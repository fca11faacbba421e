"""Records the choices and the progress of a full restore, so that a repeated command can continue it.

The journal is a file on the storage, from just before the first change until all mail is in place.
"""

from pathlib import Path

from msgspec import Struct

from hamail.disaster_recovery.backup.manifest import Manifest
from hamail.disaster_recovery.backup.repositories.catalogue import Backup
from hamail.disaster_recovery.mailbox.missing_mail import LostMail
from hamail.system.holds import RESTORE_JOURNAL
from hamail.system.private_folders import is_private_folder
from hamail.system.stored_records import EssentialRecord

WORK = Path(RESTORE_JOURNAL).parent.name  # Each mount point has this folder for what is unpacked.
UNPACKED = "unpacked"  # This subfolder of WORK is removed at the end, together with the notes in it.


class Loss(Struct, frozen=True, kw_only=True):
    """A mail that a damaged backup lacks.

    The set-aside mail may still have it, under its GUID or else its folder and UID.
    """

    mail: LostMail
    guid: str = ""


class Carried(Struct, kw_only=True):
    """The result of carrying the newer mail over into one restored mailbox, or the totals of all."""

    name: str = ""  # The name of the mailbox, or "" in the totals.
    added: int = 0  # The mails that were added to the restored ones.
    left_aside: int = 0  # The mails that an exact restore has removed.
    ownerless: list[str] = []  # The users of the backup whose accounts have since been removed or renamed.
    over_quota: list[str] = []  # The users who have no room for new mail afterwards.
    lost: list[LostMail] = []
    problems: list[str] = []


class Journal(Struct, kw_only=True):
    """The choices and the progress of a full restore. Its field names are a stored format.

    It passes these stages in this order: `unpacked`, `swapped`, `kept_newer`, `losses`, `loading`, `loaded` and
    `carried`. A repeated command skips the work that they record.
    """

    backup: Backup
    manifest: Manifest
    repository: str  # The name of the repository's resource.
    stamp: str  # The names of the restore's set-aside entries begin with this.
    # The next three fields are set if the backup or the storage is a single server's. Otherwise the restore replaces
    # all of the backup's mount points.
    mounts: list[str] = []  # The mount points of the storage.
    places: list[str] | None = None  # The restore changes nothing outside these real paths.
    is_plain: bool = False  # True if the storage is a plain disk.
    keeps_stack_data: bool = False  # True if only the mail of a stack is restored, and its other data stays.
    earlier_stamps: list[str] = []  # Those of the unfinished restores whose place this one has taken.
    held_mail: list[str] = []  # The IDs of a stack's queued mails that the restore has put on hold for now.
    queue: bool = False  # True if the backup's queued mail is put on hold.
    overwrite: bool = False  # True if the administrator has allowed deleting duplicates to make room.
    exact: bool = False  # True if newer mail is not carried over.
    untouched: list[str] = []  # The folders of queues and of running databases.
    accounts: list[str] = []  # The users who had a mailbox before the restore, if Dovecot could list them.
    thinned: bool = False  # True once --overwrite has begun to delete the present files that the backup has too.
    # The backup of an unfinished restore that has deleted its duplicates, until their loss is noted (see `duplicates`).
    twins_of: str = ""
    discarded: bool = False  # True if --overwrite of hamail 0.4.0 or earlier has deleted all present mail.
    deleted_files: int = 0  # The files that --overwrite of hamail 0.5.0 has deleted although the backup lacks them.
    given_up: int = 0  # About this many newer mails were in them.
    unpacked: bool = False  # True once the whole backup is unpacked on the storage.
    damaged: list[str] = []  # The real paths that the backup could not supply.
    # The mail folders that the backup lacks, and that nothing would replace. None until the swap begins.
    surplus: list[str] | None = []
    swapped: bool = False  # True once the unpacked mail is in place, and the former mail is set aside.
    kept_newer: bool = False  # True once the newer mailboxes and files are back from the set-aside entries.
    left_files: list[str] = []  # The newer files that stay set aside, because they would not fit the restored ones.
    losses: list[Loss] | None = None  # None until the damaged mailboxes are repaired.
    loading: bool = False  # True once the databases are being replaced.
    loaded: bool = False  # True once the services may start.
    unloaded: list[str] = []  # The databases whose dumps are damaged.
    carried: Carried | None = None  # None until the newer mail is carried over.
    problems: list[str] = []  # What has failed without stopping the rest.
    advice: list[str] = []  # What the administrator has to do afterwards.
    uses_mark: bool = False  # False in a journal of hamail 0.3.0, which did not mark the storage (see `system.holds`).

    @property
    def is_before_swap(self) -> bool:
        """True until the restore begins to rename the unpacked mail into place."""
        return self.surplus is None


JOURNAL = EssentialRecord(Journal, "Remove it, and start the restore again")


def read_journal(mount: Path) -> Journal | None:
    """Return the journal of an unfinished restore, or None. Raises SetupError if it is damaged."""
    file = mount / RESTORE_JOURNAL
    if not is_private_folder(file.parent):  # The owner of the mount point may have made it.
        return None
    return JOURNAL.read(file)

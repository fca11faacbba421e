"""Keeps a note of each loss of mail: whose mail is missing, and which place has its last copy.

That place is a backup, the far copy, or an "entry", which is a folder of mail that was set aside on the storage.

The notes lie on the storage, so they move with the mail. While there is one, the alert mail-lost is raised, and neither
the last copy nor the backups from before the loss expire. `mount` is always the first of a group's mount points.
"""

import re
import time
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from hamail.core.model import lost_mail
from hamail.services.base.records import RECORD_LOCK_WAIT_S, RECORDS, make_private_folder
from hamail.services.mail import missed_mails
from hamail.services.mail.missed_mails import MissedMails
from hamail.system import locks
from hamail.system.holds import RESTORE_JOURNAL
from hamail.system.private_folders import is_own_folder, is_private_folder
from hamail.system.stored_records import EssentialRecord, UnusableRecord
from hamail.system.text.shell import shell_words

FAR_COPY = lost_mail.FAR_COPY
NOWHERE = ""  # No copy of the mail is known.
BACKUP_ID = re.compile(r"[0-9a-f]{8}")  # The short ID of a backup, such as 1a2b3c4d.
SET_ASIDE = ".hamail-set-aside"
# hamail 0.3.0 has set the storage aside here, without a description.
RELEASED_SET_ASIDE = Path(RESTORE_JOURNAL).parent.name
NOTES = "losses.json"
# This file of an entry has a sentence for each open loss. It overrules NOTES, because hamail 0.4.0 updates only this.
SENTENCES = "stranded.json"


class Loss(Struct, frozen=True, kw_only=True):
    """The mail of one user that is kept in one place. Times are Unix times."""

    user: str = ""
    place: str = ""  # The live path of mail that belongs to no known user.
    kept_in: str  # The name of an entry of set-aside mail, the short ID of a backup, FAR_COPY or NOWHERE.
    mails: int = 0  # 0 if they have not been counted.
    cause: str  # A clause, such as "its files have vanished".
    command: str = ""  # The command that brings the mail back, if it is not the usual one.
    folders: tuple[str, ...] = ()  # The folders that the mail was in, if they are known.
    far_folders: tuple[str, ...] = ()  # The folders that only the far server has, and into which it has moved the mail.
    doubles: tuple[str, ...] = ()  # The GUIDs of those mails of which the mailbox had kept another copy.
    since: float = 0  # The mail was still there at this time, if that is known.
    noticed_at: float = 0  # When the latest of these mails was first missed.

    @property
    def key(self) -> str:
        return self.user or self.place

    @property
    def remedy(self) -> str:
        """The smallest command that brings the mail back."""
        source = ("--backup", self.kept_in) if self.kept_in else ("--since", "30d")
        return self.command or shell_words("hamailctl", "restore", self.user or "USER", *source, "--in-place")

    @property
    def whereabouts(self) -> str:
        if is_entry(self.kept_in):
            return f"only set aside as {self.kept_in}"
        if is_backup(self.kept_in):
            return f"only in backup {self.kept_in}"
        return "only on the far server" if self.kept_in == FAR_COPY else "lost"

    def concerns(self, name: str, paths: Iterable[str] = ()) -> bool:
        """True if this is mail of the user with this name and these folders."""
        if self.user or not self.place:
            return self.user == name
        return any(Path(self.place).is_relative_to(path) for path in paths)

    def describe(self) -> str:
        amount = {0: "Mail", 1: "1 mail"}.get(self.mails, f"{self.mails:,} mails")
        owner = f" of {self.key}" if self.key else ""
        verb = "are" if self.mails > 1 else "is"
        purpose = "To restore that" if self.kept_in else "To search for a copy"
        return f"{amount}{owner} {verb} {self.whereabouts}, because {self.cause}. {purpose}, run: {self.remedy}"


# These need no remedy, because damage is reported as a loss of unknown mail, which ends like any other.
_NOTES = EssentialRecord(list[Loss], remedy="")
_SENTENCES = EssentialRecord(dict[str, str], remedy="")


def note(mount: Path, loss: Loss, missed: MissedMails | None = None) -> None:
    """Record a loss, and replace any earlier note about the same user and place, whose `since` is kept."""
    with _locked(mount):
        _note(mount, loss, missed or Counter())


def note_without_copy(mount: Path, loss: Loss, missed: MissedMails) -> None:
    """Add to what the same user has already lost without a copy. Doing that twice changes nothing.

    Unless the GUIDs of all those mails are known, hamail cannot notice their return, so the loss ends only when an
    administrator accepts it.
    """
    with _locked(mount):
        mails = loss.mails
        if earlier := _without_copy(mount, loss.key):
            known = missed_mails.read(mount, NOWHERE, loss.key)
            # A list of mails must be complete. If the earlier or the new one is missing, none is kept.
            missed = (known | missed) if known and missed else Counter()
            mails = max(mails, earlier.mails, missed.total())
            loss = replace(loss, folders=tuple(sorted({*earlier.folders, *loss.folders})))
        _note(mount, replace(loss, kept_in=NOWHERE, mails=mails), missed)


def note_returned(mount: Path, key: str, guids: Collection[str]) -> None:
    """Take the mails with these GUIDs out of a loss without a copy, and end it if no other is left."""
    with _locked(mount):
        loss = _without_copy(mount, key)
        missed = missed_mails.read(mount, NOWHERE, key)
        if loss is None or not missed:
            return
        still_missing = Counter(mail for mail in missed.elements() if mail.guid not in guids)
        if still_missing:
            _note(mount, replace(loss, mails=still_missing.total()), still_missing)
        else:
            _end(mount, NOWHERE, key)


def note_found(mount: Path, kept_in: str, key: str) -> None:
    """Take the mails that are listed for this place out of a loss without a copy, so that they do not count twice."""
    missed = missed_mails.read(mount, NOWHERE, key)
    lacking = Counter(mail.guid for mail in missed.elements())
    if lacking:
        kept = Counter(mail.guid for mail in missed_mails.read(mount, kept_in, key).elements())
        # A GUID counts as found only if that place has at least as many copies of it as are lacking.
        note_returned(mount, key, lacking.keys() - (lacking - kept).keys())


def _without_copy(mount: Path, key: str) -> Loss | None:
    return next((loss for loss in kept_in(mount, NOWHERE) if loss.key == key), None)


def _note(mount: Path, loss: Loss, missed: MissedMails) -> None:
    missed_mails.save(mount, loss.kept_in, loss.key, missed)
    note_in(_folder_of(mount, loss.kept_in), loss)


def note_in(folder: Path, loss: Loss) -> None:
    """Write a note into the folder of an entry, which need not be in its place yet."""
    notes = _read(folder, loss.kept_in)
    earlier = next((known for known in notes if _is_about(known, loss.kept_in, loss.key)), None)
    if earlier and earlier.noticed_at:  # The same loss keeps its times, but is noticed again if it has grown.
        has_grown = loss.mails > earlier.mails
        loss = replace(loss, since=earlier.since, noticed_at=time.time() if has_grown else earlier.noticed_at)
    loss = replace(loss, noticed_at=loss.noticed_at or time.time())
    if loss == earlier:
        return
    _NOTES.write(folder / NOTES, [*(known for known in notes if known is not earlier), loss])
    if is_entry(loss.kept_in):
        _SENTENCES.write(folder / SENTENCES, _sentences(folder) | {loss.key: loss.describe()})


def end(mount: Path, kept_in: str, key: str) -> None:
    """Remove a note, because the mail is back or its loss is accepted. `key` is the user, or else the place."""
    folder = _folder_of(mount, kept_in)
    if not any(_is_about(loss, kept_in, key) for loss in _read(folder, kept_in)):
        return
    with _locked(mount):
        _end(mount, kept_in, key)


def _end(mount: Path, kept_in: str, key: str) -> None:
    folder = _folder_of(mount, kept_in)
    if is_entry(kept_in):
        _SENTENCES.write(
            folder / SENTENCES, {other: text for other, text in _sentences(folder).items() if other != key}
        )
    else:
        _NOTES.write(folder / NOTES, [loss for loss in _read(folder, kept_in) if not _is_about(loss, kept_in, key)])
        missed_mails.remove(mount, kept_in, key)


def current(mount: Path) -> list[Loss]:
    """Return the losses that are neither restored nor accepted. The storage's monitor calls this, so it only reads."""
    open_losses = _read(mount / RECORDS, NOWHERE) if is_own_folder(mount / RECORDS) else []
    for folder in _entry_folders(mount):
        open_losses += _read(folder, folder.name)
    return open_losses


def kept_in(mount: Path, name: str) -> list[Loss]:
    """Return the losses whose last copy is in this entry or backup, or in FAR_COPY."""
    folder = _folder_of(mount, name)
    if not is_private_folder(folder.parent if is_entry(name) else folder):
        return []
    return [loss for loss in _read(folder, name) if loss.kept_in == name]


def sentences(mount: Path) -> list[str]:
    """Describe the lost mail that is only set aside."""
    return [text for folder in _entry_folders(mount) for text in _sentences(folder).values()]


def is_backup(name: str) -> bool:
    return bool(BACKUP_ID.fullmatch(name))


def is_entry(name: str) -> bool:
    """True if this value of `kept_in` names a folder of set-aside mail."""
    return name not in (NOWHERE, FAR_COPY) and not is_backup(name)


def own_subfolders(top: Path) -> Iterator[Path]:
    """Yield the folders in `top`, unless `top` is not a private folder of hamail.

    A user may own the mount point, and may have put a link or a folder of their own in the place of `top`.
    """
    if is_private_folder(top):
        yield from (folder for folder in top.iterdir() if folder.is_dir())


def _entry_folders(mount: Path) -> list[Path]:
    tops = filter(is_own_folder, (mount / SET_ASIDE, mount / RELEASED_SET_ASIDE))
    folders = [folder for top in tops for folder in top.iterdir() if folder.is_dir()]
    return sorted((folder for folder in folders if is_entry(folder.name)), reverse=True)


def _is_about(loss: Loss, name: str, key: str) -> bool:
    return loss.kept_in == name and loss.key == key


def _folder_of(mount: Path, name: str) -> Path:
    """Return the folder that holds the notes about the place `name`.

    The notes about an entry lie in the entry. So they end with it, if an administrator removes it by hand.
    """
    if not is_entry(name):
        return mount / RECORDS
    if not (mount / SET_ASIDE / name).is_dir() and (mount / RELEASED_SET_ASIDE / name).is_dir():
        return mount / RELEASED_SET_ASIDE / name
    return mount / SET_ASIDE / name


def _locked(mount: Path) -> AbstractContextManager[int]:
    make_private_folder(mount / RECORDS)
    return locks.locked(mount / RECORDS, wait_s=RECORD_LOCK_WAIT_S)


def _sentences(folder: Path) -> dict[str, str]:
    try:
        return _SENTENCES.read(folder / SENTENCES) or {}
    except UnusableRecord:
        return {"": f"Some mail may be only in {folder}."}


def _read(folder: Path, name: str) -> list[Loss]:
    """Return all notes in the folder that has those about `name`."""
    try:
        notes = _NOTES.read(folder / NOTES) or []
    except UnusableRecord:
        notes = [Loss(kept_in=NOWHERE, cause="the notes about lost mail are damaged")]
    if not is_entry(name):
        return notes
    details = {loss.key: loss for loss in notes if loss.kept_in == name}
    return [details.get(key) or _without_details(name, key) for key in _sentences(folder)]


def _without_details(name: str, key: str) -> Loss:
    """Build the Loss for a key that has a sentence but no note.

    hamail 0.4.0 has noted only what a full restore could not carry over.
    """
    loss = Loss(kept_in=name, cause="a full restore has not put it back")
    if key.startswith("/"):
        return replace(loss, place=key)
    if key.endswith(("/", ".")) or "in /" in key:  # A public namespace is named by its prefix.
        return replace(loss, user=key, command=f"hamailctl restore --public --backup {shell_words(name)} --in-place")
    return replace(loss, user=key)

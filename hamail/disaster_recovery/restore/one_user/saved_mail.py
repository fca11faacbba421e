"""Defines what each source of saved mail yields, and opens one mailbox in a backup with what damage has left of it."""

import os
import re
import shutil
import tempfile
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import InitVar, dataclass, field
from pathlib import Path
from typing import NamedTuple, Protocol, TypeAlias

from msgspec import Struct

from hamail.admin.mail_store import room
from hamail.admin.mail_store.room import space_for
from hamail.admin.mail_store.store import Progress
from hamail.disaster_recovery.backup.manifest import Manifest
from hamail.disaster_recovery.backup.repositories.catalogue import Backup
from hamail.disaster_recovery.backup.repositories.damage import overlaps
from hamail.disaster_recovery.backup.unpacked import Unpacked, paths_to_fetch
from hamail.disaster_recovery.mailbox.mail_import import BATCH_BYTES
from hamail.disaster_recovery.mailbox.scratch import scratch_folder
from hamail.services.dovecot.mailboxes.mail_reader import Mailbox
from hamail.services.dovecot.mailboxes.mails import Mail
from hamail.services.dovecot.mailboxes.users import User, mail_places
from hamail.services.mail.losses import FAR_COPY
from hamail.system.text.times import format_time

# Matches the files whose loss costs no mail, such as "dovecot-uidlist", and the mail files of dbox, such as "m.12",
# whose mails the index names.
_DISPENSABLE = re.compile(r"dovecot[.-].*|subscriptions|maildirsize|maildirfolder|.*\.svbin|[mu]\.\d+")
# Matches the indexes that a dbox depends on, such as "dovecot.index" and "dovecot.map.index.log".
_DBOX_INDEX = re.compile(r"dovecot\.(map\.)?index(\.log)?")


class Origin(Struct, frozen=True, kw_only=True):
    """A backup, an entry of set-aside mail, or the far copy. `name` is what --backup takes."""

    name: str
    at_ms: int
    set_aside_by: str = ""  # This is empty for a backup.

    @classmethod
    def of(cls, backup: Backup) -> "Origin":
        return cls(name=backup.short_id, at_ms=backup.at_ms)

    def __str__(self) -> str:
        if self.name == FAR_COPY:
            return "the far copy"
        if self.set_aside_by:
            return f"the mail that was set aside at {format_time(self.at_ms)} ({self.set_aside_by})"
        return f"backup {self.name} of {format_time(self.at_ms)}"


class SavedHome(Protocol):
    """Reads the home of a saved mailbox's user from the same source. The methods raise HamailError or OSError."""

    def users(self) -> Collection[User]:
        """Return all users whose mail may lie in that home."""

    def unpack(self, home: Path, mail_places: Collection[Path]) -> tuple[Path | None, list[str]]:
        """Return the saved copy of the home, if any, and sentences about damage. The copy may lack `mail_places`."""


@dataclass
class SavedMail:
    """An open mailbox from a backup, set-aside mail or the far copy.

    `guids` lists its mails, including the damaged ones.
    """

    origin: Origin
    mailbox: Mailbox
    home: SavedHome
    resources: ExitStack  # Closing this removes the unpacked files.
    unpacked: Unpacked | None = None  # This is None if there are only single mails.
    lost_files: list[Path] = field(default_factory=list)  # The damaged files whose mails Dovecot cannot name.
    listed: InitVar[tuple[dict[Mail, bytes], str] | None] = None  # The next two fields, if they are known already.
    guids: dict[Mail, bytes] = field(init=False)
    listing_error: str = field(init=False)

    def __post_init__(self, listed: tuple[dict[Mail, bytes], str] | None) -> None:
        self.guids, self.listing_error = listed or (self.mailbox.all_guids(), self.mailbox.error)


class Offer(NamedTuple):
    """A saved mailbox, and those of its mails that may be missing. The receiver may close `saved`."""

    saved: SavedMail
    mails: Collection[Mail]
    open_whole: Callable[[], SavedMail] | None = None  # This opens it with all its folders, if `saved` has only a part.


class Notes(Struct, frozen=True, kw_only=True):
    """What a source has to report beside its mail."""

    problems: Sequence[str] = ()  # A sentence for each part that cannot be read.
    warnings: Sequence[str] = ()
    folder_names: frozenset[str] = frozenset()  # The saved folders that it has seen, whether they were chosen or not.
    former_folders: Mapping[bytes, str] = {}  # For the GUIDs that a search has seen, their last chosen folder.

    def __add__(self, later: "Notes") -> "Notes":
        return Notes(
            problems=(*self.problems, *later.problems),
            warnings=(*self.warnings, *later.warnings),
            folder_names=self.folder_names | later.folder_names,
            former_folders={**later.former_folders, **self.former_folders},
        )


# One mailbox in the backups, in the set-aside mail or in the far copy. Each offer must be compared with the live
# mailbox before the next one is taken, because a source opens only what may still be missing.
Source: TypeAlias = Iterable[Offer | Notes]


@dataclass(frozen=True)
class Layout:
    """Describes where a mailbox is in some backups, and how it is read."""

    name: str
    user: User
    manifest: Manifest
    secrets: dict[str, str]  # The settings that unlock encrypted mail.
    script_paths: Sequence[Path]  # Where the user's Sieve scripts are.
    home_in: Callable[[Backup], SavedHome]
    progress: Progress
    resources: ExitStack  # This removes whatever has been unpacked.

    @property
    def mail_folders(self) -> tuple[str, ...]:
        return tuple(str(self.manifest.in_backup(place)) for place in mail_places(self.user))

    @property
    def own_paths(self) -> list[Path]:
        """The paths in a backup of the user's mail, indexes and scripts."""
        return [self.manifest.in_backup(path) for path in self.user.paths]

    @property
    def drivers(self) -> set[str]:
        return {space["mail_driver"] for space in self.user.namespaces}

    @property
    def paths(self) -> list[Path]:
        """The paths in a backup that belong to the mailbox, or are needed to read it."""
        scripts = [self.manifest.in_backup(path) for path in self.script_paths]
        return list(dict.fromkeys([*paths_to_fetch(self.manifest, self.user), *scripts]))

    def taken_out(self, backup: Backup) -> list[Path]:
        """Return the paths of this mailbox that a repair had to remove from a backup."""
        paths = self.paths
        return [lost for lost in map(Path, backup.lost) if overlaps(lost, paths)]

    def scratch(self, mounts: Sequence[Path], sizes: Collection[int]) -> Path:
        """Return a folder with room for files of these sizes, and for the mails on their way out."""
        needed = space_for(sizes)
        folder = self.resources.enter_context(scratch_folder(mounts, needed + min(BATCH_BYTES, needed)))
        room.require(folder, needed, "to unpack the backup", files=len(sizes))
        folder.chmod(0o711)  # Each folder in it is closed to all who have no business there.
        return folder

    def open(self, backup: Backup, scratch: Path, unpack: Callable[[Path], Sequence[Path]]) -> SavedMail:
        """Unpack the mailbox from a backup, and open it.

        `unpack` fills a new folder below `scratch`, and returns the paths in the backup that damage has cost.
        """
        resources = self.resources.enter_context(ExitStack())
        root = Path(tempfile.mkdtemp(prefix="backup-", dir=scratch))
        resources.callback(shutil.rmtree, root)
        lost = []
        for path in sorted({*unpack(root), *self.taken_out(backup)}):
            if not _stand_in(root, path) and not self._is_harmless(path):
                lost.append(path)
        unpacked = Unpacked(self.manifest, root, self.progress)
        mailbox = resources.enter_context(unpacked.mailbox(self.name, self.user, self.secrets))
        if any(_DBOX_INDEX.fullmatch(path.name) for path in lost) or unpacked.has_hidden_mail(self.user):
            mailbox.rebuild()
        return SavedMail(Origin.of(backup), mailbox, self.home_in(backup), resources, unpacked, lost)

    def _is_harmless(self, path: Path) -> bool:
        """True if no mail is lost with a file, or if the index names the mails that are."""
        if _DBOX_INDEX.fullmatch(path.name):
            return self.drivers <= {"maildir", "mbox"}
        return path.name != "dovecot-acl" and bool(_DISPENSABLE.fullmatch(path.name))


def _stand_in(root: Path, path: Path) -> bool:
    """Put an empty file in the place of a Maildir's lost mail, so that Dovecot lists it with its folder and UID."""
    file = Path(f"{root}{path}")
    if path.parent.name not in ("cur", "new"):
        return False
    is_behind_link = file.parent.resolve() != file.parent
    if is_behind_link or not file.parent.is_dir():
        return False
    if not os.path.lexists(file):
        os.mknod(file, 0o644)
    return True

"""Makes room for `--overwrite` by deleting duplicates: the files on the storage that the backup has too.

Once the backup is unpacked, links to its files take their places. So the set-aside mail is whole again, and nothing is
lost. The duplicates in older set-aside entries go too, because those entries may hold links to the live files.

Names, sizes and times only show which files may be duplicates, which is enough for a plan. A file is deleted only after
its bytes have been compared with the backup's checksums while mail is stopped.
"""

import os
import stat
from collections import Counter
from collections.abc import Collection, Container, Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from pathlib import Path

import msgspec

from hamail.admin.mail_store.store import Progress
from hamail.disaster_recovery.backup.repositories.readers import FileState
from hamail.disaster_recovery.restore.all_mail.journal import WORK
from hamail.disaster_recovery.restore.all_mail.newer_mail import LARGE_BYTES, StoredFile, files_below, maildir_name
from hamail.disaster_recovery.restore.all_mail.owners import Owners
from hamail.disaster_recovery.restore.all_mail.saved_contents import SavedContents
from hamail.disaster_recovery.restore.all_mail.storage import DUPLICATES, StorageSwap, remove_snapshots
from hamail.disaster_recovery.set_aside import entries
from hamail.services.dovecot.mailboxes.mail_files import ATTACHMENT
from hamail.system import safe_walk
from hamail.system.disk import RealDisk, write_atomically

FILES_PER_REPORT = 1000


class Duplicates:
    """Finds the files that have the name, size and time of change of a saved one, and compares their bytes.

    `files` are the backup's, by their real paths.
    """

    def __init__(self, files: Mapping[str, FileState], owners: Owners) -> None:
        self.lost: Collection[str] = ()  # The real paths that the backup cannot supply.
        self.changed: dict[tuple[int, int], str] = {}  # By device and inode, the paths that `compare` has rejected.
        self._files = files
        self._owners = owners
        self._maildir_mails = {self._maildir_key(path): path for path in files if maildir_name(path)}

    def _maildir_key(self, path: str) -> tuple[str, str]:
        """Return the mailbox and the unique name of a Maildir mail, which together identify it.

        A mail keeps its name when it is flagged or moved. In another mailbox, that name may be another mail's.
        """
        mailbox = self._owners.of(path) or path.rsplit("/", 2)[0]  # Without an owner, use the folder above `cur`.
        return mailbox, maildir_name(path)

    def _saved_path(self, file: StoredFile) -> str:
        """Return the path under which the backup would have this file, even if the mail was moved or flagged since."""
        if file.path in self._files or not maildir_name(file.path):
            return file.path
        return self._maildir_mails.get(self._maildir_key(file.path), file.path)

    def is_lost(self, file: StoredFile) -> bool:
        """True if damage has cost the backup its copy of this file."""
        if not self.lost:
            return False
        path = Path(self._saved_path(file))
        return any(str(place) in self.lost for place in (path, *path.parents))

    def of(self, file: StoredFile, *, is_set_aside: bool = False) -> str:
        """Return the path of what seems to be the backup's intact copy of a file, or ""."""
        path = self._saved_path(file)
        saved = self._files.get(path)
        if saved is None or _identity(file) in self.changed:
            return ""
        if not stat.S_ISREG(file.status.st_mode) or not _may_be_linked(file, is_set_aside):
            return ""
        is_same = saved.size == file.status.st_size and _seconds(saved.mtime) == file.status.st_mtime_ns // 10**9
        return path if is_same and not self.is_lost(file) else ""

    def on_disk(self, swap: StorageSwap, mount: Path) -> Iterator[tuple[str, StoredFile, str]]:
        """Yield each seeming duplicate on a disk, with the path at which it is, and that of its copy in the backup."""
        for file in swap.present_files([mount]):
            if saved := self.of(file):
                yield file.path, file, saved
        for entry in entries.list_entries(swap.mounts):
            tree = str(entry.tree(mount))
            for file in files_below(tree, str(mount)):
                if saved := self.of(file, is_set_aside=True):
                    yield tree + file.path.removeprefix(str(mount).rstrip("/")), file, saved

    def compare(self, swap: StorageSwap, contents: SavedContents, progress: Progress) -> dict[str, str]:
        """Read each seeming duplicate, and return the real ones with the paths of their copies in the backup.

        The others no longer count as duplicates.
        """
        self.changed = {}
        proven: dict[str, str] = {}
        for mount in swap.mounts:
            for number, (path, file, saved) in enumerate(self.on_disk(swap, mount)):
                if number % FILES_PER_REPORT == 0:
                    progress(f"Comparing the present files with the backup: {len(proven):,}")
                if contents.has_same_bytes(saved, file):
                    proven[path] = saved
                else:
                    self.changed[_identity(file)] = path
        return proven


def _identity(file: StoredFile) -> tuple[int, int]:
    return file.status.st_dev, file.status.st_ino


def _may_be_linked(file: StoredFile, is_set_aside: bool) -> bool:
    """True if a link to the restored file may replace this file, which must be mail or a large file.

    A hard link shows each later change of the restored file, which would alter an older set-aside entry. So a large
    file in such an entry is replaced only if it is a hard link already.
    """
    if maildir_name(file.path) or safe_walk.DBOX_MAIL.fullmatch(file.name) or ATTACHMENT.match(file.name):
        return True
    is_large = file.status.st_size >= LARGE_BYTES and not file.name.startswith("dovecot")
    return is_large and (file.status.st_nlink > 1 or not is_set_aside)


def _seconds(mtime: str) -> int | None:
    with suppress(ValueError):
        return int(datetime.fromisoformat(mtime).replace(microsecond=0).timestamp())
    return None


def _read(swap: StorageSwap) -> dict[str, str]:
    """Return the noted duplicates: for the path of each, the path of its copy in the backup."""
    try:
        pairs = msgspec.msgpack.decode((swap.mounts[0] / WORK / DUPLICATES).read_bytes(), type=dict[bytes, bytes])
    except FileNotFoundError:
        return {}
    return {os.fsdecode(present): os.fsdecode(saved) for present, saved in pairs.items()}


def _write(swap: StorageSwap, duplicates: Mapping[str, str]) -> None:
    pairs = {os.fsencode(present): os.fsencode(saved) for present, saved in duplicates.items()}
    write_atomically(RealDisk(), swap.mounts[0] / WORK / DUPLICATES, msgspec.msgpack.encode(pairs))


def delete(swap: StorageSwap, duplicates: Duplicates, contents: SavedContents, progress: Progress) -> None:
    """With mail stopped, compare the duplicates with the backup, note them, and then delete them."""
    proven = duplicates.compare(swap, contents, progress)
    progress("Deleting the present files that the backup has too")
    remove_snapshots(swap.mounts)
    swap.save(thinned=True)
    _write(swap, _read(swap) | proven)
    for mount in swap.mounts:
        for path, file, _ in duplicates.on_disk(swap, mount):
            if path in proven:
                os.unlink(file.name, dir_fd=file.folder)
    swap.flush()


def link_again(swap: StorageSwap) -> None:
    """Put links to the unpacked files in the places of the deleted duplicates."""
    if not swap.journal.thinned:
        return
    for present, saved in _read(swap).items():
        if swap.journal.discarded and entries.FOLDER not in Path(present).parts:
            continue  # hamail 0.4.0 has deleted the rest of these mailboxes too.
        source = swap.unpacked_path(Path(saved))
        # The link may exist, or be impossible. The restored store has this mail in any case.
        with suppress(OSError), safe_walk.open_folder(Path(present).parent) as folder:
            os.link(source, Path(present).name, dst_dir_fd=folder, follow_symlinks=False)
    swap.flush()
    (swap.mounts[0] / WORK / DUPLICATES).unlink(missing_ok=True)


def give_up(swap: StorageSwap, backup: str, still_saved: Container[str] = ()) -> None:
    """Note a loss for the deleted duplicates of a backup that is not restored.

    `still_saved` has the paths at which the backup that takes its place has the same bytes.
    """
    owners = Owners(swap.journal.manifest)
    kept = {}
    gone = set()
    for present, saved in _read(swap).items():
        if maildir_name(saved) and saved in still_saved:
            kept[present] = saved
        elif not os.path.lexists(present):
            gone.add(saved)
    mails = Counter(owners.of(path) for path in gone if maildir_name(path))
    for name in {owners.of(path) for path in gone} - {""}:
        cause = "a restore has deleted mail to make room for its backup, and was then given up"
        owners.note_loss(swap.mounts[0], name, backup, mails[name], cause)
    _write(swap, kept)

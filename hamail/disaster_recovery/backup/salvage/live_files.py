"""Finds lost blobs in the files of the live server. Only bytes with the right SHA-256 are taken, wherever they lie.

A repair of a repository uses this. A blob is a piece of a file in restic's format, and its ID is its SHA-256. A flaw is
a file or folder of a backup that has a damaged blob.
"""

import os
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from hamail.disaster_recovery.backup.manifest import FOLDER, TREE
from hamail.disaster_recovery.backup.repositories.formats import Blob, id_of
from hamail.disaster_recovery.backup.salvage.reader import Reader
from hamail.disaster_recovery.backup.salvage.survey import Flaw
from hamail.system import safe_walk


class LiveSearch:
    """Searches the live mail for lost blobs, in files that have the size or the path of a damaged file.

    A renamed mail still has the same size, and a file that has grown still has the same path.
    """

    def __init__(
        self,
        reader: Reader,
        flaws: Iterable[Flaw],
        mounts: Sequence[Path],
        is_saved: Callable[[Blob], bool] | None = None,
    ) -> None:
        """Look for the blobs that are not saved. By default, those are the ones that cannot be read at all."""
        is_saved = is_saved or reader.is_readable
        self._progress = reader.progress
        self._mounts = mounts
        self._lost_blobs: set[Blob] = set()
        # The offsets and sizes at which to look.
        self._ranges_by_size: dict[int, set[tuple[int, int]]] = {}
        self._ranges_by_path: dict[str, set[tuple[int, int]]] = {}
        for flaw in flaws:
            # Skip folders: restic's listing of a folder is in no live file.
            if flaw.node.subtree:
                continue
            self._lost_blobs.update(blob for blob in flaw.blobs if not is_saved(blob))
            ranges = {(span.offset, span.size) for span in reader.spans(flaw.node) if span.blob in self._lost_blobs}
            self._ranges_by_size.setdefault(flaw.node.size, set()).update(ranges)
            # A backup has the mail below FOLDER/TREE of its mount point. Without that part, it is the live path.
            live_path = str(flaw.path).replace(f"/{FOLDER}/{TREE}/", "/", 1)
            self._ranges_by_path.setdefault(live_path, set()).update(ranges)

    def contents(self) -> Iterator[bytes]:
        """Yield the content of each lost data blob that is found."""
        wanted_ids = {blob.id for blob in self._lost_blobs}
        for file, size in self._candidates():
            if not wanted_ids:
                return
            ranges = self._ranges_by_size.get(size, set()) | self._ranges_by_path.get(file, set())
            for content in _read_ranges(Path(file), ranges):
                if id_of(content) in wanted_ids:
                    wanted_ids.remove(id_of(content))
                    yield content

    def uncharted_files(self) -> list[Path]:
        """Return the files that may hold lost blobs at offsets that are not known."""
        sizes = {size for size, ranges in self._ranges_by_size.items() if not ranges}
        return [Path(file) for file, size in self._candidates() if size in sizes] if sizes else []

    def _candidates(self) -> Iterator[tuple[str, int]]:
        """Yield the path and size of each file to look in. The size is -1 for a file that is chosen by its path."""
        yield from ((file, -1) for file in self._ranges_by_path)
        waiting = [str(mount) for mount in self._mounts]
        while waiting:
            self._progress("Looking for the lost data in the live mail")
            with suppress(OSError), os.scandir(waiting.pop()) as entries:
                for entry in entries:
                    with suppress(OSError):  # Mail comes and goes meanwhile.
                        status = entry.stat(follow_symlinks=False)
                        if stat.S_ISDIR(status.st_mode):
                            waiting.append(entry.path)
                        elif stat.S_ISREG(status.st_mode) and status.st_size in self._ranges_by_size:
                            yield entry.path, status.st_size


def _read_ranges(file: Path, ranges: Iterable[tuple[int, int]]) -> list[bytes]:
    with suppress(OSError), safe_walk.open_folder(file.parent) as folder:
        handle = os.open(file.name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=folder)
        try:
            if stat.S_ISREG(os.fstat(handle).st_mode):
                return [os.pread(handle, size, offset) for offset, size in ranges]
        finally:
            os.close(handle)
    return []

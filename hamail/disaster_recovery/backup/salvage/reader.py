"""Reads single blobs from a repository, wherever an intact or correctable copy is. It changes nothing.

Restores and repairs use this when restic itself fails on damage. A blob is a piece of a file, or the listing of a
folder (a tree). Many blobs lie in one encrypted file, a pack, and the index files say in which.
"""

import json
import os
import tempfile
from collections.abc import Callable
from functools import lru_cache
from pathlib import Path
from typing import IO, Any, NamedTuple

import msgspec

from hamail.admin.mail_store.store import Progress
from hamail.disaster_recovery.backup.repositories import formats
from hamail.disaster_recovery.backup.repositories.formats import TREE, Blob, Entry, Index, Node
from hamail.disaster_recovery.backup.repositories.restic_errors import MAY_BE_DAMAGE, RepositoryError
from hamail.disaster_recovery.backup.repositories.sealing import Key, decompress
from hamail.disaster_recovery.backup.salvage import snapshot_files
from hamail.disaster_recovery.backup.salvage.backends import Backend

PACKS_IN_MEMORY = 4
TREES_IN_MEMORY = 64


class Source(NamedTuple):
    """What a `Reader` needs to reach a repository."""

    ask: Callable[..., bytes]  # This runs restic without a lock and without the cache, and returns its output.
    backend: Callable[[], Backend]
    folder: Path | None  # The folder of a local repository, whose packs are read directly.
    cache: Path  # Packs of trees are needed again and again, so they are kept in a nameless file in this folder.
    progress: Progress


class Place(NamedTuple):
    """Where one copy of a blob is stored."""

    pack: str
    entry: Entry


class Span(NamedTuple):
    """Where a blob lies in a file."""

    blob: Blob
    offset: int
    size: int


class Reader:
    """Reads the blobs of a repository that may be damaged.

    It learns of damage as it reads. Raises RepositoryError if the repository cannot be reached or opened.
    """

    def __init__(self, source: Source) -> None:
        self._source = source
        self.progress = source.progress
        self.key = Key(source.ask("cat", "masterkey"))
        # Snapshots are listed first, so that the data of one that is being saved does not seem to be missing.
        snapshot_ids = self._list("snapshots")
        last_line = source.ask("snapshots", "--json").strip().rpartition(b"\n")[2]  # Warnings may come before it.
        listed = json.loads(last_line or "null") or []
        self.snapshots: dict[str, dict[str, Any]] = {snapshot["id"]: snapshot for snapshot in listed}
        # The snapshots that restic cannot load, but whose damage could be corrected.
        self.corrected = snapshot_files.all_corrected(source.backend, self.key, snapshot_ids - self.snapshots.keys())
        self.snapshots.update(self.corrected)
        self.bad_snapshots = snapshot_ids - self.snapshots.keys()
        self.indexes: dict[str, list[str]] = {}  # The packs that each intact index file lists.
        self.bad_indexes: set[str] = set()
        self.entries: dict[str, list[Entry]] = {}  # The blobs of each pack.
        self._places: dict[Blob, list[Place]] = {}
        self._load_indexes()
        self.stored_packs = self._list("packs")
        self.missing_packs = self.entries.keys() - self.stored_packs
        self.unindexed_packs = self.stored_packs - self.entries.keys()
        self.bad_packs: set[str] = set()  # Their content does not fit their name.
        self.unavailable_packs: set[str] = set()  # They are listed, but cannot be fetched.
        self._flawed: set[Place] = set()  # The copies that are damaged, even if the damage can be corrected.
        self._unreadable: set[Place] = set()  # Those of them that cannot be corrected.
        self._inspected: set[str] = set()  # The packs that `inspect` has read.
        self._cache_file: IO[bytes] | None = None
        self._cached_at: dict[str, tuple[int, int]] = {}  # The offset and size of each pack of trees in `_cache_file`.
        self.pack = lru_cache(PACKS_IN_MEMORY)(self._fetch_pack)
        self.tree = lru_cache(TREES_IN_MEMORY)(self._read_tree)

    def close(self) -> None:
        if self._cache_file:
            self._cache_file.close()

    @property
    def has_met_damage(self) -> bool:
        return any((self.corrected, self.bad_indexes, self.missing_packs, self.bad_packs, self.unavailable_packs))

    def _list(self, kind: str) -> set[str]:
        return set(self._source.ask("list", kind).decode().split())

    def has_same_indexes(self) -> bool:
        """False if a prune or another repair has run since the indexes were read."""
        return self.indexes.keys() <= self._list("index")

    def _load_indexes(self) -> None:
        index_ids = sorted(self._list("index"))
        for number, index_id in enumerate(index_ids):
            self.progress(f"Reading the index: {number} of {len(index_ids)} files")
            try:
                index = msgspec.json.decode(self._source.ask("cat", "index", index_id), type=Index)
            except RepositoryError as error:
                if error.kind not in MAY_BE_DAMAGE:
                    raise
                self.bad_indexes.add(index_id)
                continue
            self.indexes[index_id] = [pack.id for pack in index.packs]
            for pack in index.packs:
                self._add_entries(pack.id, pack.blobs)

    def _add_entries(self, pack_id: str, entries: list[Entry]) -> None:
        known = self.entries.setdefault(pack_id, [])
        for entry in entries:
            place = Place(pack_id, entry)
            places = self._places.setdefault(entry.blob, [])
            if place not in places:
                places.append(place)
                known.append(entry)

    def _fetch_pack(self, pack_id: str) -> bytes:
        """Return as much of a pack as there is."""
        if self._cache_file and pack_id in self._cached_at:
            offset, size = self._cached_at[pack_id]
            return os.pread(self._cache_file.fileno(), size, offset)
        if pack_id not in self.stored_packs or pack_id in self.unavailable_packs:
            return b""
        try:
            content = self._download(pack_id)
        except RepositoryError as error:
            if error.kind not in MAY_BE_DAMAGE:
                raise
            self.unavailable_packs.add(pack_id)
            return b""
        if formats.id_of(content) != pack_id:
            self.bad_packs.add(pack_id)
        return content

    def _download(self, pack_id: str) -> bytes:
        if self._source.folder is None:
            return self._source.ask("cat", "pack", pack_id)
        try:
            return (self._source.folder / "data" / pack_id[:2] / pack_id).read_bytes()
        except OSError as error:
            raise RepositoryError("damaged", str(error)) from None

    def _sealed(self, place: Place) -> bytes:
        """Return the encrypted bytes of one copy of a blob."""
        entry = place.entry
        if entry.type == TREE and not self._source.folder and place.pack not in self._cached_at:
            self._cache_pack(place.pack)
        if self._cache_file and place.pack in self._cached_at:
            offset, size = self._cached_at[place.pack]
            return os.pread(
                self._cache_file.fileno(), max(0, min(entry.length, size - entry.offset)), offset + entry.offset
            )
        return self.pack(place.pack)[entry.offset : entry.offset + entry.length]

    def _cache_pack(self, pack_id: str) -> None:
        content = self.pack(pack_id)
        if self._cache_file is None:
            self._source.cache.mkdir(0o700, parents=True, exist_ok=True)
            self._cache_file = tempfile.TemporaryFile(dir=self._source.cache)  # noqa: SIM115 - `close` closes it.
        offset = self._cache_file.tell()
        self._cache_file.write(content)
        self._cache_file.flush()
        self._cached_at[pack_id] = (offset, len(content))

    def inspect(self, pack_id: str) -> None:
        """Find out which blobs of a pack are intact. For a pack that no index lists, its own header is read."""
        if pack_id in self._inspected:
            return
        self._inspected.add(pack_id)
        self.progress(f"Examining the repository: {len(self._inspected)} packs")
        content = self.pack(pack_id)
        if pack_id in self.unindexed_packs:
            self._add_entries(pack_id, formats.entries_in(self.key, content))
        if not content or pack_id in self.bad_packs:
            for entry in self.entries[pack_id]:
                self._read_at(Place(pack_id, entry))

    def inspect_unindexed(self) -> None:
        for pack_id in sorted(self.unindexed_packs - self._inspected):
            self.inspect(pack_id)

    def _read_at(self, place: Place) -> bytes | None:
        if place in self._unreadable:
            return None
        sealed = self._sealed(place)
        entry = place.entry
        intact = self.key.open(sealed)
        if intact is None:
            self._flawed.add(place)
        candidates = self.key.guesses(sealed) if intact is None else [intact]
        for plain in candidates:
            content = decompress(plain, entry.size) if entry.uncompressed_length else plain
            if content is not None and formats.id_of(content) == entry.id:
                return content
        # The pack may still fit its name, if the blob was damaged before restic had sealed it.
        if place.pack in self.stored_packs and place.pack not in self.unavailable_packs:
            self.bad_packs.add(place.pack)
        self._flawed.add(place)
        self._unreadable.add(place)
        return None

    def verify(self, pack_id: str) -> None:
        """Like `inspect`, but read each blob even if the pack fits its name."""
        self.inspect(pack_id)
        for entry in self.entries[pack_id]:
            if Place(pack_id, entry) not in self._flawed:
                self._read_at(Place(pack_id, entry))

    def read(self, blob: Blob) -> bytes | None:
        """Return a blob's content, or None if no copy of it can be read."""
        content = self._read_known(blob)
        if content is None:
            self.inspect_unindexed()
            content = self._read_known(blob)
        return content

    def _read_known(self, blob: Blob) -> bytes | None:
        for place in self.places(blob):
            content = self._read_at(place)
            if content is not None:
                return content
        return None

    def _read_tree(self, tree_id: str) -> dict[str, Node] | None:
        content = self.read(Blob(TREE, tree_id))
        return None if content is None else formats.parse_tree(content)

    def places(self, blob: Blob) -> list[Place]:
        return self._places.get(blob, [])

    def blobs(self) -> list[Blob]:
        return list(self._places)

    def is_sound(self, blob: Blob) -> bool:
        """True if an index lists a copy of the blob that is not known to be damaged."""
        return any(place not in self._flawed and place.pack not in self.unindexed_packs for place in self.places(blob))

    def is_readable(self, blob: Blob) -> bool:
        return any(place not in self._unreadable for place in self.places(blob))

    def spans(self, node: Node) -> list[Span]:
        """Return where a file's blobs lie in it, or nothing if the sizes of several of them are not known."""
        sizes = {blob: self.places(blob)[0].entry.size for blob in node.blobs if self.places(blob)}
        unknown = [blob for blob in node.blobs if blob not in sizes]
        if len(unknown) > 1:
            return []
        rest = node.size - sum(sizes.get(blob, 0) for blob in node.blobs)
        spans = []
        offset = 0
        for blob in node.blobs:
            spans.append(Span(blob, offset, sizes.get(blob, rest)))
            offset += spans[-1].size
        return spans

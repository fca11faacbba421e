"""Adds blobs, index files and snapshots to a repository. Each file is read back before anything relies on it.

`backup repair` writes with this code, in restic's format. A blob is a piece of a file or the listing of a folder. Blobs
are stored together in files that are called packs, and index files say which pack has which blob.
"""

import json
import os
import socket
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

import msgspec

from hamail.disaster_recovery.backup.repositories import formats
from hamail.disaster_recovery.backup.repositories.formats import KINDS, Blob, Entry, Index, Pack
from hamail.disaster_recovery.backup.repositories.restic_errors import RepositoryError
from hamail.disaster_recovery.backup.repositories.sealing import Key
from hamail.disaster_recovery.backup.salvage.backends import INDEXES, LOCKS, PACKS, SNAPSHOTS, Backend

# A pack is finished when it reaches this size or this number of blobs.
PACK_BYTES = 16 << 20
PACK_BLOBS_MAX = 20_000
INDEX_BLOBS = 50_000  # A new index file is begun after this many blobs.
RENEW_LOCK_S = 240
LOCK_VALID_S = 1500  # An older lock is not renewed, because restic takes a lock for dead after 30 minutes.


def now_text() -> str:
    return datetime.now(UTC).isoformat()


class Lock:
    """A lock like the one that `restic backup` takes. It keeps a prune from removing what a repair has just added."""

    def __init__(self, backend: Backend, key: Key) -> None:
        self._backend = backend
        self._key = key
        self._name = ""  # The name of the lock's file in the repository, or "" before the lock is taken.
        self._renewed_at = 0.0

    def renew(self) -> None:
        """Take the lock, or renew it if that is due."""
        age_s = time.time() - self._renewed_at
        if self._name and age_s > LOCK_VALID_S:
            raise RepositoryError("locked", "the repair's lock on the repository has run out")
        if self._name and 0 <= age_s < RENEW_LOCK_S:
            return
        record = {"time": now_text(), "exclusive": False, "hostname": socket.gethostname(), "pid": os.getpid()}
        sealed = self._key.seal(json.dumps(record).encode())
        self._renewed_at = time.time()
        self._backend.put(LOCKS, formats.id_of(sealed), sealed)
        self.release()  # This removes the previous file, now that the new one is stored.
        self._name = formats.id_of(sealed)

    def release(self) -> None:
        if self._name:
            with suppress(RepositoryError, OSError):  # restic removes the lock of a process that has ended.
                self._backend.remove(LOCKS, self._name)


class Writer:
    """Collects blobs into packs and stores them, and renews the lock before each change."""

    def __init__(self, backend: Backend, key: Key, lock: Lock) -> None:
        self.backend = backend
        self._key = key
        self._lock = lock
        self.added: set[Blob] = set()
        self._pack_contents = {kind: bytearray() for kind in KINDS}  # restic keeps data and trees in separate packs.
        self._entries: dict[str, list[Entry]] = {kind: [] for kind in KINDS}
        self._unindexed: list[Pack] = []

    def add(self, kind: str, content: bytes) -> str:
        """Add a blob and return its ID. It is in the repository only after `flush`."""
        blob = Blob(kind, formats.id_of(content))
        if blob not in self.added:
            self.added.add(blob)
            sealed = self._key.seal(content)
            self._entries[kind].append(
                Entry(id=blob.id, type=kind, offset=len(self._pack_contents[kind]), length=len(sealed))
            )
            self._pack_contents[kind] += sealed
            if len(self._pack_contents[kind]) >= PACK_BYTES or len(self._entries[kind]) >= PACK_BLOBS_MAX:
                self._finish_pack(kind)
        return blob.id

    def _finish_pack(self, kind: str) -> None:
        entries = self._entries[kind]
        if entries:
            pack_id = self._put(PACKS, bytes(self._pack_contents[kind]) + formats.pack_ending(self._key, entries))
            self._unindexed.append(Pack(id=pack_id, blobs=entries))
            self._pack_contents[kind] = bytearray()
            self._entries[kind] = []

    def flush(self, other_packs: Iterable[Pack] = ()) -> None:
        """Store the blobs that were added, and list them in the index, together with `other_packs`."""
        for kind in KINDS:
            self._finish_pack(kind)
        batches: list[list[Pack]] = [[]]
        blobs = 0
        for pack in (*self._unindexed, *other_packs):
            if blobs >= INDEX_BLOBS:
                batches.append([])
                blobs = 0
            batches[-1].append(pack)
            blobs += len(pack.blobs)
        for batch in filter(None, batches):
            self._put(INDEXES, self._key.seal(msgspec.json.encode(Index(packs=batch))))
        self._unindexed = []

    def add_snapshot(self, snapshot: Mapping[str, Any]) -> str:
        self.flush()
        stored = {name: value for name, value in snapshot.items() if name not in ("id", "short_id")}
        return self._put(SNAPSHOTS, self._key.seal(json.dumps(stored).encode()))

    def _put(self, kind: str, content: bytes) -> str:
        self._lock.renew()
        name = formats.id_of(content)
        self.backend.put(kind, name, content)
        if self.backend.get(kind, name) != content:
            reason = f"the repository has not stored {kind}/{name} correctly"
            raise RepositoryError("damaged", reason, "Check the disk of the repository's server")
        return name

    def remove(self, kind: str, name: str) -> None:
        self._lock.renew()
        self.backend.remove(kind, name)

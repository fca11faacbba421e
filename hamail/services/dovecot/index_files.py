"""Reads which mails one of Dovecot's indexes lists, without Dovecot and without changing a file.

An index is a file NAME with the state at some time, and the logs NAME.log.2 and NAME.log with the later changes.
The formats are the same in Dovecot 2.3 and 2.4. Users own these files, so nothing in them is trusted.
"""

import os
import stat
import struct
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from hamail.system import safe_walk
from hamail.system.open_files import open_descriptor

FOLDER_INDEX = "dovecot.index"
MAP_INDEX = "dovecot.map.index"  # It tells where each mail of an mdbox is, and how many folders have it.
BYTES_MAX = 256 << 20
INDEX_HEADER = struct.Struct("=2xHII4xI12xI24xI4xI")
LOG_HEADER = struct.Struct("=2xHIII")
EXTENSION_HEADER = struct.Struct("=I4xH4xH")
PLACE = struct.Struct("=III")
REFERENCES = struct.Struct("=H")
# The kinds of the records in a log.
APPEND = 0x2
EXTENSION_INTRO = 0x40
EXTENSION_UPDATE = 0x200
EXTENSION_INCREASE = 0x1000
EXPUNGE_RANGES = 0xCD91
EXPUNGE_GUIDS = 0xED90
EXTERNAL = 0x10000000  # Without this flag, an expunge has only been requested.


class Place(NamedTuple):
    """Where a mail lies in the files of an mdbox."""

    file_number: int
    offset: int
    size: int


class Log(NamedTuple):
    index_id: int
    sequence: int
    is_first: bool  # The index was created or rebuilt when this log began.
    start: int
    data: bytes


@dataclass
class Index:
    uids: set[int] = field(default_factory=set)
    # Only the map of an mdbox has these.
    places: dict[int, Place] = field(default_factory=dict)
    references: dict[int, int] = field(default_factory=dict)


def read_index(folder: int, name: str) -> Index | None:
    """Return the index in an open folder, or None if it is missing or damaged."""
    try:
        return _Reader(is_map=name == MAP_INDEX).read(folder, name)
    except (OSError, struct.error, ValueError):
        return None


def _read_file(folder: int, name: str) -> bytes:
    found = safe_walk.stat_entry(folder, name)
    if found is None or not stat.S_ISREG(found.st_mode):
        return b""
    if found.st_size > BYTES_MAX:
        raise ValueError(f"{name} is too large")
    with suppress(FileNotFoundError), open_descriptor(name, safe_walk.FILE, dir_fd=folder) as file:
        return os.pread(file, found.st_size, 0)
    return b""


def _read_log(folder: int, name: str) -> Log | None:
    data = _read_file(folder, name)
    if len(data) < LOG_HEADER.size:
        return None
    start, index_id, sequence, previous_sequence = LOG_HEADER.unpack_from(data)
    return Log(index_id, sequence, previous_sequence == 0, start, data)


def _records(data: bytes, start: int) -> Iterator[tuple[int, bytes]]:
    """Yield the kind and the body of each whole record. Its size is stored in units of 4, with 7 bits in each byte."""
    while start + 8 <= len(data):
        packed = int.from_bytes(data[start : start + 4], "big")
        size = (packed & 0x7F) << 2 | (packed >> 8 & 0x7F) << 9 | (packed >> 16 & 0x7F) << 16
        size |= (packed >> 24 & 0x7F) << 23
        if packed & 0x80808080 != 0x80808080 or size < 8 or start + size > len(data):
            return
        yield struct.unpack_from("=I", data, start + 4)[0], data[start + 8 : start + size]
        start += size


def _aligned(offset: int) -> int:
    return (offset + 7) // 8 * 8


class _Reader:
    def __init__(self, is_map: bool) -> None:
        self._is_map = is_map
        self._index = Index()
        self._extension_bytes = 0  # The record size of the extension that the log's next updates are meant for.

    def read(self, folder: int, name: str) -> Index | None:
        base = _read_file(folder, name)
        newest = _read_log(folder, f"{name}.log")
        if not base and newest is None:
            return None
        sequence = 0
        offset = 0
        if base:
            _, _, _, index_id, _, sequence, offset = INDEX_HEADER.unpack_from(base)
            is_outdated = newest and (newest.index_id != index_id or (newest.is_first and newest.sequence > sequence))
            if is_outdated:
                sequence = 0
            else:
                self._load(base)
        logs = [newest]
        if newest and newest.sequence > sequence and not newest.is_first:
            logs.insert(0, _read_log(folder, f"{name}.log.2"))
        for log in logs:
            if log and log.sequence >= sequence:
                start = offset if log.sequence == sequence else log.start
                for kind, body in _records(log.data, start):
                    self._apply(kind, body)
        return self._index

    def _load(self, base: bytes) -> None:
        extensions_start, records_start, record_bytes, _, count, _, _ = INDEX_HEADER.unpack_from(base)
        records_end = records_start + count * record_bytes
        if record_bytes < 8 or records_end > len(base):
            raise ValueError("the index is cut off")
        records = base[records_start:records_end]

        def column(offset: int, layout: str) -> Iterator[tuple[int, ...]]:
            rest = record_bytes - offset - struct.calcsize(f"={layout}")
            return struct.iter_unpack(f"={offset}x{layout}{rest}x", records)

        uids = [uid for (uid,) in column(0, "I")]
        self._index.uids = set(uids)
        if not self._is_map:
            return
        offsets = _extension_offsets(base, extensions_start, records_start)
        if b"map" in offsets:
            self._index.places = dict(zip(uids, map(Place._make, column(offsets[b"map"], "III")), strict=True))
        if b"ref" in offsets:
            counts = [references for (references,) in column(offsets[b"ref"], "H")]
            self._index.references = dict(zip(uids, counts, strict=True))

    def _apply(self, flagged_kind: int, body: bytes) -> None:
        kind = flagged_kind % EXTERNAL
        uids = self._index.uids
        if kind == APPEND:
            uids.update(uid for (uid,) in struct.iter_unpack("=I4x", body))
        elif kind == EXPUNGE_GUIDS and flagged_kind & EXTERNAL:
            uids.difference_update(uid for (uid,) in struct.iter_unpack("=I16x", body))
        elif kind == EXPUNGE_RANGES and flagged_kind & EXTERNAL:
            for first, last in struct.iter_unpack("=II", body):
                is_short = last - first < len(uids)
                gone = range(first, last + 1) if is_short else [uid for uid in uids if first <= uid <= last]
                uids.difference_update(gone)
        elif self._is_map:
            self._apply_to_map(kind, body)

    def _apply_to_map(self, kind: int, body: bytes) -> None:
        """A map has two extensions, which differ in the size of their records."""
        index = self._index
        if kind == EXTENSION_INTRO:
            (self._extension_bytes,) = struct.unpack_from("=12xH", body)
        elif kind == EXTENSION_UPDATE and self._extension_bytes == PLACE.size:
            for uid, file_number, offset, size in struct.iter_unpack("=IIII", body):
                index.places[uid] = Place(file_number, offset, size)
        elif kind == EXTENSION_UPDATE and self._extension_bytes == REFERENCES.size:
            index.references.update(struct.iter_unpack("=IH2x", body))
        elif kind == EXTENSION_INCREASE and self._extension_bytes == REFERENCES.size:
            for uid, difference in struct.iter_unpack("=Ii", body):
                index.references[uid] = index.references.get(uid, 0) + difference


def _extension_offsets(base: bytes, start: int, end: int) -> dict[bytes, int]:
    """Map the name of each extension to the position of its data in a record."""
    offsets = {}
    position = _aligned(start)
    while position + EXTENSION_HEADER.size <= end:
        header_bytes, record_offset, name_bytes = EXTENSION_HEADER.unpack_from(base, position)
        name_start = position + EXTENSION_HEADER.size
        offsets[base[name_start : name_start + name_bytes]] = record_offset
        position = _aligned(name_start + name_bytes) + _aligned(header_bytes)
    return offsets

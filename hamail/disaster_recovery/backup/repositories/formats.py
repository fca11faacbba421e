"""Defines, parses and encodes the records of a restic repository: index files, the headers of packs, and trees.

restic cuts files into pieces, which are called blobs, and stores many blobs in one file, a pack. Index files say which
pack has which blob. A tree is a blob that lists a folder. To seal means to encrypt and authenticate.
"""

import codecs
import hashlib
import os
import re
import struct
from collections.abc import Container, Sequence
from typing import NamedTuple

import msgspec
from msgspec import Struct

from hamail.disaster_recovery.backup.repositories.sealing import OVERHEAD, Key

DATA = "data"
TREE = "tree"
KINDS = (DATA, TREE)  # A pack's header numbers them in this order, and adds COMPRESSED if they are.
COMPRESSED = 2
_NUMBER = struct.Struct("<I")  # A length in a pack's header: 32 bits, little-endian.
_ID_BYTES = 32
# Matches an escape in a Go string literal, such as \u00e4, \xff or \n.
_ESCAPE = re.compile(rb"\\(u[0-9a-f]{4}|U[0-9a-f]{8}|x[0-9a-f]{2}|.)")


class Blob(NamedTuple):
    """Identifies a piece of a file (DATA) or a folder's listing (TREE) by the SHA-256 of its content."""

    kind: str
    id: str


class Entry(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """Where a blob lies in its pack."""

    id: str
    type: str
    offset: int
    length: int
    uncompressed_length: int = 0  # This is 0 if the blob is not compressed.

    @property
    def blob(self) -> Blob:
        return Blob(self.type, self.id)

    @property
    def size(self) -> int:
        return self.uncompressed_length or self.length - OVERHEAD


class Pack(Struct, frozen=True, kw_only=True):
    id: str
    blobs: list[Entry]


class Index(Struct, frozen=True, kw_only=True):
    packs: list[Pack]


class Attribute(Struct, frozen=True):
    name: str
    value: bytes | None = None


class Node(Struct, frozen=True, kw_only=True, gc=False):
    """A file, folder or link in a tree."""

    name: str
    type: str
    mode: int = 0
    mtime: str = ""
    uid: int = 0
    gid: int = 0
    size: int = 0
    links: int = 0
    inode: int = 0
    device_id: int = 0
    content: tuple[str, ...] | None = None  # The IDs of a file's data blobs.
    subtree: str = ""  # The ID of a folder's tree blob.
    linktarget: str = ""
    linktarget_raw: bytes | None = None
    extended_attributes: tuple[Attribute, ...] | None = None

    @property
    def blobs(self) -> list[Blob]:
        return [Blob(DATA, blob_id) for blob_id in self.content or ()]


class _Tree(Struct):
    nodes: list[Node] | None = None


def id_of(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def file_name(quoted: str) -> str:
    """Decode a file name, which restic stores with the escapes of Go's string literals."""

    def unescape(escape: re.Match[bytes]) -> bytes:
        character = codecs.decode(escape[0], "unicode_escape")
        return character.encode("latin-1" if escape[1].startswith(b"x") else "utf-8")

    return os.fsdecode(_ESCAPE.sub(unescape, quoted.encode()))


def parse_tree(content: bytes, only: Container[str] | None = None) -> dict[str, Node]:
    """Return all nodes, or `only` those with these names. A name that would lead out of its folder is left out."""
    nodes = {}
    for node in msgspec.json.decode(content, type=_Tree).nodes or ():
        name = node.name if node.name.isascii() and "\\" not in node.name else file_name(node.name)
        if only is not None and name not in only:
            continue
        if name not in ("", ".", "..") and "/" not in name and "\0" not in name:
            nodes[name] = node
    return nodes


def pack_ending(key: Key, entries: Sequence[Entry]) -> bytes:
    """Return what follows the blobs in a pack: the sealed header, and its length."""
    header = bytearray()
    for entry in entries:
        header.append(KINDS.index(entry.type) + (COMPRESSED if entry.uncompressed_length else 0))
        header += _NUMBER.pack(entry.length)
        if entry.uncompressed_length:
            header += _NUMBER.pack(entry.uncompressed_length)
        header += bytes.fromhex(entry.id)
    sealed = key.seal(bytes(header))
    return sealed + _NUMBER.pack(len(sealed))


def entries_in(key: Key, pack: bytes) -> list[Entry]:
    """Return what a pack's own header lists, or nothing if it cannot be read."""
    end = len(pack) - _NUMBER.size
    start = end - int.from_bytes(pack[end:], "little")
    if start < 0:
        return []
    # `open` returns None for a damaged header. A guess counts as right if its blobs end where the header starts.
    header = key.open(pack[start:end])
    candidates = [header] if header else key.guesses(pack[start:end])
    for candidate in candidates:
        entries = _parse_header(candidate)
        if sum(entry.length for entry in entries) == start:
            return entries
    return []


def _parse_header(header: bytes) -> list[Entry]:
    entries = []
    offset = 0
    position = 0
    while position < len(header):
        is_compressed, kind = divmod(header[position], COMPRESSED)
        id_start = position + 1 + _NUMBER.size * (2 if is_compressed else 1)
        if is_compressed > 1 or id_start + _ID_BYTES > len(header):
            return []
        (length,) = _NUMBER.unpack_from(header, position + 1)
        (size,) = _NUMBER.unpack_from(header, position + 1 + _NUMBER.size) if is_compressed else (0,)
        position = id_start + _ID_BYTES
        blob_id = header[id_start:position].hex()
        entries.append(Entry(id=blob_id, type=KINDS[kind], offset=offset, length=length, uncompressed_length=size))
        offset += length
    return entries

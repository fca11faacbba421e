"""The list of the floating addresses' connections, which the active node keeps on the storage for its successor.

Each entry is a connection, and the time at which it was known to be open. New entries are appended, so the cost of a
write does not grow with the number of clients. The file is open only during a write, so the storage can be unmounted.
Its name begins with ".hamail", which keeps it out of backups and of the far copy.
"""

import os
import struct
import time
from collections.abc import Mapping
from contextlib import suppress
from ipaddress import ip_address
from itertools import islice
from pathlib import Path

from hamail.services.drain.connections import ends_of
from hamail.system.disk import RealDisk, read_own_file, write_atomically

NAME = ".hamail-clients"
ENTRY = struct.Struct("!36sQ")
ENTRIES_MAX = 100_000
BROADCAST = b"\xff" * 4
RENEWAL_S = 300  # The list is rewritten at this interval, with the present time and without closed connections.
STALE_S = 30 * 60 + RENEWAL_S  # A mail program renews IDLE within half an hour, and then notices the move anyway.
SURPLUS_ENTRIES = 1000  # It is rewritten earlier if it has doubled, and has grown by this many more.


def _is_plausible(connection: bytes) -> bool:
    server, server_port, client, client_port = ends_of(connection)
    address = ip_address(client)
    is_special = address.is_multicast or address.is_unspecified or address.is_loopback or client == BROADCAST
    return len(client) == len(server) and not is_special and bool(server_port and client_port)


def _encode(entries: Mapping[bytes, int]) -> bytes:
    return b"".join(ENTRY.pack(*entry) for entry in islice(entries.items(), ENTRIES_MAX))


class ClientList:
    """The list on the storage at this mount point. A write raises OSError."""

    def __init__(self, mount_point: Path) -> None:
        self._path = mount_point / NAME
        self.connections: set[bytes] = set()  # What this process has written to it.
        self._limit = 0
        self._written: os.stat_result | None = None

    def read(self) -> dict[bytes, int]:
        """Return the entries that are neither stale nor damaged. A file that root has not written counts as empty."""
        data = b""
        with suppress(OSError):
            data = read_own_file(self._path, 2 * ENTRIES_MAX * ENTRY.size) or b""
        entries = ENTRY.iter_unpack(data[: len(data) - len(data) % ENTRY.size])
        now_s = time.time()
        return {one: seen_s for one, seen_s in entries if abs(now_s - seen_s) < STALE_S and _is_plausible(one)}

    @property
    def is_overgrown(self) -> bool:
        return len(self.connections) > self._limit

    def replace(self, entries: Mapping[bytes, int]) -> None:
        self._require_storage()
        if entries or self.connections or self._written is None:  # A server without clients writes nothing.
            write_atomically(RealDisk(), self._path, _encode(entries))
            self._written = self._path.lstat()
        self.connections = set(entries)
        self._limit = 2 * len(entries) + SURPLUS_ENTRIES

    def add(self, connections: set[bytes]) -> None:
        """Append the connections that are not listed yet. Call `replace` first, and again after an error."""
        new = connections - self.connections
        if not new:
            return
        self._require_storage()
        written, self._written = self._written, None
        with open(os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_NOFOLLOW | os.O_NONBLOCK), "ab") as file:
            # The storage's top folder may belong to a mail user, who could put another file in this place.
            found = os.fstat(file.fileno())
            if written is None or not os.path.samestat(found, written) or found.st_uid != written.st_uid:
                raise OSError(f"{self._path} has been replaced")
            file.write(_encode(dict.fromkeys(new, int(time.time()))))
            file.flush()
            os.fdatasync(file)
        self._written = written
        self.connections |= new

    def _require_storage(self) -> None:
        if not self._path.parent.is_mount():
            raise OSError(f"{self._path.parent} is not mounted")

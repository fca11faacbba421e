"""Two small files that hamaild keeps outside the Raft log: the revoked leases, and when each group last ran here.

A lease is identified by its group and a number, the epoch. A node that has revoked a lease must never renew it, or the
old and the new active node could run the group at the same time. So the revoked epochs are synced to disk with a
checksum. If that file is damaged, the node does not vote.
"""

import asyncio
import contextlib
from pathlib import Path
from zlib import crc32

import msgspec

from hamail.core.model.base import Epoch, GroupName
from hamail.core.node.last_served import LastServedTracker
from hamail.system.disk import Disk, RealDisk, write_atomically
from hamail.system.errors import HamailError
from hamail.system.stored_records import HintRecord
from hamail.system.tasks import BackgroundLoop

_MAGIC = b"hamail-barred-1\n"


class RevokedEpochsError(HamailError):
    """The file of revoked leases is damaged, or cannot be read or written, so this node must not vote.

    The message is meant for the administrator.
    """


class RevokedEpochsFile:
    """The file of revoked leases. It consists of `_MAGIC`, a four-byte CRC-32, and the epochs as msgpack."""

    def __init__(self, path: Path, disk: Disk | None = None) -> None:
        self._path = path
        self._disk = disk or RealDisk()

    def load(self) -> dict[GroupName, Epoch]:
        """Return the number (epoch) of each group's revoked lease, or {} if the file does not exist.

        Raises RevokedEpochsError if the file is unreadable or damaged.
        """
        try:
            data = self._disk.read(self._path)
        except FileNotFoundError:
            return {}
        except OSError as e:
            raise RevokedEpochsError(f"{self._path} cannot be read: {e.strerror}") from e
        header_size = len(_MAGIC) + 4
        body = data[header_size:]
        if not data.startswith(_MAGIC) or int.from_bytes(data[len(_MAGIC) : header_size], "big") != crc32(body):
            raise RevokedEpochsError(
                f"{self._path} is damaged; this node cannot know what it has promised and must not vote"
            )
        try:
            return msgspec.msgpack.decode(body, type=dict[str, int])
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as e:
            raise RevokedEpochsError(f"{self._path} is damaged: {e}") from e

    def save(self, revoked_epochs: dict[GroupName, Epoch]) -> None:
        """Write the number (epoch) of each group's revoked lease to disk, and sync it.

        Raises RevokedEpochsError if the write fails. The node must then stop voting.
        """
        body = msgspec.msgpack.encode(revoked_epochs)
        try:
            write_atomically(self._disk, self._path, _MAGIC + crc32(body).to_bytes(4, "big") + body)
        except OSError as e:
            raise RevokedEpochsError(f"{self._path} cannot be written: {e.strerror}") from e


# Each mail server regularly saves the time at which it last ran each group. After an outage of the whole cluster, the
# history uses that time to show when the service stopped.

SAVE_INTERVAL_S = 10.0
BYTES_MAX = 1 << 16  # No more than this is read from that file.

_LAST_SERVED = HintRecord(dict[GroupName, int], durable=False, bytes_max=BYTES_MAX)


def load_last_served(path: Path) -> dict[GroupName, int]:
    """Return when this node last ran each group, for display in the history. Return {} if the file is unreadable."""
    return _LAST_SERVED.read(path) or {}


def save_last_served(path: Path, served: dict[GroupName, int]) -> None:
    """Save when this node last ran each group.

    The file is not synced. Frequent syncs would slow down mail, and a crash loses only a few seconds of this record.
    """
    with contextlib.suppress(OSError):  # Ignore write errors, because a separate check already reports a full disk.
        _LAST_SERVED.write(path, served)


class LastServedWriter(BackgroundLoop):
    """Saves when each group last served clients: regularly while that changes, and when hamaild stops."""

    def __init__(self, served: LastServedTracker, path: Path) -> None:
        self._served = served
        self._path = path
        super().__init__("record of served groups")

    async def stop(self) -> None:
        await super().stop()
        save_last_served(self._path, dict(self._served.at_ms))

    async def _run(self) -> None:
        saved: dict[GroupName, int] = {}
        while True:
            await asyncio.sleep(SAVE_INTERVAL_S)
            current = dict(self._served.at_ms)
            if current != saved:
                await asyncio.to_thread(save_last_served, self._path, current)
                saved = current

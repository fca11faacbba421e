"""Saves on a mail server's disk when each group was last served, for the history after the whole cluster was off."""

import asyncio
import contextlib
from pathlib import Path

import msgspec

from hamail.core.node.last_served import Served
from hamail.model.ids import GroupName
from hamail.tasks import Supervisor

EVERY_S = 10.0
BYTES_MAX = 1 << 16


def load(path: Path) -> dict[GroupName, int]:
    """Empty if nothing readable was saved. Only the history would have used it."""
    try:
        with path.open("rb") as file:
            return msgspec.json.decode(file.read(BYTES_MAX), type=dict[str, int])
    except (OSError, msgspec.MsgspecError, ValueError, RecursionError):
        return {}


def save(path: Path, served: dict[GroupName, int]) -> None:
    """Not synced: an fsync every few seconds would cost mail more than the last seconds before a crash are worth."""
    new = path.with_name(f"{path.name}.new")
    with contextlib.suppress(OSError):  # a full disk is reported elsewhere
        new.write_bytes(msgspec.json.encode(served))
        new.replace(path)


class ServedKeeper:
    def __init__(self, served: Served, path: Path) -> None:
        self._served, self._path = served, path
        self._tasks = Supervisor()

    def start(self) -> None:
        self._tasks.restart_on_failure("record of served groups", self._often)

    async def stop(self) -> None:
        await self._tasks.stop()
        save(self._path, dict(self._served.at_ms))

    async def _often(self) -> None:
        saved: dict[GroupName, int] = {}
        while True:
            await asyncio.sleep(EVERY_S)
            known = dict(self._served.at_ms)
            if known != saved:
                await asyncio.to_thread(save, self._path, known)
                saved = known

"""Has hamail-ping.service ping the gateway, and passes the results to the engine."""

import asyncio
import contextlib
from collections.abc import Callable
from pathlib import Path

import structlog

from hamail.core.engine.engine import Engine
from hamail.model.thresholds import GATEWAY, Gateway, Level, Reach, Reading

SOCKET_NAME = "ping.sock"  # next to the executor's
SILENT_S = 4.0  # less than the shortest `lost_after`
AGAIN_S = 3.0
TRIES_QUIET = 3  # the socket may come up after hamaild, and the service needs time to start
UNCHECKED = -1  # the reading's value if nothing can be pinged

log = structlog.get_logger("hamail")


class GatewayWatch:
    def __init__(self, engine: Engine, folder: Path, changed: Callable[[], None]) -> None:
        self._engine = engine
        self._duty = engine.local.gateway
        self._socket = folder / SOCKET_NAME
        self._changed = changed
        self._addresses = ""
        self._failures = 0

    def reading(self) -> Reading | None:
        """None while there is nothing to say yet."""
        reach, me = self._duty.reach, self._engine.me
        if self._engine.spec.gateway is None:
            return None
        if self._failures >= TRIES_QUIET:
            return Reading(measure=GATEWAY, value=UNCHECKED, node=me, level="warning")
        if reach in (Reach.UNKNOWN, Reach.DOUBTFUL):
            return None  # the last reading stands
        level: Level = "warning" if reach.missing else ""
        return Reading(measure=GATEWAY, value=int(not reach.missing), node=me, where=self._addresses, level=level)

    async def run(self) -> None:
        while True:
            if (check := self._engine.spec.gateway) is not None:
                try:
                    await self._follow(check)
                    continue
                except (OSError, TimeoutError, ValueError) as error:
                    self._failures += 1
                    if self._failures == TRIES_QUIET:
                        log.warning("the gateway cannot be pinged", socket=str(self._socket), error=repr(error))
                finally:
                    self._duty.pinged(None)
            await asyncio.sleep(AGAIN_S)

    async def _follow(self, check: Gateway) -> None:
        """Until the configuration names other addresses."""
        reader, writer = await asyncio.open_unix_connection(self._socket)
        with contextlib.closing(writer):
            writer.write(" ".join(check.addresses).encode() + b"\n")
            counts = not self._engine.local.witness  # a witness elsewhere may never have had a way there
            while (now := self._engine.spec.gateway) is not None and now.addresses == check.addresses:
                async with asyncio.timeout(SILENT_S):
                    answered, *addresses = (await reader.readline()).decode().split()
                self._failures, self._addresses = 0, ", ".join(addresses)
                counts = counts or answered == "1"
                before = self._duty.reach
                self._duty.pinged(answered == "1" if counts else None)
                if self._duty.reach is not before:
                    self._changed()

"""Has hamail-ping.service ping the gateway, and passes the results to the engine."""

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from pathlib import Path

import structlog

from hamail.core.engine.engine import Engine
from hamail.core.node.gateway_duty import ROUND_MS
from hamail.model.thresholds import (
    CANNOT_PING,
    GATEWAY,
    LOSSY,
    LOST,
    NEVER_ANSWERED,
    REACHED,
    Gateway,
    Level,
    Reach,
    Reading,
)
from hamail.tasks import in_thread

SOCKET_NAME = "ping.sock"  # next to the executor's
SILENT_S = 4.0  # less than the shortest `lost_after`
AGAIN_S = 3.0
TRIES_QUIET = 3  # the socket may come up after hamaild, and the service needs time to start
MARK_NAME = "gateway"  # in the state folder: the addresses that have answered
LOSSY_ROUNDS = 90  # longer than it takes to become steady

log = structlog.get_logger("hamail")


class GatewayWatch:
    """A node can only lose a gateway that it has had: one that never answers may just ignore this node's pings."""

    def __init__(self, engine: Engine, folder: Path, state: Path, changed: Callable[[], None]) -> None:
        self._engine = engine
        self._duty = engine.local.gateway
        self._socket = folder / SOCKET_NAME
        self._mark = state / MARK_NAME
        self._changed = changed
        self._addresses = ""
        self._failures = 0
        self._unsteady = 0  # rounds since it was last reached

    def reading(self) -> Reading | None:
        """None while there is nothing new to say."""
        if (value := self._value()) is None:
            return None
        level: Level = "" if value == REACHED else "warning"
        return Reading(measure=GATEWAY, value=value, node=self._engine.me, where=self._addresses, level=level)

    def _value(self) -> float | None:
        check, reach = self._engine.spec.gateway, self._duty.reach
        if check is None:
            return None
        if self._failures >= TRIES_QUIET:
            return CANNOT_PING
        if reach is Reach.UNKNOWN:  # a witness elsewhere need not have a way there
            waited = self._unsteady * ROUND_MS >= check.lost_after_ms and not self._engine.local.witness
            return NEVER_ANSWERED if waited else None
        if reach is Reach.DOUBTFUL:
            return LOSSY if self._unsteady >= LOSSY_ROUNDS else None
        return LOST if reach.missing else REACHED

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
        marked = await asyncio.to_thread(self._marked)
        reader, writer = await asyncio.open_unix_connection(self._socket)
        with contextlib.closing(writer):
            writer.write(" ".join(check.addresses).encode() + b"\n")
            had, self._unsteady = False, 0
            while (now := self._engine.spec.gateway) is not None and now.addresses == check.addresses:
                async with asyncio.timeout(SILENT_S):
                    answered, *addresses = (await reader.readline()).decode().split()
                before, self._failures, self._addresses = self._value(), 0, ", ".join(addresses)
                if answered == "1" and addresses and addresses != marked:
                    marked = addresses
                    in_thread("gateway mark", partial(self._write_mark, marked))
                if not had and marked and addresses in (marked, []):
                    had, self._unsteady = True, 0
                self._duty.pinged(answered == "1" if had else None)
                self._unsteady = 0 if self._duty.reach is Reach.REACHED else self._unsteady + 1
                if self._value() != before:
                    self._changed()

    def _marked(self) -> list[str]:
        with contextlib.suppress(OSError, ValueError):
            return self._mark.read_text().split()
        return []

    def _write_mark(self, addresses: list[str]) -> None:
        with contextlib.suppress(OSError):
            self._mark.write_text(" ".join(addresses))

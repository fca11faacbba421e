"""Collects this node's readings, judges them, and shares them with the other nodes apart from the heartbeats."""

import asyncio
import contextlib
import math
import time
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from hamail.core.engine.engine import Engine
from hamail.daemon import gauges
from hamail.daemon.gateway_watch import GatewayWatch
from hamail.daemon.room import RoomWatch
from hamail.model.ids import NodeName
from hamail.model.messages import AnyMessage, ReadingsTold
from hamail.model.thresholds import GATEWAY, MEASURES, Reading
from hamail.monitoring import levels
from hamail.monitoring.troubles import FULL
from hamail.tasks import Supervisor

EVERY_S = 10.0
SEND_S = 29.0  # and at once when a level changes
KEPT_S = 100.0  # of a node that has fallen silent
KEPT_MOVING_S = 300.0  # of a group: its alerts last through a failover, until the next node has measured
FIRST_S = 0.25
FIRST_TRIES = 20
READINGS_MAX = 2000  # from one node


class Readings:
    def __init__(
        self, engine: Engine, send: Callable[[NodeName, AnyMessage], bool], room: RoomWatch, folder: Path
    ) -> None:
        """`folder`: the executor's, which also has the agents' readings and the socket for pings."""
        self._engine = engine
        self._send = send
        self._room = room
        self._gauges = gauges.Gauges(folder)
        self._hurry = asyncio.Event()
        self._gateway = GatewayWatch(engine, folder, room.path, self._hurry.set)
        self._levels = levels.Levels()
        self._known: dict[levels.Key, tuple[Reading, float]] = {}  # each with the time when it is forgotten
        self._own: tuple[Reading, ...] = ()
        self._full: dict[levels.Key, float] = {}
        self._heard: set[NodeName] = set()
        self._sent_s = -math.inf
        self._tasks = Supervisor()

    def start(self) -> None:
        self._tasks.restart_on_failure("readings", self._often)
        self._tasks.restart_on_failure("gateway watch", self._gateway.run)

    async def stop(self) -> None:
        await self._tasks.stop()

    def known(self) -> tuple[Reading, ...]:
        """Of all nodes, for the status."""
        now_s, state = time.monotonic(), self._engine.state
        fresh = (reading for reading, until_s in self._known.values() if now_s < until_s)
        return (*filter(self._applies, fresh), *levels.ages(state, self._engine.at_ms))

    def hear(self, sender: NodeName, message: ReadingsTold) -> None:
        """After a restart hamaild asks for all that is known, its own levels included, so that no alert ends."""
        if message.asks:
            self._send(sender, ReadingsTold(readings=tuple(r for r in self.known() if r.node)))
            return
        first = sender not in self._heard
        self._heard.add(sender)
        given = (r for r in message.readings[:READINGS_MAX] if self._applies(r) and math.isfinite(r.value + r.total))
        self._keep(sender, [r for r in given if r.node == sender or (first and levels.key_of(r) not in self._known)])

    def _applies(self, reading: Reading) -> bool:
        """The configuration may have changed since it was measured."""
        spec = self._engine.spec
        if reading.node not in spec.nodes:
            return False
        if reading.measure == GATEWAY:
            return spec.gateway is not None
        group = spec.groups.get(reading.group)
        configured = group is not None and any(r.name == reading.resource for r in group.resources)
        return reading.measure in MEASURES and (configured or not reading.group)

    def _keep(self, node: NodeName, readings: list[Reading]) -> None:
        """What the agents of `node` no longer measure is dropped at once. The rest may only be missing for a moment."""
        now_s = time.monotonic()
        self._known = {
            key: (reading, until_s)
            for key, (reading, until_s) in self._known.items()
            if now_s < until_s and not (reading.group and key[-1] == node)
        }
        for reading in readings:
            key = levels.key_of(reading)
            self._known[key] = (reading, now_s + (KEPT_S if key[-1] else KEPT_MOVING_S))

    async def _often(self) -> None:
        await self._ask_peers()
        while True:
            self._hurry.clear()
            await self.measure()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(EVERY_S):
                    await self._hurry.wait()

    async def _ask_peers(self) -> None:
        for _ in range(FIRST_TRIES):
            unheard = self._engine.members.peers.keys() - self._heard
            if not unheard and self._engine.caught_up:
                return
            for peer in unheard if self._engine.state.edition else ():
                self._send(peer, ReadingsTold(asks=True))
            await asyncio.sleep(FIRST_S)

    async def measure(self) -> None:
        engine = self._engine
        epochs = {name: status.epoch for name, status in engine.local.held.items()}
        found = await asyncio.to_thread(self._gauges.read, epochs)
        found += gauges.of_disk(self._room.seen, self._room.path)
        if engine.clocks.sure:
            found.append(Reading(measure="clock_offset", value=engine.clocks.ahead_ms(engine.me) / 1000))
        own = [self._judged(reading) for r in found if self._applies(reading := replace(r, node=engine.me))]
        own += filter(None, [self._gateway.reading()])
        news, self._own = _levels_of(own) != _levels_of(self._own), tuple(own)
        self._keep(engine.me, own)
        if engine.state.edition and (news or time.monotonic() - self._sent_s >= SEND_S):  # 0.1.0 would hang up
            self._sent_s = time.monotonic()
            for peer in engine.members.peers:
                self._send(peer, ReadingsTold(readings=self._own))

    def _was_full(self, reading: Reading) -> bool:
        """Was it taken while the storage was full? That has an alert of its own, and must not outlive it."""
        key, troubles = levels.key_of(reading), self._engine.local.troubles.known().get(reading.group, {})
        if any(trouble.cause == FULL for trouble in troubles.values()):
            self._full[key] = reading.value
        elif self._full.get(key) != reading.value:
            self._full.pop(key, None)
        return key in self._full

    def _judged(self, reading: Reading) -> Reading:
        if reading.measure.startswith("storage_") and self._was_full(reading):
            return reading
        before, _ = self._known.get(levels.key_of(reading), (None, 0))
        threshold = levels.threshold_of(self._engine.spec.thresholds, reading.measure)
        return self._levels.judge(reading, threshold, before, int(time.monotonic() * 1000))


def _levels_of(readings: list[Reading] | tuple[Reading, ...]) -> dict[levels.Key, tuple[str, str]]:
    return {levels.key_of(reading): (reading.level, reading.limit) for reading in readings}

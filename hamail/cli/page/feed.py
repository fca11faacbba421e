"""Keeps one current frame of the page for all visitors. It asks hamaild only while somebody watches."""

import asyncio
import contextlib
import os
from pathlib import Path

from hamail.cli.page.document import Frame
from hamail.cli.page.reader import Reader
from hamail.control.client import ControlClient, ControlError
from hamail.tasks import Supervisor

REFRESH_S = 5.0  # for what changes without an entry in the log, such as a standby that falls silent
RETRY_S = 2.0  # while hamaild does not answer
PAUSE_S = 0.5  # between two frames, however much happens
WATCHED_S = 10.0  # after a visitor's last request
WAIT_S = 8.0  # for the next frame; page.js gives up a little later
ANSWER_MS = 4000
EVENTS_WAIT_MS = 30_000


class Feed:
    def __init__(self, control_socket: Path | str) -> None:
        self._client = ControlClient(control_socket, ANSWER_MS)
        self._reader = Reader(self._client)
        self._frame: Frame | None = None
        self._run = os.urandom(4).hex()  # a browser may have seen the ticks of an earlier process
        self._count = 0
        self._made_s = self._asked_s = 0.0
        self._watched = asyncio.Event()
        self._changed = asyncio.Event()
        self._next = asyncio.Event()

    def start(self, tasks: Supervisor) -> None:
        tasks.restart_on_failure("making the page", self._refresh)
        tasks.restart_on_failure("following the log", self._follow)

    @property
    def tick(self) -> str:
        """Names the current frame."""
        return f"{self._run}-{self._count}"

    @property
    def age_ms(self) -> int:
        return round((asyncio.get_running_loop().time() - self._made_s) * 1000)

    async def frame(self, after: str | None) -> Frame | None:
        """The current frame. Waits for the next one if the visitor has this one already, or if it is left over."""
        self._asked_s = asyncio.get_running_loop().time()
        resting = not self._watched.is_set()
        self._watched.set()
        if resting or after == self.tick or self._frame is None or self.age_ms > REFRESH_S * 1000:
            await _wait(self._next, WAIT_S)
        return self._frame

    async def _refresh(self) -> None:
        now_s = asyncio.get_running_loop().time
        while True:
            if now_s() - self._asked_s > WATCHED_S:
                self._watched.clear()
            await self._watched.wait()
            self._changed.clear()
            self._frame = frame = await asyncio.to_thread(self._reader.frame)
            self._made_s, self._count = now_s(), self._count + 1
            self._next.set()
            self._next = asyncio.Event()
            await _wait(self._changed, RETRY_S if frame.failure else REFRESH_S)
            if (early_s := self._made_s + PAUSE_S - now_s()) > 0:
                await asyncio.sleep(early_s)

    async def _follow(self) -> None:
        """Asks for a new frame as soon as the log has an event, or hamaild hangs up."""
        while True:
            await self._next.wait()
            if self._frame is not None and not self._frame.failure:
                with contextlib.suppress(ControlError):
                    while self._watched.is_set() and not await asyncio.to_thread(self._has_news):
                        pass
                self._changed.set()

    def _has_news(self) -> bool:
        return bool(self._client.events(self._reader.applied, EVENTS_WAIT_MS).events)


async def _wait(event: asyncio.Event, timeout_s: float) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()

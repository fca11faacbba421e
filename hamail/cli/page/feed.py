"""Keeps one current frame of the page for all visitors. It asks hamaild only while somebody watches."""

import asyncio
import contextlib
import os
import time
from pathlib import Path

from hamail.cli.page.document import Frame
from hamail.cli.page.reader import Reader

REFRESH_S = 20.0  # while nothing changes
RETRY_S = 1.0  # when hamaild does not answer; the pause grows to HEARTBEAT_S
PAUSE_S = 0.5  # between two frames, however much happens
WATCHED_S = 15.0  # after a visitor's last request
HEARTBEAT_S = 5.0  # an open page gets an answer this often, so that it notices soon when this server is gone
FRESH_WAIT_S = 10.0


class Feed:
    def __init__(self, control_socket: Path | str) -> None:
        self._reader = Reader(control_socket)
        self._frame: Frame | None = None
        self._run = os.urandom(4).hex()  # a browser may have seen the ticks of an earlier process
        self._count = 0
        self._made_s = self._asked_s = 0.0
        self._watched = asyncio.Event()
        self._next = asyncio.Event()

    @property
    def tick(self) -> str:
        """Names the current frame."""
        return f"{self._run}-{self._count}"

    @property
    def age_ms(self) -> int:
        return round((time.monotonic() - self._made_s) * 1000)

    async def frame(self, after: str | None) -> Frame | None:
        """The current frame. Waits for the next one if the visitor already has this one, or if it is stale."""
        self._asked_s = time.monotonic()
        resting = not self._watched.is_set()
        self._watched.set()
        old = resting or self._frame is None or self.age_ms > (REFRESH_S + 1) * 1000
        if old or after == self.tick:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(FRESH_WAIT_S if after is None else HEARTBEAT_S):
                    await self._next.wait()
        return self._frame

    async def run(self) -> None:
        wait_ms = failures = 0
        while True:
            await self._watched.wait()
            began_s = time.monotonic()
            self._frame = frame = await asyncio.to_thread(self._reader.frame, wait_ms)
            self._made_s, self._count = time.monotonic(), self._count + 1
            self._next.set()
            self._next = asyncio.Event()
            failures = failures + 1 if frame.failure else 0
            await asyncio.sleep(max(min(failures * RETRY_S, HEARTBEAT_S), began_s + PAUSE_S - self._made_s))
            if time.monotonic() - self._asked_s > WATCHED_S:
                self._watched.clear()
            wait_ms = round(REFRESH_S * 1000) if self._watched.is_set() and not frame.failure else 0

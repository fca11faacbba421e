"""Saves the record of the peers' silences and of this node's pauses, so that it survives restarts and reboots.

A "silence" is a gap in a peer's heartbeats, and a "pause" is a time in which this process did not run. The record is
only used for doctor's advice on the failure detection time. If the file is lost or damaged, the observation begins
again. Each write has its own thread, so that a hanging disk delays neither the event loop nor the Raft log.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path

import structlog
from msgspec import Struct

from hamail.core.engine.engine import Engine
from hamail.core.model.base import NodeName
from hamail.core.model.silences import Observation
from hamail.core.node.silence_tracker import SilenceTracker
from hamail.system.stored_records import HintRecord
from hamail.system.tasks import run_in_thread

FILE_NAME = "silences"
BYTES_MAX = 1 << 20
SAVE_INTERVAL_NS = 3600 * 10**9
STOP_WAIT_S = 0.2  # How long `stop` waits for the last write. A restart of hamaild must fit into the lease.
STOP_POLL_S = 0.005

log = structlog.get_logger("hamail")


class SavedRecord(Struct, frozen=True, kw_only=True):
    cluster: str
    node: NodeName
    days: tuple[Observation, ...]


_SILENCES = HintRecord(SavedRecord, own_file=True, bytes_max=BYTES_MAX)


class SilenceRecorder:
    """Loads the observations of a `SilenceTracker` from the file, and writes them back in the background."""

    def __init__(self, engine: Engine, state_dir: Path) -> None:
        self._engine = engine
        self._path = state_dir / FILE_NAME
        days = self._load()
        self.tracker = SilenceTracker(engine, days)
        # Without a saved record, the first save is due at once.
        self._due_ns = engine.now_ns + (SAVE_INTERVAL_NS if days else 0)
        self._saved_gaps = 0  # The tracker's count of notable gaps at the last write.
        # It returns True while the thread of the last write is still running.
        self.is_writing: Callable[[], bool] = lambda: False

    def save_if_due(self) -> None:
        """Save once an hour, and after a notable gap that is the longest of its day."""
        is_due = self._engine.now_ns >= self._due_ns or self.tracker.notable_gaps != self._saved_gaps
        if is_due and self._engine.caught_up:
            self._begin_write()

    async def stop(self) -> None:
        self._begin_write()
        now_s = asyncio.get_running_loop().time
        end_s = now_s() + STOP_WAIT_S
        while self.is_writing() and now_s() < end_s:  # noqa: ASYNC110 - asyncio's threads may hang on the same disk.
            await asyncio.sleep(STOP_POLL_S)

    def _begin_write(self) -> None:
        if self.is_writing():
            return
        self._due_ns = self._engine.now_ns + SAVE_INTERVAL_NS
        self._saved_gaps = self.tracker.notable_gaps
        record = SavedRecord(cluster=self._engine.spec.name, node=self._engine.me, days=self.tracker.days())
        try:
            self.is_writing = run_in_thread("record of silences", partial(self._write, record)).is_alive
        except RuntimeError as error:  # The machine has no room for another thread.
            log.warning("the record of silences cannot be saved", file=str(self._path), why=str(error))

    def _write(self, record: SavedRecord) -> None:
        try:
            _SILENCES.write(self._path, record)
        except OSError as error:
            log.warning("the record of silences cannot be saved", file=str(self._path), why=error.strerror)

    def _load(self) -> tuple[Observation, ...]:
        problem = "the record of silences is unreadable, and begins again"
        record = _SILENCES.read(self._path, lambda why: log.warning(problem, file=str(self._path), why=why))
        if record is None:
            return ()
        return record.days if (record.cluster, record.node) == (self._engine.spec.name, self._engine.me) else ()

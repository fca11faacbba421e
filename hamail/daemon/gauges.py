"""What hamaild measures on its own machine, and what the agents have left for it. Reads only /proc and /run."""

import contextlib
import os
import re
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from hamail.model.thresholds import MEASURES, Reading

WAITED = re.compile(r"some .*\bavg60=([\d.]+)")
RECEIVE_ERRORS, SEND_ERRORS = 2, 10  # columns of /proc/net/dev
WINDOW_S = 60.0


class Left(Struct, frozen=True, kw_only=True):
    """A file that hamail.ocf.readings has written."""

    group: str
    resource: str
    epoch: int
    until_s: float  # CLOCK_BOOTTIME
    readings: tuple[Reading, ...]


def of_disk(found: os.statvfs_result | None, folder: Path) -> Iterator[Reading]:
    """Some file systems have no fixed size, or no fixed number of inodes."""
    if found is None:
        return
    size = found.f_frsize
    parts = (
        ("state_free", found.f_bavail * size, found.f_blocks * size),
        ("state_inodes", found.f_favail, found.f_files),
    )
    for measure, free, total in parts:
        if total:
            yield Reading(measure=measure, value=free, total=total, where=str(folder), disk=f"{found.f_fsid:x}")


class Gauges:
    def __init__(self, left: Path, proc: Path = Path("/proc")) -> None:
        """`left`: the folder in which the agents leave their readings."""
        self._left = left
        self._proc = proc
        self._errors: list[tuple[float, dict[str, int]]] = []  # the counters of about the last minute

    def read(self, epochs: dict[str, int]) -> list[Reading]:
        """`epochs`: of the groups that are active here. Call it in a thread: a driver may be slow to count."""
        now_s = time.clock_gettime(time.CLOCK_BOOTTIME)
        return [*self._pressure(), *self.network(now_s), *self._of_agents(epochs, now_s)]

    def _text(self, name: str) -> str:
        with contextlib.suppress(OSError):
            return (self._proc / name).read_bytes().decode(errors="replace")
        return ""

    def _pressure(self) -> Iterator[Reading]:
        for kind in ("cpu", "memory", "io"):
            if found := WAITED.match(self._text(f"pressure/{kind}")):
                yield Reading(measure=f"{kind}_pressure", value=float(found[1]))

    def network(self, now_s: float) -> Iterator[Reading]:
        """Errors a minute on the worst interface. Dropped packets are normal, and do not count."""
        rows = (line.rpartition(":") for line in self._text("net/dev").splitlines()[2:])
        columns = {name.strip(): numbers.split() for name, _, numbers in rows}
        counts = {name: int(row[RECEIVE_ERRORS]) + int(row[SEND_ERRORS]) for name, row in columns.items()}
        self._errors.append((now_s, counts))
        while len(self._errors) > 1 and now_s - self._errors[1][0] >= WINDOW_S:
            del self._errors[0]
        then_s, before = self._errors[0]
        if counts and now_s > then_s:
            more, name = max((max(0, count - before.get(name, count)), name) for name, count in counts.items())
            rate = round(more * 60 / max(WINDOW_S, now_s - then_s), 1)
            yield Reading(measure="network_errors", value=rate, where=name if more else "")

    def _of_agents(self, epochs: dict[str, int], now_s: float) -> Iterator[Reading]:
        try:
            names = [name for name in os.listdir(self._left) if name.startswith("reading.")]  # noqa: PTH208 - faster
        except OSError:
            return
        for name in names:
            try:
                left = msgspec.json.decode((self._left / name).read_bytes(), type=Left)
            except (OSError, ValueError):
                continue
            for reading in left.readings if now_s < left.until_s else ():
                measure = MEASURES.get(reading.measure)
                if measure is not None and (not measure.moves or epochs.get(left.group) == left.epoch):
                    yield replace(reading, group=left.group, resource=left.resource)

"""Counts the time for which a machine has really run, for steps that cannot be undone, such as an expiry.

The wall clock can jump by years. This count never grows faster than real time. It misses the time between the last
tick before a shutdown and the first one after the boot, and starts again if its file is lost, so it can only be late.
"""

import time
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from hamail.system.stored_records import RebuildableRecord

DAY_S = 86_400
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


class _Count(Struct, frozen=True, kw_only=True):
    running_s: float = 0
    boot_id: str = ""  # The boot in which `tick` was last called.
    uptime_s: float = 0  # The time since that boot, at that call.


_COUNT = RebuildableRecord(_Count)


class RunningTime:
    """A count that is kept in `file`, which may move between machines. The methods raise OSError."""

    def __init__(self, file: Path) -> None:
        self._file = file

    def seconds(self) -> float:
        """Return the count as it is now, and store nothing."""
        return self._brought_up_to_date().running_s

    def tick(self, at_least_s: float = 0) -> float:
        """Store the count as it is now, and return it. Call this regularly. `at_least_s` resumes a lost count."""
        count = self._brought_up_to_date()
        count = replace(count, running_s=max(count.running_s, at_least_s))
        _COUNT.write(self._file, count)
        return count.running_s

    def _brought_up_to_date(self) -> _Count:
        last = _COUNT.read(self._file) or _Count()
        boot_id = BOOT_ID.read_text().strip()
        uptime_s = time.monotonic()
        passed_s = max(0, uptime_s - last.uptime_s) if boot_id == last.boot_id else 0
        return _Count(running_s=last.running_s + passed_s, boot_id=boot_id, uptime_s=uptime_s)

"""Does the machine explain a late answer: is it short of memory, disk or processor time?

The kernel's pressure files show for which part of the last minute programs had to wait.
"""

import os
import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from hamail.ocf.process import PROC, Process, kernel_lines
from hamail.ocf.search import NOTHING, Found

PRESSURE = Path("/proc/pressure")
GROUPS = (Path("/sys/fs/cgroup"), Path("/sys/fs/cgroup/unified"))
WAITED = re.compile(r"^some .*\bavg60=([\d.]+)", re.MULTILINE)
WAITED_PERCENT = 30.0  # what keeps every greeting back for 5 s has somebody wait for at least that long
LOAD_PER_PROCESSOR = 5.0  # where the kernel has no pressure files; programs that wait for a disk count as load as well
SHORT_OF = {  # memory first: a machine that lacks it reads from the disks all the time
    "memory": "this machine is short of memory. Find out what uses it: ps aux --sort=-rss | head",
    "io": "the disks of this machine are overloaded. Find out what waits for them: ps -eo state,pid,args | grep ^D",
    "cpu": "this machine is short of processor time. Find out what uses it: top",
}
LIMITS = {"memory": ("memory.high", "MemoryHigh"), "cpu": ("cpu.max", "CPUQuota")}


def overload(processes: Sequence[Process]) -> Found:
    """`processes`: of the service that answers late."""
    group = _group(processes[0]) if processes else None
    for kind, words in SHORT_OF.items():
        own = _waited(group / f"{kind}.pressure") if group else None
        # One program more than there are processors makes these short, and nobody late: the service itself has to wait.
        waited = own if kind == "cpu" else _waited(PRESSURE / kind)
        if waited is None:
            return _loaded()
        if waited < WAITED_PERCENT:
            continue
        if group and own and own >= WAITED_PERCENT and (limit := _limit(group, kind)):
            name = group.name
            return (
                "overloaded",
                f"{name} is slowed down, and has its own limit. Raise {limit}=: systemctl edit {name}",
            )
        return "overloaded", words
    return NOTHING


def _waited(path: Path) -> float | None:
    """In percent of the last minute; None where the kernel does not say."""
    with suppress(OSError):
        if found := WAITED.search(path.read_text()):
            return float(found[1])
    return None


def _group(process: Process) -> Path | None:
    with suppress(OSError):
        lines = kernel_lines(PROC / str(process.pid) / "cgroup")
        names = [line.removeprefix("0::/") for line in lines if line.startswith("0::/")]
        return next((root / name for root in GROUPS for name in names if (root / name / "cpu.pressure").exists()), None)
    return None


def _limit(group: Path, kind: str) -> str:
    """The setting of systemd that limits the group, "" for none."""
    name, setting = LIMITS.get(kind, ("", ""))
    with suppress(OSError):
        return setting if name and (group / name).read_text()[:1].isdigit() else ""
    return ""


def _loaded() -> Found:
    if os.getloadavg()[0] < LOAD_PER_PROCESSOR * (os.cpu_count() or 1):
        return NOTHING
    return "overloaded", "this machine is overloaded, as its load average shows. Find the cause: top"

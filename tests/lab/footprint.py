"""What a cluster manager costs a node: CPU time of its units with all that they ever started, memory and wake-ups."""

import os
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.lab.cgroup import V2
from tests.lab.node import Node

UNITS = ("hamaild.service", "hamail-executor.service", "hamail-agents.service")  # the main daemon first
KIB_PER_MB = 1000**2 / 1024


@dataclass(frozen=True)
class Usage:
    at_s: float
    cpu_s: float  # the control group also counts processes that have ended, such as monitors
    wakeups: dict[Path, int]  # of each thread of the first unit


def usage(node: Node, units: Sequence[str] = UNITS) -> Usage:
    """So far. Raises LookupError when none of the units runs there."""
    folders = _folders(node, units)
    if not folders:
        raise LookupError(f"none of {', '.join(units)} runs on {node.name}")
    cpu_s = sum(_field(folder / "cpu.stat", "usage_usec") for folder in folders) / 1e6
    threads = [Path(f"/proc/{tid}/status") for tid in _members(node, units[:1], "cgroup.threads")]
    return Usage(time.monotonic(), cpu_s, {file: _field(file, "voluntary_ctxt_switches:") for file in threads})


def cpu_s_per_min(before: Usage, after: Usage) -> float:
    return (after.cpu_s - before.cpu_s) / (after.at_s - before.at_s) * 60


def wakeups_per_s(before: Usage, after: Usage) -> float:
    woken = sum(max(0, count - before.wakeups.get(thread, 0)) for thread, count in after.wakeups.items())
    return woken / (after.at_s - before.at_s)


def pss_mb(node: Node, units: Sequence[str] = UNITS) -> float:
    """Proportional set size of all processes of the units, in 10^6 bytes."""
    pids = _members(node, units, "cgroup.procs")
    return sum(_field(Path(f"/proc/{pid}/smaps_rollup"), "Pss:") for pid in pids) / KIB_PER_MB


def _members(node: Node, units: Sequence[str], file: str) -> set[str]:
    groups = (group for folder in _folders(node, units) for group, _, _ in os.walk(folder))
    return {number for group in groups for number in _lines(Path(group, file))}


def _folders(node: Node, units: Sequence[str]) -> list[Path]:
    """os.walk, because rglob raises when a control group goes away meanwhile."""
    return [Path(group) for group, _, _ in os.walk(V2 / node.machine.name) if Path(group).name in units]


def _field(file: Path, name: str) -> int:
    return sum(int(line.split()[1]) for line in _lines(file) if line.startswith(name))


def _lines(file: Path) -> list[str]:
    try:
        return file.read_text().splitlines()
    except OSError:
        return []  # it has ended meanwhile

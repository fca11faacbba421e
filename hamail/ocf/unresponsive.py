"""Finds out why a running service answers late or not at all, and decides when that becomes a failure.

The search for a cause runs when the machine may be out of CPU time, memory or disk space. So an error during the search
is treated as "no cause found", and not as a failure of the service.
"""

import os
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TypeAlias

from hamail.ocf.codes import Code, Failure
from hamail.ocf.saved_state import delete_note, read_note_time_s, write_note
from hamail.ocf.trouble import Trouble
from hamail.system.patience import stretched_s
from hamail.system.processes import PROC, Process, boottime_s, read_proc_lines
from hamail.system.text.shell import shell_words

FoundCause: TypeAlias = tuple[str, str]  # A cause's code (a key of `hamail.ocf.trouble.CAUSES`) and a message.
NO_CAUSE: FoundCause = ("", "")


def first_cause(searches: Sequence[Callable[[], FoundCause]], seconds: float) -> FoundCause:
    """Return the first cause that any of the searches finds. No search is started after `seconds` have passed."""
    end_s = boottime_s() + stretched_s(seconds)
    for search in searches:
        if boottime_s() >= end_s:
            break
        try:
            cause = search()
        except Exception:  # noqa: BLE001, S112 - a failed search must not count against the service
            continue
        if cause[0]:
            return cause
    return NO_CAUSE


# The folder in which the kernel reports how much of the time programs had to wait for memory, disk or CPU (PSI).
PRESSURE = Path("/proc/pressure")
GROUPS = (Path("/sys/fs/cgroup"), Path("/sys/fs/cgroup/unified"))  # The possible roots of the cgroup tree.
# Captures the percentage for the last minute from a line such as "some avg10=0.00 avg60=1.25 ...".
LAST_MINUTE = re.compile(r"^some .*\bavg60=([\d.]+)", re.MULTILINE)
# The machine counts as overloaded if programs spent this percentage of the last minute waiting for memory, disk or CPU.
# An overload that delays every mail greeting by 5 s reaches at least this percentage.
WAITED_PERCENT = 30.0
LAST_TEN_SECONDS = re.compile(r"^some .*\bavg10=([\d.]+)", re.MULTILINE)  # The same for the last ten seconds.
SHORT_OF_PROCESSOR_PERCENT = 50.0  # Waiting for this much of the last ten seconds counts as a shortage of CPU.
# The load average per CPU (which includes waits for disks) that counts as overload if /proc/pressure is missing.
LOAD_PER_PROCESSOR = 5.0
# The message for each kind of overload, in the order in which the kinds are checked. Memory comes first, because a
# shortage of memory also overloads the disks.
SHORT_OF = {
    "memory": "this machine is short of memory. Find out what uses it: ps aux --sort=-rss | head",
    "io": "the disks of this machine are overloaded. Find out what waits for them: ps -eo state,pid,args | grep ^D",
    "cpu": "this machine is short of processor time. Find out what uses it: top",
}
# For each kind of overload, the cgroup's file that holds a limit, and the systemd setting that sets it.
LIMITS = {"memory": ("memory.high", "MemoryHigh"), "cpu": ("cpu.max", "CPUQuota")}


def find_overload(processes: Sequence[Process]) -> FoundCause:
    """Return the overload that explains why the service with these processes answers late, or NO_CAUSE."""
    cgroup = _cgroup_of(processes[0]) if processes else None
    for kind, message in SHORT_OF.items():
        own_pressure = pressure_percent(cgroup / f"{kind}.pressure") if cgroup else None
        # For CPU, use the pressure of the service's own cgroup, because the machine-wide value rises as soon as any one
        # program waits. For memory and disk, use the machine-wide value.
        pressure = own_pressure if kind == "cpu" else pressure_percent(PRESSURE / kind)
        if pressure is None:
            return _overload_by_load_average()
        if pressure < WAITED_PERCENT:
            continue
        is_service_slowed = own_pressure is not None and own_pressure >= WAITED_PERCENT
        limit = _limiting_setting(cgroup, kind) if cgroup and is_service_slowed else ""
        if cgroup and limit:
            name = cgroup.name
            return (
                "overloaded",
                f"{name} is slowed down, and has its own limit. Raise {limit}=: systemctl edit {shell_words(name)}",
            )
        return "overloaded", message
    return NO_CAUSE


def is_short_of_processor() -> bool:
    """True if this node's programs have recently spent much of their time waiting for a processor.

    The top cgroup is asked first, because it shows the limit of a container, and not the load of its host.
    """
    for path in (*(root / "cpu.pressure" for root in GROUPS), PRESSURE / "cpu"):
        waited = pressure_percent(path, LAST_TEN_SECONDS)
        if waited is not None:
            return waited >= SHORT_OF_PROCESSOR_PERCENT
    return _overload_by_load_average() != NO_CAUSE


def pressure_percent(path: Path, pattern: re.Pattern[str] = LAST_MINUTE) -> float | None:
    """Read from a pressure file what percentage of the time was spent waiting. None if it is unavailable."""
    with suppress(OSError):
        if match := pattern.search(path.read_text()):
            return float(match[1])
    return None


def _cgroup_of(process: Process) -> Path | None:
    with suppress(OSError):
        lines = read_proc_lines(PROC / str(process.pid) / "cgroup")
        names = [line.removeprefix("0::/") for line in lines if line.startswith("0::/")]
        return next((root / name for root in GROUPS for name in names if (root / name / "cpu.pressure").exists()), None)
    return None


def _limiting_setting(group: Path, kind: str) -> str:
    """Return the name of the systemd setting that limits the cgroup's memory or CPU, or "" if there is no limit."""
    name, setting = LIMITS.get(kind, ("", ""))
    with suppress(OSError):
        # The file begins with a number if there is a limit, and with "max" otherwise.
        return setting if name and (group / name).read_text()[:1].isdigit() else ""
    return ""


def _overload_by_load_average() -> FoundCause:
    if os.getloadavg()[0] < LOAD_PER_PROCESSOR * (os.cpu_count() or 1):
        return NO_CAUSE
    return "overloaded", "this machine is overloaded, as its load average shows. Find the cause: top"


# A service counts as failed after it has not answered for this long. For comparison, an SMTP client waits five minutes
# for the server's greeting.
SILENCE_MAX_S = 180.0


def classify_unresponsive_service(name: str, symptom: str, processes: Sequence[Process]) -> Failure:
    """Return the monitor's result for a service that does not answer and has no known fault.

    The service counts as degraded at first. It counts as failed once it has not answered for SILENCE_MAX_S while the
    machine was not overloaded. `symptom` is the beginning of the result's message.
    """
    cause, why = find_overload(processes)
    if cause:
        record_answer(name)  # This restarts the count of the silence, because time under overload does not count.
        return Trouble(cause, f"{symptom}: {why}")
    if seconds_unresponsive(name) > stretched_s(SILENCE_MAX_S):
        return Failure(Code.GENERIC, f"{symptom}, and this has lasted {stretched_s(SILENCE_MAX_S) / 60:.0f} minutes")
    return Trouble("slow", f"{symptom}, and no cause was found")


def seconds_unresponsive(name: str) -> float:
    """Return how long the service has been unresponsive, counted from the first call here after its last answer."""
    since_s = read_note_time_s(_note_name(name))
    if since_s is None:
        write_note(_note_name(name))
        return 0.0
    return boottime_s() - since_s


def record_answer(name: str) -> None:
    """Reset the time for which the service counts as unresponsive."""
    delete_note(_note_name(name))


def _note_name(name: str) -> str:
    return f"{name}.silent"

"""Ends the processes that may be waiting for a write to a frozen DRBD device.

When DRBD is thawed, a write that had reached the own disk is reported as successful, even if that disk has been
detached since. Nobody may be left to hear that, since the other node does not have the write.
"""

import json
import os
import signal
import stat
from contextlib import suppress
from pathlib import Path

from hamail.ocf.codes import Code, Failure
from hamail.ocf.deadline import ProbeFailed, ProbeHung, run_with_deadline
from hamail.ocf.mounts import device_number
from hamail.ocf.openers import openers
from hamail.ocf.process import PROC, Process, all_pids, ancestors, find, send


def kill(device: str, seconds: float) -> list[Process]:
    """They stay until their writes end, but run no further instruction. Raises Failure if they cannot be found."""

    def look() -> str:
        numbers = _stack(device_number(device))
        found = {process for number in numbers for process in openers(number, device)}
        raw = {os.makedev(*number) for number in numbers}
        found |= {process for pid in all_pids() if _has_open(pid, raw) and (process := find(pid))}
        return json.dumps([(process.pid, process.start_ticks) for process in found])

    try:
        listed = json.loads(run_with_deadline(look, seconds))
    except (ProbeHung, ProbeFailed) as error:
        raise Failure(Code.GENERIC, f"cannot find the users of {device} ({error}), so it stays frozen") from None
    spared = ancestors() | {os.getpid()}
    users = [Process(pid, start) for pid, start in listed if pid not in spared]
    send(users, signal.SIGKILL)
    return users


def _stack(number: tuple[int, int]) -> list[tuple[int, int]]:
    """This device and those on top of it, such as logical volumes."""
    found = [number]
    for holder in Path(f"/sys/dev/block/{number[0]}:{number[1]}").glob("holders/*/dev"):
        major, _, minor = holder.read_text().partition(":")
        found += _stack((int(major), int(minor)))
    return found


def _has_open(pid: int, devices: set[int]) -> bool:
    with suppress(OSError):  # it has ended
        for entry in (PROC / str(pid) / "fd").iterdir():
            with suppress(OSError):
                status = entry.stat()
                if stat.S_ISBLK(status.st_mode) and status.st_rdev in devices:
                    return True
    return False

"""Checks a damaged ext4 during a start. e2fsck cannot resume, so it gets more time for as long as it is working.

It stays a child of the start: whatever ends the grant ends the check, and no stop is verified while it lives.
"""

import os
import re
import select
import signal
import subprocess
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from hamail.ocf.agent import Call
from hamail.ocf.codes import Code, Failure
from hamail.ocf.deadline import ProbeFailed, ProbeHung, run_with_deadline
from hamail.ocf.detached import forget, note, noted, recall
from hamail.ocf.process import boottime_s, find, send, stat_fields, wait_gone

END_S = 5.0
REPORT_S = 1.0
DONE = frozenset({0, 1})
KEPT_BYTES = 1 << 16
STAT_CPU = slice(11, 13)
PROGRESS = re.compile(r"^([1-5]) (\d+) ([1-9]\d*) .*\n", re.MULTILINE)  # pass, done, total, device


def repair(call: Call, device: str, environment: Mapping[str, str]) -> None:
    """Raises Failure unless the file system is sound afterwards."""
    call.warn(f"the superblock of {device} shows that the file system has errors: running e2fsck -p")
    began_s = boottime_s()
    check = subprocess.Popen(
        ["e2fsck", "-p", "-C", "1", device],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env=environment,
    )
    assert check.stdout is not None
    with check.stdout:
        if process := find(check.pid):
            note(_name(device), f"{process.pid} {process.start_ticks}")
        said = _follow(call, check.pid, check.stdout.fileno())
        if said is None:
            end(call, device)
            check.poll()
            raise Failure(
                Code.GENERIC,
                f"{device} is damaged, and e2fsck -p was stopped after {boottime_s() - began_s:.0f} s, unfinished. "
                "Nothing was mounted. Check the storage, then run it by hand or set a longer start_timeout",
            )
    if check.wait() not in DONE:
        last = " ".join(PROGRESS.sub("", said).split())[-250:] or "no output"
        raise Failure(
            Code.GENERIC,
            f"{device} is damaged and e2fsck -p cannot repair it automatically (rc {check.returncode}: {last}). "
            "Nothing was mounted; run e2fsck by hand",
        )
    forget(_name(device))
    call.warn(f"e2fsck -p has repaired {device} within {boottime_s() - began_s:.0f} s")


def _follow(call: Call, pid: int, pipe: int) -> str | None:
    """The end of its output; None when the time ran out first."""
    said, where, work, due_s = "", "", "", 0.0
    reserve_s = min(END_S + 1, call.timeout_ms / 4000)
    while True:
        if select.select([pipe], [], [], REPORT_S)[0]:
            chunk = os.read(pipe, KEPT_BYTES)
            if not chunk:
                return said
            said = (said + chunk.decode(errors="replace"))[-KEPT_BYTES:]
        if boottime_s() < due_s:
            continue
        due_s, before, work = boottime_s() + REPORT_S, work, _work_done(pid)
        for number, done, total in PROGRESS.findall(said)[-1:]:
            where = f": pass {number} of 5, {100 * int(done) // int(total)}%"
        if work != before:
            call.progress(f"e2fsck is checking the file system{where}. A move or a stop would start it over")
        if call.remaining_s(reserve_s=0) <= reserve_s:
            return None


def _work_done(pid: int) -> str:
    """Changes while it reads, writes or computes. Some passes print no progress for a long time."""
    try:
        return f"{(stat_fields(pid) or [])[STAT_CPU]} {Path(f'/proc/{pid}/io').read_text()}"
    except OSError:
        return str((stat_fields(pid) or [])[STAT_CPU])


def end(call: Call, device: str) -> None:
    """After an unfinished check: when this returns, nothing of it can reach the disk any more. Raises Failure."""
    if not noted(_name(device)):
        return
    if process := recall(_name(device)):
        send([process], signal.SIGTERM)  # it leaves the file system in order, and unchecked
        send(wait_gone([process], min(END_S, call.remaining_s())), signal.SIGKILL)
        if wait_gone([process], call.remaining_s()):
            raise Failure(Code.GENERIC, f"e2fsck ({process.pid}) cannot be ended, and may still write to {device}")
    try:
        with suppress(ProbeFailed):  # the kernel drops what it has failed to write
            run_with_deadline(lambda: _flush(device), call.remaining_s())
    except ProbeHung:
        raise Failure(Code.GENERIC, f"e2fsck's writes have not yet reached {device}") from None
    forget(_name(device))


def _flush(device: str) -> str:
    """What a killed e2fsck wrote stays in the cache as long as any other program has the device open."""
    with Path(device).open("rb") as disk:
        os.fsync(disk.fileno())
    return ""


def _name(device: str) -> str:
    return f"fsck{device}"

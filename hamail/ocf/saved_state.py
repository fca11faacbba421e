"""Lets agents keep state between actions: notes (small files in a root-only run directory) and background processes.

Notes also let an agent look things up ahead of time, so that a start during a failover is faster. For this purpose,
hamail calls validate-all with hamail_evidence set to "prepare". hamail makes that call after a node has stopped its
leftover resources, and again for addresses while a group waits for a fence. During the call, the agent may only read,
and lock an empty mount point. The test of whether this node could take over keeps the results up to date. If no
result is stored, as under other cluster managers, the start does its own lookups.

A result is valid either for a few seconds (`save_prepared_lookup`, `take_prepared_lookup`), or for as long as the files
that it came from are unchanged (`cache_result`, `cached_result`).
"""

import json
import os
import re
import signal
from collections.abc import Callable, Sequence
from pathlib import Path

from hamail.ocf.codes import NO_ROOM
from hamail.system.processes import Process, boottime_s, find, send_signal, wait_gone

_UNSAFE = re.compile(r"[^A-Za-z0-9_.:-]")  # These characters become "_" in the file name of a note.
RUN = Path("/run/hamail-agents")
KILL_WAIT_S = 1.0
DESCRIPTORS_MAX = 4096


def note_path(name: str) -> Path:
    RUN.mkdir(mode=0o700, exist_ok=True)
    return RUN / _UNSAFE.sub("_", name)


def write_note(name: str, text: str = "") -> None:
    """Store `text` in the named state file. If `text` is empty, store the current CLOCK_BOOTTIME instead.

    If /run is full, nothing is stored and no error is raised.
    """
    try:
        note_path(name).write_text(text or str(boottime_s()))
    except OSError as error:
        if error.errno not in NO_ROOM:
            raise


def read_note(name: str) -> str:
    try:
        return note_path(name).read_text()
    except (OSError, UnicodeDecodeError):
        return ""


def read_note_time_s(name: str) -> float | None:
    """Return the time that `write_note` has stored, or None if there is none or it lies in the future."""
    try:
        moment_s = float(read_note(name))
    except ValueError:
        return None
    return moment_s if moment_s <= boottime_s() else None


def delete_note(name: str) -> None:
    note_path(name).unlink(missing_ok=True)


def start_background(name: str, work: Callable[[], None], keep: Sequence[int] = ()) -> None:
    """Run `work` in a detached process, and record that process under `name`.

    Any earlier process with this name is killed first. The new process inherits only the descriptors in `keep`.
    """
    kill_background(name)
    if pid := os.fork():
        record_process(name, pid)  # This happens before returning, so that a stop right after the start finds it.
        return
    code = 1
    try:
        os.setsid()
        _daemonize(keep)
        work()
        code = 0
    finally:
        os._exit(code)


def _daemonize(keep: Sequence[int]) -> None:
    """Redirect the standard streams to /dev/null, close the descriptors except `keep`, and reset the signals."""
    null = os.open(os.devnull, os.O_RDWR)
    for standard in (0, 1, 2):
        os.dup2(null, standard)
    low = 3
    for kept in sorted(keep):
        os.closerange(low, kept)
        low = kept + 1
    os.closerange(low, low + DESCRIPTORS_MAX)
    for signum in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGCHLD):
        signal.signal(signum, signal.SIG_DFL)
    os.chdir("/")


def record_process(name: str, pid: int) -> None:
    if (process := find(pid)) is not None:
        write_note(name, f"{process.pid} {process.start_ticks}")


def find_background(name: str) -> Process | None:
    """Return the process that is recorded under `name`, or None if it is no longer alive."""
    words = read_note(name).split()
    if len(words) != 2 or not all(word.isdigit() for word in words):
        return None
    pid, start_ticks = words
    process = find(int(pid))
    # The time of its start tells the process from a later one with the same pid.
    return process if process is not None and process.start_ticks == int(start_ticks) else None


def kill_background(name: str) -> None:
    """Kill the background process of this name, if it is alive, and wait for its exit."""
    process = find_background(name)
    if process is not None:
        send_signal([process], signal.SIGKILL)
        wait_gone([process], KILL_WAIT_S)
    delete_note(name)


FRESH_S = 3.0  # How long a prepared lookup stays valid.
# A result that depends on more files than this is not cached, because checking them for changes takes too long.
FILES_MAX = 500


def save_prepared_lookup(name: str, text: str = "") -> None:
    """Store the result of a lookup for a start that is expected within FRESH_S."""
    # Store the time in full precision. A rounded time could lie in the future, and the result would then be rejected.
    write_note(f"{name}.prepared", f"{boottime_s()!r} {text}")


def take_prepared_lookup(name: str) -> str | None:
    """Return and delete the text stored by `save_prepared_lookup`, or None if it is missing or older than FRESH_S."""
    moment, _, text = read_note(f"{name}.prepared").partition(" ")
    if not moment:
        return None
    delete_note(f"{name}.prepared")
    try:
        age_s = boottime_s() - float(moment)
    except ValueError:
        return None
    return text if 0 <= age_s <= FRESH_S else None


def cache_result(name: str, text: str, mark: str) -> None:
    """Cache `text` until its source files change. `mark` is their `fingerprint`, taken before they were read."""
    write_note(f"{name}.remembered", json.dumps([mark, text]))


def cached_result(name: str, *places: Path) -> str | None:
    """Return the text that `cache_result` has stored, or None if there is none or `places` have changed."""
    try:
        old_fingerprint, text = json.loads(read_note(f"{name}.remembered") or "null")
    except (ValueError, TypeError):
        return None
    return str(text) if old_fingerprint and old_fingerprint == fingerprint(*places) else None


def fingerprint(*places: Path) -> str:
    """Return a text that changes whenever one of these files or folders changes.

    Return "" if a file is missing, or if there are more than FILES_MAX files.
    """
    lines = []
    try:
        for path in (path for place in places for path in (place.rglob("*") if place.is_dir() else [place])):
            status = path.stat()
            lines.append(f"{path} {status.st_ino} {status.st_size} {status.st_mtime_ns} {status.st_ctime_ns}")
            if len(lines) > FILES_MAX:
                return ""
    except OSError:
        return ""
    return "\n".join(sorted(lines))

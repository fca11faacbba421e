"""Keeps the processes of a group's jobs in one systemd slice, so that a stop can kill them all at once.

Each job has a slice of its own inside that of its group. Commands that were started by hand join the group's slice.
"""

import os
import signal
import subprocess
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from hamail.ocf import systemd_units, unit_inhibit
from hamail.system.errors import SetupError
from hamail.system.processes import Process, send_signal, wait_gone
from hamail.system.programs import CLEAN_ENVIRONMENT
from hamail.system.systemd import transient

ALL_JOBS = "hamailjobs"
LOW_PRIORITY = ("Nice=10", "IOSchedulingClass=best-effort", "IOSchedulingPriority=7", "OOMScoreAdjust=500")
# This script explains to the administrator why a command was killed. It runs outside the slice, so that it survives the
# kill. It waits for the end of its input, which comes when the command ends. It then prints the message $2 if the file
# $1 exists, which `kill` creates.
_EXPLAIN = 'cd /; read -r _; [ ! -e "$1" ] || echo "$2" >&2'


def slice_name(*names: str) -> str:
    """Return the slice of all jobs, of a group's jobs, or of one job if the group's name is followed by the job's."""
    # In a slice's name, "-" separates the levels, as in system-hamailjobs-mail-backup.slice.
    escaped = [name.replace("-", r"\x2d") for name in names]
    return "-".join(["system", ALL_JOBS, *escaped]) + ".slice"


def _folders(*names: str) -> list[Path]:
    """Return the existing cgroup folders of a slice. See `slice_name` for `names`."""
    path = Path("system.slice")
    for depth in range(len(names) + 1):
        path /= slice_name(*names[:depth])
    return [root / path for root in systemd_units.CGROUP_ROOTS if (root / path).is_dir()]


def processes(*names: str) -> list[Process]:
    """Return the processes in a slice. `names` is the group's name, which may be followed by a job's."""
    folders = _folders(*names)
    if not folders:
        return []
    return list(systemd_units.cgroup_processes(folders[0]))


def kill(*names: str) -> bool:
    """Send SIGKILL to the processes of a job or group, and return whether there were any. Repeat it until none is."""
    running = processes(*names)
    is_whole_group = len(names) == 1
    if running and is_whole_group:
        with suppress(OSError):
            _killed_mark(names[0]).touch()
    with suppress(OSError):
        send_signal(running, signal.SIGKILL)
    return bool(running)


def end_children_first(group: str, job: str, patience_s: float) -> None:
    """Kill a job, after its other processes have had SIGTERM and the time to release their locks.

    The job's first process is frozen meanwhile. It would start new ones, and at its end systemd would kill the rest.
    """
    first = sorted(processes(group, job), key=lambda process: (process.start_ticks, process.pid))[:1]
    send_signal(first, signal.SIGSTOP)
    others = [process for process in processes(group, job) if process not in first]
    send_signal(others, signal.SIGTERM)
    wait_gone(others, patience_s)
    kill(group, job)


def _killed_mark(group: str) -> Path:
    return unit_inhibit.FOLDER / f"jobs-killed.{group}"


def join_group(group: str) -> None:
    """Move this process into the slice of the group's jobs. Raises SetupError.

    The process and its future children are then killed as soon as the group's storage stops. Check after this call that
    the storage is mounted, because the group may have stopped just before it.
    """
    if not systemd_units.systemd_runs() or slice_name(group) in Path("/proc/self/cgroup").read_text():
        return
    _killed_mark(group).unlink(missing_ok=True)
    why = f"hamailctl: this command was killed before it had finished, because {group} is stopping on this node."
    message = f"\n{why}\nRun it again on the active node, which hamailctl status shows."
    # The script's input is this pipe. Its writing end is never closed, so the input ends when this process does.
    reader, _open_until_exit = os.pipe()
    words = ["sh", "-c", _EXPLAIN, "sh", str(_killed_mark(group)), message]
    os.posix_spawn("/bin/sh", words, {}, file_actions=[(os.POSIX_SPAWN_DUP2, reader, 0)])
    os.close(reader)
    move_to_scope(slice_name(group), lambda: _folders(group))


def leave_login_session() -> None:
    """Keep systemd from killing this process when the administrator's login session ends. Raises SetupError."""
    if not systemd_units.systemd_runs() or ALL_JOBS in Path("/proc/self/cgroup").read_text():
        return
    move_to_scope("system.slice", lambda: [root / "system.slice" for root in systemd_units.CGROUP_ROOTS])


def outside_of_jobs(argv: list[str]) -> list[str]:
    """Return the command line for a child process that must outlive a stop of the group."""
    if not systemd_units.systemd_runs() or ALL_JOBS not in Path("/proc/self/cgroup").read_text():
        return argv
    return transient.scope("system.slice", argv)


def move_to_scope(parent_slice: str, slice_folders: Callable[[], list[Path]]) -> None:
    """Move this process into a new systemd scope in a slice, whose cgroup folders `slice_folders` returns."""
    # systemd-run cannot adopt a running process. So a placeholder opens the scope, and this process then moves in.
    scope = f"hamail-command-{os.getpid()}-{os.urandom(2).hex()}.scope"
    argv = transient.scope(parent_slice, ["sh", "-c", "echo ready; read -r _"], unit=scope, settings=["Delegate=yes"])
    pipe = subprocess.PIPE
    with subprocess.Popen(
        argv, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, env=CLEAN_ENVIRONMENT, cwd="/"
    ) as holder:
        assert holder.stdout is not None
        answer = holder.stdout.readline().decode(errors="replace").strip()
        scopes = [folder / scope for folder in slice_folders() if (folder / scope).is_dir()]
        if answer != "ready" or not scopes:
            raise SetupError(f"systemd cannot move this command to {parent_slice}: {answer}")
        for folder in scopes:
            (folder / "cgroup.procs").write_text(str(os.getpid()))

"""Running one program with limits: time, output, what it leaves behind; with cgroups and without."""

import asyncio
import os
import resource
import signal
import socket
import subprocess
from pathlib import Path

import pytest

from hamail.executor.resources import kernel_checks
from hamail.executor.runner import process_sets
from hamail.executor.runner.job_runner import ENVIRONMENT_BYTES_MAX, OUTPUT_BYTES_MAX, Job, JobRunner
from hamail.executor.runner.process_sets import (
    CgroupSet,
    EnvironmentMarkedSet,
    ProcessSets,
    cgroup_dirs,
    describe_process,
    detect_process_sets,
    is_zombie,
    kill_cgroup,
)
from tests.messages import logged
from tests.unit.executor.process_clock import virtual_clock  # noqa: F401
from tests.unit.executor.world import PATIENCE_S, _remove_cgroups, write_agent

pytestmark = pytest.mark.root


@pytest.fixture(params=[pytest.param("cgroup", marks=pytest.mark.privileged), "mark"])
async def run(folder, request):
    processes = JobRunner.fork((folder,))
    processes.attach()
    sets = detect_process_sets(folder) if request.param == "cgroup" else ProcessSets(None, "", f"test-{os.getpid()}")
    assert (sets._root is not None) == (request.param == "cgroup")
    members = sets.get("x")

    async def go(script, timeout_ms=3000, **fields):
        path = write_agent(folder, "scripts", "x", script)
        job = Job(
            path=path,
            arguments=("start",),
            environment={"PATH": "/usr/bin:/bin"},
            processes=members,
            timeout_ms=timeout_ms,
            **fields,
        )
        return await processes.run(job)

    go.members = members
    go.processes = processes
    go.folder = folder
    yield go
    members.signal(signal.SIGKILL)
    processes.close()
    if sets._root is not None:
        _remove_cgroups(sets)


def gone(pid):
    try:
        return open(f"/proc/{pid}/stat").read().rpartition(")")[2].split()[0] in "ZX"
    except OSError:
        return True


async def test_exit_code_and_output(run):
    done = await run("#!/bin/sh\necho out; echo err >&2; cat; exit 42\n", stdin=b"given\n")
    assert (done.exit_code, done.stdout, done.stderr) == (42, "out\ngiven\n", "err\n")
    assert not done.timed_out and done.left_behind == ()


async def test_environment_is_clean(run, monkeypatch):
    monkeypatch.setenv("SECRET_OF_THE_DAEMON", "x")
    done = await run("#!/bin/sh\nenv\n")
    assert "SECRET" not in done.stdout and "PATH=/usr/bin:/bin" in done.stdout
    done = await run("#!/bin/sh\nls -l /proc/self/fd; pwd; umask; ps -o pid=,sid= $$\n")
    assert "\n/\n0022\n" in done.stdout
    assert not [line for line in done.stdout.splitlines() if " 9 -> " in line]
    pid, sid = done.stdout.split()[-2:]
    assert pid == sid


async def test_time_limit_with_term_ignored(run, expect_message):
    script = "#!/bin/sh\ntrap '' TERM\necho here\nwhile :; do sleep 1; done\n"
    done = await run(script, timeout_ms=200, grace_ms=100)
    assert done.timed_out and done.exit_code is None
    expect_message(done.why, "200")
    assert done.stdout == "here\n"
    assert run.members.pids() == []


async def test_grace_lets_a_program_tidy_up(run):
    # The signal comes through the process, its group and its set, so the script takes only the first one.
    script = "#!/bin/sh\ntrap 'trap : TERM; echo tidied; exit 0' TERM\nwhile :; do sleep 0.05; done\n"
    done = await run(script, timeout_ms=200)
    assert done.timed_out and done.stdout == "tidied\n"


async def test_double_forked_children_are_found_and_killed(run):
    pid_file = run.folder / "pid"
    script = f"#!/bin/sh\nsetsid sh -c 'setsid sleep 1000 & echo $! > {pid_file}'\n"
    script += f"until grep -q '(sleep) S' /proc/$(cat {pid_file})/stat; do :; done\n"
    done = await run(script)
    pid = int(pid_file.read_text())
    assert done.exit_code == 0 and any(str(pid) in line and "sleep" in line for line in done.left_behind)
    assert gone(pid) and done.stuck == ()


async def test_what_a_service_leaves_may_stay(run):
    pid_file = run.folder / "pid"
    done = await run(f"#!/bin/sh\nsetsid sleep 1000 & echo $! > {pid_file}\nexit 0\n", keep_children=True)
    pid = int(pid_file.read_text())
    await asyncio.sleep(0.01)  # in the middle of an exec it shows no environment
    assert done.exit_code == 0 and not gone(pid) and pid in run.members.pids()
    done = await run("#!/bin/sh\nexit 1\n", keep_children=True)  # a failed start leaves nothing
    assert gone(pid)


async def test_a_flood_is_drained_and_not_kept(run):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    ticks = 0

    async def tick():
        nonlocal ticks
        while True:
            await asyncio.sleep(0)
            ticks += 1

    ticking = asyncio.create_task(tick())
    script = "#!/bin/sh\nhead -c 256M /dev/zero\necho last >&2\nexit 3\n"
    done = await run(script, timeout_ms=30_000)
    ticking.cancel()
    assert done.exit_code == 3 and len(done.stdout) == OUTPUT_BYTES_MAX and done.stderr == "last\n"
    assert ticks >= 256  # the loop has turned at least once for each megabyte
    assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before < 20_000


async def test_the_last_words_on_stderr_are_kept(run):
    done = await run("#!/bin/sh\nhead -c 300000 /dev/zero | tr '\\0' x >&2\necho last >&2\n")
    assert len(done.stderr) == OUTPUT_BYTES_MAX and done.stderr.endswith("xlast\n")


async def test_a_daemon_that_keeps_the_pipes_does_not_hold_us_up(run):
    done = await run("#!/bin/sh\nsetsid sleep 1000 &\necho done\n", keep_children=True)
    assert done.stdout == "done\n" and not done.timed_out


async def test_cancelled_run_is_killed_at_once(run):
    pid_file = run.folder / "pid"
    task = asyncio.create_task(run(f"#!/bin/sh\ntrap '' TERM\necho $$ > {pid_file}\nwhile :; do sleep 1; done\n"))
    while not pid_file.exists() or not pid_file.read_text():
        await asyncio.sleep(0.01)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    pid = int(pid_file.read_text())
    async with asyncio.timeout(1):
        while not gone(pid):
            await asyncio.sleep(0.005)


async def test_not_an_executable_format(run):
    done = await run("no shebang and no program\n")
    assert done.exit_code == 126 and "Exec format error" in done.stderr


async def test_too_much_input_or_environment_is_refused(run, expect_message):
    expect_message((await run("#!/bin/sh\n", stdin=b"x" * 40_000)).why)


def test_cgroups_that_may_not_be_touched():
    assert cgroup_dirs("/") == []
    assert cgroup_dirs("") == []
    assert cgroup_dirs("/etc") == []
    assert cgroup_dirs("../..") == []
    assert cgroup_dirs("/sys/fs/cgroup/unified") == []
    own = open("/proc/self/cgroup").read().splitlines()[-1].partition("::")[2]
    assert cgroup_dirs(own) == []  # holds this very process


def test_marked_set_of_nobody():
    assert EnvironmentMarkedSet("a test that nobody runs in").pids() == []


@pytest.mark.privileged
def test_processes_of_a_systemd_unit_are_found_by_its_name():
    mount = next(Path(m) for m in ("/sys/fs/cgroup/unified", "/sys/fs/cgroup") if Path(m, "cgroup.procs").exists())
    slice_dir = mount / "system.slice"
    unit = f"x{os.getpid()}@-.service"
    own = slice_dir / f"system-x{os.getpid()}.slice"
    made = [slice_dir, own, own / unit]
    fresh = [d for d in made if not d.exists()]
    for folder in fresh:
        folder.mkdir()
    child = subprocess.Popen(["sleep", "1000"])
    try:
        (made[-1] / "cgroup.procs").write_text(str(child.pid))
        assert cgroup_dirs(unit) == [made[-1]]
        assert cgroup_dirs(f"/system.slice/{own.name}/{unit}") == [made[-1]]
        assert cgroup_dirs(str(made[-1])) == [made[-1]]
        assert kernel_checks.processes_left((), (), [unit]) == [f"process {describe_process(child.pid)}"]
        kill_cgroup(made[-1])
        assert child.wait(PATIENCE_S) == -signal.SIGKILL
    finally:
        child.kill()
        child.wait()
        for folder in reversed(fresh):
            folder.rmdir()


async def test_too_large_an_environment_is_refused(run, expect_message):
    job = Job(
        path=write_agent(run.folder, "scripts", "x", "#!/bin/sh\n"),
        arguments=("start",),
        environment={"OCF_RESKEY_x": "x" * ENVIRONMENT_BYTES_MAX},
        processes=run.members,
        timeout_ms=1000,
    )
    expect_message((await run.processes.run(job)).why)


async def test_a_signal_without_a_name(run, expect_message):
    done = await run("#!/bin/sh\nkill -40 $$\nsleep 5\n")
    assert done.exit_code is None
    expect_message(done.why, "40")


async def test_a_server_that_dies_too_often_is_not_started_again(run, caplog, expect_message):
    run.processes._starts_left = 0
    os.kill(run.processes._server_pid, signal.SIGKILL)
    await asyncio.sleep(0.1)
    expect_message(logged(caplog, "CRITICAL"))
    done = await run("#!/bin/sh\n")
    assert done.exit_code is None
    expect_message(done.why)


async def test_a_run_that_waits_to_be_sent_is_sent_to_the_next_server(run, monkeypatch):
    real, first = socket.send_fds, run.processes._server_pid

    def busy(*given):
        if run.processes._server_pid == first:
            raise BlockingIOError
        return real(*given)

    monkeypatch.setattr("hamail.executor.runner.job_runner.socket.send_fds", busy)
    waits = asyncio.create_task(run("#!/bin/sh\necho done\n", timeout_ms=8000))
    await asyncio.sleep(0.05)
    os.kill(first, signal.SIGKILL)
    assert (await waits).stdout == "done\n"


def test_what_cannot_be_named_or_is_gone(monkeypatch):
    child = subprocess.Popen(["true"])
    child.wait()
    assert describe_process(child.pid) == f"{child.pid} (gone)"
    assert is_zombie(child.pid)
    sent = []
    monkeypatch.setattr(process_sets.os, "kill", lambda pid, number: sent.append((pid, number)))
    for pid in (0, 1, os.getpid(), child.pid):
        process_sets.send_signal(pid, signal.SIGTERM)
    assert sent == [(child.pid, signal.SIGTERM)], "never init, never oneself"


@pytest.mark.parametrize("ends", [True, False])
def test_where_the_kernel_kills_no_cgroup_at_once_each_process_is_killed(monkeypatch, ends):
    """As under cgroup v1; what hangs in the kernel is not killed for ever."""
    left, killed, pauses = [71, 72], [], []
    monkeypatch.setattr(process_sets, "write_cgroup_kill", lambda _path: False)
    monkeypatch.setattr(process_sets, "pids_below", lambda _path: list(left))
    monkeypatch.setattr(process_sets.time, "sleep", pauses.append)

    def kill(pid, number):
        killed.append((pid, number))
        if ends:
            left.remove(pid)

    monkeypatch.setattr(process_sets, "send_signal", kill)
    kill_cgroup(Path("/sys/fs/cgroup/x"))
    rounds = 1 if ends else process_sets.KILL_ROUNDS_MAX
    assert killed == [(71, signal.SIGKILL), (72, signal.SIGKILL)] * rounds and len(pauses) == rounds
    killed.clear()
    left[:] = [71, 72]
    CgroupSet(Path("/sys/fs/cgroup/x"), "x").signal(signal.SIGKILL)
    assert len(killed) == 2 * rounds

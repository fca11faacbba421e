"""A step that fails closes what was opened before it: a leak would keep a shortage of descriptors alive."""

import contextlib
import errno
import os
from types import SimpleNamespace

import pytest

from hamail.executor.resources import process_watch
from hamail.executor.runner import job_runner
from hamail.system.disk import RealDisk, write_atomically

JOB = SimpleNamespace(stdin=b"x", stdout_bytes_max=1, timeout_ms=1, order=None)
CASES = {
    "hamail.executor.resources.process_watch.is_alive": lambda _: process_watch.PidWatch(os.getpid(), 0, print),
    "hamail.executor.resources.process_watch.describe_process": lambda _: process_watch.PidWatch(os.getpid(), 0, print),
    "hamail.executor.resources.process_watch.PidWatch.kill": lambda _: process_watch.kill_if_same_process(
        os.getpid(), 0
    ),
    "os.write": lambda _: job_runner._Streams(JOB),
    "fcntl.fcntl": lambda _: job_runner._Streams(JOB),
    "os.fchmod": lambda folder: write_atomically(RealDisk(), folder / "file", b""),
}


@pytest.mark.parametrize("step", CASES)
async def test_nothing_stays_open_when_a_step_fails(step: str, tmp_path) -> None:
    failed = []

    def fail(*_):
        failed.append(step)
        raise OSError(errno.EMFILE, "Too many open files")

    before = len(os.listdir("/proc/self/fd"))
    with pytest.MonkeyPatch.context() as patch, contextlib.suppress(OSError):
        patch.setattr(process_watch, "is_alive", lambda *_: True)
        patch.setattr(step, fail)
        CASES[step](tmp_path)
    assert failed and len(os.listdir("/proc/self/fd")) <= before

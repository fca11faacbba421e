"""A step that fails closes what was opened before it: a leak would keep a shortage of descriptors alive."""

import contextlib
import errno
import os
from types import SimpleNamespace

import pytest

from hamail.disk import RealDisk, write_whole
from hamail.executor import processes, watch

JOB = SimpleNamespace(stdin=b"x", stdout_bytes_max=1)
CASES = {
    "hamail.executor.watch.alive": lambda _: watch.PidWatch(os.getpid(), 0, print),
    "hamail.executor.watch.describe": lambda _: watch.PidWatch(os.getpid(), 0, print),
    "hamail.executor.watch.PidWatch.kill": lambda _: watch.kill_exactly(os.getpid(), 0),
    "os.write": lambda _: processes._Streams(JOB),
    "fcntl.fcntl": lambda _: processes._Streams(JOB),
    "hamail.disk.RealFile.set_mode": lambda folder: write_whole(RealDisk(), folder / "file", b""),
}


@pytest.mark.parametrize("step", CASES)
async def test_nothing_stays_open_when_a_step_fails(step: str, tmp_path) -> None:
    failed = []

    def fail(*_):
        failed.append(step)
        raise OSError(errno.EMFILE, "Too many open files")

    before = len(os.listdir("/proc/self/fd"))
    with pytest.MonkeyPatch.context() as patch, contextlib.suppress(OSError):
        patch.setattr(watch, "alive", lambda *_: True)
        patch.setattr(step, fail)
        CASES[step](tmp_path)
    assert failed and len(os.listdir("/proc/self/fd")) <= before

"""Runs jobs side by side, as many as the processors can carry.

Each lab gets a whole core. The other jobs often wait for a process or a timer, so a further one starts while a good
part of the processors' time has been left over for a while.
"""

import itertools
import os
import subprocess
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import psutil

from tests.harness.jobs import Job

CORES = min(len(os.sched_getaffinity(0)), 8)
SHARES_MAX = 3 * CORES
SPARE_CORES_MIN = 0.7  # what must have been idle for a further job to start
WINDOW_TICKS = 40  # for how long
TICK_S = 0.25


@dataclass
class Running:
    job: Job
    slot: int  # Jobs that run at the same time have different slots, and so different names for their labs.
    process: subprocess.Popen
    started_s: float


def has_room(job: Job, running: Sequence[Job], spare_cores: float, cores: int = CORES) -> bool:
    """True if this job may start beside those that run."""
    if job.alone or any(other.alone for other in running):
        return not running
    alike = [other for other in running if other.stage.lab == job.stage.lab]
    if len(alike) < job.stage.jobs_per_core * cores:
        return True
    return not job.stage.lab and len(alike) < SHARES_MAX and spare_cores >= SPARE_CORES_MIN


def next_job(waiting: Sequence[Job], running: Sequence[Job], spare_cores: float, cores: int = CORES) -> Job | None:
    """Return the first waiting lab if it has room, or else the first of the other jobs if that has room."""
    for is_lab in (True, False):
        first = next((job for job in waiting if job.stage.lab == is_lab), None)
        if first and has_room(first, running, spare_cores, cores):
            return first
    return None


class IdleTime:
    """Says how many cores have been idle lately."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, float]] = deque(maxlen=WINDOW_TICKS)

    def sample(self) -> None:
        times = psutil.cpu_times()
        self._samples.append((time.monotonic(), times.idle + times.iowait))

    def forget(self) -> None:
        self._samples.clear()

    def spare_cores(self) -> float:
        if len(self._samples) < WINDOW_TICKS:
            return 0.0
        (first_s, first_idle_s), (last_s, last_idle_s) = self._samples[0], self._samples[-1]
        return (last_idle_s - first_idle_s) / (last_s - first_s)


class Scheduler:
    def __init__(self, start: Callable[[Job, int], subprocess.Popen], ended: Callable[[Running], None]) -> None:
        self._start = start
        self._ended = ended
        self._idle = IdleTime()
        self.waiting: list[Job] = []
        self.running: list[Running] = []

    def tick(self) -> None:
        """Report the jobs that have ended, and start the next ones."""
        self._idle.sample()
        for each in [each for each in self.running if each.process.poll() is not None]:
            self.running.remove(each)
            self._ended(each)
        while job := next_job(self.waiting, [each.job for each in self.running], self._idle.spare_cores()):
            self.waiting.remove(job)
            taken = {each.slot for each in self.running if each.job.stage.lab}
            slot = next(number for number in itertools.count() if number not in taken)
            self.running.append(Running(job, slot, self._start(job, slot), time.monotonic()))
            self._idle.forget()  # The load of the new job is not known yet.

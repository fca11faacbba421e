"""Starts a program before it is needed, so that a failover does not wait for its interpreter and its imports.

Such a job is armed. It suits a program that takes its whole order from its standard input, because until that order it
knows nothing to act on. An armed job that gets no order is ended at its time limit, while its input is still open.
"""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import replace

from hamail.executor.runner.job_runner import Job, JobResult, Order
from hamail.system.tasks import Supervisor


class ArmedJobs:
    """Runs each job in an armed process of its program if one is waiting, and otherwise in a new process."""

    def __init__(self, run: Callable[[Job], Coroutine[None, None, JobResult]]) -> None:
        self._run = run
        self._tasks = Supervisor()
        self._waiting: dict[asyncio.Task[JobResult], tuple[Job, Order]] = {}

    def arm(self, job: Job, count: int) -> None:
        """Start the job with only the beginning of its input, unless `count` of its kind are waiting already."""
        if len(self._matching(job)) >= count:
            return
        order = Order()
        task = self._tasks.report_on_failure(f"armed {job.path.name}", self._run(replace(job, order=order)))
        self._waiting[task] = (job, order)
        task.add_done_callback(lambda _: self._waiting.pop(task, None))

    async def run(self, job: Job) -> JobResult:
        for task in self._matching(job)[:1]:
            _, order = self._waiting.pop(task)
            if order.give(job.stdin, job.timeout_ms):
                return await task
            task.cancel()
        return await self._run(job)

    def _matching(self, job: Job) -> list[asyncio.Task[JobResult]]:
        kind = (job.path, job.arguments, job.environment)
        return [task for task, (one, _) in self._waiting.items() if (one.path, one.arguments, one.environment) == kind]

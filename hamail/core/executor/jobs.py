"""The procedures that the holder has under way: how many there may be, and what happens when one fails."""

from typing import Any, TypeVar

from hamail.core.executor import effects as fx
from hamail.core.executor.scheduler import Future, Procedure, Scheduler, Task

JOBS_MAX = 512  # hamaild never has this many, but another client might
BUSY = "too many operations are already running here; nothing was done"
T = TypeVar("T")


class Jobs:
    def __init__(self, run: Scheduler) -> None:
        self._run = run
        self._count = 0

    def busy(self) -> str:
        """Why no further order is taken, or ""."""
        return BUSY if self._count >= JOBS_MAX else ""

    def spawn(self, procedure: Procedure[T]) -> Task[T]:
        self._count += 1
        return self._run.spawn(procedure, self._ended)

    def in_background(self, action: fx.Action[None]) -> None:
        async def call() -> None:
            await self._run.call(action)

        self.spawn(call)

    def _ended(self, task: Task[Any]) -> None:
        self._count -= 1
        if task.error is not None:
            self._run.log("critical", f"a task of the executor failed: {task.error!r}", task.error)


def left_by(task: Future[list[str]]) -> list[str]:
    """A bug must neither leave an order without an answer nor count as a verified stop."""
    return task.result() if task.error is None else [f"internal error: {task.error!r}; outcome unknown"]

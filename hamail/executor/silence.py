"""A monitor that gives no verdict: it could not be run or find out, was killed, or took too long.

That proves nothing about the service. So it is retried soon, and reported if it persists. It counts as a failure
only when the service has kept its monitor waiting for a long time, and the machine is not overloaded; and at once where
the monitor is stuck on the storage.
"""

import time

from hamail.executor.agents import ActionResult
from hamail.executor.clock import wall_ms
from hamail.model.trouble import Trouble
from hamail.ocf.patience import SILENCE_MAX_S
from hamail.ocf.pressure import overload
from hamail.ocf.process import Process

AGAIN_S = 5.0
TOLD_FROM = 2  # in a row


class Silence:
    """Of the monitor of one resource."""

    def __init__(self, *, storage: bool) -> None:
        self._storage = storage
        self._count = 0
        self._since_s: float | None = None  # when the first one began that took too long

    def __bool__(self) -> bool:
        return self._count > 0

    def trouble(self, result: ActionResult) -> Trouble | None:
        """What to report if it persists."""
        text = f"cannot check whether it works: {result.detail}"
        return Trouble(text=text, cause="unwatched", since_ms=wall_ms()) if self._count >= TOLD_FROM else None

    def over(self) -> None:
        self._count, self._since_s = 0, None

    def fails(self, result: ActionResult) -> bool:
        """One more without a verdict: has the resource failed?"""
        self._count += 1
        if not result.timed_out:
            return False
        if self._storage and result.stuck:
            return True
        if overload([Process(*watched) for watched in result.watched])[0]:
            self._since_s = None
            return False
        now_s = time.monotonic()
        if self._since_s is None:  # once is never enough, however long its time is
            self._since_s = now_s - result.took_ms / 1000
            return False
        return now_s - self._since_s >= SILENCE_MAX_S

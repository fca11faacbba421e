"""The group of a single server, which hamail stops only on an administrator's order.

No other node can start this group, so no stop is needed to keep its mail safe. Wherever a pair's executor would stop
the group, this one only lets go of it: it ends its checks and reports the group as down, while the services keep
running. The next start adopts them again.
"""

from typing import Any

from hamail.core.executor import effects
from hamail.core.executor.group import RunningGroup
from hamail.core.executor.scheduler import Task


class AdoptedGroup(RunningGroup):
    """A group whose services may run before its start and after its end."""

    async def _start(self, searches: list[Task[Any]], partly: bool) -> None:
        self.leftovers_cleared = True
        await super()._start(searches, partly=True)

    async def _undo_start(self) -> list[str]:
        return []

    async def _stop(self, why: str, leaving: str) -> None:
        if self._is_stop_ordered:
            await self._run.call(effects.KeepStopped(self.resources.handle))
            await super()._stop(why, leaving)
        else:
            self._let_go(why)

    async def _run_emergency_stop(self, hard_ns: int) -> None:
        self._let_go("an emergency stop was requested")

    def _let_go(self, why: str) -> None:
        self._run.log("info", f"group {self.spec.name} keeps running, but is no longer watched: {why}")
        self._report_down(0)

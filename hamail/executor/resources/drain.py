"""Runs the resource hamail:drain, which lets mail finish and holds new connections back before a planned move.

As with a job, a fault of this resource never keeps its group from starting or stopping.

The agent holds connections back with firewall rules. A plain stop, which is one without `leaving`, removes them.
"""

import asyncio
import signal
from dataclasses import replace

from hamail.core.executor.events import HistoryNote, ResourceState
from hamail.executor.resources.job import JobResource
from hamail.executor.runner.agents import AgentContext
from hamail.executor.runner.job_runner import list_pids

LOOK_S = 5.0  # How often the executor looks for the recorder of clients.
RESTART_PAUSE_S = 60.0  # A start also flushes the queue, so a recorder that keeps ending is restarted rarely.


class DrainResource(JobResource):
    """A resource that never fails. Between its start and its stop, only its recorder of clients runs."""

    _needs_plain_stop = False  # True if the agent may have left rules that hold new connections.

    def interrupt(self) -> None:
        """Do nothing, because a drain has no runs."""

    def begin_monitoring(self, first_after_ms: int) -> None:
        self.end_monitoring()
        self._monitor = self._tasks.restart_on_failure(f"the recorder of {self.spec.name}", self._keep_recorder)

    async def _keep_recorder(self) -> None:
        while True:
            await asyncio.sleep(LOOK_S)
            is_needed = self._context.addresses and self._context.mounts
            if is_needed and self.state is ResourceState.UP and list_pids(self._service) == []:
                note = f"{self.spec.name}: its process that lists the clients has ended, and is started again"
                self._report(HistoryNote(note, warning=True))
                await self._start_again()
                await asyncio.sleep(RESTART_PAUSE_S)

    def update_context(self, context: AgentContext) -> None:
        """Take note of the addresses and Postfix instances that the group has now."""
        before, self._context = self._context, context
        if (before.addresses, before.mounts) != (context.addresses, context.mounts):
            self._tasks.report_on_failure(f"the change of {self.spec.name}", self._start_again())

    async def _start_again(self) -> None:
        """Replace the recorder, which knows only the addresses and the storage of its start."""
        async with self._busy:
            if self.state is ResourceState.UP:
                self._record_result(await self._run_start())

    async def drain(self, leaving: str) -> list[str]:
        """Run the agent's stop before the whole group stops.

        `leaving` tells the agent why the group stops: "planned", or "failure" if the agent must not wait for mail.
        """
        self._needs_plain_stop = True
        self._context = replace(self._context, leaving=leaving)
        try:
            return await super().stop()
        finally:
            self._context = replace(self._context, leaving="")

    async def stop(self, budget_ms: int | None = None) -> list[str]:
        # Only an emergency stop has a time budget. It skips the agent, so `close` must remove the rules later.
        self._needs_plain_stop = budget_ms is not None
        if budget_ms is None:
            return await super().stop()
        self._service.signal(signal.SIGKILL)  # The recorder must not note that the clients have gone.
        self.state = ResourceState.DOWN  # An emergency stop does not even wait for the agent.
        return []

    def close(self) -> None:
        """Remove the rules once the group has stopped. That happens in the background, so no move waits for it."""
        super().close()
        if self._needs_plain_stop:
            self._report = lambda _: None
            # The next probe of the group would take this stop's processes for leftovers of its own.
            self._action = self._tools.sets.get(f"{self._context.group}.{self.spec.name}.release")
            self._tasks.report_on_failure(f"the end of {self.spec.name}", self._stop_plainly())

    async def _stop_plainly(self) -> None:
        await self.stop()

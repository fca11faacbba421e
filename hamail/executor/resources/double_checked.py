"""A mail server or a file system that another agent runs, and that hamail's own agent checks too.

The other agent alone decides whether the resource runs. Whatever hamail's agent finds makes it degraded, but never
failed, so nothing is restarted because hamail has misread a set-up that it did not make.
"""

from dataclasses import replace

from hamail.core.executor.events import ResourceState
from hamail.core.model.counterparts import counterpart_of
from hamail.core.model.resource_reports import CAUSE_UNWATCHED
from hamail.executor.resources.resource import Resource
from hamail.executor.runner.agents import (
    DEGRADED,
    NOT_RUNNING,
    SUCCESS,
    ActionResult,
    AgentError,
    action_environment,
    parse_result,
)
from hamail.executor.runner.job_runner import GRACE_MS, Job
from hamail.executor.runner.metadata import Metadata


class DoubleCheckedResource(Resource):
    counterpart_metadata: Metadata | None = None  # None if hamail's agent cannot be used on this node.

    def _deep_intervals_ms(self) -> dict[int, int]:
        return self.counterpart_metadata.deep_intervals_ms if self.counterpart_metadata else {}

    async def _run(
        self,
        action: str,
        timeout_ms: int,
        *,
        interval_ms: int = 0,
        level: int = 0,
        keep_children: bool = False,
        grace_ms: int = GRACE_MS,
    ) -> ActionResult:
        """Only hamail's agent gets the check level, because the levels of other agents mean other things."""
        result = await super()._run(
            action, timeout_ms, interval_ms=interval_ms, keep_children=keep_children, grace_ms=grace_ms
        )
        is_recurring = action == "monitor" and interval_ms > 0 and self.state is ResourceState.UP
        if not is_recurring or result.exit_code != SUCCESS:
            return result
        try:
            found = await self._run_counterpart(level)
        except AgentError as error:
            return _unwatched(result, str(error))
        return _combine(result, found)

    async def _run_counterpart(self, level: int) -> ActionResult:
        """Run the monitor of hamail's agent. Raises AgentError."""
        spec = counterpart_of(self.spec)
        assert spec is not None
        metadata = await self._tools.agents.check(spec)
        path = self._tools.agents.locate(spec.agent)
        timeout_ms = max(self.timeout_ms("monitor"), metadata.timeout_ms("monitor"))
        environment = action_environment(
            path, spec, self._context, "monitor", timeout_ms=timeout_ms, interval_ms=self._interval_ms, level=level
        )
        job = Job(
            path=path,
            arguments=("monitor",),
            environment=environment,
            processes=self._action,
            timeout_ms=timeout_ms,
            overtime=True,
        )
        return parse_result("monitor", await self._tools.processes.run(job))


def _combine(running: ActionResult, found: ActionResult) -> ActionResult:
    """Add what hamail's agent has `found` to the result of a monitor that shows the resource `running`."""
    if found.exit_code == SUCCESS:
        return running
    if found.exit_code == NOT_RUNNING or not found.is_conclusive:
        return _unwatched(running, found.detail)
    return replace(found, exit_code=DEGRADED, watched=running.watched, cgroups=running.cgroups, stuck=())


def _unwatched(running: ActionResult, why: str) -> ActionResult:
    reason = f"it runs, but hamail's own agent cannot check whether it works: {why}"
    return replace(running, exit_code=DEGRADED, reason=reason, cause=CAUSE_UNWATCHED)

"""The resources of a single server: services that systemd starts at boot, and disks that are always mounted."""

import asyncio
import logging
from collections.abc import Callable, Mapping
from dataclasses import replace

from hamail.core.executor import effects
from hamail.core.executor.events import ResourceState
from hamail.core.model.group_parts import is_stack, mail_program_of
from hamail.core.model.unfinished_work import UnfinishedWork
from hamail.executor.resources.resource import Resource, shows_running
from hamail.executor.runner.agents import SUCCESS, ActionResult, Severity
from hamail.ocf import unit_inhibit

log = logging.getLogger("hamail.executor.resource")


class AdoptedService(Resource):
    """A service that may run already when its group starts.

    A stop on an order or for a hold must outlast a reboot, so it leaves a file that keeps systemd from starting the
    service. A stop for a repair leaves none, so that mail starts at boot whatever becomes of hamail.
    """

    async def keep_stopped(self) -> list[str]:
        return await self._tell_systemd(unit_inhibit.keep_stopped)

    async def let_go(self) -> None:
        self.end_monitoring()
        async with self._busy:
            self.close()
            self.state = ResourceState.DOWN

    async def leave_stopped(self) -> ActionResult:
        await self._tell_systemd(unit_inhibit.end_keeping_stopped)
        return await super().leave_stopped()

    async def release(self) -> str:
        if self.hold is not None:
            await self._tell_systemd(unit_inhibit.end_keeping_stopped)
        return await super().release()

    async def _hold_down(self, work: UnfinishedWork) -> list[str]:
        problems = await self.keep_stopped()
        return problems + await super()._hold_down(work)

    async def _start(self) -> ActionResult:
        await self._tell_systemd(unit_inhibit.end_keeping_stopped)
        return await super()._start()

    async def _run_start(self) -> ActionResult:
        """Accept a running service even if its agent could not start it, as when its configuration has an error.

        Otherwise a repair would stop a service that still works, and could not start it again.
        """
        result = await super()._run_start()
        if result.severity is Severity.OK:
            return result
        probe = await self._run("monitor", self.timeout_ms("monitor"), interval_ms=0)
        if not shows_running(probe):
            return result
        log.warning("%s runs, and is adopted despite this: %s", self.spec.name, result.detail)
        return replace(probe, action="start", exit_code=SUCCESS)

    async def _verify_start(self, start: ActionResult) -> str:
        """Accept a stack without containers, which a restore has yet to create. Its monitor reports the outage."""
        return "" if is_stack(self.spec) else await super()._verify_start(start)

    async def _tell_systemd(self, change: Callable[[str], None]) -> list[str]:
        """Create or remove the service's file, and return the error. Only mail servers have such a file."""
        try:
            if program := unit_inhibit.STACK if is_stack(self.spec) else mail_program_of(self.spec):
                await asyncio.to_thread(change, program)
        except OSError as error:
            problem = f"{unit_inhibit.STOPPED} cannot be written: {error.strerror}"
            log.error("%s", problem)  # noqa: TRY400 - The message has the cause.
            return [problem]
        return []


async def perform(action: effects.KeepStopped | effects.LetGo, resources: Mapping[str, Resource]) -> object:
    """Carry out an action that only the services of a single server have."""
    services = {name: resource for name, resource in resources.items() if isinstance(resource, AdoptedService)}
    if isinstance(action, effects.LetGo):
        await services[action.resource].let_go()
        return None
    return [await service.keep_stopped() for service in services.values()]


class PlainDisk(Resource):
    """A disk that hamail only checks. It is always mounted, so there is nothing to verify after a start or a stop."""

    async def leftovers(self) -> list[str]:
        return []

    async def _verify_start(self, start: ActionResult) -> str:
        return ""

    async def _stop_and_verify(self, budget_ms: int | None) -> list[str]:
        await self._run("stop", self.timeout_ms("stop"))
        return []

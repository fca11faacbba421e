"""Keeps a group's services down while its storage and addresses stay up, for as long as `system.holds` asks for it.

The executor's core does not know of holds. To the core and to hamaild, a held resource is up and degraded, so nothing
repairs it or moves its group. The resource's problem carries the unfinished work, and `status` shows that.

A hold is how a command such as a full restore gets the storage for itself. While the command runs, it asks for the hold
with a request file. If it is interrupted, a mark on the storage keeps the hold in force, even on another node.
"""

import asyncio
import logging
import os
from collections.abc import Callable
from pathlib import Path

from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.resource_kinds import holdable_resources
from hamail.core.resource_order import start_batches
from hamail.executor.resources import kernel_checks
from hamail.executor.resources.resource import Resource
from hamail.system import holds, mounts
from hamail.system.holds import Answer, Hold
from hamail.system.tasks import Supervisor

REQUEST_POLL_S = 0.05  # How often the request file is read while a procedure is at work.
RETRY_S = 1.0  # The pause after a service has failed to stop or start.

log = logging.getLogger("hamail.executor.holds")


class HoldKeeper:
    """Stops and starts one group's services as holds come and go.

    A hold is either a request file of a running command, or a mark that unfinished work has left on the storage.
    """

    def __init__(
        self, folder: Path, epoch: int, spec: Callable[[], GroupSpec], resources: Callable[[], dict[str, Resource]]
    ) -> None:
        """`spec` and `resources` return the group as it runs now, which a new configuration may change."""
        self._folder = folder
        self._epoch = epoch
        self._spec = spec
        self._resources = resources
        self._tasks = Supervisor()
        self._task: asyncio.Task[None] | None = None
        # The id of the last request that was answered.
        self._answered_id = ""

    async def hold_for(self, resource: str) -> Hold | None:
        """Return the hold that keeps the resource from starting. Raises OSError if the storage cannot be read."""
        if resource not in holdable_resources(self._spec().resources):
            return None
        hold = self._request() or await self._mark()
        return hold if hold is not None and hold.covers(resource) else None

    def review(self) -> None:
        """Begin to stop or start services if a hold has come or gone. Call this regularly while the group is up."""
        if self._task is not None and not self._task.done():
            return
        # This runs in the loop that feeds the watchdog, so it reads no file.
        is_requested = os.path.lexists(holds.request_file(self._folder, self._spec().name))
        if is_requested or any(resource.hold for resource in self._resources().values()):
            self._task = self._tasks.report_on_failure(f"the hold of {self._spec().name}", self._follow())

    def interrupt(self) -> None:
        """Give way to a stop, which must never wait for a service that is being held or released."""
        self._tasks.cancel()

    def _request(self) -> Hold | None:
        return holds.read_request(self._folder, self._spec().name)

    async def _mark(self) -> Hold | None:
        """Return the hold that is marked on the group's storage, or None. Raises OSError."""
        group = self._spec()
        # The storage is mounted in the agents' mount namespace, which this path leads into.
        root = f"/proc/{mounts.namespace_pid()}/root"
        mount_points = [Path(root + file_system.directory) for file_system in GroupParts(group).file_systems]
        if not mount_points:
            return None

        # `query_storage` runs this in a thread, forbids it to raise, and returns None after a timeout. So an error is
        # returned as a value, and the mark, which may be None too, is wrapped in a list.
        def read() -> list[Hold | None] | OSError:
            try:
                return [holds.read_mark(mount_points, group.name)]
            except OSError as error:
                return error

        # A slow disk must not fail a start. If the disk hangs, its own monitor ends the group.
        while (result := await kernel_checks.query_storage(f"hold {group.name}", read)) is None:
            log.warning("the storage of %s is slow to answer", group.name)
        if isinstance(result, OSError):
            raise result
        return result[0]

    async def _follow(self) -> None:
        """Apply and answer requests for as long as there is one, and then apply the mark on the storage."""
        while request := self._request():
            problems = await self._apply(request)
            if request.id != self._answered_id:
                self._answer(Answer(id=request.id, epoch=self._epoch, problems=tuple(problems)))
            await asyncio.sleep(RETRY_S if problems else REQUEST_POLL_S)
        if not any(resource.hold for resource in self._resources().values()):
            return
        try:
            mark = await self._mark()
        except OSError as error:
            log.warning("the services of %s stay held, because its storage fails: %s", self._spec().name, error)
            return
        await self._apply(mark)

    async def _apply(self, hold: Hold | None) -> list[str]:
        """Stop the services that the hold covers, and start the others. Return what has failed."""
        group = self._spec()
        holdable = holdable_resources(group.resources)
        names = (name for batch in start_batches(group.resources) for name in batch if name in holdable)
        in_start_order = [self._resources()[name] for name in names]
        to_hold = [resource for resource in in_start_order if hold and hold.covers(resource.spec.name)]
        # Postfix stops first, because it would defer the mail that it cannot hand to Dovecot.
        postfix = [server.resource.name for server in GroupParts(group).postfix]
        in_stop_order = sorted(reversed(to_hold), key=lambda resource: resource.spec.name not in postfix)
        problems = []
        for resource in in_stop_order:
            assert hold is not None
            if leftovers := await resource.hold_down(hold.work):
                problems.append(f"{resource.spec.name} did not stop: {'; '.join(leftovers)}")
        for resource in in_start_order:
            failure = "" if resource in to_hold else await resource.release()
            if failure and resource.spec.critical:
                problems.append(f"{resource.spec.name} did not start: {failure}")
        return problems

    def _answer(self, answer: Answer) -> None:
        file = holds.answer_file(self._folder, self._spec().name)
        holds.ANSWER.write(file, answer)
        self._answered_id = answer.id

"""Gathers facts about this machine for `hamailctl doctor`, in a child process that is abandoned if it hangs.

Dead storage or a hanging program must block neither the event loop nor the executor's exit. The checks are fixed in
`hamail.admin.inspection`. hamaild supplies only the configured groups, which are filtered by the node's own policy.
"""

import asyncio
import contextlib
import logging
import os
import signal
import time
from collections.abc import Callable, Iterable

import msgspec

from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec
from hamail.core.model.executor_messages import FactsGathered
from hamail.core.model.machine_facts import FACTS_BYTES_MAX, MachineFacts
from hamail.entry_points import EntryPoint
from hamail.executor.allowlist import Policy
from hamail.executor.runner.overtime import granting_overtime
from hamail.system import patience
from hamail.system.patience import stretched_s
from hamail.system.tasks import Supervisor

TIMEOUT_S = patience.HANG_S
TOO_SLOW = "its inspection has not ended in time, because a disk or a program hangs or the load is extreme"
FRESH_S = 2.0  # The gathered facts are reused for requests that arrive within this time.
# The command that inspects this machine. -I makes Python ignore the working directory and the PYTHON* variables.
COMMAND = tuple(EntryPoint.INSPECT.child("--all"))
_ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "LC_ALL": "C", "HOME": "/"}

log = logging.getLogger("hamail.executor.gather")


class FactGatherer:
    """Runs one inspection at a time. A request that arrives meanwhile gets the same answer."""

    def __init__(
        self, policy: Policy, tell: Callable[[FactsGathered], None], command: tuple[str, ...] = COMMAND
    ) -> None:
        self._policy = policy
        self._send_notice = tell
        self._command = command
        self._tasks = Supervisor()
        self._task: asyncio.Task[None] | None = None
        # An earlier inspection process that was killed, but may still be hanging on a dead disk.
        self._stuck: asyncio.subprocess.Process | None = None
        self._last: FactsGathered | None = None  # The latest answer, which was gathered at the time `_last_s`.
        self._last_s = 0.0

    def begin(self, groups: Iterable[GroupSpec]) -> str:
        """Start an inspection, which ends with a `FactsGathered` notice. Return why it cannot start, or ""."""
        if self._task is not None and not self._task.done():
            return ""  # The running inspection also answers this request.
        if self._stuck is not None and self._stuck.returncode is None:
            return "an earlier check of this machine still hangs; has one of its disks failed?"
        if self._last is not None and time.monotonic() - self._last_s < FRESH_S:
            asyncio.get_running_loop().call_soon(self._send_notice, self._last)
            return ""
        allowed, refused = allowed_resources(groups, self._policy)
        self._task = self._tasks.report_on_failure("check of this machine", self._gather(allowed, refused))
        return ""

    def close(self) -> None:
        self._tasks.cancel()

    async def _gather(self, groups: tuple[GroupSpec, ...], refused: tuple[str, ...]) -> None:
        notice = FactsGathered(facts=None, problem="this machine cannot be checked: see the log of hamail-executor")
        try:
            raw = await self._run_child(msgspec.msgpack.encode(groups))
            facts = msgspec.msgpack.decode(raw, type=MachineFacts)
            notice = FactsGathered(facts=msgspec.structs.replace(facts, problems=facts.problems + refused))
        except TimeoutError:
            notice = FactsGathered(facts=None, problem=TOO_SLOW)
        except (OSError, msgspec.MsgspecError, ValueError) as error:
            log.warning("checking this machine failed: %r", error)
        finally:
            self._last = notice
            self._last_s = time.monotonic()
            self._send_notice(notice)

    async def _run_child(self, question: bytes) -> bytes:
        """Run the inspection process and return its output, up to a limit. Raises TimeoutError, OSError, ValueError."""
        child = await asyncio.create_subprocess_exec(
            *self._command,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.DEVNULL,
            env=_ENVIRONMENT,
            start_new_session=True,
        )
        try:
            async with asyncio.timeout(stretched_s(TIMEOUT_S)) as limit:
                with granting_overtime(limit, lambda: child.pid):
                    return await _ask(child, question)
        finally:
            if child.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(child.pid, signal.SIGKILL)
                self._stuck = child


async def _ask(child: asyncio.subprocess.Process, question: bytes) -> bytes:
    """Send `question` to the child's standard input, and return its output. Raises ValueError if it fails."""
    assert child.stdin is not None and child.stdout is not None
    child.stdin.write(question)
    child.stdin.write_eof()
    answer = b""
    while chunk := await child.stdout.read(FACTS_BYTES_MAX):
        answer += chunk
        if len(answer) > FACTS_BYTES_MAX:
            raise ValueError(f"more than {FACTS_BYTES_MAX} bytes of facts")
    if code := await child.wait():
        raise ValueError(f"exit code {code}")
    return answer


def allowed_resources(groups: Iterable[GroupSpec], policy: Policy) -> tuple[tuple[GroupSpec, ...], tuple[str, ...]]:
    """Return the groups without the resources that the policy forbids, and a message for each forbidden resource."""
    refused: list[str] = []

    def is_allowed(resource: ResourceSpec) -> bool:
        why = policy.refuse_agent(resource.agent) or policy.refuse_resource(resource)
        if why:
            refused.append(f"resource {resource.name}: {why}")
        return not why

    allowed_groups = []
    for group in groups:
        resources = tuple(resource for resource in group.resources if is_allowed(resource))
        allowed_groups.append(msgspec.structs.replace(group, resources=resources))
    return tuple(allowed_groups), tuple(refused)

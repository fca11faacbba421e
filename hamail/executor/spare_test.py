"""Tests whether groups could be started on this node, by asking their agents and checking the free disk space.

Only one test runs at a time. It has a low priority and its own process sets, so that it does not interfere with a start
or a stop. It is cancelled at once when a group is about to start or stop here. A test that a command waits
for has the usual priority, and asks all agents of a group at once.

A spare is a node that could take over. The test finds faults, with which a group would not start here, and flaws, with
which it would start but not serve all users. A request is `proposed` if it tests a configuration that is not in force
yet.
"""

import asyncio
import contextlib
import logging
import re
import signal
import zlib
from collections.abc import Callable, Iterable
from pathlib import Path

from msgspec.structs import replace

from hamail.core.executor.group import RunningGroup
from hamail.core.model import executor_messages as messages
from hamail.core.model.base import GroupName, ResourceName
from hamail.core.model.cluster_spec import GROUPS_MAX, GroupSpec, ResourceSpec
from hamail.core.model.counterparts import counterpart_of
from hamail.core.model.group_parts import GroupParts, has_own_agent, is_dns_name, is_file_system, mail_server_of
from hamail.core.model.resource_kinds import ResourceKind, effective_kinds, resource_kind
from hamail.core.model.resource_reports import (
    CAUSE_MAIL_OUTSIDE,
    MAIL_FOLDERS_LABEL,
    RETEST_REQUEST_ID,
    SpareFault,
    SpareFlaw,
)
from hamail.executor.resources.resource import ResourceTools
from hamail.executor.runner.agents import (
    DEGRADED,
    NAME,
    UNIMPLEMENTED,
    UNKNOWN,
    AgentContext,
    AgentError,
    Severity,
    action_environment,
    describe_outcome,
    exit_reason,
    parse_findings,
    severity,
)
from hamail.executor.runner.job_runner import SERVER_UNRESPONSIVE, Job, JobResult, list_pids
from hamail.executor.runner.overtime import granting_overtime
from hamail.ocf.disk_space import DISK_BYTES_MIN, DISK_FILES_MIN, DISKS
from hamail.ocf.unmounted_paths import is_below
from hamail.system import patience
from hamail.system.patience import stretched_limit_ms, stretched_s
from hamail.system.tasks import Supervisor
from hamail.system.text.shell import shell_words

# These requests start or stop resources, so they cancel a running test.
PREEMPTING_REQUESTS = (
    messages.StartGroup,
    messages.PrepareStart,
    messages.StopGroup,
    messages.RestartResource,
    messages.ChangeGroup,
    messages.CleanUp,
)
# The value of the agents' variable hamail_evidence while hamail tests whether this node could take over.
SPARE = "spare"
# The time limit for one agent action, without overtime. An agent that takes longer is reported as late.
ACTION_TIMEOUT_MS = 10_000
CHECK_TIMEOUT_S = patience.CHECK_S  # The time limit for the whole test.
NICENESS = 10  # This lowers the priority of a test that nothing waits for.
GRACE_MS = 100

# Matches an agent's line such as "hamail-outage: login".
_OUTAGE_LINE = re.compile(r"^hamail-outage: ([a-z-]{1,32})$", re.MULTILINE)

DF = ("/usr/bin/df", "-k", "--output=target,avail,itotal,iavail")
DF_TIMEOUT_S = 5.0
KERNEL_FILE_SYSTEMS = Path("/proc/filesystems")
log = logging.getLogger("hamail.executor")


class SpareChecks:
    """Runs the tests that hamaild requests with `CheckSpare`, and answers each with a `SpareChecked`."""

    def __init__(
        self,
        tools: ResourceTools,
        context: Callable[[str, int, str], AgentContext],
        tell: Callable[[messages.AnyNotice], None],
    ) -> None:
        """`context(group name, epoch, value of the variable hamail_evidence)` builds the facts passed to an agent."""
        self._tools = tools
        self._context = context
        self._send_notice = tell
        self._tasks = Supervisor()
        self._task: asyncio.Task[None] | None = None
        self._request: messages.CheckSpare | None = None
        # An earlier `df` process that was killed, but may still be hanging on a dead disk.
        self._stuck: asyncio.subprocess.Process | None = None
        # The faults of earlier tests whose processes are still stuck in the kernel, keyed by their process set's name.
        self._hung: dict[str, SpareFault] = {}
        self._holding = asyncio.Lock()  # Keeps the actions `hold` and `release` of `hold_senders` in order.
        tools.processes.watch.on_change = self._agent_server_changed

    def begin(self, request: messages.CheckSpare, held: Iterable[RunningGroup]) -> str:
        """Start a test. Return "" if a `SpareChecked` will follow, or else the reason for refusing."""
        state_by_group = {group.spec.name: group.state for group in held}
        if len(request.groups) > GROUPS_MAX or any(not NAME.fullmatch(group.name) for group in request.groups):
            return f"more than {GROUPS_MAX} groups, or one without a usable name"
        # While the agent server does not answer, no group could start here, so every group gets that fault.
        if self._tools.processes.watch.is_unresponsive and not request.proposed:
            fault: tuple[SpareFault, ...] = (SpareFault(detail=SERVER_UNRESPONSIVE),)
            faults = {group.name: fault for group in request.groups}
            asyncio.get_running_loop().call_soon(self._send_notice, messages.SpareChecked(id=request.id, faults=faults))
        elif busy_groups := sorted(name for name, state in state_by_group.items() if state in ("starting", "stopping")):
            self._report_unfinished(request, f"{busy_groups[0]} is {state_by_group[busy_groups[0]]} here just now")
        # Refuse a second test while one is running. Only a test of a proposed configuration may replace the running
        # test, because hamaild requests such tests one at a time.
        elif self._request is not None and not request.proposed:
            self._report_unfinished(request, "another check is under way")
        else:
            self._cancel("another check was requested")
            self._request = request
            self._task = self._tasks.report_on_failure("spare check", self._check(request, frozenset(state_by_group)))
            self._task.add_done_callback(self._on_task_done)
        return ""

    async def hold_senders(self, request: messages.HoldSenders) -> None:
        """Hold back the connections of mail senders, or release them, for a group that is about to move here.

        The group's drain resource does that with firewall rules. The move goes on whatever the result is.
        """
        group = request.group
        action = "hold" if request.on else "release"
        if not NAME.fullmatch(group.name):
            return
        for spec in GroupParts(group).drains:
            try:
                async with self._holding:
                    ended = await self._run_agent(group, spec, action, urgent=True)
                problem = ended.stderr.strip() if ended.exit_code == 0 else describe_outcome(action, ended)
            except AgentError as error:
                problem = str(error)
            if problem:
                log.warning("%s of %s could not %s senders: %s", spec.name, group.name, action, problem)

    def cancel_if_preempted(self, request: messages.AnyRequest) -> None:
        """Cancel a running test if the request starts or stops resources, because the test may hold files open."""
        if isinstance(request, PREEMPTING_REQUESTS):
            self._cancel("a group is about to start or stop here")

    def _agent_server_changed(self) -> None:
        """Ask hamaild to request a new takeover test, because the agent server has stopped or resumed answering."""
        if self._tools.processes.watch.is_unresponsive:
            self._cancel(SERVER_UNRESPONSIVE)
        asyncio.get_running_loop().call_soon(self._send_notice, messages.SpareChecked(id=RETEST_REQUEST_ID, faults={}))

    def close(self) -> None:
        self._cancel("the executor is stopping")

    def _cancel(self, why: str) -> None:
        """Cancel the running test. Its processes are killed at once, and are not waited for."""
        request = self._request
        task = self._task
        if request is not None and task is not None:
            self._request = None
            self._task = None
            task.cancel()
            self._report_unfinished(request, why)

    def _report_unfinished(self, request: messages.CheckSpare, why: str) -> None:
        notice = messages.SpareChecked(id=request.id, faults={}, unfinished=why)
        # Delay the notice by one turn of the event loop, so that hamaild first gets the `Accepted` reply.
        asyncio.get_running_loop().call_soon(self._send_notice, notice)

    def _on_task_done(self, task: "asyncio.Task[None]") -> None:
        """Answer the request even if its task has failed because of a bug."""
        if task.cancelled():
            return
        error = task.exception()
        if error is not None and self._task is task:
            self._cancel(f"internal error: {error!r}")

    async def _check(self, request: messages.CheckSpare, held: frozenset[GroupName]) -> None:
        faults: dict[GroupName, tuple[SpareFault, ...]] = {}
        flaws: dict[GroupName, tuple[SpareFlaw, ...]] = {}
        unfinished = ""
        try:
            async with asyncio.timeout(stretched_s(CHECK_TIMEOUT_S)):
                disks = () if request.proposed else await self._test_disks()
                for group in request.groups:
                    results = await self._test_group(group, here=group.name in held)
                    faults[group.name] = disks + tuple(result for result in results if isinstance(result, SpareFault))
                    flaws[group.name] = tuple(result for result in results if isinstance(result, SpareFlaw))
        except TimeoutError:
            faults = {}
            flaws = {}
            unfinished = f"it took more than {stretched_s(CHECK_TIMEOUT_S):g} s"
        self._request = None
        self._task = None
        self._send_notice(messages.SpareChecked(id=request.id, faults=faults, flaws=flaws, unfinished=unfinished))

    async def _test_group(self, group: GroupSpec, *, here: bool) -> tuple[SpareFault | SpareFlaw, ...]:
        """Test each resource of a group. `here` means that the group runs on this node, so its storage is mounted."""
        lacking_storage = frozenset[ResourceName]() if here else dependent_on_storage(group.resources)
        proposed = self._request is not None and self._request.proposed

        async def test(spec: ResourceSpec) -> SpareFault | SpareFlaw | None:
            if resource_kind(spec) is ResourceKind.JOB and not proposed and not is_dns_name(spec):
                return None  # A fault would hold up a move, although the group can run without its jobs.
            may_need_storage = resource_kind(spec) is ResourceKind.STORAGE or not has_own_agent(spec)
            fault = await self._test_resource(
                group, spec, lacks_storage=may_need_storage and spec.name in lacking_storage
            )
            if fault is None:
                fault = await self._test_counterpart(group, spec, lacks_storage=spec.name in lacking_storage)
            if fault is not None and is_dns_name(spec):
                return _weigh_fault_of_name(spec, fault, proposed=proposed)
            return fault

        if self._is_awaited:
            results = await asyncio.gather(*map(test, group.resources))
        else:
            results = [await test(spec) for spec in group.resources]
        return tuple(sorted(filter(None, results), key=lambda fault: fault.resource == MAIL_FOLDERS_LABEL))

    @property
    def _is_awaited(self) -> bool:
        """True if something waits for the running test, as a switchover does."""
        return self._request is not None and self._request.wanted

    async def _test_counterpart(
        self, group: GroupSpec, spec: ResourceSpec, *, lacks_storage: bool
    ) -> SpareFault | SpareFlaw | None:
        """Let hamail's own agent test a resource that another agent runs, because other agents test hardly anything.

        Its faults never count as lasting, so the other agent still gets its chance in a failover.
        """
        counterpart = counterpart_of(spec)
        if counterpart is None:
            return None
        if is_file_system(counterpart):
            if why := why_unknown_to_kernel(counterpart.parameters["fstype"]):
                return SpareFault(resource=spec.name, detail=why)
            if lacks_storage:
                return None  # Its device appears only when the group starts here.
        elif lacks_storage and is_configured_on_storage(group, spec):
            return None
        result = await self._test_resource(group, counterpart, lacks_storage=False)
        return replace(result, lasting=False) if isinstance(result, SpareFault) else result

    async def _test_resource(
        self, group: GroupSpec, spec: ResourceSpec, *, lacks_storage: bool
    ) -> SpareFault | SpareFlaw | None:
        """Test whether one resource could start on this node. Return its fault, or None if it could.

        `lacks_storage` means that the agent may need storage that is not mounted here, so `validate-all` may fail for
        that reason alone. A probe (a one-time monitor) then decides instead. Probes must work without the storage, so a
        failed probe shows a real fault, which would rule out this node under other cluster managers too.

        For hamail's own agents, it is set only for a file system on a volume that another resource activates.
        """
        action = "validate-all"
        name = _process_set_name(group, spec)
        hung = self._hung.pop(name, None)
        if hung is not None and list_pids(self._tools.sets.get(name)) != []:
            # The previous test of this resource still hangs on dead storage. Return that test's fault again, because a
            # new agent process would only hang as well.
            self._hung[name] = hung
            return hung
        try:
            ended = await self._run_agent(group, spec, action)
            if ended.exit_code == DEGRADED:
                return _describe_degraded(spec, ended)
            if ended.exit_code == UNIMPLEMENTED or severity(ended.exit_code) is Severity.OK:
                return None
            if lacks_storage:
                action = "monitor"
                ended = await self._run_agent(group, spec, action)
                if severity(ended.exit_code) not in (Severity.HARD, Severity.FATAL):
                    return None
        except AgentError as error:
            return SpareFault(resource=spec.name, detail=str(error), lasting=True)
        detail = exit_reason(ended.stderr) or describe_outcome(action, ended)
        if ended.stuck:
            self._hung[name] = SpareFault(resource=spec.name, detail=detail)
        lasting = severity(ended.exit_code) in (Severity.HARD, Severity.FATAL)
        return SpareFault(resource=spec.name, detail=detail, late=ended.exit_code in (None, UNKNOWN), lasting=lasting)

    async def _run_agent(self, group: GroupSpec, spec: ResourceSpec, action: str, *, urgent: bool = False) -> JobResult:
        """Run one action of the resource's agent. Raises AgentError if the agent or its parameters are refused.

        An action is `urgent` if a move waits for it.
        """
        agents = self._tools.agents
        await agents.check(spec)
        path = agents.locate(spec.agent)
        processes = self._tools.sets.get(_process_set_name(group, spec))
        context = self._context(group.name, 0, SPARE).with_mounts(group)
        timeout_ms = stretched_limit_ms(ACTION_TIMEOUT_MS)
        environment = action_environment(path, spec, context, action, timeout_ms=timeout_ms, interval_ms=0)
        if self._request is not None and (self._request.wanted or self._request.proposed):
            environment["OCF_RESKEY_CRM_meta_hamail_wanted"] = "1"
        job = Job(
            path=path,
            arguments=(action,),
            environment=environment,
            processes=processes,
            timeout_ms=timeout_ms,
            grace_ms=GRACE_MS,
            niceness=0 if urgent or self._is_awaited else NICENESS,
            overtime=not urgent,
        )
        try:
            return await self._tools.processes.run(job)
        finally:
            processes.remove()

    async def _test_disks(self) -> tuple[SpareFault, ...]:
        if self._stuck is not None and self._stuck.returncode is None:
            return (SpareFault(detail="a disk of this node does not answer"),)
        child = await asyncio.create_subprocess_exec(
            *DF,
            *DISKS,  # These paths need not all exist, because df leaves out a missing path.
            # Also check the disk that holds hamaild's state file, as hamaild itself does on the active node.
            self._tools.state_dir,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.DEVNULL,
            env={"LC_ALL": "C", "PATH": "/usr/bin:/bin"},
        )
        try:
            async with asyncio.timeout(stretched_s(DF_TIMEOUT_S)) as limit:
                with granting_overtime(limit, lambda: child.pid):
                    table, _ = await child.communicate()
                return full_disks(table.decode(errors="replace"))
        except TimeoutError:
            return (SpareFault(detail="a disk of this node does not answer", late=True),)
        finally:
            if child.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    child.send_signal(signal.SIGKILL)
                self._stuck = child


def is_configured_on_storage(group: GroupSpec, spec: ResourceSpec) -> bool:
    """True for a mail server whose configuration appears only when its group's file systems are mounted."""
    server = mail_server_of(spec)
    if server is None:
        return False
    file = f"{server.config}/main.cf" if server.program == "postfix" else server.config
    return is_below(file, [disk.directory for disk in GroupParts(group).file_systems])


def why_unknown_to_kernel(fstype: str) -> str:
    """Return a problem if the kernel has not loaded this type of file system, or else "".

    Pacemaker's agent would run modprobe for it, which fails in the agents' sandbox.
    """
    if fstype in KERNEL_FILE_SYSTEMS.read_text().split():
        return ""
    load = shell_words("modprobe", fstype)
    return f"its agent may not load the kernel module {fstype}: run {load}, and add it to /etc/modules"


def _describe_degraded(spec: ResourceSpec, ended: JobResult) -> SpareFault | SpareFlaw:
    """Return what it means that `validate-all` has found a resource that would start, but would be degraded."""
    reason = exit_reason(ended.stderr)
    if f"hamail-cause: {CAUSE_MAIL_OUTSIDE}" in ended.stdout.splitlines():
        return SpareFault(resource=MAIL_FOLDERS_LABEL, detail=reason)
    outages = _OUTAGE_LINE.findall(ended.stdout)
    return SpareFlaw(
        resource=spec.name,
        text=reason or describe_outcome("validate-all", ended),
        outage=outages[-1] if outages else "",
        findings=parse_findings(ended.stdout),
    )


def _weigh_fault_of_name(
    spec: ResourceSpec, problem: SpareFault | SpareFlaw, *, proposed: bool
) -> SpareFault | SpareFlaw:
    """Turn the problem of a DNS name into a fault for a proposed configuration, and otherwise into a flaw.

    A name in the DNS that cannot be changed is a reason to refuse a new configuration, but never a failover.
    """
    text = problem.text if isinstance(problem, SpareFlaw) else problem.detail
    if proposed:
        return SpareFault(resource=spec.name, detail=text)
    return SpareFlaw(resource=spec.name, text=text)


def _process_set_name(group: GroupSpec, spec: ResourceSpec) -> str:
    """Return the name of the set that tracks the processes of a resource's test.

    The name includes a hash of the resource's settings, so that a hung test does not block a test with changed
    settings.
    """
    mark = zlib.crc32(repr((spec.agent, sorted(spec.parameters.items()))).encode())
    return f"{group.name}.{spec.name}.{mark:08x}.{SPARE}"


def full_disks(table: str) -> tuple[SpareFault, ...]:
    """Return a fault for each full disk in the output of df.

    The columns of that output are the mount point, the free KiB, the total inodes and the free inodes.
    """
    problems: dict[str, str] = {}
    for line in table.splitlines()[1:]:
        where, *numbers = line.rsplit(maxsplit=3)
        free_kib, files, files_free = (int(number) if number.isdigit() else None for number in numbers)
        if free_kib is not None and free_kib < DISK_BYTES_MIN // 1024:
            problems[where] = f"{where} is full: {free_kib // 1024} MiB are left"
        # Check the free inodes only if the file system reports a total, because some file systems do not count inodes.
        elif files and files_free is not None and files_free < DISK_FILES_MIN:
            problems[where] = f"{where} has no room for more files: {files_free} are left"
    return tuple(SpareFault(detail=detail) for detail in problems.values())


def dependent_on_storage(resources: tuple[ResourceSpec, ...]) -> frozenset[ResourceName]:
    """Return the resources that depend on a storage resource of their group, directly or indirectly."""
    storage = {name for name, kind in effective_kinds(resources).items() if kind is ResourceKind.STORAGE}
    needs = {resource.name: set(resource.after) for resource in resources}
    reached = set(storage)
    for _ in resources:  # No chain of dependencies is longer than the group.
        reached |= {name for name in needs if needs[name] & reached}
    stacked_storage = {name for name in storage if needs[name] & storage}
    return frozenset((reached - storage) | stacked_storage)

"""Starts, monitors and stops one resource on this node, with one action at a time.

Another node may start the group as soon as this node reports the group as stopped, so an agent's exit code is not
enough proof. After every stop, remaining processes are killed, and the kernel must show no process, mount or address of
the resource. Anything that cannot be checked counts as still present. A start is also verified against the kernel's
state.

An agent is the program that starts, stops and monitors the resource, and a probe is a monitor that runs only once. A
resource is held while a command such as a restore keeps it stopped, although it counts as up (see `hold_keeper`).
"""

import asyncio
import contextlib
import logging
import signal
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from hamail.core.executor import events
from hamail.core.executor.events import ResourceFailure, ResourceState
from hamail.core.model.cluster_spec import ResourceSpec
from hamail.core.model.group_parts import mail_program_of, mail_server_of
from hamail.core.model.resource_kinds import ResourceKind, resource_kind
from hamail.core.model.resource_reports import Trouble
from hamail.core.model.unfinished_work import UnfinishedWork
from hamail.executor.clock import wall_ms
from hamail.executor.resources import external_restart, kernel_checks
from hamail.executor.resources.addresses_and_mounts import MountPoint, addresses_of, is_hamail_agent, mount_of
from hamail.executor.resources.agent_warnings import WarningFilter
from hamail.executor.resources.health import Health
from hamail.executor.resources.kernel_checks import is_alive
from hamail.executor.resources.monitor_schedule import MonitorSchedule
from hamail.executor.resources.monitoring import RETRY_S, InconclusiveMonitors, ServicesInUse
from hamail.executor.resources.process_watch import MainProcesses, kill_if_same_process
from hamail.executor.resources.restart_check import CheckedService, RestartCheck
from hamail.executor.runner.agents import (
    DEGRADED,
    GENERIC,
    INSTALLED,
    NOT_RUNNING,
    SUCCESS,
    UNIMPLEMENTED,
    ActionResult,
    AgentCatalog,
    AgentContext,
    Severity,
    action_environment,
    parse_result,
)
from hamail.executor.runner.job_runner import GRACE_MS, Job, JobRunner, kill_process_set, list_pids, monitor_niceness
from hamail.executor.runner.metadata import Metadata
from hamail.executor.runner.process_sets import ProcessSet, ProcessSets, cgroup_dirs, kill_cgroup
from hamail.ocf import unit_inhibit, unresponsive
from hamail.ocf.codes import CHECK_STOP, LONG_ACTIONS, Outage
from hamail.ocf.parameters import FALSE_WORDS
from hamail.services.job import units as job_units
from hamail.services.storage_safety.claim_file import Claim
from hamail.system import disturbances
from hamail.system.holds import FOLDER_NAME, Hold
from hamail.system.patience import stretched_limit_ms
from hamail.system.tasks import Supervisor


def failure_of(name: str, result: ActionResult) -> ResourceFailure:
    # A fatal failure is not followed by a restart on this node. A process that is stuck in the kernel makes the failure
    # fatal, because no stop can remove that process.
    fatal = result.severity in (Severity.HARD, Severity.FATAL) or bool(result.stuck)
    return ResourceFailure(name, result.detail, fatal, result.cause, result.affects_all_nodes)


def _own_result(action: str, exit_code: int, detail: str) -> ActionResult:
    """Return the result of an action for which no agent was run."""
    return ActionResult(action=action, exit_code=exit_code, detail=detail, timed_out=False, took_ms=0)


async def _no_hold() -> None:
    return None


def shows_running(probe: ActionResult) -> bool:
    """True if the probe shows that the resource is running, even if it is degraded."""
    try:
        has_live_process = any(is_alive(pid, start) for pid, start in probe.watched)
    except OSError:
        return False
    return probe.severity is Severity.OK or has_live_process


MONITOR_INTERVAL_MIN_MS = 500
TERM_GRACE_MS = 500  # The time between SIGTERM and SIGKILL for processes that an agent's stop has left running.
VERIFY_WAIT_MS = 1_000  # How long the kernel may take to release processes, mounts and addresses after a stop.
FORCED_GRACE_MS = 50  # In a forced stop, the time between SIGTERM and SIGKILL for an agent that has timed out.
PREPARE_TIMEOUT_MS = 10_000
# While the node is short of processor time, a planned stop waits this many times as long for processes to end.
SLOW_STOP_FACTOR = 10
JOB_EXIT_S = 0.2  # How long an unmount waits for killed jobs to exit.
# How much longer than its wait for a network link (the setting `detection`) the address agent's action may take.
LINK_RESERVE_MS = 3_000
_POLL_S = 0.01
# For these actions, the time spent waiting for a processor does not count against the time limit.
_PATIENT_ACTIONS = frozenset({"start", "promote", "monitor", "validate-all", CHECK_STOP})
# How a warning in the event history names the action in which it came up.
_DURING = {"start": "at its start", "stop": "at its stop", "monitor": "during a check"}

log = logging.getLogger("hamail.executor.resource")


@dataclass(frozen=True)
class ResourceTools:
    """The parts of the executor that all resources share."""

    processes: JobRunner
    sets: ProcessSets
    agents: AgentCatalog
    in_use: ServicesInUse = field(default_factory=ServicesInUse)
    state_dir: Path = Path("/var/lib/hamail")
    holds_dir: Path = Path("/run/hamail-executor", FOLDER_NAME)


class Resource:
    """One resource on this node: it runs the agent's actions, verifies them, and passes each event to `report`."""

    _comes_back = True  # True if the resource works as before when somebody restarts it outside hamail.

    def __init__(
        self,
        spec: ResourceSpec,
        path: Path,
        metadata: Metadata,
        context: AgentContext,
        tools: ResourceTools,
        report: Callable[[events.Observation], None],
    ) -> None:
        self.spec = spec
        self.kind: ResourceKind = resource_kind(spec)
        self._state = ResourceState.DOWN
        self.hold: UnfinishedWork | None = None  # The work for which the resource is held down (see `hold_keeper`).
        self.find_hold: Callable[[], Awaitable[Hold | None]] = _no_hold
        self._is_stopped_for_hold = False  # True once the stop for the current hold has been verified.
        # True if a hold has ever kept this resource down, even if that hold is over.
        self._has_been_held = False
        self._was_stopped_before_hold = False  # True if it was stopped on purpose, so that a release must not start it.
        # Returns the name of a resource that this one may need and that is stopped on purpose, or "".
        self.find_stopped_dependency: Callable[[], str] = lambda: ""
        self._seen_ms = 0  # When the resource was last known to run.
        self._path = path
        self._metadata = metadata
        self._context = context
        self._tools = tools
        self._report = report
        base = f"{context.group}.{spec.name}"
        self._service = tools.sets.get(f"{base}.service")  # The processes that the start leaves running.
        self._action = tools.sets.get(f"{base}.action")  # The processes of the other actions.
        self.addresses = addresses_of(spec)
        self._mount = mount_of(spec)
        self._main = MainProcesses(spec.name, self._on_process_exit)
        self._watched: set[tuple[int, int]] = set()  # Every process that was watched since the last verified stop.
        self._cgroups: set[str] = set()
        self._monitor: asyncio.Task[None] | None = None
        self._health = Health(report)
        self._schedule = MonitorSchedule(self._health, self._monitor_if_started, self._pause_s)
        self._restart_check = RestartCheck(self._as_checked_service, self._health, report)
        self._tasks = Supervisor()
        self._warning_filter = WarningFilter()
        self._interval_ms = max(MONITOR_INTERVAL_MIN_MS, spec.monitor_interval_ms)
        self._inconclusive = InconclusiveMonitors(storage=self.kind is ResourceKind.STORAGE)
        self._busy = asyncio.Lock()  # This lock keeps the resource's actions from overlapping.

    @property
    def state(self) -> ResourceState:
        return self._state

    @state.setter
    def state(self, state: ResourceState) -> None:
        self._state = state
        self._report(events.StateChanged(state))

    @property
    def trouble(self) -> Trouble | None:
        """The reason why the resource is degraded, or None if it is not."""
        return self._health.trouble

    @property
    def is_stopped_on_purpose(self) -> bool:
        return self._restart_check.is_stopped

    async def start(self) -> ActionResult:
        """Run the agent's start and verify it. If both succeed, the resource is up and its processes are watched.

        A resource that is held counts as up without being started.
        """
        async with self._busy:
            self.state = ResourceState.STARTING
            try:
                hold = await self.find_hold()
            except OSError as error:
                self.state = ResourceState.FAILED
                return _own_result("start", GENERIC, f"the storage cannot be read: {error.strerror or error}")
            if hold is not None:
                await self._hold_down(hold.work)
                return _own_result("start", SUCCESS, "it is held")
            return await self._start()

    async def leave_stopped(self) -> ActionResult:
        """Count the service as up without starting it, because it was stopped on purpose before the group came here.

        systemd is still kept from starting it, because only the agent's start prepares the storage for it.
        """
        async with self._busy:
            self.state = ResourceState.UP
            self._restart_check.resume_stop()
            return _own_result("start", SUCCESS, "it is stopped on purpose")

    async def _start(self) -> ActionResult:
        self._restart_check.cancel()
        self._health.clear()
        self._inconclusive.reset()
        result = await self._run_start()
        self.hold = None
        if result.severity is Severity.OK:
            self.state = ResourceState.UP
            self._watch_processes(result)
            self._health.record(result, 0)
        else:
            self.state = ResourceState.FAILED
            self._record_result(result)
        return result

    async def _run_start(self) -> ActionResult:
        with self._tools.in_use.starting(self.spec.agent):
            result = await self._run("start", self.timeout_ms("start"), keep_children=True)
        if result.severity is Severity.OK and (missing := await self._verify_start(result)):
            return replace(result, exit_code=GENERIC, detail=f"its start reported success, but {missing}")
        return result

    async def hold_down(self, work: UnfinishedWork) -> list[str]:
        """Stop the resource for a hold, although it goes on counting as up. Return what remains of it."""
        if self.hold and self._is_stopped_for_hold:
            return []
        async with self._busy:
            if self.state is ResourceState.DOWN:
                return []  # Its next start meets the hold.
            had_failed = self.state is ResourceState.FAILED
            leftovers = await self._hold_down(work)
            if had_failed:
                self._report(events.Recovered(0))
            return leftovers

    async def _hold_down(self, work: UnfinishedWork) -> list[str]:
        """Stop the resource, report it as up but held, and return what remains of it.

        The stop also runs for a resource that has never started, because it keeps systemd from starting it.
        """
        if self.hold is None:
            self._was_stopped_before_hold = self.is_stopped_on_purpose
        self.hold = work
        self._has_been_held = True
        self._restart_check.cancel()
        self._main.close()
        self._health.clear()
        self.state = ResourceState.UP
        # With this cause, hamaild of any version expects the ports to be closed, and moves nothing.
        self._health.trouble = Trouble(
            text=f"it is held down until this command has finished: {work.command}",
            cause="restarting",
            shared=True,
            since_ms=wall_ms(),
            outage="mail" if mail_server_of(self.spec) else "",
            work=work,
        )
        self._report(events.Degraded(self.trouble))
        leftovers = await self._stop_and_verify(None)
        self._is_stopped_for_hold = not leftovers
        return leftovers

    async def release(self) -> str:
        """Start a resource that was held. Return why it has failed, or "". hamaild then repairs it as usual."""
        if self.hold is None:
            return ""
        async with self._busy:
            if self.hold is None or self.state is not ResourceState.UP:
                return ""
            self._is_stopped_for_hold = False
            if self._was_stopped_before_hold:
                self.hold = None
                for unit in self._restart_check.units:
                    unit_inhibit.allow_start(unit)
                self._restart_check.resume_stop()
                return ""
            result = await self._start()
            self._report(events.Degraded(self.trouble))
            if result.severity is Severity.OK:
                return ""
            self._report(failure_of(self.spec.name, result))
            return result.detail

    async def prepare_start(self) -> None:
        """Let the agent prepare for a start that may follow soon (see hamail.ocf.saved_state)."""
        result = await self._run("validate-all", stretched_limit_ms(PREPARE_TIMEOUT_MS))
        if result.severity is not Severity.OK:
            log.warning("%s of group %s may not start here: %s", self.spec.name, self._context.group, result.detail)

    async def probe(self) -> ActionResult:
        """Run a monitor to find out whether the resource is active here. Ignore a service that another group uses."""
        async with self._busy:
            result = await self._run("monitor", self.timeout_ms("monitor"), interval_ms=0)
            if self.kind is ResourceKind.SERVICE and (
                other := self._tools.in_use.other_group_using(self._context.group, self.spec, result)
            ):
                return replace(
                    result, exit_code=NOT_RUNNING, detail=f"it runs for group {other}", watched=(), cgroups=()
                )
            # Record the result without its warnings, which would mislead because the resource is not meant to run here.
            self._record_result(replace(result, warnings=()))
            return result

    async def stop(self, budget_ms: int | None = None) -> list[str]:
        """Stop the resource and verify the stop. Return what remains of it; an empty list means that it is stopped.

        With `budget_ms`, the stop is forced: the agent gets that much time, and remaining processes are then killed.
        """
        self.end_monitoring()
        self._restart_check.cancel()
        async with self._busy:
            self._restart_check.cancel()  # A process may have exited during the wait.
            self._main.close()
            if self.state is ResourceState.STARTING:
                # The cancelled start was killed, but a mount that it has begun could still succeed after the stop.
                await kill_process_set(self._service)
            self.state = ResourceState.STOPPING
            self._health.trouble = None
            self.hold = None
            leftovers = await self._stop_and_verify(budget_ms)
            self.state = ResourceState.FAILED if leftovers else ResourceState.DOWN
            return leftovers

    async def _stop_and_verify(self, budget_ms: int | None) -> list[str]:
        self._is_stopped_for_hold = False
        began_s = time.monotonic()
        limit_ms = self.timeout_ms("stop") if budget_ms is None else min(budget_ms, self.timeout_ms("stop"))
        grace_ms = GRACE_MS if budget_ms is None else FORCED_GRACE_MS
        if self._mount is not None:
            await self._kill_jobs()
        result = await self._run("stop", limit_ms, grace_ms=grace_ms)
        self._record_result(result)
        factor = SLOW_STOP_FACTOR if unresponsive.is_short_of_processor() else 1
        await self._kill_leftovers(factor * stretched_limit_ms(TERM_GRACE_MS) if budget_ms is None else 0)
        spent_ms = (time.monotonic() - began_s) * 1000
        verify_ms = stretched_limit_ms(VERIFY_WAIT_MS)
        rest_ms = factor * verify_ms if budget_ms is None else min(verify_ms, budget_ms - spent_ms)
        leftovers = await self._wait_for_release(rest_ms)
        if not leftovers:
            probe_ms = self.timeout_ms("monitor")
            if budget_ms is not None:
                probe_ms = min(budget_ms, probe_ms)
            leftovers = await self._confirm_stopped(result, probe_ms, grace_ms)
        if leftovers:
            return [f"{result.detail}", *leftovers] if result.exit_code != SUCCESS else leftovers
        self._forget_processes()
        return []

    async def _kill_jobs(self) -> None:
        """Kill the group's jobs, and the backups and restores that were started by hand, so that none holds a mount."""
        until_s = time.monotonic() + JOB_EXIT_S
        while job_units.kill(self._context.group) and time.monotonic() < until_s:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)

    async def is_gone(self) -> bool:
        """Wait for any running action, then return whether the resource is definitely not active here."""
        if self.state is ResourceState.UP:
            return False
        async with self._busy:
            if self.state is ResourceState.DOWN:
                return True
            would_leave_traces = self._is_visible_to_kernel() or is_hamail_agent(self.spec.agent)
            return self.state is ResourceState.FAILED and would_leave_traces and not await self.leftovers()

    async def leftovers(self) -> list[str]:
        """Describe the resource's leftover processes, mounts and addresses. A failed check counts as a leftover."""
        try:
            left = self._processes_left()
            left += await kernel_checks.mounts_left(self._mount)
            return left + kernel_checks.addresses_left(self.addresses)
        except OSError as error:
            return [f"cannot check what is left: {error.strerror or error}"]

    def quick_leftovers(self) -> list[str]:
        """Describe the resource's processes, mounts and addresses on this node.

        This is faster than `leftovers`, but does not look at the service pids that the agent has reported.
        """
        try:
            left = kernel_checks.processes_left((), (self._service, self._action), ())
            left += kernel_checks.visible_mounts(self._mount) if self._mount else []
            return left + kernel_checks.addresses_left(self.addresses)
        except OSError as error:
            return [f"cannot check whether it is here: {error.strerror or error}"]

    def _processes_left(self) -> list[str]:
        """Describe the resource's remaining processes. Raises OSError."""
        return kernel_checks.processes_left(self._watched, (self._service, self._action), self._cgroups)

    def timeout_ms(self, action: str) -> int:
        configured_ms = {
            "start": self.spec.start_timeout_ms,
            "stop": self.spec.stop_timeout_ms,
            "monitor": self.spec.monitor_timeout_ms,
        }[action]
        waits_for_link = action != "stop" and self.kind is ResourceKind.ADDRESS and is_hamail_agent(self.spec.agent)
        least_ms = self._context.patience_ms + LINK_RESERVE_MS if waits_for_link else 0
        return max(least_ms, configured_ms or self._default_timeout_ms(action))

    def _default_timeout_ms(self, action: str) -> int:
        return stretched_limit_ms(self._metadata.timeout_ms(action))

    @property
    def killable(self) -> bool:
        """True if the resource is a running service whose main process is known."""
        return self.kind is ResourceKind.SERVICE and self.state is ResourceState.UP and bool(self._main.watches)

    def kill(self) -> bool:
        """Send SIGKILL to the service's main processes, so that a drill has the same effects as a crash."""
        self._main.kill()
        return bool(self._main.watches)

    def begin_monitoring(self, first_after_ms: int) -> None:
        """Start the recurring monitor after `first_after_ms`, so that the monitors do not all run at once."""
        self.end_monitoring()
        # In maintenance, hamaild has not been told of the beginning or end of a hold or an interruption.
        if self._has_been_held or self._health.was_interrupted:
            self._report(events.Degraded(self.trouble))
        deep_ms = self._deep_intervals_ms()
        loop = partial(self._schedule.run, first_after_ms, deep_ms, may_back_off=self.kind is ResourceKind.SERVICE)
        self._monitor = self._tasks.restart_on_failure(f"the monitor of {self.spec.name}", loop)

    def _deep_intervals_ms(self) -> dict[int, int]:
        """Return the intervals of the more thorough monitors by check level. Only hamail's own agents have them."""
        return self._metadata.deep_intervals_ms if is_hamail_agent(self.spec.agent) else {}

    def end_monitoring(self) -> None:
        """Stop the recurring monitor, and kill a run in progress so that it does not delay stopping the resource."""
        if self._monitor is not None:
            self._monitor.cancel()
        self._monitor = None

    def _fail(self, failure: ResourceFailure) -> None:
        if self.state is ResourceState.UP:
            self.state = ResourceState.FAILED
            self._health.trouble = None
            self._report(failure)

    def _handle_possible_failure(self, failure: ResourceFailure, ended_pid: int = 0) -> None:
        """Report a failed monitor or an exited process, unless someone else is restarting or has stopped it."""
        if self.state is not ResourceState.UP or self._restart_check.is_running:
            return
        unit_names = external_restart.service_units(self._cgroups) if self.kind is ResourceKind.SERVICE else ()
        if unit_names or CHECK_STOP in self._metadata.timeouts_ms:
            self._restart_check.begin(unit_names, failure, ended_pid, wall_ms() if ended_pid else self._seen_ms)
        else:
            self._fail(failure)

    def _as_checked_service(self) -> CheckedService:
        outage = Outage.LOGIN if mail_program_of(self.spec) == "dovecot" else Outage.MAIL
        return CheckedService(
            name=self.spec.name,
            outage=outage.value if self.spec.critical else "",
            comes_back=self._comes_back,
            adopt=self._adopt,
            check_stop=self._check_stop if CHECK_STOP in self._metadata.timeouts_ms else None,
            fail=self._fail,
        )

    async def _check_stop(self, units: tuple[str, ...], since_s: float) -> bool:
        """Ask the agent whether the service was stopped on purpose. A monitor that hangs must not delay that."""
        if self._main.are_alive:
            return False
        processes = self._tools.sets.get(f"{self._context.group}.{self.spec.name}.{CHECK_STOP}")
        facts = {"units": " ".join(units), "running_since": f"{max(since_s, self._main.started_s):.3f}"}
        result = await self._run_agent(CHECK_STOP, self._default_timeout_ms(CHECK_STOP), processes, facts=facts)
        processes.remove()
        return result.exit_code == SUCCESS

    async def _adopt(self) -> ActionResult:
        """Run a monitor after a restart outside hamail, and watch the new processes if it succeeds."""
        async with self._busy:
            result = await self._run("monitor", self.timeout_ms("monitor"), interval_ms=self._interval_ms)
            if result.severity is Severity.OK:
                self._watch_processes(result)
                self._health.record(result, 0)
            return result

    def update_spec(self, spec: ResourceSpec) -> None:
        """Apply a changed configuration to the running resource. The change may only alter times or add addresses."""
        self.spec = spec
        self.addresses = addresses_of(spec)
        self._interval_ms = max(MONITOR_INTERVAL_MIN_MS, spec.monitor_interval_ms)

    def close(self) -> None:
        """Stop monitoring and watching the resource, but leave it running."""
        self.end_monitoring()
        self._restart_check.cancel()
        self._main.close()
        if self._context.epoch:
            self._tools.in_use.forget(self._context.group, self.spec.name)

    async def _monitor_if_started(self, level: int) -> None:
        if self.state in (ResourceState.UP, ResourceState.FAILED):
            await self.monitor_once(level)

    def _pause_s(self, is_confirming_outage: bool) -> float:
        """Return the pause before the next monitor, which is short while a result needs to be confirmed."""
        interval_s = self._interval_ms / 1000
        return min(interval_s, RETRY_S) if self._inconclusive or is_confirming_outage else interval_s

    async def check_now(self) -> None:
        """Run the most thorough recurring monitor now, and wait for its result. The caller must set a time limit."""
        if self._monitor is not None and self.state is ResourceState.UP:
            await self._schedule.check_now()

    async def monitor_once(self, level: int = 0) -> ActionResult:
        """Run one recurring monitor, and report a failure or a recovery."""
        async with self._busy:
            if self.hold:
                probe = await self._run("monitor", self.timeout_ms("monitor"), interval_ms=0)
                if shows_running(probe):
                    self._is_stopped_for_hold = False  # Someone has started it by hand, so it is stopped again.
                return _own_result("monitor", SUCCESS, "it is held")
            result = await self._run("monitor", self.timeout_ms("monitor"), interval_ms=self._interval_ms, level=level)
            if self.is_stopped_on_purpose:
                if not self._shows_return(result):
                    return _own_result("monitor", SUCCESS, "it is stopped on purpose")
                self._restart_check.end_stop()
                self._watch_processes(result)
            result = self._excuse_for_stopped_dependency(result)
            self._handle_monitor_result(result, level)
            return result

    def _shows_return(self, result: ActionResult) -> bool:
        """True if a monitor has found the service running, and not merely the last of it before it stopped."""
        is_there = bool(result.watched) or (bool(result.cgroups) and result.severity is Severity.OK)
        return is_there and result.is_conclusive and not self._main.is_outdated(result)

    def _excuse_for_stopped_dependency(self, result: ActionResult) -> ActionResult:
        """Turn the failed monitor of a running service into a problem if it may only lack a stopped resource."""
        if result.severity is Severity.OK or self.kind is not ResourceKind.SERVICE or not self._main.are_alive:
            return result
        stopped = self.find_stopped_dependency()
        if not stopped or self.state is not ResourceState.UP:
            return result
        reason = f"{result.reason or result.detail}. hamail does not restart it while {stopped} is stopped"
        return replace(result, exit_code=DEGRADED, reason=reason)

    def _handle_monitor_result(self, result: ActionResult, level: int) -> None:
        if result.exit_code == UNIMPLEMENTED:
            return  # It is not a failure if the agent does not implement a recurring monitor.
        if self._tools.processes.watch.is_unresponsive:
            # Do not blame the resource for a timeout that the unresponsive agent server has caused.
            result = replace(result, timed_out=False)
        if not result.is_conclusive and not self._inconclusive.count_and_check_failed(result, self._main.watches):
            log.warning("%s of group %s: %s; checking again", self.spec.name, self._context.group, result.detail)
            if self.state is ResourceState.UP and (trouble := self._inconclusive.problem_to_report(result)):
                self._health.unwatched = trouble
                self._health.report_change()
            return
        self._inconclusive.reset()
        self._health.unwatched = None
        if result.severity is Severity.OK:
            if self.state is ResourceState.FAILED:
                if self._main.is_outdated(result):
                    return  # The monitor looked before the process exited, so its result is outdated.
                self.state = ResourceState.UP
                self._report(events.Recovered(result.took_ms))
            self._watch_processes(result)
            self._health.record(result, level)
        else:
            self._handle_possible_failure(failure_of(self.spec.name, result))

    def _watch_processes(self, result: ActionResult) -> None:
        """Watch the processes that the agent has reported as the service, and stop watching any others."""
        if result.action != "monitor" or not self._watched.issuperset(result.watched):
            self._record_restart()
        self._seen_ms = wall_ms()
        self._record_result(result)
        self._main.follow(result)

    def _record_restart(self) -> None:
        if self.kind is ResourceKind.SERVICE:
            disturbances.record_restart(self._tools.holds_dir.parent, self._context.group)

    def _on_process_exit(self, pid: int, detail: str) -> None:
        self._record_restart()
        self._handle_possible_failure(ResourceFailure(self.spec.name, detail, fatal=False), pid)

    def _record_result(self, result: ActionResult) -> None:
        self._watched.update(result.watched)
        self._cgroups.update(result.cgroups)
        if self._context.epoch and self.kind is ResourceKind.SERVICE:
            self._tools.in_use.record(self._context.group, self.spec, result)
        warnings = list(result.warnings)
        # Warn about leftover processes that had to be killed, unless some are stuck on storage and so have survived.
        if result.left_behind and not result.stuck:
            warnings.append(f"it left processes behind, which were killed: {', '.join(result.left_behind)}")
        for warning in warnings:
            if result.action == "monitor" and not self._warning_filter.is_new(warning):
                continue
            during = _DURING.get(result.action, f"during {result.action}")
            self._report(events.HistoryNote(f"{self.spec.name}, {during}: {warning}", warning=True))

    def _forget_processes(self) -> None:
        self._watched.clear()
        self._cgroups.clear()
        self._service.remove()
        self._action.remove()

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
        processes = self._service if keep_children else self._action
        return await self._run_agent(action, timeout_ms, processes, interval_ms, level, keep_children, grace_ms)

    async def _run_agent(
        self,
        action: str,
        timeout_ms: int,
        processes: ProcessSet,
        interval_ms: int = 0,
        level: int = 0,
        keep_children: bool = False,
        grace_ms: int = GRACE_MS,
        facts: dict[str, str] | None = None,
    ) -> ActionResult:
        environment = action_environment(
            self._path, self.spec, self._context, action, timeout_ms=timeout_ms, interval_ms=interval_ms, level=level
        )
        environment |= {f"OCF_RESKEY_CRM_meta_hamail_{name}": value for name, value in (facts or {}).items()}
        environment |= self._way_into_service(action)
        job = Job(
            path=self._path,
            arguments=(str(action),),
            environment=environment,
            processes=processes,
            timeout_ms=timeout_ms,
            keep_children=keep_children,
            grace_ms=grace_ms,
            niceness=monitor_niceness() if interval_ms else 0,
            yields_in_crowd=grace_ms != FORCED_GRACE_MS,  # A forced stop must end before the lease does.
            overtime=action in _PATIENT_ACTIONS and self.state is not ResourceState.STOPPING,
            progress=(lambda text: self._report(events.StartProgress(text))) if action in LONG_ACTIONS else None,
        )
        return parse_result(action, await self._tools.processes.run(job))

    def _way_into_service(self, action: str) -> dict[str, str]:
        """Return the variable with which a monitor's process can join the service's own, and so outlive the monitor.

        A check needs that for a program that may hold a user's lock. A stop ends it with the rest of the service.
        """
        if action != "monitor" or self.state is not ResourceState.UP or self.kind is not ResourceKind.SERVICE:
            return {}
        try:
            files = self._service.join_files()
        except OSError:
            return {}
        return {"OCF_RESKEY_CRM_meta_hamail_service_procs": files[0]} if files else {}

    async def _kill_leftovers(self, grace_ms: int) -> None:
        """End the processes that the agent's stop has left running, with SIGTERM and, after `grace_ms`, SIGKILL."""
        try:
            left = self._processes_left()
        except OSError as error:
            left = [f"unknown processes ({error.strerror or error})"]
        if not left:
            return
        message = f"{self.spec.name}, at its stop: it left {', '.join(left)} running, which hamail kills"
        self._report(events.HistoryNote(message, warning=True))
        if grace_ms:
            self._service.signal(signal.SIGTERM)
            until = time.monotonic() + grace_ms / 1000
            # Poll until the service's processes have exited, because no event signals the exit of the last one.
            while list_pids(self._service) != [] and time.monotonic() < until:  # noqa: ASYNC110
                await asyncio.sleep(_POLL_S)
        # Kill the remaining processes. Errors can be ignored, because verifying the stop finds any survivor.
        with contextlib.suppress(OSError):
            for folder in (d for name in self._cgroups for d in cgroup_dirs(name)):
                kill_cgroup(folder)
        for pid, start_ticks in self._watched:
            kill_if_same_process(pid, start_ticks)
        await kill_process_set(self._service)
        await kill_process_set(self._action)

    async def _verify_start(self, start: ActionResult) -> str:
        """Check a reported start against the kernel's state. Return the contradiction, or "" if there is none."""
        try:
            if self.addresses:
                interface = self.spec.parameters.get("interface", "") if is_hamail_agent(self.spec.agent) else ""
                return kernel_checks.addresses_missing(self.addresses, interface)
            if self._mount is not None and is_hamail_agent(self.spec.agent):
                return kernel_checks.mount_problem(self._mount) or await self._storage_claim_problem(self._mount)
            if self._mount is not None:
                return (
                    ""
                    if kernel_checks.visible_mounts(self._mount)
                    else await self._confirm_by_monitor(silence_is_consent=False)
                )
            if kernel_checks.processes_left(start.watched, (self._service,), start.cgroups):
                return ""
            if not is_hamail_agent(self.spec.agent):
                return await self._confirm_by_monitor(silence_is_consent=True)
            # No process runs. Accept the start if the agent reported a cgroup, as some systemd units run no process.
            return "" if start.cgroups else "none of its processes is running"
        except OSError as error:
            return f"cannot check its state: {error.strerror or error}"

    async def _storage_claim_problem(self, mount: MountPoint) -> str:
        if "claim" not in self._metadata.parameters or self.spec.parameters.get("claim", "").lower() in FALSE_WORDS:
            return ""
        context = self._context
        return await kernel_checks.claim_file_problem(
            mount, Claim(cluster=context.cluster, group=context.group, epoch=context.epoch, node=context.node)
        )

    async def _confirm_by_monitor(self, *, silence_is_consent: bool) -> str:
        """Run a third-party agent's monitor to confirm a start that the kernel's state does not prove.

        Return a message if the start is not confirmed, or else "". With `silence_is_consent`, the start is rejected
        only if the monitor clearly reports "not running". A monitor that fails or is not implemented then counts as
        confirmation.
        """
        result = await self._run("monitor", self.timeout_ms("monitor"), interval_ms=self._interval_ms)
        denied = result.exit_code in (NOT_RUNNING, INSTALLED)
        return result.detail if denied or (result.severity is not Severity.OK and not silence_is_consent) else ""

    async def _wait_for_release(self, wait_ms: float) -> list[str]:
        """Wait up to `wait_ms` for the kernel to finish releasing the resource, and return what remains."""
        until = time.monotonic() + wait_ms / 1000
        while True:
            left = await self.leftovers()
            if not left:
                return []
            if time.monotonic() >= until:
                # Add the processes that keep the mount busy. They only improve the message, so errors are ignored.
                with contextlib.suppress(OSError):
                    left += kernel_checks.mount_holders(self._mount)
                return left
            await asyncio.sleep(_POLL_S)

    async def _confirm_stopped(self, stop: ActionResult, probe_ms: int, grace_ms: int) -> list[str]:
        """Confirm a stop after the kernel has shown no leftovers. Return the remaining doubts, or [] if there are none.

        A successful stop by hamail's own agent is trusted. After a third-party agent's stop, its monitor is run,
        because some agents report success even if they could not read their configuration. A failed stop is accepted
        only if the monitor finds nothing, and if the kernel would show the resource if it were still active.
        """
        if stop.exit_code == SUCCESS and is_hamail_agent(self.spec.agent):
            return []
        probe = await self._run("monitor", probe_ms, grace_ms=grace_ms)
        absent = probe.exit_code in (NOT_RUNNING, INSTALLED)
        if stop.exit_code == SUCCESS:
            if absent or (self._is_visible_to_kernel() and probe.exit_code not in (SUCCESS, 8)):
                return []
            return [f"the stop reported success, but {probe.detail}"]
        if self._is_visible_to_kernel() and absent:
            log.warning("%s: %s. Yet the kernel and its monitor show that it is gone", self.spec.name, stop.detail)
            return []
        return [f"cannot verify whether it is running ({probe.detail})"]

    def _is_visible_to_kernel(self) -> bool:
        """True if the kernel would show this resource if it were active."""
        return bool(self.addresses or self._mount or self._watched or self._cgroups)

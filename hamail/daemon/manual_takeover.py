"""hamaild's part of `hamailctl takeover`, which starts groups on this node without a majority or a lease (ADR 52).

Without a majority, nothing proves that the other servers are off, so the administrator must confirm that each server is
off. The takeover is recorded on disk before anything starts. Otherwise, after a reboot, replication could overwrite the
mail that arrived during the takeover.

While that record exists, the executor's messages go to this module instead of the decision engine. The engine sees no
executor, so it cannot start or stop a group, or overwrite a replica. If a group turns out to run on another node as
well, this node stops the group.
"""

import asyncio
import itertools
from pathlib import Path

import structlog
from msgspec.structs import replace

from hamail.api import http_server
from hamail.api.http_server import json_response, read_json
from hamail.core.model import executor_messages as a
from hamail.core.model.base import FIRST_MANUAL_EPOCH, Epoch, Evidence, GroupName, NodeName, ResourceName
from hamail.core.model.cluster_spec import ClusterSpec, GroupSpec
from hamail.core.model.disk_keys import reservations_for
from hamail.core.model.manual_takeover import (
    API_PATH,
    RECORD_FILE,
    TakeoverPlan,
    TakeoverProgress,
    TakeoverRecord,
    TakeoverRequest,
    groups_taken_over,
)
from hamail.core.model.node_reset import is_rejoining
from hamail.core.model.plan import NodeFacts
from hamail.core.model.resource_reports import CopyInstructions
from hamail.core.model.state import ClusterState, CopyRecord
from hamail.core.model.unfinished_work import UnfinishedWork
from hamail.core.state.replica_eligibility import replicated_resources
from hamail.daemon.engine_shell import EngineShell, boottime_ns, wall_ms
from hamail.daemon.executor_link import ExecutorFailed
from hamail.daemon.saved_logs import ReplayedLog, replay_journal
from hamail.system.stored_records import EssentialRecord, UnusableRecord
from hamail.system.tasks import Supervisor

POLL_S = 0.5  # The pause between two extensions of the deadlines, and between two checks of the log.
# The most checks whether the Raft log has recorded the manual takeover. Several may be needed, because a majority that
# has just formed takes a moment to commit the entry.
RECORD_POLLS = 40
# During a manual takeover, the executor stops a group after these times unless hamaild keeps extending them. This is a
# dead-man's switch. The executor accepts at most an hour.
SOFT_DEADLINE_NS = 50 * 60 * 10**9
HARD_DEADLINE_NS = 55 * 60 * 10**9
# The first id for requests to the executor during a takeover. It is large so that the ids never collide with the ids of
# the engine's requests.
FIRST_REQUEST_ID = 1 << 40

log = structlog.get_logger("hamail")

_TAKEOVERS = EssentialRecord(
    dict[GroupName, TakeoverRecord], "Make sure that no group runs here after a takeover by hand, and remove the file"
)


class ManualTakeover:
    """Serves the API of `hamailctl takeover`, and drives the executor directly while a takeover lasts."""

    def __init__(self, shell: EngineShell, state_dir: Path) -> None:
        """Load the file that records a takeover in progress, if there is one.

        Raises ValueError if the file is damaged, because ignoring a takeover could let replication overwrite mail.
        """
        self._shell = shell
        self._engine = shell.engine
        self._takeover = shell.engine.local.takeover  # Its `groups` are those that were taken over by hand.
        self._state_dir = state_dir
        self._request_ids = itertools.count(FIRST_REQUEST_ID)
        self._held: dict[GroupName, Epoch] = {}  # The groups that the executor runs, with their epochs.
        # For each resource, the unfinished procedure that keeps it down, if any. The engine does not learn of these.
        self._unfinished_work: dict[tuple[GroupName, ResourceName], UnfinishedWork | None] = {}
        # The executor's messages, which are queued here only while a group is being started. None in the queue means
        # that the connection to the executor was lost.
        self._notices: asyncio.Queue[a.AnyNotice | None] = asyncio.Queue()
        self._problems: list[str] = []
        self._tasks = Supervisor()
        self._changing = asyncio.Lock()  # It is held while a takeover is planned, overruled or ended.
        try:
            self._takeover.groups = _TAKEOVERS.read(state_dir / RECORD_FILE) or {}
        except (OSError, UnusableRecord) as error:
            raise ValueError(f"the record of a takeover by hand cannot be read: {error}") from None
        # True while the executor's messages come to this class instead of the engine.
        self._diverted = bool(self._takeover.groups)

    def routes(self) -> list[http_server.RouteDef]:
        return [http_server.get(API_PATH, self._handle_progress), http_server.post(API_PATH, self._handle_action)]

    def start(self) -> None:
        if self._takeover.groups:
            self._tasks.restart_on_failure("takeover", self._keep_extending_deadlines)

    async def stop(self) -> None:
        await self._tasks.stop()

    def on_notice(self, notice: a.AnyNotice) -> None:
        """Pass a message from the executor to the engine, or handle it here during a takeover."""
        # A Welcome begins each connection to the executor, and lists the groups that the executor runs.
        if isinstance(notice, a.Welcome):
            self._held = {name: status.epoch for name, status in notice.groups.items()}
            self._diverted = bool(self._takeover.groups)
            self._unfinished_work = {
                (name, resource): trouble.work or None
                for name, status in notice.groups.items()
                for resource, trouble in status.troubles.items()
            }
        if not self._diverted:
            self._shell.on_notice(notice)
            return
        # Still forward the executor's message to the diagnostics, because `hamailctl doctor` or `hamailctl config
        # check` may be waiting for it.
        self._shell.observe_notice(notice)
        # After a failed start, `clean` means that nothing of the group is left running.
        if isinstance(notice, a.GroupDown) or (isinstance(notice, a.GroupStartFailed) and notice.clean):
            self._held.pop(notice.group, None)
        elif isinstance(notice, a.ResourceDegraded):
            work = notice.trouble.work if notice.trouble else None
            self._unfinished_work[notice.group, notice.resource] = work or None
        elif isinstance(notice, a.ResourceFailed):
            log.error("a resource has failed, and is not restarted during a takeover", why=notice.detail)
        if self._takeover.starting:
            self._notices.put_nowait(notice)

    def unfinished_work(self) -> tuple[UnfinishedWork, ...]:
        """Return the work for which the services of the groups that were taken over stay down."""
        works = {group: work for (group, _), work in self._unfinished_work.items() if work and group in self._held}
        return tuple(replace(work, node=self._engine.me) for work in works.values()) if self._diverted else ()

    def on_executor_lost(self) -> None:
        self._held = {}
        if self._takeover.starting:
            self._notices.put_nowait(None)
        self._shell.on_executor_lost()

    async def _handle_progress(self, _request: http_server.Request) -> http_server.Response:
        takeover = self._takeover
        return json_response(
            TakeoverProgress(
                node=self._engine.me,
                groups=takeover.groups,
                starting=takeover.starting,
                running=tuple(self._held) if self._diverted else (),
                problems=tuple(self._problems),
                has_executor=self._diverted,
                caught_up=self._engine.caught_up,
            )
        )

    async def _handle_action(self, request: http_server.Request) -> http_server.Response:
        """Handle a POST: show the plan ("look"), end the takeover ("end"), or begin it."""
        body = await read_json(request, TakeoverRequest)
        async with self._changing:
            if self._takeover.starting:
                raise http_server.refused("a takeover is starting; wait until that has ended", ())
            if body.action == "end":
                await self._end()
                return await self._handle_progress(request)
            saved = await asyncio.to_thread(replay_journal, self._state_dir / "log")
            spec = saved.state.spec if saved.state.config.revision else self._engine.spec
            plan = self._plan(body, spec, saved)
            if body.action == "look":
                return json_response(plan)
            unconfirmed = sorted(set(plan.must_be_off) - set(body.off))
            if unconfirmed:
                raise http_server.refused(f"nobody has confirmed that {' and '.join(unconfirmed)} is off", ())
            self._takeover.starting = True
            self._problems = []
            self._notices = asyncio.Queue()
            self._tasks.report_on_failure("start of a takeover", self._begin(spec, plan, body.force))
            return await self._handle_progress(request)

    def _plan(self, body: TakeoverRequest, spec: ClusterSpec, saved: ReplayedLog) -> TakeoverPlan:
        """Return what a takeover would start, and which servers must be off. Raises a refusal if it is not safe."""
        me = self._engine.me
        state = saved.state
        own_groups = [name for name, group in spec.groups.items() if me in group.nodes]
        names = body.groups or tuple(name for name in own_groups if state.group(name).stopped is None)
        servers = sorted({node for name in names if name in own_groups for node in spec.groups[name].nodes} - {me})
        refusals = [f"{me} cannot run a group called {name}" for name in names if name not in own_groups]
        refusals += self._why_groups_run_elsewhere(names)
        if not names:
            refusals.append(f"{me} has no group to start; name one that was stopped, or run this on a mail server")
        elif not self._takeover.groups:
            refusals += self._why_first_takeover_is_unsafe(servers)
        if refusals:
            raise http_server.refused(f"{me} does not take over; nothing was changed", tuple(refusals))
        copies = {}
        for name in names:
            resources = replicated_resources(spec.groups[name])
            copies[name] = {resource: self._local_replica_state(state, name, resource) for resource in resources}
        online_peers = self._heard_peers()
        rejoining = tuple(node for node in servers if node in online_peers and is_rejoining(online_peers[node].cause))
        return TakeoverPlan(
            node=me,
            known_at_ms=saved.last_entry_ms,
            copies=copies,
            must_be_off=tuple(node for node in servers if node not in online_peers or node in rejoining),
            rejoining=rejoining,
            source=state.config.source,
        )

    def _heard_peers(self) -> dict[NodeName, NodeFacts]:
        facts = self._engine.facts()
        return {name: facts.node(name) for name in self._engine.members.peers if facts.node(name).alive}

    def _why_groups_run_elsewhere(self, names: tuple[GroupName, ...]) -> list[str]:
        refusals = []
        for node, facts in self._heard_peers().items():
            peer_groups = (*(facts.holds or ()), *groups_taken_over(facts.cause))
            refusals += [f"{node} has {name}" for name in names if name in peer_groups]
        refusals += [f"another node has run {name} meanwhile" for name in names if self._record(name).overruled]
        return refusals

    def _why_first_takeover_is_unsafe(self, servers: list[NodeName]) -> list[str]:
        engine = self._engine
        if self._reaches_majority():
            return [f"{engine.me} reaches a majority, so the cluster decides; see: hamailctl status"]
        refusals = []
        for node, facts in self._heard_peers().items():
            # A server without its state file may stay on. It cannot take over too, because this node answers.
            may_stay_on = is_rejoining(facts.cause) and not engine.rejoining
            if node in servers and not may_stay_on:
                refusals.append(f"{node} is not off: its hamaild answers")
        refusals += [f"{name} has not stopped here yet; see: hamailctl status" for name in engine.local.held]
        return refusals

    def _record(self, name: GroupName) -> TakeoverRecord:
        return self._takeover.groups.get(name, TakeoverRecord())

    def _local_replica_state(self, state: ClusterState, group: GroupName, resource: ResourceName) -> CopyRecord:
        """Return the state of this node's replica. A replica promoted by an earlier takeover counts as up to date."""
        if resource in self._record(group).promoted:
            return CopyRecord(current=True, primary=True)
        if self._engine.local.copies.restoration.was_restored(group, resource):
            return CopyRecord()
        return state.group(group).copies.get(resource, {}).get(self._engine.me, CopyRecord())

    async def _begin(self, spec: ClusterSpec, plan: TakeoverPlan, force: bool) -> None:
        """Take the executor over from the engine, have it clean up, and start the planned groups."""
        first = not self._takeover.groups
        try:
            if first:
                self._diverted = True
                self._held = {}
                self._shell.on_executor_lost()
            self._send(a.SetMaintenanceMode(id=next(self._request_ids), on=False))
            groups = tuple(spec.groups.values())
            configure = a.Configure(
                id=next(self._request_ids),
                cluster=spec.name,
                groups=groups,
                detection_ms=spec.detection_ms,
                reservations=reservations_for(spec, self._engine.me),
            )
            self._send(configure)
            cleaned = (await self._ask_executor(a.CleanUp(id=next(self._request_ids)), a.CleanUpResult))[-1]
            if isinstance(cleaned, a.CleanUpResult) and not cleaned.ok:
                self._problems.append(f"something is left over on this node: {cleaned.detail}")
                return
            for name, copies in plan.copies.items():
                if name not in self._held:
                    await self._start_group(spec, spec.groups[name], copies, force)
        except (ExecutorFailed, OSError) as error:
            self._problems.append(str(error))
        finally:
            self._takeover.starting = False
            if first:
                self.start()

    async def _start_group(
        self, spec: ClusterSpec, group: GroupSpec, copies: dict[ResourceName, CopyRecord], force: bool
    ) -> None:
        """Record the takeover on disk, and only then start the group.

        In the opposite order, a crash could leave new mail on this node with no record of the takeover.
        """
        name = group.name
        before = self._takeover.groups
        earlier = self._record(name)
        forced = tuple(
            resource for resource, copy in copies.items() if force or not copy.current or resource in earlier.forced
        )
        await self._save(before | {name: TakeoverRecord(promoted=tuple(copies), forced=forced)})
        instructions = {}
        for resource, copy in copies.items():
            is_forced = resource in forced or copy.forced
            instructions[resource] = CopyInstructions(
                nodes={node: spec.nodes[node].address for node in group.nodes},
                alone=tuple(node for node in group.nodes if node != self._engine.me),
                forced=is_forced,
                run=None if is_forced or copy.primary else copy.run,
            )
        epoch = max(wall_ms(), FIRST_MANUAL_EPOCH)
        now_ns = boottime_ns()
        start = a.StartGroup(
            id=next(self._request_ids),
            group=group,
            epoch=epoch,
            soft_ns=now_ns + SOFT_DEADLINE_NS,
            hard_ns=now_ns + HARD_DEADLINE_NS,
            evidence=Evidence.CONFIRMED,
            copies=instructions,
            stopped=self._engine.state.group(name).stopped_services,
        )
        notices = await self._ask_executor(start, a.GroupUp, a.GroupStartFailed)
        outcome = notices[-1]
        if not isinstance(outcome, a.GroupStartFailed):
            self._held[name] = epoch
            return
        self._problems.append(f"{name} could not be started: {outcome.resource}: {outcome.detail}")
        if not outcome.clean:
            return
        started = {notice.resource for notice in notices if isinstance(notice, a.ResourceUp) and notice.group == name}
        if not started:
            await self._save(before)
            return
        promoted = tuple(resource for resource in copies if resource in started or resource in earlier.promoted)
        still_forced = tuple(resource for resource in forced if resource in promoted)
        await self._save(before | {name: TakeoverRecord(promoted=promoted, forced=still_forced)})

    async def _ask_executor(self, request: a.AnyRequest, *ends: type) -> list[a.AnyNotice]:
        """Send a request to the executor. Return its messages up to and including the first of a type in `ends`."""
        notices: list[a.AnyNotice] = []
        sent = self._send(request)
        while not notices or not isinstance(notices[-1], ends):
            notice = await self._notices.get() if sent else None
            if notice is None:
                raise ExecutorFailed("the executor is not running: systemctl status hamail-executor")
            if isinstance(notice, a.Refused) and notice.id == request.id:
                raise ExecutorFailed(f"the executor refuses: {notice.why}")
            notices.append(notice)
        return notices

    async def _keep_extending_deadlines(self) -> None:
        """During a takeover, keep extending the deadlines at which the executor would stop the groups.

        If a group turns out to run on another node too, stop the group on this node.
        """
        while self._takeover.groups:
            if not self._takeover.starting:
                await self._overrule_groups_that_run_elsewhere()
            for name, epoch in self._held.items():
                number = next(self._request_ids)
                now_ns = boottime_ns()
                if self._record(name).overruled:
                    self._send(a.StopGroup(id=number, group=name, epoch=epoch, why="it runs elsewhere", at_once=True))
                else:
                    soft_ns = now_ns + SOFT_DEADLINE_NS
                    hard_ns = now_ns + HARD_DEADLINE_NS
                    self._send(a.ExtendDeadlines(id=number, group=name, epoch=epoch, soft_ns=soft_ns, hard_ns=hard_ns))
            await asyncio.sleep(POLL_S)

    async def _overrule_groups_that_run_elsewhere(self) -> None:
        async with self._changing:
            for name, record in list(self._takeover.groups.items()):
                if not record.overruled and self._takeover.runs_elsewhere(name):
                    await self._save(self._takeover.groups | {name: replace(record, overruled=True)})

    async def _end(self) -> None:
        """End the manual takeover: delete its local record once the Raft log has recorded the takeover.

        hamailctl then restarts the executor. That restart stops the groups, and automatic failover resumes.
        """
        for _ in range(RECORD_POLLS):
            if not self._reaches_majority():
                problem = "there is no majority to hand back to; start the witness or another server"
                raise http_server.refused(problem, ())
            if self._may_forget_takeover():
                await self._save({})
                return
            await asyncio.sleep(POLL_S)
        raise http_server.not_done("the log has not recorded the takeover yet; see: hamailctl status")

    def _may_forget_takeover(self) -> bool:
        state = self._engine.state
        if not self._engine.caught_up or not state.config.revision:
            return False
        return all(map(self._takeover.is_recorded, self._takeover.groups))

    def _reaches_majority(self) -> bool:
        """True if a majority of the voters is online and can vote. A node without its state file cannot."""
        facts = self._engine.facts()
        voters = [facts.node(name) for name in self._engine.members.voters]
        voting = [voter for voter in voters if voter.alive and not is_rejoining(voter.cause)]
        return len(voting) >= self._engine.majority()

    def _send(self, request: a.AnyRequest) -> bool:
        return self._shell.executor is not None and self._shell.executor.send(request)

    async def _save(self, groups: dict[GroupName, TakeoverRecord]) -> None:
        await asyncio.to_thread(_TAKEOVERS.write, self._state_dir / RECORD_FILE, groups)
        self._takeover.groups = groups
        self._engine.request_tick()

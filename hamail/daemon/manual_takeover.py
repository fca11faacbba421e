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

import msgspec
import structlog
from msgspec.structs import replace

from hamail.api import http_server
from hamail.api.http_server import json_response, read_json
from hamail.core.model import executor_messages as a
from hamail.core.model.base import FIRST_MANUAL_EPOCH, Epoch, Evidence, GroupName, ResourceName
from hamail.core.model.cluster_spec import ClusterSpec, GroupSpec
from hamail.core.model.manual_takeover import (
    API_PATH,
    RECORD_FILE,
    TakeoverPlan,
    TakeoverProgress,
    TakeoverRecord,
    TakeoverRequest,
    groups_taken_over,
)
from hamail.core.model.resource_reports import CopyInstructions
from hamail.core.model.state import ClusterState, CopyRecord
from hamail.core.state.apply import apply, empty_state
from hamail.core.state.replica_eligibility import replicated_resources
from hamail.daemon.consensus import codec
from hamail.daemon.consensus.journal import FILE as JOURNAL_FILE
from hamail.daemon.consensus.journal_format import CorruptJournal, Entry, Snapshot, Truncated, scan
from hamail.daemon.engine_shell import EngineShell, boottime_ns, wall_ms
from hamail.daemon.executor_link import ExecutorFailed
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.tasks import Supervisor


def replay_journal(folder: Path) -> tuple[ClusterState, int]:
    """Rebuild the cluster's state from this node's Raft journal, including entries that may be uncommitted.

    The running hamaild cannot supply this state, because it applies no entries without a majority. Return the state and
    the time of the last entry. If the journal is unreadable, return the empty state.
    """
    state = empty_state(0)
    at_ms = 0
    entries = dict[int, bytes]()
    try:
        for record in scan((folder / JOURNAL_FILE).read_bytes())[0]:
            if isinstance(record, Snapshot):
                state = msgspec.msgpack.decode(record.data, type=ClusterState)
            elif isinstance(record, Entry):
                entries[record.index] = record.command
            elif isinstance(record, Truncated):
                entries = {index: entry for index, entry in entries.items() if index < record.index}
        for index, entry in entries.items():
            if entry != codec.NO_OP:
                command = codec.decode_command(entry).command
                state = apply(state, index, command)[0] if index > state.applied else state
                at_ms = command.at_ms
    except (OSError, CorruptJournal, codec.CodecError, msgspec.MsgspecError):
        return empty_state(0), 0
    return state, at_ms


POLL_S = 0.5
# The most checks whether the Raft log has recorded the manual takeover. Several may be needed, because a majority that
# has just formed takes a moment to commit the entry.
RECORD_POLLS = 40
# During a manual takeover, the executor stops a group after these times unless hamaild keeps extending them. This is a
# dead-man's switch. The executor accepts at most an hour.
SOFT_DEADLINE_NS, HARD_DEADLINE_NS = (minutes * 60 * 10**9 for minutes in (50, 55))
# The first id for requests to the executor during a takeover. It is large so that the ids never collide with the ids of
# the engine's requests.
FIRST_REQUEST_ID = 1 << 40
OLD_NODES_WARNING = (
    "The other nodes may run an older hamail, which ignores a takeover. Upgrade them before hamaild runs there."
)

log = structlog.get_logger("hamail")


class ManualTakeover:
    def __init__(self, shell: EngineShell, state_dir: Path) -> None:
        """Load the file that records a takeover in progress, if there is one.

        Raises ValueError if the file is damaged, because ignoring a takeover could let replication overwrite mail.
        """
        self._shell = shell
        self._engine = shell.engine
        self._duty = shell.engine.local.takeover
        self._state_dir = state_dir
        self._numbers = itertools.count(FIRST_REQUEST_ID)
        self._held: dict[GroupName, Epoch] = {}
        # The executor's messages, which are queued here only while a group is being started.
        self._notices: asyncio.Queue[a.AnyNotice | None] = asyncio.Queue()
        self._problems: list[str] = []
        self._tasks = Supervisor()
        self._changing = asyncio.Lock()
        try:
            self._duty.groups = msgspec.json.decode(
                (state_dir / RECORD_FILE).read_bytes(), type=dict[GroupName, TakeoverRecord]
            )
        except FileNotFoundError:
            pass
        except (OSError, msgspec.MsgspecError) as error:
            raise ValueError(
                f"{state_dir / RECORD_FILE} records a takeover by hand, and cannot be read: {error}"
            ) from None
        self._diverted = bool(self._duty.groups)

    def routes(self) -> list[http_server.RouteDef]:
        return [http_server.get(API_PATH, self._handle_progress), http_server.post(API_PATH, self._handle_action)]

    def start(self) -> None:
        if self._duty.groups:
            self._tasks.restart_on_failure("takeover", self._keep_extending_deadlines)

    async def stop(self) -> None:
        await self._tasks.stop()

    def on_notice(self, notice: a.AnyNotice) -> None:
        if isinstance(notice, a.Welcome):
            self._held = {name: status.epoch for name, status in notice.groups.items()}
            self._diverted = bool(self._duty.groups)
        if not self._diverted:
            self._shell.on_notice(notice)
            return
        # Still forward the executor's message to the diagnostics, because `hamailctl doctor` or `hamailctl config
        # check` may be waiting for it.
        self._shell.observe_notice(notice)
        if isinstance(notice, a.GroupDown) or (isinstance(notice, a.GroupStartFailed) and notice.clean):
            self._held.pop(notice.group, None)
        elif isinstance(notice, a.ResourceFailed):
            log.error("a resource has failed, and is not restarted during a takeover", why=notice.detail)
        if self._duty.starting:
            self._notices.put_nowait(notice)

    def on_executor_lost(self) -> None:
        self._held = {}
        if self._duty.starting:
            self._notices.put_nowait(None)
        self._shell.on_executor_lost()

    async def _handle_progress(self, _request: http_server.Request) -> http_server.Response:
        duty = self._duty
        return json_response(
            TakeoverProgress(
                node=self._engine.me,
                groups=duty.groups,
                starting=duty.starting,
                running=tuple(self._held) if self._diverted else (),
                problems=tuple(self._problems),
            )
        )

    async def _handle_action(self, request: http_server.Request) -> http_server.Response:
        body = await read_json(request, TakeoverRequest)
        async with self._changing:
            if self._duty.starting:
                raise http_server.refused("a takeover is starting; wait until that has ended", ())
            if body.action == "end":
                await self._end()
                return await self._handle_progress(request)
            state, at_ms = await asyncio.to_thread(replay_journal, self._state_dir / "log")
            spec = state.spec if state.config.revision else self._engine.spec
            plan = self._plan(body, spec, state, at_ms)
            if body.action == "look":
                return json_response(plan)
            if unconfirmed := sorted(set(plan.must_be_off) - set(body.off)):
                raise http_server.refused(f"nobody has confirmed that {' and '.join(unconfirmed)} is off", ())
            self._duty.starting = True
            self._problems = []
            self._notices = asyncio.Queue()
            self._tasks.report_on_failure("start of a takeover", self._begin(spec, plan, body.force))
            return await self._handle_progress(request)

    def _plan(self, body: TakeoverRequest, spec: ClusterSpec, state: ClusterState, at_ms: int) -> TakeoverPlan:
        engine = self._engine
        taken = self._duty.groups
        me = engine.me
        facts = engine.facts()
        own = [name for name, group in spec.groups.items() if me in group.nodes]
        names = body.groups or [name for name in own if state.group(name).stopped is None]
        others = sorted({node for name in names if name in own for node in spec.groups[name].nodes} - {me})
        heard = [node for node in engine.members.peers if facts.node(node).alive]
        refusals = [f"{me} cannot run a group called {name}" for name in names if name not in own]
        theirs = {node: (*(facts.node(node).holds or ()), *groups_taken_over(facts.node(node).cause)) for node in heard}
        refusals += [f"{node} has {name}" for node in heard for name in names if name in theirs[node]]
        refusals += [
            f"another node has run {name} meanwhile" for name in names if taken.get(name, TakeoverRecord()).overruled
        ]
        if not names:
            refusals.append(f"{me} has no group to start; name one that was stopped, or run this on a mail server")
        elif not taken and self._reaches_majority():
            refusals.append(f"{me} reaches a majority, so the cluster decides; see: hamailctl status")
        elif not taken:
            refusals += [f"{node} is not off: its hamaild answers" for node in others if node in heard]
            refusals += [f"{name} has not stopped here yet; see: hamailctl status" for name in engine.local.held]
        if refusals:
            raise http_server.refused(f"{me} does not take over; nothing was changed", tuple(refusals))
        copies = {
            name: {r: self._local_replica_state(state, name, r) for r in replicated_resources(spec.groups[name])}
            for name in names
        }
        return TakeoverPlan(
            node=me,
            known_at_ms=at_ms,
            copies=copies,
            must_be_off=tuple(node for node in others if node not in heard),
            source=state.config.source,
            warnings=(OLD_NODES_WARNING,) if state.config.revision and state.edition < 2 else (),
        )

    def _local_replica_state(self, state: ClusterState, group: GroupName, resource: ResourceName) -> CopyRecord:
        """Return the state of this node's replica. A replica promoted by an earlier takeover counts as up to date."""
        if resource in self._duty.groups.get(group, TakeoverRecord()).promoted:
            return CopyRecord(current=True, primary=True)
        if self._engine.local.copies.restoration.was_restored(group, resource):
            return CopyRecord()
        return state.group(group).copies.get(resource, {}).get(self._engine.me, CopyRecord())

    async def _begin(self, spec: ClusterSpec, plan: TakeoverPlan, force: bool) -> None:
        first = not self._duty.groups
        try:
            if first:
                self._diverted = True
                self._held = {}
                self._shell.on_executor_lost()
            self._send(a.SetMaintenanceMode(id=next(self._numbers), on=False))
            groups = tuple(spec.groups.values())
            detection_ms = spec.detection_ms
            self._send(a.Configure(id=next(self._numbers), cluster=spec.name, groups=groups, detection_ms=detection_ms))
            cleaned = (await self._ask_executor(a.CleanUp(id=next(self._numbers)), a.CleanUpResult))[-1]
            if isinstance(cleaned, a.CleanUpResult) and not cleaned.ok:
                self._problems.append(f"something is left over on this node: {cleaned.detail}")
                return
            for name, copies in plan.copies.items():
                if name not in self._held:
                    await self._start_group(spec, spec.groups[name], copies, force)
        except (ExecutorFailed, OSError) as error:
            self._problems.append(str(error))
        finally:
            self._duty.starting = False
            if first:
                self.start()

    async def _start_group(
        self, spec: ClusterSpec, group: GroupSpec, copies: dict[ResourceName, CopyRecord], force: bool
    ) -> None:
        """Record the takeover on disk, and only then start the group.

        In the opposite order, a crash could leave new mail on this node with no record of the takeover.
        """
        name = group.name
        before = self._duty.groups
        earlier = before.get(name, TakeoverRecord())
        forced = tuple(r for r, copy in copies.items() if force or not copy.current or r in earlier.forced)
        await self._save(before | {name: TakeoverRecord(promoted=tuple(copies), forced=forced)})
        terms = {
            resource: CopyInstructions(
                nodes={node: spec.nodes[node].address for node in group.nodes},
                alone=tuple(node for node in group.nodes if node != self._engine.me),
                forced=resource in forced or copy.forced,
                run=None if resource in forced or copy.primary or copy.forced else copy.run,
            )
            for resource, copy in copies.items()
        }
        epoch = max(wall_ms(), FIRST_MANUAL_EPOCH)
        now_ns = boottime_ns()
        start = a.StartGroup(
            id=next(self._numbers),
            group=group,
            epoch=epoch,
            soft_ns=now_ns + SOFT_DEADLINE_NS,
            hard_ns=now_ns + HARD_DEADLINE_NS,
            evidence=Evidence.CONFIRMED,
            copies=terms,
        )
        *steps, last = await self._ask_executor(start, a.GroupUp, a.GroupStartFailed)
        if not isinstance(last, a.GroupStartFailed):
            self._held[name] = epoch
            return
        self._problems.append(f"{name} could not be started: {last.resource}: {last.detail}")
        started = {step.resource for step in steps if isinstance(step, a.ResourceUp) and step.group == name}
        if last.clean:
            promoted = tuple(r for r in copies if r in started or r in earlier.promoted)
            kept = TakeoverRecord(promoted=promoted, forced=tuple(r for r in forced if r in promoted))
            await self._save(before | {name: kept} if started else before)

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
        while self._duty.groups:
            for name in [] if self._duty.starting else list(self._duty.groups):
                async with self._changing:
                    taken = self._duty.groups.get(name)
                    if taken is not None and not taken.overruled and self._duty.runs_elsewhere(name):
                        await self._save(self._duty.groups | {name: replace(taken, overruled=True)})
            for name, epoch in self._held.items():
                number = next(self._numbers)
                now_ns = boottime_ns()
                if self._duty.groups.get(name, TakeoverRecord()).overruled:
                    self._send(a.StopGroup(id=number, group=name, epoch=epoch, why="it runs elsewhere", at_once=True))
                else:
                    soft_ns = now_ns + SOFT_DEADLINE_NS
                    hard_ns = now_ns + HARD_DEADLINE_NS
                    self._send(a.ExtendDeadlines(id=number, group=name, epoch=epoch, soft_ns=soft_ns, hard_ns=hard_ns))
            await asyncio.sleep(POLL_S)

    async def _end(self) -> None:
        """End the manual takeover: delete its local record once the Raft log has recorded the takeover.

        hamailctl then restarts the executor. That restart stops the groups, and automatic failover resumes.
        """
        engine = self._engine
        duty = self._duty
        promoted = any(taken.promoted for taken in duty.groups.values())
        for _ in range(RECORD_POLLS):
            if not self._reaches_majority():
                raise http_server.refused(
                    "there is no majority to hand back to; start the witness or another server", ()
                )
            known = engine.caught_up and engine.state.config.revision
            if known and (all(map(duty.is_recorded, duty.groups)) if engine.state.edition >= 2 else not promoted):
                await self._save({})
                return
            await asyncio.sleep(POLL_S)
        why = "see: hamailctl status" if engine.state.edition >= 2 else "it cannot until all nodes are upgraded"
        raise http_server.not_done(f"the log has not recorded the takeover yet; {why}")

    def _reaches_majority(self) -> bool:
        facts = self._engine.facts()
        return sum(facts.node(node).alive for node in self._engine.members.voters) >= self._engine.majority()

    def _send(self, request: a.AnyRequest) -> bool:
        return self._shell.executor is not None and self._shell.executor.send(request)

    async def _save(self, groups: dict[GroupName, TakeoverRecord]) -> None:
        await asyncio.to_thread(
            write_atomically, RealDisk(), self._state_dir / RECORD_FILE, msgspec.json.encode(groups)
        )
        self._duty.groups = groups
        self._engine.request_tick()

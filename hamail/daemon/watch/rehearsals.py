"""Runs rehearsals of a takeover on this spare, and compares the spare with the active node (ADR 77 and 78).

Both kinds of check are called "examinations". hamail-examine@.service does the work as root. A rehearsal must never
delay a real start of a group. So when a group is about to start or stop here, the rehearsal "gives way": this module
closes the connection to the service, which stops the work.
"""

import asyncio
import contextlib
import math
import time
import zlib
from collections.abc import Callable
from pathlib import Path

import msgspec
from msgspec.structs import replace

from hamail.api import http_server
from hamail.core.decide import outage_history, placement
from hamail.core.model import rehearsals
from hamail.core.model.base import GroupName, NodeName
from hamail.core.model.good_state import GoodState
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.peer_messages import PeerExaminationRequest, PeerExaminationResponse
from hamail.core.model.rehearsals import Examination, ExaminationRequest, Finding, SpareProof, Verdict
from hamail.core.model.state import Phase, Trigger
from hamail.core.node import group_actions
from hamail.core.state.decision_record import ellipsize
from hamail.core.state.placement_vetoes import maintenance_reason
from hamail.daemon.engine_shell import EngineShell
from hamail.daemon.peer_rpc import PeerRpc, PeerUnavailable
from hamail.daemon.watch.rehearsal_schedule import Schedule
from hamail.monitoring import open_steps
from hamail.system.patience import stretched_s
from hamail.system.stored_records import HintRecord
from hamail.system.tasks import BackgroundLoop

SOCKET_NAME = "examine.sock"
STATE_FILE = "rehearsals"
DUE_CHECK_S = 5.0  # The longest pause between two checks of whether an examination is due.
HEARTBEAT_S = 0.5  # After this time, a spare's result has also arrived in its heartbeat, and so in the status.
# How often a running examination checks whether to give way. Waiting for the log alone would miss a takeover by hand.
GIVE_WAY_POLL_S = 0.25
CHECKSUM_EVERY_S = 180.0  # How often the machine's checksum is fetched, to notice changes.
CHECKSUM_WHILE_FAILING_S = 20.0  # The interval after a failed rehearsal, when an administrator is probably at work.
CHECKSUM_S = 120.0  # The time limit for fetching the checksum.
# No examination begins this soon after a move, while the old node tidies up and the new one is being checked.
PAUSE_AFTER_MOVE_MS = 15_000
TIMEOUT_COST_MS = 30_000  # The processor time that an examination is assumed to have used if it times out.
WHY_CHARS_MAX = 600
PEER_REQUESTS_MAX = 4
NO_ANSWER = "hamail-examine has not answered. See: systemctl status 'hamail-examine*'"
GAVE_WAY = "it has given way to a move"

_SCHEDULE = HintRecord(Schedule)


def _untested(why: str) -> Finding:
    return Finding(verdict=Verdict.UNTESTED, why=why)


class RehearsalWatch(BackgroundLoop):
    """Runs the examinations that are due or requested, one at a time, and publishes their results."""

    def __init__(self, shell: EngineShell, rpc: PeerRpc, run_folder: Path, state_folder: Path) -> None:
        super().__init__("rehearsals")
        self.good_state_of: Callable[[GroupName], GoodState] = lambda group: GoodState(group=group)
        self._shell = shell
        self._engine = shell.engine
        self._rpc = rpc
        self._socket = run_folder / SOCKET_NAME
        self._file = state_folder / STATE_FILE
        self._schedule = _load(self._file)
        self._tester = self._engine.local.preparation.spare  # It runs this spare's regular quick test.
        self._checksum_at_s = -math.inf  # When the machine's checksum was last fetched.
        self._busy = asyncio.Lock()
        self._requests = 0  # The number of administrators' requests under way. They interrupt regular work.
        rpc.serve(PeerExaminationRequest, self._answer_peer, PEER_REQUESTS_MAX)

    def route(self) -> http_server.RouteDef:
        return http_server.post_json(rehearsals.API_PATH, ExaminationRequest, self._examine_on_request)

    async def _run(self) -> None:
        while True:
            self._publish()
            if self._mail_groups() and self._is_ready_to_examine() and not self._busy.locked():
                async with self._busy:
                    await self._run_due_examinations()
                self._publish()
            await self._shell.wait_applied(self._engine.state.applied, DUE_CHECK_S)

    async def _run_due_examinations(self) -> None:
        is_failing = any(map(self._schedule.flaw, self._spare_groups()))
        checksum_interval_s = CHECKSUM_WHILE_FAILING_S if is_failing else CHECKSUM_EVERY_S
        if time.monotonic() - self._checksum_at_s >= checksum_interval_s:
            await self._ask_examine_service(None)  # Without an examination, this fetches only the checksum.
        for group in self._spare_groups():
            for what in ("compare", "rehearse"):
                if self._is_possible(what, group) and self._is_due(what, group):
                    await self._examine(what, group, is_wanted=False)
                    self._publish()

    def _is_due(self, what: Examination, group: GroupName) -> bool:
        now_ms = self._shell.time_ms()
        last = self._schedule.last("rehearse", group)
        if outage_history.needs_rehearsal(self._engine.state, group, last.finding.at_ms if last else 0, now_ms):
            return what == "rehearse"  # Users are waiting for it, so no comparison comes first.
        return self._schedule.is_due(what, group, self._subject(what, group), now_ms)

    def _mail_groups(self) -> list[GroupName]:
        """Return the groups with a mail server that can run both on this node and on another."""
        groups = self._engine.state.spec.groups.values() if self._engine.state.config.revision else ()
        shared = (group for group in groups if self._engine.me in group.nodes and len(group.nodes) > 1)
        return [group.name for group in shared if GroupParts(group).mail_servers or GroupParts(group).stack]

    def _spare_groups(self) -> list[GroupName]:
        """Return those mail groups for which this node is a spare now."""
        return [name for name in self._mail_groups() if self._engine.state.group(name).owner != self._engine.me]

    def _must_give_way(self) -> bool:
        """True if a group is starting or stopping here, or may be about to."""
        local = self._engine.local
        is_changing = any(held.state in ("starting", "stopping") for held in local.held.values())
        state = self._engine.state
        is_coming = any(
            group.owner == self._engine.me and name not in local.held for name, group in state.groups.items()
        )
        return is_changing or is_coming or bool(group_actions.incoming_groups(state, self._engine.me))

    def _is_ready_to_examine(self) -> bool:
        return self._engine.caught_up and self._engine.local.joined and not self._must_give_way()

    def _is_possible(self, what: Examination, group: GroupName) -> bool:
        """True if the examination may begin now. The group must have settled, and must not be in maintenance.

        A comparison needs automatic sync with the active node. A rehearsal needs a passed quick test, because it would
        only find the same fault again.
        """
        state = self._engine.state
        group_state = state.group(group)
        is_settled = (
            group_state.phase is Phase.ACTIVE
            and abs(self._shell.time_ms() - group_state.since_ms) >= PAUSE_AFTER_MOVE_MS
        )
        if not is_settled or not self._is_ready_to_examine():
            return False
        if self._requests or maintenance_reason(state, group):
            return False
        if what == "compare":
            return self._has_sync(group) and bool(self._checksum_of(group_state.owner))
        # `results` holds the error of the last quick test, so "" is a pass. The other two dicts list lesser faults.
        has_passed = self._tester.results.get(group) == "" and group not in self._tester.flaws | self._tester.unlinked
        return has_passed and not placement.why_ineligible(state, self._engine.facts(), group, self._engine.me)

    def _has_sync(self, group: GroupName) -> bool:
        state = self._engine.state
        return sorted((self._engine.me, state.group(group).owner or "")) not in open_steps.unsynced_pairs(state)

    def _lacks_comparison(self, group: GroupName) -> bool:
        return self._has_sync(group) and not self._proof(group, self._shell.time_ms()).compared

    def _checksum_of(self, node: NodeName | None) -> str:
        """Return the checksum of a peer's machine from its last heartbeat, or "" if it has sent none."""
        peer = self._engine.members.peers.get(node or "")
        return peer.heartbeat.machine if peer and peer.heartbeat else ""

    def _subject(self, what: Examination, group: GroupName) -> str:
        """Return a text that changes with all that the result depends on, or "" while that is not known."""
        return self._with_machine(self._surroundings(what, group))

    def _with_machine(self, surroundings: str) -> str:
        return f"{self._tester.machine} {surroundings}" if self._tester.machine else ""

    def _surroundings(self, what: Examination, group: GroupName) -> str:
        """Return a checksum of the group's resources. Add the active node's checksum, or what a rehearsal must show."""
        state = self._engine.state
        resources = zlib.crc32(msgspec.json.encode(state.spec.groups[group].resources, order="sorted"))
        if what == "compare":
            return f"{resources} {self._checksum_of(state.group(group).owner)}"
        expected = self.good_state_of(group).expected_of_spare()
        return f"{resources} {zlib.crc32(msgspec.json.encode(expected)) if expected else ''}{self._last_failure(group)}"

    def _last_failure(self, group: GroupName) -> str:
        """Name the last move for which a service had failed here, because no earlier rehearsal has met that fault."""
        moves = (move for move in reversed(self._engine.state.moves) if move.group == group)
        failures = (move for move in moves if (move.source, move.trigger) == (self._engine.me, Trigger.SERVICE_FAILED))
        return next((f"after move {move.id}" for move in failures), "")

    def _proof(self, group: GroupName, now_ms: int) -> SpareProof:
        return self._schedule.proof(group, self._subject("rehearse", group), now_ms)

    def _publish(self) -> None:
        now_ms = self._shell.time_ms()
        groups = self._spare_groups()
        proofs = {name: self._proof(name, now_ms) for name in groups}
        flaws = {name: flaw for name in groups if (flaw := self._schedule.flaw(name))}
        if (proofs, flaws) != (self._tester.proofs, self._tester.failed_rehearsals):
            self._tester.proofs = proofs
            self._tester.failed_rehearsals = flaws
            self._engine.request_tick()

    async def _examine(self, what: Examination, group: GroupName, *, is_wanted: bool) -> Finding:
        surroundings = self._surroundings(what, group)  # They may change while the work goes on.
        work = self._tasks.report_on_failure(
            what, self._ask_examine_service(ExaminationRequest(group=group, what=what))
        )
        try:
            while not work.done() and not self._must_give_way() and (is_wanted or not self._requests):
                await self._shell.wait_applied(self._engine.state.applied, GIVE_WAY_POLL_S)
        finally:
            has_ended = not work.cancel()
        if not has_ended:
            return _untested(GAVE_WAY)
        finding = work.result()
        why = ellipsize(finding.why, WHY_CHARS_MAX)
        finding = replace(finding, why=why, node=self._engine.me, at_ms=self._shell.time_ms())
        if group in self._engine.state.spec.groups:
            self._schedule.note(what, group, self._with_machine(surroundings), finding, is_wanted=is_wanted)
            with contextlib.suppress(OSError):
                await asyncio.to_thread(_SCHEDULE.write, self._file, self._schedule)
        return finding

    async def _ask_examine_service(self, request: ExaminationRequest | None) -> Finding:
        """Fetch the machine's checksum, and then the result of the request if there is one."""
        self._checksum_at_s = time.monotonic()
        limit_s = stretched_s(rehearsals.LIMIT_S if request else CHECKSUM_S)
        try:
            async with asyncio.timeout(limit_s):
                reader, writer = await asyncio.open_unix_connection(self._socket)
                with contextlib.closing(writer):
                    self._tester.machine = (await reader.readuntil()).decode().partition(" ")[0]
                    if request is None:
                        return _untested("")
                    writer.write(b"more\n" + msgspec.json.encode(request) + b"\n")
                    return msgspec.json.decode(await reader.readline(), type=Finding)
        except TimeoutError:
            return Finding(
                verdict=Verdict.UNTESTED, why=f"it has not ended within {limit_s:g} s", processor_ms=TIMEOUT_COST_MS
            )
        except (OSError, EOFError, ValueError, msgspec.DecodeError):
            return _untested(NO_ANSWER)

    async def _examine_on_request(self, request: ExaminationRequest) -> Finding:
        state = self._engine.state
        spec = state.spec.groups.get(request.group)
        spares = [node for node in spec.nodes if node != state.group(spec.name).owner] if spec else []
        node = request.node or next(iter(spares), "")
        if node not in spares:
            return _untested(f"{request.group} has no spare{f' called {node}' if node else ''}")
        if node == self._engine.me:
            return await self._examine_here(request)
        if self._rpc.is_online(node) and not self._checksum_of(node):
            return replace(_untested("its hamail is too old, or has only just started"), node=node)
        message = PeerExaminationRequest(nonce=0, request=request)
        try:
            answer = await self._rpc.ask(
                node, message, PeerExaminationResponse, 2 * rehearsals.LIMIT_S, while_online=True
            )
        except PeerUnavailable as error:
            return replace(_untested(error.reason), node=node)
        await asyncio.sleep(HEARTBEAT_S)
        return answer.finding

    async def _answer_peer(self, message: PeerExaminationRequest) -> PeerExaminationResponse:
        return PeerExaminationResponse(nonce=0, finding=await self._examine_here(message.request))

    async def _examine_here(self, request: ExaminationRequest) -> Finding:
        self._requests += 1
        try:
            async with self._busy:
                finding = await self._examine_if_spare(request)
        finally:
            self._requests -= 1
        self._publish()
        return replace(finding, node=self._engine.me)

    async def _examine_if_spare(self, request: ExaminationRequest) -> Finding:
        if request.group not in self._spare_groups():
            return _untested(f"it is no spare of {request.group}, or that group has no mail server")
        if self._must_give_way():
            return _untested(GAVE_WAY)
        if request.what == "rehearse" and self._lacks_comparison(request.group):
            await self._examine("compare", request.group, is_wanted=True)  # A pass alone would look like a whole twin.
        return await self._examine(request.what, request.group, is_wanted=True)


def _load(file: Path) -> Schedule:
    return _SCHEDULE.read(file) or Schedule()

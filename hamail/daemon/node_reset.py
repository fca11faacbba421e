"""hamaild's part of `hamailctl node reset`, which replaces a node's damaged or lost state file.

A reset is first reserved through the log, so that only one node resets at a time. If a majority has lost its state
files, this node can instead adopt the log of the nodes that still have one, the survivors.

An adoption gives up a guarantee of Raft, because the survivors may lack entries that the other nodes had committed and
have now forgotten. So it is refused whenever that could make two nodes active, or is known to lose a decision (ADR 14).
"""

import asyncio
from pathlib import Path

from hamail.api import http_server
from hamail.api.server.backend_interface import Backend, NotProposed
from hamail.core.engine.engine import Engine
from hamail.core.model import node_reset
from hamail.core.model.base import NodeName
from hamail.core.model.log_commands import Annotate, Outcome
from hamail.core.model.manual_takeover import groups_taken_over
from hamail.core.model.node_reset import AdoptionPlan, AdoptionRequest, Reservation, ReservationRequest, is_rejoining
from hamail.core.model.reason import reason
from hamail.core.model.status import Status
from hamail.core.quorum import lease
from hamail.core.state.replica_eligibility import replicated_resources
from hamail.daemon import saved_logs
from hamail.daemon.consensus.raft_log import SyncObjConsensus
from hamail.daemon.engine_shell import boottime_ns
from hamail.daemon.saved_logs import KnownDecision


class NodeResetHandlers:
    """The control API's handlers for reserving a reset and for adopting a log."""

    def __init__(self, engine: Engine, backend: Backend, consensus: SyncObjConsensus, state_dir: Path) -> None:
        self._engine = engine
        self._backend = backend
        self._consensus = consensus
        self._state_dir = state_dir

    def routes(self) -> list[http_server.RouteDef]:
        return [
            http_server.post_json(node_reset.RESERVATION_PATH, ReservationRequest, self._handle_reservation),
            http_server.post_json(node_reset.ADOPTION_PATH, AdoptionRequest, self._handle_adoption),
        ]

    async def _handle_reservation(self, request: ReservationRequest) -> Reservation:
        """Reserve or release a reset with a note in the history, and return which node holds the reservation.

        Once this node has applied the note, it knows all reservations that came earlier.
        """
        me = self._engine.me
        if request.reserve:
            sentence = reason("event.reset_reserved", node=me)
        else:
            sentence = reason("event.reset_released", node=me)
        if not self._backend.status().quorum:
            raise http_server.not_done(reason("order.no_majority"))
        try:
            outcome = await self._backend.submit(Annotate(at_ms=self._backend.now_ms(), node=me, sentence=sentence))
        except NotProposed as error:
            raise http_server.not_done(error.why) from None
        if not isinstance(outcome, Outcome) or not outcome.accepted:
            raise http_server.not_done("the log has not confirmed the reservation; see: hamailctl status")
        return Reservation(holder=node_reset.reservation_holder(self._engine.state, self._backend.now_ms()))

    async def _handle_adoption(self, request: AdoptionRequest) -> AdoptionPlan:
        """Return the plan of an adoption, or refuse it. With the action "begin", also start the adoption."""
        decisions = await asyncio.to_thread(saved_logs.known_decisions, self._state_dir)
        status = self._backend.status()
        plan = self._plan(status)
        refusals = _why_not_needed_here(status, plan)
        if not refusals:
            refusals = self._why_mail_may_run(plan) + self._why_logs_are_too_old(plan, decisions)
        if not refusals and request.action == "begin" and request.survivors != plan.survivors:
            refusals.append("the nodes have changed since the plan was shown")
        if refusals:
            raise http_server.refused(f"{plan.node} does not adopt a log; nothing was changed", tuple(refusals))
        if request.action == "begin":
            self._consensus.recovery.adopt_log(plan.survivors, boottime_ns() + node_reset.ADOPTION_MS * lease.MS)
        return plan

    def _plan(self, status: Status) -> AdoptionPlan:
        engine = self._engine
        return AdoptionPlan(
            node=engine.me,
            survivors=tuple(node.name for node in status.voters if not is_rejoining(node.cause)),
            rejoining=tuple(node.name for node in status.voters if is_rejoining(node.cause)),
            wait_ms=lease.longest_promise_ms(engine.state, engine.timings),
            has_copies=any(replicated_resources(group) for group in engine.spec.groups.values()),
        )

    def _why_mail_may_run(self, plan: AdoptionPlan) -> list[str]:
        """Return a refusal for each rejoining node that runs a group, or whose executor does not answer.

        Such a node may hold a group under a grant that no log has any more. A takeover by hand needs no grant.
        """
        facts = self._engine.facts()
        refusals = []
        for name in plan.rejoining:
            node = facts.node(name)
            # `holds` lists the groups that the node's executor runs. It is None if that is not known.
            if node.holds is None and not self._engine.local.witness and not groups_taken_over(node.cause):
                refusals.append(f"the executor of {name} does not answer: systemctl status hamail-executor")
            for group in node.holds or ():
                refusals.append(f"{name} still has {group}; stop it there: systemctl restart hamail-executor")
        return refusals

    def _why_logs_are_too_old(self, plan: AdoptionPlan, decisions: list[KnownDecision]) -> list[str]:
        """Return refusals unless the survivors' newest log is known to contain all of `decisions`."""
        log_ends = self._consensus.recovery.log_ends
        unknown: list[NodeName] = [name for name in plan.survivors if name not in log_ends]
        if unknown:
            return [f"{name} has not shown how long its log is; try again in a moment" for name in unknown]
        newest = max(log_ends[name] for name in plan.survivors)
        if newest.last_term == 0:
            return ["the other nodes have an empty log too"]
        for decision in decisions:
            if newest.last_term < decision.term or newest.last_index < decision.log_index:
                return [
                    f"the log of {' and '.join(plan.survivors)} lacks a decision about mail or the nodes, as "
                    f"{decision.file} shows (entry {decision.log_index}); "
                    "see /usr/share/doc/hamail/docs/reference/recovery.md"
                ]
        return []


def _why_not_needed_here(status: Status, plan: AdoptionPlan) -> list[str]:
    """Return why an adoption is impossible or unnecessary, or belongs on another node; else []."""
    if status.fault:
        return [status.fault]
    silent = [node.name for node in status.nodes if not node.alive and not node.joining]
    if silent:
        return [f"{name} does not answer, so it may have a newer log or run mail; switch it on" for name in silent]
    if not plan.survivors:
        return ["no node has kept its state file; see /usr/share/doc/hamail/docs/reference/recovery.md"]
    # The adopters are the nodes that must adopt the log, so that a majority can vote again.
    adopters = node_reset.adopters(status.voters)
    if not adopters:
        return ["a majority of the nodes can vote, so the others catch up automatically"]
    if plan.node not in adopters:
        return [f"run this on {' and '.join(adopters)}"]
    return []

"""Answers the control API's requests from the engine's state, and builds the cluster's status.

The control API is the HTTP interface on a Unix socket that hamailctl uses. The "engine" is the part of hamaild that
holds the cluster's state and makes the decisions.
"""

import asyncio
from collections.abc import Callable

from msgspec import UNSET
from msgspec.structs import replace

from hamail import __version__
from hamail.api.messages import GIVEN_CONFIG_LABEL, Why
from hamail.api.server.backend_interface import NotProposed
from hamail.config.change_list import diff
from hamail.config.in_child import parse_in_child
from hamail.config.problem import ConfigError
from hamail.core.decide import (
    client_outages,
    failover_blockers,
    failover_check,
    outage_history,
    placement,
    power_restore,
    start_retries,
)
from hamail.core.decide.cluster_facts import Facts
from hamail.core.explain import group_status
from hamail.core.explain import why as explain_why
from hamail.core.model.base import EDITION, GroupName, LogIndex, NodeName, RequestId
from hamail.core.model.cluster_spec import ClusterSpec, NotifyView, Timings
from hamail.core.model.good_state import GoodState
from hamail.core.model.group_parts import is_stack
from hamail.core.model.jobs import JobView
from hamail.core.model.log_commands import Annotate, AnyCommand, Outcome, UnknownOutcome
from hamail.core.model.lost_mail import LossReport
from hamail.core.model.node_report import NodeReport
from hamail.core.model.node_reset import is_rejoining
from hamail.core.model.plan import SITUATION_SCHEMA, NodeFacts, Situation
from hamail.core.model.preflight import MaintenanceEndPreview, Preflight, PreflightRequest
from hamail.core.model.reason import Reason, Text, as_reason, reason
from hamail.core.model.resource_reports import Trouble
from hamail.core.model.state import ClusterState, Phase
from hamail.core.model.status import STATUS_SCHEMA, DeadPath, GroupView, NodeView, Status
from hamail.core.model.thresholds import Reading
from hamail.core.model.unfinished_work import UnfinishedWork
from hamail.core.model.unfinished_work import as_reason as work_as_reason
from hamail.core.orders import config_effects, preflight
from hamail.core.orders.config_effects import node_change_hints
from hamail.core.quorum import failure_detector
from hamail.core.state import decision_record, failure_policy, proof_of_stop
from hamail.core.state.authorization import witness_refusal
from hamail.core.state.changes.cluster_membership import voters_blocking_join
from hamail.core.state.shutdown_reasons import describe_current
from hamail.core.wording import render_reason
from hamail.daemon.config_checks import ConfigChecks, config_size_problem
from hamail.daemon.engine_shell import EngineShell
from hamail.daemon.node_reports import ReportCollector
from hamail.monitoring import open_steps, unfinished_work
from hamail.monitoring.alerts import backup_reports, majority, pending
from hamail.monitoring.alerts.tracker import AlertTracker

TEXT_ONLY_CHANGE = "only the text itself: comments, order or layout"


class DaemonBackend:
    """Implements hamail.api.server.backend_interface.Backend."""

    def __init__(
        self,
        shell: EngineShell,
        reports: ReportCollector,
        configs: ConfigChecks,
        certificates_end: Callable[[], dict[NodeName, int]] = dict,
        revoked: Callable[[], frozenset[NodeName]] = frozenset,
    ) -> None:
        """Connect the backend to the engine and to the other parts of hamaild.

        `certificates_end` returns when each node's certificate expires, as Unix time in milliseconds. `revoked` returns
        the nodes that use a revoked certificate.
        """
        self._shell = shell
        self._reports = reports
        self._engine = shell.engine
        self._configs = configs
        self._certificate_expiries = certificates_end
        self._revoked = revoked
        # `Daemon` replaces these callbacks once the parts that supply the data exist. The defaults return nothing.
        self.readings: Callable[[], tuple[Reading, ...]] = tuple
        self.jobs: Callable[[], tuple[JobView, ...]] = tuple
        self.losses: Callable[[], tuple[LossReport, ...]] = tuple
        self.good_states: Callable[[], tuple[GoodState, ...]] = tuple
        self.work_records: Callable[[], tuple[UnfinishedWork, ...]] = tuple
        self._alert_tracker = AlertTracker()
        self.dead_paths: Callable[[], tuple[DeadPath, ...]] = tuple
        self.notify: Callable[[], NotifyView | None] = lambda: None

    def now_ms(self) -> int:
        return self._shell.time_ms()

    def state(self) -> ClusterState:
        return self._engine.state

    def timings(self) -> Timings:
        return self._engine.timings

    def why(self, group: GroupName) -> tuple[Reason, ...]:
        """Explain the group's state, for `hamailctl why`. Unfinished procedures are listed first."""
        explanation = explain_why.explain_group(self.state(), self._engine.facts(), group)
        status = self._status_without_alerts()
        view = next((view for view in status.groups if view.name == group), None)
        if view is not None and not status.quorum:
            explanation = majority.why_without_majority(view, status, explanation)
        unfinished = unfinished_work.find_all(status, self.state(), self.work_records())
        return (*(work_as_reason(work) for work in unfinished if work.group in ("", group)), *explanation)

    def explain_entry(self, number: LogIndex) -> Why | None:
        state = self.state()
        move = explain_why.find_move(state, number)
        events = explain_why.events_of_entry(state, number)
        if move is None and not events:
            return None
        shown_events = explain_why.events_of_move(state, move) if move is not None else events
        return Why(group="", sentences=explain_why.explain_entry(state, number), events=shown_events, move=move)

    def situation(self) -> Situation:
        """Return a compact copy of the cluster's state, without its events, and what this node hears of the others."""
        state = self.state()
        facts = self._engine.facts()
        config = replace(state.config, source="")
        faults = {name: client_outages.why_unserved(state, facts, name) for name in state.spec.groups}
        return Situation(
            schema=SITUATION_SCHEMA,
            cluster=state.spec.name,
            node=self._engine.me,
            at_ms=self.now_ms(),
            coordinator=self._shell.health().leader,
            state=replace(state, events=(), requests=(), config=config, revisions=()),
            heard=facts.nodes,
            retry_in_ms=facts.retry_in_ms,
            behind_ms=facts.behind_ms,
            dead_paths=self.dead_paths(),
            unserved={name: why for name, why in faults.items() if why},
        )

    def preflight(self, ask: PreflightRequest, report: NodeReport | None = None) -> Preflight:
        return preflight.check_command(self.state(), self._engine.facts(), self.timings(), ask, report)

    async def node_report(self, node: NodeName, incoming: GroupName) -> NodeReport:
        return await self._reports.node_report(node, incoming)

    async def refresh_troubles(self, node: NodeName, age_s: float = 0.0) -> None:
        await self._reports.refresh_troubles(node, age_s)

    def preview_maintenance_end(self, group: GroupName, node: NodeName) -> MaintenanceEndPreview:
        return self._engine.maintenance_preview(group, node)

    def check_config(self, source: str) -> tuple[ClusterSpec | None, tuple[str, ...], tuple[str, ...]]:
        """Parse and check a configuration on this node. Return (spec or None, problems, list of changes)."""
        state = self.state()
        try:
            spec = parse_in_child(source, GIVEN_CONFIG_LABEL)
        except ConfigError as e:
            return None, tuple(map(str, e.problems)), ()
        if size_problem := config_size_problem(spec, source):
            return None, (f"{GIVEN_CONFIG_LABEL}: {size_problem}",), ()
        if state.config.revision and (hints := node_change_hints(state.spec, spec)):
            return None, tuple(map(render_reason, hints)), ()
        if unusable := self._configs.local_problems(spec):
            return None, unusable, ()
        changes = tuple(diff(state.spec, spec))
        if not changes and source != state.config.source:
            changes = (TEXT_ONLY_CHANGE,)
        return spec, (), changes

    async def check_config_on_nodes(self, source: str) -> tuple[tuple[str, ...], tuple[str, ...]]:
        return await self._configs.check_on_nodes(source)

    def config_effects(self, spec: ClusterSpec) -> tuple[tuple[Text, ...], tuple[Reason, ...]]:
        state = self.state()
        refusals = config_effects.why_refused(state, spec) or failover_blockers.configuration_obstacles(
            state, self._engine.facts(), spec
        )
        return refusals, config_effects.predict_effects(state, spec)

    async def submit(self, command: AnyCommand) -> Outcome | UnknownOutcome:
        if self._engine.fatal_problem or self._shell.consensus is None:
            raise NotProposed(reason("order.node_passive", problem=self._engine.fatal_problem))
        if not self._engine.state.config.revision:
            raise NotProposed(reason("order.not_started"))
        state = self._engine.state
        if why_not := self._engine.why_gate_is_closed or witness_refusal(state, self._engine.me, command):
            raise NotProposed(why_not)
        result: asyncio.Future[Outcome | UnknownOutcome] = asyncio.get_running_loop().create_future()

        def done(outcome: Outcome | UnknownOutcome) -> None:
            if not result.done():
                result.set_result(outcome)

        self._shell.propose(command, done)
        return await result

    def record_refusal(
        self, request: RequestId, actor: str, reason: str, what: str, group: GroupName, why: Text
    ) -> None:
        """Add a refused command to the history, unless it is already there or the log cannot be written now."""
        state = self.state()
        sentence = decision_record.refusal_text(EDITION, actor, what, why)
        cannot_record = self._engine.fatal_problem or not self._shell.health().leader or not state.config.revision
        if (
            cannot_record
            or decision_record.is_repeated_refusal(state, sentence)
            or any(known == request for known, _, _ in state.requests)
        ):
            return
        note = Annotate(
            at_ms=self.now_ms(), actor=actor, reason=reason, event="refused", group=group, sentence=sentence
        )
        self._shell.propose(note, lambda _: None)

    def announce_shutdown(self, how: str) -> str:
        self._engine.local.shutdown.begin(how)
        return self._engine.local.shutdown.why_shutdown_waits()

    async def reports(self) -> tuple[dict[NodeName, NodeReport], dict[NodeName, str]]:
        return await self._reports.collect()

    async def wait_applied(self, after: int, timeout_ms: int) -> int:
        return await self._shell.wait_applied(after, timeout_ms / 1000)

    def status(self) -> Status:
        """Return the cluster's status with its alerts. Call this regularly, because it also tracks each alert's age."""
        status = self._status_without_alerts()
        status = replace(status, unfinished=unfinished_work.find_all(status, self.state(), self.work_records()))
        status = replace(status, steps=open_steps.list_steps(self.state(), status))
        status = replace(status, awaiting_backup=backup_reports.groups_awaiting_backup(self.state(), status.jobs))
        leaderless_ms = self._alert_tracker.lasted_ms(majority.NO_COORDINATOR, status.node, status.at_ms)
        return replace(
            status, alerts=self._alert_tracker.update(pending.pending_alerts(status, leaderless_ms), status.at_ms)
        )

    def _status_without_alerts(self) -> Status:
        engine = self._engine
        state = self.state()
        facts = engine.facts()
        health = self._shell.health()
        spec = state.spec if state.config.revision else engine.bootstrap
        voters = [facts.node(name) for name in spec.voters()]
        voters_online = sum(1 for voter in voters if voter.alive and not is_rejoining(voter.cause))
        expiries_ms = self._certificate_expiries()
        return Status(
            schema=STATUS_SCHEMA,
            cluster=spec.name,
            node=engine.me,
            at_ms=self.now_ms(),
            version=__version__,
            quorum=health.leader is not None and voters_online >= spec.majority() and not engine.fatal_problem,
            coordinator=health.leader,
            term=health.term,
            applied=state.applied,
            config_revision=state.config.revision,
            maintenance=state.maintenance,
            broken_links=failure_detector.broken_links(engine.members, engine.now_ns, engine.timings),
            nodes=tuple(
                self._node_view(spec, state, facts, node, expiries_ms.get(node, 0)) for node in sorted(spec.nodes)
            ),
            groups=tuple(self._group_view(state, facts, group) for group in sorted(state.spec.groups)),
            dead_paths=self.dead_paths(),
            notify=self.notify(),
            fault=engine.fatal_problem,
            readings=self.readings(),
            jobs=self.jobs(),
            losses=self.losses(),
            good_states=self.good_states(),
            objectives=spec.objectives,
            last_drill=state.drills[-1] if state.drills else None,
            scheduled=state.scheduled,
            incidents=tuple(i for i in state.incidents if not i.closed_ms),
        )

    def _node_view(
        self, spec: ClusterSpec, state: ClusterState, facts: Facts, name: NodeName, ends_ms: int
    ) -> NodeView:
        record = state.node(name)
        heard = facts.node(name)
        heartbeat = peer.heartbeat if (peer := self._engine.members.peers.get(name)) else None
        devices, unchecked = _fence_readiness(spec, facts, name)
        distrust = _distrusted_devices(spec, state, name)
        is_local = name == self._engine.me
        incarnation = self._engine.local.incarnation if is_local else (heartbeat.incarnation if heartbeat else None)
        restarted = incarnation is not None and record.incarnation is not None and incarnation != record.incarnation
        distrust_texts = {device: render_reason(why) for device, why in distrust.items()}
        detail = heard.problem
        if record.left is not None and not (heard.alive and is_rejoining(heard.cause)):
            detail = describe_current(record.left, heard.alive, restarted, state.maintenance.on)
        has_joined = record.incarnation_index or record.incarnation
        never_joined = self._engine.caught_up and not (spec.nodes[name].witness or has_joined)
        if (name in spec.joining or never_joined) and not heard.alive:
            detail = reason("unready.joining", node=name)
        elif name in spec.joining and (absent := voters_blocking_join(state, self._engine.missed_nodes())):
            detail = reason("unready.vote_held", nodes=absent, node=name)
        power_state = power_restore.describe_power_state(state, name, facts.at_ms)
        refuted_fence = proof_of_stop.describe_refuted_fence(name, record)
        return NodeView(
            name=name,
            address=spec.nodes[name].address,
            second_address=spec.nodes[name].optional_second_address or "",
            site=spec.nodes[name].site or "",
            public_addresses=spec.nodes[name].public_addresses,
            witness=spec.nodes[name].witness,
            alive=heard.alive,
            suspected=heard.suspected,
            silent_ms=heard.silent_ms,
            joined=record.incarnation is not None,
            standby=record.standby,
            ready=heard.ready and not heard.detail,
            detail=render_reason(detail),
            cause=as_reason(detail),
            watchdog="armed" if heard.watchdog_armed else ("not armed" if spec.nodes[name].watchdog_device else "none"),
            fence=record.fence,
            fence_failure=render_reason(failure := proof_of_stop.fence_failure(state, name)),
            fence_failure_cause=as_reason(failure),
            fence_devices=devices | distrust_texts,
            wrong_devices=distrust_texts,
            unchecked_devices=tuple(d for d in unchecked if d not in distrust_texts),
            wrong_devices_causes=distrust,
            cut=record.cut,
            power_on=record.power_on,
            refuted=record.refuted,
            power=render_reason(power_state),
            power_cause=power_state,
            ran_on=render_reason(refuted_fence),
            ran_on_cause=refuted_fence,
            restarting=heard.restarting,
            left=record.left,
            standby_term=record.standby_term,
            quarantine=record.quarantine,
            maintenance=record.maintenance,
            clock_ms=heard.clock_ms if heard.alive else 0,
            returns=_recent_returns(spec, record.returns, facts.at_ms),
            version=__version__ if is_local else (heartbeat.version if heartbeat else ""),
            applied=state.applied if is_local else (heartbeat.applied if heartbeat else 0),
            certificate_expires_ms=ends_ms,
            certificate_revoked=name in self._revoked(),
            joining=name in spec.joining,
        )

    def _group_view(self, state: ClusterState, facts: Facts, name: GroupName) -> GroupView:
        group_state = state.group(name)
        spec = state.spec.groups[name]
        left_alone = failover_blockers.why_no_failover(state, facts, name)
        owner = group_state.owner if group_state.phase in proof_of_stop.RUNNING_PHASES else None
        unprovable = failover_check.why_off_is_unprovable(state, facts, name, owner) if owner else None
        no_failover = failover_check.failover_obstacle(state, facts, name, owner) if owner else None
        protection = explain_why.describe_protection(state, name)
        retry = start_retries.describe_next_retry(state, facts, name)
        resources = self._resource_states(state, name)
        stranded = group_status.resources_without_storage(spec, resources)
        return GroupView(
            name=name,
            phase=group_state.phase,
            owner=group_state.owner,
            epoch=group_state.epoch,
            since_ms=group_state.since_ms,
            sentence=render_reason(group_state.sentence),
            cause=as_reason(group_state.sentence),
            trigger=group_state.trigger,
            actor=group_state.actor,
            reason=render_reason(group_state.reason),
            reason_cause=as_reason(group_state.reason),
            requires=spec.requires,
            protection=render_reason(protection),
            protection_cause=protection,
            unsafe_reason=spec.unsafe_reason,
            lease_ms=self._engine.local.lease_ms(name),
            resources=resources | dict.fromkeys(stranded, "down"),
            without_storage=stranded,
            addresses=group_status.floating_addresses(spec),
            moved_from=group_status.moved_from(state, name),
            target=group_state.target,
            failures=group_status.failure_views(state, name, facts.at_ms),
            troubles=self._resource_troubles(state, name),
            candidates=group_status.candidate_views(state, facts, name),
            policy=group_status.policy_view(state, name, facts.at_ms, facts),
            optional=tuple(r.name for r in spec.resources if not r.critical),
            stack=next((r.name for r in spec.resources if is_stack(r)), UNSET),
            held=name in self._engine.local.held,
            denied=group_state.phase is Phase.ACTIVE
            and group_state.owner is not None
            and self._owner_reports_not_running(state, facts, group_state.owner, name),
            last_resorts=placement.last_resort_nodes(state, facts, name),
            left_alone=render_reason(left_alone),
            left_alone_cause=left_alone,
            retry=render_reason(retry),
            retry_cause=retry,
            unprovable=render_reason(unprovable),
            unprovable_cause=unprovable,
            successors=failover_check.successors(state, facts, name),
            no_failover=render_reason(no_failover),
            no_failover_cause=no_failover,
            needs_mains=bool(
                owner
                and not unprovable
                and failover_check.why_off_is_unprovable(state, facts, name, owner, mains_lost=True)
            ),
            nodes=spec.nodes,
            copies=group_status.copy_views(state, facts, name),
            stopped=group_state.stopped,
            changes=render_reason(changes := group_status.pending_changes(state, name)),
            changes_cause=changes,
            clients=client_outages.client_view(state, facts, name),
            unserved=tuple(outage_history.recorded_outages(state.events, name)),
        )

    def _owner_reports_not_running(self, state: ClusterState, facts: Facts, owner: NodeName, name: GroupName) -> bool:
        """True if the group's active node reports that the group is not running there.

        The report is ignored if that node's executor was restarted during maintenance, because the new executor does
        not know about the services that are still running.
        """
        peer = self._engine.members.peers.get(owner)
        joined = state.node(owner).incarnation
        heartbeat = peer.heartbeat if peer is not None else None
        incarnation = (
            self._engine.local.incarnation
            if owner == self._engine.me
            else (heartbeat.incarnation if heartbeat else None)
        )
        restarted = incarnation is None or (
            joined is not None and incarnation != joined and incarnation.boot_token == joined.boot_token
        )
        return node_reports_group_stopped(facts.node(owner), name) and not (
            restarted and owner in state.maintenance.suspended
        )

    def _resource_troubles(self, state: ClusterState, name: GroupName) -> dict[str, Trouble]:
        owner = state.group(name).owner
        if owner == self._engine.me:
            return self._engine.local.troubles.by_group().get(name, {})
        peer = self._engine.members.peers.get(owner) if owner is not None else None
        return peer.heartbeat.troubles.get(name, {}) if peer and peer.heartbeat else {}

    def _resource_states(self, state: ClusterState, name: GroupName) -> dict[str, str]:
        owner = state.group(name).owner
        if owner is None:
            return {r.name: "down" for r in state.spec.groups[name].resources}
        if owner == self._engine.me:
            reported = self._engine.local.resources().get(name, {})
        else:
            peer = self._engine.members.peers.get(owner)
            reported = peer.heartbeat.resources.get(name, {}) if peer and peer.heartbeat else {}
        return {r.name: reported.get(r.name, "unknown") for r in state.spec.groups[name].resources}


def node_reports_group_stopped(owner: NodeFacts, group: GroupName) -> bool:
    """True if the node is online and reports that no part of the group runs there."""
    return owner.alive and owner.holds is not None and group not in owner.holds


def _recent_returns(spec: ClusterSpec, returns: tuple[int, ...], at_ms: int) -> int:
    if not spec.quarantine:
        return 0
    return len(failure_policy.times_in_window(returns, at_ms, spec.quarantine.window_ms))


def _distrusted_devices(spec: ClusterSpec, state: ClusterState, node: NodeName) -> dict[str, Reason]:
    """Return the fence devices whose report that `node` is off is not trusted, each with the reason."""
    distrusted = {}
    for device in spec.fence_devices_for(node):
        if why := proof_of_stop.why_device_distrusted(spec, state.node, device, node):
            distrusted[device.name] = why
    return distrusted


def _fence_readiness(spec: ClusterSpec, facts: Facts, node: NodeName) -> tuple[dict[str, str], list[str]]:
    """Return the state of the fence devices that can power off `node`.

    The dict maps each device to its problem, or to "" if the device is ready. The list names the devices that no node
    has checked yet.
    """
    problems = {}
    unchecked = []
    for device in spec.fence_devices_for(node):
        reports = [facts.node(by).fence_ready.get(device.name) for by in spec.fence_executors(device, node)]
        known = [report for report in reports if report is not None]
        if not known:
            problems[device.name] = "not checked yet"
            unchecked.append(device.name)
        elif "" in known:  # It is enough that one node can use the device.
            problems[device.name] = ""
        else:
            problems[device.name] = known[0]
    return problems, unchecked

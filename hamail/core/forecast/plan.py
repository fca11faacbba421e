"""Predicts what hamail would do: the outcome and timing of a scenario, and the risk from each single failure.

This is the code behind `hamailctl plan`. It runs the scenario in a `Sandbox`, a simulated copy of the cluster, and then
summarises the events that the simulation has produced. A group's owner is the node that runs it.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from hamail.core.decide import failover_blockers, phase_durations, placement
from hamail.core.decide.phase_durations import UsualDuration
from hamail.core.explain import group_status
from hamail.core.forecast import hypotheses, node_model
from hamail.core.forecast.hypotheses import Hypothesis, HypothesisKind
from hamail.core.forecast.sandbox import Sandbox
from hamail.core.model.base import GroupName, NodeName
from hamail.core.model.plan import (
    PLAN_SCHEMA,
    FailureRisk,
    GroupForecast,
    PhaseTime,
    Plan,
    PlanStep,
    ServiceImpact,
    Situation,
)
from hamail.core.model.reason import Reason, reason
from hamail.core.model.state import Event, Phase, Trigger
from hamail.core.orders import scheduled_moves
from hamail.core.state import placement_vetoes
from hamail.core.state.changes.failure_records import retry_pause_ms
from hamail.core.state.group_transitions import GroupEvent, Transition, transition_by_name
from hamail.core.state.proof_of_stop import RUNNING_PHASES
from hamail.core.wording import render_reason, with_sentences

# The causes of a move, such as a failed service, that interrupt clients even before the move begins.
OUTAGE_FIRST_TRIGGERS = (Trigger.SERVICE_FAILED, Trigger.GATEWAY_LOST)
# The names of the phases of a move. FAILING is put before a phase that fails, as in "failing stop".
FAILING = "failing"
DETECT, FENCE, WAIT, STOP, GRANT, START = "detect", "fence", "wait", "stop", "grant", "start"


def phase_times(s: Sandbox, group: GroupName, events: list[Event]) -> tuple[PhaseTime, ...]:
    """Return the phases of the simulated move in order, each with its usual duration and its time limit."""
    phases: list[PhaseTime] = []
    for event in events:
        if event.decision is not None and (transition := transition_by_name(event.decision.rule)):
            _add_phases(s, group, phases, transition, event)
    return tuple(phases)


def _add_phases(
    sandbox: Sandbox, group: GroupName, phases: list[PhaseTime], transition: Transition, event: Event
) -> None:
    """Add to `phases` the phases that begin with this change of the group's state. The last one may be corrected."""
    state, node = sandbox.situation.state, event.node
    assert event.decision is not None
    match transition.event:
        case GroupEvent.ORDERED_AWAY | GroupEvent.FAILED:
            phases.append(
                _phase_time(
                    STOP,
                    node,
                    phase_durations.usual_stop_time(state, group),
                    phase_durations.stop_limit_ms(state, group),
                )
            )
        case GroupEvent.MUST_FENCE | GroupEvent.MUST_WAIT | GroupEvent.MUST_ASK:
            if event.decision.trigger == Trigger.NODE_LOST:
                phases.append(
                    _phase_time(
                        DETECT,
                        node,
                        phase_durations.usual_detect_time(state, group),
                        phase_durations.detect_limit_ms(sandbox.timings),
                    )
                )
            elif phases and phases[-1].phase == STOP:
                phases[-1] = _phase_time(f"{FAILING} {STOP}", node, UsualDuration(), phases[-1].limit_ms)
            if transition.event is GroupEvent.MUST_FENCE:
                phases.append(
                    _phase_time(
                        FENCE,
                        node,
                        phase_durations.usual_fence_time(state, group),
                        phase_durations.fence_limit_ms(state.spec, node),
                    )
                )
            elif transition.event is GroupEvent.MUST_WAIT:
                phases.append(_wait_phase(sandbox, group, node))
        case GroupEvent.GRANTED:
            if transition.phase is Phase.FENCING and phases and phases[-1].phase == FENCE:
                # The lease expired before the fence succeeded, so show a wait for the lease instead of the fence phase.
                phases[-1] = _wait_phase(sandbox, group, phases[-1].node)
            phases.append(
                _phase_time(GRANT, node, phase_durations.usual_grant_time(state, group), sandbox.timings.propose_ms)
            )
            phases.append(_start_phase(sandbox, group, node))
        case GroupEvent.START_FAILED if phases and phases[-1].phase == START:
            limits = (phase_durations.start_limit_ms(state, group), phase_durations.stop_limit_ms(state, group))
            phases[-1] = _phase_time(f"{FAILING} {START}", node, UsualDuration(), total_ms(limits))
        case _:
            pass


def _start_phase(sandbox: Sandbox, group: GroupName, node: NodeName) -> PhaseTime:
    took, limit_ms = (
        phase_durations.usual_start_time(sandbox.situation.state, group),
        phase_durations.start_limit_ms(sandbox.situation.state, group),
    )
    parts = phase_durations.start_breakdown_ms(sandbox.situation.state, group)
    return PhaseTime(phase=START, node=node, usual_ms=took.ms, seen=took.seen, limit_ms=limit_ms, parts=parts)


def _wait_phase(sandbox: Sandbox, group: GroupName, node: NodeName) -> PhaseTime:
    state = sandbox.situation.state
    return _phase_time(
        WAIT,
        node,
        phase_durations.usual_wait_time(state, group),
        phase_durations.wait_limit_ms(state, group, sandbox.timings),
    )


def _phase_time(name: str, node: NodeName, took: UsualDuration, limit_ms: int | None) -> PhaseTime:
    return PhaseTime(phase=name, node=node, usual_ms=took.ms, seen=took.seen, limit_ms=limit_ms)


def total_ms(each_ms: tuple[int | None, ...]) -> int | None:
    """Return the sum, or None if a value is unknown or there are no values."""
    known = [ms for ms in each_ms if ms is not None]
    return sum(known) if known and len(known) == len(each_ms) else None


def describe_time_origin(found: tuple[PhaseTime, ...], trigger: str) -> str:
    """Describe the moment from which the times of a predicted move are counted, such as "the command"."""
    if not found:
        return ""
    if found[0].phase == DETECT:
        return f"the last heartbeat from {found[0].node}"
    if found[0].phase not in (STOP, f"{FAILING} {STOP}"):
        return "now"
    return "the decision to move it" if trigger in OUTAGE_FIRST_TRIGGERS else "the command"


# The number of failures that a risk assessment simulates in full. Each further group gets only one resource failure.
RISKS_MAX = 64


def make_plan(situation: Situation, supposed: Iterable[Hypothesis] = (), *, ends: bool = True) -> Plan:
    """Run the scenario without changing the cluster. With `ends`, time-limited settings expire during the run."""
    sandbox = Sandbox(situation, supposed, ends=ends)
    node_model.run_scenario(sandbox)
    events: dict[GroupName, list[Event]] = {}
    for _, event in sandbox.timeline:
        events.setdefault(event.group, []).append(event)
    groups = tuple(_group_forecast(sandbox, name, events.get(name, [])) for name in sorted(sandbox.state.spec.groups))
    return Plan(
        schema=PLAN_SCHEMA,
        node=situation.node,
        at_ms=situation.at_ms,
        supposed=tuple(str(hypothesis) for hypothesis in sandbox.hypotheses),
        steps=tuple(
            PlanStep(at_ms=at, event=with_sentences(step_event), assumed=at >= sandbox.assumed_from_ms)
            for at, step_event in sandbox.timeline
        ),
        groups=groups,
        at_rest=sandbox.at_rest,
        continues=not any(map(_is_outage, groups)),
    )


def _is_outage(group_forecast: GroupForecast) -> bool:
    """True if the group is down and no administrator has stopped it."""
    return group_forecast.service is ServiceImpact.DOWN and not group_forecast.stopped


def _group_forecast(sandbox: Sandbox, name: GroupName, events: list[Event]) -> GroupForecast:
    group_state, gaps = sandbox.state.group(name), sandbox.outage_times_ms[name]
    ended = len(gaps) % 2 == 0
    moved = {past_move.id: past_move for past_move in sandbox.situation.state.moves if past_move.group == name}
    move = next(
        (
            past_move
            for past_move in reversed(sandbox.state.moves)
            if past_move.group == name and moved.get(past_move.id) != past_move
        ),
        None,
    )
    served = sandbox.served[name]
    before = sandbox.situation.state.group(name)
    phases = phase_times(sandbox, name, events)
    usual_ms = total_ms(tuple(phase.usual_ms for phase in phases))
    outage_ms = sum(end - begin for begin, end in zip(gaps[::2], gaps[1::2], strict=True)) if ended else None
    trigger = str(move.trigger) if move else ""
    if outage_ms and usual_ms is not None and trigger not in OUTAGE_FIRST_TRIGGERS:
        outage_ms = usual_ms
    nodes, then = _node_outcomes(sandbox, name, served), None if ended else _recovery_hint(sandbox, name)
    back = scheduled_moves.failback_outlook(sandbox.state, name) if name in sandbox.state.spec.placement else None
    return GroupForecast(
        group=name,
        before=before.owner if before.phase is Phase.ACTIVE else None,
        after=served,
        service=ServiceImpact.DOWN if not ended else ServiceImpact.INTERRUPTED if gaps else ServiceImpact.UNINTERRUPTED,
        outage_ms=outage_ms,
        assumed=bool(gaps) and gaps[-1] >= sandbox.assumed_from_ms,
        phases=phases,
        usual_ms=usual_ms,
        limit_ms=total_ms(tuple(phase.limit_ms for phase in phases)),
        counted_from=describe_time_origin(phases, trigger),
        phase=group_state.phase,
        trigger=trigger,
        result=move.result if move else "",
        evidence=move.evidence if move else None,
        nodes={node: render_reason(why) for node, why in nodes.items()},
        node_causes=nodes,
        then=render_reason(then),
        then_cause=then,
        failback=render_reason(back),
        failback_cause=back,
        stopped=group_state.stopped is not None,
        estimated_from=sandbox.estimates[name].seen,
    )


def _node_outcomes(sandbox: Sandbox, name: GroupName, served: NodeName | None) -> dict[NodeName, Reason]:
    group_state, outcomes = sandbox.state.group(name), {}
    for rating in placement.candidates(sandbox.state, sandbox.facts(), name):
        if rating.node == served:
            outcomes[rating.node] = reason("plan.runs")
        elif rating.node in sandbox.off:
            outcomes[rating.node] = reason("plan.off")
        elif sandbox.coordinator is None:
            outcomes[rating.node] = reason("plan.isolated")
        elif rating.node == group_state.owner and group_state.phase not in RUNNING_PHASES:
            outcomes[rating.node] = reason("plan.may_hold", phase=str(group_state.phase))
        elif rating.node == group_state.owner:
            outcomes[rating.node] = reason("plan.not_serving")
        elif rating.eligible and placement_vetoes.maintenance_reason(sandbox.state, name):
            outcomes[rating.node] = reason("plan.able_after_maintenance")
        elif rating.can_take_over:
            outcomes[rating.node] = reason("plan.able")
        elif why := placement.start_test_error(sandbox.facts(), name, rating.node):
            outcomes[rating.node] = reason("plan.test_failed", why=why)
        else:
            outcomes[rating.node] = reason("plan.refused", why=rating.cause)
    return outcomes


def _recovery_hint(sandbox: Sandbox, name: GroupName) -> Reason:
    """Describe what would bring a group that is down back into service."""
    group_state = sandbox.state.group(name)
    if group_state.owner is None and (by_order := placement_vetoes.stop_veto(name, group_state)):
        return by_order
    if group_state.phase is Phase.ACTIVE and sandbox.can_serve(group_state.owner) and sandbox.is_still_unserved(name):
        return reason("plan.still_unserved")
    if sandbox.state.maintenance.on:
        return reason("plan.cluster_maintenance")
    if why := placement_vetoes.maintenance_reason(sandbox.state, name):
        return reason("plan.maintenance", why=why)
    if sandbox.coordinator is None:
        return reason("plan.no_majority")
    if blocker := failover_blockers.why_no_failover(sandbox.state, sandbox.facts(), name):
        return reason("plan.owner_alone", owner=group_state.owner, why=blocker)
    if group_state.phase is Phase.FENCING:
        return reason("plan.fence_failing", owner=group_state.owner)
    if group_state.phase is Phase.BLOCKED:
        return reason("plan.blocked", owner=group_state.owner)
    if group_state.phase is Phase.IDLE and group_state.failed_on:
        seconds = retry_pause_ms(group_state.retries) // 1000
        return reason("plan.retry", seconds=seconds, group=name)
    if group_state.phase is Phase.IDLE:
        return reason("plan.no_node")
    if (
        group_state.owner is not None
        and group_state.owner not in sandbox.off
        and sandbox.lacks_disk(name, group_state.owner)
    ):
        return reason("plan.no_disk", owner=group_state.owner)
    if group_state.phase is Phase.ACTIVE and group_state.owner not in sandbox.off:
        return reason("plan.restarting")
    return reason("plan.bring_owner_back", owner=group_state.owner)


def single_failures(situation: Situation) -> tuple[Hypothesis, ...]:
    """Return the failures to simulate one at a time: each node, network link, fence device and critical resource."""
    spec = situation.state.spec
    names = sorted(spec.nodes)
    failures = [Hypothesis(suppose=HypothesisKind.NODE_DOWN, node=node) for node in names]
    failures += [Hypothesis(suppose=HypothesisKind.NODE_CUT_OFF, node=node) for node in names]
    failures += [
        Hypothesis(suppose=HypothesisKind.LINK_DOWN, node=first, other=second)
        for index, first in enumerate(names)
        for second in names[index + 1 :]
    ]
    failures += [Hypothesis(suppose=HypothesisKind.FENCE_FAILS, device=device) for device in sorted(spec.fencing)]
    for group, group_spec in sorted(spec.groups.items()):
        tried = [resource.name for resource in group_spec.resources if resource.critical][
            : max(1, RISKS_MAX - len(failures))
        ]
        failures += [Hypothesis(suppose=HypothesisKind.RESOURCE_FAILED, group=group, resource=name) for name in tried]
    return tuple(failures)


def assess_risks(situation: Situation) -> tuple[FailureRisk, ...]:
    """Simulate each single failure and return the risks. Failures that leave a group down are listed first. Failures of
    nodes that are already lost are skipped.

    Maintenance, bans and similar settings stay in force, because a failure does not wait for them to end. If a resource
    failed on a node recently, it is assumed to fail there again.
    """
    lost = {node for node, heard in situation.heard.items() if heard.suspected}
    plans, repeat_failures = _PlanCache(situation), _likely_repeat_failures(situation)
    risks = [
        _assess_risk(plans, hypothesis, repeat_failures)
        for hypothesis in single_failures(situation)
        if not {hypothesis.node, hypothesis.other} & lost
    ]
    return tuple(sorted(risks, key=lambda risk: (risk.continues, -(risk.outage_ms or 0))))


class _PlanCache:
    """Caches the forecasts for one state of the cluster, so that each scenario is simulated only once."""

    def __init__(self, situation: Situation) -> None:
        self.situation = situation
        self._plans: dict[tuple[Hypothesis, ...], Plan] = {}
        groups = sorted(situation.state.groups.items())
        # Maps each node that is being fenced to one of its groups. One group is enough to simulate the fence.
        self._fencing = {group_state.owner: name for name, group_state in groups if group_state.phase is Phase.FENCING}

    def plan(self, *supposed: Hypothesis) -> Plan:
        if supposed not in self._plans:
            self._plans[supposed] = make_plan(self.situation, supposed, ends=False)
        return self._plans[supposed]

    def plan_for_failure(self, hypothesis: Hypothesis, *further: Hypothesis) -> Plan:
        """Return the forecast for the failure `hypothesis`.

        To save time, a resource failure is simulated with only the resource's own group, plus one group of each node
        that is being fenced.
        """
        state = self.situation.state
        if not hypothesis.group or len(state.spec.groups) == 1 or state.spec.placement:
            return self.plan(hypothesis, *further)
        names = {hypothesis.group, *self._fencing.values()}
        spec = replace(state.spec, groups={name: state.spec.groups[name] for name in names})
        part = replace(state, spec=spec, groups={name: state.group(name) for name in names})
        own = make_plan(replace(self.situation, state=part), (hypothesis, *further), ends=False)
        forecast = next(group_forecast for group_forecast in own.groups if group_forecast.group == hypothesis.group)
        groups = [
            forecast if group_forecast.group == hypothesis.group else group_forecast
            for group_forecast in self.plan(*further).groups
        ]
        return replace(own, groups=tuple(groups), continues=not any(map(_is_outage, groups)))


def _assess_risk(plans: _PlanCache, hypothesis: Hypothesis, repeat_failures: dict[Hypothesis, int]) -> FailureRisk:
    if hypothesis.suppose is HypothesisKind.FENCE_FAILS:
        return _assess_broken_fence_device(plans, hypothesis)
    result = plans.plan_for_failure(hypothesis)
    why = tuple(_why_down(group_forecast) for group_forecast in result.groups if _is_outage(group_forecast))
    if result.continues and repeat_failures:
        result = plans.plan_for_failure(hypothesis, *repeat_failures)
        down = [group_forecast.group for group_forecast in result.groups if _is_outage(group_forecast)]
        why = tuple(
            _why_fails_again(repeat, ago_ms) for repeat, ago_ms in repeat_failures.items() if repeat.group in down
        )
    outages = [group_forecast.outage_ms for group_forecast in result.groups if not group_forecast.stopped]
    return FailureRisk(
        failure=hypotheses.describe(hypothesis),
        kind=str(hypothesis.suppose),
        node=hypothesis.node,
        supposed=result.supposed,
        continues=result.continues,
        outage_ms=None if None in outages else max(filter(None, outages), default=0),
        assumed=any(group_forecast.assumed for group_forecast in result.groups),
        why="; ".join(map(render_reason, why)),
        causes=why,
    )


def _likely_repeat_failures(situation: Situation) -> dict[Hypothesis, int]:
    """Return the recent, unresolved failures on nodes other than the owner, each with its age in milliseconds."""
    state, ages_ms = situation.state, {}
    for name, spec in sorted(state.spec.groups.items()):
        critical, owner = {resource.name for resource in spec.resources if resource.critical}, state.group(name).owner
        for failure in group_status.unresolved_failures(state, name, situation.at_ms) if owner else ():
            if failure.node != owner and failure.resource in critical:
                hypothesis = Hypothesis(
                    suppose=HypothesisKind.RESOURCE_FAILED, group=name, resource=failure.resource, node=failure.node
                )
                ages_ms[hypothesis] = max(0, situation.at_ms - failure.at_ms)
    return ages_ms


def _why_fails_again(repeat: Hypothesis, ago_ms: int) -> Reason:
    return reason("plan.fails_again", group=repeat.group, resource=repeat.resource, node=repeat.node, ago_ms=ago_ms)


def _why_down(group_forecast: GroupForecast) -> Reason:
    nodes = tuple(
        reason("list.item", name=name, why=why.values["why"] if why.code == "plan.refused" else why)
        for name, why in group_forecast.node_causes.items()
    )
    phase = "" if group_forecast.phase is Phase.ACTIVE else str(group_forecast.phase)
    return reason("plan.down", group=group_forecast.group, phase=phase, nodes=nodes, then=group_forecast.then_cause)


def _assess_broken_fence_device(plans: _PlanCache, hypothesis: Hypothesis) -> FailureRisk:
    """Assess the risk from a broken fence device, which causes an outage only if an active node is then lost too."""
    spec, weak = plans.situation.state.spec, []
    for owner in sorted(
        {group_state.owner for group_state in plans.situation.state.groups.values() if group_state.owner is not None}
    ):
        loss = Hypothesis(suppose=HypothesisKind.NODE_DOWN, node=owner)
        helped = owner in spec.fencing[hypothesis.device].targets and plans.plan(loss).continues
        if helped and not plans.plan(hypothesis, loss).continues:
            others = [
                device.name
                for device in spec.paired_devices(spec.fencing[hypothesis.device], owner)
                if device.name != hypothesis.device
            ]
            why = reason("plan.only_device", owner=owner)
            if others:
                why = reason("plan.one_supply", others=tuple(others), owner=owner)
            weak.append(reason("plan.device_needed", owner=owner, why=why))
    return FailureRisk(
        failure=hypotheses.describe(hypothesis),
        kind=str(hypothesis.suppose),
        node=hypothesis.node,
        supposed=(str(hypothesis),),
        continues=True,
        outage_ms=0,
        assumed=False,
        why="; ".join(map(render_reason, weak)),
        causes=tuple(weak),
    )

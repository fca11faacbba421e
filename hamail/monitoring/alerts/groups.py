"""Builds the alerts about a group that is down, moving or stopped, or that does not run as configured.

Each alert has a cause (`why`), what hamail will do (`plan`), and advice (`step`). The active node is the group's
`owner`. A group is `left_alone` if its node has failed, but hamail does not fence it, for example because no other
node could take over.
"""

from collections.abc import Iterator

from hamail.core.model import manual_takeover
from hamail.core.model.alerts import Alert
from hamail.core.model.base import MINUTE_MS
from hamail.core.model.reason import Reason, as_reason, reason_code
from hamail.core.model.state import Phase, Trigger
from hamail.core.model.status import GroupView, Status
from hamail.core.wording import render_reason, render_remedy, render_statement
from hamail.core.wording.render import quote
from hamail.monitoring.alerts import missing_spares
from hamail.monitoring.alerts.copies import outdated_replica_alert
from hamail.monitoring.alerts.kinds import make_alert
from hamail.monitoring.alerts.maintenance import MAINTENANCE_PLAN, maintenance_reason, step_to_end_for
from hamail.monitoring.alerts.nodes import confirm_off_step, describe_fence_failure
from hamail.monitoring.alerts.resources import resource_alerts

NOT_ACTIVE = "group-not-active"
# For each phase in which a group is down: why, and what hamail does.
DOWN_TEXTS = {
    Phase.IDLE: ("no node runs {group}", "hamail starts {group} as soon as a node can run it"),
    Phase.STARTING: ("{group} is still starting on {owner}", "hamail tries another node if that start fails"),
    Phase.STOPPING: ("{group} is stopping on {owner}", "hamail starts {group} again once the stop is verified"),
    Phase.FENCING: ("{owner} may still hold {group}", "hamail fences {owner}, and then starts {group} elsewhere"),
    Phase.WAITING: ("{owner} may still hold {group}", "hamail starts {group} once the lease of {owner} has expired"),
}
SINGLE_SERVER_DOWN_TEXTS = DOWN_TEXTS | {
    Phase.IDLE: ("hamail has not begun to watch {group} yet", "hamail starts what does not run, as soon as it can"),
    Phase.STARTING: ("hamail is still checking and starting the services", "hamail tries again if that fails"),
    Phase.STOPPING: ("hamail has stopped watching {group}", "hamail watches {group} again as soon as it can"),
}
DISK_DOWN = "shared-disk-down"
# The codes of the reasons that mean that the shared disk has failed.
DISK_CAUSES = ("alone.disk_down", "alone.disk_failed_everywhere")


def group_alerts(group: GroupView, status: Status) -> Iterator[Alert]:
    if alert := group_down_alert(group, status):
        yield alert
    policy = group.policy
    if policy is not None and policy.used_up:
        allows_failovers = all(budget.limit for budget in policy.failovers)  # A limit of 0 forbids them on purpose.
        if allows_failovers:
            yield make_alert("failovers-used-up", group.name, policy.used_up, policy.used_up_cause)
    yield from resource_alerts(group, status)
    if alert := stopped_long_alert(group, status):
        yield alert
    change_kind = change_alert_name(group, status)
    if change_kind and group.changes_cause is not None:
        yield _change_alert(change_kind, group, group.changes_cause)


def _change_alert(kind: str, group: GroupView, pending: Reason) -> Alert:
    """Return the alert for a configuration change that has failed, or has not taken effect for a day."""
    names = pending.values.get("resources")
    resources = " and ".join(map(str, names)) if isinstance(names, tuple) else group.name
    problem = pending.values.get("problem")
    why = f"the changes to {resources} have been pending for over a day"
    if kind == "change-failed" and isinstance(problem, Reason | str):
        why = f"the change to {resources} failed with {quote(render_reason(problem))}"
    has_default_remedy = reason_code(pending.remedy) == "remedy.activate"
    return make_alert(kind, group.name, why, pending, step="" if has_default_remedy else render_remedy(pending))


def group_down_alert(group: GroupView, status: Status) -> Alert | None:
    """Return an alert that explains why the group is down or probably down, or None if no such alert applies."""
    name = group.name
    owner = group.owner or "nobody"
    if manual_takeover.node_in_takeover(status, name):
        return None  # An administrator has taken the group over by hand. A separate alert reports that.
    if group.phase is Phase.BLOCKED:
        because = group.cause.values.get("because") if group.cause else None
        details = f" ({render_reason(because)})" if isinstance(because, Reason) else ""
        step = confirm_off_step(owner, status)
        return make_alert("group-blocked", name, f"nothing proves that {owner} is off{details}", step=step)
    # The group is in a state that an administrator has asked for, such as stopped.
    if requested_state_text(group, status):
        return None
    has_disk_failed = reason_code(group.left_alone_cause) in DISK_CAUSES
    unverified_stop = None if has_disk_failed else _unverified_stop_alert(group, status)
    if unverified_stop:
        return unverified_stop
    if is_down_in_maintenance(group, status):
        return _down_in_maintenance_alert(group, status)
    obstacle = group.left_alone_cause
    if obstacle is not None and obstacle.remedy is not None:
        return _obstacle_alert(group, obstacle)
    if stale := outdated_replica_alert(group, status):
        return stale
    if group.left_alone:
        return _no_successor_alert(group, status)
    if failed_fence := _failed_fence_alert(group, status):
        return failed_fence
    if group.phase is not Phase.ACTIVE:
        return _retry_alert(group) if group.retry else _not_active_alert(group, status)
    if group.denied:  # The log shows the group as active, but its node reports that it does not run it.
        return make_alert("group-gone", name, f"{owner} no longer runs {name}, and cannot record the stop yet")
    return None


def _obstacle_alert(group: GroupView, obstacle: Reason) -> Alert:
    """Return the alert for a group that no node can start, because of its shared disk.

    Either the disk fails, or a node may still have it mounted.
    """
    match obstacle:
        case Reason("alone.disk_down", {"disks": tuple(disks), "nodes": tuple(nodes), "detail": str(detail)}):
            where = " and ".join(map(str, nodes))
            why = f"the shared disk {' and '.join(map(str, disks))} fails on {where} with {quote(detail)}"
            return make_alert(DISK_DOWN, group.name, why, obstacle)
        case Reason(code) if code in DISK_CAUSES:
            step = f"check the storage array; to allow another failover, run hamailctl clear {group.name}"
            return make_alert(DISK_DOWN, group.name, render_statement(obstacle), obstacle, step=step)
    plan = f"hamail starts {group.name} once that is ruled out"
    return make_alert(
        NOT_ACTIVE, group.name, render_statement(obstacle), obstacle, plan=plan, step=render_remedy(obstacle)
    )


def _no_successor_alert(group: GroupView, status: Status) -> Alert:
    """Return the alert for a lost or stuck active node that is not fenced, because no other could take over."""
    name = group.name
    owner = group.owner
    lost = f"{owner} is not responding"
    plan = f"hamail fences {owner} only when another node can take over"
    match group.left_alone_cause:
        case Reason("alone.stop_unproven", {"why": Reason() | str() as problem}):
            error = f" ({quote(render_reason(problem))})" if problem else ""
            lost = f"{owner} cannot prove that it has stopped {name}{error}"
    match group.left_alone_cause:
        case Reason(values={"others": Reason(values={"tried_after_ms": int(after_ms)})}) if after_ms:
            plan = f"hamail tries a failover anyway after {after_ms // 1000} s"
    restrictions = missing_spares.takeover_restrictions(group, status)
    steps = [
        f"run {restriction.step}" if restriction.step.startswith("hamailctl") else restriction.step
        for restriction in restrictions
    ]
    if doubted := [spare.node for spare in group.candidates if spare.doubt and spare.node != owner]:
        steps.append(f"repair {doubted[0]}; to try a failover anyway, run hamailctl failover {name} --force")
    return make_alert(
        NOT_ACTIVE,
        name,
        f"{lost}, and {missing_spares.why_no_spare(group, status)}",
        group.left_alone_cause,
        impact=f"{name} is probably down",
        plan=plan,
        step=f"bring {owner} back, or {next(iter(steps), f'run hamailctl why {name}')}",
    )


def _retry_alert(group: GroupView) -> Alert:
    """Return the alert for a group that has failed to start, whether hamail tries again or has given up.

    The two next steps differ, so that another notification is sent when hamail gives up.
    """
    name = group.name
    in_s = group.retry_cause.values.get("in_s") if group.retry_cause else None
    plan = "hamail tries again shortly" if in_s is None else f"hamail tries again in {in_s} s"
    step = f"fix that; to try again at once, run hamailctl clear {name}"
    if in_s is None and group.retry_cause:
        plan = "hamail has stopped trying"
        step = f"fix that, then run hamailctl clear {name}"
    nodes: dict[tuple[str, str], list[str]] = {}
    for failure in group.failures:
        nodes.setdefault((failure.unit or failure.resource, failure.error), []).append(failure.node)
    failures = []
    for (service, error), names in nodes.items():
        failures.append(f"{service} failed on {' and '.join(names)}" + (f" with {quote(error)}" if error else ""))
    why = "; ".join(failures) or f"{name} could not be started{'' if group.is_single else ' anywhere'}"
    return make_alert(
        NOT_ACTIVE, name, why, group.retry_cause, impact=_impact_if_not_active(group), plan=plan, step=step
    )


def _impact_if_not_active(group: GroupView) -> str:
    """Return "" for the usual impact. A single server's services may run although its group is not active."""
    return f"{group.name} is not watched, and may be down" if group.is_single else ""


def _not_active_alert(group: GroupView, status: Status) -> Alert:
    name = group.name
    if not is_planned_move(group, status):
        texts = SINGLE_SERVER_DOWN_TEXTS if group.is_single else DOWN_TEXTS
        why, plan = (text.format(group=name, owner=group.owner) for text in texts[group.phase])
        return make_alert(NOT_ACTIVE, name, why, group.cause, impact=_impact_if_not_active(group), plan=plan)
    target = group.owner if group.phase is Phase.STARTING else group.target
    why = "an automatic move is due" if group.actor in ("", "hamail") else f"{group.actor} has requested the move"
    if group.trigger == Trigger.LEFT:
        why = "its node is shutting down"
    impact = f"{name} is moving" + (f" to {target}" if target else "")
    plan = "hamail completes the move, which normally takes seconds"
    return make_alert(NOT_ACTIVE, name, why, group.cause, impact=impact, plan=plan)


def _unverified_stop_alert(group: GroupView, status: Status) -> Alert | None:
    """Return an alert if an administrator has stopped the group, but it may still be running."""
    if group.stopped is None or group.owner is None:
        return None
    name = group.name
    owner = group.owner
    step = confirm_off_step(owner, status)
    if status.is_alive(owner):
        step = f"fix that on {owner}, then run hamailctl clear {name}"
    return make_alert(
        NOT_ACTIVE,
        name,
        f"{owner} has not verified the stop; the last record is {quote(group.sentence)}",
        group.cause,
        impact=f"{name} is to be stopped, but may still be running",
        plan=f"hamail waits for proof that {name} has stopped",
        step=step,
    )


def _failed_fence_alert(group: GroupView, status: Status) -> Alert | None:
    owner = next((node for node in status.nodes if node.name == group.owner), None)
    if group.phase is not Phase.FENCING or owner is None or not owner.fence_failure:
        return None
    return make_alert(
        NOT_ACTIVE,
        group.name,
        f"{owner.name} could not be fenced, because {describe_fence_failure(owner)}",
        group.cause,
        owner.fence_failure_cause,
        plan=f"hamail keeps trying, and starts {group.name} elsewhere once {owner.name} is off",
        step=confirm_off_step(owner.name, status),
    )


def is_down_in_maintenance(group: GroupView, status: Status) -> bool:
    """True if the group is down or has lost its node, and maintenance mode prevents its recovery."""
    lost = any(node.name == group.owner and node.suspected and not node.alive for node in status.nodes)
    return bool(maintenance_reason(group)) and (group.phase is not Phase.ACTIVE or lost)


def _down_in_maintenance_alert(group: GroupView, status: Status) -> Alert:
    name = group.name
    impact = ""
    why = DOWN_TEXTS.get(group.phase, DOWN_TEXTS[Phase.IDLE])[0].format(group=name, owner=group.owner)
    command = step_to_end_for(group, status)
    if keep := manual_takeover.node_kept_by_dissolve(status):
        impact = f"{name} is no longer watched"
        why = f"{keep} has left the cluster to run {name} alone"
        command = manual_takeover.dissolve_command(keep)
    elif group.phase is Phase.ACTIVE:
        impact = f"{name} is probably down"
        why = f"{group.owner} is not responding"
    cause = as_reason(maintenance_reason(group))
    return make_alert(NOT_ACTIVE, name, why, cause, impact=impact, plan=MAINTENANCE_PLAN, step=command)


def without_shared_disk_side_effects(alerts: list[Alert], status: Status) -> list[Alert]:
    """Drop the alerts that are mere consequences of a shared disk that has failed on every node."""
    disk_alert_subjects = {alert.subject for alert in alerts if alert.name == DISK_DOWN}
    groups = [group for group in status.groups if group.name in disk_alert_subjects]
    names = {group.name for group in groups}
    nodes = {node for group in groups for node in (*group.nodes, group.owner)}

    def is_side_effect(alert: Alert) -> bool:
        if alert.name in ("node-overloaded", "node-not-ready"):
            stuck = any(reason_code(cause) == "unready.stop_failed" for cause in alert.causes)
            return alert.subject.partition("/")[0] in nodes and (stuck or alert.name == "node-overloaded")
        return alert.name != DISK_DOWN and alert.subject.partition("/")[0] in names

    return [alert for alert in alerts if not is_side_effect(alert)]


PLANNED_TRIGGERS = (Trigger.SWITCHOVER, Trigger.STANDBY, Trigger.BAN, Trigger.LEFT, Trigger.FAILBACK)
# If a stop or start that an administrator requested takes longer than this, it counts as an outage.
PLANNED_STEP_MS = MINUTE_MS
STOPPED_LONG_MS = 3_600_000
# A configuration change raises an alert once it has been pending for a day. A shorter wait may be deliberate.
CHANGE_LONG_MS = 86_400_000


def requested_state_text(group: GroupView, status: Status) -> str:
    """Return the headline for a group that is down only because of a `stop` or `start` command, or else ""."""
    name = group.name
    term = group.stopped
    if term is None:
        return f"{name} is starting, as {group.actor} requested" if _is_requested_start(group, status) else ""
    if group.phase is Phase.STOPPING and not group.left_alone:
        return f"{name} is being stopped on {group.owner}{missing_spares.describe_duration_and_author(term, status)}"
    return (
        f"{name} is STOPPED{missing_spares.describe_duration_and_author(term, status)}"
        if group.phase is Phase.IDLE
        else ""
    )


def stopped_long_alert(group: GroupView, status: Status) -> Alert | None:
    """Return an alert if the group has been stopped for so long that it seems forgotten."""
    term = group.stopped
    if term is None or group.phase is not Phase.IDLE or status.at_ms - term.since_ms < STOPPED_LONG_MS:
        return None
    terms = missing_spares.describe_duration_and_author(term, status)
    return make_alert("group-stopped-long", group.name, f"the stop has lasted{terms}, and may have been forgotten")


def _is_requested_start(group: GroupView, status: Status) -> bool:
    if group.trigger != Trigger.START or not _is_recent_without_failures(group, status):
        return False
    has_possible_node = any(
        candidate.eligible or reason_code(candidate.cause) == "veto.unverified" for candidate in group.candidates
    )
    return group.phase is Phase.STARTING or (group.phase is Phase.IDLE and has_possible_node)


def is_planned_move(group: GroupView, status: Status) -> bool:
    """True if the group is moving to another node on purpose, and nothing has gone wrong so far."""
    if (
        group.trigger not in PLANNED_TRIGGERS
        or group.is_single
        or maintenance_reason(group)
        or not _is_recent_without_failures(group, status)
    ):
        return False
    has_possible_target = any(
        candidate.can_take_over and candidate.node != group.owner for candidate in group.candidates
    )
    return group.phase is Phase.STARTING or (group.phase in (Phase.STOPPING, Phase.IDLE) and has_possible_target)


def _is_recent_without_failures(group: GroupView, status: Status) -> bool:
    """True if the group's current phase began at most PLANNED_STEP_MS ago, and nothing has gone wrong so far."""
    failed = any(failure.at_ms >= status.at_ms - PLANNED_STEP_MS and not failure.restarts for failure in group.failures)
    return status.at_ms - group.since_ms <= PLANNED_STEP_MS and not group.left_alone and not failed


def change_alert_name(group: GroupView, status: Status) -> str:
    """Return the alert name for the group's failed or overdue configuration change, or "" if there is none."""
    values = group.changes_cause.values if group.changes_cause is not None else {}
    if values.get("problem"):
        return "change-failed"
    since_ms = values.get("since_ms")
    return "change-pending-long" if isinstance(since_ms, int) and status.at_ms - since_ms >= CHANGE_LONG_MS else ""

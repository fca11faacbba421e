"""The alerts about a group that is down, or that runs with a failed or degraded resource."""

from collections.abc import Iterator

from msgspec.structs import replace

from hamail.core.model import manual_takeover
from hamail.core.model.alerts import KINDS, Alert, make_alert, with_next_step
from hamail.core.model.base import MINUTE_MS
from hamail.core.model.reason import Reason, Text, as_reason, reason_code
from hamail.core.model.resource_reports import (
    CAUSE_ADDRESS_CONFLICT,
    CAUSE_MAIL_OUTSIDE,
    CAUSE_NAME_ELSEWHERE,
    CAUSE_NAME_MOVING,
    CAUSE_NAME_SERVER,
    CAUSE_STORAGE_CLAIM,
    CAUSE_STORAGE_RESTORED,
    without_resource_name,
)
from hamail.core.model.state import Phase, Severity, Trigger
from hamail.core.model.status import GroupView, Status
from hamail.core.wording import render_reason, render_remedy, render_statement
from hamail.monitoring.alerts import clients, missing_spares
from hamail.monitoring.alerts.copies import outdated_replica_alert

DOWN_TEXTS = {
    Phase.IDLE: "no node runs it",
    Phase.STARTING: "it is starting on {owner}",
    Phase.STOPPING: "it is stopping on {owner}",
    Phase.FENCING: "{owner} may still hold it and is being fenced",
    Phase.WAITING: "{owner} may still hold it until its lease has expired",
}
DISK_DOWN = "shared-disk-down"
DISK_CAUSES = ("alone.disk_down", "alone.disk_failed_everywhere")


def group_alerts(group: GroupView, status: Status) -> Iterator[Alert]:
    if found := group_down_alert(group, status):
        yield found
    policy = group.policy
    if policy is not None and policy.used_up and all(b.limit for b in policy.failovers):
        text = f"{policy.used_up}: a failed service does not move it"
        yield make_alert("failovers-used-up", group.name, text, policy.used_up_cause)
    yield from _resource_alerts(group, status)
    if is_stopped_too_long(group, status):
        yield make_alert("group-stopped-long", group.name, requested_state_text(group, status))
    if kind := change_alert_name(group, status):
        found = make_alert(kind, group.name, render_statement(group.changes_cause), group.changes_cause)
        yield with_next_step(found, render_remedy(group.changes_cause) or found.next_step)


def group_down_alert(group: GroupView, status: Status) -> Alert | None:
    """Return an alert that explains why the group is down or probably down, or None if no such alert applies."""
    name = group.name
    owner = group.owner or "nobody"
    if any(node.alive and name in manual_takeover.groups_taken_over(node.cause) for node in status.nodes):
        return None  # An administrator has taken the group over by hand. A separate alert reports that.
    if group.phase is Phase.BLOCKED:
        because = group.cause.values.get("because") if group.cause else None
        text = f"{name} is blocked, and probably down: only you can confirm that {owner} is off"
        return make_alert(
            "group-blocked",
            name,
            text + (f" ({render_reason(because)})" if isinstance(because, Reason) else ""),
            node=owner,
        )
    if requested_state_text(group, status):
        return None
    if reason_code(group.left_alone_cause) not in DISK_CAUSES and (unverified := _unverified_stop_alert(group, status)):
        return unverified
    if why := down_in_maintenance_text(group, status):
        keep = manual_takeover.node_kept_by_dissolve(status)
        step = (
            manual_takeover.dissolve_command(keep)
            if keep
            else f"hamailctl maintenance off {_maintenance_off_options(group, status)}"
        )
        return with_next_step(make_alert("group-not-active", name, why, as_reason(_maintenance_reason(group))), step)
    if (held := group.left_alone_cause) is not None and held.remedy is not None:
        kind = DISK_DOWN if held.code in DISK_CAUSES else "group-not-active"
        return with_next_step(
            make_alert(kind, name, f"{name} is down: {render_statement(held)}", held), render_remedy(held)
        )
    if stale := outdated_replica_alert(group, status):
        return stale
    if group.left_alone:
        ways = [order.step for order in missing_spares.takeover_restrictions(group, status)]
        if doubted := [c.node for c in group.candidates if c.doubt]:
            ways += [f"fix that on {doubted[0]}", f"try anyway: hamailctl failover {name} --force"]
        found = make_alert(
            "group-not-active", name, f"{name} is probably down: {group.left_alone}", group.left_alone_cause
        )
        return with_next_step(found, f"bring {owner} back, or: {'; or: '.join(ways or [f'hamailctl why {name}'])}")
    if failure := _fence_failure(group, status):
        text = f"{name} is down: {owner} could not be fenced, and hamail keeps trying ({failure.rstrip('.')})"
        causes = (node.fence_failure_cause for node in status.nodes if node.name == owner)
        found = make_alert("group-not-active", name, text, group.cause, *causes)
        return with_next_step(found, KINDS["fence-failed"].step.format(subject=owner))
    if group.phase is not Phase.ACTIVE:
        return _not_active_alert(group, status)
    if group.denied:
        return make_alert(
            "group-gone", name, f"{name} does not run on {owner} any more, which cannot record the stop yet"
        )
    return None


def _not_active_alert(group: GroupView, status: Status) -> Alert:
    name = group.name
    if group.retry:
        in_s = group.retry_cause.values.get("in_s") if group.retry_cause else None
        text = (
            group.retry if in_s is None else f"{name} is down: it could not be started anywhere; next try in {in_s} s"
        )
        found = make_alert("group-not-active", name, text, group.retry_cause)
        # A prefix for the alert's advice once hamail has given up starting the group. The prefix goes into the advice
        # rather than the alert's text, because only a change of advice triggers a new notification.
        stopped = "hamail has stopped trying: " if in_s is None and group.retry_cause else ""
        return with_next_step(found, f"{stopped}fix what has failed, then: hamailctl clear {name}")
    text = f"{name} is down: {DOWN_TEXTS[group.phase].format(owner=group.owner or 'nobody')}"
    if is_planned_move(group, status):
        where = f" to {target}" if (target := group.owner if group.phase is Phase.STARTING else group.target) else ""
        who = " automatically" if group.actor in ("", "hamail") else f", as {group.actor} requested"
        why = ", because its node is shutting down" if group.trigger == Trigger.LEFT else who
        text = f"{name} is moving{where}{why}"
    return make_alert("group-not-active", name, text, group.cause)


def _unverified_stop_alert(group: GroupView, status: Status) -> Alert | None:
    """Return an alert if an administrator has stopped the group, but it may still be running."""
    if group.stopped is None or group.owner is None:
        return None
    name = group.name
    owner = group.owner
    text = (
        f"{name} is to be stopped{missing_spares.describe_duration_and_author(group.stopped, status)}, "
        "but may still be running: "
        f"{group.sentence}"
    )
    again = f"fix the cause on {owner}, then: hamailctl clear {name}; or " if status.is_alive(owner) else ""
    step = f"{again}make sure that {owner} is off, then: hamailctl fence confirm {owner}"
    return with_next_step(make_alert("group-not-active", name, text.rstrip("."), group.cause), step)


def _fence_failure(group: GroupView, status: Status) -> str:
    """Return why fencing the group's active node last failed, or "" if the group is not waiting for a fence."""
    if group.phase is not Phase.FENCING:
        return ""
    owner = next((node for node in status.nodes if node.name == group.owner), None)
    match owner and owner.fence_failure_cause:
        case Reason("fence.failed", {"devices": tuple(devices), "detail": Reason() | str() as detail}):
            return f"{' and '.join(map(render_reason, devices))}: {render_reason(detail)}"
    return owner.fence_failure if owner is not None else ""


def down_in_maintenance_text(group: GroupView, status: Status) -> str:
    """Describe a group that is down or has lost its node, if maintenance mode prevents recovery. Else return ""."""
    hands_off = _maintenance_reason(group)
    lost = any(node.name == group.owner and node.suspected and not node.alive for node in status.nodes)
    if not hands_off or (group.phase is Phase.ACTIVE and not lost):
        return ""
    if keep := manual_takeover.node_kept_by_dissolve(status):
        return f"{group.name} is no longer watched: {keep} has left the cluster to run it alone"
    what = f"probably down: {group.owner} is not responding" if group.phase is Phase.ACTIVE else "down"
    return f"{group.name} is {what}, and hamail does not act: {render_statement(hands_off)}"


def _maintenance_reason(group: GroupView) -> Text:
    """Return why maintenance mode keeps hamail from acting on the group, or "".

    The result is a Reason, or a plain sentence if the status comes from hamaild 0.1.0.
    """
    return (group.policy.hands_off_cause or group.policy.hands_off) if group.policy is not None else ""


def _maintenance_off_options(group: GroupView, status: Status) -> str:
    """Return the options of `hamailctl maintenance off` that end the maintenance covering this group."""
    in_group = group.policy is not None and group.policy.maintenance is not None
    if status.maintenance.on:
        return ""
    if in_group:
        return f"--group {group.name}"
    return f"--node {group.owner}"


def without_shared_disk_side_effects(found: list[Alert], status: Status) -> list[Alert]:
    """Drop the alerts that are mere consequences of a shared disk that has failed on every node."""
    groups = [group for group in status.groups if any((a.name, a.subject) == (DISK_DOWN, group.name) for a in found)]
    names = {group.name for group in groups}
    nodes = {node for group in groups for node in (*group.nodes, group.owner)}

    def follows(a: Alert) -> bool:
        if a.name in ("node-overloaded", "node-not-ready"):
            stuck = any(reason_code(cause) == "unready.stop_failed" for cause in a.causes)
            return a.subject.partition("/")[0] in nodes and (stuck or a.name == "node-overloaded")
        return a.name != DISK_DOWN and a.subject.partition("/")[0] in names

    return [a for a in found if not follows(a)]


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


def is_stopped_too_long(group: GroupView, status: Status) -> bool:
    """True if the group has been stopped for so long that it seems forgotten. A shorter stop raises no alert."""
    term = group.stopped
    return term is not None and group.phase is Phase.IDLE and status.at_ms - term.since_ms >= STOPPED_LONG_MS


def _is_requested_start(group: GroupView, status: Status) -> bool:
    if group.trigger != Trigger.START or not _is_recent_without_failures(group, status):
        return False
    awaited = any(c.eligible or reason_code(c.cause) == "veto.unverified" for c in group.candidates)
    return group.phase is Phase.STARTING or (group.phase is Phase.IDLE and awaited)


def is_planned_move(group: GroupView, status: Status) -> bool:
    """True if the group is moving to another node on purpose, and nothing has gone wrong so far."""
    if (
        group.trigger not in PLANNED_TRIGGERS
        or _maintenance_reason(group)
        or not _is_recent_without_failures(group, status)
    ):
        return False
    awaited = any(c.can_take_over and c.node != group.owner for c in group.candidates)
    return group.phase is Phase.STARTING or (group.phase in (Phase.STOPPING, Phase.IDLE) and awaited)


def _is_recent_without_failures(group: GroupView, status: Status) -> bool:
    """True if the group's current phase began at most PLANNED_STEP_MS ago, and nothing has gone wrong so far."""
    failed = any(failure.at_ms >= status.at_ms - PLANNED_STEP_MS and not failure.restarts for failure in group.failures)
    return status.at_ms - group.since_ms <= PLANNED_STEP_MS and not group.left_alone and not failed


def change_alert_name(group: GroupView, status: Status) -> str:
    """Return the alert name for the group's failed or overdue configuration change, or "" if there is none."""
    values = group.changes_cause.values if group.changes_cause is not None else {}
    problem = values.get("problem")
    if problem and not (isinstance(problem, Reason) and problem.code == "change.old_executor"):
        return "change-failed"
    since_ms = values.get("since_ms")
    return "change-pending-long" if isinstance(since_ms, int) and status.at_ms - since_ms >= CHANGE_LONG_MS else ""


FAILED_STATES = ("failed", "down")
# Each of these two strings is used both as the code of a resource's fault and as the name of an alert.
STORAGE_FULL = "storage-full"
ADDRESS_ELSEWHERE = "address-elsewhere"
CAUSES_WITH_OWN_ALERT = (CAUSE_STORAGE_CLAIM, CAUSE_STORAGE_RESTORED, CAUSE_ADDRESS_CONFLICT)
NAME_STEP = "fix the problem shown; if the name has another holder, see: hamailctl claim-name --help"
# The next step for a degraded resource. For any other cause, the executor's log has the details.
STEP_BY_CAUSE = {
    CAUSE_MAIL_OUTSIDE: "hamailctl storage adopt",
    "overloaded": "see what uses up the memory, the disks or the processors (top)",
    CAUSE_NAME_SERVER: NAME_STEP,
    "resolver": "check the name servers in /etc/resolv.conf",
    **dict.fromkeys(("busy", "logins-used-up"), clients.BUSY_STEP),
    **dict.fromkeys(("disk-full", "storage-nearly-full"), "make room on the disk (df -h; df -i)"),
    **dict.fromkeys(
        ("configuration", "database", "delivery", "milter", "permissions", "temporary-failure", "tls"),
        clients.MAIL_LOG_STEP,
    ),
}


def _resource_alerts(group: GroupView, status: Status) -> Iterator[Alert]:
    """Yield alerts for the resources of an active group, if the node that runs the group is reachable."""
    name = group.name
    owner = group.owner
    if group.phase is not Phase.ACTIVE or owner is None or not status.is_alive(owner) or group.denied:
        return
    hands_off = _maintenance_reason(group)
    yield from clients.client_alerts(group, owner)
    for found in _trouble_alerts(group, owner):
        storage = failed_storage_resource(group) if found.name == "service-missing" else ""
        yield _lost_storage_alert(group, storage, found) if storage in group.troubles else found
    covered = [*group.without_storage, *(() if hands_off else _missing_resources(group))]
    broken = [
        resource for resource, state in group.resources.items() if state in FAILED_STATES and resource not in covered
    ]
    if not broken:
        return
    text = f"{', '.join(broken)} of {name} {'has' if len(broken) == 1 else 'have'} failed on {owner}"
    if not hands_off:
        details = "".join(f": {group.troubles[resource].text}" for resource in broken if resource in group.troubles)
        yield make_alert("service-failed", name, f"{text}, and hamail is restarting it{details}", node=owner)
        return
    text = f"{text}, and hamail does not act: {render_statement(hands_off)}"
    if set(broken) <= set(group.optional):
        yield make_alert("service-failed", name, text, node=owner)
        return
    yield make_alert(
        "service-down", name, text, as_reason(hands_off), node=owner, scope=_maintenance_off_options(group, status)
    )


def _trouble_alerts(group: GroupView, owner: str) -> Iterator[Alert]:
    """Yield alerts for the group's faulty resources, at most one alert of each kind.

    Call this only if `owner`, the node that runs the group, is reachable.
    """
    if given_up := [name for name, trouble in group.troubles.items() if trouble.given_up]:
        details = "; ".join(f"{name}: {without_resource_name(group.troubles[name].text, name)}" for name in given_up)
        text = f"hamail has stopped trying to start {' and '.join(given_up)} of {group.name} on {owner}. {details}"
        found = make_alert("gave-up", group.name, text, node=owner)
        yield replace(found, severity=Severity.WARNING) if set(given_up) <= set(group.optional) else found
    if lost := [name for name in _missing_resources(group) if name not in given_up]:
        # List the error of every resource that is down, because one resource's error may point to another as the cause.
        details = "; ".join(f"{name}: {without_resource_name(group.troubles[name].text, name)}" for name in lost)
        text = (
            f"{group.name} runs on {owner} without {' and '.join(lost)}, which hamail keeps trying to start. {details}"
        )
        yield make_alert("service-missing", group.name, text, node=owner, resource=lost[0])
    degraded = {name: t for name, t in group.troubles.items() if not t.down and t.cause != CAUSE_NAME_MOVING}
    routed = [name for name, t in degraded.items() if t.cause == ADDRESS_ELSEWHERE and name not in group.optional]
    if misplaced := routed + [name for name, t in degraded.items() if t.cause == CAUSE_NAME_ELSEWHERE]:
        text = "; ".join(degraded.pop(name).text for name in misplaced)
        found = make_alert(ADDRESS_ELSEWHERE, group.name, text, node=owner)
        yield found if routed else with_next_step(found, f"on {owner}: {NAME_STEP}")
    if full := [t.text for t in degraded.values() if t.cause == STORAGE_FULL]:
        yield make_alert(STORAGE_FULL, group.name, f"{group.name} on {owner}: {full[0]}", node=owner)
    for cause in CAUSES_WITH_OWN_ALERT:
        if texts := [t.text for t in degraded.values() if t.cause == cause]:
            yield make_alert(cause, group.name, f"{group.name} on {owner}: {texts[0]}", node=owner)
    if rest := {
        name: t
        for name, t in degraded.items()
        # An outage gets its own alert once it has lasted, and needs none before.
        if t.cause not in (STORAGE_FULL, *CAUSES_WITH_OWN_ALERT) and (not t.outage or name in group.optional)
    }:
        text = "; ".join(f"{name} of {group.name} on {owner}: {t.text}" for name, t in rest.items())
        found = make_alert("service-degraded", group.name, text, node=owner)
        steps = {STEP_BY_CAUSE.get(t.cause, "") for t in rest.values()}
        yield with_next_step(found, f"on {owner}: {'; '.join(sorted(steps))}") if all(steps) else found


def _missing_resources(group: GroupView) -> list[str]:
    """Return the resources that are still down despite restarts, so that the group runs without those resources."""
    return [name for name, t in group.troubles.items() if t.given_up or (t.down and name not in group.optional)]


def failed_storage_resource(group: GroupView) -> str:
    """Return the name of the failed storage resource that keeps the group from serving, or "" if there is none."""
    return next((storage for name, storage in group.without_storage.items() if name not in group.optional), "")


def _lost_storage_alert(group: GroupView, storage: str, found: Alert) -> Alert:
    error = group.troubles[storage].text
    text = f"{group.name} cannot run on {group.owner} without {storage}, and hamail keeps trying ({error})"
    return make_alert(found.name, group.name, text, node=group.owner or "", resource=storage)

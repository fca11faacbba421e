"""Builds the alerts about client access to a running group.

They report that clients are shut out, that this could go unnoticed, or that it would happen after a failover.

An "outage" means that users are shut out of something, such as logins, although the group runs. It is "partial" if
only one port is closed and clients have another. The other nodes check the group's ports from outside.
A "trouble" is what the active node reports about one resource that is degraded or down. It may cause an outage.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from hamail.core.model.alerts import Alert
from hamail.core.model.base import MINUTE_MS
from hamail.core.model.client_access import ClientOutage, ClientView, describe_outages, describe_ports
from hamail.core.model.reason import reason_code
from hamail.core.model.resource_reports import without_resource_name
from hamail.core.model.state import Severity
from hamail.core.model.status import GroupView, Status
from hamail.core.wording import render_statement
from hamail.core.wording.render import format_rough_duration, format_time, format_two_units, quote
from hamail.monitoring.alerts.good_state import good_state_alerts
from hamail.monitoring.alerts.kinds import make_alert
from hamail.system.text.shell import shell_words

NOT_SERVED = "clients-not-served"
UNCHECKED = "ports-unchecked"
UNCHECKED_AFTER_MS = 3 * MINUTE_MS  # Ports that no other node can check raise an alert after this time.
# These faults of a resource raise a critical alert of their own, so the outage that they cause needs none.
CAUSES_WITH_CRITICAL_ALERTS = ("storage-full", "address-elsewhere")
# If a group stays on its node for one of these reasons, the alert does not advise a switchover.
NO_SWITCHOVER_HELPS = ("clients.followed", "clients.risky", "clients.stopped", "clients.removed", "clients.busy")
# The texts named *_STEP are next steps, which an alert advises the administrator to take.
BUSY_STEP = "check the load and the process limits; to see who uses up the connections, run ss -tn"
FIREWALL_STEP = "check the firewall with nft list ruleset"
KERNEL_LOG_STEP = "run journalctl -k -e"
MAIL_LOG_STEP = "run journalctl --facility=mail -p warning -e"
CONTAINER_LOG_STEP = "run docker ps --all, and read the containers' logs with docker logs --tail 100 NAME"


def shuts_out_users(view: ClientView | None) -> bool:
    """True if there is an outage, and not merely a closed port for which clients have another."""
    return view is not None and any(not outage.partial for outage in view.outages)


def paused_settings(group: GroupView) -> list[str]:
    """Return the settings with which an administrator keeps the group's mail in the queue."""
    return list(dict.fromkeys(trouble.paused for trouble in group.troubles.values() if trouble.paused))


def service_step(unit: str) -> str:
    return f"run systemctl status {shell_words(unit)}"


def start_again_step(group: GroupView, resource: str) -> str:
    """Return how to start what an administrator has stopped. Restarting Docker leaves a stopped container alone."""
    restart = f"run hamailctl restart {group.name} {resource}"
    if resource != group.stack:
        return f"to start {resource} again, {restart}"
    start = f"on {group.owner}, run docker compose up -d in the stack's folder"
    return f"{start}; if Docker itself is stopped, first {'run systemctl start docker' if group.is_single else restart}"


def client_alerts(group: GroupView, owner: str, status: Status) -> Iterator[Alert]:
    """Yield the alerts about client access to a group that runs on the node `owner`."""
    settings = paused_settings(group)
    if settings:
        why = f"an administrator has set {' and '.join(map(quote, settings))}"
        yield make_alert("mail-paused", group.name, why, node=owner)
    view = group.clients
    if view is None:
        return
    if outages := _outages_without_other_alert(group, view):
        yield _outage_alert(group, view, outages, status)
    if shut_out := view.access.shut_out:
        who = "; ".join(f"{node} can no longer connect to {describe_ports(ports)}" for node, ports in shut_out.items())
        yield make_alert("ports-restricted", group.name, f"{who}, although another node can", node=owner)
    yield from good_state_alerts(group, owner, status)
    # A broken main network makes the ports of a spare look as if a firewall blocked them.
    is_main_network_broken = any(path.network == "first" for path in status.dead_paths)
    closed = view.access.closed
    if closed and not is_main_network_broken:
        blocked = " and ".join(f"{describe_ports(ports)} on {node}" for node, ports in closed.items())
        why = f"a firewall blocks {blocked}, but not on {owner}"
        yield make_alert("spare-ports-closed", group.name, why, nodes=" and ".join(closed))
    if _is_unchecked_for_too_long(group, view, status):
        lasted = format_rough_duration(status.at_ms - view.access.all_unchecked_since_ms)
        nobody = "hamail has not" if group.is_single else "no other node has"
        why = f"{nobody} been able to check the ports of {group.name} for {lasted}"
        yield make_alert(UNCHECKED, group.name, why, node=owner)


def _is_unchecked_for_too_long(group: GroupView, view: ClientView, status: Status) -> bool:
    """True if no other node has been able to check the ports for so long that it needs an alert.

    `hamailctl clear` ends the alert, until the checks have worked again or the group moves.
    """
    since_ms = view.access.all_unchecked_since_ms
    if not since_ms or view.access.cleared_ms >= since_ms:
        return False
    is_in_maintenance = group.policy is not None and bool(group.policy.hands_off)
    has_worse_problem = bool(view.outages) or any(trouble.down for trouble in group.troubles.values())
    return status.at_ms - since_ms >= UNCHECKED_AFTER_MS and not is_in_maintenance and not has_worse_problem


def _outages_without_other_alert(group: GroupView, view: ClientView) -> tuple[ClientOutage, ...]:
    """Return the outages, except those whose cause has a critical alert of its own.

    An outage of ports names no resource, so such an alert about any resource counts as its explanation.
    """
    explained = {name for name, trouble in group.troubles.items() if trouble.cause in CAUSES_WITH_CRITICAL_ALERTS}
    outages = []
    for outage in view.outages:
        has_other_alert = bool(explained) if outage.ports else outage.resource in explained
        if not has_other_alert:
            outages.append(outage)
    return tuple(outages)


def _outage_alert(group: GroupView, view: ClientView, outages: tuple[ClientOutage, ...], status: Status) -> Alert:
    if reason_code(view.why_not_moved) == "clients.rechecking":
        return _recheck_alert(group, view, outages[0])
    why = explain_outages(outages, group)
    if any(outage.queued for outage in outages):
        why += "; the waiting mail is safe in the queue"
    alert = make_alert(
        NOT_SERVED,
        group.name,
        why,
        view.why_not_moved,
        impact=describe_outages(tuple(sorted(outages, key=_distance_from_cause))),
        plan=_plan(group, view, status),
        step=_next_step(group, view, min(outages, key=_distance_from_cause)),
    )
    return replace(alert, severity=Severity.WARNING) if all(outage.partial for outage in outages) else alert


def _recheck_alert(group: GroupView, view: ClientView, outage: ClientOutage) -> Alert:
    """Return the alert for an outage whose checks are being repeated.

    The outage may have been on another node, so nothing is advised for this one yet.
    """
    return make_alert(
        NOT_SERVED,
        group.name,
        f"the checks have not passed since the error {quote(outage.text)}",
        view.why_not_moved,
        impact="users may still be shut out",
        plan=f"hamail is repeating the checks on {group.owner}, and ends this alert when they pass",
        step="wait a moment, then run hamailctl status",
    )


def explain_outages(outages: tuple[ClientOutage, ...], group: GroupView) -> str:
    """Return the cause in one sentence, with one quoted error. The group's resources show the errors of other paths."""
    outage = min(outages, key=_distance_from_cause)
    if outage.stopped:
        return f"an administrator has stopped {outage.resource}"
    port_check = "the check of the ports" if group.is_single else "the check from outside"
    why = f"{port_check if outage.ports else outage.resource} reports {quote(_error_of(outage))}"
    return f"{outage.unit} has failed, and {why}" if outage.unit else why


def _error_of(outage: ClientOutage) -> str:
    """Join an outage's error and its hints, leaving out each part that only repeats an earlier error."""
    parts: list[str] = []
    error = without_resource_name(outage.text, outage.resource)
    for part in filter(None, (error, *outage.hint.split("; "))):
        innermost_error = part.rpartition(": ")[2]
        if not any(innermost_error in earlier for earlier in parts):
            parts.append(part.rstrip("."))
    return "; ".join(parts)


def _distance_from_cause(outage: ClientOutage) -> tuple[bool, ...]:
    """Return a sort key that puts the outage first whose repair most probably ends the others too."""
    return not outage.stopped, not outage.unit, outage.partial, bool(outage.ports), not outage.hint


def _plan(group: GroupView, view: ClientView, status: Status) -> str:
    """Return what hamail will do about the outage, and when.

    The time is a part of the plan and not of the next step, because each new step is notified.
    """
    stopped = dict.fromkeys(outage.resource for outage in view.outages if outage.stopped)
    if view.target is None and stopped:
        not_moved = "" if group.is_single else f", and leaves {group.name} on {group.owner}"
        return f"hamail does not start {' or '.join(stopped)}{not_moved}"
    prevent = f"hamailctl maintenance on --group {group.name}"
    if view.restart:
        when = _describe_time(view.restart.due_ms, status) or "now"
        then = "" if group.is_single else f", and may then move {group.name}"
        return f"hamail restarts {view.restart.resource} {when}, unless you run {prevent}{then}"
    if group.is_single:
        return "hamail keeps checking, and ends this alert when users are served again"
    if view.target is None:
        # The details of a risk are an outage that this alert quotes already, or have an alert of their own.
        is_risky = reason_code(view.why_not_moved) == "clients.risky"
        why = "a move would be risky" if is_risky else render_statement(view.why_not_moved)
        return f"hamail leaves {group.name} on {group.owner} for now" + (f", because {why}" if why else "")
    move = f"hamail moves {group.name} from {group.owner} to {view.target}"
    if when := _describe_time(view.due_ms, status):
        return f"{move} {when}, unless the fault ends or you run {prevent}"
    return f"{move} as soon as the fault is confirmed, unless you run {prevent}"


def _describe_time(due_ms: int, status: Status) -> str:
    """Return a phrase of the form "in <duration>, at <time>", or "" if the time has come."""
    left_ms = due_ms - status.at_ms
    return f"in {format_two_units(left_ms)}, at {format_time(due_ms)}" if left_ms >= 1000 else ""


def _next_step(group: GroupView, view: ClientView, outage: ClientOutage) -> str:
    repair = _repair_step(group, outage)
    if view.target:
        # A changed next step causes a new notification, so this wording also gets the planned move announced.
        return f"meanwhile, {repair}"
    spare = _good_spare(group, view)
    is_deliberate = outage.stopped or paused_settings(group) or (group.policy is not None and group.policy.hands_off)
    if spare and not (is_deliberate or outage.partial or reason_code(view.why_not_moved) in NO_SWITCHOVER_HELPS):
        return f"if the cause may be only on {group.owner}, run hamailctl switchover {group.name} --to {spare}"
    return repair


def _repair_step(group: GroupView, outage: ClientOutage) -> str:
    if outage.stopped:
        return start_again_step(group, outage.resource)
    on_purpose = f"if the port is closed on purpose, run hamailctl clear {group.name}"
    if outage.unit:
        step = service_step(outage.unit)
    elif outage.busy:  # Clients that are connected and waiting have passed the firewall.
        step = BUSY_STEP
    elif outage.missing:
        repair = "publish the port again" if group.stack else "restore the listener in Postfix, Dovecot or your proxy"
        step = f"{repair}; {on_purpose}"
    elif outage.kind == "tls":
        reload = "restart the container that uses them" if group.stack else "run systemctl reload postfix dovecot"
        step = f"correct the certificate, its key or the TLS settings, then {reload}"
    elif outage.ports and group.stack and not outage.partial:
        step = f"{CONTAINER_LOG_STEP}; if they work, {FIREWALL_STEP}"
    elif outage.ports:
        step = f"open the port in the firewall; {on_purpose}" if outage.partial else FIREWALL_STEP
    elif outage.resource in group.troubles and group.troubles[outage.resource].cause == "storage-slow":
        step = KERNEL_LOG_STEP
    else:
        step = CONTAINER_LOG_STEP if outage.resource == group.stack else MAIL_LOG_STEP
    return f"on {group.owner}, {step}"


def _good_spare(group: GroupView, view: ClientView) -> str | None:
    for candidate in group.candidates:
        is_fit = candidate.can_take_over and not candidate.flaws
        if is_fit and candidate.node != group.owner and candidate.node not in view.access.filtered:
            return candidate.node
    return None

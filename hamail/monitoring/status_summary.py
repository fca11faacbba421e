"""Summarises the cluster's status as one headline for each group, and one line with advice for each problem.

The result is plain data that every display can use. Times in the texts are in UTC, as in all of hamail's messages.
"""

from collections.abc import Iterator
from enum import StrEnum

from msgspec import Struct
from msgspec.structs import replace

from hamail.core.model import manual_takeover
from hamail.core.model.alerts import Alert, join_parts
from hamail.core.model.client_access import LASTING_MS, ClientOutage, describe_outages, outages_of
from hamail.core.model.reason import Reason, reason, reason_code
from hamail.core.model.resource_reports import CAUSE_MAIL_OUTSIDE, CAUSE_NAME_MOVING
from hamail.core.model.state import Phase, Severity
from hamail.core.model.status import FailureView, GroupView, Status
from hamail.core.model.thresholds import LOSSY, LOST, MEASURES, REACHED, Reading, Unit
from hamail.core.wording import render_reason, render_remedy, render_statement
from hamail.core.wording.render import (
    format_bytes,
    format_rough_duration,
    format_seconds,
    format_time,
    format_two_units,
    quote,
)
from hamail.monitoring import unfinished_work
from hamail.monitoring.alerts import clients, groups, majority, missing_spares, resources
from hamail.monitoring.alerts.maintenance import step_to_end
from hamail.monitoring.alerts.pending import adapt_advice_for_witness
from hamail.monitoring.backup_summary import backup_details, compare_objectives
from hamail.monitoring.far_copies import far_details

# For each reason why a failover would not be automatic, the alerts that explain it.
FAILOVER_ALERTS = {
    "takeover.unprovable": ("fence-not-ready", "fence-wrong", "fence-refuted", "no-standby"),
    "takeover.no_majority": ("witness-lost",),
    "check.foreign_claim": ("storage-claim", "address-conflict"),
}


class Level(StrEnum):
    CRITICAL = "critical"
    WARNING = "warning"
    # Not a fault, but worth knowing: for example, a standby that an administrator set, or a repaired failure.
    NOTE = "note"
    GOOD = "good"

    @property
    def rank(self) -> int:
        """Return the position in the order of severity, where 0 is the worst."""
        return list(Level).index(self)


class SummaryLine(Struct, frozen=True, kw_only=True):
    level: Level
    text: str  # The state of a group, or the impact of a problem.
    why: str = ""
    plan: str = ""  # What hamail will do, and when.
    step: str = ""  # What the administrator should do next.
    since_ms: int = 0  # When the line's alert began, in Unix milliseconds, or 0 if that is unknown.
    alert: str = ""  # The name of the alert that this line shows.
    subject: str = ""  # The subject of that alert.
    group: str = ""  # The group's name, if this line is a group's headline.
    # Extra (label, text) pairs for a group's headline, such as the group's addresses.
    details: tuple[tuple[str, str], ...] = ()

    @property
    def whole_text(self) -> str:
        return join_parts(self.text, self.why, self.plan)


class Summary(Struct, frozen=True, kw_only=True):
    """The cluster's status as lines of text: a headline for each group, and a line for each problem.

    Every pending alert appears in exactly one line. A headline that states an alert's impact shows that alert.
    """

    # Any unfinished work, and then one line for each group, the worst first. It is never empty.
    headlines: tuple[SummaryLine, ...]
    causes: tuple[SummaryLine, ...]  # The problems and notes, the worst first.

    @property
    def level(self) -> Level:
        """Return the worst level of any line."""
        return _worst_first([*self.headlines, *self.causes])[0].level


def summarize(status: Status) -> Summary:
    """Build the summary of a status: unfinished work and each group's headline first, then the alerts and notes."""
    headlines = [headline(group, status) for group in status.groups] or [_no_group_headline(status)]
    alerts_in_headlines = {(line.alert, line.subject) for line in headlines}
    other_alerts = [alert for alert in status.alerts if (alert.name, alert.subject) not in alerts_in_headlines]
    causes = list(_alert_lines(other_alerts, status))
    notes = (*_note_lines(status), *_unproven_spare_lines(status)) if status.quorum else ()
    # A mere note loses its advice if an alert already gives the same advice.
    for note in notes:
        repeats_advice = any(line.alert and line.step.endswith(note.step) for line in (*headlines, *causes))
        causes.append(replace(note, step="") if repeats_advice and note.level is Level.NOTE else note)
    work_lines = [line for line in causes if line.alert == unfinished_work.ALERT]
    causes = [_with_advice_to_finish_work(line, status) for line in causes if line not in work_lines]
    headlines = [_with_advice_to_finish_work(line, status) for line in headlines]
    return Summary(headlines=(*work_lines, *_worst_first(headlines)), causes=_worst_first(causes))


def counted_alerts(summary: Summary, status: Status) -> list[Alert]:
    """Return the pending alerts, except those about a planned move, which its headline shows as a note."""
    planned = {(line.alert, line.subject) for line in summary.headlines if line.level is Level.NOTE}
    return [alert for alert in status.alerts if (alert.name, alert.subject) not in planned]


def _with_advice_to_finish_work(line: SummaryLine, status: Status) -> SummaryLine:
    """If the line's advice would let mail run despite unfinished work, advise finishing that work instead."""
    return replace(line, step=unfinished_work.redirected(line.step, line.group, status))


def _worst_first(lines: list[SummaryLine]) -> tuple[SummaryLine, ...]:
    return tuple(sorted(lines, key=lambda line: line.level.rank))


def _alert_lines(alerts: list[Alert], status: Status) -> Iterator[SummaryLine]:
    """Yield a summary line for each alert.

    If several groups on one node lack a spare for the same reason, their alerts are combined into one line.
    """
    owners = {group.name: group.owner for group in status.groups}
    alerts_by_line: dict[object, list[Alert]] = {}
    for alert in alerts:
        can_be_combined = alert.name == "no-standby" and alert.causes
        shared_key = (owners.get(alert.subject), alert.causes, alert.next_step)
        line_key = shared_key if can_be_combined else id(alert)  # Any other alert gets a line of its own.
        alerts_by_line.setdefault(line_key, []).append(alert)
    for first, *others in alerts_by_line.values():
        also = f" (the same goes for {', '.join(alert.subject for alert in others)})" if others else ""
        yield replace(_alert_line(first), text=describe_impact(first, status) + also)


def describe_impact(alert: Alert, status: Status) -> str:
    """Return the alert's impact, with the name of its group if the cluster has several and the impact lacks it."""
    impact = alert.impact or alert.text
    group = alert.subject.partition("/")[0]
    names = [view.name for view in status.groups]
    is_named = alert.subject in impact.split()
    needs_group_name = len(names) > 1 and group in names and not is_named
    return f"{impact} (group {group})" if needs_group_name else impact


def _alert_line(alert: Alert) -> SummaryLine:
    return SummaryLine(
        level=Level.CRITICAL if alert.severity is Severity.CRITICAL else Level.WARNING,
        text=alert.impact or alert.text,
        why=alert.why,
        plan=alert.plan,
        step=alert.next_step,
        since_ms=alert.since_ms,
        alert=alert.name,
        subject=alert.subject,
    )


def _no_group_headline(status: Status) -> SummaryLine:
    if status.config_revision:
        return SummaryLine(level=Level.WARNING, text="no group is configured")
    why = "is not taking part in the cluster" if status.fault else "has not reached a running cluster yet"
    return SummaryLine(level=Level.CRITICAL, text=f"{status.node} {why}, and cannot show where groups run")


def headline(group: GroupView, status: Status) -> SummaryLine:
    """Return the state of one group in one sentence."""
    details = (
        *_headline_details(group, status),
        *far_details(group.name, status),
        *backup_details(group.name, status),
    )
    return replace(_state_line(group, status), group=group.name, details=details)


def _state_line(group: GroupView, status: Status) -> SummaryLine:
    """Return a group's headline without its details. The first case that applies decides."""
    if node := manual_takeover.node_in_takeover(status, group.name):
        text = f"{group.name} was taken over by hand on {node}, and is not watched"
        return SummaryLine(level=Level.CRITICAL, text=text)
    if not status.quorum and not majority.is_in_short_election(status):
        return SummaryLine(level=Level.CRITICAL, text=render_reason(majority.last_known_state(group, status)))
    own_cause = status.own_node and status.own_node.cause
    if own_cause and own_cause.code == majority.OLD_LOG_CODE:
        text = f"{group.name} is not watched, and would be neither started nor moved"
        return SummaryLine(level=Level.CRITICAL, text=text, why=render_reason(own_cause))
    if stopped_alert := groups.stopped_long_alert(group, status):
        return _alert_line(stopped_alert)
    if text := groups.requested_state_text(group, status):
        step = f"hamailctl start {group.name}" if group.stopped is not None and group.phase is Phase.IDLE else ""
        return SummaryLine(level=Level.NOTE, text=text, step=step)
    if down_alert := groups.group_down_alert(group, status):
        line = _alert_line(adapt_advice_for_witness(down_alert, status))
        if groups.is_planned_move(group, status):
            return replace(line, level=Level.NOTE, text=f"{line.text}, because {line.why}", why="", plan="", step="")
        return line
    line = _service_line(group, status)
    if not status.quorum:  # No spare could take over during the election, as its alert shows.
        return replace(line, level=Level.WARNING) if line.level is Level.GOOD else line
    if group.is_single and not is_in_maintenance(group, status):
        return line
    spare_line = _spare_line(group, status)
    if not line.why:
        spare_alerts = (
            alert for alert in status.alerts if alert.subject == group.name and alert.name == spare_line.alert
        )
        line = _with_alert(line, next(spare_alerts, None))
    return replace(line, level=_worst_first([line, spare_line])[0].level, text=f"{line.text}; {spare_line.text}")


def _service_line(group: GroupView, status: Status) -> SummaryLine:
    """Describe how well a running group is serving its clients, with the alert that explains a problem."""
    name = group.name
    owner = group.owner
    silent_owner = next((node for node in status.nodes if node.name == owner and not node.alive), None)
    if silent_owner is not None and not any(owner in link for link in status.broken_links):
        text = f"{name} was active on {owner}, which has been silent for {format_two_units(silent_owner.silent_ms)}"
        return SummaryLine(level=Level.WARNING, text=text)
    if unfinished_work.held_for(group):
        return SummaryLine(level=Level.CRITICAL, text=f"{name} is held on {owner}, with only its storage mounted")
    group_alerts = [alert for alert in status.alerts if alert.subject.partition("/")[0] == name]
    if failed := _failed_resources_line(group):
        failure_alerts = (alert for kind in resources.FAILURE_ALERTS for alert in group_alerts if alert.name == kind)
        return _with_alert(failed, next(failure_alerts, None))
    active = f"{name} is active on {owner}"
    serious_alerts = [
        alert for alert in group_alerts if alert.severity is Severity.CRITICAL or alert.name == clients.NOT_SERVED
    ]
    level = Level.CRITICAL if any(alert.severity is Severity.CRITICAL for alert in group_alerts) else Level.WARNING
    if worst := next((alert for alert in serious_alerts if alert.impact and alert.name != unfinished_work.ALERT), None):
        return _with_alert(SummaryLine(level=level, text=f"{active}, but {worst.impact}"), worst)
    if serious_alerts:  # Unfinished work has a headline of its own, and an alert from an older hamaild has no parts.
        return SummaryLine(level=level, text=f"{active}, but needs attention")
    if any(
        candidate.node == owner and reason_code(candidate.cause) == "veto.cut_off" for candidate in group.candidates
    ):
        return SummaryLine(level=Level.CRITICAL, text=f"{active}, but that node has lost its first network")
    if waiting := next((alert for alert in group_alerts if alert.name == "writes-wait" and alert.impact), None):
        return _with_alert(SummaryLine(level=Level.WARNING, text=f"{active}, but {waiting.impact}"), waiting)
    if any(copy.waiting for copy in group.copies):
        return SummaryLine(level=Level.WARNING, text=f"{active}, but its writes wait for a copy")
    if suspected := _unconfirmed_outages(group):
        return SummaryLine(
            level=Level.WARNING,
            text=f"{active}, but a first check shows that {describe_outages(suspected)}",
            why=clients.explain_outages(suspected, group),
            plan=f"hamail repeats the check, and raises an alert if the fault lasts for {LASTING_MS // 1000} s",
        )
    if any(trouble.cause == CAUSE_NAME_MOVING for trouble in group.troubles.values()):
        return SummaryLine(level=Level.WARNING, text=f"{active}, but its name is still moving there")
    return SummaryLine(level=Level.GOOD, text=active)


def _with_alert(line: SummaryLine, alert: Alert | None) -> SummaryLine:
    """Return the headline with the alert's cause, plan and advice. An alert without an impact is ignored."""
    return replace(_alert_line(alert), level=line.level, text=line.text) if alert and alert.impact else line


def _failed_resources_line(group: GroupView) -> SummaryLine | None:
    down = {resource for resource, trouble in group.troubles.items() if trouble.down}
    failed = [resource for resource, state in group.resources.items() if state == "failed" or resource in down]
    failed = [resource for resource in failed if resource not in resources.stopped_resources(group)]
    if storage := resources.failed_storage_resource(group):
        what = "FAILED" if storage in failed else "is not running"
        return SummaryLine(level=Level.CRITICAL, text=f"{group.name} is down on {group.owner}, where {storage} {what}")
    if not failed:
        return None
    level = Level.WARNING if set(failed) <= set(group.optional) else Level.CRITICAL
    return SummaryLine(level=level, text=f"{group.name} is on {group.owner}, but {' and '.join(failed)} FAILED there")


def _unconfirmed_outages(group: GroupView) -> tuple[ClientOutage, ...]:
    """Return the outages that the active node's agents report, but that are too recent for an alert."""
    failing = {
        name: trouble for name, trouble in group.troubles.items() if trouble.outage and name not in group.optional
    }
    return tuple(outage for name, trouble in failing.items() for outage in outages_of(name, trouble))


def is_in_maintenance(group: GroupView, status: Status) -> bool:
    return status.maintenance.on or (group.policy is not None and bool(group.policy.hands_off))


def _spare_line(group: GroupView, status: Status) -> SummaryLine:
    """Describe which nodes could take the group over."""
    if is_in_maintenance(group, status):
        remedy = "repairs" if group.is_single else "failover"
        return SummaryLine(level=Level.NOTE, text=f"no {remedy} during maintenance")
    spares = group.spares
    if not spares:
        if any((alert.name, alert.subject) == ("no-standby", group.name) for alert in status.alerts):
            return SummaryLine(level=Level.WARNING, text="no node could take over")
        if failed_test := [
            candidate.node for candidate in group.candidates if candidate.doubt and candidate.node != group.owner
        ]:
            return SummaryLine(
                level=Level.WARNING,
                text=f"no node could take over, because {' and '.join(failed_test)} failed the test",
            )
        return _no_spare_line(group, status)
    if group.no_failover or group.unprovable:
        return SummaryLine(
            level=Level.WARNING, text=f"no automatic failover to {' or '.join(spares)}{_why_no_failover(group, status)}"
        )
    if set(spares) <= set(group.last_resorts):
        return SummaryLine(level=Level.WARNING, text=f"only {' or '.join(spares)} could take over, in quarantine")
    if not group.reliable_spares:
        failed = next(failure for failure in group.failures if failure.node in spares and not failure.restarts)
        ago = format_rough_duration(max(0, status.at_ms - failed.at_ms))
        return SummaryLine(
            level=Level.WARNING, text=f"{' or '.join(spares)} would be tried, but {group.name} failed there {ago} ago"
        )
    spares = group.reliable_spares
    caveat, alert = _failover_caveat(group, spares)
    if caveat:
        return SummaryLine(
            level=Level.WARNING, text=f"{' or '.join(spares)} could take over, but {caveat}", alert=alert
        )
    unless = f", unless {group.owner} and its management board both lose power" if group.needs_mains else ""
    untested = {candidate.node for candidate in group.candidates if candidate.untested}
    proven = [node for node in spares if node not in untested]
    if not proven:  # Nothing is known to be wrong, so monitoring stays quiet. A note gives the reason.
        return SummaryLine(level=Level.GOOD, text=f"{' or '.join(spares)} would take over untested{unless}")
    differing = {candidate.node for candidate in group.candidates if candidate.unsettled or candidate.releases}
    twins = [node for node in proven if node not in differing]
    but = "" if twins else ", but is not a whole twin"
    return SummaryLine(level=Level.GOOD, text=f"{' or '.join(twins or proven)} could take over{but}{unless}")


def _unproven_spare_lines(status: Status) -> Iterator[SummaryLine]:
    for group in status.groups:
        for spare in group.candidates:
            if spare.untested and spare.can_take_over and not spare.flaws:
                text = f"{spare.node} is untested as a spare of {group.name}"
                step = f"to rehearse now, run hamailctl test spare {spare.node} --group {group.name}"
                yield SummaryLine(level=Level.NOTE, text=text, why=spare.untested, step=step)
            if spare.releases:
                text = f"{spare.node} runs {spare.releases.spare}, and {group.owner} runs {spare.releases.active}"
                why = "accounts and certificates are still kept equal, but settings are not copied"
                step = "upgrade the older server; until then, change each setting on both"
                yield SummaryLine(level=Level.NOTE, text=text, why=why, step=step)
            elif spare.unsettled and spare.can_take_over:
                text = f"{spare.node} differs from {group.owner} in {spare.unsettled}"
                yield SummaryLine(level=Level.NOTE, text=text, step="to settle that, run hamailctl sync machine")


def _why_no_failover(group: GroupView, status: Status) -> str:
    """Return a clause on why no automatic failover would happen, or "" if an alert explains that.

    An older hamaild does not set `group.no_failover`, so the fallback is `group.unprovable`, the reason why the active
    node could not be proven to be off.
    """
    code = reason_code(group.no_failover_cause) if group.no_failover else "takeover.unprovable"
    if any(alert.name in FAILOVER_ALERTS.get(code, ()) for alert in status.alerts):
        return ""
    why = group.no_failover or render_reason(reason("takeover.unprovable", owner=group.owner, why=group.unprovable))
    return f"; {why}"


def _failover_caveat(group: GroupView, spares: tuple[str, ...]) -> tuple[str, str]:
    """Return what would be wrong after a takeover by these nodes, or "", and the name of any alert about it."""
    candidates = [candidate for candidate in group.candidates if candidate.node in spares]
    if not any(candidate.eligible or candidate.soon for candidate in candidates):
        return "would lack the most recent writes", ""
    if all(candidate.doubt for candidate in candidates):
        return "not with all services", ""
    if any(trouble.cause == CAUSE_MAIL_OUTSIDE for trouble in group.troubles.values()):
        return f"not all mail folders of {group.owner} lead to the storage", ""
    if unlinked := [candidate.node for candidate in candidates if candidate.unlinked]:
        return f"some mail would be hidden on {' and '.join(unlinked)}", "mail-not-linked"
    if group.clients is not None and all(candidate.node in group.clients.access.closed for candidate in candidates):
        return "clients could not connect there", "spare-ports-closed"
    match group.clients and group.clients.why_not_moved:
        case Reason("clients.followed", {"source": source}) if spares == (source,):
            return "did not serve clients either", ""
    if all(candidate.flaws for candidate in candidates):
        return "would not serve all users", "spare-flawed"
    if all(candidate.flaws or candidate.differences for candidate in candidates):
        return "with different settings or accounts", "spare-differs"
    return "", ""


def _no_spare_line(group: GroupView, status: Status) -> SummaryLine:
    """Describe a group that no node could take over.

    The severity is NOTE instead of WARNING if the cause is recent and deliberate, such as a standby.
    """
    if unreachable := missing_spares.reachable_only_by_others(group, status):
        nodes = " or ".join(unreachable)
        return SummaryLine(level=Level.WARNING, text=f"only the other nodes know whether {nodes} could take over")
    restrictions = missing_spares.takeover_restrictions(group, status)
    recent = missing_spares.recent_restrictions(restrictions, status)
    if recent and recent[0].returns:
        return SummaryLine(level=Level.NOTE, text=f"{recent[0].text}; until it is back no node could take over")
    because = f", because {(recent or restrictions)[0].text}" if restrictions else ""
    return SummaryLine(level=Level.NOTE if recent else Level.WARNING, text=f"no node could take over{because}")


def _headline_details(group: GroupView, status: Status) -> Iterator[tuple[str, str]]:
    owner = next((node for node in status.nodes if node.name == group.owner), None)
    if addresses := group.addresses or (owner.public_addresses if owner else ()):
        yield "address" if len(addresses) == 1 else "addresses", ", ".join(addresses)
    if owner and owner.site:
        yield "site", owner.site
    if not group.since_ms:
        return
    unheard = not status.quorum or group.left_alone or groups.is_down_in_maintenance(group, status) or group.denied
    if unheard:
        where = f" on {group.owner}" if group.owner else ""
        yield "last known", f"{group.phase.value}{where} since {format_time(group.since_ms)}"
        return
    moved = group.phase is Phase.ACTIVE and group.moved_from not in (None, group.owner)
    source = f", moved from {group.moved_from}" if moved else ""
    ago = format_two_units(max(0, status.at_ms - group.since_ms))
    yield "since", f"{format_time(group.since_ms)} ({ago}){source}: {_describe_trigger(group)}"


def _describe_trigger(group: GroupView) -> str:
    """Describe briefly what caused the group's current state.

    Error messages from programs are left out, because the summary shows them in separate lines.
    """
    who = "" if group.actor in ("", "hamail") else f" by {group.actor}"
    match group.reason_cause:
        case Reason("move.resource_error", {"resource": str(resource)}):
            why = resource
        case Reason("clients.move", {"what": str(what)}):
            why = what
        case Reason("move.rolled_back" | "move.ended_elsewhere"):
            why = "it did not start on the other node"
        case _:
            why = group.reason.rstrip(".")
    return f"{group.trigger}{who}" + (f" ({why})" if why else "")


# The code below builds the summary lines that do not come from alerts. These lines show recent failures, with the
# failed program's own error, and states that an administrator set.


def _note_lines(status: Status) -> Iterator[SummaryLine]:
    """Yield the informational lines, except those that a pending alert already covers."""
    alerted = {(alert.name, alert.subject) for alert in status.alerts}
    for group in status.groups:
        yield from _failure_lines(group, status)
        yield from _missed_objective_lines(group.name, status)
        if not groups.requested_state_text(group, status):
            yield from _cannot_start_lines(group, status)
        if (
            group.clients is not None
            and group.clients.access.all_unchecked
            and (clients.UNCHECKED, group.name) not in alerted
        ):
            nobody = "hamail cannot" if group.is_single else "no other node can"
            text = f"{nobody} check whether clients reach {group.name}"
            yield SummaryLine(level=Level.NOTE, text=text, step="hamailctl doctor --only nodes")
        if group.changes_cause is not None and not groups.change_alert_name(group, status):
            yield SummaryLine(
                level=Level.NOTE, text=render_statement(group.changes_cause), step=render_remedy(group.changes_cause)
            )
    yield from _maintenance_lines(status, alerted)
    yield from _restriction_lines(status, alerted)
    for move in status.scheduled:
        where = f" to {move.target}" if move.target else ""
        who = f", requested by {move.actor}" if move.actor else ""
        text = f"{move.group} is scheduled to move{where} at {format_time(move.due_ms)}{who}"
        yield SummaryLine(level=Level.NOTE, text=text, step=f"to cancel it, run hamailctl cancel {move.id}")


def _missed_objective_lines(group: str, status: Status) -> Iterator[SummaryLine]:
    repositories = {f"{group}/{job.resource}" for job in status.jobs if job.group == group and job.backup}
    explained = any(
        alert.name in ("backup-overdue", "job-failed") and alert.subject in repositories for alert in status.alerts
    )
    for key, what, verdict in compare_objectives(group, status):
        if verdict == "MISSED" and not (key == "backup_age" and explained):
            step = "back up more often" if key == "backup_age" else "add a faster repository"
            step += f"; to raise {key} in [objectives] instead, run hamailctl config edit"
            yield SummaryLine(level=Level.WARNING, text=f"{group} misses its objective of {what}", step=step)


def _failure_lines(group: GroupView, status: Status) -> Iterator[SummaryLine]:
    # The nodes that currently fail the self-test of whether they could start the group. The summary shows that test's
    # result, so the earlier failures on these nodes are left out.
    covered = (
        {candidate.node for candidate in group.candidates if candidate.doubt} if group.phase is Phase.ACTIVE else set()
    )
    down = groups.group_down_alert(group, status)
    is_in_headline = down is not None and group.retry_cause in down.causes
    for failure in group.failures:
        if failure.restarts:
            if failure.resource not in group.troubles:
                yield _restart_line(failure, group)
        elif failure.node not in covered and not is_in_headline:
            yield _failure_line(failure, group)


def _failure_line(failure: FailureView, group: GroupView) -> SummaryLine:
    where = f"on {failure.node} at {format_time(failure.at_ms)}"
    text = f"{failure.resource} of {group.name} failed {where}"
    step = f"fix that on {failure.node}, then run hamailctl clear {group.name}"
    if failure.unit:
        text = f"{failure.unit}, which {group.name} needs, failed {where}"
        step = f"repair {failure.unit} on {failure.node}, then run hamailctl clear {group.name}"
    elif failure.unserved:
        text = f"users of {group.name} were not served {where}"
    level = Level.WARNING if group.phase is Phase.ACTIVE else Level.CRITICAL
    return SummaryLine(level=level, text=text, why=_describe_error(failure), step=step)


def _restart_line(failure: FailureView, group: GroupView) -> SummaryLine:
    often = f" {failure.restarts} times, last" if failure.restarts > 1 else ""
    text = f"{failure.resource} of {group.name} failed on {failure.node} and was restarted{often}"
    return SummaryLine(level=Level.NOTE, text=f"{text} at {format_time(failure.at_ms)}", why=_describe_error(failure))


def _describe_error(failure: FailureView) -> str:
    return f"the error was {quote(failure.error)}" if failure.error else ""


def _cannot_start_lines(group: GroupView, status: Status) -> Iterator[SummaryLine]:
    """For a group that runs nowhere, yield a line for each available node that explains why it cannot start the group.

    A node is skipped if another line of the summary already gives the reason.
    """
    if group.phase is not Phase.IDLE or any(candidate.eligible for candidate in group.candidates):
        return
    covered = {failure.node for failure in group.failures} | {
        restriction.node for restriction in missing_spares.takeover_restrictions(group, status)
    }
    covered |= {node.name for node in status.nodes if not node.alive or not node.ready or node.quarantine is not None}
    if any((alert.name, alert.subject) == ("only-old-copy", group.name) for alert in status.alerts):
        return
    for candidate in group.candidates:
        if candidate.node in group.nodes and candidate.node not in covered:
            text = f"{candidate.node} cannot run {group.name}, because {candidate.reason}"
            yield SummaryLine(level=Level.WARNING, text=text)


def _maintenance_lines(status: Status, alerted: set[tuple[str, str]]) -> Iterator[SummaryLine]:
    maintenance = status.maintenance
    if maintenance.on and ("maintenance-on-long", status.cluster) not in alerted:
        pending_nodes = [
            node.name for node in status.nodes if not node.witness and node.name not in maintenance.acknowledged
        ]
        done = (
            f"Not acknowledged by {' and '.join(pending_nodes)} yet"
            if pending_nodes
            else "Acknowledged by every mail server"
        )
        terms = missing_spares.describe_duration_and_author(maintenance, status)
        unchecked = "and services and storage are not checked"
        text = f"the cluster is in MAINTENANCE{terms}. Nothing is started, stopped or fenced, {unchecked}. {done}"
        if status.is_single:
            text = f"the server is in MAINTENANCE{terms}. Nothing is started or stopped, {unchecked}"
        yield SummaryLine(level=Level.NOTE, text=text, step="hamailctl maintenance off")
    for group in status.groups:
        term = group.policy.maintenance if group.policy is not None else None
        if term is not None and ("maintenance-on-long", group.name) not in alerted:
            text = f"{group.name} is in maintenance{missing_spares.describe_duration_and_author(term, status)}"
            yield SummaryLine(level=Level.NOTE, text=text, step=step_to_end(term, f"--group {group.name}"))


def _restriction_lines(status: Status, alerted: set[tuple[str, str]]) -> Iterator[SummaryLine]:
    causes = {cause for alert in status.alerts if alert.name == groups.NOT_ACTIVE for cause in alert.causes}
    covered = set()
    for group in status.groups:
        lacks_successor = group.left_alone_cause in causes and not render_remedy(group.left_alone_cause)
        if lacks_successor or ("no-standby", group.name) in alerted:
            covered |= {restriction.text for restriction in missing_spares.takeover_restrictions(group, status)}
    for node in status.nodes:
        for restriction in missing_spares.node_restrictions(node, status.groups, status):
            if restriction.text not in covered and not any((name, node.name) in alerted for name in restriction.alerts):
                yield SummaryLine(
                    level=Level.NOTE,
                    text=restriction.text + restriction.terms,
                    step="" if restriction.returns else restriction.step,
                )


def format_reading(reading: Reading) -> str:
    """Return the value of a reading with its unit."""
    value = reading.value
    if reading.measure not in MEASURES:
        return {REACHED: "reached", LOSSY: "many pings lost", LOST: "lost"}.get(value, "not known")
    if reading.at_least and not value:
        return "not known"
    share = f" ({value / reading.total:.0%})" if reading.total else ""
    return {
        Unit.BYTES: format_bytes(value) + share,
        Unit.SECONDS: f"{'-' if value < 0 else ''}{format_seconds(value)}",
        Unit.PERCENT: f"{value:.0f}%",
    }.get(MEASURES[reading.measure].unit, f"{value:.0f}{share}")

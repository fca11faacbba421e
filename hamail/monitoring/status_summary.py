"""Summarises the cluster's status as one headline for each group, and one line with advice for each problem.

The result is plain data that every display can use. Times in the texts are in UTC, as in all of hamail's messages.
"""

from collections.abc import Iterator
from enum import StrEnum

from msgspec import Struct
from msgspec.structs import replace

from hamail.core.model import manual_takeover
from hamail.core.model.alerts import Alert
from hamail.core.model.client_access import describe_outages
from hamail.core.model.reason import Reason, reason, reason_code
from hamail.core.model.resource_reports import CAUSE_MAIL_OUTSIDE, CAUSE_NAME_ELSEWHERE, CAUSE_NAME_MOVING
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
)
from hamail.monitoring import unfinished_work
from hamail.monitoring.alerts import clients, groups, majority, missing_spares
from hamail.monitoring.backup_summary import backup_details, compare_objectives
from hamail.monitoring.far_copies import far_details

# Maps critical alerts to the short phrases that appear in the summary line of a group that is still running.
SHORT_ALERT_TEXTS = {
    unfinished_work.ALERT: "work on it is unfinished",
    "storage-full": "its storage is FULL",
    "storage-low": "its storage is almost full",
    "database-disk-low": "the disk of its database is almost full",
    "queue-backlog": "mail is piling up in its queue",
    "service-slow": "it answers very slowly",
    "mail-certificate-expires": "a certificate has expired or is about to",
    "far-copy-active": "its far copy has taken over",
    "address-elsewhere": "clients cannot reach its address",
    "restore-test-failed": "its backup has failed the restore test",
    "backup-overdue": "its backup is long overdue",
}
FENCE_ALERTS = ("fence-not-ready", "fence-wrong", "fence-refuted")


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
    text: str
    step: str = ""  # What the administrator should do next.
    since_ms: int = 0  # When the line's alert began, in Unix milliseconds, or 0 if that is unknown.
    alert: str = ""  # The name of the alert that this line shows.
    group: str = ""  # The group's name, if this line is a group's headline.
    # Extra (label, text) pairs for a group's headline, such as the group's addresses.
    details: tuple[tuple[str, str], ...] = ()


class Summary(Struct, frozen=True, kw_only=True):
    """The cluster's status as lines of text: a headline for each group, and a line for each problem.

    Every pending alert appears in exactly one line. If a group is down, the alert about that is its headline.
    """

    # Any unfinished work, and then one line for each group, the worst first. It is never empty.
    headlines: tuple[SummaryLine, ...]
    causes: tuple[SummaryLine, ...]  # The problems and notes, the worst first.

    @property
    def level(self) -> Level:
        """Return the worst level of any line."""
        return _worst_first([*self.headlines, *self.causes])[0].level


def summarize(status: Status) -> Summary:
    headlines = [headline(group, status) for group in status.groups] or [_no_group_headline(status)]
    covered = {(line.alert, line.group) for line in headlines}
    causes = list(_alert_lines([a for a in status.alerts if (a.name, a.subject) not in covered], status))
    for note in _note_lines(status) if status.quorum else ():
        repeats = any(line.alert and line.step.endswith(note.step) for line in (*headlines, *causes))
        causes.append(replace(note, step="") if repeats and note.level is Level.NOTE else note)
    work = [line for line in causes if line.alert == unfinished_work.ALERT]
    causes = [_not_past_work(line, status) for line in causes if line not in work]
    headlines = [_not_past_work(line, status) for line in headlines]
    return Summary(headlines=(*work, *_worst_first(headlines)), causes=_worst_first(causes))


def _not_past_work(line: SummaryLine, status: Status) -> SummaryLine:
    return replace(line, step=unfinished_work.redirected(line.step, line.group, status))


def _worst_first(lines: list[SummaryLine]) -> tuple[SummaryLine, ...]:
    return tuple(sorted(lines, key=lambda line: line.level.rank))


def _alert_lines(alerts: list[Alert], status: Status) -> Iterator[SummaryLine]:
    """Yield a summary line for each alert.

    If several groups on one node lack a spare for the same reason, their alerts are combined into one line.
    """
    owners = {group.name: group.owner for group in status.groups}
    same: dict[object, list[Alert]] = {}
    for a in alerts:
        shared = a.name == "no-standby" and a.causes
        same.setdefault((owners.get(a.subject), a.causes, a.next_step) if shared else id(a), []).append(a)
    for first, *others in same.values():
        also = f". The same goes for {', '.join(a.subject for a in others)}" if others else ""
        yield replace(_alert_line(first), text=first.text + also)


def _alert_line(alert: Alert) -> SummaryLine:
    level = Level.CRITICAL if alert.severity is Severity.CRITICAL else Level.WARNING
    return SummaryLine(level=level, text=alert.text, step=alert.next_step, since_ms=alert.since_ms, alert=alert.name)


def _no_group_headline(status: Status) -> SummaryLine:
    if status.config_revision:
        return SummaryLine(level=Level.WARNING, text="no group is configured")
    why = "is not taking part in the cluster" if status.fault else "has not reached a running cluster yet"
    return SummaryLine(level=Level.CRITICAL, text=f"{status.node} {why}, and cannot show where groups run")


def headline(group: GroupView, status: Status) -> SummaryLine:
    """Return the state of one group in one sentence."""
    details = (*_headline_details(group, status), *far_details(group.name, status))
    details += (*backup_details(group.name, status),)
    return replace(_state_line(group, status), group=group.name, details=details)


def _state_line(group: GroupView, status: Status) -> SummaryLine:
    for node in status.nodes:
        if node.alive and group.name in manual_takeover.groups_taken_over(node.cause):
            text = f"{group.name} was taken over by hand on {node.name}, and is not watched"
            return SummaryLine(level=Level.CRITICAL, text=text)
    if not status.quorum:
        return SummaryLine(level=Level.CRITICAL, text=render_reason(majority.last_known_state(group, status)))
    if text := groups.requested_state_text(group, status):
        step = f"hamailctl start {group.name}" if group.stopped is not None and group.phase is Phase.IDLE else ""
        if groups.is_stopped_too_long(group, status):
            return SummaryLine(level=Level.WARNING, text=text, step=step, alert="group-stopped-long")
        return SummaryLine(level=Level.NOTE, text=text, step=step)
    if down := groups.group_down_alert(group, status):
        line = _alert_line(next((a for a in status.alerts if (a.name, a.subject) == (down.name, down.subject)), down))
        return replace(line, level=Level.NOTE, step="") if groups.is_planned_move(group, status) else line
    level, state = _service_state(group, status)
    spare_level, spare = _spare_state(group, status)
    return SummaryLine(level=min(level, spare_level, key=lambda each: each.rank), text=f"{state}; {spare}")


def _service_state(group: GroupView, status: Status) -> tuple[Level, str]:
    """Return the severity and a description of how well a running group is serving its clients."""
    name, owner = group.name, group.owner
    silent = next((node for node in status.nodes if node.name == owner and not node.alive), None)
    if silent is not None and not any(owner in link for link in status.broken_links):
        return (
            Level.WARNING,
            f"{name} was active on {owner}, which has been silent for {format_two_units(silent.silent_ms)}",
        )
    if unfinished_work.held_for(group):
        return Level.CRITICAL, f"{name} is held on {owner}: its storage is mounted, and its mail services are down"
    down = {resource for resource, trouble in group.troubles.items() if trouble.down}
    failed = [resource for resource, state in group.resources.items() if state == "failed" or resource in down]
    if storage := groups.failed_storage_resource(group):
        what = "FAILED" if storage in failed else "is not running"
        return Level.CRITICAL, f"{name} is down on {owner}: {storage} {what} there"
    if failed:
        level = Level.WARNING if set(failed) <= set(group.optional) else Level.CRITICAL
        return level, f"{name} is on {owner}, but {' and '.join(failed)} FAILED there"
    causes = {trouble.cause for trouble in group.troubles.values()}
    own = (a for a in status.alerts if a.subject.partition("/")[0] == name)
    if critical := {a.name for a in own if a.severity is Severity.CRITICAL}:
        what = next((text for alert, text in SHORT_ALERT_TEXTS.items() if alert in critical), "has a critical alert")
        if critical == {groups.ADDRESS_ELSEWHERE} and CAUSE_NAME_ELSEWHERE in causes:
            what = "its name may send clients elsewhere"
        if clients.NOT_SERVED in critical and group.clients is not None:
            what = describe_outages(group.clients.outages)
        return Level.CRITICAL, f"{name} is active on {owner}, but {what}"
    if any(c.node == owner and reason_code(c.cause) == "veto.cut_off" for c in group.candidates):
        return Level.CRITICAL, f"{name} is active on {owner}, but that node has lost its first network"
    if any(copy.waiting for copy in group.copies):
        return Level.WARNING, f"{name} is active on {owner}, but its writes wait for a copy"
    if any(trouble.outage for resource, trouble in group.troubles.items() if resource not in group.optional):
        return Level.WARNING, f"{name} is active on {owner}, but has just failed a check, which is being repeated"
    if CAUSE_NAME_MOVING in causes:
        return Level.WARNING, f"{name} is active on {owner}, but its name is still moving there"
    return Level.GOOD, f"{name} is active on {owner}"


def _spare_state(group: GroupView, status: Status) -> tuple[Level, str]:
    """Return a severity and a description of which nodes could take the group over."""
    if status.maintenance.on or (group.policy is not None and group.policy.hands_off):
        return Level.NOTE, "no failover: maintenance is on"
    if not (able := group.spares):
        if doubted := [c.node for c in group.candidates if c.doubt and c.node != group.owner]:
            return Level.WARNING, f"no node could take over: {' and '.join(doubted)} could not start it"
        return _no_spare_state(group, status)
    if why := _why_no_failover(group, status):
        return Level.WARNING, f"no automatic failover to {' or '.join(able)}: {why}"
    if set(able) <= set(group.last_resorts):
        return Level.WARNING, f"only {' or '.join(able)} could take over, in quarantine"
    if not group.reliable_spares:
        failed = next(f for f in group.failures if f.node in able and not f.restarts)
        ago = format_rough_duration(max(0, status.at_ms - failed.at_ms))
        return Level.WARNING, f"{' or '.join(able)} would be tried, but {failed.resource} failed there {ago} ago"
    able = group.reliable_spares
    proviso = _failover_caveat(group, able)
    unless = f", unless {group.owner} and its management board both lose power" if group.needs_mains else ""
    return Level.WARNING if proviso else Level.GOOD, f"{' or '.join(able)} could take over{proviso or unless}"


def _why_no_failover(group: GroupView, status: Status) -> str:
    """Return why no automatic failover would happen, or "" if a failover would happen.

    A fence device's error is omitted if an alert already shows it. An older hamaild does not set `group.no_failover`,
    so the fallback is `group.unprovable`, the reason why the active node could not be proven to be off.
    """
    if group.no_failover and reason_code(group.no_failover_cause) != "takeover.unprovable":
        return group.no_failover
    why = "" if any(alert.name in FENCE_ALERTS for alert in status.alerts) else group.unprovable
    return render_reason(reason("takeover.unprovable", owner=group.owner, why=why)) if group.unprovable else ""


def _failover_caveat(group: GroupView, able: tuple[str, ...]) -> str:
    """Return a caveat to append to "these nodes could take over", such as ", but not with all services", or ""."""
    rated = [c for c in group.candidates if c.node in able]
    if not any(c.eligible or c.soon for c in rated):
        return ", but would lack the most recent writes"
    if all(c.doubt for c in rated):
        return ", but not with all services"
    if any(trouble.cause == CAUSE_MAIL_OUTSIDE for trouble in group.troubles.values()):
        return f", but not all mail folders of {group.owner} lead to the storage"
    if unlinked := [c.node for c in rated if c.unlinked]:
        return f", but some mail would be hidden on {' and '.join(unlinked)}"
    if group.clients is not None and all(c.node in group.clients.access.closed for c in rated):
        return ", but a firewall would shut out clients there"
    match group.clients and group.clients.stays:
        case Reason("clients.followed", {"source": source}) if able == (source,):
            return ", but did not serve clients either"
    if all(c.flaws for c in rated):
        return ", but would not serve all users"
    if all(c.flaws or c.differences for c in rated):
        return ", but with different settings or accounts"
    return ""


def _no_spare_state(group: GroupView, status: Status) -> tuple[Level, str]:
    """Return the severity and a description for a group that no node could take over.

    The severity is NOTE instead of WARNING if the cause is recent and deliberate, such as a standby.
    """
    if beyond := missing_spares.reachable_only_by_others(group, status):
        nodes = " or ".join(beyond)
        return Level.WARNING, f"only the other nodes know whether {nodes} could take over: the link from here is broken"
    ordered = missing_spares.takeover_restrictions(group, status)
    known = missing_spares.recent_restrictions(ordered, status)
    if known and known[0].returns:
        return Level.NOTE, f"{known[0].text}; until it is back no node could take over"
    because = f": {(known or ordered)[0].text}" if ordered else ""
    return Level.NOTE if known else Level.WARNING, f"no node could take over{because}"


def _headline_details(group: GroupView, status: Status) -> Iterator[tuple[str, str]]:
    owner = next((node for node in status.nodes if node.name == group.owner), None)
    if addresses := group.addresses or (owner.public_addresses if owner else ()):
        yield "address" if len(addresses) == 1 else "addresses", ", ".join(addresses)
    if owner and owner.site:
        yield "site", owner.site
    if not group.since_ms:
        return
    unheard = not status.quorum or group.left_alone or groups.down_in_maintenance_text(group, status) or group.denied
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
        yield from _failure_lines(group)
        yield from _missed_objective_lines(group.name, status)
        yield from () if groups.requested_state_text(group, status) else _cannot_start_lines(group, status)
        if group.clients is not None and group.clients.access.blind:
            text = f"no other node can check whether clients reach {group.name}"
            yield SummaryLine(level=Level.NOTE, text=text, step="hamailctl doctor --only nodes")
        if group.changes_cause is not None and not groups.change_alert_name(group, status):
            yield SummaryLine(
                level=Level.NOTE, text=render_statement(group.changes_cause), step=render_remedy(group.changes_cause)
            )
    yield from _maintenance_lines(status, alerted)
    yield from _restriction_lines(status, alerted)
    for move in status.scheduled:
        where, who = f" to {move.target}" if move.target else "", f", requested by {move.actor}" if move.actor else ""
        text = f"{move.group} is scheduled to move{where} at {format_time(move.due_ms)}{who}"
        yield SummaryLine(level=Level.NOTE, text=text, step=f"to cancel it: hamailctl cancel {move.id}")


def _missed_objective_lines(group: str, status: Status) -> Iterator[SummaryLine]:
    repositories = {f"{group}/{job.resource}" for job in status.jobs if job.group == group and job.backup}
    explained = any(a.name in ("backup-overdue", "job-failed") and a.subject in repositories for a in status.alerts)
    for key, what, verdict in compare_objectives(group, status):
        if verdict == "MISSED" and not (key == "backup_age" and explained):
            step = "back up more often" if key == "backup_age" else "add a faster repository"
            step += f", or raise {key} in [objectives]: hamailctl config edit"
            yield SummaryLine(level=Level.WARNING, text=f"{group} misses its objective of {what}", step=step)


def _failure_lines(group: GroupView) -> Iterator[SummaryLine]:
    # The nodes that currently fail the self-test of whether they could start the group. The summary shows that test's
    # result, so the earlier failures on these nodes are left out.
    covered = {c.node for c in group.candidates if c.doubt} if group.phase is Phase.ACTIVE else set()
    for failure in group.failures:
        name, node = failure.resource, failure.node
        if failure.restarts:
            if name not in group.troubles:
                yield _restart_line(failure, group)
        elif node not in covered:
            text = f"{name} of {group.name} failed on {node} at {format_time(failure.at_ms)}{_error_suffix(failure)}"
            step = f"fix {name} on {node}, then: hamailctl clear {group.name}"
            yield SummaryLine(
                level=Level.WARNING if group.phase is Phase.ACTIVE else Level.CRITICAL, text=text, step=step
            )


def _restart_line(failure: FailureView, group: GroupView) -> SummaryLine:
    often = f" {failure.restarts} times, last" if failure.restarts > 1 else ""
    text = f"{failure.resource} of {group.name} failed on {failure.node} and was restarted{often}"
    return SummaryLine(level=Level.NOTE, text=f"{text} at {format_time(failure.at_ms)}{_error_suffix(failure)}")


def _error_suffix(failure: FailureView) -> str:
    return f": {failure.error}" if failure.error else ""


def _cannot_start_lines(group: GroupView, status: Status) -> Iterator[SummaryLine]:
    """For a group that runs nowhere, yield a line for each available node that explains why it cannot start the group.

    A node is skipped if another line of the summary already gives the reason.
    """
    if group.phase is not Phase.IDLE or any(c.eligible for c in group.candidates):
        return
    covered = {f.node for f in group.failures} | {
        order.node for order in missing_spares.takeover_restrictions(group, status)
    }
    covered |= {n.name for n in status.nodes if not n.alive or not n.ready or n.quarantine is not None}
    if any((a.name, a.subject) == ("only-old-copy", group.name) for a in status.alerts):
        return
    for c in group.candidates:
        if c.node in group.nodes and c.node not in covered:
            text = f"{c.node} cannot run {group.name}: {c.reason}"
            yield SummaryLine(level=Level.WARNING, text=text)


def _maintenance_lines(status: Status, alerted: set[tuple[str, str]]) -> Iterator[SummaryLine]:
    held = status.maintenance
    if held.on and ("maintenance-on-long", status.cluster) not in alerted:
        waits = [node.name for node in status.nodes if not node.witness and node.name not in held.acknowledged]
        done = f"Not acknowledged by {' and '.join(waits)} yet" if waits else "Acknowledged by every mail server"
        text = (
            f"the cluster is in MAINTENANCE{missing_spares.describe_duration_and_author(held, status)}. Nothing "
            "is started, stopped or fenced"
        )
        text += ", and services and storage are not checked"
        yield SummaryLine(level=Level.NOTE, text=f"{text}. {done}", step="hamailctl maintenance off")
    for group in status.groups:
        term = group.policy.maintenance if group.policy is not None else None
        if term is not None and ("maintenance-on-long", group.name) not in alerted:
            text = f"{group.name} is in maintenance{missing_spares.describe_duration_and_author(term, status)}"
            yield SummaryLine(level=Level.NOTE, text=text, step=f"hamailctl maintenance off --group {group.name}")


def _restriction_lines(status: Status, alerted: set[tuple[str, str]]) -> Iterator[SummaryLine]:
    covered = {
        o.text
        for g in status.groups
        if ("no-standby", g.name) in alerted
        for o in missing_spares.takeover_restrictions(g, status)
    }
    for node in status.nodes:
        for order in missing_spares.node_restrictions(node, status.groups, status):
            if order.text not in covered and not any((name, node.name) in alerted for name in order.alerts):
                yield SummaryLine(
                    level=Level.NOTE, text=order.text + order.terms, step="" if order.returns else order.step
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

"""Composes a notification's title and its plain text, which reads the same in a mail and in a chat. It does no I/O."""

import re
from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from hamail.core.model.alerts import Alert, join_parts
from hamail.core.model.notifications import MoveSummary, Notification
from hamail.core.model.reason import Reason, Text
from hamail.core.model.state import ClusterState, Move, Severity, Trigger
from hamail.core.model.status import Status, downtime_before_move_ms, move_start_ms, outage_ms
from hamail.core.state.changes.failure_records import DRILL_GRACE_MS
from hamail.core.wording import render_reason
from hamail.core.wording.render import format_seconds, format_time, format_two_units, quote
from hamail.monitoring.alerts.clients import service_step
from hamail.monitoring.alerts.kinds import KINDS
from hamail.monitoring.status_summary import describe_impact, summarize
from hamail.system.text import lists

STATEMENT_CHARACTERS_MAX = 120  # The longest part of an alert's text that goes into a title.
REPEAT_CHARACTERS_MIN = 40  # A quoted error of at least this length appears only once in a notification.
# The maximum length of each piece of a notification, such as an alert's description, cause or advice.
TEXT_CHARACTERS_MAX = 600
# The first sentence about the cause of a failover, by what has triggered it.
TRIGGER_TEXTS = {
    Trigger.NODE_LOST: "{source} stopped answering.",
    Trigger.NODE_STUCK: "{source} stopped following the cluster's decisions.",
    Trigger.NODE_RESTARTED: "{source} restarted unexpectedly.",
    Trigger.SERVICE_FAILED: "A service failed on {source}.",
    Trigger.START_FAILED: "{group} could not be started.",
    Trigger.STOP_FAILED: "{group} could not be stopped on {source}.",
    Trigger.LEASE_LOST: "{source} lost contact with the other nodes and stopped {group}.",
    Trigger.EXECUTOR_STOPPED: "hamail-executor was stopped on {source}.",
    Trigger.TRIED_AGAIN: "{group} was down, and another attempt to start it succeeded.",
}


def describe_failover(move: Move, state: ClusterState, status: Status) -> MoveSummary:
    """Summarise a failover for a notification: its cause, the length of the outage, and the next step."""
    source = move.source or "its node"
    if move.trigger in TRIGGER_TEXTS:
        first = TRIGGER_TEXTS[move.trigger].format(source=source, group=move.group)
    else:
        by_actor = f" (by {move.actor})" if move.actor else ""
        first = f"{move.trigger.capitalize()}{by_actor}"
    causes = [first, render_reason(move.reason), render_reason(move.detail)]
    if failure := _describe_failure(move.reason, source):
        causes[:2] = [failure]  # The service's own error replaces the trigger and the reason.
    # Add what failed on each node. The source's own failure is left out if the trigger has described it.
    if not move.detail:
        other_failures = {
            name: why for name, why in move.failures.items() if name != move.source or move.trigger not in TRIGGER_TEXTS
        }
        causes += [f"{node} {render_reason(why)}" for node, why in sorted(other_failures.items())]
    cause = ""
    for part in dict.fromkeys(filter(None, causes)):
        cause += f"{_without_repeat(part.rstrip('.'), cause)}. "
    node = next((view for view in status.nodes if view.name == move.source), None)
    step = f"hamailctl history {move.id} shows the timeline."
    if node is not None and not node.alive:
        step = f"Find out why {source} failed (power, network, console), and bring it back. {step}"
    elif unit := _failed_unit(move.reason):
        step = f"On {source}, {service_step(unit)}."
    elif move.trigger is Trigger.NODE_RESTARTED:
        step = f"Find out why {source} restarted (power, kernel, watchdog); there, run journalctl -b -1 -e."
    elif node is not None:
        step = f"On {source}, run journalctl -u hamaild -u hamail-executor -p warning."
    drilled_ms = state.node(move.source).drilled_ms if move.source else 0
    return MoveSummary(
        move=move.id,
        group=move.group,
        source=move.source,
        target=move.target,
        trigger=move.trigger.value,
        cause=to_single_line(cause.strip()),
        at_ms=move_start_ms(move) - downtime_before_move_ms(move),
        outage_ms=outage_ms(move),
        next_step=step,
        drill=bool(drilled_ms) and 0 <= move.started_at_ms - drilled_ms <= DRILL_GRACE_MS,
    )


def _failed_unit(why: Text) -> str:
    return str(why.values.get("unit") or "") if isinstance(why, Reason) else ""


def _describe_failure(why: Text, source: str) -> str:
    """Name the service whose failure has moved a group, with its error. Return "" for any other cause."""
    match why:
        case Reason("move.resource_error", {"resource": str(resource), "detail": Reason() | str() as error}):
            return f"{resource} failed on {source} with {quote(render_reason(error))}"
        case Reason("clients.move", {"detail": str(error)}):
            unit = _failed_unit(why)
            because = f", because {unit} had failed" if unit else ""
            return f"Users were not served on {source}{because} ({quote(error)})"
    return ""


def build_notification(
    name: str,
    status: Status,
    *,
    takeovers: Sequence[MoveSummary] = (),
    new: Sequence[Alert] = (),
    repeated: Sequence[Alert] = (),
    resolved: Sequence[Alert] = (),
    still_open: Sequence[Alert] = (),
) -> Notification:
    """Build one notification from failovers and alerts. The most urgent item comes first and provides the title.

    At least one of `takeovers`, `new`, `repeated` and `resolved` must contain an item.
    """
    alerts = sorted((*new, *repeated), key=lambda alert: alert.severity is not Severity.CRITICAL)
    critical = bool(alerts) and alerts[0].severity is Severity.CRITICAL
    resolved = sorted(resolved, key=lambda alert: alert.severity is not Severity.CRITICAL)
    ends_critical_alert = bool(resolved) and resolved[0].severity is Severity.CRITICAL
    if takeovers:
        kind = "takeover"
    elif not alerts or (ends_critical_alert and not critical):
        # The title announces that a critical alert is resolved, even if the notification also has new warnings.
        kind = "resolved"
    elif new or resolved:
        kind = "alert"
    else:
        kind = "reminder"
    # Each section is a heading, a description and further lines.
    alert_sections = [
        _alert_section(alert, status, f"{'STILL ' if alert in repeated else ''}{alert.severity.upper()}")
        for alert in alerts
    ]
    moves = [_takeover_section(takeover, status) for takeover in reversed(takeovers)]
    ended = [_resolved_section(alert, [*alerts, *still_open], status) for alert in resolved]
    # `first` holds the sections that lead the text and provide the title.
    if kind == "resolved":
        first, others = ended, alert_sections
    elif moves and not critical:
        first, others = moves, alert_sections + ended
    else:
        first, others = alert_sections, moves + ended
    title, _, _ = first[0]
    if len(first) > 1:
        title += f" ({lists.and_more(len(first) - 1)})"
    if not critical and any(alert.severity is Severity.CRITICAL for alert in still_open):
        title += "; a critical alert is still open"
    text = ""
    for heading, description, rest in (*first, *others):
        lines = (heading if text else "", _without_repeat(description, text), rest)  # The title is the first heading.
        text += "\n".join(filter(None, lines)) + "\n\n"
    if still_open:
        statements = "; ".join(_split_alert(alert, status)[0] for alert in still_open)
        text += to_single_line(f"Still open: {statements}") + "\n\n"
    severity = Severity.WARNING if alerts or takeovers else Severity.INFO
    if critical:
        severity = Severity.CRITICAL
    return Notification(
        id=name,
        cluster=status.cluster,
        node=status.node,
        at_ms=status.at_ms,
        kind=kind,
        severity=severity,
        title=to_single_line(f"[{status.cluster}] {title}"),
        text=text + _footer(status, alerts),
        takeovers=tuple(takeovers),
        alerts=tuple(alerts),
        resolved=tuple(resolved),
    )


def build_test_notification(name: str, status: Status, channel: str, sender: str) -> Notification:
    return Notification(
        id=name,
        cluster=status.cluster,
        node=sender,
        at_ms=status.at_ms,
        kind="test",
        severity=Severity.INFO,
        title=f"[{status.cluster}] TEST: {sender} can send notifications",
        text=f"This is a test of the channel {channel}, sent by {sender}. No action is needed.\n\n{_footer(status)}",
    )


class Sender(NamedTuple):
    """A far server at the time at which it writes. It has no status, because it is no node."""

    cluster: str
    server: str
    at_ms: int


def build_far_alert(sender: Sender, alert: Alert, *, is_new: bool) -> Notification:
    title = f"{'' if is_new else 'STILL '}{alert.severity.upper()}: {alert.impact}"
    notification = _from_far_server(sender, title, f"Why: {alert.why}\n{_plan_and_step(alert)}")
    return replace(notification, kind="alert" if is_new else "reminder", severity=alert.severity, alerts=(alert,))


def build_far_resolution(sender: Sender, alert: Alert, outcome: str) -> Notification:
    text = f"{outcome}\nAlert: {alert.name} ({alert.subject})"
    notification = _from_far_server(sender, f'RESOLVED: the alert "{alert.impact}" has ended', text)
    return replace(notification, kind="resolved", resolved=(alert,))


def build_far_test(name: str, sender: Sender, channel: str) -> Notification:
    text = f"This is a test of the channel {channel}, through which it reports a silent main site. No action is needed."
    return replace(_from_far_server(sender, f"TEST: {sender.server} can send notifications", text), id=name)


def _from_far_server(sender: Sender, title: str, text: str) -> Notification:
    return Notification(
        id=f"{sender.server}-{sender.at_ms}",
        cluster=sender.cluster,
        node=sender.server,
        at_ms=sender.at_ms,
        kind="test",
        severity=Severity.INFO,
        title=to_single_line(f"[{sender.cluster}] {title}"),
        text=f"{text}\n\nWritten by the far server {sender.server} at {format_time(sender.at_ms)}.",
    )


def without_details(notification: Notification) -> Notification:
    """Return a minimal version of the notification, for a receiver that refuses the full text."""
    text = "The full text was refused by the receiver. Run hamailctl status"
    return replace(notification, text=text, takeovers=(), alerts=(), resolved=())


def mark_delayed(notification: Notification) -> Notification:
    """Return the notification marked as delayed, so that it is not read as the latest news."""
    notice = "This message was delayed, and there are newer ones. For the present state, run hamailctl status"
    return replace(notification, title=f"{notification.title} (delayed)", text=f"{notice}\n\n{notification.text}")


def shorten_alert(alert: Alert) -> Alert:
    """Shorten the alert's description and advice to one line each, because they may quote long or multi-line text."""
    impact, why, plan = (to_single_line(part) for part in (alert.impact, alert.why, alert.plan))
    text = join_parts(impact, why, plan) if impact else to_single_line(alert.text)
    next_step = to_single_line(alert.next_step)
    return replace(alert, impact=impact, why=why, plan=plan, text=text, next_step=next_step, causes=())


def to_single_line(text: str) -> str:
    """Replace unprintable characters with spaces, and shorten the text to TEXT_CHARACTERS_MAX."""
    shown = "".join(c if c.isprintable() or c == "\u200d" else " " for c in text[: TEXT_CHARACTERS_MAX + 1])
    return shown if len(shown) <= TEXT_CHARACTERS_MAX else f"{shown[: TEXT_CHARACTERS_MAX - 3]}..."


def _split_statement(text: str) -> tuple[str, str]:
    """Split a text into its opening statement and the details. The statement is "" if there is no short one.

    An alert from hamail 0.3.0 has no parts. Its text states the problem first, and quotes errors after a colon or in
    parentheses. A place, such as "dovecot of mail on n1", is not yet a statement.
    """
    masked = text[:TEXT_CHARACTERS_MAX]
    # Overwrite all that is in parentheses with NUL characters, so that no statement ends inside them.
    while (hidden := re.sub(r"\([^()]*\)", lambda found: "\0" * len(found[0]), masked)) != masked:
        masked = hidden
    # A statement may end at a colon, semicolon or full stop, before a last or an unclosed bracket, or at the end.
    for end in re.finditer(r"[:;.] | (?=\0+([:;.] |$))| (?=\()|$", masked):
        if end.start() > STATEMENT_CHARACTERS_MAX:
            break
        clause = text[: end.start()].rpartition(": ")[2]
        if end.end() == len(text) or not re.fullmatch(r"\S+( (of|on) \S+)*", clause):
            return text[: end.start()], text[end.end() :]
    return "", text


def _split_alert(alert: Alert, status: Status) -> tuple[str, str]:
    """Return the alert in a few words, and its details. The meaning of its kind stands in for an overlong text."""
    if alert.impact:
        return describe_impact(alert, status), alert.why
    statement, details = _split_statement(alert.text)
    meaning = _split_statement(KINDS[alert.name].meaning)[0] if alert.name in KINDS else ""
    return statement or f"{alert.subject}: {meaning or alert.name.replace('-', ' ')}", details


def _without_repeat(text: str, earlier: str) -> str:
    """Leave out each long error in `text` that the notification has quoted already."""
    for error in re.findall(r'"([^"]*)"', text):
        if len(error) >= REPEAT_CHARACTERS_MIN and error in earlier:
            text = text.replace(f'"{error}"', "the error above")
    # The causes of a move and the alerts of hamail 0.3.0 end with an error that has no quotation marks.
    for start in re.finditer(r"[:;.] | \(", text):
        error = text[start.end() :].rstrip(".)")
        if len(error) >= REPEAT_CHARACTERS_MIN and error in earlier:
            return f"{text[: start.start()]} (see above)"
    return text


def _silent_nodes(status: Status) -> list[str]:
    behind_broken_link = {name for link in status.broken_links for name in link}
    return [
        node.name
        for node in status.nodes
        if not node.alive and not node.joining and node.name not in behind_broken_link
    ]


def _alert_section(alert: Alert, status: Status, label: str) -> tuple[str, str, str]:
    statement, why = _split_alert(alert, status)
    silent = _silent_nodes(status)
    # A pager may show only the title, so the title names the nodes that are lost.
    if alert.name == "no-majority" and alert.subject == status.node and silent:
        groups = " and ".join(group.name for group in status.groups) or "mail"
        statement = f"{status.node} cannot reach {' and '.join(silent)}, so {groups} may be down"
    elif lost := [view.owner for view in status.groups if view.name == alert.subject and view.owner in silent]:
        statement = f"{lost[0]} stopped answering; {statement}"
    return f"{label}: {statement}", f"Why: {why}" if why else "", _plan_and_step(alert)


def _plan_and_step(alert: Alert) -> str:
    since = f", since {format_time(alert.since_ms)}" if alert.since_ms else ""
    plan = f"Plan: {alert.plan}\n" if alert.plan else ""
    return f"{plan}Next: {alert.next_step}\nAlert: {alert.name} ({alert.subject}){since}"


def _resolved_section(alert: Alert, open_alerts: Sequence[Alert], status: Status) -> tuple[str, str, str]:
    statement, why = _split_alert(alert, status)
    heading = f'RESOLVED: the alert "{statement}" has ended'
    if any((other.subject, _split_alert(other, status)[0]) == (alert.subject, statement) for other in open_alerts):
        heading = f"CHANGED: {statement}, now for another reason"
    return heading, f"Earlier cause: {why}" if why else "", f"Alert: {alert.name} ({alert.subject})"


def _move_text(move: MoveSummary) -> str:
    where = (
        f"moved from {move.source} to {move.target}"
        if move.source not in (None, move.target)
        else f"runs on {move.target} again"
    )
    return f"{move.group} {where}" + (
        "" if move.outage_ms is None else f" after an outage of {_format_duration(move.outage_ms)}"
    )


def _takeover_section(move: MoveSummary, status: Status) -> tuple[str, str, str]:
    outage = "not known" if move.outage_ms is None else _format_duration(move.outage_ms)
    cause = f"This was a drill. {move.cause}" if move.drill else move.cause
    rest = f"Outage: {outage}, from {format_time(move.at_ms)}\nNext: {move.next_step}"
    label = "RESTARTED" if status.is_single else "MOVED"
    return f"{'DRILL' if move.drill else label}: {_move_text(move)}", f"Cause: {cause}", rest


def _format_duration(duration_ms: int) -> str:
    return format_seconds(duration_ms / 1000) if duration_ms < 60_000 else format_two_units(duration_ms)


def _footer(status: Status, reported: Sequence[Alert] = ()) -> str:
    """Return the headlines of `hamailctl status`, except those that only repeat one of the `reported` alerts."""
    repeats = {(alert.name, alert.subject) for alert in reported}
    lines = [f"Now: {line.text}." for line in summarize(status).headlines if (line.alert, line.subject) not in repeats]
    if silent := _silent_nodes(status):
        lines.append(f"Not answering: {', '.join(silent)}.")
    lines += [f"Written by {status.node} at {format_time(status.at_ms)}. For more, run hamailctl status"]
    return "\n".join(map(to_single_line, lines))

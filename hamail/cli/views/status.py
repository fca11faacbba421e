"""Render the screen of `hamailctl status`: headlines, problems, and the tables of groups, replicas and nodes.

On a small terminal, the least important lines are left out.
"""

import textwrap
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from hamail.cli.views import layout
from hamail.cli.views.layout import Block, Table, Text
from hamail.cli.views.text_formatting import format_local_time, join_with_and, pluralize
from hamail.core.model.node_reset import is_rejoining
from hamail.core.model.reason import reason_code
from hamail.core.model.state import Phase, TimedSetting
from hamail.core.model.status import Candidate, CopyView, GroupView, NodeView, PolicyView, Status
from hamail.core.wording.render import format_bytes, format_elapsed, format_rough_duration, format_two_units
from hamail.monitoring.open_steps import reminder
from hamail.monitoring.status_summary import Level, Summary, SummaryLine, counted_alerts, is_in_maintenance, summarize

WARNING_STYLE = "yellow"
BAD_STYLE = "bold red"


def describe_failure_policy(policy: PolicyView) -> Text:
    """Describe a group's failover and restart limits, and their use so far, as in "failovers 1 of 3 in 1h; ..."."""
    text = Text("failovers ")
    for index, budget in enumerate(policy.failovers):
        text.append(", " if index else "")
        text.append(f"{budget.used} of {budget.allowed}", style=BAD_STYLE if budget.used >= budget.limit else "")
    if not policy.failovers:
        text.append("without limit")
    counts = ", ".join(f"{name} {count}" for name, count in sorted(policy.restarted.items()))
    text.append(f"; restarts at most {policy.restarts}" + (f" (so far {counts})" if counts else ""))
    return text


def describe_group_restrictions(group: GroupView, now_ms: int) -> Text:
    """Describe the group's bans and maintenance. The text is empty if there are none."""
    text = Text()
    if group.policy is None:
        return text
    if group.policy.hands_off:
        text.append(f"hamail does not act: {group.policy.hands_off}", style=WARNING_STYLE)
    for node, term in sorted(group.policy.bans.items()):
        text.append("\n" if text else "")
        text.append(f"banned from {node} {describe_time_left(term, now_ms)}", style=WARNING_STYLE)
        text.append(f" by {term.actor}" + (f": {term.reason}" if term.reason else ""))
    return text


def describe_time_left(term: TimedSetting, now_ms: int) -> str:
    if not term.until_ms:
        return "until somebody ends it"
    return f"for another {format_two_units(term.until_ms - now_ms)}, until {format_local_time(term.until_ms)}"


def node_restriction_names(node: NodeView) -> str:
    """List the node's restrictions (standby, maintenance, quarantine) without their end times."""
    restrictions = (("standby", node.standby), ("maintenance", node.maintenance), ("quarantine", node.quarantine))
    return join_with_and([f"in {name}" for name, is_set in restrictions if is_set])


def describe_node_restrictions(node: NodeView, now_ms: int) -> str:
    """List the restrictions that an administrator or the cluster has put on a node, with their end times."""
    restrictions = []
    if node.standby:
        restrictions.append(
            f"in standby {describe_time_left(node.standby_term, now_ms)}" if node.standby_term else "in standby"
        )
    if node.maintenance is not None:
        restrictions.append(f"in maintenance {describe_time_left(node.maintenance, now_ms)}")
    if node.quarantine is not None:
        restrictions.append(f"in quarantine {describe_time_left(node.quarantine, now_ms)}")
    return join_with_and(restrictions) if restrictions else ""


def copies_table(copies: Iterable[CopyView], indent: int = 0) -> Table:
    grid = Table("copy of", "node", "role", "lag", "state", wrapped=(4,), indent=indent)
    for copy in copies:
        style = "green" if reason_code(copy.cause) == "standing.current" else "yellow"
        state = Text(copy.state, style).append("; writes wait for a copy" if copy.waiting else "", "bold red")
        state.append(f"; applies writes {format_elapsed(copy.delay_ms)} later" if copy.delay_ms else "")
        state.append(f" ({copy.detail})" if copy.detail and copy.detail not in copy.state else "")
        grid.add_row(Text(copy.resource), Text(copy.node, "bold"), Text(copy.role), Text(describe_lag(copy)), state)
    return grid


def describe_lag(copy: CopyView) -> str:
    """Describe a replica's lag: the amount of data still to be received, and the age of the last applied write."""
    behind_ms = [ms for ms in (copy.lag_ms, copy.replay_ms) if ms is not None]
    parts = [] if copy.lag_bytes is None else [format_bytes(copy.lag_bytes)]
    if behind_ms:
        parts.append(format_elapsed(max(behind_ms)) if any(behind_ms) else "0 s")
    return ", ".join(parts) or "-"


GOOD_STYLE = "green"
DIM = "dim"
PHASE_STYLE = {
    Phase.ACTIVE: f"bold {GOOD_STYLE}",
    Phase.STARTING: f"bold {WARNING_STYLE}",
    Phase.STOPPING: f"bold {WARNING_STYLE}",
}
RESOURCE_STYLE = {
    "up": GOOD_STYLE,
    "degraded": WARNING_STYLE,
    "starting": WARNING_STYLE,
    "stopping": WARNING_STYLE,
    "failed": BAD_STYLE,
    "unknown": BAD_STYLE,
}
NOT_APPLICABLE = "-"
# The column titles, in the order of NodeRow's fields.
NODE_HEADINGS = ("node", "role", "state", "watchdog", "fence device", "heartbeat")


class NodeRow(NamedTuple):
    node: Text
    role: Text
    state: Text
    watchdog: Text
    fencing: Text
    heartbeat: Text


def group_details(status: Status) -> Iterator[Block]:
    for group in status.groups:
        yield Text()
        yield Text(group.name, style="bold")
        yield _group_table(group, status)
        if group.copies:
            yield Text()
            yield copies_table(group.copies, indent=2)


def _group_table(group: GroupView, status: Status) -> Table:
    grid = Table(wrapped=(1,), indent=2)
    is_state_known = status.quorum and not group.left_alone
    phase = Text(group.phase.value.upper(), PHASE_STYLE.get(group.phase, BAD_STYLE))
    if not is_state_known:
        phase = Text(f"last known: {group.phase.value}", DIM)
    if group.owner is not None:
        phase.append(f" on {group.owner}")
    if group.since_ms:
        lasts = f" for {format_two_units(max(0, status.at_ms - group.since_ms))}," if is_state_known else ""
        phase.append(f"{lasts} since {format_local_time(group.since_ms)}")
    grid.add_row(Text("state", DIM), phase)
    by_actor = f", requested by {group.actor}" if group.actor not in ("", "hamail") else ""
    because = f" ({group.reason.rstrip('.')})" if group.reason and group.reason not in group.sentence else ""
    grid.add_row(Text("why", DIM), Text(f"{group.trigger}{by_actor}{because}. {group.sentence}".strip()))
    owner = next((node for node in status.nodes if node.name == group.owner), None)
    if not group.is_single:
        grid.add_row(Text("spare", DIM), _describe_spares(group, status))
        grid.add_row(Text("split brain", DIM), _describe_protection(group))
    if group.policy is not None:
        if restrictions := describe_group_restrictions(group, status.at_ms):
            grid.add_row(Text("kept away", DIM), restrictions)
        if not group.is_single:
            grid.add_row(Text("policy", DIM), describe_failure_policy(group.policy))
        if group.policy.remedies:
            now = "".join(f"\nnow: {step}" for step in group.policy.steps)
            grid.add_row(Text("remedies", DIM), Text(group.policy.remedies + now))
    grid.add_row(
        Text("resources", DIM),
        _describe_resources(group, heard=owner is None or (owner.alive and not owner.restarting)),
    )
    return grid


def _describe_protection(group: GroupView) -> Text:
    protection = Text(f"prevented by {group.protection} (requires = {group.requires})")
    if group.unsafe_reason is not None:
        protection.append(
            f"\nLESS THAN FENCING on shared storage, accepted because: {group.unsafe_reason}", style=WARNING_STYLE
        )
    return protection


def _takeover_caveat(candidate: Candidate, group: GroupView, status: Status) -> str:
    """Return the words that qualify "could take over" for this node, or "" if nothing does."""
    caveat = ""
    if is_in_maintenance(group, status):
        caveat = " once maintenance is over"
    elif group.no_failover:
        caveat = ", but not automatically"
    if candidate.unlinked:
        caveat += ", but not with all mail"
    if caveat:
        return caveat
    if candidate.flaws:
        return ", but would not serve all users"
    if candidate.differences:
        return ", but with different settings or accounts"
    if candidate.untested:
        return ", but is untested"
    if candidate.releases:
        return ", but with its own settings for another release"
    return ", but is not a whole twin" if candidate.unsettled else ""


def _describe_spares(group: GroupView, status: Status) -> Text:
    """Return one line for each other mail server: whether it could take over, and the most important caveat."""
    witnesses = {node.name for node in status.nodes if node.witness}
    lines = Text()
    for candidate in group.candidates:
        if candidate.node == group.owner or candidate.node in witnesses:
            continue
        can_take_over = candidate.can_take_over or candidate.node in group.spares
        lines.append("\n" if lines else "")
        caveat = _takeover_caveat(candidate, group, status) if can_take_over else ""
        is_unreliable = candidate.node in group.spares and candidate.node not in group.reliable_spares
        what = "would be tried" if is_unreliable else f"could {'' if can_take_over else 'NOT '}take over"
        style = GOOD_STYLE if can_take_over else BAD_STYLE
        lines.append(f"{candidate.node} {what}{caveat}", style=WARNING_STYLE if caveat or is_unreliable else style)
        lines.append(f": {candidate.reason}" if candidate.reason else "")
    return lines or Text("no other node may run it", style=WARNING_STYLE)


def _describe_resources(group: GroupView, heard: bool) -> Text:
    line = Text() if heard else Text(f"unknown, {group.owner} is unreachable; last known:", style=BAD_STYLE)
    for name, state in group.resources.items():
        line.append("  " if line else "")
        line.append(f"{name} ").append(state, style=RESOURCE_STYLE.get(state, DIM) if heard else DIM)
        line.append(f" (needs {group.without_storage[name]})" if name in group.without_storage else "", DIM)
    troubles = group.troubles if heard else {}
    for name, trouble in troubles.items():
        line.append(f"\n{name}: {trouble.text}", style=BAD_STYLE if trouble.down or trouble.outage else WARNING_STYLE)
    return line or Text("none", style=DIM)


def short_nodes_table(status: Status) -> Table:
    table = Table(wrapped=(2,))
    for node in status.nodes:
        table.add_row(_node_name(node), Text(_node_role(node, status)), _short_node_state(node, status.at_ms))
    return table


def _short_node_state(node: NodeView, now_ms: int) -> Text:
    """Return the node's state in a few words for the table of nodes. The list of problems shows the details."""
    if node.fence is not None:
        return Text("being fenced", BAD_STYLE)
    if node.joining or reason_code(node.cause) == "unready.joining":
        return Text("joining" if node.alive else "has not joined yet", WARNING_STYLE)
    if not node.alive and node.left is None and not node.restarting:
        return Text(f"silent for {_describe_silence(node)}", BAD_STYLE)
    if node.left is None and (restrictions := node_restriction_names(node)):
        return Text(restrictions, WARNING_STYLE)
    return _node_state(node, now_ms)


def nodes_table(status: Status) -> Table:
    # A single server has no watchdog, no fence device and no heartbeats. `status` may have only some of a pair's nodes.
    if any(group.is_single for group in status.groups):
        return short_nodes_table(status)
    table = Table(*NODE_HEADINGS, wrapped=(2, 4))
    for node in status.nodes:
        table.add_row(*node_row(node, status))
    return table


def node_row(node: NodeView, status: Status) -> NodeRow:
    return NodeRow(
        node=_node_name(node),
        role=Text(_node_role(node, status)),
        state=_node_state(node, status.at_ms),
        watchdog=_watchdog_cell(node),
        fencing=_fencing_cell(node),
        heartbeat=Text("here", style=DIM) if node.name == status.node else _heartbeat_cell(node),
    )


def _node_name(node: NodeView) -> Text:
    return Text(node.name, "bold").append(f" ({node.site})" if node.site else "", DIM)


def _node_role(node: NodeView, status: Status) -> str:
    """Return the node's role, such as "active" or "spare".

    It is "may be active" if the state of its group is uncertain.
    """
    if node.witness:
        return "witness"
    owned_groups = [group for group in status.groups if group.owner == node.name]
    is_this_node = node.name == status.node
    known_phases = [
        group.phase for group in owned_groups if status.quorum and not group.left_alone and group.phase in PHASE_STYLE
    ]
    if known_phases:
        return (Phase.ACTIVE if Phase.ACTIVE in known_phases else known_phases[0]).value
    if any(group.held or not is_this_node for group in owned_groups):
        return "may be active"
    if not status.quorum:
        return NOT_APPLICABLE if is_this_node else "unknown"
    could_take_over = any(
        candidate.node == node.name and (candidate.can_take_over or candidate.node in group.spares)
        for group in status.groups
        for candidate in group.candidates
    )
    return "spare" if could_take_over else NOT_APPLICABLE


def _describe_silence(node: NodeView) -> str:
    return format_rough_duration(node.silent_ms) if node.silent_ms >= 1000 else format_elapsed(node.silent_ms)


def _heartbeat_cell(node: NodeView) -> Text:
    return Text(f"{_describe_silence(node)} ago", style=DIM if node.alive else BAD_STYLE)


def _node_state(node: NodeView, now_ms: int) -> Text:
    if node.fence is not None:
        order = node.fence
        return Text(f"being fenced with {order.device} by {order.by}, attempt {order.attempt}", style=BAD_STYLE)
    if not node.alive and node.power:
        return Text(node.power, style=BAD_STYLE)
    if node.left is not None:
        return Text(node.detail, style=WARNING_STYLE)
    if not node.alive:
        return Text("unreachable" + (", declared lost by a majority" if node.suspected else ""), style=BAD_STYLE)
    if node.restarting:
        return Text("hamaild restarts", style=WARNING_STYLE)
    if is_rejoining(node.cause):
        return Text(f"cannot vote: {node.detail}", style=WARNING_STYLE)
    if node.witness:
        return Text("votes", style=GOOD_STYLE)
    if not node.joined:
        return Text("has not joined" + (f": {node.detail}" if node.detail else ""), style=WARNING_STYLE)
    if restrictions := describe_node_restrictions(node, now_ms):
        return Text(restrictions, style=WARNING_STYLE)
    if not node.ready:
        return Text(f"not ready: {node.detail or 'no reason given'}", style=WARNING_STYLE)
    return Text("ready", style=GOOD_STYLE)


def _watchdog_cell(node: NodeView) -> Text:
    if node.witness:
        return Text(NOT_APPLICABLE, style=DIM)
    return Text(node.watchdog, style=GOOD_STYLE if node.watchdog == "armed" else WARNING_STYLE)


def _fencing_cell(node: NodeView) -> Text:
    if node.witness:
        return Text(NOT_APPLICABLE, style=DIM)
    cell = Text()
    for device, failure in node.fence_devices.items():
        cell.append("\n" if cell else "").append(f"{device}: " if failure else f"{device} ")
        cell.append(failure or "ready", style=BAD_STYLE if failure else GOOD_STYLE)
    if node.fence_failure:
        cell.append("\n" if cell else "").append("last attempt failed", style=BAD_STYLE)
    return cell or Text("no device", style=WARNING_STYLE)


STYLES = {Level.CRITICAL: "bold red", Level.WARNING: "yellow", Level.NOTE: "cyan", Level.GOOD: "green"}
MARKS = {Level.CRITICAL: "!!", Level.WARNING: "! ", Level.NOTE: "- ", Level.GOOD: "- "}
# The ranks of the groups' details and of the table of nodes. A small screen drops the highest ranks first, so these two
# parts go before any headline or problem.
DETAILS_RANK = len(Level)
NODES_RANK = len(Level) + 1
REMINDER_RANK = NODES_RANK + 1
# How many headlines (one-line summaries of a group's state) a small screen keeps in preference to any warning.
HEADLINES_FIRST = 6
LABEL_COLUMNS = 9  # The room for the label in front of a reason, a plan or a next step.
WHY_CHARS_MIN = 40
TimeConversion = Callable[[str], str]


class ScreenPart(NamedTuple):
    # The sort key that decides which parts are left out on a small screen. Parts with a higher rank are left out first.
    rank: tuple[int, int]
    lines: list[Text]
    summary_line: SummaryLine | None = None


def render_compact_status(
    status: Status,
    columns: int,
    rows: int | None,
    convert: TimeConversion,
    first: Sequence[Block] = (),
    summary: Summary | None = None,
) -> list[Text]:
    """Return the status screen in at most `rows` lines, beginning with the most severe headline.

    The text and tables in `first` are placed above the list of problems. Pass the status's `summary` if you have it.
    """
    summary = summary or summarize(status)

    def render(*blocks: Block) -> list[Text]:
        return list(layout.render_lines(blocks, columns, convert))

    # Long errors get a third of the screen at most, so that they do not push the plan and the next step out of it.
    why_chars_max = rows and max(1, rows // 3) * max(columns - LABEL_COLUMNS, WHY_CHARS_MIN)
    ranked = _ranked_parts(summary, status, first, why_chars_max)
    parts = [ScreenPart(rank, render(*blocks), line) for rank, blocks, line in ranked]
    parts.append(ScreenPart((NODES_RANK, 0), render(Text(), short_nodes_table(status))))
    end = render(
        Text(
            f"{_describe_alert_count(summary, status)}seen by {status.node} at "
            f"{format_local_time(status.at_ms)}; more with -v",
            DIM,
        )
    )
    if rows is None or sum(len(part.lines) for part in parts) + len(end) <= rows:
        return [line for part in parts for line in part.lines] + end
    kept = _parts_that_fit(parts, rows - len(render(_describe_omitted(parts))))
    left_out = [part for number, part in enumerate(parts) if number not in kept]
    shown = [line for number in sorted(kept) for line in parts[number].lines]
    if any(part.summary_line for part in left_out):
        end = render(_describe_omitted(left_out))
    return [*shown[: max(1, rows - len(end))], *end][:rows]


def render_verbose_status(status: Status, more: Iterable[Block], columns: int, convert: TimeConversion) -> list[Text]:
    """Return all lines of `status -v`. The text and tables in `more` are placed below the list of problems."""
    top = [block for _, blocks, _ in _ranked_parts(summarize(status), status, ()) for block in blocks]
    where = f"cluster {status.cluster} seen by {status.node} at {format_local_time(status.at_ms)}"
    coordinator = "" if status.is_single else f", coordinator {status.coordinator or 'nobody'}"
    end = Text(f"{where}{coordinator}, configuration {status.config_revision}", DIM)
    blocks = [*top, *more, *group_details(status), Text(), nodes_table(status), end]
    return list(layout.render_lines(blocks, columns, convert))


def render_closing_headline(summary: Summary, columns: int, convert: TimeConversion) -> list[Text]:
    """Return the most severe headline, to be repeated at the end of an output that is longer than the screen."""
    return list(layout.render_lines([Text(), _headline_text(summary.headlines[0])], columns, convert))


def _ranked_parts(
    summary: Summary, status: Status, first: Sequence[Block], why_chars_max: int | None = None
) -> Iterator[tuple[tuple[int, int], list[Block], SummaryLine | None]]:
    """Yield the parts of the status screen from top to bottom, each with a rank that decides what a small screen keeps.

    The ranks of the headlines and of the problems below them alternate, so that a small screen shows some of each.
    """
    for number, line in enumerate(summary.headlines):
        rank = (line.level.rank, number) if number >= HEADLINES_FIRST else (min(line.level.rank, 1), -1)
        repeats_step = any(earlier.step == line.step for earlier in summary.headlines[:number])
        age = _describe_age(line, status)
        shown = replace(line, step="") if repeats_step else line
        yield rank if number else (-1, 0), [_headline_text(line), _parts_table(shown, 2, why_chars_max, age)], line
        if line.details:
            table = Table(wrapped=(1,), indent=2)
            for label, text in line.details:
                table.add_row(Text(label, DIM), Text(text))
            yield (DETAILS_RANK, number), [table], None
    yield (0, 0), list(first), None
    if not status.alerts and summary.level in (Level.NOTE, Level.GOOD):
        yield (DETAILS_RANK, -1), [Text("no alert is pending", DIM if summary.causes else STYLES[Level.GOOD])], None
    for number, line in enumerate(summary.causes):
        yield (line.level.rank, number), [_cause_row(line, status), _parts_table(line, 3, why_chars_max)], line
    if text := reminder(status):
        yield (REMINDER_RANK, 0), [Text(text, DIM)], None


def _headline_text(line: SummaryLine) -> Text:
    return Text(line.text, "bold " + STYLES[line.level].split()[-1])


def _cause_row(line: SummaryLine, status: Status) -> Table:
    style = STYLES[line.level]
    text = Text(line.text, style).append(_describe_age(line, status), DIM)
    return Table(wrapped=(1,), gap=1).add_row(Text(MARKS[line.level], style), text)


def _describe_age(line: SummaryLine, status: Status) -> str:
    lasted_ms = status.at_ms - line.since_ms
    return f" (for {format_rough_duration(lasted_ms)})" if line.since_ms and lasted_ms >= 60_000 else ""


def _parts_table(line: SummaryLine, indent: int, why_chars_max: int | None, age: str = "") -> Table:
    """Return the rows below a headline or a problem. A headline's age follows its reason."""
    why = line.why
    if why_chars_max and len(why) > why_chars_max:
        why = textwrap.shorten(why, why_chars_max, placeholder=" ... (more with -v)")
    table = Table(wrapped=(1,), gap=1, indent=indent)
    for label, text in (
        ("why:", Text(why).append(why and age, DIM)),
        ("plan:", Text(line.plan)),
        ("next:", Text(line.step)),
    ):
        if text:
            table.add_row(Text(label, DIM), text)
    return table


def _describe_alert_count(summary: Summary, status: Status) -> str:
    alerts = counted_alerts(summary, status)
    critical = sum(alert.severity == "critical" for alert in alerts)
    return f"{pluralize(len(alerts), 'alert')}{f', {critical} CRITICAL' if critical else ''}; " if alerts else ""


def _parts_that_fit(parts: list[ScreenPart], rows: int) -> set[int]:
    """Return the indexes of the most important parts that fit into `rows`. The first headline is always kept."""
    kept: set[int] = set()
    for number in sorted(range(len(parts)), key=lambda n: parts[n].rank):
        rows -= len(parts[number].lines)
        if rows < 0 and kept:
            break
        kept.add(number)
    return kept


def _describe_omitted(parts: list[ScreenPart]) -> Text:
    lines = [part.summary_line for part in parts if part.summary_line is not None]
    counts = {"group": sum(bool(line.group) for line in lines), "cause": sum(not line.group for line in lines)}
    worst = min((line.level for line in lines), key=lambda level: level.rank)
    critical = sum(line.level is Level.CRITICAL for line in lines)
    what = join_with_and([pluralize(count, f"more {noun}") for noun, count in counts.items() if count])
    return Text(f"and {what}{f', {critical} CRITICAL' if critical else ''}: hamailctl status -v", STYLES[worst])

"""The parts of the page that come from the status. Their sentences are those of `hamailctl status`."""

from collections.abc import Callable, Iterator

from hamail.cli import copies_view, status_view
from hamail.cli.layout import Text
from hamail.cli.page.markup import Content, Html, badge, facts, section, table, tag
from hamail.cli.words import counted, moment, roughly, took
from hamail.model.reason import code_of
from hamail.model.state import Phase
from hamail.model.status import CopyView, GroupView, NodeView, Status
from hamail.monitoring.summary import Level, Line, Summary

Local = Callable[[str], str]  # converts the times in a sentence to the node's zone

PARTS = ("top", "failure", "headline", "alerts", "groups", "nodes", "copies", "readings", "moves", "availability")
HEADLINES_MAX = 4
ALERTS_MAX = 30
TONES = {Level.CRITICAL: "bad", Level.WARNING: "warn", Level.NOTE: "plain", Level.GOOD: "good"}
TITLES = {Level.CRITICAL: "CRITICAL", Level.WARNING: "Warning", Level.NOTE: "Planned work", Level.GOOD: "OK"}
STYLE_TONES = {status_view.GOOD: "good", status_view.POOR: "warn", status_view.BAD: "bad", status_view.DIM: "dim"}
RESOURCE_TONES = {"up": "good", "degraded": "warn", "starting": "warn", "stopping": "warn", "failed": "bad"}


def _worst(summary: Summary) -> Level:
    """A note counts only in a headline, where it shows that a group is stopped, moving or in maintenance."""
    lines = (*summary.headlines, *(line for line in summary.causes if line.level is not Level.NOTE))
    return min((line.level for line in lines), key=lambda level: level.rank)


def tone(summary: Summary) -> str:
    return TONES[_worst(summary)]


def title(summary: Summary, status: Status) -> str:
    return f"{TITLES[_worst(summary)]} · {status.cluster} · hamail"


def top(status: Status | None) -> Html:
    seen = tag("small.end", f"as seen by {status.node} at {moment(status.at_ms)}") if status else None
    name = tag("h1", status.cluster, tag("small", "hamail")) if status else tag("h1", "hamail")
    return tag("div.line", name, tag("span.badge", id="state"), seen)


def failure(why: str, last: Status | None) -> Html:
    """hamaild gives no answer. Mail may still be served: another node may have taken over."""
    where = f" on {last.node}" if last else ""
    below = f" Below is its last report, from {moment(last.at_ms)}." if last else ""
    return tag(
        "div.hero.bad",
        tag("p.lead", f"hamaild{where} does not answer, so the current state is unknown"),
        tag("p", why),
        tag("p.dim", f"To see whether mail is served, run hamailctl status on another node.{below}"),
        role="alert",
    )


def headline(summary: Summary, local: Local) -> Html:
    shown, others = summary.headlines[:HEADLINES_MAX], summary.headlines[HEADLINES_MAX:]
    lines = ((tag(f"p.lead.{TONES[line.level]}", local(line.text)), _step(line, local)) for line in shown)
    more = f"{counted(len(others), 'more group')} below. " if others else ""
    return tag(f"div.hero.{TONES[shown[0].level]}", lines, tag("p.dim", more, _tally(summary)), role="status")


def _tally(summary: Summary) -> Content:
    levels = [line.level for line in summary.causes]
    kinds = ((Level.CRITICAL, "critical alert"), (Level.WARNING, "warning"), (Level.NOTE, "note"))
    counts = [counted(levels.count(level), noun) for level, noun in kinds if level in levels]
    if counts:
        return f"{', '.join(counts)}."
    return "No other alerts." if any(line.alert for line in summary.headlines) else "No alerts."


def _step(line: Line, local: Local) -> Content:
    return tag("p.step", tag("b", "Next: "), local(line.step)) if line.step else None


def alerts(summary: Summary, status: Status, local: Local) -> Html:
    if not summary.causes:
        return Html()
    items = (
        tag(
            "div.item.alert",
            badge(line.level.value, TONES[line.level]),
            tag("p", local(line.text)),
            tag("small", ("for ", _age(status.at_ms - line.since_ms)) if line.since_ms else ""),
            _step(line, local),
        )
        for line in summary.causes[:ALERTS_MAX]
    )
    more = len(summary.causes) - ALERTS_MAX
    rest = tag("p.note", f"{more} more: ", tag("code", "hamailctl status -v")) if more > 0 else None
    return section("Alerts", tag("div.card", items), rest)


def groups(summary: Summary, status: Status, local: Local) -> Html:
    if not status.groups:
        return Html()
    views = {group.name: group for group in status.groups}
    items = (
        _group(views[line.group], line, status, local, told=place < HEADLINES_MAX)
        for place, line in enumerate(summary.headlines)
    )
    return section("Groups", tag("div.card", items))


def _group(group: GroupView, line: Line, status: Status, local: Local, *, told: bool) -> Html:
    """`told`: its headline is at the top of the page."""
    owner = next((node for node in status.nodes if node.name == group.owner), None)
    heard = status.quorum and (owner is None or (owner.alive and not owner.restarting))
    state = f"{group.phase.value} on {group.owner}" if group.owner else group.phase.value
    state = "stopped" if group.stopped is not None and group.phase is Phase.IDLE else state
    tone = TONES[line.level]
    if not status.quorum or (group.phase is Phase.ACTIVE and not heard):
        state, tone = f"last known: {state}", ""
    elif group.phase is Phase.ACTIVE and line.level is not Level.CRITICAL:
        tone = "good"
    resources = (
        badge(f"{name} {now}", RESOURCE_TONES.get(now, "") if heard else "") for name, now in group.resources.items()
    )
    return tag(
        "div.item",
        tag("div.line", tag("h3", group.name), badge(state, tone)),
        None if told else (tag(f"p.{TONES[line.level]}", local(line.text)), _step(line, local)),
        facts(
            *((label.capitalize(), local(text)) for label, text in line.details),
            ("Resources" if heard else "Last seen", tag("div.chips", resources)),
        ),
        id=f"group-{group.name}",
    )


def nodes(status: Status, local: Local) -> Html:
    """The table of `hamailctl status -v`, with the addresses added."""
    headings = [heading.capitalize() for heading in status_view.NODE_HEADINGS]
    card = tag("div.card", table(headings, [_node_cells(node, status, local) for node in status.nodes]))
    return section("Nodes", card, note=None if status.quorum else "last known")


def _node_cells(node: NodeView, status: Status, local: Local) -> list[Content]:
    """Cells are dimmed where only the last report of a silent node is known."""
    row = status_view.node_row(node, status)
    heartbeat = _coloured(row.heartbeat, local)
    if not node.alive:
        heartbeat = tag("span.bad", _age(node.silent_ms), " ago")
    elif node.name != status.node:  # the milliseconds would make the columns jump
        heartbeat = tag("span.dim", "just now")
    return [
        (tag("b", node.name), " ", tag("small", node.address)),
        _coloured(row.role, local),
        _coloured(row.state, local),
        _coloured(row.watchdog, local, dimmed=not node.alive),
        _coloured(row.fencing, local, dimmed=not node.alive and not status.quorum),
        heartbeat,
    ]


def _age(ms: int) -> Html:
    """The script counts it up."""
    return tag("span", roughly(max(1000, ms)), data_ms=max(1000, ms))


def _coloured(cell: Text, local: Local, *, dimmed: bool = False) -> Content:
    if cell.plain == status_view.NOT_APPLICABLE:
        return None
    if dimmed:
        return tag("span.dim", local(cell.plain))
    return [
        tag(f"span.{STYLE_TONES[style]}", local(text)) if style in STYLE_TONES else local(text)
        for text, style in cell.pieces
    ]


def copies(status: Status, local: Local) -> Html:
    rows = [
        (
            tag("b", f"{group.name}/{copy.resource}"),
            copy.node,
            copy.role,
            copies_view.lag(copy),
            _copy_state(copy, status, local),
        )
        for group in status.groups
        for copy in group.copies
    ]
    if not rows:
        return Html()
    card = tag("div.card", table(("Copy of", "Node", "Role", "Lag", "State"), rows))
    return section("Copies", card, note=None if status.quorum else "last known")


def _copy_state(copy: CopyView, status: Status, local: Local) -> Iterator[Content]:
    tone = "good" if code_of(copy.cause) == "standing.current" else "warn"
    yield tag(f"span.{tone if status.quorum else 'dim'}", local(copy.state))
    if copy.waiting:
        yield tag("p.bad", "writes wait for a copy")
    if copy.delay_ms:
        yield tag("p.dim", f"applies writes {took(copy.delay_ms)} later")
    if copy.detail and copy.detail not in copy.state:
        yield tag("p.dim", copy.detail)

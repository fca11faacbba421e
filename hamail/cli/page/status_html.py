"""Render the HTML of the status page: its overall structure, and the sections that mirror `hamailctl status`.

`tag("div.card", ...)` builds a <div class="card"> and escapes its text. A "tone" is the CSS class that colours
something as good, doubtful or bad.
"""

import base64
import hashlib
import re
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from hamail.cli.views import status as views_status
from hamail.cli.views.layout import Text
from hamail.cli.views.text_formatting import pluralize
from hamail.core.model.reason import reason_code
from hamail.core.model.state import Phase
from hamail.core.model.status import CopyView, GroupView, NodeView, Status
from hamail.core.model.thresholds import GATEWAY, MEASURES, Reading
from hamail.core.wording.render import format_elapsed, format_rough_duration
from hamail.monitoring.alerts.thresholds import NEVER, RANK
from hamail.monitoring.open_steps import reminder
from hamail.monitoring.status_summary import Level, Summary, SummaryLine, format_reading
from hamail.system.text import lists
from hamail.system.text.markup import Content, Html, html_page, join, tag
from hamail.system.text.times import format_time


def _read_static_file(name: str) -> Html:
    """Return a file from this folder without its indentation and blank lines, for embedding in the page."""
    lines = Path(__file__).with_name(name).read_text(encoding="utf-8").splitlines()
    return Html("\n".join(line.strip() for line in lines if line.strip()))


def _csp_hash_source(code: str) -> str:
    """Return the Content-Security-Policy entry that allows exactly this inline style or script."""
    return f"'sha256-{base64.b64encode(hashlib.sha256(code.encode()).digest()).decode()}'"


def _short_digest(text: str) -> str:
    return hashlib.blake2b(text.encode(), digest_size=6).hexdigest()


STYLE = _read_static_file("page.css")
SCRIPT = _read_static_file("page.js")
# A digest of the page's CSS and JavaScript. A page that is open in a browser reloads when this digest changes.
ASSETS_VERSION = _short_digest(STYLE + SCRIPT)
CONTENT_SECURITY_POLICY = (
    f"default-src 'none'; style-src {_csp_hash_source(STYLE)}; script-src {_csp_hash_source(SCRIPT)}; "
    "connect-src 'self'; "
    "img-src data:; base-uri 'none'; form-action 'none'"
)
HEAD = join(
    tag("meta", http_equiv="Content-Security-Policy", content=CONTENT_SECURITY_POLICY),
    tag("meta", name="viewport", content="width=device-width,initial-scale=1"),
    tag("meta", name="color-scheme", content="light dark"),
    tag("meta", name="robots", content="noindex"),
    tag("link", rel="icon", href="data:,"),
    tag("style", STYLE),
)
# Makes a browser without JavaScript reload the page every 10 seconds.
WITHOUT_SCRIPT = tag("noscript", tag("meta", http_equiv="refresh", content=10))
# An estimate of the size of a page without sections. The 2000 bytes allow for the rest of the markup.
EMPTY_PAGE_BYTES = len(f"{HEAD}{SCRIPT}".encode()) + 2000


class PagePart(NamedTuple):
    """A PagePart is one section of the page. The page's script replaces a section when its `version` changes."""

    version: str
    html: Html


def versioned_section(name: str, content: Html) -> PagePart:
    version = _short_digest(name + content)
    return PagePart(version, tag("section", content, id=name, data_version=version))


class Frame(NamedTuple):
    """A Frame is everything that the page shows at one moment."""

    title: str
    tone: str  # The style for the cluster's overall state: "good", "plain", "warn" or "bad".
    at_ms: int  # When the frame was made, as Unix time in milliseconds.
    # Why hamaild did not answer, or "" if it answered. If this is set, the page shows the last known status.
    failure: str
    parts: tuple[PagePart, ...]


class LiveInfo(NamedTuple):
    """The id and age of a page snapshot, which the browser needs for live updates. A page saved as a file has none."""

    frame_id: str
    age_ms: int


def render_full_page(frame: Frame, live: LiveInfo | None = None) -> str:
    banner = tag("div", id="link", role="alert", hidden="")
    head = (HEAD, WITHOUT_SCRIPT if live else None)
    return html_page(frame.title, head, banner, _main_element(frame, live, ()), tag("script", SCRIPT))


def render_update(frame: Frame, live: LiveInfo, have: Container[str]) -> str:
    """Return the HTML of a live update. `have` holds the versions of the sections that the browser already has.

    Those sections are left out.
    """
    return f"<!doctype html>{tag('title', frame.title)}{_main_element(frame, live, have)}"


def _main_element(frame: Frame, live: LiveInfo | None, known_versions: Container[str]) -> Html:
    return tag(
        "main",
        (part.html for part in frame.parts if part.version not in known_versions),
        data_build=ASSETS_VERSION,
        data_tone=frame.tone,
        data_at=frame.at_ms,
        data_failed="" if frame.failure else None,
        data_tick=live.frame_id if live else None,
        data_age=live.age_ms if live else None,
    )


def badge(text: str, tone: str) -> Html:
    """Return a coloured label. `tone` is "good", "warn", "bad", or "" for neutral."""
    return tag(f"span.badge.{tone}", text)


def section(title: str, *content: Content, note: Content = None) -> Html:
    return join(tag("h2", title, tag("small", note) if note else None), content)


def table(titles: Iterable[str], rows: Iterable[Iterable[Content]]) -> Html:
    """Return a table. On a narrow screen, each row becomes a block with the column title before each cell."""
    names = tuple(titles)
    body = (
        tag(
            "tr",
            (tag("td", tag("div", cell) if cell else None, data_l=name) for name, cell in zip(names, row, strict=True)),
        )
        for row in rows
    )
    return tag("table.rows", tag("thead", tag("tr", (tag("th", name) for name in names))), tag("tbody", body))


def definition_list(*rows: tuple[str, Content]) -> Html:
    """Return a list of labels and values, without the rows that have no content."""
    return tag("dl", ((tag("dt", name), tag("dd", content)) for name, content in rows if content))


TimeConversion = Callable[[str], str]  # A function that converts the times in a sentence to the node's time zone.

# The names of the page's sections, from top to bottom.
PARTS = ("top", "failure", "headline", "alerts", "groups", "nodes", "copies", "readings", "moves", "availability")
HEADLINES_MAX = 4
ALERTS_MAX = 30
TONES = {Level.CRITICAL: "bad", Level.WARNING: "warn", Level.NOTE: "plain", Level.GOOD: "good"}
TITLES = {Level.CRITICAL: "CRITICAL", Level.WARNING: "Warning", Level.NOTE: "Planned work", Level.GOOD: "OK"}
# Maps the terminal's text styles to the page's CSS classes.
STYLE_TONES = {
    views_status.GOOD_STYLE: "good",
    views_status.WARNING_STYLE: "warn",
    views_status.BAD_STYLE: "bad",
    views_status.DIM: "dim",
}
RESOURCE_TONES = {"up": "good", "degraded": "warn", "starting": "warn", "stopping": "warn", "failed": "bad"}
NODE_HEADINGS = ("Node", "Role", "State", "Watchdog", "Fence device", "Heartbeat")
SINGLE_SERVER_COLUMNS = 3  # The other columns concern a pair.
# Matches a command within a sentence: from a program's name up to punctuation, or to a word that resumes the prose.
# For example, it matches "hamailctl status" in "Run hamailctl status on another node."
COMMAND = re.compile(
    r"(?<![^\s(])((?:[a-z]+ctl|[a-z]+adm|doveconf|post(?:alias|conf|map|queue|super)|apt|newaliases|nft|openssl|sievec"
    r"|(?:postfix|ip)(?= (?:-|check|reload|route|addr|neigh))|(?:df|ps|ss)(?= -| aux)|(?<=run )top)(?![\w/-]).*?)"
    r"(?=[;,:.]?$|[;,:.] |\)| \(| (?:and|or|then|to|if|shows?|lists|there|as|in|(?<!fence )(?<!maintenance )on) )"
)


def _worst_level(summary: Summary) -> Level:
    """Return the worst severity among the summary's headlines and their listed causes, ignoring NOTE causes."""
    lines = (*summary.headlines, *(line for line in summary.causes if line.level is not Level.NOTE))
    return min((line.level for line in lines), key=lambda level: level.rank)


def page_tone(summary: Summary) -> str:
    return TONES[_worst_level(summary)]


def page_title(summary: Summary, status: Status) -> str:
    return f"{TITLES[_worst_level(summary)]} · {status.cluster} · hamail"


def header_html(status: Status | None) -> Html:
    origin = tag("small.end", f"as seen by {status.node} at {format_time(status.at_ms)}") if status else None
    name = tag("h1", f"Cluster {status.cluster}") if status else tag("h1", "hamail")
    return tag("div.line", name, tag("span.badge", id="state"), origin)


def failure_html(why: str, last: Status | None) -> Html:
    """Return the notice that hamaild does not answer. Mail may still be served by another node."""
    where = f" on {last.node}" if last else ""
    below = f" Below is its last report, from {format_time(last.at_ms)}." if last else ""
    check = "systemctl status postfix dovecot" if last and last.is_single else "hamailctl status on another node"
    return tag(
        "div.hero.bad",
        tag("p.lead", f"hamaild{where} does not answer, so the current state is unknown"),
        tag("p", why),
        tag("p.dim", mark_commands(f"To see whether mail is served, run {check}.{below}")),
        role="alert",
    )


def headline_html(summary: Summary, local: TimeConversion) -> Html:
    """Return the banner. It has the colour of the worst problem, and names that problem even if every group runs."""
    shown = summary.headlines[:HEADLINES_MAX]
    others = summary.headlines[HEADLINES_MAX:]
    worst = _worst_level(summary)
    lines = [
        join(tag("p.lead" if line.level is worst else "p", local(line.text)), _parts_html(line, local))
        for line in shown
    ]
    problem = next((local(line.text) for line in summary.causes if line.level is worst), "")
    if shown[0].level is not worst:
        lines.insert(0, tag("p.lead", problem))
    elif problem and not shown[0].alert:
        lines.append(tag("p", problem))
    more = f"{pluralize(len(others), 'more group')} below. " if others else ""
    return tag(f"div.hero.{TONES[worst]}", lines, tag("p.dim", more, _describe_alert_counts(summary)), role="status")


def reminder_html(status: Status) -> Content:
    text = reminder(status)
    return tag("p.note", mark_commands(text.capitalize())) if text else None


def _describe_alert_counts(summary: Summary) -> Content:
    levels = [line.level for line in summary.causes]
    kinds = ((Level.CRITICAL, "critical alert"), (Level.WARNING, "warning"))
    counts = [pluralize(levels.count(level), noun) for level, noun in kinds if level in levels]
    if counts:
        return f"See {' and '.join(counts)} below."
    return "No other alerts." if any(line.alert for line in summary.headlines) else "No alerts."


def _parts_html(line: SummaryLine, local: TimeConversion) -> Content:
    """Render the reason, the plan and the next step of a summary line.

    Commands are marked only in the next step, because the reason quotes text that strangers can influence.
    """
    parts = (("Why: ", local(line.why)), ("Plan: ", local(line.plan)), ("Next: ", mark_commands(local(line.step))))
    return [tag("p.step", tag("b", label), text) for label, text in parts if text]


def mark_commands(sentence: str) -> Html:
    """Return the sentence as HTML, with each shell command in a <code> element."""
    return join(tag("code", part) if place % 2 else part for place, part in enumerate(COMMAND.split(sentence)))


def alerts_html(summary: Summary, status: Status, local: TimeConversion) -> Html:
    if not summary.causes:
        return Html()
    items = (
        tag(
            "div.item.alert",
            badge(line.level.value, TONES[line.level]),
            tag("p", local(line.text)),
            tag("small", ("for ", _age_counter(status.at_ms - line.since_ms)) if line.since_ms else ""),
            _parts_html(line, local),
        )
        for line in summary.causes[:ALERTS_MAX]
    )
    more = len(summary.causes) - ALERTS_MAX
    rest = tag("p.note", f"{lists.and_more(more)}: ", tag("code", "hamailctl status -v")) if more > 0 else None
    return section("Alerts", tag("div.card", items), rest)


def groups_html(summary: Summary, status: Status, local: TimeConversion) -> Html:
    if not status.groups:
        return Html()
    views = {group.name: group for group in status.groups}
    items = (
        _group_html(views[line.group], line, status, local, told=place < HEADLINES_MAX)
        for place, line in enumerate(summary.headlines)
        if line.group in views  # Unfinished work has a headline too.
    )
    return section("Groups", tag("div.card", items))


def _group_html(group: GroupView, line: SummaryLine, status: Status, local: TimeConversion, *, told: bool) -> Html:
    """Render one group. `told` is true if the top of the page already describes this group's state."""
    owner = next((node for node in status.nodes if node.name == group.owner), None)
    is_report_current = status.quorum and (owner is None or (owner.alive and not owner.restarting))
    state = f"{group.phase.value} on {group.owner}" if group.owner else group.phase.value
    state = "stopped" if group.stopped is not None and group.phase is Phase.IDLE else state
    tone = TONES[line.level]
    if not status.quorum or (group.phase is Phase.ACTIVE and not is_report_current):
        state = f"last known: {state}"
        tone = ""
    elif group.phase is Phase.ACTIVE and line.level is not Level.CRITICAL:
        tone = "" if any(alert.severity == "critical" for alert in status.alerts) else "good"
    resources = (
        badge(f"{name} {resource_state}", RESOURCE_TONES.get(resource_state, "") if is_report_current else "")
        for name, resource_state in group.resources.items()
    )
    return tag(
        "div.item",
        tag("div.line", tag("h3", group.name), badge(state, tone)),
        None if told else (tag(f"p.{TONES[line.level]}", local(line.text)), _parts_html(line, local)),
        definition_list(
            *((label.capitalize(), local(text)) for label, text in line.details),
            ("Resources" if is_report_current else "Last seen", tag("div.chips", resources)),
        ),
        id=f"group-{group.name}",
    )


def nodes_html(status: Status, local: TimeConversion) -> Html:
    """Render the node table of `hamailctl status -v`, with the addresses added. A phone shows that of `status`."""
    headings = NODE_HEADINGS[:SINGLE_SERVER_COLUMNS] if status.is_single else NODE_HEADINGS
    rows = [_node_cells(node, status, local)[: len(headings)] for node in status.nodes]
    wide = tag("div.card.wide", table(headings, rows))
    lines = (
        tag("p", (tag("span", _cell_html(cell, local)) for cell in row))
        for row in views_status.short_nodes_table(status).rows
    )
    return section("Nodes", wide, tag("div.card.narrow", lines), note=None if status.quorum else "last known")


def _node_cells(node: NodeView, status: Status, local: TimeConversion) -> list[Content]:
    """Return the cells of a node's table row. An unreachable node's last reported values are dimmed."""
    row = views_status.node_row(node, status)
    heartbeat = _cell_html(row.heartbeat, local)
    if not node.alive:
        heartbeat = tag("span.bad", _age_counter(node.silent_ms), " ago")
    # Show "just now" instead of the heartbeat's age in milliseconds, which would keep changing the column's width.
    elif node.name != status.node:
        heartbeat = tag("span.dim", "just now")
    places = dict.fromkeys(filter(None, (node.site, node.address, *node.public_addresses)))
    return [
        (tag("b", node.name), " ", tag("small", ", ".join(places))),
        _cell_html(row.role, local),
        _cell_html(row.state, local),
        _cell_html(row.watchdog, local, dimmed=not node.alive),
        _cell_html(row.fencing, local, dimmed=not node.alive and not status.quorum),
        heartbeat,
    ]


def _age_counter(ms: int) -> Html:
    """Return an HTML element that shows an age. The page's script keeps increasing that age in the browser."""
    return tag("span", format_rough_duration(max(1000, ms)), data_ms=max(1000, ms))


def _cell_html(cell: Text, local: TimeConversion, *, dimmed: bool = False) -> Content:
    if cell.plain == views_status.NOT_APPLICABLE:
        return None
    if dimmed:
        return tag("span.dim", local(cell.plain))
    return [
        tag(f"span.{STYLE_TONES[style]}", local(text)) if style in STYLE_TONES else local(text)
        for text, style in cell.pieces
    ]


def copies_html(status: Status, local: TimeConversion) -> Html:
    rows = [
        (
            tag("b", f"{group.name}/{copy.resource}"),
            copy.node,
            copy.role,
            views_status.describe_lag(copy),
            _copy_state_html(copy, status, local),
        )
        for group in status.groups
        for copy in group.copies
    ]
    if not rows:
        return Html()
    card = tag("div.card", table(("Copy of", "Node", "Role", "Lag", "State"), rows))
    return section("Copies", card, note=None if status.quorum else "last known")


def _copy_state_html(copy: CopyView, status: Status, local: TimeConversion) -> Iterator[Content]:
    tone = "good" if reason_code(copy.cause) == "standing.current" else "warn"
    yield tag(f"span.{tone if status.quorum else 'dim'}", local(copy.state))
    if copy.waiting:
        yield tag("p.bad", "writes wait for a copy")
    if copy.delay_ms:
        yield tag("p.dim", f"applies writes {format_elapsed(copy.delay_ms)} later")
    if copy.detail and copy.detail not in copy.state:
        yield tag("p.dim", copy.detail)


# Maps the name of each measurement ("reading") to its title on the page.
READING_TITLES = {
    "storage_free": "Free mail storage",
    "storage_inodes": "Free mail inodes",
    "database_free": "Free database disk",
    "database_inodes": "Free database inodes",
    "state_free": "Free state disk",
    "state_inodes": "Free state inodes",
    "queue_length": "Messages in the queue",
    "queue_age": "Oldest queued message",
    "queue_deferred": "Deferred messages",
    "greeting_time": "Time to greeting",
    "login_time": "Time to log in",
    "certificate_left": "Certificate valid for",
    "cpu_pressure": "CPU pressure",
    "memory_pressure": "Memory pressure",
    "io_pressure": "I/O pressure",
    "network_errors": "Network errors a minute",
    "clock_offset": "Clock offset",
    "backup_age": "Since the last backup",
    "drill_age": "Since the last drill",
    GATEWAY: "Gateway",
}
MAIN_MEASURES = ("storage_free", "queue_length", "greeting_time", "certificate_left", "backup_age")
READING_TONES = {"": "", "warning": "warn", "critical": "bad"}
READINGS_PER_MEASURE_MAX = 6


def readings_html(status: Status) -> Html:
    # The groups that are not running. Their measurements are stale, and are hidden unless they show a problem.
    unserved = {group.name for group in status.groups if group.phase is not Phase.ACTIVE}
    current = [reading for reading in status.readings if reading.level or reading.group not in unserved]
    if not current:
        return Html()
    readings_by_measure: dict[str, list[Reading]] = {measure: [] for measure in READING_TITLES}
    for reading in sorted(current, key=lambda reading: _worst_first_key(reading, status)):
        readings_by_measure.setdefault(reading.measure, []).append(reading)
    worst = []  # The worst reading of each measure that is a main one, or that is beyond a limit.
    for measure, of_measure in readings_by_measure.items():
        if of_measure and (measure in MAIN_MEASURES or of_measure[0].level):
            worst.append(of_measure[0])
    worst = worst or readings_by_measure["state_free"][:1]
    rows = (
        (_measure_title(measure), tag("div.chips", _reading_badges(of_measure, status)))
        for measure, of_measure in readings_by_measure.items()
        if of_measure
    )
    card = tag(
        "div.card",
        tag("div.item.figures", (_main_measurement_html(reading, status) for reading in worst)) if worst else None,
        tag("details", tag("summary", "All readings"), tag("div", definition_list(*rows)), id="all-readings"),
    )
    return section("Readings", card, note=None if status.quorum else "last known")


def _is_old(reading: Reading, status: Status) -> bool:
    """True if the reading's node is silent, or if the reading belongs to a group that no longer runs there."""
    if any(node.name == reading.node and not node.alive for node in status.nodes):
        return True
    moves_with_group = reading.measure in MEASURES and MEASURES[reading.measure].moves
    return moves_with_group and not any(
        (group.name, group.owner, group.phase) == (reading.group, reading.node, Phase.ACTIVE)
        for group in status.groups
        if status.quorum
    )


def _worst_first_key(reading: Reading, status: Status) -> tuple[int, bool, float]:
    """Return a sort key that orders readings by severity, then current before old, then by the worse value."""
    low = reading.measure not in MEASURES or MEASURES[reading.measure].low
    share = reading.value / reading.total if reading.total else reading.value
    return -RANK[reading.level], _is_old(reading, status), share if low else -abs(share)


def _measure_title(measure: str) -> str:
    return READING_TITLES.get(measure, measure)


def _reading_subject(reading: Reading) -> str:
    resource = f"{reading.group}/{reading.resource}" if reading.group else ""
    return " on ".join(filter(None, (resource, reading.node)))


def _format_reading(reading: Reading) -> str:
    return "none yet" if reading.where == NEVER else format_reading(reading)


def _main_measurement_html(reading: Reading, status: Status) -> Html:
    old = _is_old(reading, status)
    limit = f"limit {reading.limit}" if reading.limit else ""
    return tag(
        "div",
        tag("small", _measure_title(reading.measure)),
        tag("b.stale" if old else f"b.{READING_TONES[reading.level]}", _format_reading(reading)),
        tag("small", ", ".join(filter(None, ("last known" if old else "", _reading_subject(reading), limit)))),
    )


def _reading_badges(readings: Sequence[Reading], status: Status) -> Content:
    shown = sorted(readings[:READINGS_PER_MEASURE_MAX], key=_reading_subject)
    texts = (
        (reading, ": ".join(filter(None, (_reading_subject(reading), _format_reading(reading))))) for reading in shown
    )
    chips = [
        badge(f"{text} (last known)", "stale")
        if _is_old(reading, status)
        else badge(text, READING_TONES[reading.level])
        for reading, text in texts
    ]
    return chips, tag("small", lists.and_more(len(readings) - len(shown))) if len(readings) > len(shown) else None

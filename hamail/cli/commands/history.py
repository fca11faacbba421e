"""`hamailctl events`, `history` and `why` show what has happened in the cluster, and why."""

import time
from collections import deque

import click
from msgspec import Struct
from msgspec.structs import replace

from hamail.api.client import BadAnswer, SurelyNotDone
from hamail.cli.app import App, ExitCode
from hamail.cli.option_values import SEVERITIES
from hamail.cli.order_progress import MoveRecord, move_document
from hamail.cli.views import layout
from hamail.cli.views import moves as views_moves
from hamail.cli.views.layout import Table, Text
from hamail.cli.views.text_formatting import format_local_time
from hamail.core.model.state import Event
from hamail.core.wording import render_reason
from hamail.system.text.names import did_you_mean

FOLLOW_MS = 10_000  # The length of one long poll for new events.
RETRY_S = 0.5
# The width of the index and name columns in an event line. It is fixed so that lines printed one by one align.
NAME_COLUMNS = 4
SEVERITY_MARKS = {"warning": ("!", "yellow"), "critical": ("!!", "bold red")}
# The kinds of event that are shown as remarks on a move: a service's problem ("trouble"), and a repair by a resource
# agent ("note").
REMARK_EVENT_KINDS = ("trouble", "note")


class HistoryDocument(Struct, frozen=True, kw_only=True):
    moves: tuple[MoveRecord, ...]


class MoveDocument(Struct, frozen=True, kw_only=True):
    """`hamailctl history ID --json` prints this document, which describes one move."""

    move: MoveRecord


def events(
    app: App, follow: bool, group: str | None, node: str | None, severity: str, since: int | None, last: int | None
) -> None:
    client = app.client
    _require_known_names(app, group, node)

    def matches_filters(event: Event) -> bool:
        return (
            (group is None or event.group == group)
            and (node is None or event.node == node)
            and SEVERITIES.index(event.severity) >= SEVERITIES.index(severity)
            and (since is None or event.at_ms >= since)
        )

    page = client.events()
    if last is not None:
        newest_events = deque(filter(matches_filters, page.events), maxlen=min(last, len(page.events)))
        page = replace(page, events=tuple(newest_events))
    elif not page.complete and not app.json:
        app.print("(older events are gone)", "dim")
    while True:
        for event in filter(matches_filters, page.events):
            _print_event(app, event)
        if not follow:
            return
        try:
            page = client.events(page.next, FOLLOW_MS)
        except (BadAnswer, SurelyNotDone) as error:
            click.echo(f"hamailctl: {error.reason}; waiting", err=True)
            time.sleep(RETRY_S)
            page = type(page)(events=(), next=page.next, complete=True)


def _require_known_names(app: App, group: str | None, node: str | None) -> None:
    """Refuse an unknown group or node name, because a typo would match no events and suggest that nothing happened."""
    if group is None and node is None:
        return
    spec = app.client.state().spec
    for name, kind, known in ((group, "group", list(spec.groups)), (node, "node", list(spec.nodes))):
        if name is not None and name not in known:
            there = ", ".join(sorted(known)) or "none"
            app.abort(
                ExitCode.REFUSED,
                f"there is no {kind} '{name}' in this cluster{did_you_mean(name, known)}",
                [f"{kind}s: {there}"],
            )


def _print_event(app: App, event: Event) -> None:
    if app.json:
        app.print_json_line(event)
        return
    app.time_converter.exempt_user_texts(event)
    sentence = f"{render_reason(event.sentence).rstrip('.')} "
    is_by_person = event.actor not in ("", "hamail")
    names_actor = f"{event.actor} " in sentence
    by_actor = f"by {event.actor}" if is_by_person and not names_actor else ""
    because = ": ".join(word for word in (by_actor, render_reason(event.reason)) if word)
    mark, style = SEVERITY_MARKS.get(event.severity, ("", ""))
    line = Text(render_reason(event.sentence), style=style)
    if because:
        line.append(f" ({because})", style="dim")
    at = Text(format_local_time(event.at_ms, precise=True), "dim")
    number = Text(f"{event.index or '':>{NAME_COLUMNS}}", "dim")
    name = Text(f"{event.group or event.node or '-':{NAME_COLUMNS}}", "bold")
    app.print_blocks(Table(wrapped=(4,), gap=1).add_row(at, number, name, Text(f"{mark:2}", style), line))


def history(app: App, move: int | None) -> None:
    if move is None:
        moves = app.client.history().moves
        app.print_json(HistoryDocument(moves=tuple(map(move_document, moves))))
        app.print_blocks(*views_moves.moves_table(moves, layout.terminal_size()[0]))
        if moves:
            app.print(f"\nSteps of the newest: hamailctl history {moves[-1].id}", "dim")
        return
    recorded_move = app.client.move(move).move
    if app.json:
        app.print_json(MoveDocument(move=move_document(recorded_move)), "move")
        return
    app.print_blocks(*views_moves.render_timeline(recorded_move, layout.terminal_size()[0]))
    for event in app.client.events().events:
        if (
            event.kind in REMARK_EVENT_KINDS
            and event.group == recorded_move.group
            and views_moves.is_during_move(recorded_move, event.at_ms)
        ):
            _print_event(app, event)


def why(app: App, what: str) -> None:
    answer = app.client.why(what)
    if app.json:
        app.print_json(answer)
        return
    for sentence in answer.sentences:
        app.print(sentence)
    if not answer.group:
        return
    moves = [move for move in app.client.history().moves if move.group == answer.group]
    if moves:
        what = "start or stop" if app.client.status().is_single else "move"
        app.print(f"\nThe decisions of its last {what}: hamailctl why {moves[-1].id}", "dim")

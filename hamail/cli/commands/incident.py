"""`hamailctl incident` opens, annotates and closes incidents, whose timelines come from the cluster's events."""

import sys
from pathlib import Path

import click
import msgspec
from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import asdict

from hamail.cli.app import JSON_SCHEMA, App, ExitCode
from hamail.cli.views.text_formatting import format_local_time, pluralize
from hamail.core.model.api_requests import IncidentRequest
from hamail.core.model.base import LogIndex
from hamail.core.model.drills import Incident
from hamail.core.model.state import ClusterState
from hamail.core.wording import render_reason
from hamail.system.text.names import escape_markdown

# An incident's timeline starts this long before the incident was opened, so that it includes the cause.
LOOKBACK_MS = 300_000
TEXT_CHARS_MAX = 500


class IncidentOrderDocument(Struct, frozen=True, kw_only=True):
    """With --json, `incident open`, `incident note` and `incident close` print this document."""

    result: str
    incident: LogIndex
    index: LogIndex | UnsetType = UNSET


class IncidentLine(Struct, frozen=True, kw_only=True):
    at_ms: int
    actor: str
    text: str


class IncidentDocument(Struct, frozen=True, kw_only=True):
    id: LogIndex
    title: str
    opened_ms: int
    closed_ms: int  # When the incident was closed, or 0 while it is open.
    actor: str
    complete: bool  # False if the timeline lacks its first events, because the cluster has discarded them.
    timeline: tuple[IncidentLine, ...]


class IncidentListDocument(Struct, frozen=True, kw_only=True):
    incidents: tuple[Incident, ...]


def _validated_text(app: App, text: str) -> str:
    return app.require_one_line("the text", text, TEXT_CHARS_MAX)


def open_(app: App, title: str) -> None:
    client = app.client
    text = _validated_text(app, title)
    state = client.state()
    if running := _open_incidents(state):
        number = running[-1].id
        app.abort(ExitCode.REFUSED, f"incident {number} is already open", hint=f"hamailctl incident close {number}")
    since = _timeline_start_index(state, client.status().at_ms)
    done = client.send_order(IncidentRequest(what="open", text=text, since=since))
    app.print_json(IncidentOrderDocument(result="done", incident=done.index))
    app.print(f'Incident {done.index} is open. Add to it: hamailctl incident note "…"', "bold")


def _timeline_start_index(state: ClusterState, now_ms: int) -> int:
    """Return the log index of the first event within LOOKBACK_MS, or that of the next entry if there is none."""
    recent = [event.index for event in state.events if event.at_ms >= now_ms - LOOKBACK_MS]
    return recent[0] if recent else state.applied + 1


def note(app: App, text: str, number: int | None) -> None:
    open_incident = _find_incident(app, app.client.state(), number, still_open=True)
    done = app.client.send_order(
        IncidentRequest(what="note", incident=open_incident.id, text=_validated_text(app, text))
    )
    app.print_json(IncidentOrderDocument(result="done", incident=open_incident.id, index=done.index))
    app.print(f"Noted in incident {open_incident.id}.")


def close(app: App, number: int | None, text: str) -> None:
    open_incident = _find_incident(app, app.client.state(), number, still_open=True)
    words = _validated_text(app, text) if text else ""
    app.client.send_order(IncidentRequest(what="close", incident=open_incident.id, text=words))
    app.print_json(IncidentOrderDocument(result="done", incident=open_incident.id))
    app.print(
        f"Incident {open_incident.id} is closed. "
        f"Keep it: hamailctl incident export {open_incident.id} -o incident-{open_incident.id}.md"
    )


def list_(app: App) -> None:
    state = app.client.state()
    app.print_json(IncidentListDocument(incidents=state.incidents))
    for item in state.incidents:
        end = f"until {format_local_time(item.closed_ms)}" if item.closed_ms else "OPEN"
        notes = pluralize(len(item.notes), "note")
        app.print(f"{item.id:>6}  {format_local_time(item.opened_ms)} {end}  {item.title} ({notes})")
    if not state.incidents:
        app.print("there are no incidents")


def show(app: App, number: int | None) -> None:
    state = app.client.state()
    chosen_incident = _find_incident(app, state, number)
    if app.json:
        app.print_json(incident_document(state, chosen_incident))
        return
    click.echo(incident_markdown(app, state, chosen_incident, escape=not sys.stdout.isatty()), nl=False)


def export(app: App, number: int | None, form: str, output: Path | None) -> None:
    state = app.client.state()
    chosen_incident = _find_incident(app, state, number)
    if form == "md":
        text = incident_markdown(app, state, chosen_incident)
    else:
        body = msgspec.json.encode({"schema": JSON_SCHEMA, **asdict(incident_document(state, chosen_incident))})
        text = msgspec.json.format(body, indent=2).decode() + "\n"
    if output is None:
        click.echo(text, nl=False)
        return
    with app.abort_on_file_error(output):
        output.write_text(text, encoding="utf-8")
    app.print(f"{output}: incident {chosen_incident.id}")


def _open_incidents(state: ClusterState) -> list[Incident]:
    return [entry for entry in state.incidents if not entry.closed_ms]


def _find_incident(app: App, state: ClusterState, number: int | None, still_open: bool = False) -> Incident:
    candidates = _open_incidents(state) if still_open else list(state.incidents)
    matching = [entry for entry in candidates if number in (None, entry.id)]
    if not matching:
        what = f"incident {number}" if number is not None else "incident"
        known = ", ".join(str(entry.id) for entry in candidates) or "none"
        open_words = " open" if still_open else ""
        app.abort(ExitCode.REFUSED, f"there is no{open_words} {what}; known{open_words}: {known}")
    return matching[-1]


def incident_document(state: ClusterState, record: Incident) -> IncidentDocument:
    """Return the incident with its timeline: the cluster's events and people's notes, in chronological order."""
    lines = [
        IncidentLine(
            at_ms=event.at_ms, actor=event.actor if event.actor != "hamail" else "", text=render_reason(event.sentence)
        )
        for event in state.events
        if record.since <= event.index <= (record.until or state.applied)
    ]
    lines += [IncidentLine(at_ms=entry.at_ms, actor=entry.actor, text=f"NOTE: {entry.text}") for entry in record.notes]
    return IncidentDocument(
        id=record.id,
        title=record.title,
        opened_ms=record.opened_ms,
        closed_ms=record.closed_ms,
        actor=record.actor,
        complete=not state.events or state.events[0].index <= record.since,
        timeline=tuple(sorted(lines, key=lambda line: line.at_ms)),
    )


def incident_markdown(app: App, state: ClusterState, record: Incident, *, escape: bool = True) -> str:
    """Render the incident as Markdown. Pass `escape=False` for a terminal, which would show the backslashes."""

    def maybe_escape(text: str) -> str:
        return escape_markdown(text) if escape else text

    lines = [
        f"# Incident {record.id}: {maybe_escape(record.title)}",
        "",
        f"- opened {format_local_time(record.opened_ms)} by {maybe_escape(record.actor)}",
    ]
    lines.append(f"- closed {format_local_time(record.closed_ms)}" if record.closed_ms else "- still open")
    lines.append(f"- cluster {state.spec.name}, configuration {state.config.revision}")
    document = incident_document(state, record)
    if not document.complete:
        lines.append("- the beginning of the timeline is gone: the cluster keeps a limited number of events")
    lines += ["", "| time | what | who |", "|---|---|---|"]
    for line in document.timeline:
        when = format_local_time(line.at_ms, precise=True)
        what = maybe_escape(app.time_converter.convert(line.text))
        lines.append(f"| {when} | {what} | {maybe_escape(line.actor)} |")
    return "\n".join(lines) + "\n"

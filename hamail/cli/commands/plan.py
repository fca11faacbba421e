"""`hamailctl plan` predicts what hamail would do, by running the real decision code locally on the cluster's state.

A `Situation` is a snapshot of the cluster as one node sees it. A `Hypothesis` is one failure or command from --if.
"""

import os
from collections.abc import Iterator
from pathlib import Path

import msgspec

from hamail.cli.app import App, ExitCode
from hamail.cli.views.layout import Block, Table, Text
from hamail.cli.views.text_formatting import format_local_time, pluralize
from hamail.core.forecast.hypotheses import Hypothesis, UnknownScenarioNameError, parse
from hamail.core.forecast.plan import make_plan as compute
from hamail.core.model.plan import SITUATION_SCHEMA, GroupForecast, PhaseTime, Plan, PlanStep, ServiceImpact, Situation
from hamail.core.model.reason import reason_code
from hamail.core.model.state import Severity
from hamail.core.wording import render_reason
from hamail.core.wording.render import format_elapsed
from hamail.system.text.names import did_you_mean
from hamail.system.text.shell import shell_words

FILE_BYTES_MAX = 16 * 1024 * 1024
HYPOTHESES_MAX = 16


def plan(app: App, suppose: tuple[str, ...], file: Path | None, save: Path | None, facts: bool) -> None:
    situation = read_situation(app, file) if file is not None else app.client.situation()
    if not situation.state.config.revision:
        app.abort(
            ExitCode.NOT_DONE,
            f"{situation.node} has had no contact with a running cluster: there is nothing to plan from",
        )
    if save is not None:
        save_situation(app, situation, save)
        if not suppose:
            app.print(f"Saved to {save}. Use it: hamailctl plan --state {shell_words(save)} --if node-down=NODE")
            app.print_json(situation)
            return
    result = compute(situation, _parse_hypotheses(app, situation, suppose))
    if app.json:
        app.print_json(result)
    else:
        app.print_blocks(*_render_plan(result, facts))
    raise SystemExit(int(ExitCode.DONE if result.continues else ExitCode.NO))


def _parse_hypotheses(app: App, situation: Situation, texts: tuple[str, ...]) -> list[Hypothesis]:
    if len(texts) > HYPOTHESES_MAX:
        app.abort(ExitCode.USAGE, f"--if was given {len(texts)} times; the limit is {HYPOTHESES_MAX}")
    hypotheses = []
    for text in texts:
        try:
            hypotheses.append(parse(text, situation.state.spec))
        except ValueError as error:
            near = did_you_mean(error.name, error.known) if isinstance(error, UnknownScenarioNameError) else ""
            app.abort(ExitCode.USAGE, f"--if {error}{near}", hint="Values for --if: hamailctl plan --help")
    return hypotheses


def read_situation(app: App, file: Path) -> Situation:
    raw = app.read_file(file, FILE_BYTES_MAX)
    with app.abort_on(
        ExitCode.USAGE,
        msgspec.DecodeError,
        UnicodeDecodeError,
        RecursionError,
        prefix=f"{file} is not a saved state: ",
        hint="Save one: hamailctl plan --save-state FILE",
    ):
        situation = msgspec.json.decode(raw, type=Situation)
    if situation.schema != SITUATION_SCHEMA:
        app.abort(ExitCode.USAGE, f"{file} has the format {situation.schema}; this hamailctl reads {SITUATION_SCHEMA}")
    app.time_converter.exempt_user_texts(situation.state)
    return situation


def save_situation(app: App, situation: Situation, file: Path) -> None:
    """Save a snapshot of the cluster in a file. Only the owner may read the file, as it describes the whole cluster."""
    with app.abort_on_file_error(file, ExitCode.FAILED, suffix="; the state was not saved"):
        handle = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        with os.fdopen(handle, "wb") as stream:
            stream.write(msgspec.json.format(msgspec.json.encode(situation), indent=1))


DIM = "dim"
SEVERITY_STYLE = {Severity.WARNING: "yellow", Severity.CRITICAL: "bold red"}
SERVICE_STYLE = {
    ServiceImpact.UNINTERRUPTED: "bold green",
    ServiceImpact.INTERRUPTED: "bold yellow",
    ServiceImpact.DOWN: "bold red",
}


def _render_plan(plan: Plan, facts: bool) -> Iterator[Block]:
    supposed = ", ".join(plan.supposed) or "nothing: what hamail does next anyway"
    yield from (Text(_forecast_headline(forecast), style=_forecast_style(forecast)) for forecast in plan.groups)
    yield Text().append("supposed: ", DIM).append(supposed)
    yield Text(f"as {plan.node} saw the cluster at {format_local_time(plan.at_ms)}; nothing is done", style=DIM)
    yield Text()
    if plan.steps:
        yield _steps_table(plan.steps, facts)
    else:
        yield Text("nothing would be done", style=DIM)
    if not plan.at_rest:
        yield Text("this would go on forever; only the first steps are shown", style="bold red")
    for forecast in plan.groups:
        yield Text()
        yield from _render_forecast(forecast)


def _forecast_style(forecast: GroupForecast) -> str:
    return "bold yellow" if _is_stopped_on_request(forecast) else SERVICE_STYLE[forecast.service]


def _steps_table(steps: tuple[PlanStep, ...], facts: bool) -> Table:
    grid = Table(wrapped=(1,), right=(0,))
    for step in steps:
        event = step.event
        at = "later" if step.assumed else f"+{format_elapsed(step.at_ms)}"
        grid.add_row(Text(at, DIM), Text(render_reason(event.sentence), style=SEVERITY_STYLE.get(event.severity, "")))
        if event.decision is None:
            continue
        lines = [f"instead of {what}: {why}" for what, why in event.decision.rejected.items()]
        if facts:
            lines = [f"{what}: {value}" for what, value in event.decision.facts.items()] + lines
        for line in lines:
            grid.add_row("", Text(f"  {line}", style=DIM))
    return grid


def _render_forecast(forecast: GroupForecast) -> Iterator[Block]:
    if _is_stopped_on_request(forecast):
        yield Text(forecast.then)
        return
    yield Text(_forecast_headline(forecast), _forecast_style(forecast))
    if forecast.trigger:
        evidence = f"; proof that no other node has it: {forecast.evidence}" if forecast.evidence else ""
        yield Text(f"  triggered by {forecast.trigger}{evidence}", DIM)
    grid = Table(wrapped=(1,), indent=2)
    for node, why in forecast.nodes.items():
        grid.add_row(node, why)
    yield grid
    if forecast.then:
        yield Text(f"afterwards: {forecast.then}", "bold")
    if forecast.failback:
        yield Text(f"later: {forecast.failback}")
    yield from _render_timing(forecast)


def _render_timing(forecast: GroupForecast) -> Iterator[Block]:
    if not forecast.phases:
        return
    yield Text(f"time, counted from {forecast.counted_from}:")
    yield _phase_times_table(forecast)
    if parts := next((phase.parts for phase in forecast.phases if len(phase.parts) > 1), {}):
        yield Text(f"  a start: {', '.join(f'{part} {format_elapsed(ms)}' for part, ms in parts.items())}", style=DIM)


def _phase_times_table(forecast: GroupForecast) -> Table:
    """Return a table of the phases of a move, with each phase's usual duration in this cluster and its time limit."""
    grid = Table(wrapped=(1, 2), indent=2)
    for phase in forecast.phases:
        grid.add_row(f"{phase.phase} {phase.node}", _describe_usual_time(phase), _describe_time_limit(phase.limit_ms))
    usual = "not known yet" if forecast.usual_ms is None else f"usually {format_elapsed(forecast.usual_ms)} (their sum)"
    grid.add_row("in total", Text(usual, style="bold"), _describe_time_limit(forecast.limit_ms))
    return grid


def _describe_usual_time(phase: PhaseTime) -> Text:
    if phase.usual_ms is None:
        return Text("no record yet", style=DIM)
    return Text(f"usually {format_elapsed(phase.usual_ms)} ({pluralize(phase.seen, 'move')})")


def _describe_time_limit(limit_ms: int | None) -> str:
    return "no limit known here" if limit_ms is None else f"at most {format_elapsed(limit_ms)}"


def _forecast_headline(forecast: GroupForecast) -> str:
    if forecast.service is ServiceImpact.UNINTERRUPTED:
        return f"{forecast.group} stays on {forecast.after}, without interruption"
    if forecast.service is ServiceImpact.INTERRUPTED:
        where = f"on {forecast.after} again" if forecast.after == forecast.before else f"on {forecast.after}"
        return f"{forecast.group} would come back {where}{_describe_recovery_time(forecast)}"
    if reason_code(forecast.then_cause) == "plan.still_unserved":
        return f"{forecast.group} is on {forecast.before} for now, and is NOT SERVED there"
    return (
        f"{forecast.group} stays stopped, as requested"
        if _is_stopped_on_request(forecast)
        else f"{forecast.group} would be DOWN, and stay down"
    )


def _is_stopped_on_request(forecast: GroupForecast) -> bool:
    return forecast.stopped and forecast.phase == "idle"


def _describe_recovery_time(forecast: GroupForecast) -> str:
    if not forecast.phases:
        return "" if forecast.assumed else f" after about {format_elapsed(forecast.outage_ms or 0)}"
    usual = (
        "; how fast is not measured yet"
        if forecast.usual_ms is None
        else f", usually within {format_elapsed(forecast.usual_ms)}"
    )
    return usual + ("" if forecast.limit_ms is None else f", {_describe_time_limit(forecast.limit_ms)}")

"""`hamailctl drill` injects a fault, measures the outage from outside, and writes a report."""

import sys
from functools import partial
from typing import Any

import click
from click.core import ParameterSource
from msgspec import Struct

from hamail.admin.drills import render
from hamail.admin.drills.abort import abort_drill
from hamail.admin.drills.probe_setup import ProbeOptions
from hamail.admin.drills.report import PASSED
from hamail.admin.drills.session import DrillOptions, DrillResult, DrillSession
from hamail.cli.app import App, ExitCode, redirect_to_devnull
from hamail.cli.commands.probe import account_from_options
from hamail.cli.option_values import ALL_DRILLS, FAR_TAKEOVER_DRILL, RESTORE_DRILL
from hamail.cli.procedures import Terminal
from hamail.core.model.base import NodeName
from hamail.core.model.node_report import MailPort
from hamail.monitoring.probe.connection import NEEDS_LOGIN
from hamail.monitoring.probe.delivery_check import ProbeAccount

# The drills that cause no fault have only these options.
OWN_OPTIONS = {RESTORE_DRILL: {"into", "repository", "dry_run"}, FAR_TAKEOVER_DRILL: {"dry_run"}}
DURATION_MS_MAX = 120_000  # The limit of --duration.


class DrillAbortDocument(Struct, frozen=True, kw_only=True):
    result: str
    fault: str
    node: NodeName


def drill(app: App, /, name: str | None, group: str | None, abort: bool, **given: Any) -> None:
    app.is_mutating = True
    if abort and given["dry_run"]:
        app.abort(ExitCode.USAGE, "--abort and --dry-run cannot be combined")
    if abort:
        ended = abort_drill(app.client, Terminal(app))
        app.print_json(DrillAbortDocument(result="done", fault=ended.fault, node=ended.target), "drill-abort")
        return
    if name is None:
        names = ", ".join(ALL_DRILLS)
        app.abort(ExitCode.USAGE, f"which drill? {names}", hint="Example: hamailctl drill switchover")
    _refuse_options_of_other_drills(name, set(given))
    if name == RESTORE_DRILL:
        from hamail.cli.commands import drill_restore  # Imported late, so that the other drills start faster.

        drill_restore.run(
            app, group or "", given["repository"], given["into"], yes=given["yes"], dry_run=given["dry_run"]
        )
        return
    if name == FAR_TAKEOVER_DRILL:
        from hamail.cli.commands import drill_far

        drill_far.run(app, group or "", yes=given["yes"], dry_run=given["dry_run"])
        return
    _run_fault_drill(app, name, group, given)


def _run_fault_drill(app: App, name: str, group: str | None, given: dict[str, Any]) -> None:
    _check_intervals(app, given)
    probe = ProbeOptions(
        command=given["prober"] or "",
        target=given["target"],
        every_ms=given["every_ms"],
        mail_every_ms=given["mail_every_ms"],
        account_for=partial(_probe_account, app, given),
    )
    options = DrillOptions(
        name=name,
        group=group,
        duration_ms=given["duration_ms"],
        resource=given["resource"],
        parent_folder=given["folder"],
        probe=probe,
    )
    result = DrillSession(app.client, Terminal(app), options).run(yes=given["yes"])
    try:
        _print_result(app, result)
    except OSError:  # The terminal is gone, and the report is in its folder.
        redirect_to_devnull(sys.stdout)
        redirect_to_devnull(sys.stderr)
    if result.report.verdict != PASSED:
        raise SystemExit(int(ExitCode.FAILED))


def _refuse_options_of_other_drills(name: str, options: set[str]) -> None:
    """Raise UsageError if the command line has an option that the drill `name` would ignore."""
    context = click.get_current_context()
    foreign: set[str] = set().union(*OWN_OPTIONS.values())
    if name in OWN_OPTIONS:
        foreign = options - {*OWN_OPTIONS[name], "yes"}
    for parameter in context.command.params:
        if parameter.name in foreign and context.get_parameter_source(parameter.name) is ParameterSource.COMMANDLINE:
            raise click.UsageError(f"{parameter.opts[0]} is not an option of drill {name}")


def _check_intervals(app: App, given: dict[str, Any]) -> None:
    if not 1000 <= given["duration_ms"] <= DURATION_MS_MAX:
        app.abort(ExitCode.USAGE, f"--duration must be between 1s and {DURATION_MS_MAX // 1000}s")
    if not 10 <= given["every_ms"] <= 1000:
        app.abort(ExitCode.USAGE, "--every must be between 10ms and 1s")
    if not 100 <= given["mail_every_ms"] <= 10_000:
        app.abort(ExitCode.USAGE, "--mail-every must be between 100ms and 10s")


def _probe_account(app: App, given: dict[str, Any], ports: list[MailPort]) -> ProbeAccount | None:
    logins = {name: any(port.service == name for port in ports) for name in NEEDS_LOGIN}
    return account_from_options(app, {**given, "sender": "", **logins})


def _print_result(app: App, result: DrillResult) -> None:
    report = result.report
    for problem in result.problems:
        click.echo(f"hamailctl: {problem}", err=True)
    app.print_json(result.document)
    app.print(f"drill {report.name}: {report.verdict}", "bold green" if report.verdict == PASSED else "bold red")
    for name, value in render.headline_figures(report):
        app.print(f"  {name:22} {value}")
    for text in report.deviations():
        app.print(f"  ! {text}", "yellow")
    app.print(f"Report: {result.folder / 'report.html'}, report.md, report.json; every connection: probe.jsonl")
    sys.stdout.flush()

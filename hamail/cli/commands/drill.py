"""`hamailctl drill` injects a fault, measures the outage from outside, and writes a report."""

import json
import os
import platform
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
import msgspec
from click.core import ParameterSource
from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import replace

from hamail.admin.drills import plan, render
from hamail.admin.drills.plan import DrillPlan, with_postscreen_delay
from hamail.admin.drills.probe import LocalProbe, Probe, RemoteProbe, wait_steady
from hamail.admin.drills.render import draw_timeline
from hamail.admin.drills.report import PASSED, Check, DrillReport
from hamail.admin.drills.runner import Drill
from hamail.api.client import ControlClient, ControlError
from hamail.cli.app import App, ExitCode, format_examples, json_command, yes_option
from hamail.cli.commands.probe import account_from_options, password_options
from hamail.cli.options import DurationMs
from hamail.core.model.api_requests import DrillRecordRequest, DrillRequest, EndDrillRequest
from hamail.core.model.base import NodeName
from hamail.core.model.drills import DRILL_MS_MIN, TEXT_CHARS_MAX, DrillOrder, DrillRecord, Fault
from hamail.core.model.node_report import MailPort, client_addresses, offered_ports, public_addresses
from hamail.core.model.state import ClusterState
from hamail.monitoring.probe import prober, result_records
from hamail.monitoring.probe.connection import (
    NEEDS_LOGIN,
    UNTRUSTED_PROXY_TEXT,
    first_usable_port,
    port_for_target,
    service_for_port,
)
from hamail.monitoring.probe.delivery_check import ProbeAccount
from hamail.system.text.names import did_you_mean

DRILL_NAMES = ("switchover", "service-kill", "node-loss", "network-loss", "storage-loss", "site-loss")
RESTORE = "restore"
RESTORE_OPTIONS = ("into", "repository")
BASELINE_S = 10.0
EVERY_MS = 20
MAIL_EVERY_MS = 200
DURATION_MS_MAX = 120_000
ABORT_TIMEOUT_S = 60.0
DRILLS_HELP = """\b
  switchover    a planned move
  service-kill  a mail service dies on the active node
  node-loss     the power of the active node is cut through its fence device
  network-loss  the active node loses its network
  storage-loss  the active node loses its file system (ext4, xfs)
  site-loss     the site of the active node is cut off, and no fence device is used
  restore       a whole backup is unpacked and read, beside the live mail
"""


class DrillDocument(DrillReport, frozen=True, kw_only=True):
    verdict: str
    rto_ms: int | None
    rpo: int | None
    deviations: tuple[str, ...]  # type: ignore[assignment]  # The base class has a method of this name.
    folder: str | UnsetType = UNSET


class DrillAbortDocument(Struct, frozen=True, kw_only=True):
    result: str
    fault: str
    node: NodeName


@click.command(
    help=f"""Cause a failure on purpose, watch it from outside, and write a report.

{DRILLS_HELP}
Asks before it does anything. Ctrl-C undoes what can be undone. All but switchover and restore need `drills = true`
under [allow] in node.toml of the node that carries it out. Run it on the witness: a probe on a mail server does not
see what clients see. Only restore is run on the active node, as root. The exit code is 1 if the drill does not pass.
""",
    epilog=format_examples(
        "hamailctl drill switchover mail",
        "hamailctl drill node-loss --user probe@example.org --password-file ~/.probe -o /root/drills",
        "hamailctl drill service-kill --resource postfix --yes",
        "hamailctl drill node-loss --prober 'ssh monitor hamailctl probe mail.example.org \\",
        "    --detail --for 0ms --until-eof --json -'",
        "hamailctl drill restore",
        "hamailctl drill --abort",
    ),
)
@click.argument("name", required=False, type=click.Choice((*DRILL_NAMES, RESTORE)), metavar="[NAME]")
@click.argument("group", required=False)
@click.option("--abort", is_flag=True, help="End the running drill, from any terminal.")
@click.option(
    "--target", metavar="HOST", help="Address to probe.  [default: the group's address, or its nodes' public ones]"
)
@click.option("--to", "recipient", metavar="ADDRESS", help="Mailbox for the probe's mails.  [default: --user]")
@click.option("--user", default="", help="Login for reading that mailbox. Without it, mail loss is not measured.")
@password_options
@click.option("--tls-name", metavar="NAME", default="", help="Name to expect in the certificate.  [default: --target]")
@click.option("--prober", metavar="COMMAND", help="Run the probe with this command, for example on another machine.")
@click.option("--every", "every_ms", type=DurationMs(), default=f"{EVERY_MS}ms", show_default=True)
@click.option("--mail-every", "mail_every_ms", type=DurationMs(), default=f"{MAIL_EVERY_MS}ms", show_default=True)
@click.option(
    "--duration",
    "duration_ms",
    type=DurationMs(),
    default="30s",
    show_default=True,
    help="How long the network or the site is lost.",
)
@click.option("--resource", default="", help="The resource that service-kill kills.  [default: the last service]")
@click.option("-o", "folder", type=click.Path(path_type=Path), default=Path(), help="Folder for the reports.")
@click.option(
    "--into",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Where restore unpacks the backup.  [default: this node's disk, or else the storage]",
)
@click.option("--repository", metavar="NAME", default="", help="The repository for restore, if there are several.")
@yes_option
@json_command
def drill(app: App, /, name: str | None, group: str | None, abort: bool, **given: Any) -> None:
    if abort:
        _abort_drill(app)
        return
    if name is None:
        names = ", ".join((*DRILL_NAMES, RESTORE))
        app.abort(ExitCode.USAGE, f"which drill? {names}", hint="Example: hamailctl drill switchover")
    _refuse_options_of_other_drills(name, set(given))
    if name == RESTORE:
        from hamail.cli.commands import drill_restore  # Imported late, so that the other drills start faster.

        drill_restore.run(app, group or "", given["repository"], given["into"], given["yes"])
        return
    state = app.client.state()
    chosen = _choose_group(app, state, group)
    plan = _make_plan(app, app.client, state, name, chosen, given)
    ports = [] if given["prober"] else _ports_to_probe(app, state, plan, given["target"])
    plan = with_postscreen_delay(plan, 1000 * max((port.delay_s for port in ports), default=0))
    folder = _create_report_folder(app, given["folder"], name)
    probe = None
    begun = False
    try:
        probe, services, every_ms = _start_probe(app, ports, _other_hosts(state, plan), folder, given)
        stopped = _InterruptFlag()
        run = Drill(app.client, plan, probe, services, lambda line: app.print(f"  {line}"), stopped)
        checks = _check_and_confirm(app, run, given)
        begun = True
        _run_and_report(app, run, stopped, checks, every_ms, folder, bool(given["prober"]))
    finally:
        if probe is not None:
            probe.stop()
        if not begun:
            _remove_folder(folder)


def _refuse_options_of_other_drills(name: str, options: set[str]) -> None:
    context = click.get_current_context()
    foreign = options - {*RESTORE_OPTIONS, "yes"} if name == RESTORE else set(RESTORE_OPTIONS)
    for one in context.command.params:
        if one.name in foreign and context.get_parameter_source(one.name) is ParameterSource.COMMANDLINE:
            raise click.UsageError(f"{one.opts[0]} is not an option of drill {name}")


def _choose_group(app: App, state: ClusterState, group: str | None) -> str:
    groups = sorted(state.spec.groups)
    if group is None and len(groups) == 1:
        return groups[0]
    if group not in groups:
        known = ", ".join(groups) or "there is none"
        app.abort(
            ExitCode.REFUSED if group else ExitCode.USAGE, f"which group? {known}{did_you_mean(group or '', groups)}"
        )
    return str(group)


def _make_plan(
    app: App, client: ControlClient, state: ClusterState, name: str, group: str, given: dict[str, Any]
) -> DrillPlan:
    if state.group(group).owner is None:
        app.abort(
            ExitCode.REFUSED,
            f"{group} is not running, so there is nothing to practise on",
            hint=f"hamailctl why {group}",
        )
    if not 1000 <= given["duration_ms"] <= DURATION_MS_MAX:
        app.abort(ExitCode.USAGE, f"--duration must be between 1s and {DURATION_MS_MAX // 1000}s")
    if not 10 <= given["every_ms"] <= 1000:
        app.abort(ExitCode.USAGE, "--every must be between 10ms and 1s")
    if not 100 <= given["mail_every_ms"] <= 10_000:
        app.abort(ExitCode.USAGE, "--mail-every must be between 100ms and 10s")
    objective = state.spec.objectives.rto_ms
    return plan.plan_drill(
        state, client.timings().timings, name, group, given["duration_ms"], given["resource"], objective
    )


def _create_report_folder(app: App, parent: Path, name: str) -> Path:
    folder = parent / f"drill-{name}-{time.strftime('%Y%m%d-%H%M%S')}"
    with app.abort_on_file_error(folder):
        folder.mkdir(parents=True)
    return folder


def _ports_to_probe(app: App, state: ClusterState, plan: DrillPlan, target: str | None) -> list[MailPort]:
    """Return one Postfix port and one Dovecot port, taken from the configuration of the active node."""
    spec = state.spec.groups[plan.group]
    found = []
    bare = [node for node in spec.nodes if not client_addresses(state.spec, spec, node)]
    if bare and not target:
        problem = f"{plan.group} has no floating address, and {bare[0]} has no public_address"
        app.abort(ExitCode.USAGE, f"{problem}: give the address to probe with --target")
    public = public_addresses(state.spec, spec, plan.source)
    report = app.client.reports().reports.get(plan.source)
    for choices in offered_ports(spec, [report] if report else [], public).values():
        port = port_for_target(target, choices) if target else first_usable_port(choices)
        if port is None:
            app.abort(
                ExitCode.REFUSED,
                f"port {choices[0].number} {UNTRUSTED_PROXY_TEXT}",
                hint="Name the proxy with --target",
            )
        found.append(port)
    if not found:
        app.abort(ExitCode.REFUSED, f"{plan.group} has no mail service that could be probed")
    return found


def _other_hosts(state: ClusterState, plan: DrillPlan) -> list[str]:
    """Return the public addresses of the spares, which senders try too if the group has no floating address."""
    spec = state.spec.groups[plan.group]
    return public_addresses(state.spec, spec, *(node for node in spec.nodes if node != plan.source))


def _start_probe(
    app: App, ports: list[MailPort], others: list[str], folder: Path, given: dict[str, Any]
) -> tuple[Probe, tuple[str, ...], int]:
    file = folder / "probe.jsonl"
    if given["prober"]:
        elsewhere = RemoteProbe(given["prober"], file)
        with app.abort_on(ExitCode.USAGE, OSError, ValueError, prefix="--prober: "):
            elsewhere.start()
        begin = next((line for line in elsewhere.lines() if isinstance(line, result_records.RunStart)), None)
        if begin is None:
            elsewhere.stop()
            app.abort(ExitCode.FAILED, f"--prober printed nothing: {elsewhere.problem or 'it needs --detail --json -'}")
        return elsewhere, tuple(begin.services), begin.every_ms
    services = tuple(service_for_port(port, given["target"], () if given["target"] else others) for port in ports)
    inside = LocalProbe(
        prober.ProbePlan(
            target=services[0].host,
            services=services,
            every_ms=given["every_ms"],
            for_ms=None,
            mail_every_ms=given["mail_every_ms"] if given["recipient"] or given["user"] else 0,
            account=_probe_account(app, given, ports),
            detail=True,
        ),
        file,
    )
    inside.start()
    return inside, tuple(s.name for s in services), given["every_ms"]


def _probe_account(app: App, given: dict[str, Any], ports: list[MailPort]) -> ProbeAccount | None:
    logins = {name: any(port.service == name for port in ports) for name in NEEDS_LOGIN}
    return account_from_options(app, {**given, "sender": "", **logins})


def _check_and_confirm(app: App, run: Drill, given: dict[str, Any]) -> list[Check]:
    """Run the drill's preflight checks, show its plan and ask for confirmation, without changing the cluster."""
    plan = run.plan
    checks = _run_preflight_checks(app, run, given)
    _print_plan(app, plan, checks)
    refused = [f"{c.name}: {c.detail}" if c.detail else c.name for c in checks if c.ok is False]
    if refused:
        app.abort(ExitCode.REFUSED, f"no-go: drill {plan.name} was not started; nothing was changed", refused)
    app.confirm(f"Start drill {plan.name} of {plan.group} on {plan.source}?", given["yes"])
    return checks


def _run_and_report(
    app: App, run: Drill, stopped: "_InterruptFlag", checks: list[Check], every_ms: int, folder: Path, elsewhere: bool
) -> None:
    client = app.client
    probe = run.probe
    started_ms = probe.now_ms()
    with stopped:
        run.run()
        app.print("  Reading the mail back.")
        probe.stop()
    report = run.complete_report(_initial_report(client, run.plan, every_ms, started_ms, checks, elsewhere))
    _write_report_files(app, folder, report, probe)
    _record_drill_result(app, client, report)
    _print_result(app, report, folder)


def _remove_folder(folder: Path) -> None:
    for file in folder.iterdir():
        file.unlink()
    folder.rmdir()


class _InterruptFlag:
    """The first Ctrl-C sets this flag, so that the drill can end cleanly. A second Ctrl-C exits at once."""

    def __init__(self) -> None:
        self._interrupt_count = 0
        self._old_handler: Any = None

    def __call__(self) -> bool:
        return self._interrupt_count > 0

    def __enter__(self) -> None:
        self._old_handler = signal.signal(signal.SIGINT, self._on_interrupt)

    def __exit__(self, *_: object) -> None:
        signal.signal(signal.SIGINT, self._old_handler)

    def _on_interrupt(self, *_: object) -> None:
        self._interrupt_count += 1
        if self._interrupt_count > 1:
            click.echo("\nexited immediately; end the fault with: hamailctl drill --abort", err=True)
            os._exit(130)


def _run_preflight_checks(app: App, run: Drill, given: dict[str, Any]) -> list[Check]:
    app.print(f"Checking whether drill {run.plan.name} of {run.plan.group} can start ...", "dim")
    checks = list(plan.precondition_checks(run.state(), run.client.status(), run.plan, here_only=not given["prober"]))
    if run.plan.name == plan.SITE_LOSS:
        checks += plan.site_checks(run.state(), run.client.status(), run.plan, run.client.timings().timings)
    checks += run.names.check()
    is_healthy = wait_steady(run.probe, run.services, BASELINE_S)
    checks.append(
        Check(
            name="the probe sees a healthy service",
            ok=is_healthy,
            detail=f"{' and '.join(run.services)} did not answer every time",
        )
    )
    if is_healthy and (mailbox := run.probe.check_mailbox()) is not None:
        checks.append(Check(name="the probe's mailbox can be read", ok=not mailbox, detail=mailbox))
    if all(check.ok is not False for check in checks):
        checks += map(run.rehearse, run.plan.site_nodes or (run.plan.node,))
    return checks


def _print_plan(app: App, plan: DrillPlan, checks: list[Check]) -> None:
    labels = {True: ("go", "green"), False: ("NO-GO", "bold red"), None: ("?", "yellow")}
    for check in checks:
        label, style = labels[check.ok]
        app.print(
            f"  {label:6}{check.name}" + (f": {check.detail}" if check.ok is False and check.detail else ""), style
        )
    app.print("What will happen:", "bold")
    for step in plan.expected.steps:
        app.print(f"  - {step}")
    app.print(f"Expected outage: about {plan.expected.rto_ms} ms = {plan.expected.basis}.")
    kind = "objective" if plan.expected.objective_ms is not None else "limit"
    app.print(f"It passes with at most {plan.expected.limit_ms} ms ({kind}), and with no acknowledged mail lost.")


def _initial_report(
    client: ControlClient, plan: DrillPlan, every_ms: int, started_ms: float, checks: list[Check], elsewhere: bool
) -> DrillReport:
    status = client.status()
    return DrillReport(
        id=f"{plan.name}-{round(started_ms)}",
        name=plan.name,
        cluster=status.cluster,
        group=plan.group,
        actor=os.environ.get("SUDO_USER") or os.environ.get("USER") or "root",
        probed_from="another machine" if elsewhere else platform.node(),
        every_ms=every_ms,
        config_revision=status.config_revision,
        started_ms=started_ms,
        ended_ms=started_ms,
        source=plan.source,
        checks=tuple(checks),
        expected=plan.expected,
    )


def _write_report_files(app: App, folder: Path, report: DrillReport, probe: Probe) -> None:
    files: dict[str, Callable[[], str]] = {
        "report.json": lambda: json.dumps(msgspec.to_builtins(drill_document(report)), indent=2) + "\n",
        "report.md": lambda: render.render_markdown(report),
        "report.html": lambda: render.render_html(report, draw_timeline(report, probe.lines())),
    }
    for name, make in files.items():
        try:
            (folder / name).write_text(make(), encoding="utf-8")
        except OSError as error:
            click.echo(f"hamailctl: {folder / name}: {error.strerror}", err=True)


def drill_document(report: DrillReport) -> DrillDocument:
    return DrillDocument(
        **msgspec.structs.asdict(report),
        rto_ms=report.rto_ms,
        rpo=report.rpo,
        verdict=report.verdict,
        deviations=report.deviations(),
    )


def _record_drill_result(app: App, client: ControlClient, report: DrillReport) -> None:
    """Store the drill's result in the cluster for `hamailctl status`. A failure to store it does not fail the drill."""
    record = DrillRecord(
        id=report.id,
        name=report.name,
        group=report.group,
        at_ms=round(report.started_ms),
        verdict=report.verdict,
        rto_ms=report.rto_ms,
        rpo=report.rpo,
        expected_rto_ms=report.expected.rto_ms,
        detail="; ".join(report.failures())[:TEXT_CHARS_MAX],
    )
    try:
        client.send_order(DrillRecordRequest(record=record))
    except ControlError as error:
        click.echo(f"hamailctl: the cluster did not record the result: {error.reason}", err=True)


def _print_result(app: App, report: DrillReport, folder: Path) -> None:
    app.print_json(replace(drill_document(report), folder=str(folder)))
    style = "bold green" if report.verdict == PASSED else "bold red"
    app.print(f"drill {report.name}: {report.verdict}", style)
    for name, value in render.headline_figures(report):
        app.print(f"  {name:22} {value}")
    for text in report.deviations():
        app.print(f"  ! {text}", "yellow")
    app.print(f"Report: {folder / 'report.html'}, report.md, report.json; every connection: probe.jsonl")
    sys.stdout.flush()
    if report.verdict != PASSED:
        raise SystemExit(int(ExitCode.FAILED))


def _abort_drill(app: App) -> None:
    """End the injected fault, and switch a node back on if the drill has switched it off."""
    client = app.client
    order = client.state().drill
    if order is None:
        app.abort(
            ExitCode.REFUSED,
            "no drill is under way",
            hint="To cancel a move, even that of a switchover drill: hamailctl cancel",
        )
    client.send_order(EndDrillRequest(reason="drill --abort"))
    app.print(f"Drill {order.fault} of {order.target} has ended. Its effects are undone as far as possible.")
    if order.fault is Fault.POWER_OFF and not order.rehearse:
        _power_on_after_fence(app, client, order)
    app.print_json(DrillAbortDocument(result="done", fault=order.fault, node=order.target), "drill-abort")


def _power_on_after_fence(app: App, client: ControlClient, order: DrillOrder) -> None:
    """Wait until the cluster has recorded the drill's target node as fenced, and only then switch it back on."""
    app.print(f"Waiting for the cluster to confirm that {order.target} is off.", "dim")
    until_s = time.monotonic() + ABORT_TIMEOUT_S
    while not _is_confirmed_off(client.state(), order.target):
        if time.monotonic() > until_s:
            app.print(f"{order.target} is not confirmed to be off: see hamailctl status.", "bold red")
            return
        time.sleep(0.2)
    body = DrillRequest(
        fault=Fault.POWER_ON,
        group=order.group,
        epoch=order.epoch,
        node=order.node,
        target=order.target,
        device=order.device,
        duration_ms=DRILL_MS_MIN,
        reason="drill --abort",
    )
    try:
        client.send_order(body)
        app.print(f"{order.target} is being switched on again by {order.node}.")
        until_s = time.monotonic() + ABORT_TIMEOUT_S
        while (now := client.state().drill) is not None and not now.result and time.monotonic() < until_s:
            time.sleep(0.2)
        client.send_order(EndDrillRequest(reason="drill --abort"))
    except ControlError as error:
        app.print(f"{order.target} was not switched on ({error.reason}): do it by hand.", "bold red")


def _is_confirmed_off(state: ClusterState, node: str) -> bool:
    known = state.node(node)
    held = any(g.owner == node for g in state.groups.values())
    return known.incarnation is None and known.fence is None and not held

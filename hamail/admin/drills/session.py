"""Runs one `hamailctl drill`: it plans, checks, asks, runs the drill, and writes and records the report.

A drill is not a `Procedure`. It changes nothing on this machine and needs no root, and the cluster itself holds its
fault. Once the fault is injected, the clean-up and the report depend neither on signals nor on the terminal.
"""

import json
import os
import platform
import shutil
import time
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import asdict, replace

from hamail.admin.drills import plan as planning
from hamail.admin.drills import probe_setup, render
from hamail.admin.drills.kinds import SITE_LOSS
from hamail.admin.drills.plan import DrillPlan
from hamail.admin.drills.probe import Probe, wait_steady
from hamail.admin.drills.probe_setup import ProbeOptions, RunningProbe
from hamail.admin.drills.report import Check, DrillReport
from hamail.admin.drills.runner import Drill
from hamail.admin.drills.stop_request import StopRequest
from hamail.admin.procedure.exit_codes import CommandFailed, ExitCode
from hamail.admin.procedure.model import Console
from hamail.admin.procedure.runner import require_yes
from hamail.api.client import ControlClient, ControlError
from hamail.core.model.api_requests import RecordDrillRequest
from hamail.core.model.drills import TEXT_CHARS_MAX, DrillRecord
from hamail.core.model.state import ClusterState
from hamail.system.errors import SetupError
from hamail.system.text.names import did_you_mean

BASELINE_S = 10.0  # How long to wait for steady answers from the mail services before the drill.
CHECK_LABELS = {True: ("go", "green"), False: ("NO-GO", "bold red"), None: ("?", "yellow")}


class DrillDocument(DrillReport, frozen=True, kw_only=True):
    """The report as JSON, with its computed values stored as fields."""

    verdict: str
    rto_ms: int | None
    rpo: int | None
    deviations: tuple[str, ...]  # type: ignore[assignment]  # The base class has a method of this name.
    folder: str | UnsetType = UNSET


@dataclass(frozen=True, kw_only=True)
class DrillOptions:
    name: str
    group: str | None
    duration_ms: int  # How long a fault such as the loss of the network lasts.
    resource: str  # The resource that the fault is aimed at, or "".
    parent_folder: Path  # The report's folder is created in this one.
    probe: ProbeOptions


@dataclass(frozen=True, kw_only=True)
class DrillResult:
    report: DrillReport
    folder: Path
    problems: list[str]  # The reasons why a file of the report was not written, or the result was not recorded.

    @property
    def document(self) -> DrillDocument:
        return replace(_document_of(self.report), folder=str(self.folder))


class DrillSession:
    """Runs one drill from the checks to the report. `run` does all of it."""

    def __init__(self, client: ControlClient, console: Console, options: DrillOptions) -> None:
        self._client = client
        self._console = console
        self._options = options
        self._problems: list[str] = []

    def run(self, *, yes: bool) -> DrillResult:
        options = self._options
        state = self._client.state()
        plan = self._make_plan(state)
        ports = []
        if not options.probe.command:
            ports = probe_setup.ports_to_probe(self._client, state.spec, plan, options.probe.target)
        plan = planning.with_postscreen_delay(plan, 1000 * max((port.delay_s for port in ports), default=0))
        stop = StopRequest()
        # The report's folder is deleted again if the drill never begins. The probe is stopped in any case.
        with stop.listening(), ExitStack() as cleanup_unless_begun, ExitStack() as cleanup:
            folder = self._create_folder()
            cleanup_unless_begun.callback(shutil.rmtree, folder)
            running_probe = probe_setup.start_probe(options.probe, state.spec, plan, ports, folder / "probe.jsonl")
            cleanup.callback(running_probe.probe.stop)
            drill = Drill(self._client, plan, running_probe.probe, running_probe.services, self._say, stop.is_set)
            checks = self._check_and_confirm(drill, yes=yes)
            stop.defer()  # From here on, a signal only asks the drill to stop, so that it still cleans up.
            cleanup_unless_begun.pop_all()
            report = self._run_drill(drill, running_probe, checks)
            self._write_report(folder, report, running_probe.probe)
            self._record_in_cluster(report)
        return DrillResult(report=report, folder=folder, problems=self._problems)

    def _say(self, line: str) -> None:
        with suppress(OSError):  # The terminal may be gone.
            self._console.say(f"  {line}")

    def _make_plan(self, state: ClusterState) -> DrillPlan:
        options = self._options
        group = _choose_group(state, options.group)
        if state.group(group).owner is None:
            raise SetupError(f"{group} is not running, so there is nothing to practise on", f"hamailctl why {group}")
        timings = self._client.timings().timings
        objective_ms = state.spec.objectives.rto_ms
        return planning.plan_drill(
            state, timings, options.name, group, options.duration_ms, options.resource, objective_ms
        )

    def _create_folder(self) -> Path:
        folder = self._options.parent_folder / f"drill-{self._options.name}-{time.strftime('%Y%m%d-%H%M%S')}"
        try:
            folder.mkdir(parents=True)
        except OSError as error:
            raise CommandFailed(ExitCode.USAGE, f"{folder}: {error.strerror or error}") from None
        return folder

    def _check_and_confirm(self, drill: Drill, *, yes: bool) -> list[Check]:
        """Run the drill's checks, show its plan and ask for confirmation, without changing the cluster."""
        plan = drill.plan
        self._console.say(f"Checking whether drill {plan.name} of {plan.group} can start ...", "dim")
        checks = self._run_checks(drill)
        self._show_plan(plan, checks)
        failed = tuple(_describe_check(check) for check in checks if check.ok is False)
        if failed:
            raise SetupError(f"no-go: drill {plan.name} was not started; nothing was changed", reasons=failed)
        if not yes:
            require_yes(self._console, f"Start drill {plan.name} of {plan.group} on {plan.source}?")
        return checks

    def _run_checks(self, drill: Drill) -> list[Check]:
        plan = drill.plan
        state = drill.state()
        status = self._client.status()
        checks = list(planning.precondition_checks(state, status, plan, here_only=not self._options.probe.command))
        if plan.name == SITE_LOSS:
            checks += planning.site_checks(state, status, plan, self._client.timings().timings)
        checks += drill.names.check()
        is_healthy = wait_steady(drill.probe, drill.services, BASELINE_S)
        detail = f"{' and '.join(drill.services)} did not answer every time"
        checks.append(Check(name="the probe sees a healthy service", ok=is_healthy, detail=detail))
        mailbox_error = drill.probe.check_mailbox() if is_healthy else None
        if mailbox_error is not None:
            checks.append(Check(name="the probe's mailbox can be read", ok=not mailbox_error, detail=mailbox_error))
        if all(check.ok is not False for check in checks):
            checks += map(drill.rehearse, plan.site_nodes or (plan.node,))
        return checks

    def _show_plan(self, plan: DrillPlan, checks: list[Check]) -> None:
        say = self._console.say
        expected = plan.expected
        for check in checks:
            label, style = CHECK_LABELS[check.ok]
            say(f"  {label:6}{_describe_check(check)}", style)
        say("What will happen:", "bold")
        for step in expected.steps:
            say(f"  - {step}")
        say(f"Expected outage: about {expected.rto_ms} ms = {expected.basis}.")
        kind = "limit" if expected.objective_ms is None else "objective"
        say(f"It passes with at most {expected.limit_ms} ms ({kind}), and with no acknowledged mail lost.")

    def _run_drill(self, drill: Drill, running: RunningProbe, checks: list[Check]) -> DrillReport:
        plan = drill.plan
        status = self._client.status()
        started_ms = running.probe.now_ms()
        report = DrillReport(
            id=f"{plan.name}-{round(started_ms)}",
            name=plan.name,
            cluster=status.cluster,
            group=plan.group,
            actor=os.environ.get("SUDO_USER") or os.environ.get("USER") or "root",
            probed_from="another machine" if self._options.probe.command else platform.node(),
            every_ms=running.every_ms,
            config_revision=status.config_revision,
            started_ms=started_ms,
            ended_ms=started_ms,
            source=plan.source,
            checks=tuple(checks),
            expected=plan.expected,
        )
        drill.run()
        self._say("Reading the mail back.")
        running.probe.stop()
        return drill.complete_report(report)

    def _write_report(self, folder: Path, report: DrillReport, probe: Probe) -> None:
        texts = {
            "report.json": json.dumps(msgspec.to_builtins(_document_of(report)), indent=2) + "\n",
            "report.md": render.render_markdown(report),
            "report.html": render.render_html(report, render.draw_timeline(report, probe.lines())),
        }
        for name, text in texts.items():
            try:
                (folder / name).write_text(text, encoding="utf-8")
            except OSError as error:
                self._problems.append(f"{folder / name}: {error.strerror}")

    def _record_in_cluster(self, report: DrillReport) -> None:
        """Store the result for `hamailctl status`. A failure to store it does not fail the drill."""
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
            self._client.send_order(RecordDrillRequest(record=record))
        except ControlError as error:
            self._problems.append(f"the cluster did not record the result: {error.reason}")


def _choose_group(state: ClusterState, group: str | None) -> str:
    groups = sorted(state.spec.groups)
    if group is None and len(groups) == 1:
        return groups[0]
    if group is None or group not in groups:
        known = ", ".join(groups) or "there is none"
        code = ExitCode.REFUSED if group else ExitCode.USAGE
        raise CommandFailed(code, f"which group? {known}{did_you_mean(group or '', groups)}")
    return group


def _describe_check(check: Check) -> str:
    return f"{check.name}: {check.detail}" if check.ok is False and check.detail else check.name


def _document_of(report: DrillReport) -> DrillDocument:
    return DrillDocument(
        **asdict(report), rto_ms=report.rto_ms, rpo=report.rpo, verdict=report.verdict, deviations=report.deviations()
    )

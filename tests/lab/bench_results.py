"""The bench's results, and the verdict on them.

Outages depend on the hardware, so they are judged by their ratio to another outage of the same run.
"""

import math
import statistics
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from rich import box
from rich.table import Table

from tests.lab import instruments
from tests.lab.oracle import Verdict
from tests.lab.report import seconds

DETECTION = {"default": "1s", "fast": "300ms"}
CPU, PSS = "idle active node, CPU s/min", "idle active node, PSS MB"
WAKEUPS_MAX = 30  # a second
ALWAYS = {
    PSS: 55,
    "idle spare node, PSS MB": 55,
    "status command, ms": 150,
    "switchover command ends after service is back, ms": 250,
    "restart of hamaild, longest gap, ms": 100,  # A shorter gap is only the probe's own jitter.
    "restart of hamaild, moves": 0,
    "restart of hamaild, old events logged": 0,
    "restart of the executor, shown as a lost lease": 0,
    "plan, time per group with 64 groups / with 8": 1.5,
    "64 groups: status command, ms": 1000,
    "64 groups: power cut, SMTP outage, ms": 3000,
}
TARGETS: dict[str, dict[str, float]] = {
    "default": {
        **ALWAYS,
        CPU: 1.0,
        "idle spare node, CPU s/min": 0.6,
        "idle active node, wake-ups/s": WAKEUPS_MAX,
        "idle spare node, wake-ups/s": WAKEUPS_MAX,
        "64 groups: idle active node, CPU s/min": 5.0,
    },
    "fast": {**ALWAYS, CPU: 3.0},
}
RIVAL = "keepalived-tuned"
# The highest ratio of an outage of hamail, with this setting, to the same outage of RIVAL.
RATIOS = {
    ("fast", "power cut, SMTP outage, ms"): 0.7,
    ("fast", "power cut, IMAP outage, ms"): 1.0,
    ("default", "switchover, SMTP outage, ms"): 0.7,
    ("default", "switchover, IMAP outage, ms"): 1.5,
}
# The highest ratio of a scenario's SMTP outage to that of another scenario, both under the mail load.
SCENARIO_RATIOS = {
    "silent_partition": ("power_cut", 1.6),
    "service_kill": ("switchover", 1.0),
    **dict.fromkeys(("reboot", "reboot_fence_broken", "poweroff", "poweroff_fence_broken"), ("switchover", 2.5)),
    **dict.fromkeys(("reboot_spare", "reboot_witness"), ("switchover", 0.5)),
}


@dataclass(frozen=True)
class Run:
    """One fault. Milliseconds; an outage without an end is LOST_MS."""

    setting: str
    scenario: str
    number: int
    active: str
    smtp_ms: float
    imap_ms: float
    start_ns: int
    end_ns: int
    moves: int = 0
    problem: str = ""
    double_active_ms: float = 0.0
    conclusive: bool = True


@dataclass
class Results:
    """All of one setting, or of one other cluster manager."""

    setting: str
    runs: list[Run] = field(default_factory=list)
    spurious_moves: int | None = None
    load_note: str = ""
    figures: dict[str, float] = field(default_factory=dict)
    mail: Verdict | None = None
    recorder_percent: float = 0.0
    problems: list[str] = field(default_factory=list)

    def of(self, scenario: str) -> list[Run]:
        return [run for run in self.runs if run.scenario == scenario]

    def document(self) -> dict[str, Any]:
        """The shape of build/bench.json for this setting: one number a run."""
        keys = ("smtp_ms", "imap_ms", "double_active_ms")
        measured = {run.scenario: self.of(run.scenario) for run in self.runs}
        scenarios = {n: {k: [round(getattr(run, k), 1) for run in runs] for k in keys} for n, runs in measured.items()}
        idle = {"cpu_s_per_min": self.figures.get(CPU), "pss_mb": self.figures.get(PSS)}
        load = {"spurious_moves": self.spurious_moves}
        return {"scenarios": scenarios, "load": load, "idle": idle, "figures": self.figures}


@dataclass(frozen=True)
class Check:
    what: str
    measured: str
    target: str
    passed: bool


def checks(results: Results, scenarios: list[str], load: bool) -> list[Check]:
    """Every line of the table for one setting. A part that could not be measured is among the problems."""
    found = _checks_with_mail(results, scenarios, load) if scenarios or load else []
    for name, value in results.figures.items():
        target = TARGETS.get(results.setting, {}).get(name, math.inf)
        found.append(Check(name, number(value), f"≤ {target:g}" if target < math.inf else "", value <= target))
    if results.problems:
        found.append(Check("problems", str(len(results.problems)), "0", False))
    return found


def _checks_with_mail(results: Results, scenarios: list[str], load: bool) -> list[Check]:
    found = []
    double = max((run.double_active_ms for run in results.runs), default=0.0)
    blind = sum(not run.conclusive for run in results.runs)
    remark = f", {blind} runs inconclusive" if blind else ""
    found.append(
        Check("two nodes active at once, worst run", f"{double:.0f} ms{remark}", "never", double == 0 and not blind)
    )
    if results.mail:
        lost = len(results.mail.lost) + len(results.mail.corrupt) + len(results.mail.phantom)
        found.append(
            Check("acknowledged messages lost", f"{lost} of {results.mail.acknowledged}", "0", results.mail.passed)
        )
    else:
        found.append(Check("acknowledged messages lost", "not measured", "0", False))
    for scenario in scenarios:
        for service in instruments.SERVICES:
            values = [getattr(run, f"{service}_ms") for run in results.of(scenario)]
            median = statistics.median(values) if values else math.inf
            spread = (
                f"{seconds(median)}  ({seconds(min(values))} to {seconds(max(values))})" if values else "not measured"
            )
            found.append(Check(f"with mail load: {scenario}, {service.upper()} outage", spread, "", bool(values)))
    if load:
        moved = "not measured" if results.spurious_moves is None else str(results.spurious_moves)
        found.append(Check("spurious moves on a busy machine", moved, "0", results.spurious_moves == 0))
    return found


def table(title: str, found: list[Check]) -> Table:
    result = Table(title=title, box=box.SIMPLE, title_justify="left")
    for column in ("what", "measured: median (range)", "target", ""):
        result.add_column(column, justify="left")
    for check in found:
        verdict = "[bold red]FAIL[/]" if not check.passed else "[green]pass[/]" if check.target else ""
        result.add_row(check.what, check.measured, check.target, verdict)
    return result


def ratios(measured: Mapping[str, Results]) -> list[Check]:
    """Judge every ratio of which both sides were measured."""
    found = []

    def judge(what: str, own: float | None, other: float | None, limit: float) -> None:
        if own and other:
            shown = f"{own / other:.2f}  ({seconds(own)} / {seconds(other)})"
            found.append(Check(what, shown, f"≤ {limit:g}", own <= limit * other))

    for (setting, name), limit in RATIOS.items():
        own, other = (measured[side].figures.get(name) if side in measured else None for side in (setting, RIVAL))
        judge(f"{name.removesuffix(', ms')}: {setting} / {RIVAL}", own, other, limit)
    for results in measured.values():
        for scenario, (base, limit) in SCENARIO_RATIOS.items():
            own, other = (statistics.median([r.smtp_ms for r in results.of(s)] or [0]) for s in (scenario, base))
            judge(f"{results.setting}: SMTP outage, {scenario} / {base}", own, other, limit)
    return found


def comparison(measured: Mapping[str, Results]) -> Table:
    """One column for each setting of hamail and for each peer."""
    titles = (f"hamail {DETECTION[name]}" if name in DETECTION else name for name in measured)
    result = Table("what", *titles, title="the same nodes, disk and services", box=box.SIMPLE, title_justify="left")
    for name in dict.fromkeys(name for r in measured.values() if r.setting not in DETECTION for name in r.figures):
        result.add_row(name, *(number(r.figures[name]) if name in r.figures else "-" for r in measured.values()))
    return result


def number(value: float) -> str:
    return f"{value:.0f}" if abs(value) >= 100 else f"{value:.3g}"

"""The bench's results, and the verdict on them.

A figure's name ends with its unit, and lower is better. Figures depend on the hardware, so they are compared with
others of the same run. A problem or a regression fails the bench. A goal is only shown, and so is an accepted
regression that stays within its bound.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from statistics import median
from typing import Any

from rich import box
from rich.table import Table

DETECTION = {"default": "1s", "fast": "300ms"}
RIVAL = "keepalived-tuned"
CPU = "idle active node, CPU s/min"
PSS = "idle active node, PSS MB"
HELD = "busy switchover, new senders are held, ms"
BEGIN = "switchover, from the command until the move begins, ms"

# docs/dev/bench.md gives the reasons for these limits of noise.
TIME_FACTOR = 1.2
TIME_JITTER_MS = 50
SLOWER_TURNS_SHARE = 0.9
RUNS_MIN = 4
COST_FACTORS = {"CPU s/min": 1.3, "wake-ups/s": 1.3, "PSS MB": 1.05}
RANDOM_COUNTS = ("cut off", "refused")
EXACT_COUNTS = ("old events logged", "shown as a lost lease")


@dataclass
class Results:
    """All that was measured of one setting of one version, or of one other cluster manager."""

    name: str
    samples: dict[str, list[float]] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)

    @property
    def figures(self) -> dict[str, float]:
        return {figure: median(values) for figure, values in self.samples.items()}

    def add(self, figure: str, value: float) -> None:
        if math.isfinite(value):
            self.samples.setdefault(figure, []).append(round(value, 2))
        else:
            self.problems.append(f"{figure} could not be measured")

    def document(self) -> dict[str, Any]:
        return {"figures": self.figures, "samples": self.samples, "problems": self.problems}


Measured = Mapping[str, Results]


def released_name(setting: str, version: str) -> str:
    return f"{setting} {version}"


@dataclass(frozen=True)
class Goal:
    """The highest value of a figure or, with `base`, its highest ratio to a figure of those results."""

    setting: str
    figure: str
    limit: float
    base: str = ""
    base_figure: str = ""  # By default, this is the same figure.

    def value(self, measured: Measured) -> float | None:
        """Return None unless all that the goal needs was measured."""
        figures = {name: results.figures for name, results in measured.items()}
        own = figures.get(self.setting, {}).get(self.figure)
        base = figures.get(self.base, {}).get(self.base_figure or self.figure) if self.base else 1
        return own / base if own is not None and base else None


def with_mail(scenario: str, service: str = "smtp") -> str:
    return f"with mail: {scenario}, {service.upper()} outage, ms"


OLD_DEFAULT = released_name("default", "0.3.0")
# The highest ratio of a scenario's SMTP outage to that of another scenario.
SCENARIO_RATIOS = {
    "silent_partition": ("power_cut", 1.6),
    "service_kill": ("switchover", 1.0),
    **dict.fromkeys(("reboot", "reboot_fence_broken", "poweroff", "poweroff_fence_broken"), ("switchover", 2.5)),
    **dict.fromkeys(("reboot_spare", "reboot_witness"), ("switchover", 0.5)),
}
GOALS = (
    Goal("default", HELD, 2000),
    Goal("default", "all busy switchovers, SMTP senders, cut off", 0),
    Goal("default", BEGIN, 1 / 3, OLD_DEFAULT),
    Goal("fast", "power cut, SMTP outage, ms", 0.7, RIVAL),
    Goal("fast", "power cut, IMAP outage, ms", 1.2, RIVAL),
    Goal("default", CPU, 0.5, OLD_DEFAULT),
    Goal("default", "idle spare node, CPU s/min", 0.5, OLD_DEFAULT),
    Goal("default", PSS, 55),
    Goal("default", "idle spare node, PSS MB", 55),
    Goal("default", "switchover, SMTP outage, ms", 0.7, RIVAL),
    Goal("default", "switchover, IMAP outage, ms", 1.5, RIVAL),
    Goal("default", "status command, ms", 150),
    Goal("default", "slowest help or Tab / --version", 1.5),
    Goal("default", "switchover command ends after service is back, ms", 250),
    Goal("default", "restart of hamaild, longest gap, ms", 100),  # A shorter gap is only the probe's own jitter.
    Goal("default", "plan, time per group with 64 groups / with 8", 1.5),
    Goal("default", "64 groups: status command, ms", 1000),
    Goal("default", "64 groups: power cut, SMTP outage, ms", 3000),
    Goal("default", "64 groups: idle active node, CPU s/min", 5),
    *(
        Goal("default", with_mail(scenario), limit, "default", with_mail(base))
        for scenario, (base, limit) in SCENARIO_RATIOS.items()
    ),
)


@dataclass(frozen=True)
class Accepted:
    """A regression that does not fail the bench, with any setting."""

    figure: str
    release: str  # It is accepted only against this release.
    bound: float  # the highest ratio of the figure's median to the release's
    reason: str


# docs/dev/figures.md lists these too.
ACCEPTED = (
    Accepted(
        figure=with_mail("service_kill"),
        release="0.3.0",
        bound=1.5,
        reason="hamail first asks systemd and the journal whether somebody has stopped Postfix on purpose.",
    ),
    Accepted(
        figure=f"64 groups: {PSS}",
        release="0.3.0",
        bound=1.08,
        reason="It is under 0.1 MB for each group, and no simple saving is known.",
    ),
)


class Verdict(Enum):
    """The value is what the table shows."""

    REGRESSION = "[bold red]REGRESSION[/]"
    ACCEPTED = "[yellow]accepted regression[/]"
    NO_REGRESSION = "no regression"
    NOT_JUDGED = "not judged"


def goals_met(measured: Measured) -> dict[Goal, bool]:
    """Judge each goal that was measured."""
    return {goal: value <= goal.limit for goal in GOALS if (value := goal.value(measured)) is not None}


def has_regressed(figure: str, now: Sequence[float], released: Sequence[float]) -> bool | None:
    """Return whether a figure is worse than noise explains, or None if it cannot be judged."""
    unit = figure.rpartition(", ")[2]
    new = median(now)
    old = median(released)
    if unit in COST_FACTORS:
        return new > COST_FACTORS[unit] * old
    if unit in EXACT_COUNTS:
        return new > old
    if unit in RANDOM_COUNTS:
        return new - old > 2 * math.sqrt(new + old)
    if not unit.endswith("ms") or min(len(now), len(released)) < RUNS_MIN:
        return None
    slower = [own > other for own, other in zip(now, released, strict=False)]  # A failed step leaves fewer runs.
    return new > max(TIME_FACTOR * old, old + TIME_JITTER_MS) and sum(slower) >= SLOWER_TURNS_SHARE * len(slower)


def acceptance(figure: str, version: str) -> Accepted | None:
    return next((row for row in ACCEPTED if (row.figure, row.release) == (figure, version)), None)


def judge(figure: str, now: Sequence[float], released: Sequence[float], version: str) -> Verdict:
    is_worse = has_regressed(figure, now, released) if released else None
    if is_worse is None:
        return Verdict.NOT_JUDGED
    if not is_worse:
        return Verdict.NO_REGRESSION
    accepted = acceptance(figure, version)
    if accepted and median(now) <= accepted.bound * median(released):
        return Verdict.ACCEPTED
    return Verdict.REGRESSION


def verdicts(results: Results, released: Results | None, version: str) -> dict[str, Verdict]:
    old = released.samples if released else {}
    return {figure: judge(figure, values, old.get(figure, ()), version) for figure, values in results.samples.items()}


def failures(measured: Measured, version: str) -> list[str]:
    """Return every reason for which the bench fails. `version` is the release that it compares with."""
    found = []
    for name, results in measured.items():
        found += [f"{name}: {problem}" for problem in results.problems]
        judged = verdicts(results, measured.get(released_name(name, version)), version)
        worse = [figure for figure, verdict in judged.items() if verdict is Verdict.REGRESSION]
        found += [f"{name}: worse than {version}: {figure}" for figure in worse]
    return found


def tables(measured: Measured, version: str) -> list[Table]:
    """Return a table for each setting beside the release, one for each other subject, and one of the goals."""
    found = []
    for name, results in measured.items():
        released = measured.get(released_name(name, version))
        if released:
            found.append(_comparison(results, released, version))
        elif not name.endswith(version):
            table = _table(name, "median (range)")
            for figure, values in results.samples.items():
                table.add_row(figure, _spread(values))
            found.append(table)
    goals = _table("goals", "as a ratio to", "measured", "at most", "")
    for goal, is_met in goals_met(measured).items():
        numbers = (number(goal.value(measured)), number(goal.limit))
        verdict = "[green]met[/]" if is_met else "[yellow]not met[/]"
        goals.add_row(f"{goal.setting}: {goal.figure}", goal.base_figure or goal.base, *numbers, verdict)
    return [table for table in (*found, goals) if table.rows]


def _comparison(results: Results, released: Results, version: str) -> Table:
    table = _table(f"{results.name} (detection = {DETECTION[results.name]})", "median (range)", version, "")
    for figure, verdict in verdicts(results, released, version).items():
        words = verdict.value
        if verdict is Verdict.ACCEPTED:
            accepted = acceptance(figure, version)
            words += f", up to {accepted.bound} times. {accepted.reason}"
        table.add_row(figure, _spread(results.samples[figure]), _spread(released.samples.get(figure)), words)
    return table


def _table(title: str, *columns: str) -> Table:
    return Table("what", *columns, title=title, box=box.SIMPLE, title_justify="left")


def _spread(values: Sequence[float] | None) -> str:
    if not values:
        return "-"
    middle = number(median(values))
    return f"{middle} ({number(min(values))} to {number(max(values))})" if len(values) > 1 else middle


def number(value: float) -> str:
    return f"{value:.0f}" if abs(value) >= 100 else f"{value:.3g}"

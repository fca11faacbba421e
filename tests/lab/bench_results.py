"""The bench's results, and the verdict on them.

A figure's name ends with its unit, and lower is better. Figures depend on the hardware, so they are compared with
others of the same run. A problem or a regression fails the bench. A goal is only shown, and so is an accepted
regression that stays within its bound.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from statistics import median
from typing import Any

from rich import box
from rich.table import Table

from hamail.core.model.executor_messages import DEFAULT_DETECTION_MS
from hamail.core.timing import guest_detection_ms

DETECTION = {"default": "1s", "fast": "300ms"}
KEEPALIVED = "keepalived-tuned"
PACEMAKER = "pacemaker-tuned"
CUT = "power cut"
SWITCHOVER = "switchover"
LONGEST_WAIT = "longest wait of any new client, ms"
GRANT = "power cut, until the grant, ms"
PSS = "idle active node, PSS MB"
HELD = "busy switchover, new senders are held, ms"
BEGIN = "switchover, from the command until the move begins, ms"

# docs/dev/bench.md gives the reasons for these limits of noise.
TIME_FACTOR = 1.2
TIME_JITTER_MS = 50
SLOWER_TURNS_SHARE = 0.9
RUNS_MIN = 4
COST_FACTORS = {"CPU s/min": 1.3, "wake-ups/s": 1.3, "PSS MB": 1.05}
RANDOM_COUNTS = ("cut off", "refused", "refused or reset")
EXACT_COUNTS = ("old events logged", "shown as a lost lease")


class MoreThan(float):
    """A time after which a client has given up, so the real time is longer."""


def middle(values: Sequence[float]) -> float:
    """Return the median, which is only a lower bound if a client has given up at or below it."""
    lower_half = sorted(values)[: len(values) // 2 + 1]
    return MoreThan(median(values)) if any(isinstance(one, MoreThan) for one in lower_half) else median(values)


@dataclass
class Results:
    """All that was measured of one setting of one version, or of one other cluster manager."""

    name: str
    samples: dict[str, list[float]] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)

    @property
    def figures(self) -> dict[str, float]:
        return {figure: middle(values) for figure, values in self.samples.items()}

    def add(self, figure: str, value: float) -> None:
        if math.isfinite(value):
            self.samples.setdefault(figure, []).append(value if isinstance(value, MoreThan) else round(value, 2))
        else:
            self.problems.append(f"{figure} could not be measured")

    def document(self) -> dict[str, Any]:
        def saved(value: float) -> float | dict[str, float]:
            return {"more_than": value} if isinstance(value, MoreThan) else value

        return {
            "figures": {figure: saved(value) for figure, value in self.figures.items()},
            "samples": {figure: list(map(saved, values)) for figure, values in self.samples.items()},
            "problems": self.problems,
        }


Measured = Mapping[str, Results]


def released_name(setting: str, version: str) -> str:
    return f"{setting} {version}"


def outage(what: str, service: str) -> str:
    return f"{what}, {service.upper()} outage, ms"


def with_mail(scenario: str, service: str = "smtp") -> str:
    return outage(f"with mail: {scenario}", service)


def refused(what: str, service: str) -> str:
    return f"{what}, {service.upper()} clients, refused or reset"


def longest_wait(what: str) -> str:
    return f"{what}, {LONGEST_WAIT}"


def longest_answered_wait(what: str) -> str:
    return f"{what}, longest wait of a new client that got an answer, ms"


def noticed(what: str) -> str:
    return f"{what}, from the spare's first greeting until an idle client notices, ms"


def new_mail(what: str) -> str:
    return f"{what}, until an idle client has a new mail, ms"


@dataclass(frozen=True)
class Goal:
    """The highest value of a figure or, with `peer`, its highest ratio to that peer's."""

    subject: str
    figure: str
    limit: float
    peer: str = ""
    summary: Callable[[Sequence[float]], float] = middle  # of the runs

    def value(self, measured: Measured) -> float | None:
        """Return None unless all that the goal needs was measured."""

        def of(name: str) -> float | None:
            values = measured[name].samples.get(self.figure) if name in measured else None
            return self.summary(values) if values else None

        own = of(self.subject)
        if own is None or not self.peer:
            return own
        return own / base if (base := of(self.peer)) else None


BEYOND_DETECTION_MS = 200
SETUP_LIMITS_MS = {
    "shared-physical": DEFAULT_DETECTION_MS + BEYOND_DETECTION_MS,
    "shared-virtual": guest_detection_ms() + BEYOND_DETECTION_MS,
    "shared-virtual-off": 1500,
}
GOALS = (
    # The goals for idle and refused clients must hold in every run.
    *(Goal(subject, noticed(CUT), 1000, summary=max) for subject in ("fast", *SETUP_LIMITS_MS)),
    Goal("fast", outage(CUT, "smtp"), 0.5, PACEMAKER),
    Goal("fast", outage(CUT, "imap"), 0.5, PACEMAKER),
    Goal("fast", outage(CUT, "smtp"), 1.2, KEEPALIVED),
    Goal("fast", outage(SWITCHOVER, "smtp"), 1.3, KEEPALIVED),
    *(Goal("fast", refused(SWITCHOVER, service), 0, summary=max) for service in ("smtp", "imap")),
    *(Goal(subject, outage(CUT, "smtp"), limit_ms) for subject, limit_ms in SETUP_LIMITS_MS.items()),
    Goal("rented-simulated", GRANT, 6200),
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
        figure=PSS,
        release="0.5.0",
        bound=1.16,
        reason="A further process lists the clients, so that the idle ones notice a failover at once.",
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
    if figure.endswith(LONGEST_WAIT):
        return None  # Chance decides whether a power cut comes between a client's handshake and its greeting.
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
    goals = _table("goals", "", "measured", "at most", "")
    for goal, is_met in goals_met(measured).items():
        numbers = (number(goal.value(measured)), number(goal.limit))
        verdict = "[green]met[/]" if is_met else "[yellow]not met[/]"
        how = f"ratio to {goal.peer}" if goal.peer else "worst run" if goal.summary is max else "median"
        goals.add_row(f"{goal.subject}: {goal.figure}", how, *numbers, verdict)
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
    usual, least, most = (number(summary(values)) for summary in (middle, min, max))
    return usual if least == most else f"{usual} ({least} to {most})"


def number(value: float) -> str:
    if isinstance(value, MoreThan):
        return f"more than {value // 1000:.0f} s"
    return f"{value:.0f}" if abs(value) >= 100 else f"{value:.3g}"

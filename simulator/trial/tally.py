"""A tally counts what happened in trials. Tallies can be added up in any order."""

from msgspec import Struct, field

from hamail.core.model.base import Evidence, GroupName, LogIndex
from hamail.core.model.reason import reason_code
from hamail.core.model.state import ClusterState, Trigger
from simulator.checkers.feature_coverage import PAIRS, PLANNED_TRIGGERS
from simulator.faults import EVERY_KIND, KINDS


class Tally(Struct, kw_only=True):
    seeds: int = 0
    simulated_ms: int = 0
    events: int = 0
    faults: dict[str, int] = field(default_factory=dict)
    failovers: int = 0  # A group came up on another node after a failure.
    unfenced: int = 0  # In this many of the failovers, only the end of a lease allowed the start.
    ran_on: int = 0  # A group was granted while its former owner still had resources of it.
    returns: int = 0  # A group came up again on the same node.
    ordered: int = 0  # A group moved because of a command or a plan.
    mails: int = 0  # This counts acknowledged mails, but only in trials that reached their final audit.
    # These are the times from a repair until the groups were served again.
    recovered_ms: list[int] = field(default_factory=list)
    violations: int = 0
    excused: int = 0  # This counts the seeds in which a hazard excused a broken rule.
    voter_changes: int = 0
    gateway_moves: int = 0
    client_moves: int = 0
    # This counts correct forecasts, by the fault and its result.
    forecasts: dict[str, int] = field(default_factory=dict)
    # This counts the groups that were served after a night, and the others by the name of their exception.
    nights: dict[str, int] = field(default_factory=dict)
    # This counts the failovers during which two features were both in use.
    crossed: dict[str, int] = field(default_factory=dict)
    cpu_s: float = 0.0

    def add(self, other: "Tally") -> None:
        self.seeds += other.seeds
        self.simulated_ms += other.simulated_ms
        self.events += other.events
        for mine, theirs in (
            (self.faults, other.faults),
            (self.forecasts, other.forecasts),
            (self.nights, other.nights),
            (self.crossed, other.crossed),
        ):
            for name, count in theirs.items():
                mine[name] = mine.get(name, 0) + count
        self.failovers += other.failovers
        self.unfenced += other.unfenced
        self.ran_on += other.ran_on
        self.returns += other.returns
        self.ordered += other.ordered
        self.mails += other.mails
        self.recovered_ms += other.recovered_ms
        self.violations += other.violations
        self.excused += other.excused
        self.voter_changes += other.voter_changes
        self.gateway_moves += other.gateway_moves
        self.client_moves += other.client_moves
        self.cpu_s += other.cpu_s


class MoveCounter:
    """This counts finished moves. Call `update` often, because the state only keeps the latest moves."""

    def __init__(self, tally: Tally) -> None:
        self._tally = tally
        self._seen: set[tuple[GroupName, LogIndex]] = set()

    def update(self, state: ClusterState) -> None:
        for move in state.moves:
            key = (move.group, move.id)
            if move.result != "done" or key in self._seen:
                continue
            self._seen.add(key)
            self._tally.gateway_moves += move.trigger is Trigger.GATEWAY_LOST
            self._tally.client_moves += reason_code(move.reason) == "clients.move"
            if move.trigger in PLANNED_TRIGGERS:
                self._tally.ordered += move.trigger is not Trigger.FIRST_START
            elif move.source in (None, move.target):
                self._tally.returns += 1
            else:
                self._tally.failovers += 1
                self._tally.unfenced += move.evidence is Evidence.EXPIRED


# This module formats the totals of a run for people to read.


def per_cpu_minute(total: Tally, amount: float) -> float:
    return amount / max(total.cpu_s / 60, 1e-9)


def progress(total: Tally) -> str:
    hours = total.simulated_ms / 3_600_000
    return (
        f"simulate: {total.seeds} seeds, {hours:.1f} h, {sum(total.faults.values())} faults, "
        f"{total.failovers} failovers ({total.unfenced} on a lease's end, {total.ran_on} beside a former owner), "
        f"{total.violations} violations, {per_cpu_minute(total, hours):.1f} h/CPU min"
    )


def quantile_s(values: list[int], part: float) -> float:
    """Return a quantile of durations in milliseconds, converted to seconds."""
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(part * len(ordered)))] / 1000 if ordered else 0.0


def table(total: Tally, first: int, wall_s: float) -> str:
    hours = total.simulated_ms / 3_600_000
    rows = (
        ("simulated hours", f"{hours:.1f}"),
        ("faults injected", f"{sum(total.faults.values())}"),
        ("failovers without a fence", f"{total.unfenced}"),
        ("grants beside a former owner", f"{total.ran_on}"),
        ("mails acknowledged", f"{total.mails}"),
        ("came back in place", f"{total.returns}"),
        ("ordered moves", f"{total.ordered}"),
        ("changes of the voters", f"{total.voter_changes}"),
        ("moves for a lost gateway", f"{total.gateway_moves}"),
        ("moves for clients that were shut out", f"{total.client_moves}"),
        ("forecasts that came true", f"{sum(total.forecasts.values())}"),
        *((f"  {name}", f"{count}") for name, count in sorted(total.forecasts.items())),
        ("nights without an administrator", f"{sum(total.nights.values())}"),
        *((f"  {name}", f"{count}") for name, count in sorted(total.nights.items())),
        ("pairs of features crossed", f"{len(total.crossed)} of {len(PAIRS)}, in this many failovers each:"),
        *((f"  {pair}", f"{total.crossed.get(pair, 0)}") for pair in PAIRS if total.crossed),
        (
            "a healed core served",
            f"p50 {quantile_s(total.recovered_ms, 0.5):.1f} s, p99 {quantile_s(total.recovered_ms, 0.99):.1f} s",
        ),
        ("seeds with a declared price", f"{total.excused}"),
        ("CPU minutes", f"{total.cpu_s / 60:.1f} ({wall_s / 60:.1f} min by the wall clock)"),
        ("simulated hours per CPU minute", f"{per_cpu_minute(total, hours):.1f}"),
        ("failovers per CPU minute", f"{per_cpu_minute(total, total.failovers):.0f}"),
        ("seeds", f"{total.seeds} (from {first})"),
        ("failovers completed", f"{total.failovers}"),
        ("violations", f"{total.violations}"),
    )
    drawn = (kind for name, kind in EVERY_KIND.items() if name in KINDS or name in total.faults)
    kinds = sorted(drawn, key=lambda k: (k.rows, k.name))
    by_kind = [
        f"  {','.join(map(str, kind.rows)):>8}  {kind.name:32} {total.faults.get(kind.name, 0):8}" for kind in kinds
    ]
    lines = [f"simulate: {name:36} {value}" for name, value in rows]
    return "\n".join(["simulate: faults by row of the fault table and kind", *by_kind, *lines])

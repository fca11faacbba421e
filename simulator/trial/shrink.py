"""Shrinking reduces a failing plan to what the failure needs: fewer faults, a simpler cluster, and simpler faults."""

import re
from collections.abc import Callable, Iterator
from typing import Any

from msgspec.structs import replace

from simulator.checkers.findings import Crash, Violation
from simulator.faults import Fault
from simulator.trial.plan import Plan, Regression
from simulator.trial.run import Run

TRIES_MAX = 400
TRIES_PER_LINE = 10
SIMPLER_MS = (0, 100, 1000)

Log = Callable[[str], None]
Judge = Callable[[Plan], str]


def judge(plan: Plan) -> str:
    """Run the plan, and return its violation, or "" if there is none."""
    try:
        Run(plan).go()
    except (Violation, Crash) as violation:
        return str(violation)
    return ""


def failure_kind(message: str) -> str:
    """Return the code of the broken rule, or else the message without the numbers of this particular run."""
    first = message.splitlines()[0].split(" s: ", 1)[-1] if message else ""
    named = re.match(r"[SLO]\d+\w?(?=:)", first)
    return named[0] if named else re.sub(r"[0-9.]+", "#", first)[:30]


class Shrinker:
    def __init__(self, plan: Plan, verdict: str, judge: Judge, log: Log) -> None:
        self.plan = plan
        self.verdict = verdict
        self._failure_kind = failure_kind(verdict)
        self._judge = judge
        self._log = log
        self._tries = 0

    def accepts(self, plan: Plan) -> bool:
        """Adopt the plan and return True if it still fails in the same way."""
        if self._tries >= TRIES_MAX:
            return False
        self._tries += 1
        if self._tries % TRIES_PER_LINE == 0:
            self._log(f"try {self._tries} of at most {TRIES_MAX}, with {len(self.plan.faults)} faults left")
        verdict = self._judge(plan)
        if not verdict or failure_kind(verdict) != self._failure_kind:
            return False
        self.plan, self.verdict = plan, verdict
        return True

    def run(self) -> None:
        self._end_early()
        before = -1
        while before != len(self.plan.faults):
            before = len(self.plan.faults)
            self._drop_faults()
        self._log(f"{before} faults are left after {self._tries} tries")
        self._simplify_cluster()
        for number in range(len(self.plan.faults)):
            self._simplify_fault(number)
        self._drop_faults()

    def _end_early(self) -> None:
        """Drop the faults after the failure, and the phases of the trial that it does not need."""
        run = Run(self.plan)
        try:
            run.go()
        except (Violation, Crash):
            kept = self.plan.faults[: sum(run.tally.faults.values())]
            self.accepts(replace(self.plan, faults=kept))
        self.accepts(replace(self.plan, broken={}))
        self.accepts(replace(self.plan, helped_ms=0))
        if self.plan.probes:
            self.accepts(replace(self.plan, probes=()))
        if self.plan.last_loss:
            self.accepts(replace(self.plan, last_loss=None))

    def _drop_faults(self) -> None:
        """Try to drop halves of the faults, then quarters, and so on down to single faults."""
        size = max(1, len(self.plan.faults) // 2)
        while True:
            at = 0
            while at < len(self.plan.faults):
                kept = self.plan.faults[:at] + self.plan.faults[at + size :]
                if not self.accepts(self._with(kept)):
                    at += size
            if size == 1:
                return
            size //= 2

    def _with(self, faults: tuple[Fault, ...]) -> Plan:
        return replace(self.plan, faults=faults)

    def _simplify_cluster(self) -> None:
        s = self.plan.settings
        changes: tuple[dict[str, Any], ...] = (
            {"late_share": 0.0},
            {"rates_ppm": {}},
            {"groups": s.groups[-1:]},
            {"levels": 1},
            {"log": "perfect"},
            {"start_ms": {}},
            {"stop_ms": {}},
            {"returns_ms": {}},
        )
        for change in changes:
            self.accepts(replace(self.plan, settings=replace(self.plan.settings, **change)))
        if self.plan.faults:
            after_last_ms = self.plan.faults[-1].at_ms + 1000
            if self.plan.chaos_ms > after_last_ms:
                self.accepts(replace(self.plan, chaos_ms=after_last_ms))

    def _simplify_fault(self, number: int) -> None:
        """Try to make one fault earlier or shorter, or to round its times."""
        for candidate in self._variants(number):
            faults = list(self.plan.faults)
            if number >= len(faults) or candidate == faults[number]:
                continue
            faults[number] = candidate
            self.accepts(self._with(tuple(sorted(faults, key=lambda f: f.at_ms))))

    def _variants(self, number: int) -> Iterator[Fault]:
        fault = self.plan.faults[number]
        floor_ms = self.plan.faults[number - 1].at_ms if number else 0
        for at_ms in (floor_ms, (floor_ms + fault.at_ms) // 2, fault.at_ms // 1000 * 1000):
            if floor_ms <= at_ms < fault.at_ms:
                yield replace(fault, at_ms=at_ms)
        for key, value in fault.parameters.items():
            if key.endswith("_ms") and isinstance(value, int | float):
                for simpler in SIMPLER_MS:
                    if simpler < value:
                        yield replace(self.plan.faults[number], parameters={**fault.parameters, key: simpler})


def shrink(plan: Plan, judge: Judge = judge, log: Log = lambda _words: None) -> tuple[Plan, Regression]:
    """Return the smallest plan found that fails in the same way. Raises ValueError if the plan does not fail."""
    verdict = judge(plan)
    if not verdict:
        raise ValueError("this plan violates nothing")
    shrinker = Shrinker(plan, verdict, judge, log)
    shrinker.run()
    return shrinker.plan, Regression(found=shrinker.verdict.splitlines()[0], plan=shrinker.plan)


def replay(plan: Plan, found: Regression) -> tuple[str, str]:
    """Run the plan. Return a report of its faults and events, and its failure, or "" if there is none."""
    run = Run(plan)
    ended = ""
    try:
        run.go()
    except (Violation, Crash) as violation:
        ended = str(violation).splitlines()[0]
    s = plan.settings
    head = [
        f"found: {found.found}",
        f"cluster: {', '.join(s.mail)} and {', '.join(s.witnesses) or 'no witness'}; requires {s.requires}, "
        f"detection {s.detection_ms} ms, log {s.log}, groups {', '.join(s.groups)}, seed {s.seed}",
        f"not nodes at first: {', '.join(s.outside) or 'none'}; copies: {s.copies or 'none'}; "
        f"second addresses: {', '.join(s.second) or 'none'}; gateway: {s.gateway}; last loss: {plan.last_loss}",
        f"{len(plan.faults)} faults, {plan.chaos_ms} ms of chaos, stays broken: {plan.broken or 'nothing'}",
        *(f"  {fault.describe()}" for fault in plan.faults),
        "what happened:",
    ]
    return "\n".join([*head, run.world.recent(), f"ended: {ended or 'without a violation'}"]), ended

"""The command behind `make simulate`: runs seeds in order, adds up what they show, and cuts down what fails."""

import argparse
import multiprocessing
import platform
import signal
import subprocess
import sys
import time
from collections.abc import Generator, Iterable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import msgspec
from msgspec import Struct

from hamail.model.spec import Requirement
from simulator.checkers.violation import Crash, Violation
from simulator.logs.build import LogKind
from simulator.logs.quiet import quiet
from simulator.trial.copies import with_copies
from simulator.trial.draw import draw
from simulator.trial.nodes import with_node_changes
from simulator.trial.pace import PACES, Pace, pace_of, plan
from simulator.trial.plan import Plan, load
from simulator.trial.report import progress, table
from simulator.trial.run import Run
from simulator.trial.shrink import shrink, timeline
from simulator.trial.tally import Tally

PROGRESS_S = 10.0
SEEDS_MAX = 100_000_000
SHRUNK_MAX = 3  # of the failing seeds of one batch
INTERRUPTED = 130  # exit code
BUILD = Path("build")


class Result(Struct):
    seed: int
    tally: Tally
    violation: str = ""


class Goal(Struct, frozen=True):
    """A run ends when it has reached all of these."""

    seeds: int = 0
    hours: float = 0.0
    failovers: int = 0

    def reached(self, total: Tally) -> bool:
        long_enough = total.simulated_ms >= self.hours * 3_600_000
        return long_enough and total.seeds >= self.seeds and total.failovers >= self.failovers


class Choice(Struct, frozen=True):
    """What is not left to the seed."""

    only: tuple[str, ...] = ()
    log: str = ""
    requires: str = ""
    pace: str = ""
    copies: bool = False
    nodes: bool = False

    def plan(self, seed: int) -> Plan:
        if self.nodes:
            return with_node_changes(
                draw(seed, self.only, requires=Requirement(self.requires) if self.requires else None)
            )
        return with_copies(self._plain(seed)) if self.copies else self._plain(seed)

    def _plain(self, seed: int) -> Plan:
        log: LogKind | None = self.log or None  # type: ignore[assignment]  # argparse has checked it
        requires = Requirement(self.requires) if self.requires else None
        if self.only:
            return draw(seed, self.only, log, requires)
        pace: Pace = self.pace or pace_of(seed)  # type: ignore[assignment]  # argparse has checked it
        return plan(seed, pace, log, requires)


def say(words: str) -> None:
    sys.stdout.write(words + "\n")
    sys.stdout.flush()


def commit() -> str:
    """The commit that this code is from, with "-dirty" if files were changed since."""
    command = ["git", "describe", "--always", "--dirty", "--exclude=*"]
    try:
        return subprocess.check_output(command, cwd=Path(__file__).parent, text=True).strip()
    except (OSError, subprocess.CalledProcessError):
        return "unknown"


def trial(choice: Choice, seed: int) -> Result:
    run = Run(choice.plan(seed))
    try:
        return Result(seed, run.go())
    except (Violation, Crash) as violation:
        return Result(seed, run.tally, str(violation))


def results(choice: Choice, seeds: Iterable[int], jobs: int) -> Generator[Result, None, None]:
    """In the order of the seeds, however many processes there are: the sum is the same."""
    if jobs <= 1:
        yield from map(partial(trial, choice), seeds)
        return
    # Workers are never renewed: a fork beside threads may hang.
    with multiprocessing.get_context("fork").Pool(jobs, _leave_signals_to_the_parent) as pool:
        waiting: list[multiprocessing.pool.AsyncResult[Result]] = []
        upcoming = iter(seeds)
        for seed in upcoming:
            waiting.append(pool.apply_async(trial, (choice, seed)))
            if len(waiting) >= 2 * jobs:
                yield waiting.pop(0).get()
        for rest in waiting:
            yield rest.get()


def _leave_signals_to_the_parent() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)


def simulate(choice: Choice, first: int, goal: Goal, jobs: int) -> tuple[Tally, list[Result]]:
    """Until the goal is reached, or until Ctrl-C. Only seeds that were run to their end count."""
    total, failed, told_s = Tally(), [], time.monotonic()
    seeds = range(first, first + (SEEDS_MAX if goal.hours or goal.failovers else goal.seeds))
    with suppress(KeyboardInterrupt), closing(results(choice, seeds, jobs)) as coming:
        for result in coming:
            total.add(result.tally)
            if result.violation:
                failed.append(result)
                say(f"simulate: seed {result.seed}: {result.violation.splitlines()[0]}")
            if time.monotonic() - told_s > PROGRESS_S:
                told_s = time.monotonic()
                say(progress(total))
            if goal.reached(total):
                break
    return total, failed


def explain(plan: Plan, name: str) -> None:
    """Cut it down, tell it, and keep it."""
    shrunk, found = shrink(plan, say=lambda words: say(f"  {words}"))
    say(timeline(shrunk, found))
    path = BUILD / "regressions" / f"{name}.json"
    found.save(path)
    say(f"simulate: kept as {path}; move it to tests/simulation/regressions when it is fixed")


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="make simulate", description=__doc__)
    parser.add_argument("--seeds", type=int, default=200)
    parser.add_argument("--hours", type=float, default=0.0, help="simulated hours, instead of a number of seeds")
    parser.add_argument("--failovers", type=int, default=0, help="like --hours; with both, both must be reached")
    parser.add_argument("--from", type=int, default=1, dest="first", help="the first seed")
    parser.add_argument("--jobs", type=int, default=2)
    parser.add_argument("--json", type=Path, default=BUILD / "simulate.json")
    parser.add_argument("--log", choices=("perfect", "raft", "malicious"), default="")
    parser.add_argument("--requires", choices=[str(r) for r in Requirement], default="")
    parser.add_argument("--pace", choices=PACES, default="", help="how fast faults follow each other; mixed by default")
    parser.add_argument("--only", nargs="*", default=(), help="these kinds of faults only")
    parser.add_argument("--copies", action="store_true", help="with a replicated disk or database in each group")
    parser.add_argument("--nodes", action="store_true", help="nodes are added, removed and replaced meanwhile")
    parser.add_argument("--no-shrink", action="store_true")
    parser.add_argument("--plan", type=Path, help="run the plan in this file instead, and tell it")
    given = parser.parse_args(arguments)
    quiet()
    if given.plan:
        regression = load(given.plan)
        say(timeline(regression.plan, regression))
        return 0
    choice = Choice(tuple(given.only), given.log, given.requires, given.pace, given.copies, given.nodes)
    goal = Goal(hours=given.hours, failovers=given.failovers) if given.hours or given.failovers else Goal(given.seeds)
    code = {"commit": commit(), "python": f"{platform.python_implementation()} {platform.python_version()}"}
    say(f"simulate: commit {code['commit']}, {code['python']}, seeds from {given.first}")
    began_s = time.monotonic()
    total, failed = simulate(choice, given.first, goal, given.jobs)
    say(table(total, given.first, time.monotonic() - began_s))
    given.json.parent.mkdir(parents=True, exist_ok=True)
    report = {**code, "first_seed": given.first, "total": total, "failed": failed, "choice": choice}
    given.json.write_bytes(msgspec.json.format(msgspec.json.encode(report), indent=1))
    if not goal.reached(total):
        say(f"simulate: interrupted; continue with --from {given.first + total.seeds}")
        return 1 if failed else INTERRUPTED
    for result in failed[: 0 if given.no_shrink else SHRUNK_MAX]:
        say(f"\nsimulate: seed {result.seed} is cut down")
        explain(choice.plan(result.seed), f"seed-{result.seed}")
    return 1 if failed else 0

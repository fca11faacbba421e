"""This command is behind `make simulate`. It runs seeds in order, adds up the results, and shrinks failing plans."""

import argparse
import math
import multiprocessing
import platform
import signal
import sys
import time
from collections.abc import Generator, Iterable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import msgspec
from msgspec import Struct

from hamail.core.model.cluster_spec import FAILOVER_PROOFS, RequiredProof
from hamail.system import programs
from simulator.checkers.findings import Crash, Violation
from simulator.logs.raft import silence_logging
from simulator.trial.options import CROSSED_FAULTS, NODE_FAULTS, PROBES, Options
from simulator.trial.pace import PACES
from simulator.trial.plan import Regression, load
from simulator.trial.run import Run
from simulator.trial.shrink import replay, shrink
from simulator.trial.tally import Tally, progress, table

PROGRESS_S = 10.0
SEEDS = 200  # A run without any other goal has this many seeds.
SEEDS_MAX = 100_000_000
SHRUNK_MAX = 3  # A run shrinks at most this many failing seeds.
INTERRUPTED = 130  # This is the exit status after Ctrl-C.
BUILD = Path("build")


class Result(Struct):
    seed: int
    tally: Tally
    violation: str = ""


class Goal(Struct, frozen=True):
    """The numbers that a run must all reach before it ends."""

    seeds: int = 0
    hours: float = 0.0
    failovers: int = 0

    def reached(self, total: Tally) -> bool:
        long_enough = total.simulated_ms >= self.hours * 3_600_000
        return long_enough and total.seeds >= self.seeds and total.failovers >= self.failovers


def say(text: str) -> None:
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


def commit() -> str:
    """Return the current git commit, with "-dirty" if files have changed since."""
    command = ["git", "describe", "--always", "--dirty", "--exclude=*"]
    try:
        return programs.run(command, None, cwd=Path(__file__).parent).check().stdout.strip()
    except programs.ProgramError:
        return "unknown"


def trial(choice: Options, seed: int) -> Result:
    run = Run(choice.plan(seed))
    try:
        return Result(seed, run.go())
    except (Violation, Crash) as violation:
        return Result(seed, run.tally, str(violation))


def results(choice: Options, seeds: Iterable[int], jobs: int) -> Generator[Result, None, None]:
    """Yield the results in the order of the seeds, so that the totals do not depend on the number of processes."""
    if jobs <= 1:
        yield from map(partial(trial, choice), seeds)
        return
    # Workers are never replaced, because forking a process that has threads may hang.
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


def simulate(choice: Options, first: int, goal: Goal, jobs: int) -> tuple[Tally, list[Result]]:
    """Run seeds until the goal is reached, or until Ctrl-C. Only completed seeds count."""
    total, failed, reported_s = Tally(), [], time.monotonic()
    seeds = range(first, first + (SEEDS_MAX if goal.hours or goal.failovers else goal.seeds))
    with suppress(KeyboardInterrupt), closing(results(choice, seeds, jobs)) as stream:
        for result in stream:
            total.add(result.tally)
            if result.violation:
                failed.append(result)
                say(f"simulate: seed {result.seed}: {result.violation.splitlines()[0]}")
            if time.monotonic() - reported_s > PROGRESS_S:
                reported_s = time.monotonic()
                say(progress(total))
            if goal.reached(total):
                break
    return total, failed


def shrink_and_save(failure: Regression, seed: int) -> None:
    """Shrink a failing plan, and print what happens in it. That can take hours, so the whole plan is saved first."""
    path = BUILD / "regressions" / f"seed-{seed}.json"
    failure.save(path)
    say(f"\nsimulate: seed {seed} is being reduced. Until that has ended, {path} has all its faults")
    shrunk, found = shrink(failure.plan, log=lambda text: say(f"  {text}"))
    say(replay(shrunk, found)[0])
    found.save(path)
    say(f"simulate: kept as {path}; move it to tests/simulation/regressions when it is fixed")


def positive(text: str) -> int:
    if int(text) <= 0:
        raise argparse.ArgumentTypeError(f"{text} is not greater than 0")
    return int(text)


def count(text: str) -> int:
    if int(text) < 0:
        raise argparse.ArgumentTypeError(f"{text} is less than 0")
    return int(text)


def hours(text: str) -> float:
    if not 0 < float(text) < math.inf:
        raise argparse.ArgumentTypeError(f"{text} is not a number of hours greater than 0")
    return float(text)


def command_line() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m simulator",
        description="Runs one simulated cluster under random faults for each seed, while clients send mail. "
        "A failing seed is reduced to the faults that it needs and saved under build/regressions. "
        "The exit status is 1 if a seed fails.",
    )
    add = parser.add_argument_group("length of the run", "It ends when all the given goals are reached.").add_argument
    add("--seeds", type=positive, help=f"this many seeds (default: {SEEDS}, if there is no other goal)")
    add("--hours", type=hours, help="this many simulated hours")
    add("--failovers", type=positive, help="this many failovers")
    add = parser.add_argument_group("kind of trial", "These combine. What is not given, each seed draws.").add_argument
    add("--log", choices=("perfect", "raft", "malicious"), help="an ideal log, the real one, or one that forks")
    add("--requires", type=RequiredProof, choices=list(FAILOVER_PROOFS), help="the proof that a takeover needs")
    add("--pace", choices=PACES, help="any mixture, one takeover after another, minutes apart, or as fast as possible")
    add("--only", nargs="+", metavar="KIND", help="only these kinds of faults, plus those that the options below add")
    add(
        "--faults",
        type=positive,
        help="at most this many faults for each seed, plus those that the options below add "
        f"(default: no limit, but {NODE_FAULTS} with --nodes on the real log)",
    )
    add("--copies", action="store_true", help="give each group a replicated disk or database, and add their faults")
    add("--nodes", action="store_true", help="add, remove, replace and renumber nodes between the faults")
    add("--gateway", action="store_true", help="check a gateway, which gets lost, flaps or ignores pings")
    add("--second-addresses", action="store_true", help="give nodes a second network, and cut either network")
    add("--clients", action="store_true", help="shut out the clients of one node or of all, while the services run")
    add("--versions", action="store_true", help="begin with the newest release, and upgrade node by node")
    add(
        "--crossed",
        action="store_true",
        help="let each seed draw a mixture of copies, node changes, mixed versions, several groups, second addresses, "
        f"and stop and start; with {CROSSED_FAULTS} faults, unless --faults is given",
    )
    add(
        "--probes",
        type=count,
        default=PROBES,
        help="at the end, compare status and plan with the result of so many single faults (default: %(default)s)",
    )
    add("--nights", type=count, default=0, help="at the end, leave the cluster alone with lasting faults so many times")
    add = parser.add_argument
    add("--from", type=int, default=1, dest="first", metavar="SEED", help="the first seed (default: 1)")
    add("--jobs", type=positive, default=2, help="number of processes; it does not change the result (default: 2)")
    add("--json", type=Path, default=BUILD / "simulate.json", help="where the totals go (default: %(default)s)")
    add("--no-shrink", action="store_true", help="do not reduce and save failing seeds")
    add("--plan", type=Path, help="replay a saved plan and print what happens; it takes no other option")
    return parser


def replay_file(parser: argparse.ArgumentParser, path: Path, arguments: list[str]) -> int:
    alone = argparse.ArgumentParser()
    alone.add_argument("--plan")
    if others := alone.parse_known_args(arguments)[1]:
        parser.error(f"--plan cannot be combined with {others[0]}: the file holds the whole trial")
    try:
        regression = load(path)
    except (OSError, msgspec.DecodeError) as error:
        parser.error(f"--plan {path}: {error}")
    story, failure = replay(regression.plan, regression)
    say(story)
    return 1 if failure else 0


def main(arguments: list[str]) -> int:
    parser = command_line()
    given = parser.parse_args(arguments)
    silence_logging()
    if given.plan:
        return replay_file(parser, given.plan, arguments)
    given.only = tuple(given.only or ())
    try:
        choice = Options(**{name: getattr(given, name) for name in Options.__struct_fields__})
    except ValueError as error:
        parser.error(str(error))
    goal = Goal(given.seeds or 0, given.hours or 0.0, given.failovers or 0)
    goal = Goal(SEEDS) if goal == Goal() else goal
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
        shrink_and_save(Regression(found=result.violation.splitlines()[0], plan=choice.plan(result.seed)), result.seed)
    return 1 if failed else 0

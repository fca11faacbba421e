"""Runs the steps, judges each by what was seen from outside, and prints the table."""

import itertools
import time
from dataclasses import dataclass

from tests.machines.cluster import Cluster
from tests.machines.machine import Failure
from tests.machines.observer import Observer
from tests.machines.steps import STEPS, Steps

ROW = "{:<12}{:<9}{:>7}  {:<10}{:>13}{:>12}"


@dataclass
class Result:
    step: str
    verdict: str = "not run"
    seconds: float = 0
    active: str = ""
    longest_gap_s: float = 0  # between two acknowledgements
    readable: int = 0  # acknowledged mails of all steps so far


def run_step(steps: Steps, cluster: Cluster, result: Result) -> None:
    step = STEPS[result.step]
    cluster.rack.say(f"== {result.step}: {step.__doc__}")
    began_s = time.monotonic()
    result.verdict = "FAILED"
    observer = Observer(cluster.rack)
    try:
        with observer.watching():
            expected = step(steps)
            if expected:
                result.readable = cluster.wait_for_all_mail()
    finally:
        result.seconds = time.monotonic() - began_s
    cluster.require_no_reset()
    if problems := observer.problems(expected):
        raise Failure(" ".join(problems))
    times = [moment for moment in cluster.mail.acknowledged_at if moment >= began_s]
    result.longest_gap_s = max((later - earlier for earlier, later in itertools.pairwise(times)), default=0)
    result.active = ", ".join(expected)
    result.verdict = "passed"


def table(results: list[Result]) -> str:
    lines = [ROW.format("step", "result", "took", "active", "longest gap", "mails read")]
    for result in results:
        took = f"{result.seconds:.0f} s" if result.seconds else ""
        gap = f"{result.longest_gap_s:.0f} s" if result.longest_gap_s else ""
        lines.append(ROW.format(result.step, result.verdict, took, result.active, gap, result.readable or "").rstrip())
    return "\n".join(lines)

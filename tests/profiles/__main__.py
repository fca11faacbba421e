"""Take every profile through its journey on both Debian releases, and print a table."""

import argparse
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from tests.lab import profile
from tests.lab.image import PYTHONS, SOURCE
from tests.profiles.journey import LOGS, STEPS, started

DWELL_S = 70  # the agents' deeper checks run once a minute


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.profiles", description=__doc__)
    parser.add_argument("--profiles", nargs="+", choices=profile.names(), default=profile.names())
    parser.add_argument("--suites", nargs="+", choices=[*PYTHONS], default=[*PYTHONS])
    parser.add_argument("--jobs", type=int, choices=range(1, 9), default=2, help="labs at the same time")
    parser.add_argument("--keep", action="store_true", help="leave the labs running (see `python -m tests.lab list`)")
    parser.add_argument("--dwell", action="store_true", help=f"after the switchover, wait {DWELL_S} s and check again")
    parser.add_argument("--child", help=argparse.SUPPRESS)
    parser.add_argument("--lab", default=f"p{os.getpid()}", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.child:
        travel(options)
        return 0
    print(row("profile", "release", [step.replace("_", " ") for step in STEPS], "seconds"), flush=True)
    cases = [(name, suite) for suite in options.suites for name in options.profiles]
    with ThreadPoolExecutor(options.jobs) as pool:
        failures = [failure for failure in pool.map(lambda case: in_child(*case), cases) if failure]
    print(*failures, f"\n{len(cases) - len(failures)} of {len(cases)} journeys passed. Logs: {LOGS}", sep="\n")
    return 1 if failures else 0


def travel(options: argparse.Namespace) -> None:
    """Print each step that has passed."""
    with started(options.lab, profile.load(options.child), options.keep) as journey:
        for step in STEPS:
            journey.lab.say(f"== {step}")
            getattr(journey, step)()
            if options.dwell and step == "switchover":
                time.sleep(DWELL_S)
                journey.check_pair()
            print(step, flush=True)


def in_child(name: str, suite: str) -> str:
    """Print one row; returns what failed. The lab's modules are bound to one release, hence the process."""
    began_s = time.monotonic()
    command = [sys.executable, "-m", "tests.profiles", *sys.argv[1:], "--child", name]
    environment = {**os.environ, "HAMAIL_LAB_SUITE": suite}
    done = subprocess.run(command, cwd=SOURCE, env=environment, capture_output=True, text=True, check=False)
    cells = ["ok"] * len(done.stdout.split()) + ["FAILED"] + ["-"] * len(STEPS)
    print(row(name, suite, cells, f"{time.monotonic() - began_s:.0f}"), flush=True)
    return f"\n{name} on {suite}:\n{done.stderr}" if done.returncode else ""


def row(name: str, suite: str, cells: list[str], seconds: str) -> str:
    middle = "".join(cell.ljust(max(len(step), len("FAILED")) + 2) for cell, step in zip(cells, STEPS))
    return f"{name:11}{suite:10}{middle}{seconds:>7}"


if __name__ == "__main__":
    sys.exit(main())

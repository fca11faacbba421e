"""Measures hamail on the lab's real nodes, beside its last release and other cluster managers.

What clients see comes from an outside probe, and which node held what comes from the kernel. The bench prints each
sample and then its tables, and writes build/bench.json. It fails on a lost mail, two active nodes, a needless move, a
measurement that could not be made, or a regression against the release that has not been accepted. It shows goals as
met or not met.
"""

import argparse
import json
import re
import subprocess
import sys
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from rich.console import Console

from tests.lab import (
    bench_companions,
    bench_costs,
    bench_faults,
    bench_groups,
    bench_peers,
    bench_scale,
    bench_setups,
    bench_switchover,
)
from tests.lab.bench_clients import PATIENCE_S, Figures
from tests.lab.bench_costs import Meter
from tests.lab.bench_results import (
    DETECTION,
    GOALS,
    KEEPALIVED,
    PACEMAKER,
    Results,
    failures,
    number,
    released_name,
    tables,
)
from tests.lab.lab import Lab, LabError, Missing, labs
from tests.lab.node import NodeError
from tests.released.lab import FreshReleasedLab
from tests.released.releases import RELEASES

BUILD = Path(__file__).resolve().parents[2] / "build"
IDLE_S = 60.0
PLAIN_WIDTH = 140  # where the output is no terminal

# What a step of the bench may end with; everything else is a fault of the bench itself.
FAILURES = (
    LabError,
    NodeError,
    AssertionError,
    RuntimeError,
    ValueError,
    LookupError,
    OSError,
    subprocess.SubprocessError,
)

# These are measured for each setting and each version.
SETTING_PARTS = (
    "idle",
    "begin",
    "cuts",
    "switchovers",
    "commands",
    "restarts",
    "plan",
    "faults",
    "load",
    "senders",
    "groups-idle",
    "groups-times",
)
# A machine's speed drifts within minutes, so the versions and the peers take turns with single runs. These parts are
# the exception: `senders` counts rare events over all its runs, and the others have only one run.
WITHOUT_TURNS = ("idle", "restarts", "plan", "load", "senders", "groups-idle", "lost-mail")
BOOTING_THEIR_LAB = ("senders",)
CHANGING_THE_LAB = ("groups-idle", "groups-times", "lost-mail")
NOT_COMPARED = ("plan", "load")  # The first runs in this process, and the second has no figure to compare.
OWN_LABS = bench_scale.PARTS | bench_setups.PARTS | bench_companions.PARTS
OUTAGES = ("cuts", "switchovers")
PEERS_SETTING = "fast"  # The tuned peers tolerate the same silence.
SHORTHANDS = {
    "goals": ("comparison", *(goal.subject for goal in GOALS if goal.subject in OWN_LABS)),
    "outages": OUTAGES,
    "groups": tuple(bench_groups.PARTS),
    "setups": tuple(bench_setups.PARTS),
}
DEFAULT_PARTS = (*SETTING_PARTS, "peers", "goals")
VERSIONS = {release.version: release for release in RELEASES[2:]}  # The older ones lack the drain.


@dataclass(frozen=True)
class Step:
    subject: str  # the name of the results that get its figures
    part: str
    measure: Callable[[Meter], Figures]
    detection: str = ""  # This is empty for a peer, and if the part boots its own lab.
    is_released: bool = False
    peer: bench_peers.Peer | None = None
    turn: int = 0  # If the step makes only one of its part's runs, this is the number of that run.

    def __str__(self) -> str:
        name = f"{self.subject}: {self.part}"
        return f"{name}, run {self.turn}" if self.turn else name


def steps(options: argparse.Namespace) -> list[Step]:
    """Return what the options select. In each turn, the release comes before this code, and the peers after both."""
    chosen = {part for name in options.parts for part in SHORTHANDS.get(name, [name])}
    found = []
    for setting in DETECTION:
        all_steps = _hamail_steps(options, chosen, setting)
        if setting == PEERS_SETTING:
            all_steps += _peer_steps(options, chosen)
        found += [step for step in all_steps if step.part in WITHOUT_TURNS]
        for turn in range(1, options.runs + 1):
            found += [replace(step, turn=turn) for step in all_steps if step.part not in WITHOUT_TURNS]
    return found + [Step(name, "a lab of its own", part) for name, part in OWN_LABS.items() if name in chosen]


def _hamail_steps(options: argparse.Namespace, chosen: set[str], setting: str) -> list[Step]:
    parts = bench_costs.PARTS | bench_groups.PARTS | bench_switchover.PARTS
    parts |= {"faults": partial(bench_faults.faults, options.scenarios), "load": bench_faults.busy_machine}
    named = chosen if setting in options.settings else set()
    wanted = named.union(OUTAGES if "comparison" in chosen and setting == PEERS_SETTING else ())
    own = [Step(setting, part, parts[part], DETECTION[setting]) for part in SETTING_PARTS if part in wanted]
    if options.release not in VERSIONS:
        return own
    subject = released_name(setting, options.release)
    compared = [step for step in own if step.part in named and step.part not in NOT_COMPARED]
    return [replace(step, subject=subject, is_released=True) for step in compared] + own


def _peer_steps(options: argparse.Namespace, chosen: set[str]) -> list[Step]:
    parts = bench_peers.PARTS if "peers" in chosen else OUTAGES if "comparison" in chosen else ()
    peers = {name: bench_peers.PEERS[name] for name in options.peers}
    return [
        Step(name, part, partial(bench_peers.PARTS[part], peer), peer=peer)
        for name, peer in peers.items()
        for part in parts
    ]


class Bench:
    def __init__(self, options: argparse.Namespace, console: Console) -> None:
        self.options = options
        self.console = console
        self.measured: dict[str, Results] = {}
        self._began_s = time.monotonic()
        self._booted_for = ""  # the subject whose lab is running and sound

    def say(self, text: str, style: str = "") -> None:
        """The text may quote a program's output, whose brackets are not markup."""
        minutes, seconds = divmod(round(time.monotonic() - self._began_s), 60)
        self.console.print(f"{minutes:3}:{seconds:02} {text}", style=style, markup=False, soft_wrap=True)

    def run(self, planned: list[Step]) -> bool:
        """Return whether the bench has passed. Raises Missing if the machine or the checkout lacks something."""
        for position, step in enumerate(planned, 1):
            self.say(f"step {position} of {len(planned)}: {step}", "bold")
            self._measure(step)
            documents = {name: results.document() for name, results in self.measured.items()}
            self.options.out.write_text(json.dumps(documents, indent=2) + "\n")
        for table in tables(self.measured, self.options.release):
            self.console.print(table)
        failed = failures(self.measured, self.options.release)
        for line in failed:
            self.say(line, "red")
        self.say(f"{'FAIL' if failed else 'PASS'}  figures: {self.options.out}", "bold")
        return not failed

    def _measure(self, step: Step) -> None:
        """After a problem, the bench continues with the next step in a new lab."""
        options = self.options
        results = self.measured.setdefault(step.subject, Results(step.subject))
        folder = options.out.resolve().parent / "bench" / re.sub("[ :,]+", "-", str(step))
        folder.mkdir(parents=True, exist_ok=True)
        runs = 1 if step.turn else options.runs
        try:
            meter = Meter(self._lab_for(step), folder, runs, options.idle, step.detection)
            for figure, value in step.measure(meter):
                results.add(figure, value)
                self.say(f"{step.subject}: {figure}: {number(value)}")
        except Missing:
            raise
        except FAILURES as error:
            self._booted_for = ""
            self.say(f"{step.subject}: {step.part}: {error}", "red")
            results.problems.append(f"{step.part}: {error}")

    def _lab_for(self, step: Step) -> Lab:
        new_lab = partial(FreshReleasedLab, VERSIONS[self.options.release]) if step.is_released else Lab
        lab = new_lab(self.options.lab, self.say)
        lab.has_early_address = not step.is_released
        if step.part in BOOTING_THEIR_LAB:
            self._booted_for = ""
        elif step.detection or step.peer:
            if self._booted_for != step.subject:
                if step.peer:
                    bench_peers.boot(step.peer, lab)
                else:
                    lab.up(detection=step.detection, volatile=False)
                lab.pdu_sees_machines = False
            self._booted_for = "" if step.part in CHANGING_THE_LAB else step.subject
            lab.restore()
            if not step.peer:
                lab.wait_healthy(PATIENCE_S)
        return lab


def main() -> int:
    options = arguments(sys.argv[1:])
    bench = Bench(options, Console(highlight=False, width=None if sys.stdout.isatty() else PLAIN_WIDTH))
    if others := sorted(set(labs()) - {options.lab}):
        bench.say(f"Other labs make the times too long and the memory too small: {', '.join(others)}", "yellow")
    try:
        return 0 if bench.run(steps(options)) else 1
    except Missing as error:
        bench.say(str(error), "red")
        return 1
    finally:
        if not options.keep:
            Lab(options.lab).down()


def arguments(words: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.lab.bench", description=__doc__)

    def add_list(option: str, known: Collection[str], default: Collection[str]) -> None:
        parser.add_argument(option, type=_one_of(known), default=list(default), help=",".join(known))

    add_list("--parts", (*SETTING_PARTS, "peers", "comparison", *SHORTHANDS, *OWN_LABS), DEFAULT_PARTS)
    add_list("--settings", DETECTION, DETECTION)
    add_list("--scenarios", bench_faults.SCENARIOS, bench_faults.FAULTS)
    add_list("--peers", bench_peers.PEERS, (KEEPALIVED, PACEMAKER))
    parser.add_argument("--release", choices=[*VERSIONS, "none"], default=RELEASES[-1].version, help="to compare with")
    parser.add_argument("--runs", type=int, default=5, help="of each scenario (default: %(default)s)")
    parser.add_argument("--idle", type=float, default=IDLE_S, metavar="SECONDS", help="(default: %(default)s)")
    parser.add_argument("--lab", default="bench", help="name of the lab (default: %(default)s)")
    parser.add_argument("--out", type=Path, default=BUILD / "bench.json")
    parser.add_argument("--keep", action="store_true", help="leave the lab running")
    options = parser.parse_args(words)
    if options.runs < 1 or options.idle <= 0:
        parser.error("--runs and --idle must be greater than 0")
    return options


def _one_of(known: Collection[str]) -> Callable[[str], list[str]]:
    def split(text: str) -> list[str]:
        names = text.split(",")
        if unknown := [name for name in names if name not in known]:
            raise argparse.ArgumentTypeError(f"{', '.join(unknown)}: known are {', '.join(known)}")
        return names

    return split


if __name__ == "__main__":
    sys.exit(main())

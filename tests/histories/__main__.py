"""Plays many random histories: python -m tests.histories --count 300"""

import os
import shutil
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor

import click

from tests import ROOT
from tests.histories import faults, rooms
from tests.unit.admin.backup import room

FOLDER = ROOT / "build/histories"
BATCH = 10


def batches_of(seeds: list[int]) -> list[list[int]]:
    by_world = defaultdict(list)
    for seed in seeds:
        by_world[rooms.suite_of(seed), rooms.form_of(seed)].append(seed)
    batches = []
    for same in by_world.values():
        batches += [same[first : first + BATCH] for first in range(0, len(same), BATCH)]
    return sorted(batches)


@click.command()
@click.option("--count", default=300, help="The number of histories.")
@click.option("--first", default=0, help="The first seed. A seed also chooses the mail format and Debian's release.")
@click.option("--jobs", default=os.cpu_count(), help="How many histories are played at once.")
@click.option("--fault", type=click.Choice(list(faults.FAULTS)), help="Take this safeguard away first.")
@click.argument("seeds", type=int, nargs=-1)
def main(count: int, first: int, jobs: int, fault: str | None, seeds: tuple[int, ...]) -> None:
    """Play random histories of mail, or those of these SEEDS. The log of each violation goes to build/histories."""
    shutil.rmtree(FOLDER, ignore_errors=True)
    FOLDER.mkdir(parents=True)

    def play(batch: list[int]) -> list[dict]:
        suite = rooms.suite_of(batch[0])
        return room.inside(rooms.play_seeds, batch, str(FOLDER), fault or "", suite=suite, timeout_s=7200)

    chosen = list(seeds or range(first, first + count))
    print(f"Playing {len(chosen)} histories in {jobs} jobs.", flush=True)
    outcomes = []
    with ThreadPoolExecutor(jobs) as pool:
        for batch in pool.map(play, batches_of(chosen)):
            outcomes += batch
            violated = sum(bool(outcome["rule"]) for outcome in outcomes)
            print(f"{len(outcomes)} of {len(chosen)} histories are done, with {violated} violations.", flush=True)
    for world, histories in sorted(Counter(outcome["world"] for outcome in outcomes).items()):
        print(f"{histories} histories in {world}")
    steps = sum(len(outcome["steps"]) for outcome in outcomes)
    mails, kills, lost = (sum(outcome[key] for outcome in outcomes) for key in ("mails", "kills", "named_as_lost"))
    print(f"{steps} steps, {mails} mails, {kills} kills, {lost} mails named as lost")
    violations = Counter(outcome["rule"] for outcome in outcomes if outcome["rule"])
    print(f"Violations: {dict(violations) or 'none'}")
    raise SystemExit(bool(violations))


main()

"""What runs inside a room: it plays histories, and saves the outcome of each in a folder."""

import json
import time
from dataclasses import asdict
from pathlib import Path

from tests.histories import faults, machine
from tests.histories.world import World

FORMS = ("maildir", "mdbox", "sdbox")
SUITES = ("", "trixie")  # The first stands for this machine's own Dovecot and restic.


def form_of(seed: int) -> str:
    return FORMS[seed % len(FORMS)]


def suite_of(seed: int) -> str:
    return SUITES[seed // len(FORMS) % len(SUITES)]


def play_seeds(seeds: list[int], folder: str, fault: str = "") -> list[dict]:
    """All seeds must have the same mail format."""
    faults.plant(fault)
    world = World(form_of(seeds[0]))
    outcomes = []
    for seed in seeds:
        began_s = time.monotonic()
        outcome = machine.play_seed(world, seed)
        verdict = outcome.rule.upper() or "ok"
        print(f"seed {seed}, {world.name}: {verdict} ({time.monotonic() - began_s:.0f} s)", flush=True)
        if outcome.rule and folder:
            Path(folder, f"{seed}.log").write_text(f"{world.name}\n{json.dumps(outcome.steps)}\n{outcome.log}\n")
            Path(folder, f"{seed}.dovecot.log").write_text(world.dovecot_errors())
        outcomes.append(asdict(outcome))
    return outcomes


def play_scripts(form: str, scripts: list[list], fault: str = "") -> list[dict]:
    faults.plant(fault)
    world = World(form)
    return [asdict(machine.play_steps(world, steps)) for steps in scripts]

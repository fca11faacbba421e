"""Every *.txt beside this file is a story about a cluster: it must go as it says.

`make screens` writes what was printed into the files; read the difference before you commit it.
"""

import os
from pathlib import Path

import pytest

from simulator.scenario.script import Script

FOLDER = Path(__file__).parent
STORIES = sorted(FOLDER.glob("*.txt"))
# These take long, so only `make test-all` runs them.
LONG = (
    "budget_fatal",
    "doubted_standby_is_tried",
    "path_hangs",
    "quarantine_ends",
    "scheduled_move_expires",
    "state_disk_full_by_turns",
)
# `make test` runs the stories whose names begin like this. CI also runs the others.
QUICK = ("by_hand", "cold_start", "executor", "failover", "partition", "power_cut", "quorum", "switchover", "watchdog")


def marks_of(name):
    if name in LONG:
        return [pytest.mark.slow]
    return [] if name.startswith(QUICK) else [pytest.mark.slow]


@pytest.mark.parametrize("story", [pytest.param(story, id=story.stem, marks=marks_of(story.stem)) for story in STORIES])
def test_story(story):
    text = story.read_text()
    printed = Script().run(text)
    if os.environ.get("HAMAIL_REWRITE_SCREENS"):
        story.write_text(printed)
        return
    assert printed == text


def test_there_are_stories():
    assert len(STORIES) >= 30

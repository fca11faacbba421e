"""Every *.txt beside this file is a story about a cluster: it must go as it says.

HAMAIL_REWRITE=1 writes what was truly printed into the files; read the difference before you commit it.
"""

import os
from pathlib import Path

import pytest

from simulator.script import Script
from tests.turns import todays

FOLDER = Path(__file__).parent
STORIES = sorted(FOLDER.glob("*.txt"))
# These five cost as much as all the others together, so they take turns.
LONG = (
    "budget_fatal",
    "doubted_standby_is_tried",
    "quarantine_ends",
    "scheduled_move_expires",
    "state_disk_full_by_turns",
)
RESTING = set() if os.environ.get("HAMAIL_REWRITE") else {*LONG} - {*todays(LONG, len(LONG))}


@pytest.mark.parametrize("story", [story for story in STORIES if story.stem not in RESTING], ids=lambda p: p.stem)
def test_story(story):
    text = story.read_text()
    printed = Script().run(text)
    if os.environ.get("HAMAIL_REWRITE"):
        story.write_text(printed)
        return
    assert printed == text


def test_there_are_stories():
    assert len(STORIES) >= 30

"""Timelines: can a copy follow a primary, must it be rewound first, or has it diverged?

PostgreSQL numbers timelines by counting up, so two nodes can give the same number to different histories. Before each
promotion the agent therefore adds a comment to the history file, which PostgreSQL copies into that of the new timeline
and sends to every copy. The comment makes the promotion unique, and says whether it was forced.
"""

import re
from enum import Enum
from typing import NamedTuple

MARK = "# hamail: "
FORCED = "forced"
SEGMENT = re.compile(r"[0-9A-F]{24}")


class Timeline(NamedTuple):
    number: int
    begin: int
    mark: str  # of the promotion that began it; empty for one that hamail did not make


class Standing(NamedTuple):
    """Of one server."""

    system: str
    timelines: list[Timeline]
    position: int  # the end of what it has written or replayed


class Step(Enum):
    FOLLOW = "follow"
    REWIND = "rewind"
    SEED = "seed"


def position_of(text: str) -> int:
    high, _, low = text.partition("/")
    return int(high, 16) << 32 | int(low, 16)


def segment_start(name: str, segment_bytes: int) -> int:
    return (int(name[8:16], 16) << 32) + int(name[16:24], 16) * segment_bytes


def timelines(history: str, number: int) -> list[Timeline]:
    """From the history file of timeline `number`, oldest first."""
    found, begin, began_with, mark = [], 0, "", ""
    for line in history.splitlines():
        if line.startswith(MARK):
            mark = line.removeprefix(MARK)
        elif line.strip() and not line.lstrip().startswith("#"):
            parent, end = line.split()[:2]
            found.append(Timeline(int(parent), begin, began_with))
            begin, began_with, mark = position_of(end), mark, ""
    return [*found, Timeline(number, begin, began_with)]


def marked(history: str, mark: str) -> str:
    """With `mark` for the next promotion, in place of an earlier one. An empty mark only takes that away."""
    lines = history.splitlines(keepends=True)
    while lines and lines[-1].startswith(MARK):
        lines.pop()
    return "".join(lines) + (f"{MARK}{mark}\n" if mark else "")


def next_step(own: Standing, primary: Standing, oldest: int) -> tuple[Step, str]:
    """`oldest`: where the primary's WAL begins. With SEED comes the reason."""
    shared = 0
    while shared < min(len(own.timelines), len(primary.timelines)):
        if own.timelines[shared] != primary.timelines[shared]:
            break
        shared += 1
    if own.system != primary.system or not shared:
        return Step.SEED, "its data is not a copy of the primary's"
    ours, theirs = own.timelines[shared:], primary.timelines[shared:]
    end = theirs[0].begin if theirs else primary.position
    gone = "the primary no longer has the WAL that it needs"
    if not ours and own.position <= end:
        return (Step.FOLLOW, "") if own.position >= oldest else (Step.SEED, gone)
    if not theirs:
        return Step.SEED, "it has writes that the primary lacks"
    if not all(timeline.mark for timeline in ours + theirs):
        return Step.SEED, "it has writes that the primary lacks, and one of them was not promoted by hamail"
    if any(FORCED in timeline.mark.split()[:1] for timeline in theirs):
        return Step.SEED, "it may have acknowledged writes that were left out when an old copy was promoted"
    if {timeline.number for timeline in ours} & {timeline.number for timeline in theirs}:
        return Step.SEED, "it and the primary have given the same number to different timelines"
    fork = min(end, ours[0].begin) if ours else end
    return (Step.REWIND, "") if fork >= oldest else (Step.SEED, gone)

"""Length and age of Postfix's queue, from its folders. Unlike postqueue, this does not read every message."""

import os
import re
import time
from collections.abc import Iterator
from contextlib import suppress

from hamail.ocf.readings import Values

# With the seconds that counting each may take. Not "hold": somebody has put that mail there on purpose.
QUEUES = {"deferred": 0.8, "active": 0.3, "incoming": 0.3, "maildrop": 0.1}
EVERY_S = 55.0
OPENING_S = 0.6
OPENED_MAX = 2000  # in each queue
HEAD_BYTES = 256
_ARRIVAL = re.compile(
    rb"(?:\A|\AC.[ 0-9]+)T.([0-9]{9,11})", re.DOTALL
)  # the time record, perhaps after the size record


def measure(queue: str) -> Values:
    """With a very long queue or a slow disk the figures are marked as lower bounds. May hang with the storage."""
    counts, sample, unfinished = dict.fromkeys(QUEUES, 0), [], set()
    for name, seconds in QUEUES.items():
        end_s = time.monotonic() + seconds
        for path in _files(f"{queue}/{name}"):
            counts[name] += 1
            if counts[name] <= OPENED_MAX:
                sample.append(path)
            if time.monotonic() > end_s:
                unfinished.add(name)
                break
    end_s, length = time.monotonic() + OPENING_S, sum(counts.values())
    arrivals = [arrival(path) for path in sample if time.monotonic() < end_s]
    age_s = max((int(time.time()) - at for at in arrivals if at), default=0)
    return [
        {"measure": "queue_length", "value": length, "at_least": bool(unfinished)},
        {"measure": "queue_deferred", "value": counts["deferred"], "at_least": "deferred" in unfinished},
        {"measure": "queue_age", "value": max(0, age_s), "at_least": bool(unfinished) or len(arrivals) < length},
    ]


def _files(folder: str) -> Iterator[str]:
    with suppress(FileNotFoundError, NotADirectoryError), os.scandir(folder) as entries:
        for entry in entries:
            if entry.is_dir(follow_symlinks=False):
                yield from _files(entry.path)
            elif entry.is_file(follow_symlinks=False):
                yield entry.path


def arrival(path: str) -> int:
    """Unix time; 0 if the message has gone meanwhile. The file's own times say when it is to be tried again."""
    with suppress(OSError):
        handle = os.open(path, os.O_RDONLY | os.O_NOATIME | os.O_NOFOLLOW | os.O_NONBLOCK)
        try:
            found = _ARRIVAL.match(os.read(handle, HEAD_BYTES))
        finally:
            os.close(handle)
        return int(found[1]) if found else 0
    return 0

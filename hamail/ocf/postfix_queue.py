"""Length and age of Postfix's queue, from its folders. Unlike postqueue, this does not read every message."""

import os
import re
import time
from collections.abc import Iterator
from contextlib import suppress

from hamail.ocf.readings import Values

QUEUES = ("maildrop", "incoming", "active", "deferred")  # not "hold": somebody has put that mail there on purpose
EVERY_S = 55.0
BUDGET_S = 1.5
OPENED_MAX = 2000  # in each queue
HEAD_BYTES = 256
_ARRIVAL = re.compile(
    rb"(?:\A|\AC.[ 0-9]+)T.([0-9]{9,11})", re.DOTALL
)  # the time record, perhaps after the size record


def measure(queue: str) -> Values:
    """With a very long queue or a slow disk the figures are lower bounds. May hang with the storage."""
    end_s, now = time.monotonic() + BUDGET_S, time.time()
    paths: dict[str, list[str]] = {name: [] for name in QUEUES}
    counts = dict.fromkeys(QUEUES, 0)
    for name in QUEUES:
        for path in _files(f"{queue}/{name}", end_s):
            counts[name] += 1
            if counts[name] <= OPENED_MAX:
                paths[name].append(path)
    sample = (path for name in reversed(QUEUES) for path in paths[name] if time.monotonic() < end_s)
    oldest = min(filter(None, map(arrival, sample)), default=now)
    return [
        {"measure": "queue_length", "value": sum(counts.values())},
        {"measure": "queue_deferred", "value": counts["deferred"]},
        {"measure": "queue_age", "value": max(0, int(now - oldest))},
    ]


def _files(folder: str, end_s: float) -> Iterator[str]:
    with suppress(FileNotFoundError, NotADirectoryError), os.scandir(folder) as entries:
        for entry in entries:
            if time.monotonic() > end_s:
                return
            if entry.is_dir(follow_symlinks=False):
                yield from _files(entry.path, end_s)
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

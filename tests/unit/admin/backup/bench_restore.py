"""Measures how long one user's mail takes to come back after all of it was deleted.

    python -m tests.unit.admin.backup.bench_restore 2000 maildir mdbox sdbox mbox

The mails have 10 kB each. The repository is local and has a key of the usual strength.
"""

import resource
import sys
import time

from tests.unit.admin.backup.room import Room, back_up, inside
from tests.unit.admin.backup.test_restore_user import details, expunge, restore


def clocks() -> tuple[float, float]:
    used = (resource.getrusage(who) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return time.monotonic(), sum(one.ru_utime + one.ru_stime for one in used)


def story(form: str, mails: int) -> str:
    room = Room(form, users=["ann"])
    room.fill(mails, 10_000)
    room.doveadm("flags", "add", "-u", "ann", "\\Flagged Label1", "uid", "1:50")
    before = details(room)
    back_up(room.store, room.repository(weak=False))
    expunge(room, "*")
    began = clocks()
    assert restore(room) == mails
    wall_s, cpu_s = (now - then for now, then in zip(clocks(), began, strict=True))
    assert details(room) == before
    return f"{form}: {mails} mails in {wall_s:.1f} s, with {cpu_s:.1f} s of CPU time"


if __name__ == "__main__":
    for name in sys.argv[2:]:
        print(inside(story, name, int(sys.argv[1]), disk_mb=256 + int(sys.argv[1]) // 20), flush=True)

"""This server's record of who has changed what, for the files of mail and for all items of a twin (ADR 88).

A survey says how each item looks now. If that is not what the record has, this server has changed the item, and the
item gets a new `Version`. `conflicts` compares the versions of two servers.
"""

import math
import os
import stat
import time
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple, TypeVar

from msgspec.structs import replace

from hamail.admin.sync import conflicts, files
from hamail.admin.sync.files import Entries, Entry
from hamail.admin.sync.messages import Version, Versions
from hamail.core.model.state import ClusterState
from hamail.system import locks
from hamail.system import mounts as mount_table
from hamail.system.host import is_below
from hamail.system.programs import read_head
from hamail.system.stored_records import RebuildableRecord

LOCK_WAIT_S = 100
VERSIONS = "versions.json"
COPY_TIMES = "copy-times.json"  # When hamail itself was installing packages and files here.
COPY_LOCK = "copy.lock"
COPY_TIMES_KEPT = 100
CLOCK_OF_FILES = 5  # CLOCK_REALTIME_COARSE, which the times of files never lag behind.
Stored = TypeVar("Stored")


class Look(NamedTuple):
    """How an item looks in a survey."""

    digest: str  # This is "" if the item is missing.
    changed_s: Callable[[], float]  # Returns the latest time at which the item can have changed, or 0 if nobody did it.
    mtime_s: float = 0
    is_stock: bool = False  # True for a file that is as its package has brought it.


class Span(NamedTuple):
    """A period in Unix time. `end_s` is 0 until it has ended."""

    start_s: float
    end_s: float


def file_time_s() -> float:
    """Return a time that no later change of a file is dated before."""
    return time.clock_gettime(CLOCK_OF_FILES)


def changed_s(path: Path) -> float:
    """Return when a file last changed. For a missing one, that is the last change of the nearest folder above it."""
    return next(place for place in (path, *path.parents) if os.path.lexists(place)).lstat().st_ctime


def active_node_at(state: ClusterState, group: str, at_s: float) -> str | None:
    """Return the node on which the group was active at this time. The next move has taken it from there."""
    later_moves = (move for move in state.moves if move.group == group and move.started_at_ms > at_s * 1000)
    next_move = next(later_moves, None)
    return next_move.source if next_move else state.group(group).owner


def own_mount_points(storage: Collection[str]) -> list[str]:
    """Return the mount points that do not come and go with the mail. `storage` has those of the groups."""
    table = mount_table.mounts()
    moving = {mount.device for mount in table if mount.point in map(os.path.realpath, storage)}
    return [mount.point for mount in table if mount.writable and mount.device not in moving and mount.point != "/"]


class History:
    """The record in `folder`. Only `copying` works without `locked`."""

    def __init__(
        self, folder: Path, journal: Path, node: str, was_active: Callable[[float], bool], mounts: Collection[str]
    ) -> None:
        """`was_active` tells whether this node was active at a given time. `mounts` are its own mount points."""
        self._folder = folder
        self._journal = journal
        self._node = node
        self._was_active = was_active
        self._mounts = mounts

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Hold the lock, after completing a change that a power cut has interrupted."""
        with locks.locked(self._folder / "lock", wait_s=LOCK_WAIT_S):
            files.finish(self._journal)
            yield

    def read(self, name: str, kind: type[Stored], default: Stored) -> Stored:
        value = RebuildableRecord(kind).read(self._folder / name)
        return default if value is None else value

    def file(self, name: str, value: object) -> Entries:
        """Return a further file of the record, for `record`."""
        owner = (str(os.geteuid()), str(os.getegid()))
        content = RebuildableRecord(type(value)).encode(value)
        return {str(self._folder / name): Entry(stat.S_IFREG | 0o600, content, *owner, time.time())}

    def versions(self) -> Versions:
        """Return the recorded versions. If they are lost, no item counts as having been equal on two servers."""
        return self.read(VERSIONS, Versions, {})

    def record(self, versions: Versions, entries: Entries) -> None:
        """Record the versions and install the entries, in one piece."""
        own = {name: replace(version, mounts=self._mounts_at(name)) for name, version in versions.items()}
        recorded = self.file(VERSIONS, self.versions() | own) if own else {}
        if entries or recorded:
            files.replace_all(entries | recorded, self._journal)

    def agree(self, versions: Versions) -> None:
        """Record that these items are as on another server, unless they have changed here meanwhile."""
        recorded = self.versions()
        agreed = {}
        for name, version in versions.items():
            own = recorded.get(name, Version())
            if own.digest == version.digest or self._lacks_mount(own):
                agreed[name] = conflicts.merged(version, own)
        self.record(agreed, {})

    def note(self, looks: Mapping[str, Look], *, is_first_survey: bool = False, until_s: float = math.inf) -> Versions:
        """Record the changes that a survey shows, and return the present versions.

        What the first survey finds is older than the record, so nobody knows on which server it began.

        A change after `until_s` is left to the next survey. The other server may still see the item as it was, and
        would then take the change for one that has arrived.
        """
        recorded = self.versions()
        # A reinstalled node has a new key. Its items must not seem to follow those of the node that it replaces.
        author = f"{self._node} {zlib.crc32(read_head(self._folder / 'key.pub').encode())}"
        copy_times = self._copy_times()
        changed = {}
        doubtful = {}
        for name, look in looks.items():
            old = recorded.get(name, Version())
            if look.digest == old.digest:
                continue
            if self._lacks_mount(old):  # This version follows no other one, and is not recorded.
                doubtful[name] = Version(look.digest, {f"{self._node} unmounted": 1})
                continue
            at_s = look.changed_s()
            if until_s < at_s <= time.time():
                continue
            is_from_copy = any(span.start_s <= at_s <= (span.end_s or at_s) for span in copy_times)
            if is_from_copy or not at_s or (look.is_stock and not old.seen):
                changed[name] = replace(old, digest=look.digest, mtime_s=look.mtime_s)
                continue
            # The time is used as the counter, so that a node that was restored from a backup repeats no number.
            counter = max(old.seen.get(author, 0) + 1, time.time_ns() // 1000)
            is_from_active = not is_first_survey and self._was_active(at_s)
            changed[name] = Version(look.digest, old.seen | {author: counter}, look.mtime_s, is_from_active)
        self.record(changed, {})
        present = recorded | changed | doubtful
        return {name: present.get(name, Version()) for name in looks}

    def _mounts_at(self, name: str) -> list[str]:
        """Return the mount points above and in an item. Its name may have a prefix before its path."""
        _, slash, rest = name.partition("/")
        path = slash + rest
        return sorted({point for point in self._mounts if path and (is_below(path, point) or is_below(point, path))})

    def _lacks_mount(self, version: Version) -> bool:
        return any(point not in self._mounts for point in version.mounts)

    @contextmanager
    def copying(self) -> Iterator[None]:
        """What changes during the block is hamail's work, such as the files of a package, and not this server's."""
        with self.locked():
            earlier = self._copy_times()[-COPY_TIMES_KEPT:]
        with locks.locked(self._folder / COPY_LOCK, wait_s=LOCK_WAIT_S):
            span = Span(file_time_s(), 0)
            with self.locked():
                self.record({}, self.file(COPY_TIMES, [*earlier, span]))
            try:
                yield
            finally:
                with self.locked():
                    self.record({}, self.file(COPY_TIMES, [*earlier, span._replace(end_s=time.time())]))

    def _copy_times(self) -> list[Span]:
        """Return the periods of `copying`. One whose process was killed ends now."""
        spans = self.read(COPY_TIMES, list[Span], [])
        if spans and not spans[-1].end_s and not locks.is_locked(self._folder / COPY_LOCK):
            spans[-1] = spans[-1]._replace(end_s=time.time())
            self.record({}, self.file(COPY_TIMES, spans))
        return spans

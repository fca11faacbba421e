"""Keeps this node's copy of each group's last good state (ADR 90).

The records travel with the readings, so that every node has them, and each node saves its own copy. They are not in
the replicated log, because no failover depends on them.
"""

import contextlib
import threading
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from hamail.core.model.base import GroupName
from hamail.core.model.good_state import OPEN, Feature, GoodState, port_place
from hamail.system.stored_records import HintRecord
from hamail.system.tasks import run_in_thread

STATE_FILE = "good-state"
PORTS_FILE = "other-ports"  # hamail 0.5.0 remembered only ports, in this file.


class RememberedPorts(Struct):
    """The content of PORTS_FILE."""

    expected: dict[GroupName, list[int]] = {}  # They answered on the active node.
    given_up: dict[GroupName, list[int]] = {}  # An administrator has accepted their loss.


_STATES = HintRecord(tuple[GoodState, ...])  # The peers have copies.
_PORTS = HintRecord(RememberedPorts)


class GoodRecords:
    def __init__(self, state_folder: Path, on_change: Callable[[], None]) -> None:
        """`on_change` is called after each change that this node has made."""
        self._file = state_folder / STATE_FILE
        self._on_change = on_change
        self._saving = threading.Lock()
        self._records = {record.group: record for record in _load(state_folder)}

    def all(self) -> tuple[GoodState, ...]:
        return tuple(self._records.values())

    def of(self, group: GroupName) -> GoodState:
        return self._records.get(group) or GoodState(group=group)

    def change(self, record: GoodState) -> None:
        """Store the record that the active node has derived from the present one."""
        known = self.of(record.group)
        if (record.features, record.ignored) != (known.features, known.ignored) or (
            known.revision and record.node != known.node
        ):
            self._store(self._records | {record.group: replace(record, revision=known.revision + 1)})
            self._on_change()

    def learn(self, records: Iterable[GoodState], groups: Collection[GroupName]) -> None:
        """Take those of a peer's records that have a longer history, if they are about one of the cluster's groups.

        So a node that has begun a new record, because it had lost its own, does not erase what the others know.
        """
        for record in records:
            known = self.of(record.group)
            if record.group in groups and (record.revision, record.node) > (known.revision, known.node):
                self._store(self._records | {record.group: record})

    def keep_only(self, groups: Collection[GroupName]) -> None:
        if not self._records.keys() <= set(groups):
            self._store({group: record for group, record in self._records.items() if group in groups})

    def _store(self, records: dict[GroupName, GoodState]) -> None:
        self._records = records
        run_in_thread("good state", self._save)

    def _save(self) -> None:
        """Write the newest records. Each save has a thread of its own, and they share one temporary file."""
        with self._saving, contextlib.suppress(OSError):  # The peers have copies.
            _STATES.write(self._file, self.all())
            self._file.with_name(PORTS_FILE).unlink(missing_ok=True)


def _load(folder: Path) -> tuple[GoodState, ...]:
    if (states := _STATES.read(folder / STATE_FILE)) is not None:
        return states
    if ports := _PORTS.read(folder / PORTS_FILE):
        return tuple(_migrate(group, ports) for group in ports.expected | ports.given_up)
    return ()


def _migrate(group: GroupName, ports: RememberedPorts) -> GoodState:
    ignored = tuple(map(port_place, ports.given_up.get(group, ())))
    expected = (place for place in map(port_place, ports.expected.get(group, ())) if place not in ignored)
    features = tuple(Feature(place=place, trait=OPEN, since_ms=0, is_stable=True) for place in expected)
    return GoodState(group=group, revision=1, features=features, ignored=ignored)

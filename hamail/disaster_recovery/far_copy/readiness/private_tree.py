"""Completes some units of a far server's tree inside a rehearsal's sandbox, where all that is written stays in memory.

The real tree only follows the history, so its indexes may not fit its mail, and the copier changes it meanwhile. In the
sandbox, a mailbox is therefore hidden and built again from one state. Its mail becomes symbolic links to the objects.
"""

import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from hamail.admin.rehearsal import sandbox
from hamail.disaster_recovery.far_copy.history.file_kinds import kind_of
from hamail.disaster_recovery.far_copy.history.format import Change, Entry, escape, mount_of, unescape
from hamail.disaster_recovery.far_copy.history.replay import Replay, listing_files
from hamail.disaster_recovery.far_copy.history.service import HistoryService
from hamail.disaster_recovery.far_copy.history.store import History
from hamail.disaster_recovery.far_copy.history.tree import Tree, TreeWriter
from hamail.disaster_recovery.far_copy.sending.sender import read_description
from hamail.disaster_recovery.far_copy.sending.units import OTHER_FILES, Layout, UnitKind
from hamail.services.dovecot.mailboxes.users import User

COPIED_BYTES_MAX = 128 << 20  # The most that is copied for one unit.


class PrivateTree:
    """The methods raise HamailError or OSError. They do nothing if the tree is the far server's own."""

    def __init__(self, history: History, numbers: Mapping[str, int]) -> None:
        """`numbers` has the units that get another state than their newest one."""
        self._history = history
        self._numbers = numbers
        self._completed: set[str] = set()
        self._bytes_left = 0
        self._layout = Layout()
        tree = Tree(history)
        if tree.follows:
            service = HistoryService(history)
            states = filter(None, map(history.newest, tree.newest_states()))
            self._layout = Layout(filter(None, (read_description(service, state) for state in states)))
            for folder in filter(Path.is_dir, history.folders):
                folder.chmod(0o711)  # Dovecot follows the links with a user's rights.

    def complete_shared_files(self) -> None:
        """Complete what any delivery may need: the public folders, and the other files, such as password files."""
        for name, unit in self._layout.units.items():
            if name == OTHER_FILES or unit.kind is UnitKind.PUBLIC:
                self._complete(name)

    def complete_mailbox(self, user: User) -> None:
        for path in user.paths:
            name = self._layout.unit_of(escape(path))
            if name is not None:
                self._complete(name)

    def _complete(self, name: str) -> None:
        history = self._history
        newest = history.newest(name)
        if name in self._completed or newest is None:
            return
        self._completed.add(name)
        self._bytes_left = COPIED_BYTES_MAX
        with listing_files(), Replay(history) as replay, TreeWriter(history, may_link=False) as writer:
            replay.add(name, self._numbers.get(name, newest.number))
            if name != OTHER_FILES:  # Its folders hold the mailboxes too.
                self._hide(map(unescape, self._layout.tops_of(name)))
            for file in replay.files(name):
                with suppress(OSError):  # A takeover would serve the rest too.
                    self._place(writer, file)

    def _hide(self, tops: Iterable[str]) -> None:
        for top in tops:
            is_inside_the_store = mount_of(top, self._history.mounts) not in (None, top)
            if is_inside_the_store and os.path.realpath(top) == top and Path(top).is_dir():
                sandbox.hide(Path(top))

    def _place(self, writer: TreeWriter, file: Change) -> None:
        """Link a file of mail to its object if that serves as well as a copy, or if no more may be copied."""
        entry = file.entry
        assert entry is not None
        is_linkable = kind_of(unescape(file.path)).holds_mail and len(entry.objects) == 1
        source = self._history.find(entry.objects[0]) if is_linkable else None
        may_copy = entry.size <= self._bytes_left
        if source is not None and (not may_copy or _is_like(source, entry)):
            writer.place(file.path, replace(entry, kind="link", objects=(), target=escape(source)))
        elif may_copy:
            self._bytes_left -= entry.size
            writer.place(file.path, entry)


def _is_like(path: str, entry: Entry) -> bool:
    status = os.lstat(path)
    return (status.st_size, status.st_uid) == (entry.size, entry.uid)

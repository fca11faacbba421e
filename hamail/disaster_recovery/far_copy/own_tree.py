"""Records the far server's own tree in its history, and passes the tree between the far server and the main site.

The tree is the far server's own from a takeover until the copier is at work again, and also before the very first copy.
The functions raise HamailError or OSError.
"""

import os
import sqlite3
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from contextlib import closing, contextmanager, suppress

from msgspec.structs import replace

from hamail.disaster_recovery.far_copy import changes, service_units
from hamail.disaster_recovery.far_copy.accidents.after_takeover import FarLosses
from hamail.disaster_recovery.far_copy.follower import Follower
from hamail.disaster_recovery.far_copy.history import checks
from hamail.disaster_recovery.far_copy.history.file_kinds import FileKind
from hamail.disaster_recovery.far_copy.history.format import Entry
from hamail.disaster_recovery.far_copy.history.messages import Heads
from hamail.disaster_recovery.far_copy.history.service import HistoryService
from hamail.disaster_recovery.far_copy.history.store import History
from hamail.disaster_recovery.far_copy.history.tree import Tree, is_in_tree
from hamail.disaster_recovery.far_copy.merging import unmerged_holds
from hamail.disaster_recovery.far_copy.sending.outbox import Content, name_of_file
from hamail.disaster_recovery.far_copy.sending.sender import Sender
from hamail.disaster_recovery.far_copy.sending.survey import Reader
from hamail.disaster_recovery.far_copy.serving import older_states
from hamail.disaster_recovery.far_copy.state import FarState, Mode, write_file
from hamail.system import locks
from hamail.system.errors import SetupError
from hamail.system.processes import boottime_s

FILE_LIST = "own-files.sqlite"
HAS_FOLLOWED = "tree-has-followed"  # Without this file in the history, the tree may be a copy of hamail 0.5.0.
STAYS_OWN = "tree-stays-own"  # This file is in the state's folder while hamail is being removed or downgraded.
RECORDER_LOCK = "recorder.lock"
LOCK_WAIT_S = 120.0
REQUEST_S = 20.0  # One request of the copier records for about this long.


def history_of(state: FarState) -> History:
    """Return the history. Raises SetupError if the store is gone, so that none is begun on the wrong disk."""
    state.store_record()
    return History(state.store.mounts)


class Recorder:
    """A sender from the tree to the history beside it. With `adopts`, mail becomes objects without being copied.

    That is only right while nothing writes to the tree. Otherwise the history gets copies that nobody can change.
    """

    def __init__(self, state: FarState, history: History, *, adopts: bool) -> None:
        self._history = history
        self._adopts = adopts
        self._follower = Follower(state.store, changes.queue_folders(state.store, state.machine.ask))
        inherits = not (history.folder / HAS_FOLLOWED).exists()
        self._losses = None if inherits else FarLosses(state.store)
        service = HistoryService(history, is_far=True)
        self.sender = Sender(
            state.store.mounts,
            history.folder / FILE_LIST,
            service,
            judge=lambda step: self._losses.judge(self.sender, step) if self._losses else (),
            is_far=True,
            inherits=inherits,
            wrap_reader=self._wrap,
            halt=lambda unit: service_units.halted(state.plan.group, state.store.mounts, unit),
        )
        self.sender.read_heads()

    def close(self) -> None:
        self.sender.close()

    def _wrap(self, send: Reader) -> Reader:
        def read(path: str, kind: FileKind, descriptor: int, size: int, mount: int, sent: Entry | None) -> Content:
            if kind.holds_mail and sent and sent.size == size and self._is_object(descriptor, sent):
                return Content(sent.objects, has_grown=True)
            if kind.holds_mail and self._adopts:
                content = name_of_file(descriptor, size)
                with suppress(OSError), self._history.locked():  # Otherwise it is copied.
                    for name in content.objects:
                        self._history.adopt(name, descriptor, mount)
                    return content
            return send(path, kind, descriptor, size, mount, sent)

        return read

    def _is_object(self, descriptor: int, entry: Entry) -> bool:
        """True if a file is the tree's link to an entry's object, and has not been written to."""
        path = self._history.find(entry.objects[0]) if len(entry.objects) == 1 else None
        status = os.fstat(descriptor)
        return path is not None and os.path.samestat(os.lstat(path), status) and status.st_mtime_ns == entry.mtime_ns

    def turn(self, only: Collection[str] | None = None) -> list[str]:
        """Record some of what has changed, in all units or `only` in these. Return those that are still due."""
        sender = self.sender
        settled_s = boottime_s()
        self._follower.notice_changes(sender)
        of_main_site = [unit for unit in sender.heads if not is_in_tree(unit)]
        sender.turn(settled_s, of_main_site, only=only)
        if self._losses:
            self._losses.after_turn(sender)
        return [unit for unit in sender.due if (only is None or unit in only) and not sender.is_put_off(unit)]


@contextmanager
def recording(state: FarState, *, adopts: bool = False) -> Iterator[Recorder]:
    """Provide the only recorder during the block."""
    history = history_of(state)
    with history.locked():
        history.sync()  # A file must be on the disk before it is adopted.
        checks.verify_served(history)
        older_states.record(state, history)
    lock = locks.locked(history.folder / RECORDER_LOCK, wait_s=LOCK_WAIT_S)
    with lock, closing(Recorder(state, history, adopts=adopts)) as recorder:
        yield recorder


def take(state: FarState, numbers: Mapping[str, int] | None = None) -> Counter[str]:
    """Make the tree the far server's own, with the newest states or with these. Call this before Dovecot opens it.

    The mode must no longer be COPY, or the copier would get the tree back. A tree that is its own already stays as it
    is. Return how many files each unit lacks because the history is damaged.
    """
    history = history_of(state)
    tree = Tree(history)
    try:
        with history.locked():
            return tree.complete(tree.newest_states() if numbers is None else numbers)
    except sqlite3.Error as error:
        raise SetupError(f"a temporary list of files cannot be written: {error}") from None


def require_staying_installed(state: FarState) -> None:
    if (state.folder / STAYS_OWN).exists():
        raise SetupError("its hamail is being removed or replaced", "If that has failed, install it again")


def heads_for_copier(state: FarState, service: HistoryService) -> Heads:
    """Return the newest states. If this server is a copy again, first record its tree, which may take several calls."""
    tree = Tree(service.history)
    if state.mode is Mode.COPY and not tree.follows:
        _hand_over(state, tree, service.history)
    return replace(service.heads(), is_ready=tree.follows)


def _hand_over(state: FarState, tree: Tree, history: History) -> None:
    end_s = boottime_s() + REQUEST_S
    with recording(state, adopts=True) as recorder:
        while recorder.turn():
            if boottime_s() > end_s or state.mode is not Mode.COPY:
                return
        unmerged_holds.apply(state, history, recorder.sender)
        with history.locked():
            require_staying_installed(state)
            if state.mode is Mode.COPY:  # A takeover changes the mode before `take` looks at the tree.
                write_file(history.folder / HAS_FOLLOWED, b"")
                tree.begin_following()

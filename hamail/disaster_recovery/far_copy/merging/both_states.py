"""Saves both sides of a user's mailbox in the far server's history, before a merge changes them.

The far server records its own tree. The main site sends its files to a unit of its own, which the far tree does not
show. So whatever a merge deletes can be restored, and the merge needs no copies of its own.
"""

import threading
import time
from collections.abc import Callable, Collection, Mapping

from msgspec.structs import replace

from hamail.admin.mail_store.store import Store
from hamail.disaster_recovery.far_copy import link, protocol, store_layout
from hamail.disaster_recovery.far_copy.history.format import ATTACHMENTS_UNIT, Hold
from hamail.disaster_recovery.far_copy.history.messages import BEFORE_MERGE, Heads
from hamail.disaster_recovery.far_copy.merging.heartbeat import SharedSession
from hamail.disaster_recovery.far_copy.remote_history import RemoteHistory
from hamail.disaster_recovery.far_copy.sending.sender import Sender
from hamail.disaster_recovery.far_copy.sending.units import Layout, UnitKind
from hamail.services.dovecot.mailboxes.users import User
from hamail.system.errors import HamailError, SetupError
from hamail.system.processes import boottime_s

COPIER_LIST = "files.sqlite"
PATIENCE_S = 30.0  # How long a unit may make no progress, because its files never rest.
PAUSE_S = 0.1


class _HistoryInMerge(RemoteHistory):
    def heads(self) -> Heads:
        """A merge does not wait until the far tree follows the history."""
        return replace(super().heads(), is_ready=True)


def send_now(sender: Sender, units: Collection[str], turn: Callable[[], object]) -> None:
    """Give a sender turns until none of these units is due. Raises HamailError or OSError."""
    end_s = boottime_s() + PATIENCE_S
    turn()
    while problems := [sender.due[unit].problem for unit in units if unit in sender.due]:
        if sender.has_backlog:
            end_s = boottime_s() + PATIENCE_S
        elif boottime_s() > end_s:
            raise SetupError(max(problems) or "the history does not accept its files")
        else:
            time.sleep(PAUSE_S)
        turn()


class BothStates:
    """Several threads may call the methods, which raise HamailError. `users` may grow between the passes."""

    def __init__(self, store: Store, session: SharedSession, users: Mapping[str, User]) -> None:
        self._store = store
        self._session = session
        self._users = users
        self._lock = threading.Lock()
        self._sender: Sender | None = None
        self.history = _HistoryInMerge(session)

    def save(self, name: str) -> list[tuple[str, int]]:
        """Save the present files of a user on both sides. Return the unit and the number of each state."""
        unit = UnitKind.USER.name_for(name)
        try:
            far_number = self._session.ask(protocol.RECORD, name)
            with self._lock:
                own_number = self._send(BEFORE_MERGE + unit)
        except (HamailError, OSError) as error:
            server = self._session.server
            raise SetupError(
                f"it cannot be saved in the history before the merge: {error}. "
                f"If the disk of {server} is full, free some space there, or run there: hamailctl far prune"
            ) from None
        return [(BEFORE_MERGE + unit, own_number), (unit, far_number)]

    def save_merged(self, name: str) -> None:
        """Save a user's files here once more, so that the copier can tell what is lost after the merge."""
        with self._lock:
            self._send(BEFORE_MERGE + UnitKind.USER.name_for(name))

    def _send(self, unit: str) -> int:
        sender = self._sender or self._new_sender()
        self._sender = None
        units = [unit, BEFORE_MERGE + ATTACHMENTS_UNIT]  # A new sender looks at the attachments, which all users share.
        try:
            sender.make_due(unit)
            send_now(sender, units, lambda: sender.turn(boottime_s(), only=units))
        except BaseException:
            sender.close()
            raise
        self._sender = sender
        return sender.heads[unit].number

    def _new_sender(self) -> Sender:
        store = self._store
        layout = store_layout.layout_of(store, self._users, (), store_layout.own_folders(store))
        if store.has_places:  # The copier may not have named all users yet.
            store_layout.ask_for_tops(self.history, layout)
        units = layout.units.values()
        copier_list = link.own_folder(store) / COPIER_LIST  # With it, no known mail is read again.
        sender = Sender(store.mounts, copier_list, self.history)
        sender.read_heads()
        sender.set_layout(Layout(replace(unit, name=BEFORE_MERGE + unit.name) for unit in units))
        return sender

    def holds(self) -> dict[str, tuple[Hold, ...]]:
        """Return the holds that the far server lists for each unit."""
        return {unit: state.label.holds for unit, state in self.history.heads().states.items()}

    def end_pass(self) -> None:
        with self._lock:
            if self._sender is not None:
                self._sender.close()
            self._sender = None

"""Keeps a history up to date with a group's storage. The copier does that on the main site, and the far server does it
for its own tree after a takeover.
"""

import sys
from collections.abc import Collection, Iterator
from functools import partial
from pathlib import Path

from hamail.admin.mail_store.store import Store
from hamail.disaster_recovery.far_copy import service_units, store_layout
from hamail.disaster_recovery.far_copy.history.format import escape
from hamail.disaster_recovery.far_copy.sending.sender import Sender
from hamail.disaster_recovery.far_copy.sending.units import UnitKind
from hamail.disaster_recovery.far_copy.users_to_copy import UsersToCopy, some_of
from hamail.services.base.places import Places
from hamail.services.dovecot.mailboxes.users import User
from hamail.system.changed_paths import ChangedPaths, path_and_parents
from hamail.system.errors import HamailError
from hamail.system.processes import boottime_s

SCAN_S = 1800  # How often everything is looked at, in case the kernel has not reported a change.
ASK_AGAIN_S = 60  # How often the history is asked again for a place that it has refused.
LIST_AGAIN_S = 15  # How soon Dovecot is asked for its users again after a failure.


class Follower:
    """Tells a sender which units there are, and which of them have changed. The methods raise HamailError or OSError.

    After an error, the next turn needs a new sender.
    """

    def __init__(self, store: Store, queues: list[str]) -> None:
        self._mounts = [str(mount) for mount in store.mounts]
        self._left_out = store_layout.own_folders(store)
        self._changed_paths = ChangedPaths()
        self._follow(store_layout.outermost_paths(store, (), self._left_out))
        self._refused: dict[str, str] = {}  # Why the history does not take some paths of a plain disk.
        self._ask_again_s = 0.0
        self._next_scan_s = boottime_s() + SCAN_S
        self._next_listing_s = 0.0
        self._unnoticed: set[str] = set()  # What the kernel has reported since the last turn began.
        self._laid_out: tuple[Sender, dict[str, User], list[str], list[Path], Places] | None = None
        self._unwatched: list[str] = []
        self._searched_store = store  # Each listing of the users replaces it.
        self._wants_services = False
        self.to_copy = UsersToCopy(store, queues)
        self.listing_error = ""  # Why the list of users may be outdated. Files are still copied.

    @property
    def is_polling(self) -> bool:
        """True if each turn has to look at everything, because the kernel does not report changes."""
        return not self._above.isdisjoint(self._changed_paths.unwatched)

    @property
    def _may_miss_mailboxes(self) -> bool:
        """True if only Dovecot's list of users shows new mail outside the known places of a plain disk."""
        store = self.to_copy.store
        return self.is_polling and store.is_plain and not store.is_stack  # A stack has all its mail in its volumes.

    def lacking(self) -> Iterator[str]:
        """Describe the mail that is not copied."""
        yield from self.to_copy.lacking()
        if self._refused:
            yield f"the mail in {some_of([f'{path} ({cause})' for path, cause in self._refused.items()])}"

    def turn(self, sender: Sender, settled_s: float, left_alone: Collection[str] = ()) -> None:
        """Give the sender a turn. `settled_s` is a boot time before this call, and `left_alone` has names of units."""
        self.notice_changes(sender)
        sender.turn(min(settled_s, self.to_copy.searched_s) if self._may_miss_mailboxes else settled_s, left_alone)

    def notice_changes(self, sender: Sender) -> None:
        """Bring the sender's units up to date, and make those due that have changed."""
        sender.latest_changes = self._latest_changes
        paths = self._latest_changes()
        self._unnoticed = set()
        if boottime_s() >= self._next_scan_s:
            self._next_scan_s = boottime_s() + SCAN_S
            paths.update(self._mounts)
        self._log_unwatched()
        self.to_copy.note_changed(path for path in paths if not self._is_inside_a_mailbox(sender, path))
        users_before = self.to_copy.users.keys()
        self._list_users()
        store = self.to_copy.store
        wanted = (sender, self.to_copy.users, self.to_copy.ownerless, service_units.places_in(store), store.places)
        is_stack_searched = store.is_stack and store is not self._searched_store
        self._searched_store = store
        if wanted != self._laid_out or is_stack_searched or (self._refused and boottime_s() >= self._ask_again_s):
            self._lay_out(sender, store)
            self._laid_out = wanted
        sender.note_changed(paths)
        if store.is_stack and (self._wants_services or users_before != self.to_copy.users.keys()):
            sender.hurry_services()  # A new user's mail is of no use without the account, which is among their data.
        self._wants_services = False

    def make_all_due(self) -> None:
        """Have the next turn look for new users, and send a stack's other data at once."""
        self.to_copy.make_due()
        self._wants_services = True

    def _lay_out(self, sender: Sender, store: Store) -> None:
        users = self.to_copy.users
        layout_without = partial(store_layout.layout_of, store, users, self.to_copy.ownerless, self._left_out)
        layout = layout_without()
        if store.has_places:
            self._follow(store_layout.outermost_paths(store, users.values(), self._left_out))
            self._refused = store_layout.ask_for_tops(sender.history(), layout)
            self._ask_again_s = boottime_s() + ASK_AGAIN_S
        sender.set_layout(layout_without(self._refused) if self._refused else layout)

    def _follow(self, paths: Collection[str]) -> None:
        self._followed = frozenset(paths)
        self._above = frozenset(place for path in paths for place in path_and_parents(path))  # With the paths.
        self._changed_paths.follow(paths)

    def _latest_changes(self) -> set[str]:
        """The kernel reports a whole file system, and on a plain disk most of that is not mail."""
        for path in self._changed_paths.take():
            if path in self._above or not self._followed.isdisjoint(path_and_parents(path)):
                self._unnoticed.add(path)
            else:
                self.to_copy.note_changed_elsewhere(path)
        return self._unnoticed

    def _is_inside_a_mailbox(self, sender: Sender, path: str) -> bool:
        unit = sender.layout.units.get(sender.layout.unit_of(escape(path)) or "")
        return unit is not None and unit.kind in (UnitKind.USER, UnitKind.PUBLIC) and escape(path) not in unit.tops

    def _list_users(self) -> None:
        """Without an answer of Dovecot, the last list stays. Mail of a new user is then copied with the other files."""
        if boottime_s() < self._next_listing_s:
            return
        try:
            self.to_copy.refresh(may_miss_mailboxes=self._may_miss_mailboxes)
            self.listing_error = ""
        except HamailError as error:
            if not self.to_copy.users:
                raise
            self.listing_error = f"the users cannot be listed: {error}"
            self._next_listing_s = boottime_s() + LIST_AGAIN_S

    def _log_unwatched(self) -> None:
        unwatched = sorted(self._above.intersection(self._changed_paths.unwatched))
        if unwatched and unwatched != self._unwatched:
            points = ", ".join(unwatched)
            sys.stderr.write(f"The kernel does not report changes in {points}, so the copier keeps scanning there.\n")
        self._unwatched = unwatched

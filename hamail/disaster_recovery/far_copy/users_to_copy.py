"""Lists the users who have mail on the storage, and the mailboxes that belong to none of them, which are ownerless.

The list is refreshed in each turn of a far copy, but Dovecot is asked only now and then.
"""

import os
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path

from hamail.admin.mail_store import mail_walk
from hamail.admin.mail_store.census import Census, stored_paths
from hamail.admin.mail_store.store import Store
from hamail.disaster_recovery.far_copy import changes
from hamail.services.dovecot.mailboxes.users import ATTACHMENTS, User, mail_places, public_folders
from hamail.services.dovecot.stale_locks import OWN_PREFIX
from hamail.system.changed_paths import path_and_parents
from hamail.system.processes import boottime_s
from hamail.system.text import lists

LIST_USERS_S = 300  # How often Dovecot is asked for its users, unless a new mailbox is a reason to ask at once.
LIST_EACH_USER_S = 0.18  # With many users, the interval is this long for each of them.
POLLING_SPEED_UP = 10  # It is asked this many times as often if nothing else would show a new user's mail.
NAMES_SHOWN = 5
SIGN_NAMES = (*mail_walk.MAILDIR, mail_walk.SDBOX)
NEW_MAILBOX = ("/cur", f"/{mail_walk.SDBOX}")  # Each new mailbox gets a folder whose path ends like this.
ACCOUNTS = ("/etc/passwd", "/home")


def some_of(names: Collection[str]) -> str:
    """Join the first few names, as in "a, b, c, d, e and 3 more"."""
    return lists.some_of(sorted(names), NAMES_SHOWN)


def _has_mail(user: User) -> bool:
    try:
        return Census().count_user(user).mails > 0
    except OSError:
        return True


class UsersToCopy:
    """The users and the ownerless mailboxes on the storage.

    The methods raise HamailError or OSError.
    """

    def __init__(self, store: Store, queues: list[str]) -> None:
        self.store = store  # Its places are found again together with the users.
        self._queues = queues
        self._listed: dict[str, User] = {}  # The users whom Dovecot lists, and whose mail is on the storage.
        self._listed_s = 0.0  # The boot time at which Dovecot was last asked for its users.
        self.searched_s = 0.0  # The storage has all places that had mail before this boot time.
        self._ownerless_digest = ""  # A hash of the ownerless mail at that time. "" makes the next listing due.
        self._signs: list[str] = []  # The paths that showed ownerless mail at that time.
        self._claimed: set[str] = set()  # The folders in which no mail is ownerless.
        self._changed_paths: set[str] = set()  # Where ownerless mail may have changed since the last `refresh`.
        self._signs_of_accounts: list[str] = []  # On a plain disk, a new user with a home changes one of these.
        self._accounts_digest = ""
        self._doubts: tuple[str, ...] = ()  # Why places may be missing, although Dovecot answers.
        self._outside: list[str] = []  # The users whose mail is outside the storage.
        self.ownerless: list[str] = []  # The folders with ownerless mail, outside of homes and public namespaces.

    @property
    def users(self) -> dict[str, User]:
        return self._listed

    def make_due(self) -> None:
        self._ownerless_digest = ""

    def note_changed(self, paths: Iterable[str]) -> None:
        """Have the next `refresh` look for ownerless mail at these paths, and below them."""
        self._changed_paths.update(paths)

    def note_changed_elsewhere(self, path: str) -> None:
        """Take a changed path outside the storage. On a plain disk, a new mailbox there may be a new user's."""
        if path.endswith(NEW_MAILBOX) and f"/{OWN_PREFIX}" not in path and self.store.is_plain:
            self.make_due()

    def refresh(self, *, may_miss_mailboxes: bool = False) -> None:
        """Ask Dovecot for its users regularly, and when the mail that belongs to no known user has changed.

        `may_miss_mailboxes` means that `note_changed_elsewhere` is not told of new mailboxes.
        """
        paths = self._changed_paths
        self._changed_paths = set()
        digest = self._ownerless_digest
        self.make_due()  # If anything fails here, the next turn lists the users.
        interval_s = max(LIST_USERS_S, LIST_EACH_USER_S * len(self._listed)) / (
            POLLING_SPEED_UP if may_miss_mailboxes else 1
        )
        is_recent = boottime_s() - self._listed_s < interval_s
        if digest and is_recent and not self._has_ownerless_changed(digest, paths):
            self._ownerless_digest = digest
        else:
            self._list_users()

    def _has_ownerless_changed(self, digest: str, paths: Iterable[str]) -> bool:
        """True if the known signs of ownerless mail no longer have this digest, or if these paths have new ones."""
        if changes.digest(self._signs) != digest or changes.digest(self._signs_of_accounts) != self._accounts_digest:
            return True
        known_signs = set(self._signs)
        places = self.store.places
        for path in paths:
            if path in self._claimed and Path(path).is_symlink() and Path(path).is_dir():
                return True  # A mailbox has moved, and its changes are now reported for another path.
            tops = [str(place) for place in places if place.is_relative_to(path)] if places.are_below(path) else []
            if not tops and self._may_be_ownerless(path):
                # A sign such as "cur" is only recognised by a walk of its folder.
                tops = [str(Path(path).parent) if Path(path).name in SIGN_NAMES else path]
            if tops and not known_signs.issuperset(mail_walk.signs_of_other_mail(map(Path, tops), (), self._claimed)):
                return True
        return False

    def _may_be_ownerless(self, path: str) -> bool:
        is_free = self._claimed.isdisjoint(path_and_parents(path)) and f"/{OWN_PREFIX}" not in path
        return is_free and self.store.holds(Path(path))

    def _find_places(self) -> None:
        """Look for the places of a plain disk again. The digest comes first, so that no later change is missed."""
        if self.store.is_plain:
            homes = [Path(user.home) for user in self._listed.values() if not self.store.holds(Path(user.home))]
            self._signs_of_accounts = list({*ACCOUNTS, *(str(home.parent) for home in homes)})
        self._accounts_digest = changes.digest(self._signs_of_accounts)
        if self.store.has_places:
            self.store = self.store.refreshed()
        self.store.record_places()

    def _list_users(self) -> None:
        began_s = boottime_s()
        self._find_places()
        signs_before = self._find_signs()
        digest = changes.digest(signs_before)
        everybody = changes.all_users(self.store)
        listed = {name: user for name, user in everybody.items() if changes.has_place_in_store(self.store, user)}
        self._signs = signs_before
        if listed != self._listed:  # Otherwise the old objects stay, which are much quicker to compare in each turn.
            self._listed = listed
            self._signs = self._find_signs()
        folders = mail_walk.outermost_folders(self._signs)
        self.ownerless = sorted(set(folders) - mail_walk.in_private_homes(folders, listed.values()))
        self._outside = [name for name, user in everybody.items() if self._has_mail_outside(user)]
        self._outside += [
            name for name, public in public_folders(listed).items() if self._has_mail_outside(public.owner)
        ]
        if set(self._signs) <= set(signs_before):  # Otherwise mail has appeared meanwhile, and may be a new user's.
            self._ownerless_digest = digest if self._signs == signs_before else changes.digest(self._signs)
        self._doubts = self.store.found.doubts
        self.searched_s = began_s
        self._listed_s = boottime_s()

    def _find_signs(self) -> list[str]:
        """Return the paths that show ownerless mail, and note the folders that cannot have any."""
        owners = [*self._listed.values(), *(public.owner for public in public_folders(self._listed).values())]
        self._claimed = set(changes.queue_parts(self._queues))
        for user in owners:
            self._claimed.update(user.paths, user.side_paths, [user.settings.get(ATTACHMENTS, "")])
        return changes.ownerless(self.store, owners, self._queues)

    def _has_mail_outside(self, user: User) -> bool:
        """True if a user has mail, and the storage lacks some of the folders without which that cannot be read."""
        places = [Path(path) for space in user.namespaces for path in stored_paths(space)]
        is_outside = any(not self.store.holds(place) and place.exists() for place in places)
        return is_outside and self._is_ours(user) and _has_mail(user)

    def _is_ours(self, user: User) -> bool:
        """False if all of the user's mail is on another group's storage, which that group's far copy covers."""
        others = [os.path.realpath(mount) for mount in self.store.other_mounts]
        return not all(any(place.is_relative_to(mount) for mount in others) for place in mail_places(user))

    def lacking(self) -> Iterator[str]:
        if self._outside:
            yield f"the mail of {some_of(self._outside)}, which is outside the storage"
        for doubt in self._doubts:
            yield f"perhaps further mail, because {doubt}"

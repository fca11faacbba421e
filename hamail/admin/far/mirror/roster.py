"""Knows whose mail is to be copied, and which mail Dovecot serves beyond that."""

import os
from collections.abc import Collection, Iterator
from pathlib import Path

from hamail.admin.far import changes
from hamail.admin.far.merging.mailbox_merge import find_new_user
from hamail.admin.mail_store.census import Census
from hamail.admin.mail_store.store import Store
from hamail.admin.mail_store.users import Dovecot, User, mail_places, printable, public_folders
from hamail.system.errors import SetupError
from hamail.system.processes import boottime_s

LIST_USERS_S = 300
NAMES_SHOWN = 5
LOOKUPS_MAX = 100_000


def some_of(names: Collection[str]) -> str:
    shown = ", ".join(sorted(names)[:NAMES_SHOWN])
    return shown if len(names) <= NAMES_SHOWN else f"{shown} and {len(names) - NAMES_SHOWN:,} more"


def _has_mail(user: User) -> bool:
    try:
        return Census().count_user(user).mails > 0
    except OSError:
        return True


class Roster:
    """The methods raise HamailError or OSError."""

    def __init__(self, store: Store, queues: list[str]) -> None:
        self._store = store
        self._queues = queues
        self._listed: dict[str, User] = {}
        self._returning: dict[str, User | None] = {}
        self._listed_s = 0.0
        self._ownerless_digest = ""
        self._outside: list[str] = []
        self._public: dict[str, str] = {}  # The path of each public namespace that has mail.
        self._ownerless_with_mail: list[str] = []
        self.ownerless: list[str] = []  # The folders on the storage that look like mailboxes, but belong to no user.
        self.is_certain = False  # False if mail has appeared since the users were listed, and may be a new user's.

    @property
    def users(self) -> dict[str, User]:
        return {name: user for name, user in self._returning.items() if user} | self._listed

    def make_due(self) -> None:
        self._ownerless_digest = ""

    def refresh(self) -> None:
        """Ask Dovecot for its users regularly, and when the mail that belongs to no known user has changed."""
        before = changes.ownerless(self._store, self.users.values(), self._queues)
        digest = changes.digest(before)
        self.is_certain = True
        if digest == self._ownerless_digest and boottime_s() - self._listed_s < LIST_USERS_S:
            return
        self._ownerless_digest = ""
        everybody = changes.all_users(self._store)
        self._listed = {name: user for name, user in everybody.items() if changes.has_place_in_store(self._store, user)}
        left = changes.ownerless(self._store, self.users.values(), self._queues)
        if left and not self._listed:
            raise SetupError(f"Dovecot knows no user for the mail in {Path(left[0]).parent}")
        self._note_what_is_left_out(everybody, changes.outermost_folders(left))
        self._ownerless_digest = digest
        self._listed_s = boottime_s()
        self.is_certain = set(left) <= set(before)

    def _note_what_is_left_out(self, everybody: dict[str, User], folders: list[str]) -> None:
        others = {name: user for name, user in everybody.items() if name not in self._listed}
        self._outside = [name for name, user in others.items() if self._is_ours(user) and _has_mail(user)]
        self._public = {}
        for name, public in public_folders(self._listed).items():
            if self._is_ours(public.owner) and _has_mail(public.owner):
                self._public[name] = str(mail_places(public.owner)[0])
        self.ownerless = folders
        self._ownerless_with_mail = [folder for folder in folders if self._is_more_mail(folder)]

    def _is_ours(self, user: User) -> bool:
        """Mail on another group's storage is the business of that group's far copy."""
        others = [os.path.realpath(mount) for mount in self._store.other_mounts]
        return not all(any(place.is_relative_to(mount) for mount in others) for place in mail_places(user))

    def _is_more_mail(self, folder: str) -> bool:
        is_public = any(Path(folder).is_relative_to(path) for path in self._public.values())
        return not is_public and changes.holds_mail(folder)

    def expect(self, names: Collection[str]) -> None:
        """Add these users if they have an account, although they have no mailbox. Their mail is to come home."""
        self._returning = {name: user for name, user in self._returning.items() if name in names}
        unknown = [name for name in names if name not in self._listed and name not in self._returning]
        if unknown:
            dovecot = Dovecot(self._store.configs("dovecot")[0])
            for name in unknown[:LOOKUPS_MAX]:
                self._returning[name] = find_new_user(dovecot, self._store, name)

    def lacking(self) -> Iterator[str]:
        if self._outside:
            yield f"the mail of {some_of(self._outside)}, which is outside the storage"
        if self._public:
            yield f"the public folders {some_of(self._public)}"
        if self._ownerless_with_mail:
            yield f"mail that belongs to no user in {some_of(list(map(printable, self._ownerless_with_mail)))}"

"""Lists the users whose mail the far copy gets, and names the mail that it leaves out.

The far copy is a distant server with all mail of a group. The copier, which keeps it up to date, refreshes this list in
each turn. Mail is called ownerless if it lies on the storage but belongs to no user whom Dovecot knows.
"""

import os
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from hamail.admin.mail_store import mail_walk
from hamail.admin.mail_store.census import Census
from hamail.admin.mail_store.store import Store
from hamail.admin.mail_store.user_list import account_beside
from hamail.disaster_recovery.far_copy import changes, known_accounts, link, protocol
from hamail.disaster_recovery.far_copy.merging.mailbox_merge import find_new_user
from hamail.services.dovecot.mailboxes.users import ATTACHMENTS, Dovecot, User, mail_places, printable, public_folders
from hamail.services.dovecot.stale_locks import OWN_PREFIX
from hamail.services.mail.user_listing import describe_problem
from hamail.system.changed_paths import path_and_parents
from hamail.system.errors import HamailError, SetupError
from hamail.system.processes import boottime_s
from hamail.system.text import lists

LIST_USERS_S = 300  # How often Dovecot is asked for its users, unless a new mailbox is a reason to ask at once.
LIST_EACH_USER_S = 0.18  # With many users, the interval is this long for each of them.
NAMES_SHOWN = 5
LOOKUPS_MAX = 100_000
SIGN_NAMES = (*mail_walk.MAILDIR, mail_walk.SDBOX)


def some_of(names: Collection[str]) -> str:
    """Join the first few names, as in "a, b, c, d, e and 3 more"."""
    return lists.some_of(sorted(names), NAMES_SHOWN)


def _some_paths(paths: list[str]) -> str:
    return some_of(list(map(printable, paths)))


def _has_mail(user: User) -> bool:
    try:
        return Census().count_user(user).mails > 0
    except OSError:
        return True


class UsersToCopy:
    """The users whose mail the far copy gets, and the mail that it leaves out.

    The methods raise HamailError or OSError.
    """

    def __init__(self, store: Store, queues: list[str]) -> None:
        self._store = store
        self._queues = queues
        self._listed: dict[str, User] = {}  # The users whom Dovecot lists, and whose mail is on the storage.
        # The users without a mailbox here whose far mail is to come back. None means no account.
        self._returning: dict[str, User | None] = {}
        self._listed_s = 0.0  # The boot time at which Dovecot was last asked for its users.
        self._ownerless_digest = ""  # A hash of the ownerless mail at that time. "" makes the next listing due.
        self._signs: list[str] = []  # The paths that showed ownerless mail at that time.
        self._claimed: set[str] = set()  # The folders in which no mail is ownerless.
        self._changed_paths: set[str] = set()  # Where ownerless mail may have changed since the last `refresh`.
        self._outside: list[str] = []  # The users whose mail is outside the storage.
        self._public: dict[str, str] = {}  # The path of each public namespace that has mail.
        self._unserved: list[str] = []  # The folders with mail that lie in a user's home, but in no namespace.
        self._listing_problem = ""
        self._failing: set[str] = set()  # The users whose syncs were failing at the last `refresh`.
        # The arguments with which the far server was last told of the accounts.
        self._sent: tuple[dict[str, User], bool] | None = None
        self._tried_as_suspended: set[str] = set()  # The returning users who were looked for as suspended accounts.
        self.ownerless: list[str] = []  # The folders on the storage with mail that belongs to no user.
        self.is_certain = False  # False if mail has appeared since the users were listed, and may be a new user's.

    @property
    def users(self) -> dict[str, User]:
        return {name: user for name, user in self._returning.items() if user} | self._listed

    def make_due(self) -> None:
        self._ownerless_digest = ""

    def note_changed(self, paths: Iterable[str]) -> None:
        """Have the next `refresh` look for ownerless mail at these paths, and below them."""
        self._changed_paths.update(paths)

    def refresh(self, failing: Collection[str] = ()) -> None:
        """Ask Dovecot for its users regularly, and when the mail that belongs to no known user has changed.

        A user who has begun to be `failing` may just have been suspended.
        """
        paths = self._changed_paths
        self._changed_paths = set()
        digest = self._ownerless_digest
        self.make_due()  # If anything fails here, the next turn lists the users.
        is_recent = boottime_s() - self._listed_s < max(LIST_USERS_S, LIST_EACH_USER_S * len(self._listed))
        has_same_failures = self._failing.issuperset(failing)
        self._failing = set(failing)
        self.is_certain = True
        if digest and is_recent and has_same_failures and not self._has_ownerless_changed(digest, paths):
            self._ownerless_digest = digest
        else:
            self._list_users()

    def _has_ownerless_changed(self, digest: str, paths: Iterable[str]) -> bool:
        """True if the known signs of ownerless mail no longer have this digest, or if these paths have new ones."""
        if changes.digest(self._signs) != digest:
            return True
        known_signs = set(self._signs)
        mounts = [str(mount) for mount in self._store.mounts]
        for path in paths:
            if path in self._claimed and Path(path).is_symlink() and Path(path).is_dir():
                return True  # A mailbox has moved, and its changes are now reported for another path.
            tops = [mount for mount in mounts if path in path_and_parents(mount)]
            if not tops and self._may_be_ownerless(path, mounts):
                # A sign such as "cur" is only recognised by a walk of its folder.
                tops = [str(Path(path).parent) if Path(path).name in SIGN_NAMES else path]
            if tops and not known_signs.issuperset(mail_walk.signs_of_other_mail(map(Path, tops), (), self._claimed)):
                return True
        return False

    def _may_be_ownerless(self, path: str, mounts: Collection[str]) -> bool:
        parents = set(path_and_parents(path))
        is_free = self._claimed.isdisjoint(parents) and f"/{OWN_PREFIX}" not in path
        return is_free and not parents.isdisjoint(mounts)

    def _list_users(self) -> None:
        ownerless_before = changes.ownerless(self._store, self.users.values(), self._queues)
        digest = changes.digest(ownerless_before)
        everybody = changes.all_users(self._store)
        listed = {name: user for name, user in everybody.items() if changes.has_place_in_store(self._store, user)}
        still_ownerless = ownerless_before
        if listed != self._listed:  # Otherwise the old objects stay, which are much quicker to compare in each turn.
            self._listed = listed
            still_ownerless = changes.ownerless(self._store, self.users.values(), self._queues)
        if still_ownerless and not self._listed:
            raise SetupError(f"Dovecot knows no user for the mail in {Path(still_ownerless[0]).parent}")
        known_accounts.remember(self._store, self._listed)
        self._note_what_is_left_out(everybody, mail_walk.outermost_folders(still_ownerless))
        self._claimed = set(changes.queue_parts(self._queues))
        for user in self.users.values():
            self._claimed.update(user.paths, user.side_paths, [user.settings.get(ATTACHMENTS, "")])
        self._signs = still_ownerless
        self._ownerless_digest = digest
        self._listed_s = boottime_s()
        self.is_certain = set(still_ownerless) <= set(ownerless_before)

    def _note_what_is_left_out(self, everybody: dict[str, User], folders: list[str]) -> None:
        others = {name: user for name, user in everybody.items() if name not in self._listed}
        self._outside = [name for name, user in others.items() if self._is_ours(user) and _has_mail(user)]
        self._public = {}
        for name, public in public_folders(self._listed).items():
            if self._is_ours(public.owner) and _has_mail(public.owner):
                self._public[name] = str(mail_places(public.owner)[0])
        with_mail = [folder for folder in folders if self._is_more_mail(folder)]
        self._unserved = sorted(mail_walk.in_private_homes(with_mail, self._listed.values())) if with_mail else []
        self.ownerless = [folder for folder in with_mail if folder not in self._unserved]
        self._listing_problem = ""
        if self.ownerless:
            with suppress(HamailError):
                self._listing_problem = known_accounts.find(self._store).listing_problem

    def _is_ours(self, user: User) -> bool:
        """False if all of the user's mail is on another group's storage, which that group's far copy covers."""
        others = [os.path.realpath(mount) for mount in self._store.other_mounts]
        return not all(any(place.is_relative_to(mount) for mount in others) for place in mail_places(user))

    def _is_more_mail(self, folder: str) -> bool:
        """True if the folder has mail, and is not in a public namespace, which is reported separately."""
        is_public = any(Path(folder).is_relative_to(path) for path in self._public.values())
        return not is_public and mail_walk.holds_mail(folder)

    def expect(self, names: Collection[str], on_far_server: Collection[str]) -> None:
        """Add the users without a mailbox whose mail is to come home.

        They must have an account here. Those who are known `on_far_server` may also be suspended.
        """
        expected_names = {*names, *on_far_server}
        self._returning = {name: user for name, user in self._returning.items() if name in expected_names}
        unknown = [name for name in expected_names if name not in self._listed and name not in self._returning]
        if unknown:
            dovecot = Dovecot(self._store.configs("dovecot")[0])
            for name in unknown[:LOOKUPS_MAX]:
                self._returning[name] = find_new_user(dovecot, self._store, name)
        for name in self._returning.keys() & set(on_far_server) - self._tried_as_suspended:
            self._returning[name] = self._returning[name] or account_beside(self._store, self.users, name)
        self._tried_as_suspended = self._returning.keys() & set(on_far_server)

    def send(self, server: str, *, keeps_others: bool) -> None:
        """Tell the far server of the accounts, if they have changed."""
        message = (self.users, keeps_others)
        if message == self._sent:
            return
        with link.connect(self._store, server) as session:
            session.ask(protocol.ACCOUNTS, *message)
        self._sent = message

    def send_again(self) -> None:
        self._sent = None

    def without_known_mail(self, folders: Collection[str]) -> set[str]:
        """Return the folders that belong to none of these users.

        The far server takes a user's folders for left over until it has learnt of the account.
        """
        users = self.users.values() if folders else ()
        known = {Path(path) for user in users for path in (*user.paths, *user.side_paths)}
        return {folder for folder in folders if known.isdisjoint((Path(folder), *Path(folder).parents))}

    def lacking(self) -> Iterator[str]:
        if self._outside:
            yield f"the mail of {some_of(self._outside)}, which is outside the storage"
        if self._public:
            yield f"the public folders {some_of(self._public)}"
        if self._unserved:
            yield f"mail in a user's home that Dovecot does not serve, in {_some_paths(self._unserved)}"
        if self.ownerless:
            yield f"mail that belongs to no user in {_some_paths(self.ownerless)}"
        if self._listing_problem:
            yield describe_problem(self._listing_problem)

"""Finds the accounts that have a mailbox. Backups, restores and the far copy all use this.

Dovecot's list of users is only the beginning, because it may be incomplete or fail. The accounts that were known before
are looked up too, and so are the names that the remaining mailboxes on the storage suggest. A mailbox whose account
Dovecot cannot look up belongs to a suspended account, and is opened through `stand_in`.

A user's "places" are the folders of its mail, and the first one holds the inbox. `earlier` always holds the accounts
from a previous search, such as those of the last backup.
"""

import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from types import MappingProxyType
from typing import NamedTuple

from msgspec.structs import replace

from hamail.admin.mail_store import layouts, mail_walk
from hamail.admin.mail_store.layouts import Guess
from hamail.admin.mail_store.store import Store
from hamail.services.dovecot import mailbox_paths
from hamail.services.dovecot.diagnose import UNKNOWN_USER
from hamail.services.dovecot.mailbox_paths import PLAIN_NAME, USERS_AT_ONCE, list_users, mailbox_owners
from hamail.services.dovecot.mailboxes import stand_in
from hamail.services.dovecot.mailboxes.users import (
    Dovecot,
    Fields,
    KnownUser,
    User,
    find_user,
    mail_places,
    public_folders,
)
from hamail.services.dovecot.settings import password_files
from hamail.services.dovecot.user_probe import MAILBOX_MARKS
from hamail.services.mail.user_listing import logged_cause
from hamail.system.errors import SetupError
from hamail.system.programs import ProgramError, read_head

NO_USERS: Mapping[str, User] = MappingProxyType({})


class Accounts(NamedTuple):
    """The accounts that have a mailbox, by name."""

    users: dict[str, User]
    listing_problem: str = ""  # Why Dovecot cannot list its users, in the words of its log.


def all_accounts(store: Store, earlier: Mapping[str, User] = NO_USERS) -> dict[str, User]:
    """Return the accounts that have a mailbox anywhere. Raises ProgramError if Dovecot answers no lookups."""
    return find_accounts(store, earlier).users


def find_accounts(store: Store, earlier: Mapping[str, User] = NO_USERS, *, new_since_s: float = 0) -> Accounts:
    """Like `all_accounts`, but also return why Dovecot could not list its users.

    With `new_since_s`, a mailbox without an account counts as suspended only if it has mail from after that Unix time.
    """
    if not store.configs("dovecot"):
        return Accounts({})
    search = _Search(store)
    search.ask_dovecot(earlier)
    search.claim_other_mailboxes(new_since_s)
    users = {name: user for name, user in search.users.items() if _has_mailbox(user)}
    return Accounts(users, search.problem)


def find_account(store: Store, name: str, earlier: Mapping[str, User] = NO_USERS) -> KnownUser | None:
    """Look up one account, which may be suspended. One that is in `earlier` need not have a mailbox any more."""
    configs = store.configs("dovecot")
    if not configs:
        return None
    failure = None
    try:
        if known := find_user(configs, name):
            return known
    except SetupError as error:  # The fault may be in this account's entry alone.
        failure = error
    try:
        user = _suspended_account(store, name, earlier)
    except ProgramError as error:
        raise failure or SetupError(str(error), "Check it: hamailctl status") from error
    if user is not None:
        return KnownUser(Dovecot(stand_in.config_for(configs[0], name, user)), name, user)
    if failure:
        raise failure
    return None


def _suspended_account(store: Store, name: str, earlier: Mapping[str, User]) -> User | None:
    """Return the account `name` if it is suspended, and otherwise None.

    If its mailbox has passed to another account, that account's mail must not be opened under this name.
    """
    search = _Search(store)
    search.ask_dovecot(earlier)
    if name not in search.users:
        search.claim_other_mailboxes(0)
    if name not in search.users and name in earlier:
        search.suspend(name, earlier[name])
    user = search.users.get(name)
    return user if user and user.is_suspended else None


def account_beside(store: Store, users: Mapping[str, User], name: str) -> User | None:
    """Return a suspended account that has no mailbox yet, with a free place beside the mailboxes of these users."""
    dovecot = Dovecot(store.configs("dovecot")[0])
    if dovecot.look_up(name) is not None:
        return None
    claimed = _Claims(users.values())
    for layout in layouts.layouts_of(users):
        guess = layout.guess_by_name(name)
        user = _user_from_guess(dovecot, guess) if guess else None
        if user and claimed.is_free(user) and store.holds(mail_places(user)[0]):
            return replace(user, is_suspended=True)
    return None


class _Claims:
    """The folders in which accounts have their mail."""

    def __init__(self, users: Iterable[User] = ()) -> None:
        self._places: set[Path] = set()
        self._above: set[Path] = set()  # All parent folders of the places.
        for user in users:
            self.add(user)

    def add(self, user: User) -> None:
        for place in mail_places(user):
            self._places.add(place)
            self._above.update(place.parents)

    def covers(self, folder: Path) -> bool:
        """True if the folder is a known account's place, or lies inside one."""
        return not self._places.isdisjoint((folder, *folder.parents))

    def has_inbox_of(self, user: User) -> bool:
        """True if this user's inbox lies in a place that is already claimed."""
        return any(map(self.covers, mail_places(user)[:1]))

    def is_free(self, user: User) -> bool:
        """True if the user's inbox lies neither inside nor above a claimed place."""
        return not self.has_inbox_of(user) and self._above.isdisjoint(mail_places(user)[:1])


class _Search:
    """Collects a store's accounts in `users`: first from Dovecot, then from the mailboxes that are left over."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._dovecots = [Dovecot(file) for file in store.configs("dovecot")]
        self._claims = _Claims()
        self.users: dict[str, User] = {}  # This includes accounts without a mailbox.
        self.problem = ""

    def _add(self, users: Mapping[str, User]) -> None:
        self.users |= users
        for user in users.values():
            self._claims.add(user)

    def suspend(self, name: str, user: User) -> None:
        """Add the user as a suspended account, unless its name or its mailbox is taken."""
        if name not in self.users and user.namespaces and self._claims.is_free(user):
            fields = self._dovecots[0].fields_leading_to(name, user)
            self._add({name: replace(_with_real_owner(user), is_suspended=True, fields=fields)})

    def ask_dovecot(self, earlier: Mapping[str, User]) -> None:
        """Add the listed users, and the `earlier` ones whose mailboxes are still there."""
        with_mailbox = {name: user for name, user in earlier.items() if _has_mailbox(user)}
        for dovecot in self._dovecots:
            self._add(_users_without_daemons(dovecot, self._listed_users(dovecot)))
        for dovecot in self._dovecots:
            looked_up = _users_without_daemons(
                dovecot, _look_up(dovecot, [name for name in with_mailbox if name not in self.users])
            )
            self._add({name: user for name, user in looked_up.items() if not self._claims.has_inbox_of(user)})
        for name, user in with_mailbox.items():
            self.suspend(name, user)

    def _listed_users(self, dovecot: Dovecot) -> dict[str, Fields]:
        began_s = time.time()
        listing = list_users(dovecot.host, dovecot.file)
        fields: dict[str, Fields] = dict(listing.fields)
        if listing.problem:
            _require_lookups(dovecot)
            if not dovecot.has_static_users:
                self.problem = logged_cause(dovecot.config, listing.problem, began_s)
            fields |= _look_up(dovecot, [name for name in dovecot.partly_listed_names() if name not in fields])
        if listing.problem or dovecot.has_static_users:
            fields |= _look_up(dovecot, [name for name in _possible_names(dovecot) if name not in fields])
        return fields

    def claim_other_mailboxes(self, new_since_s: float) -> None:
        """Find the accounts of the mailboxes on the storage that belong to nobody so far."""
        for public in public_folders(self.users).values():
            self._claims.add(public.owner)
        signs = mail_walk.signs_of_other_mail(self._store.places, self.users.values())
        folders = [Path(folder) for folder in mail_walk.outermost_folders(signs)]
        folders = [folder for folder in folders if not self._claims.covers(folder)]
        if not folders:
            return
        self._add_unlisted(folders, [guess.name for guess in self._guesses(folders)])
        folders = [folder for folder in folders if not self._claims.covers(folder)]
        self._add_unlisted(folders, [name for folder in folders for name in layouts.names_in_path(folder)])
        self._add_suspended([folder for folder in folders if not self._claims.covers(folder)], new_since_s)

    def _add_suspended(self, folders: Sequence[Path], new_since_s: float) -> None:
        """Add a suspended account for each folder whose owner can be guessed.

        A name that Dovecot knows is skipped, because it has its mailbox elsewhere.
        """
        guesses = self._guesses(folders)
        if new_since_s:
            guesses = [guess for guess in guesses if mail_walk.holds_mail(str(guess.root), new_since_s)]
        names = [guess.name for guess in guesses]
        taken = {name for dovecot in self._dovecots for name in _look_up(dovecot, names)}
        for guess in guesses:
            user = None if guess.name in taken else _user_from_guess(self._dovecots[0], guess)
            if user and _has_its_indexes(user):
                self.suspend(guess.name, user)

    def _guesses(self, folders: Sequence[Path]) -> list[Guess]:
        known_layouts = layouts.layouts_of(self.users) if folders else []
        return [guess for folder in folders for layout in known_layouts for guess in layout.guesses_for(folder)]

    def _add_unlisted(self, folders: Sequence[Path], names: Sequence[str]) -> None:
        """Add those names that Dovecot leads to one of the folders. It may accept any name, or several for one."""
        folders_and_parents = {path for folder in folders for path in (folder, *folder.parents)}
        for dovecot in self._dovecots:
            answers = _look_up(dovecot, [name for name in names if name not in self.users])
            for name, user in _users_without_daemons(dovecot, answers).items():
                if user.uid and self._claims.is_free(user) and not folders_and_parents.isdisjoint(mail_places(user)):
                    self._add({name: user})


def _user_from_guess(dovecot: Dovecot, guess: Guess) -> User | None:
    """Return the guessed account as Dovecot would see it, or None if that does not lead to the guessed folder."""
    user = dovecot.describe({guess.name: guess.fields})[guess.name]
    return user if mail_places(user)[:1] == [guess.root] else None


def _has_its_indexes(user: User) -> bool:
    """False if the user's settings name an index or control folder that does not exist.

    A wrong name can lead to other indexes than the mailbox has. Dovecot would then renumber its mails.
    """
    space = user.namespaces[0]
    key = "mail_control_path" if space["mail_driver"] == "maildir" else "mail_index_path"
    return key not in space or Path(space[key]).is_dir()


def _with_real_owner(user: User) -> User:
    """Return the user with the uid and gid of its mailbox's folder, unless root owns that folder.

    The owner of the files counts, because users may have different ids, as may a restored machine.
    """
    with suppress(OSError):
        status = mail_places(user)[0].stat()
        if status.st_uid not in (0, user.uid):
            return replace(user, uid=status.st_uid, gid=status.st_gid or user.gid)
    return user


def _require_lookups(dovecot: Dovecot) -> None:
    """Raise ProgramError if Dovecot's user database is down.

    A database that fails for a made-up name is down, and has not suspended anybody.
    """
    began_s = time.time()
    try:
        mailbox_paths.look_up_users(dovecot.host, dovecot.file, [UNKNOWN_USER])
    except ProgramError as error:
        raise ProgramError(
            f"Dovecot cannot look up users: {logged_cause(dovecot.config, str(error), began_s)}"
        ) from error


def _look_up(dovecot: Dovecot, names: Iterable[str]) -> dict[str, Fields]:
    """Return the fields of the users who exist. An account whose own entry is broken is left out."""
    plain_names = [name for name in dict.fromkeys(names) if PLAIN_NAME.fullmatch(name)]
    batches = [plain_names[first : first + USERS_AT_ONCE] for first in range(0, len(plain_names), USERS_AT_ONCE)]
    fields_by_name: dict[str, Fields] = {}
    while batches:
        batch = batches.pop(0)
        try:
            fields_by_name |= mailbox_paths.look_up_users(dovecot.host, dovecot.file, batch)
        except ProgramError:
            _require_lookups(dovecot)
            if len(batch) > 1:
                batches += [batch[: len(batch) // 2], batch[len(batch) // 2 :]]
    return fields_by_name


def _users_without_daemons(dovecot: Dovecot, answers: Mapping[str, Fields]) -> dict[str, User]:
    """Return a User for each userdb answer, except for the system's own accounts."""
    daemons = {account.name for account in dovecot.host.accounts if not account.is_person}
    people = {}
    for name, fields in answers.items():
        is_daemon = name in daemons and "system_groups_user" in fields
        if not is_daemon:
            people[name] = fields
    return dovecot.describe(people)


def _possible_names(dovecot: Dovecot) -> list[str]:
    """Return the names in the password files, and those of the mailboxes on any disk."""
    names = []
    for file in filter(None, password_files(dovecot.config)):
        for line in read_head(dovecot.host.path(file)).splitlines():
            if ":" in line and not line.startswith("#"):
                names.append(line.partition(":")[0])
    return [*names, *mailbox_owners(dovecot.host, dovecot.config, MAILBOX_MARKS)]


def _has_mailbox(user: User) -> bool:
    """True if one of the user's mail folders exists. A user with uid 0 has none: Dovecot serves no mail as root."""
    return user.uid != 0 and any(place.exists() for place in mail_places(user))


def live_secrets(store: Store, name: str) -> dict[str, str]:
    """Return the passwords of the keys that decrypt a user's mail, which only the live settings have."""
    secrets: dict[str, str] = {}
    for dovecot in map(Dovecot, store.configs("dovecot")):
        if any("mail_crypt" in f"{key} {value}" for _, key, value in dovecot.config.all_settings()):
            secrets |= dovecot.secrets(dovecot.look_up(name) or {})
    return secrets

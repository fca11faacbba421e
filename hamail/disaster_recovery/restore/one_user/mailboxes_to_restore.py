"""Works out which mailboxes a restore is meant for, and suggests a correction if a name matches none."""

from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from hamail.admin.mail_store.store import Progress, Store
from hamail.admin.mail_store.user_list import all_accounts, find_account
from hamail.disaster_recovery.backup.manifest import Manifest
from hamail.disaster_recovery.backup.public_folders import live_folders, saved_owner
from hamail.disaster_recovery.restore.one_user import near_misses
from hamail.disaster_recovery.restore.one_user.restore_request import UserRestoreRequest
from hamail.disaster_recovery.restore.one_user.restore_sources import OLDER, Sources
from hamail.disaster_recovery.restore.one_user.sieve_scripts import ScriptPlaces, script_places
from hamail.services.dovecot.mailboxes.mail_reader import Mailbox
from hamail.services.dovecot.mailboxes.users import (
    PUBLIC,
    KnownUser,
    PublicFolders,
    User,
    find_user,
    mail_places,
    public_folders,
)
from hamail.services.mail.losses import Loss
from hamail.system.errors import SetupError
from hamail.system.programs import ProgramError

NO_SCRIPTS = ScriptPlaces([], None)


class Target(NamedTuple):
    """The user or the public namespace whose mail is wanted, and the live mailbox that receives it."""

    name: str
    user: User | None  # How the mail is stored today. This is None for a user who has been deleted.
    live: Mailbox
    request: UserRestoreRequest  # The request for this mailbox alone.
    scripts: ScriptPlaces = NO_SCRIPTS

    @property
    def is_public(self) -> bool:
        return self.user is not None and PUBLIC in self.user.settings

    @property
    def is_deleted(self) -> bool:
        return self.user is None

    @property
    def is_own(self) -> bool:
        """False if the mail goes to another user."""
        return self.is_public or self.live.name == self.name

    def has_suffered(self, loss: Loss) -> bool:
        return loss.concerns(self.name, self.user.paths if self.user else ())

    def in_manifest(self, manifest: Manifest) -> User | None:
        """Return the owner of the mail as a backup describes it, or else as it is today.

        If the user database could not be listed, a backup has the mail of users whom its manifest lacks.
        """
        if self.name in manifest.public:
            return saved_owner(manifest.public[self.name])
        return manifest.users.get(self.name, self.user)


def require_dovecot(store: Store) -> None:
    if not store.configs("dovecot"):
        raise SetupError(f"{store.group.name} has no Dovecot, which a restore of one user needs")


class Targets:
    """Turns the names that the administrator has typed into mailboxes to restore. The methods raise HamailError."""

    def __init__(self, sources: Sources, request: UserRestoreRequest, progress: Progress) -> None:
        self._sources = sources
        self._store = sources.store
        self._request = request
        self._progress = progress
        self._live_users: dict[str, User] | None = None
        self._configs = self._store.configs("dovecot")

    def of_user(self, typed: str) -> Target:
        """Raises SetupError if the user or the receiving mailbox is unknown."""
        request = replace(self._request, user=typed, users=(), public=False)
        # This is None if the account has been deleted.
        known = find_user(self._configs, typed) or self._suspended(typed)
        if known is None and not self._sources.knows_user(typed):
            reason = f"neither Dovecot nor the saved mail knows a user {typed!r}{self.user_hint(typed)}"
            command = self._sources.search_command(request)
            raise SetupError(reason, f"If the account has been deleted, try: {command}" if command else OLDER)
        if known is None and not request.to:
            hint = "Create or enable the account again, or restore into another mailbox with --to USER"
            raise SetupError(f"Dovecot does not know a user {typed!r}", hint)
        receiver = self._on_storage(request.to, find_user(self._configs, request.to) if request.to else known)
        scripts = script_places(known) if known and known.name == receiver.name else NO_SCRIPTS
        live = Mailbox.live(receiver, self._progress)
        return Target(known.name, known.user, live, request, scripts) if known else Target(typed, None, live, request)

    def _suspended(self, name: str) -> KnownUser | None:
        """Look up a suspended account, or return None.

        An account without a mailbox counts as deleted, unless it was already suspended when its mail was saved.
        """
        earlier = {other: user for other, user in self._sources.saved_users().items() if user.is_suspended}
        return find_account(self._store, name, earlier)

    def _on_storage(self, typed: str, receiver: KnownUser | None) -> KnownUser:
        """Return the receiver, or raise SetupError unless it exists and its mailbox is on the group's storage."""
        if receiver is None:
            raise SetupError(f"Dovecot does not know a user {typed!r}{self.user_hint(typed)}")
        places = mail_places(receiver.user)
        if not places or not self._store.holds(places[0]):
            reason = f"the mailbox of {receiver.name} is not on the storage of {self._store.group.name}"
            raise SetupError(reason + self.user_hint(typed or receiver.name))
        return receiver

    def of_public(self, name: str, folders: PublicFolders) -> Target:
        request = replace(self._request, user="", users=(), public=True)
        live = live_folders(self._configs, self._with_living_reader(folders), self._progress)
        return Target(name, saved_owner(folders), live, request)

    def _with_living_reader(self, folders: PublicFolders) -> PublicFolders:
        """Return the public folders with an active account as their reader, preferably one that may write the files."""
        path = folders.owner.namespaces[0]["mail_path"]
        users = {name: user for name, user in self.live_users().items() if not user.is_suspended}
        readers = [name for name, user in users.items() if any(space["mail_path"] == path for space in user.public)]
        readers.sort(key=lambda name: users[name].uid != folders.owner.uid)
        return replace(folders, reader=readers[0]) if readers else folders

    def public_namespaces(self) -> dict[str, PublicFolders]:
        """Return the public namespaces that the backups or the live users have, by their names.

        Backups of hamail 0.3.0 have the files of public folders, but do not list them.
        """
        namespaces = public_folders(self.live_users())
        for manifest in self._sources.sample_manifests(self._sources.backups):
            namespaces = manifest.public | namespaces
        for name, user in self.live_users().items():  # A lost namespace has no folder that shows its owner.
            for space in user.public:
                known_paths = (folders.owner.namespaces[0]["mail_path"] for folders in namespaces.values())
                if space["mail_path"] not in known_paths:
                    owner = replace(user, paths=[space["mail_path"]], namespaces=[space], ignored=[], public=[])
                    namespaces.setdefault(space.get("prefix", ""), PublicFolders(owner=owner, reader=name))
        if not namespaces:
            raise SetupError(f"the Dovecot of {self._store.group.name} has no public folders")
        return namespaces

    def in_domain(self, typed: str) -> list[str]:
        """Return the users of a domain, which is given as @DOMAIN."""
        names = self._sources.user_names() | self.live_users().keys()
        members = sorted(name for name in names if name.casefold().endswith(typed.casefold()))
        if not members:
            raise SetupError(f"no user's name ends with {typed!r}{self.user_hint(typed)}")
        return members

    def live_users(self) -> dict[str, User]:
        if self._live_users is None:
            self._live_users = {}
            with suppress(ProgramError):
                self._live_users = all_accounts(self._store)
        return self._live_users

    def user_hint(self, typed: str) -> str:
        """Return a hint such as " (did you mean 'bob'?)" to append to an error about this name, or ""."""
        known = self._sources.user_names() | self.live_users().keys()
        prefixes = {space.get("prefix", "") for user in self.live_users().values() for space in user.public}
        similar = near_misses.similar_users(typed, known, self._store.configs("postfix"))
        if not similar and any(near_misses.similar_folders(typed, [prefix]) or typed == prefix for prefix in prefixes):
            return " (for public folders, give --public instead of a user)"
        return near_misses.suggestion(similar)

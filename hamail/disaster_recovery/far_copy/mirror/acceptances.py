"""Tells the copier which lost mail the far server may give up, because it is restored or its loss is accepted.

Each acceptance is a file on the storage, which the copier removes once it has compared that user. A rule accepts all
future losses in a folder.

Mail is lost if it has vanished on the main site although no client has deleted it. The copier is the program that keeps
the far server up to date.
"""

import hashlib
import secrets
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Collection, Iterable
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import TypeAlias

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from hamail.admin.mail_store.store import Store
from hamail.disaster_recovery.far_copy import link
from hamail.services.dovecot.mailboxes.mails import ListedMail
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.private_folders import make_private_folder

FOLDER = "accepted"
RULES = "accepted-folders.json"

Uids: TypeAlias = dict[str, list[tuple[int, int]]]  # For each folder's GUID, the first and last UID of each range.


def uid_ranges(places: Iterable[tuple[str, int]]) -> Uids:
    """Compress pairs of a folder's GUID and a UID into ranges of consecutive UIDs."""
    ranges: Uids = defaultdict(list)
    for folder, uid in sorted(set(places)):
        known = ranges[folder]
        if known:
            first, last = known[-1]
            if last == uid - 1:
                known[-1] = (first, uid)
                continue
        known.append((uid, uid))
    return dict(ranges)


def _has(uids: Uids, folder: str, uid: int) -> bool:
    ranges = uids.get(folder, [])
    position = bisect_right(ranges, uid, key=lambda limits: limits[0])
    if position == 0:
        return False
    _, last = ranges[position - 1]  # This is the last range that begins at or before the UID.
    return uid <= last


def is_named(folder: str, patterns: Collection[str]) -> bool:
    """True if the folder's name matches one of the patterns, in which only a star has a special meaning."""
    return any(fnmatchcase(folder, pattern.replace("[", "[[]").replace("?", "[?]")) for pattern in patterns)


def is_among(user: str, names: Collection[str]) -> bool:
    """True if `names` has the user or the user's "@DOMAIN". Without names, everybody is meant."""
    domain = f"@{user.partition('@')[2]}"
    own_names = {user.lower(), domain.lower()}
    return not names or any(name.lower() in own_names for name in names)


class Acceptance(Struct, frozen=True, kw_only=True):
    """Permission for the far server to remove some of one user's lost mail."""

    guids: set[str] = set()  # The far mails with these GUIDs may go, if the main site lacks them.
    # Where a restore has put those mails. It gives no permission for one that has been lost from there again.
    restored: set[ListedMail] = set()
    far_folders: list[str] = []  # The mail in these folders of lost mail may go too.
    # What the mailbox had when an administrator accepted its state. Any other mail was gone by then, and may go too.
    present: Uids | None = None
    only: list[str] = []  # If there are any, this applies only to the mail of folders with these names.

    def without(self, guids: set[str]) -> "Acceptance":
        restored = {mail for mail in self.restored if mail.guid not in guids}
        return replace(self, guids=self.guids - guids, restored=restored)


class Rule(Struct, frozen=True, order=True):
    """Accepts all future losses in the folders that match `folder`."""

    folder: str
    user: str = ""  # A user, "@DOMAIN", or "" for everybody.


class Accepted(Struct, frozen=True):
    """All acceptances and rules that apply to one user."""

    acceptances: tuple[Acceptance, ...] = ()
    folders: tuple[str, ...] = ()  # Those of the rules.

    @property
    def covers_mailbox(self) -> bool:
        """True if an administrator has accepted that the mailbox has no mail at all."""
        return any(acceptance.present == {} and not acceptance.only for acceptance in self.acceptances)

    @property
    def restored(self) -> set[ListedMail]:
        return {mail for acceptance in self.acceptances for mail in acceptance.restored}

    def without(self, guids: set[str]) -> "Accepted":
        """Return these acceptances without what they say of single mails with these GUIDs."""
        return replace(self, acceptances=tuple(acceptance.without(guids) for acceptance in self.acceptances))

    def covers_absent(self, mail: ListedMail, name: str) -> bool:
        """True if a far mail that the main site lacks may go. `name` is that of its folder."""
        for acceptance in self._acceptances_for(name):
            was_gone = acceptance.present is not None and not _has(acceptance.present, mail.folder_guid, mail.uid)
            if was_gone or mail.guid in acceptance.guids:
                return True
        return is_named(name, self.folders)

    def covers_kept(self, mail: ListedMail, name: str, origin: str) -> bool:
        """True if a mail may go that the far server has moved from the folder `origin` to the folder `name`."""
        is_listed = any(
            name in acceptance.far_folders or mail.guid in acceptance.guids
            for acceptance in self._acceptances_for(origin)
        )
        return is_listed or is_named(origin, self.folders)

    def _acceptances_for(self, folder: str) -> list[Acceptance]:
        return [
            acceptance for acceptance in self.acceptances if not acceptance.only or is_named(folder, acceptance.only)
        ]


def key_of(user: str) -> str:
    return hashlib.sha256(user.encode(errors="surrogateescape")).hexdigest()[:32]


def add(store: Store, user: str, acceptance: Acceptance) -> None:
    folder = link.own_folder(store) / FOLDER
    make_private_folder(folder)
    file = folder / f"{key_of(user)}.{secrets.token_hex(8)}.json"
    write_atomically(RealDisk(), file, msgspec.json.encode(acceptance))


def all_files(store: Store) -> dict[str, frozenset[Path]]:
    """Return the files of each user who has any, by `key_of` that user."""
    files = defaultdict(set)
    for file in (link.folder_path(store) / FOLDER).glob("*.json"):
        files[file.name.partition(".")[0]].add(file)
    return {key: frozenset(user_files) for key, user_files in files.items()}


def files_of(store: Store, user: str) -> frozenset[Path]:
    return frozenset((link.folder_path(store) / FOLDER).glob(f"{key_of(user)}.*.json"))


def read(store: Store, user: str, files: Iterable[Path]) -> Accepted:
    """Load a user's acceptances from these files, and add the rules. A file that cannot be read accepts nothing."""
    acceptances = []
    for file in files:
        with suppress(FileNotFoundError, ValueError):
            acceptances.append(msgspec.json.decode(file.read_bytes(), type=Acceptance))
    folders = [rule.folder for rule in rules(store) if not rule.user or is_among(user, [rule.user])]
    return Accepted(tuple(acceptances), tuple(folders))


def withdraw(store: Store, user: str, guids: set[str]) -> None:
    """Remove these GUIDs from a user's acceptances. The files keep their names."""
    for file in files_of(store, user):
        with suppress(FileNotFoundError, ValueError):
            acceptance = msgspec.json.decode(file.read_bytes(), type=Acceptance)
            if acceptance.guids & guids:
                write_atomically(RealDisk(), file, msgspec.json.encode(acceptance.without(guids)))


def rules(store: Store) -> set[Rule]:
    with suppress(FileNotFoundError, ValueError):
        return msgspec.json.decode((link.folder_path(store) / RULES).read_bytes(), type=set[Rule])
    return set()


def save_rules(store: Store, new: Collection[Rule]) -> None:
    write_atomically(RealDisk(), link.own_folder(store) / RULES, msgspec.json.encode(sorted(new)))

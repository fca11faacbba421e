"""Stores what `storage accept-drop` has given up, beyond the holds that it ends.

A rule accepts all future losses in a folder. An `Acceptance` names files that were gone when the command ran, and
waits on the storage until the copier has sent that unit. So it covers no later loss, however late that is.
"""

import hashlib
import os
import secrets
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path

from msgspec import Struct

from hamail.admin.mail_store.store import Store
from hamail.disaster_recovery.far_copy import link
from hamail.disaster_recovery.far_copy.history.file_kinds import FileKind, kind_of
from hamail.disaster_recovery.far_copy.history.format import Entry, Hold, unescape
from hamail.disaster_recovery.far_copy.sending.file_list import UnitFiles
from hamail.disaster_recovery.far_copy.sending.units import Unit
from hamail.services.dovecot.index_log import LOG
from hamail.system.private_folders import make_private_folder
from hamail.system.stored_records import RebuildableRecord

FOLDER = "given-up"
RULES = "accepted-folders.json"


class Rule(Struct, frozen=True, order=True):
    """Accepts all future losses in the folders that match `folder`."""

    folder: str
    user: str = ""  # A user, "@DOMAIN", or "" for everybody.


class Acceptance(Struct, kw_only=True):
    unit: str
    gone: dict[str, tuple[str, ...]] = {}  # For each path, the objects that it had.
    narrowed: list[tuple[Hold, Hold]] = []  # Holds of which some folders are given up, each with what is left of it.


# A damaged file accepts nothing.
_RULES = RebuildableRecord(list[Rule])
_ACCEPTANCE = RebuildableRecord(Acceptance)


def is_named(folder: str, patterns: Collection[str]) -> bool:
    """True if the folder's name matches one of the patterns, in which only a star has a special meaning."""
    return any(fnmatchcase(folder, pattern.replace("[", "[[]").replace("?", "[?]")) for pattern in patterns)


def is_among(user: str, names: Collection[str]) -> bool:
    """True if `names` has the user or the user's "@DOMAIN". Without names, everybody is meant."""
    domain = f"@{user.partition('@')[2]}"
    own_names = {user.lower(), domain.lower()}
    return not names or any(name.lower() in own_names for name in names)


def rules(store: Store) -> set[Rule]:
    return set(_RULES.read(link.folder_path(store) / RULES) or ())


def save_rules(store: Store, new: Collection[Rule]) -> None:
    _RULES.write(link.own_folder(store) / RULES, sorted(new))


def _key_of(unit: str) -> str:
    return hashlib.sha256(unit.encode()).hexdigest()[:32]


def add(store: Store, acceptance: Acceptance) -> None:
    folder = link.own_folder(store) / FOLDER
    make_private_folder(folder)
    file = folder / f"{_key_of(acceptance.unit)}.{secrets.token_hex(8)}.json"
    _ACCEPTANCE.write(file, acceptance)


def waiting(store: Store, unit: str = "") -> Iterator[tuple[Path, Acceptance]]:
    """Yield the acceptances of one unit or of all, each with its file."""
    for file in (link.folder_path(store) / FOLDER).glob(f"{_key_of(unit) if unit else '*'}.*.json"):
        if (acceptance := _ACCEPTANCE.read(file)) is not None:
            yield file, acceptance


class Accepted:
    """The rules and acceptances that apply to one unit."""

    def __init__(self, store: Store, unit: Unit) -> None:
        self._folders = [rule.folder for rule in rules(store) if not rule.user or is_among(unit.owner, [rule.user])]
        self._gone = [acceptance.gone for _, acceptance in waiting(store, unit.name)]

    def covers(self, path: str, entry: Entry, folder: str | None) -> bool:
        """True if the loss of a file is accepted. `folder` is None if the file belongs to no single mail folder."""
        is_given_up = any(gone.get(path) == entry.objects for gone in self._gone)
        return is_given_up or (folder is not None and is_named(folder, self._folders))


def gone_files(unit: Unit, files: UnitFiles) -> Iterator[tuple[str, Entry]]:
    """Yield the mail files and folders' logs that the history has, and that the storage no longer has.

    A mail is known by its size and time, because its name changes with its flags and its folder.
    """
    mails = set()
    mdbox_sizes = {}
    for path, status in _present_files(map(unescape, unit.tops)):
        if kind_of(path) is FileKind.MDBOX:
            mdbox_sizes[Path(path).name] = status.st_size
        else:
            mails.add((status.st_size, status.st_mtime_ns))
    for path, entry in files.all_sent():
        kind = kind_of(path)
        if kind is FileKind.MAIL:
            is_gone = (entry.size, entry.mtime_ns) not in mails
        elif kind is FileKind.MDBOX:
            is_gone = mdbox_sizes.get(Path(path).name, 0) < entry.size
        else:
            is_gone = path.endswith(f"/{LOG}") and not os.path.lexists(unescape(path))
        if is_gone and entry.objects:
            yield path, entry


def _present_files(tops: Iterable[str]) -> Iterator[tuple[str, os.stat_result]]:
    for top in tops:
        for folder, _, names in os.walk(top):
            for path in (f"{folder}/{name}" for name in names):
                with suppress(FileNotFoundError):
                    if kind_of(path).holds_mail:
                        yield path, os.lstat(path)

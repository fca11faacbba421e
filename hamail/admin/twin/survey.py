"""Enters a machine's packages, users, units, host names and files into sync's record of changes (ADR 88).

Both servers do this in the same way. An item counts as removed only if a survey that has worked does not find it.
"""

import hashlib
import os
import stat
from collections.abc import Collection, Iterator
from functools import partial
from typing import NamedTuple

import msgspec
from msgspec import Struct

from hamail.admin import own_parts
from hamail.admin.sync.history import History, Look, changed_s
from hamail.admin.sync.messages import Version, Versions
from hamail.admin.twin import accounts, dismissals, host_names, jobs, software
from hamail.admin.twin.file_reader import FileReader
from hamail.admin.twin.messages import HOST, PACKAGE, UNIT, USER, Inventory, Item, Scope
from hamail.services.base.setup_host import Machine
from hamail.system.errors import SetupError
from hamail.system.host import is_below
from hamail.system.packages import dpkg, package_manager

# The names have this prefix in the record, because a path has another kind of digest there if it is a file of mail.
PREFIX = "twin:"
LAST_SURVEY = "survey.json"
PRESENT = "present"  # The digest of an installed package, or of an enabled unit.
UNFINISHED = "unfinished"  # The digest of a package whose installation has failed or was interrupted.
REMOVED = "removed"  # The digest of a package's setting that the administrator has deleted.
DOUBTFUL = " doubtful"  # This ends the digest of an item that needs a person, so that its first use counts as a change.
SAME_MOMENT_S = 1
PROGRAM_FOLDERS = ("/etc", "/opt", "/usr")  # Data in these counts only if the survey has set it apart.
WATCHED_FOLDERS = ("/etc", "/usr/local/bin", "/usr/local/sbin", jobs.CRONTABS)
RULES_OF_USERS = (".forward", ".procmailrc", ".mailfilter")
ACCOUNT_FILES = ("/etc/passwd", "/etc/shadow", "/etc/group")


class LastSurvey(Struct, frozen=True):
    release: str | None = None
    at_s: float = 0


class WatchedPaths(NamedTuple):
    present: list[str]
    awaited: list[str]  # These do not exist yet, and their folders are not watched.


def is_data(path: str, inventory: Inventory) -> bool:
    """True for an item that a service writes, or that is too large. It has no history, and never travels unasked."""
    item = inventory.items.get(path, Item())
    is_in_data_folder = path in inventory.scope.apart or not any(is_below(path, top) for top in PROGRAM_FOLDERS)
    return item.is_too_large or (bool(item.writer) and is_in_data_folder)


def note(machine: Machine, history: History, inventory: Inventory, scope: Scope, also: Collection[str]) -> Versions:
    """Record the changes that this machine's `inventory` shows, and return the version of each item.

    `scope` is the active node's. `also` has the names of the other server's items. Raises SetupError.
    """
    with history.locked():
        recorded = {
            name.removeprefix(PREFIX): version
            for name, version in history.versions().items()
            if name.startswith(PREFIX)
        }
        last = history.read(LAST_SURVEY, LastSurvey, LastSurvey())
    survey = _Survey(machine, inventory, scope, recorded, last.at_s)
    looks = {PREFIX + name: look for name, look in survey.looks({*recorded, *also})}
    with history.locked():
        # After an upgrade to the next release, the history begins again.
        noted = history.note(looks, is_first_survey=last.release != inventory.release, until_s=inventory.began_s)
        history.record({}, history.file(LAST_SURVEY, LastSurvey(inventory.release, inventory.began_s)))
    frozen = {name: version for name, version in recorded.items() if is_data(name, inventory)}
    return frozen | {name.removeprefix(PREFIX): version for name, version in noted.items()}


def agree(history: History, versions: Versions) -> None:
    with history.locked():
        history.agree({PREFIX + name: version for name, version in versions.items()})


def _digest(*parts: object) -> str:
    return hashlib.sha256(msgspec.json.encode(parts)).hexdigest()[:24]


class _Survey:
    """Tells how each item of an inventory looks, and when it has changed."""

    def __init__(
        self, machine: Machine, inventory: Inventory, scope: Scope, recorded: Versions, last_survey_s: float
    ) -> None:
        self._machine = machine
        self._inventory = inventory
        self._scope = scope
        self._reader = FileReader(machine, scope)
        self._recorded = recorded
        self._last_survey_s = last_survey_s

    def looks(self, known: set[str]) -> Iterator[tuple[str, Look]]:
        """Yield the items of the inventory, and those of the `known` names, which may be gone."""

        def of_kind(kind: str, present: Collection[str]) -> list[str]:
            return sorted({*present, *(name.removeprefix(kind) for name in known if name.startswith(kind))})

        inventory = self._inventory
        yield from self._packages(of_kind(PACKAGE, inventory.packages))
        yield from self._users(of_kind(USER, inventory.users))
        yield from self._units(of_kind(UNIT, inventory.units))
        yield from self._hosts(of_kind(HOST, inventory.hosts))
        yield from self._paths({*inventory.items, *(name for name in known if name.startswith("/"))})

    def _changed_s(self, *paths: str) -> float:
        return max(changed_s(self._machine.path(path)) for path in paths)

    def _packages(self, names: list[str]) -> Iterator[tuple[str, Look]]:
        present = dpkg.present_packages(self._machine.path(dpkg.STATUS).read_text(errors="replace"))
        if not present:
            raise SetupError(f"{dpkg.STATUS} names no package")
        digests = dict.fromkeys(present, UNFINISHED) | dict.fromkeys(present & {*self._inventory.installed}, PRESENT)
        for name in names:
            listing = f"{package_manager.FILE_LISTS}/{name}.list"  # An installation and a removal both rewrite it.
            yield PACKAGE + name, Look(digests.get(name, ""), partial(self._changed_s, listing))

    def _users(self, names: list[str]) -> Iterator[tuple[str, Look]]:
        inventory = self._inventory
        for file in ACCOUNT_FILES:
            if b"\nroot:" not in b"\n" + self._machine.path(file).read_bytes():
                raise SetupError(f"{file} has no line for root, so it is not known which users exist")
        own_users = accounts.read_users(self._machine.root).keys() - inventory.users.keys()
        # The inventory leaves out an administrator's groups, but becoming one is no change of the account.
        all_members = accounts.read_members(self._machine.root).items()
        ordinary = {group: members for group, members in all_members if not own_parts.is_group_of_administrators(group)}
        members_by_group = inventory.members | ordinary
        for name in sorted(set(names) - own_users):
            digest = ""
            if account := inventory.users.get(name):
                groups = sorted(group for group, members in members_by_group.items() if name in members)
                password = inventory.passwords.get(name) or inventory.passwords_of_administrators.get(name, "")
                ageing = (inventory.ageing or {}).get(name)
                digest = _digest(password, ageing, account.expires, account.shell, account.group, account.home, groups)
            yield USER + name, Look(digest, partial(self._changed_s, *ACCOUNT_FILES))

    def _units(self, names: list[str]) -> Iterator[tuple[str, Look]]:
        def links_changed_s() -> float:
            return max(map(changed_s, software.folders_of_enabled_units(self._machine)))

        # A link counts even if it leads nowhere, because the unit's file may be on a disk that is not mounted.
        enabled = {*self._inventory.units, *(link.name for link in software.links_of_units(self._machine))}
        for unit in software.shared_units(names, self._inventory.group_units):
            yield UNIT + unit, Look(PRESENT if unit in enabled else "", links_changed_s)

    def _hosts(self, names: list[str]) -> Iterator[tuple[str, Look]]:
        for name in names:
            addresses = self._inventory.hosts.get(name, [])
            digest = "a node" if host_names.is_a_node(addresses, self._scope.addresses) else " ".join(sorted(addresses))
            yield HOST + name, Look(digest, partial(self._changed_s, host_names.FILE))

    def _paths(self, paths: set[str]) -> Iterator[tuple[str, Look]]:
        items = self._inventory.items
        packaged = dpkg.checksums_of_settings(self._machine.path(dpkg.STATUS).read_text(errors="replace"))
        for path in sorted(paths):
            has_rule_of_its_own = path == own_parts.SIGNATURES or own_parts.FIREWALL_FILES.fullmatch(path)
            if has_rule_of_its_own or is_data(path, self._inventory) or not self._reader.is_shared(path):
                continue
            digest = self._reader.item(path).digest
            if path in items:
                digest = digest or items[path].digest or REMOVED
                digest += DOUBTFUL if items[path].doubt or path in self._scope.unnamed_keys else ""
            # Only in /etc is every change an item. A package's file elsewhere has no checksum, but a time.
            is_stock = path not in items and bool(digest) and (path in packaged or is_below(path, "/usr"))
            yield path, Look(digest, partial(self._path_changed_s, path), is_stock=is_stock)

    def _path_changed_s(self, path: str) -> float:
        """Return when an item has changed. An old file has become an item since the last survey.

        A folder also looks different when sync begins or ceases to copy a file in it. That is nobody's change. Neither
        is the loss of an item whose folder has not changed, because only a mount can have done that.
        """
        statuses = dict(self._reader.walk(path))
        if not statuses and self._inventory.items.get(path, Item()).is_unguarded_job:  # A timer has come to need it.
            return max(self._changed_s(path), self._last_survey_s)
        if not statuses:
            return self._changed_s(path) if self._changed_s(path) >= self._last_survey_s else 0
        own_times = [status.st_ctime for name, status in statuses.items() if not self._is_touched_by_sync(name, status)]
        newest_s = max(own_times, default=0)
        old_digest = self._recorded.get(path, Version()).digest
        is_known_folder = stat.S_ISDIR(statuses[path].st_mode) and bool(old_digest) and DOUBTFUL not in old_digest
        return 0 if is_known_folder and newest_s < self._last_survey_s else max(newest_s, self._last_survey_s)

    def _is_touched_by_sync(self, path: str, status: os.stat_result) -> bool:
        """True for a folder that has last changed together with a file of mail in it, such as a new certificate."""
        if not stat.S_ISDIR(status.st_mode):
            return False
        left_out = (name for name in self._scope.left_out if name.rpartition("/")[0] == path)
        statuses = (found for found in map(self._reader.status, left_out) if found and not stat.S_ISDIR(found.st_mode))
        return any(abs(status.st_ctime - found.st_ctime) < SAME_MOMENT_S for found in statuses)


def watched_paths(machine: Machine, storage: list[str]) -> WatchedPaths:
    """Return the paths whose change starts a survey at once. hamaild's comparison notices the others within minutes."""
    reader = FileReader(machine, Scope(storage=storage))
    found = [*ACCOUNT_FILES, host_names.FILE, dpkg.STATUS, dismissals.FILE, *filter(reader.is_shared, ["/opt"])]
    found += map(machine.name, software.folders_of_enabled_units(machine))
    for folder in filter(reader.is_shared, WATCHED_FOLDERS):
        found += (path for path, _ in reader.walk(folder))
    homes = reader.children("/home") if reader.is_shared("/home") else ()
    rules = [f"{home}/{name}" for home in homes for name in RULES_OF_USERS]  # A home changes with each lock file.
    return WatchedPaths(
        present=sorted({str(machine.path(path)) for path in (*found, *rules) if reader.status(path)}),
        awaited=[str(machine.path(path)) for path in rules if not reader.status(path)],
    )

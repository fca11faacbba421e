"""Divides a mail store into units. A unit is a set of files that is saved at one instant, such as a user's mailbox."""

import hashlib
from collections import defaultdict
from collections.abc import Collection, Iterable
from enum import Enum
from urllib.parse import quote

from msgspec import Struct

from hamail.disaster_recovery.far_copy.history.format import escape
from hamail.services.dovecot.mailboxes.users import User
from hamail.system.changed_paths import path_and_parents

ATTACHMENTS = "attachments"  # The owner of the unit with the attachments that Dovecot stores outside the mails.
NAME_CHARACTERS_MAX = 200  # A longer name would not fit into that of a journal, once it is escaped.


class UnitKind(Enum):
    """Each value begins the names of such units."""

    USER = "user"
    PUBLIC = "public"  # A public namespace.
    OWNERLESS = "ownerless"  # A mailbox that belongs to no known user.
    SERVICE = "service"  # The data of another service, such as Redis. It is sent only every few minutes.
    FILES = "files"  # Files that need not fit each other, such as attachments, and all that no other unit has.

    def name_for(self, owner: str) -> str:
        """Return the name of the unit of a user, a namespace or a path."""
        name = f"{self.value}/{owner}".encode(errors="backslashreplace").decode()
        if len(quote(name)) > NAME_CHARACTERS_MAX:
            return f"{self.value}/{hashlib.sha256(name.encode()).hexdigest()}"
        return name


OTHER_FILES = UnitKind.FILES.name_for("other")


class Unit(Struct, frozen=True, kw_only=True):
    """A unit's description, which the history keeps with each state."""

    name: str
    kind: UnitKind
    owner: str  # The user, the namespace or the path, for messages.
    tops: tuple[str, ...]  # Its outermost real paths, as `format.escape` writes them.
    user: User | None = None  # What Dovecot needs to read the mail.


class Layout:
    """Says which unit has a path. That is the one with the innermost top, and the first of several with the same top.

    `left_out` has paths that belong to no unit, with all below them. All paths are escaped.
    """

    def __init__(self, units: Iterable[Unit] = (), left_out: Collection[str] = (), *, has_dumps: bool = True) -> None:
        self.has_dumps = has_dumps  # True if the data of database servers is sent as dumps.
        self.units = {unit.name: unit for unit in units}
        of_attachments = (
            unit for unit in self.units.values() if (unit.kind, unit.owner) == (UnitKind.FILES, ATTACHMENTS)
        )
        self.attachments = next((unit.name for unit in of_attachments), None)
        self._owners: dict[str, str | None] = dict.fromkeys(left_out)
        for unit in self.units.values():
            for top in unit.tops:
                self._owners.setdefault(top, unit.name)
        self._foreign: dict[str | None, set[str]] = defaultdict(set)
        self._below: dict[str, set[str]] = defaultdict(set)
        for top, owner in self._owners.items():
            for place in path_and_parents(top.rpartition("/")[0]) if owner else ():
                self._below[place].add(owner or "")
            outer = self.unit_of(top.rpartition("/")[0])
            if outer != owner:
                self._foreign[outer].add(top)

    def unit_of(self, path: str) -> str | None:
        return next((self._owners[place] for place in path_and_parents(path) if place in self._owners), None)

    def units_below(self, path: str) -> set[str]:
        return self._below.get(path, set())

    def tops_of(self, name: str) -> list[str]:
        """Return the paths from which all files of a unit are reached. There are none for a unit that is gone."""
        tops = self.units[name].tops if name in self.units else ()
        return [top for top in tops if self._owners[top] == name and self.unit_of(top.rpartition("/")[0]) != name]

    def mail_paths_of(self, name: str) -> list[str]:
        """Return those of a unit's paths that must rest. A user's home may have many more."""
        user = self.units[name].user
        if user is None:
            return self.tops_of(name)
        paths = {escape(path) for path in (*user.paths, *user.side_paths)}
        own = {path for path in paths if self.unit_of(path) == name}
        return sorted(path for path in own if own.isdisjoint(path_and_parents(path.rpartition("/")[0])))

    def foreign_in(self, name: str) -> set[str]:
        """Return the paths in a unit's folders that are not its own."""
        return self._foreign.get(name, set())

    def digest_of(self, name: str) -> str:
        """Return a hash that changes whenever a unit gains or loses a path to another one."""
        bounds = (self.tops_of(name), sorted(self.foreign_in(name)))
        return hashlib.sha256(repr(bounds).encode()).hexdigest()

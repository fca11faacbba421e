"""Defines what the history stores. docs/reference/far-copy.md describes the same format for people.

A unit is a set of files that is saved at one instant, such as a user's mailbox. Its journal lists its states, each as
the changes since the state before. The bytes of the files lie in objects, which are named after their content.
"""

import os
import re
from collections.abc import Iterable
from typing import Annotated, Literal, TypeAlias
from urllib.parse import quote, unquote_to_bytes

from msgspec import Meta, Struct

from hamail.system.errors import SetupError
from hamail.system.host import is_below

FOLDER = ".hamail-history"  # This lies in each mount point. The first one has the journals.
KEPT_DAYS = 30
ATTACHMENTS_UNIT = "files/attachments"  # It has the parts that Dovecot stores outside the mails of all users.
PATH_CHARACTERS_MAX = 3500
TIME_NS_MAX = (1 << 63) - 1  # This is in the year 2262. A later time of a file is stored as this one.
UNIT_CHARACTERS_MAX = 240  # The limit for the name of a journal's file.
NOT_IN_ANY_UNIT = (".hamail", "lost+found")  # Names in a mount point that begin like this are never copied.
COPIED_ATTRIBUTES = ("user.", "system.posix_acl_")

# An object's name is the SHA-256 of its content, and its size. Its file may have further bytes after those.
OBJECT = r"[0-9a-f]{64}-[1-9][0-9]{0,14}"
ObjectName: TypeAlias = Annotated[str, Meta(pattern=rf"\A{OBJECT}\Z")]
Number: TypeAlias = Annotated[int, Meta(ge=0, le=1 << 53)]
OwnerId: TypeAlias = Annotated[int, Meta(ge=0, lt=(1 << 32) - 1)]
Text: TypeAlias = Annotated[str, Meta(max_length=1000)]

_PLAIN_CHARACTERS = "".join(map(chr, range(0x20, 0x7F))).replace("%", "")
_NEEDS_ESCAPE = re.compile(r"[^ -$&-~]")


class Entry(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A file, folder or symbolic link."""

    kind: Literal["file", "folder", "link"]
    mode: Annotated[int, Meta(ge=0, le=0o3777)]  # Only a folder may have more than 0o777.
    uid: OwnerId
    gid: OwnerId
    mtime_ns: Annotated[int, Meta(ge=-TIME_NS_MAX, le=TIME_NS_MAX)] = 0
    objects: tuple[ObjectName, ...] = ()  # A file's content is these objects, one after the other.
    target: str = ""  # Where a link points, as `escape` writes it.
    attributes: dict[str, bytes] = {}  # The extended attributes, which include ACLs.

    @property
    def size(self) -> int:
        return sum(map(size_of, self.objects))


class Change(Struct, frozen=True):
    """One line of a journal."""

    path: str  # An absolute path, as `escape` writes it.
    entry: Entry | None = None  # None if the path is gone.


class Hold(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An accident that nobody has settled yet. The states from `before` on do not expire while it is listed."""

    kind: Text
    before: Number  # The last state before the accident.
    after: Number  # The first state after it.
    noticed_ms: Number = 0
    mails: Number = 0  # How many mails it has cost, or 0 if that is not known.
    mails_before: Number = 0  # How many mails the unit had before a sharp drop, or 0 if that is not known.
    folders: tuple[Text, ...] = ()  # The mail folders that it has hit, as far as they are known.
    cause: Text = ""  # A clause, such as "its files have vanished".
    is_most: bool = False  # True if it has hit most of the unit's mail.


class Label(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a sender says about a state."""

    is_whole: bool = False  # True if the changes list every file, so that no earlier state is needed.
    is_far: bool = False  # True if the far server has recorded it from its own tree.
    is_inherited: bool = False  # True if it is such a state, and continues a copy that hamail 0.5.0 has made.
    about: ObjectName | None = None  # The description of the unit. None once the sender no longer has this unit.
    holds: Annotated[tuple[Hold, ...], Meta(max_length=1000)] = ()
    former_until: Number = 0  # The states up to this one are those of a removed account, whose name may be reused.
    is_account_gone: bool = False  # True from such a removal until that name is seen again.


class State(Struct, frozen=True, kw_only=True):
    """One acknowledged state of a unit. In the journal, it follows its changes."""

    number: Number  # It counts from 1 in each unit.
    id: Text  # A random value, which tells it from a state with the same number on a disk that was set back.
    at_ms: Number  # The Unix time by the far server's clock. It only serves people who choose a state.
    running_s: Number  # The far server's running time, which decides about the expiry.
    length: Number  # The bytes of its changes in the journal.
    label: Label


class BadRequest(SetupError):
    """The other site has sent something that no mail store needs."""


def object_name(sha256: str, size: int) -> str:
    return f"{sha256}-{size}"


def size_of(name: str) -> int:
    return int(name.rpartition("-")[2])


def escape(path: str) -> str:
    """Return a path or name as printable ASCII. Other bytes and the percent sign are written as in a URL."""
    return quote(os.fsencode(path), safe=_PLAIN_CHARACTERS) if _NEEDS_ESCAPE.search(path) else path


def unescape(path: str) -> str:
    return os.fsdecode(unquote_to_bytes(path)) if "%" in path else path


def mount_of(path: str, mounts: Iterable[str]) -> str | None:
    """Return the innermost of these mount points that holds a path."""
    return max((mount for mount in mounts if is_below(path, mount)), default=None)


def below_mount(path: str, mount: str) -> str:
    """Return the way from a mount point to a path in it, which is "" for the mount point itself."""
    return path[len(mount.rstrip("/")) + 1 :]


def check(change: Change, mounts: Iterable[str]) -> None:
    """Raise BadRequest unless a change is one of a mail store. Both sites apply this to what the other one sends."""
    path = unescape(change.path)
    entry = change.entry
    mount = mount_of(path, mounts)
    is_plain = escape(path) == change.path and "\0" not in path and {"", ".", ".."}.isdisjoint(path.split("/")[1:])
    if mount is None or not is_plain or len(change.path) > PATH_CHARACTERS_MAX:
        raise BadRequest(f"{change.path[:200]!r} is not a path on the storage")
    if below_mount(path, mount).startswith(NOT_IN_ANY_UNIT) or (path == mount and entry and entry.kind != "folder"):
        raise BadRequest(f"{change.path[:200]!r} belongs to hamail")
    if entry is None:
        return
    target = unescape(entry.target)
    has_fitting_mode = entry.kind == "folder" or entry.mode <= 0o777
    has_fitting_target = (
        bool(target) == (entry.kind == "link") and "\0" not in target and escape(target) == entry.target
    )
    has_fitting_attributes = all(name.startswith(COPIED_ATTRIBUTES) and name.isprintable() for name in entry.attributes)
    if not (has_fitting_mode and has_fitting_target and has_fitting_attributes):
        raise BadRequest(f"{change.path[:200]!r} has a mode, target or attribute that is not copied")

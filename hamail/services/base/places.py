"""The places of a storage, and the record of them in each mount point of a plain disk.

A pair's storage is all of a mount point. A single server's is only its mail, which `admin.mail_store.places` finds.
Agents, which know nothing but the mount point, learn from the record what they may walk.
"""

import errno
import os
from collections.abc import Iterable, Iterator
from functools import cached_property
from pathlib import Path

import msgspec

from hamail.services.base.records import RECORD_LOCK_WAIT_S, RECORDS, make_private_folder
from hamail.system import locks
from hamail.system.private_folders import is_own_folder
from hamail.system.stored_records import EssentialRecord, UnusableRecord

RECORD = f"{RECORDS}/places.json"


class Places:
    """A set of real paths, each with all that lies below it. A place may be a file, and need not exist."""

    def __init__(self, paths: Iterable[str | Path] = ()) -> None:
        self._paths = frozenset(map(Path, paths))

    def __iter__(self) -> Iterator[Path]:
        return iter(sorted(self._paths))

    def __len__(self) -> int:
        return len(self._paths)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Places) and self._paths == other._paths

    def __hash__(self) -> int:
        return hash(self._paths)

    def holds(self, path: str | Path) -> bool:
        """True if a real path is a place, or lies in one."""
        real = Path(path)
        return ".." not in real.parts and not self._paths.isdisjoint((real, *real.parents))

    def outermost(self) -> list[Path]:
        return [path for path in self if self._paths.isdisjoint(path.parents)]

    def common_with(self, other: "Places") -> "Places":
        """Return the paths that both hold."""
        return Places([*filter(other.holds, self), *filter(self.holds, other)])

    def are_below(self, folder: str | Path) -> bool:
        """True if the folder is on the way to a place, as a home is on the way to its Maildir."""
        return Path(folder) in self._ways

    def names_in(self, folder: str | Path) -> set[str]:
        """Return the names in a folder that are places, or lead to one."""
        return self._ways.get(Path(folder), set())

    @cached_property
    def _ways(self) -> dict[Path, set[str]]:
        ways: dict[Path, set[str]] = {}
        for path in self._paths:
            for step in (path, *path.parents)[:-1]:
                ways.setdefault(step.parent, set()).add(step.name)
        return ways


class _Record(msgspec.Struct):
    mount: str  # A record that has been copied to another mount point says nothing about that one.
    places: list[str]


_PLACES = EssentialRecord(_Record, "Repair or remove it", indented=True, ends_line=True)


def recorded(mount: Path) -> Places | None:
    """Return the places that a mount point has recorded, or None if it is no plain disk. Raises OSError."""
    file = mount / RECORD
    try:
        stored = _PLACES.read(file) if is_own_folder(file.parent) else None
    except FileNotFoundError:
        return None
    except (OSError, UnusableRecord) as error:
        problem = f"the list of mail folders is damaged, so repair or remove {file}: {error}"
        raise OSError(errno.EBADMSG, problem) from None
    return Places(stored.places) if stored and Path(stored.mount) == mount else None


def record(mount: Path, paths: Iterable[Path]) -> None:
    """Add places to a mount point's record. Raises HamailError or OSError."""
    wanted = set(paths)
    known = recorded(mount)
    if known is not None and wanted.issubset(known):
        return
    file = mount / RECORD
    make_private_folder(file.parent)
    with locks.locked(file.with_suffix(".lock"), wait_s=RECORD_LOCK_WAIT_S):
        stored = _Record(str(mount), sorted(map(str, wanted.union(recorded(mount) or ()))))
        _PLACES.write(file, stored)


def forget(mount: Path) -> None:
    """Remove the record from a disk that has become the storage of a pair."""
    if is_own_folder(mount / RECORDS) and os.path.lexists(mount / RECORD):
        (mount / RECORD).unlink(missing_ok=True)


def tops_below(folder: str | Path) -> list[str]:
    """Return the real paths at which a walk over the mail in a folder or mount point begins. Raises OSError.

    That is the folder itself, unless it is the mount point of a plain disk. No path leads through a link.
    """
    top = Path(os.path.realpath(folder))
    places = recorded(top)
    if places is None:
        return [] if top == Path("/") else [str(top)]
    own = (place for place in places.outermost() if place.is_relative_to(top))
    return [str(place) for place in own if os.path.realpath(place) == str(place) and place.exists()]

"""The one way to keep a JSON record in a file, and the one rule for a file that is not as it should be.

Each kind of record is declared once, with its type and the way in which it is written. The class of the declaration
says what hamail loses with the record, and so decides what `read` does:

    the file is          EssentialRecord    RebuildableRecord    HintRecord
    missing              None               None                 None
    damaged or newer     UnusableRecord     None                 None
    unreadable           OSError            OSError              None

- A record is essential unless there is a reason for another class. Its error names the file and the remedy.
- A rebuildable record is made again from other facts, or its absence makes hamail take the careful way. A file that
  cannot be read may still be whole, so it is not rebuilt.
- A hint is a cache or a note whose loss costs little. Reading it never fails, which suits daemons and monitors.

Fields that a newer release has added are ignored. A release that changes the meaning of a record must add FORMAT_KEY
with a number above FORMAT, which makes the file "newer". An essential record that is newer is never overwritten.
"""

import errno
import json
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Generic, TypedDict, TypeVar, Unpack

import msgspec

from hamail.system.disk import RealDisk, read_own_file, write_atomically
from hamail.system.errors import SetupError

FORMAT_KEY = "hamail:format"  # The colon keeps it apart from the names of users and groups, which are keys too.
FORMAT = 1  # A file without the key has this format.

T = TypeVar("T")


class UnusableRecord(SetupError, ValueError):
    """A record is damaged, or was written by a newer release."""


class Storage(TypedDict, total=False):
    """How a kind of record is stored."""

    mode: int  # The default is 0o600.
    durable: bool  # False skips the syncs, for a record that no longer matters after a crash of the machine.
    makes_folder: bool  # True creates missing folders before a write.
    own_file: bool  # True if a mail user may own the folder. Anything but a plain file of ours then counts as missing.
    bytes_max: int  # A longer file counts as damaged.
    indented: bool
    ends_line: bool
    # True if a text may be a name that is not UTF-8, or a number may be infinite. Only Python's own json stores those.
    any_value: bool


class _Record(Generic[T]):
    """The writing of a record, which is the same for all classes. The methods that use a file raise OSError."""

    _remedy = ""

    def __init__(self, kind: type[T], **storage: Unpack[Storage]) -> None:
        self._kind = kind
        self._storage = storage

    def write(self, file: Path, value: T) -> None:
        """Replace the file atomically."""
        if self._storage.get("makes_folder"):
            file.parent.mkdir(parents=True, exist_ok=True)
        mode = self._storage.get("mode", 0o600)
        write_atomically(RealDisk(), file, self.encode(value), mode=mode, durable=self._storage.get("durable", True))

    def encode(self, value: T) -> bytes:
        """Return the file's content, for a file that is published under a lock or written together with others."""
        if self._storage.get("any_value"):
            return json.dumps(msgspec.to_builtins(value, enc_hook=_from_path, str_keys=True)).encode()
        content = msgspec.json.encode(value, enc_hook=_from_path)
        if self._storage.get("indented"):
            content = msgspec.json.format(content, indent=2)
        return content + b"\n" if self._storage.get("ends_line") else content

    def _content(self, file: Path) -> bytes | None:
        bytes_max = self._storage.get("bytes_max", -1)
        try:
            if self._storage.get("own_file"):
                return read_own_file(file, bytes_max)
            with file.open("rb") as stream:
                return stream.read(bytes_max)
        except FileNotFoundError:
            return None
        except OSError as error:
            error.filename = str(file)  # An error of the disk comes without it.
            raise

    def _decode(self, content: bytes, file: Path | str) -> T:
        _refuse_newer(content, file)
        try:
            if self._storage.get("any_value"):
                return msgspec.convert(json.loads(content), self._kind, dec_hook=_to_path, str_keys=True)
            return msgspec.json.decode(content, type=self._kind, dec_hook=_to_path)
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            raise UnusableRecord(f"{file} is damaged: {error}", self._remedy) from None


class EssentialRecord(_Record[T]):
    """A record that hamail cannot do without. `remedy` tells the administrator what to do about a damaged file."""

    def __init__(self, kind: type[T], remedy: str, **storage: Unpack[Storage]) -> None:
        super().__init__(kind, **storage)
        self._remedy = remedy

    def read(self, file: Path) -> T | None:
        """Return the record, or None if there is none. Raises UnusableRecord."""
        content = self._content(file)
        return None if content is None else self.decode(content, file)

    def require(self, file: Path) -> T:
        """Return a record that must exist. Raises FileNotFoundError or UnusableRecord."""
        value = self.read(file)
        if value is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(file))
        return value

    def decode(self, content: bytes, file: Path) -> T:
        """Return the record in what the caller has read from `file`. Raises UnusableRecord."""
        return self._decode(content, file)

    def write(self, file: Path, value: T) -> None:
        """Replace the file atomically. Raises UnusableRecord if it is newer."""
        with suppress(OSError):  # Writing is the way to replace a file that cannot be read.
            _refuse_newer(read_own_file(file, -1) or b"", file)
        super().write(file, value)


class RebuildableRecord(_Record[T]):
    """A record that counts as missing if it is damaged."""

    def read(self, file: Path) -> T | None:
        return self.decode(self._content(file))

    def decode(self, content: bytes | None) -> T | None:
        """Return the record in what the caller has read, or None if it has none."""
        with suppress(UnusableRecord):
            return self._decode(content, "") if content else None
        return None


class HintRecord(RebuildableRecord[T]):
    """A record that counts as missing if it is damaged or cannot be read."""

    def read(self, file: Path, report: Callable[[str], object] = lambda _problem: None) -> T | None:
        """Return the record or None. `report` gets a description of the problem if a file is there, but of no use."""
        try:
            content = self._content(file)
            return None if content is None else self._decode(content, file)
        except (OSError, UnusableRecord) as error:
            report(str(error))
            return None


def _refuse_newer(content: bytes, file: Path | str) -> None:
    if FORMAT_KEY.encode() not in content:
        return
    try:
        number = json.loads(content)[FORMAT_KEY]
    except (ValueError, RecursionError, LookupError, TypeError):
        return
    if isinstance(number, int) and number > FORMAT:
        raise UnusableRecord(f"{file} was written by a newer release of hamail", "Install that release again")


def _from_path(value: object) -> str:
    if not isinstance(value, Path):
        raise NotImplementedError(type(value))
    return str(value)


def _to_path(kind: type, value: Any) -> Any:
    return Path(value) if kind is Path else value  # msgspec checks the result against `kind`.

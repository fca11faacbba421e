"""Lists and reads the files of an item, which is a file or a whole folder that two machines compare.

A spare and the active node both use it. The `Scope` lists the paths that are left out of their comparison. No link is
followed, and nothing that is left out is handed to the other machine.
"""

import grp
import hashlib
import os
import pwd
import re
import stat
from collections.abc import Iterator, Mapping
from contextlib import suppress
from fnmatch import translate
from functools import cache, lru_cache
from pathlib import PurePosixPath
from typing import IO

import msgspec
from msgspec.structs import replace

from hamail.admin import own_parts
from hamail.admin.sync import files
from hamail.admin.twin.messages import File, Item, Scope
from hamail.services.base import covers
from hamail.services.base.setup_host import Machine
from hamail.system import acls, safe_walk
from hamail.system import mounts as mount_table
from hamail.system.errors import SetupError
from hamail.system.host import is_below
from hamail.system.stored_records import HintRecord

DIGESTS = "/var/cache/hamail-twin.json"  # The cache of the files' digests.
ITEM_FILES_MAX = 100_000
ITEM_BYTES_MAX = 2 << 30
FILE_BYTES_MAX = 256 << 20
SETTINGS_BYTES_MAX = 1 << 20
MAY_HANG = ("nfs", "cifs", "smb", "fuse", "autofs")  # File systems whose type begins like this are never read.
_SIGNATURES = re.compile(r".*\.(c[lv]d|\wdb)")  # Matches a database of ClamAV, such as daily.cld or main.cvd.
_BINDING = re.compile(rb"(?im)^.*(bind|listen|inet|socket).*$")  # Matches a line that may set where a service listens.
# Matches an IPv4 or IPv6 address, such as 192.0.2.1 or 2001:db8::1.
_ADDRESS = re.compile(rb"(?<![\w.])(\d+\.\d+\.\d+\.\d+(?![\w.])|[0-9a-f]{4}:[0-9a-f:]+)")

_DIGESTS = HintRecord(dict[str, tuple[str, str]])


class TooLarge(Exception):
    """An item has too many files or bytes to be compared or copied."""

    pass


def with_addresses(path: str, content: bytes, counterparts: Mapping[str, str]) -> bytes:
    """Replace a node's addresses, but only in a firewall and in the lines that say where a service listens.

    `counterparts` maps each address to its replacement.
    """
    if not path.startswith("/etc/") or len(content) > SETTINGS_BYTES_MAX or b"\0" in content:
        return content

    def counterpart(address: re.Match[bytes]) -> bytes:
        text = address.group().decode()
        return counterparts.get(text, text).encode()

    if own_parts.FIREWALL_FILES.fullmatch(path):
        return _ADDRESS.sub(counterpart, content)
    return _BINDING.sub(lambda line: _ADDRESS.sub(counterpart, line.group()), content)


@cache
def user_name(uid: int) -> str:
    with suppress(KeyError):
        return pwd.getpwuid(uid).pw_name
    return str(uid)


@cache
def _group_name(gid: int) -> str:
    with suppress(KeyError):
        return grp.getgrgid(gid).gr_name
    return str(gid)


class FileReader:
    """Reads this machine's files within a scope, and caches their digests."""

    def __init__(self, machine: Machine, scope: Scope) -> None:
        user_name.cache_clear()  # A copy creates users.
        _group_name.cache_clear()
        self._machine = machine
        self._scope = scope
        remote = [mount.point for mount in mount_table.mounts() if mount.fstype.startswith(MAY_HANG)]
        self.remote_mounts = sorted(set(remote) - {*scope.storage, *scope.left_out})
        self._left_out = {*scope.storage, *scope.left_out, *remote}
        self._root = str(machine.root).rstrip("/")
        self._skipped = re.compile("|".join(map(translate, scope.skipped)))
        self._is_child = lru_cache(ITEM_FILES_MAX)(self._may_be_needed)  # A survey walks each item several times.
        # These two are keyed by path: the cache as it was loaded, and the entries that this reader has needed.
        self._digests = self._load_digests()
        self._used_digests: dict[str, tuple[str, str]] = {}

    def set_apart(self, folders: list[str]) -> None:
        """Treat these folders as items of their own from now on."""
        self._scope = replace(self._scope, apart=folders)

    def is_left_out(self, path: str) -> bool:
        """True if the path is excluded from the comparison. The folders above it are not checked."""
        if path in self._left_out or not path.isprintable() or own_parts.is_own_path(path, self._scope.of_stack):
            return True
        return bool(self._scope.skipped and self._skipped.match(path))

    def is_shared(self, path: str) -> bool:
        """True if another machine may ask for this path."""
        if not files.is_plain_path(path) or self.is_left_out(path):
            return False
        # Check each folder above the path, from the top down, without "/" itself.
        for folder in map(str, reversed(PurePosixPath(path).parents[:-1])):
            is_partly_shared = folder in own_parts.SHARED_IN_PARTS and folder not in self._left_out
            is_partly_shared |= folder.endswith("/.ssh") and path in self._scope.credentials
            is_excluded = self.is_left_out(folder) and not is_partly_shared
            if is_excluded or self._is_link(folder):
                return False
        return True

    def _place(self, path: str) -> str:
        """Like `Machine.path`, which would cost more than the system calls for each file of a survey."""
        return f"{self._root}/{path.strip('/')}"

    def _is_link(self, path: str) -> bool:
        return os.path.islink(self._place(path))  # noqa: PTH114 - See `_place`.

    def status(self, path: str) -> os.stat_result | None:
        try:
            return os.lstat(self._place(path))
        except (FileNotFoundError, NotADirectoryError):
            return None

    def head(self, path: str) -> bytes:
        """Return the beginning of a file, or nothing for anything else."""
        status = self.status(path)
        if status is None or not stat.S_ISREG(status.st_mode):
            return b""
        with self.open(path) as file:
            return file.read(SETTINGS_BYTES_MAX)

    def job_text(self, path: str) -> bytes:
        """Return the text of a cron job. A link is followed, as cron does, because the text is never handed out."""
        file = self._machine.path(path)
        if not file.is_file():
            return b""
        with file.open("rb") as job:
            return job.read(SETTINGS_BYTES_MAX)

    def _paths_in(self, folder: str) -> list[str]:
        above = folder.rstrip("/")
        return [f"{above}/{name}" for name in covers.names_in(self._machine.path(folder))]

    def all_children(self, folder: str) -> list[str]:
        return [path for path in self._paths_in(folder) if not self.is_left_out(path)]

    def children(self, folder: str) -> list[str]:
        """Return what is in a folder, without what its name marks as not needed."""
        return list(filter(self._is_child, self._paths_in(folder)))

    def _may_be_needed(self, path: str) -> bool:
        return not self.is_left_out(path) and not own_parts.is_hidden_by_name(path, self._scope.of_stack)

    def hidden_part(self, path: str) -> str:
        """Return the path itself or the topmost folder above it that `children` leaves out for its name, or ""."""
        parts = (*map(str, reversed(PurePosixPath(path).parents)), path)
        return next((part for part in parts if own_parts.is_hidden_by_name(part, self._scope.of_stack)), "")

    def is_listed(self, path: str) -> bool:
        """True if the path is shared, and no name on the way to it suggests that it is not needed."""
        return self.is_shared(path) and not self.hidden_part(path)

    def walk(self, item: str) -> Iterator[tuple[str, os.stat_result]]:
        """Yield an item and what is in it, without the folders of other users, which are items of their own."""
        top = self.status(item)
        pending = [item]
        while pending and top:
            path = pending.pop()
            status = self.status(path)
            if status is None or not self._is_compared(path, status):
                continue
            if stat.S_ISREG(status.st_mode) and path != item and own_parts.is_in_scratch_folder(path):
                continue
            if stat.S_ISDIR(status.st_mode):
                has_other_owner = status.st_uid not in (0, top.st_uid)
                is_separate_item = path != item and path in self._scope.apart
                if has_other_owner or is_separate_item:
                    continue
                pending += reversed(self.children(path))
            yield path, status

    def _is_compared(self, path: str, status: os.stat_result) -> bool:
        """True if the path is compared. Logs, locks, special files, generated links and links to mail are not."""
        if stat.S_ISLNK(status.st_mode):
            target = os.path.normpath(PurePosixPath(path).parent / self._machine.path(path).readlink())
            is_generated = target.startswith(("/etc/alternatives/", "/usr/share/ca-certificates/"))
            leads_to_mail = any(is_below(target, point) for point in self._scope.storage)
            return not is_generated and (not leads_to_mail or path.endswith(".sieve"))
        has_content = stat.S_ISREG(status.st_mode) and not own_parts.is_output(path, status.st_size)
        return has_content or stat.S_ISDIR(status.st_mode)

    def listing(self, item: str) -> list[File]:
        """Describe each file, link and folder in an item. Raises TooLarge."""
        entries = []
        size = 0
        for path, status in self.walk(item):
            entries.append((path, status))
            size += status.st_size
            if len(entries) > ITEM_FILES_MAX or size > ITEM_BYTES_MAX or status.st_size > FILE_BYTES_MAX:
                raise TooLarge
        return [self.describe(path, status) for path, status in entries]

    def describe(self, path: str, status: os.stat_result, *, with_digest: bool = True) -> File:
        digest = ""
        if stat.S_ISLNK(status.st_mode):
            digest = os.fsencode(self._machine.path(path).readlink()).decode(errors="replace")
        elif stat.S_ISREG(status.st_mode) and with_digest:
            digest = self._digest(path, status)
        if not stat.S_ISLNK(status.st_mode):
            with suppress(FileNotFoundError):
                digest = f"{digest} {acls.read_text(self._place(path))}".rstrip()
        owner = user_name(status.st_uid)
        return File(path, status.st_mode, owner, _group_name(status.st_gid), status.st_size, status.st_mtime, digest)

    def item(self, path: str) -> Item:
        """Summarise a file or a whole folder, with one digest for everything in it."""
        try:
            listed = self.listing(path) if self.is_shared(path) else []
        except TooLarge:
            return Item(digest="too large", is_too_large=True)
        if path == own_parts.SIGNATURES:
            return Item(digest="present" if any(_SIGNATURES.fullmatch(file.path) for file in listed) else "")
        compared = [(file.path, file.mode, file.owner, file.group, file.digest) for file in listed]
        non_folders = [file for file in listed if not stat.S_ISDIR(file.mode)]
        return Item(
            digest=hashlib.sha256(msgspec.json.encode(compared)).hexdigest()[:24] if listed else "",
            changed_s=max((file.mtime_s for file in non_folders), default=0),
            size=sum(file.size for file in non_folders),
            is_folder=bool(listed) and stat.S_ISDIR(listed[0].mode),
        )

    def open(self, path: str) -> IO[bytes]:
        place = self._machine.path(path)
        with safe_walk.open_folder(place.parent) as folder:
            file = os.fdopen(os.open(place.name, safe_walk.FILE, dir_fd=folder), "rb")
        if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
            file.close()
            raise SetupError(f"{path} is not a file")
        return file

    def _digest(self, path: str, status: os.stat_result) -> str:
        """Return a file's digest, from the cache if the file is unchanged. The nodes' own addresses do not count."""
        stamp = f"{status.st_ino} {status.st_size} {status.st_ctime_ns} {' '.join(self._scope.addresses)}"
        known_stamp, digest = self._digests.get(path, ("", ""))
        if known_stamp != stamp:
            digest = ""
            with suppress(FileNotFoundError), self.open(path) as file:
                head = file.read(SETTINGS_BYTES_MAX + 1)
                summed = hashlib.sha256(with_addresses(path, head, dict.fromkeys(self._scope.addresses, "(own)")))
                digest = hashlib.file_digest(file, lambda: summed).hexdigest()[:24]  # type: ignore[call-overload]
        self._used_digests[path] = (stamp, digest)
        return digest

    def _load_digests(self) -> dict[str, tuple[str, str]]:
        return _DIGESTS.read(self._machine.path(DIGESTS)) or {}

    def keep_digests(self) -> None:
        """Save the digests of a whole comparison, so that the next one reads only the files that have changed."""
        if self._used_digests != self._digests:
            with suppress(OSError):
                _DIGESTS.write(self._machine.path(DIGESTS), self._used_digests)

"""The append-only log of Redis or Valkey: finds damage in it, and removes a damaged end.

The server appends without a sync. When another program syncs, ext4 stores the log's new length, but not its new data.
So a power cut leaves zero bytes at the end, and the server refuses to load such a log.

The server's user owns these files and the settings that name them, so only a process of that user may call this module.
The functions raise OSError or ProgramError.
"""

import mmap
import os
import re
import shlex
import tempfile
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hamail.system import programs
from hamail.system.disk import RealDisk
from hamail.system.text.shell import shell_words

LINE_END = b"\r\n"
BLOCK_BYTES = 1024  # The smallest block of a file system.
# A removed end is kept as a copy in the data folder. These are the size, the number and the name of such copies.
COPY_BYTES_MAX = 1 << 20
COPIES_MAX = 3
COPY_PREFIX = "hamail-removed-"
# A command in the log is "*COUNT", and then "$LENGTH" and the bytes of each argument, each on its own line. A timestamp
# ("#TS:...") may precede it.
_ARGUMENT_COUNT = re.compile(rb"(?:#TS:\d+\r\n)?\*(\d{1,10})\r\n")
_ARGUMENT_LENGTH = re.compile(rb"\$(\d{1,10})\r\n")
_COMMAND_START = re.compile(rb"\*\d+\r\n\$\d+\r\n[A-Za-z][\w.-]*\r\n")
_ZEROS = re.compile(rb"\0+")
_VALID_BYTES = re.compile(r"\bok_up_to=(\d+)")  # In the checker's output, the length of the intact part.


class Log(NamedTuple):
    """A server's append-only log, which may consist of several files."""

    folder: Path  # The server's data folder.
    parts: tuple[Path, ...]  # The files that are not empty, in the order in which the server loads them.
    checker: str  # The server's own program that checks a log.


class Damage(NamedTuple):
    """Damage in one file of the log. `is_at_end` is True if it is only the unsynced end, which may be cut off."""

    part: Path
    valid_bytes: int | None  # The length of the part's good beginning, or None if the dump at its start is damaged.
    is_at_end: bool


def find_log(server_name: str, folder: Path, settings: Mapping[str, str]) -> Log:
    """Return the log that the server would load. Since Redis 7, that is a manifest's files, or else a single file."""
    name = settings.get("appendfilename", "appendonly.aof")
    manifest = folder / settings.get("appenddirname", "appendonlydir") / f"{name}.manifest"
    files = _files_of(manifest) if manifest.is_file() else [folder / name]
    is_on = settings.get("appendonly", "").lower() == "yes"
    parts = tuple(file for file in files if is_on and file.is_file() and file.stat().st_size)
    return Log(folder, parts, f"{server_name}-check-aof")


def _files_of(manifest: Path) -> list[Path]:
    """Return the files that the server loads: the base (type b), and then the increments (type i).

    A line of the manifest looks like "file appendonly.aof.1.incr.aof seq 1 type i". Other types are outdated files.
    """
    entries = []
    for line in programs.read_head(manifest).splitlines():
        with suppress(ValueError):
            words = shlex.split(line, comments=True)
            entries.append(dict(zip(words[::2], words[1::2], strict=True)))
    bases = [entry for entry in entries if entry.get("type") == "b"]
    increments = [entry for entry in entries if entry.get("type") == "i"]
    loaded = bases + increments
    return [manifest.parent / entry.get("file", "") for entry in loaded]


def find_damaged_end(log: Log) -> Damage | None:
    """Return the damage in the last part, or None. To keep a start fast, a part that ends in CRLF is not checked."""
    if not log.parts:
        return None
    with log.parts[-1].open("rb") as file:
        size = file.seek(0, os.SEEK_END)
        file.seek(max(0, size - len(LINE_END)))
        if file.read() == LINE_END:
            return None
    return _check(log, log.parts[-1])


def find_damage(log: Log) -> Damage | None:
    """Read the whole log, and return its first damage."""
    return next(filter(None, (_check(log, part) for part in log.parts)), None)


def _check(log: Log, part: Path) -> Damage | None:
    # The checker gets a manifest with only this part. Given the file itself, Redis 7.0 would take it for a manifest if
    # any key or value began with "file".
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "part").symlink_to(part)
        Path(folder, "manifest").write_text("file part seq 1 type b\n")
        result = programs.run([log.checker, Path(folder, "manifest")], None, env=programs.CLEAN_ENVIRONMENT)
    if result.code == 0:
        return None
    if match := _VALID_BYTES.search(result.stdout):
        valid_bytes = int(match[1])
        return Damage(part, valid_bytes, part == log.parts[-1] and _is_only_the_end(part, valid_bytes))
    if "RDB ERROR" in result.stdout:
        return Damage(part, None, is_at_end=False)
    raise programs.ProgramError(f"{log.checker} ended with {result.code}: {result.last_line}")


def _is_only_the_end(part: Path, valid_bytes: int) -> bool:
    """True if no command follows the damage, apart from those that the server had not synced yet."""
    with part.open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as data:
        damage_at = valid_bytes
        while command_end := _end_of_command(data, damage_at):  # An unfinished transaction has intact commands.
            damage_at = command_end
        if not _COMMAND_START.search(data, damage_at + 1):
            return True
        # The disk may have stored newer blocks before the one in which the last sync ended. That block then has zeros
        # from the end of a command to its own end. A faulty disk would not damage a block in that way.
        zeros = _ZEROS.match(data, damage_at)
        fills_its_block = zeros is not None and damage_at % BLOCK_BYTES != 0 and zeros.end() % BLOCK_BYTES == 0
        return fills_its_block and len(data) - valid_bytes <= COPY_BYTES_MAX


def _end_of_command(data: mmap.mmap, start: int) -> int | None:
    """Return where the command at `start` ends, or None if no complete command begins there."""
    count = _ARGUMENT_COUNT.match(data, start)
    if count is None:
        return None
    position = count.end()
    for _ in range(int(count[1])):
        length = _ARGUMENT_LENGTH.match(data, position)
        if length is None:
            return None
        position = length.end() + int(length[1]) + len(LINE_END)
        if data[position - len(LINE_END) : position] != LINE_END:
            return None
    return position


def remove_end(log: Log, damage: Damage) -> str:
    """Cut a damaged end off, and return the sentence for the history."""
    assert damage.is_at_end and damage.valid_bytes is not None
    with damage.part.open("r+b") as file:
        removed_bytes = file.seek(0, os.SEEK_END) - damage.valid_bytes
        file.seek(damage.valid_bytes)
        try:
            about_copy = f"A copy is in {_keep_copy(log.folder, file.read(COPY_BYTES_MAX))}"
        except OSError as error:  # The end holds nothing that the server had synced, so it is not worth an outage.
            about_copy = f"No copy could be kept: {error.strerror}"
        file.truncate(damage.valid_bytes)
        os.fsync(file.fileno())
    return (
        f"the last {removed_bytes} bytes of {damage.part} were damaged, which a power cut can cause. hamail has "
        f"removed them, so the newest changes are lost. {about_copy}"
    )


def _keep_copy(folder: Path, removed: bytes) -> Path:
    """Save the removed bytes in a new file in `folder`, and return its path.

    The copy is no larger than what the log gives up, and only the newest few are kept.
    """
    earlier = sorted(folder.glob(f"{COPY_PREFIX}*"))
    for outdated in earlier[: 1 - COPIES_MAX]:
        outdated.unlink()
    stamp = time.strftime("%Y%m%d-%H%M%S", time.gmtime())
    handle, name = tempfile.mkstemp(prefix=f"{COPY_PREFIX}{stamp}-", dir=folder)
    try:
        with open(handle, "wb") as copy:
            copy.write(removed)
            copy.flush()
            os.fsync(handle)
    except OSError:
        Path(name).unlink()
        raise
    RealDisk().sync_directory(folder)
    return Path(name)


def describe_with_remedy(log: Log, damage: Damage) -> str:
    """Describe damage that only an administrator may remove, because good data would be lost with it."""
    if damage.valid_bytes is None:
        return f"the dump in {damage.part} is damaged. Replace {log.folder} with its copy from a backup"
    later_bytes = damage.part.stat().st_size - damage.valid_bytes
    return (
        f"{damage.part} is damaged in the middle, after byte {damage.valid_bytes}. Replace {log.folder} with its copy "
        f"from a backup, or copy the file and give up its last {later_bytes} bytes with: "
        f"truncate -s {damage.valid_bytes} {shell_words(damage.part)}"
    )

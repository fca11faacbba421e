"""Reads and replaces a user's Sieve scripts and subscriptions as files. dsync misses changes that Dovecot has not made.

The user controls these folders, so no link is followed. The functions raise OSError.
"""

import hashlib
import os
import stat
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from hamail.admin.mail_store.store import Store
from hamail.disaster_recovery.far_copy import changes
from hamail.disaster_recovery.far_copy.mirror.messages import Script
from hamail.services.dovecot.mailboxes.users import User
from hamail.system import safe_walk
from hamail.system.errors import SetupError
from hamail.system.open_files import open_descriptor

BYTES_MAX = 8 << 20  # By default, Dovecot runs no script that is larger than 1 MiB.
DRAFT = ".hamail-script.new"  # The name of a file while it is being written.


def read_all(store: Store, user: User) -> dict[str, Script]:
    """Return the user's scripts and subscription lists on the storage, by their paths."""
    scripts = {}
    for path in set(_candidates(user)):
        try:
            script = _read(Path(path), user) if store.holds(Path(path)) else None
        except OSError as error:
            if error.errno not in safe_walk.GONE:
                raise
            continue
        if script is not None:
            scripts[path] = script
    return scripts


def _candidates(user: User) -> Iterator[str]:
    yield from filter(changes.is_script, changes.files_of(user))
    with suppress(FileNotFoundError, NotADirectoryError):
        yield from filter(changes.is_script, map(str, Path(user.home).iterdir()))


def _read(path: Path, user: User) -> Script | None:
    with safe_walk.open_folder(path.parent) as folder:
        if stat.S_ISLNK(os.lstat(path.name, dir_fd=folder).st_mode):
            return Script(content=os.fsencode(os.readlink(path.name, dir_fd=folder)), is_link=True)
        if not stat.S_ISREG(os.lstat(path.name, dir_fd=folder).st_mode):
            return None
        with open_descriptor(path.name, safe_walk.FILE, dir_fd=folder) as file:
            status = os.fstat(file)
            if not stat.S_ISREG(status.st_mode) or status.st_size > BYTES_MAX:
                return None
            content = os.pread(file, status.st_size, 0)
    return Script(content=content, is_users=status.st_uid == user.uid, mode=status.st_mode & 0o666)


def digest(scripts: Mapping[str, Script]) -> str:
    contents = sorted((path, script.is_link, script.content) for path, script in scripts.items())
    return hashlib.blake2b(ascii(contents).encode(), digest_size=16).hexdigest()


def replace_all(store: Store, user: User, wanted: Mapping[str, Script]) -> None:
    """Give the user exactly these files. Raises SetupError for a path that is no script of this user."""
    for path in wanted:
        _require_own(store, user, Path(path))
    present = read_all(store, user)
    for path, script in wanted.items():
        if present.get(path) != script:
            _write(Path(path), script, user)
    for file in map(Path, present.keys() - wanted.keys()):
        with safe_walk.open_folder(file.parent) as folder:
            safe_walk.remove(folder, file.name)


def _require_own(store: Store, user: User, path: Path) -> None:
    is_own = path.parent == Path(user.home) or any(path.is_relative_to(top) for top in user.paths)
    if ".." in path.parts or not (is_own and store.holds(path) and changes.is_script(str(path))):
        raise SetupError(f"{path} is not one of this user's scripts here")


def _write(path: Path, script: Script, user: User) -> None:
    def set_attributes(new: int) -> None:
        if script.is_users:
            os.fchown(new, user.uid, user.gid)
        os.fchmod(new, script.mode & 0o666)

    for parent in reversed(path.parents):
        safe_walk.make_folder(parent, user.uid, user.gid, 0o700)
    with safe_walk.open_folder(path.parent) as folder:
        if script.is_link:
            safe_walk.remove(folder, DRAFT)
            os.symlink(os.fsdecode(script.content), DRAFT, dir_fd=folder)
            os.chown(DRAFT, user.uid, user.gid, dir_fd=folder, follow_symlinks=False)
            os.rename(DRAFT, path.name, src_dir_fd=folder, dst_dir_fd=folder)
        else:
            with safe_walk.atomic_writer(folder, path.name, DRAFT, set_attributes) as file:
                file.write(script.content)

"""Gives Dovecot a way into an unpacked backup, with a configuration from which no path leads to the live mail."""

import fcntl
import os
import shutil
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from hamail.admin.backup.mail_reader import Mailbox, is_2_3, version
from hamail.admin.backup.manifest import FOLDER, TREE, Manifest
from hamail.admin.mail_store.store import Progress
from hamail.admin.mail_store.users import ATTACHMENTS, ATTRIBUTES, ESCAPE, NAMING, PLACES, User
from hamail.core.wording.render import format_bytes
from hamail.system import programs
from hamail.system.errors import SetupError
from hamail.system.open_files import open_descriptor
from hamail.system.safe_walk import BLOCK

SCRATCH = Path("/var/cache/hamail-restore")
ON_STORAGE = ".hamail-scratch"
RESERVE_MAX = 5 << 30
OUTBOX = "hamail-outbox/"  # A namespace through which mails leave the backup, decrypted and with their attachments.


def room_in(folder: Path) -> int:
    """Return the bytes that may be added to a file system. A tenth of it stays free, but at most RESERVE_MAX."""
    usage = shutil.disk_usage(next(one for one in (folder, *folder.parents) if one.exists()))
    return max(0, usage.free - min(usage.total // 10, RESERVE_MAX))


def space_for(sizes: Iterable[int]) -> int:
    """Return the space that files of these sizes take on a disk."""
    return sum(size + BLOCK - size % BLOCK for size in sizes)


def scratch_places(mounts: Sequence[Path]) -> list[Path]:
    """Return the folders in which a backup may be unpacked, after removing what killed runs have left in them."""
    places = [SCRATCH.resolve(), *(mount / ON_STORAGE for mount in mounts)]
    for left in (one for place in places for one in place.glob("run-*")):
        with suppress(BlockingIOError, FileNotFoundError), open_descriptor(str(left), os.O_RDONLY) as handle:
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
            shutil.rmtree(left)
    return places


@contextmanager
def scratch_folder(mounts: Sequence[Path], size: int) -> Iterator[Path]:
    """Provide a private folder with room for `size` bytes during the block. The node's own disk is preferred."""
    place = next((one for one in scratch_places(mounts) if room_in(one) >= size), None)
    if place is None:
        raise SetupError(
            f"unpacking the backup needs {format_bytes(size)}, and neither {SCRATCH} nor the storage has that to spare",
            f"Free some space, or mount a larger disk at {SCRATCH}",
        )
    place.mkdir(exist_ok=True)
    place.chmod(0o711)
    with _folder_in(place) as folder:
        yield folder


@contextmanager
def _folder_in(place: Path) -> Iterator[Path]:
    """The lock shows that the folder is in use. It ends with the process, even if that is killed."""
    folder = tempfile.mkdtemp(prefix="run-", dir=place)
    with open_descriptor(folder, os.O_RDONLY) as handle:
        fcntl.flock(handle, fcntl.LOCK_EX)
        try:
            yield Path(folder)
        finally:
            shutil.rmtree(folder)


@contextmanager
def handed_over(outbox: Path, user: User) -> Iterator[Path]:
    """Move a reader's outbox to a scratch folder that only this user can enter, and remove it after the block."""
    place = next(folder for folder in outbox.parents if folder.name.startswith("run-")).parent
    with _folder_in(place) as folder:
        moved = outbox.rename(folder / "outbox")
        programs.run(["chown", "-hR", f"+{user.uid}:+{user.gid}", folder], None).check()
        yield moved


def in_backup(manifest: Manifest, path: str | Path) -> Path:
    return manifest.in_tree(path) or Path(path)


def paths_to_fetch(manifest: Manifest, user: User) -> list[Path]:
    shared = [user.settings[key] for key in (ATTACHMENTS, ATTRIBUTES) if key in user.settings]
    return [in_backup(manifest, path) for path in (*user.paths, *user.keys, *shared)]


class Unpacked:
    """A backup, or a part of it, that has been restored into `root`. Dovecot changes its files as it reads them.

    The users must be able to enter the folders above `root`, as they can with `scratch_folder`.
    """

    def __init__(self, manifest: Manifest, root: Path, progress: Progress) -> None:
        self._manifest = manifest
        self._root = root.resolve()
        self._progress = progress
        self.links: set[str] = set()  # The names of the symbolic links that led out of the backup.
        root.chmod(0o700)
        for where, folders, files in os.walk(self._root):
            for link in filter(Path.is_symlink, (Path(where, name) for name in folders + files)):
                if not (Path(os.path.realpath(link)).is_relative_to(self._root) and link.exists()):
                    self.links.add(link.name.lstrip("."))
                    link.unlink()
        for tree in (self.path(Path(mount, FOLDER, TREE)) for mount in manifest.mounts):
            for folder in (tree, *tree.parents[: len(tree.parts) - len(self._root.parts) - 1]):
                with suppress(FileNotFoundError):
                    folder.chmod(0o711)  # Below the tree, each folder has the permissions that it had on the storage.

    def path(self, in_the_backup: str | Path) -> Path:
        return self._root / Path(in_the_backup).relative_to("/")

    def find(self, real: str) -> Path | None:
        return found if (found := self.path(in_backup(self._manifest, real))).exists() else None

    @contextmanager
    def mailbox(self, name: str, user: User, secrets: Mapping[str, str]) -> Iterator[Mailbox]:
        """Open a user's mail during the block. `secrets` are the passwords and inline keys from the live settings."""
        with tempfile.TemporaryDirectory(prefix="reader-", dir=self._root) as work:
            Path(work).chmod(0o711)  # The user only passes through to the home.
            home = Path(work, "home")
            config = Path(work, "dovecot.conf")
            home.mkdir(0o700)
            os.chown(home, user.uid, user.gid)
            config.touch(0o600)
            config.write_text("\n".join(self._configuration(user, home, secrets)) + "\n")
            os.chown(self._root, 0, user.gid)
            self._root.chmod(0o710)
            try:
                yield Mailbox(name, user, str(config), self._progress, {"USER": name, "HOME": str(home)})
            finally:
                self._root.chmod(0o700)

    def _configuration(self, user: User, home: Path, secrets: Mapping[str, str]) -> Iterator[str]:
        """Yield the lines of a configuration that has no quota, dictionary, search index or replication."""
        old = is_2_3()
        if not old:
            yield from (f"dovecot_{kind}_version = {version()}" for kind in ("config", "storage"))
        common = {"base_dir": f"{home.parent}/run", "ssl": "no", "stats_writer_socket_path": "", "mail_fsync": "never"}
        common |= {"mail_uid": str(user.uid), "mail_gid": str(user.gid), "first_valid_uid": "1"}
        yield from _lines(common | {"mail_home": str(home)})
        yield "mbox_read_locks = fcntl\nmbox_write_locks = fcntl"
        if groups := user.settings.get("mail_access_groups"):
            yield f"mail_access_groups = {groups}"
        if attachments := user.settings.get(ATTACHMENTS):
            path = str(self.find(attachments) or home / "attachments")
            yield from _lines({"mail_attachment_dir" if old else ATTACHMENTS: path})
            # The large minimum keeps the attachments inside the mails that are copied to the outbox.
            yield f"mail_{'' if old else 'ext_'}attachment_min_size = 512M"
            yield "mail_attachment_fs = posix" if old else "mail_ext_attachment {\nfs posix {\n}\n}"
        yield from self._plugins(user, secrets)
        # The other formats would link to a mail's file instead of decoding it.
        outbox = {"prefix": OUTBOX, "separator": "/", "list": "no", "mail_driver": "mdbox"}
        for number, space in enumerate(user.namespaces):
            places = space.keys() & PLACES.values()
            moved = {key: str(self.find(space[key]) or home / f"{number}-{key}") for key in places}
            yield from _namespace(f"own{number}", space | moved | {"inbox": "no" if number else "yes"})
        yield from _namespace("outbox", outbox | {"mail_path": f"{home}/{OUTBOX}"})

    def _plugins(self, user: User, secrets: Mapping[str, str]) -> Iterator[str]:
        keys = [self.find(key) for key in user.keys]
        if None in keys:
            raise SetupError(f"the key {user.keys[keys.index(None)]}, which decrypts the mail, is not in the backup")
        attributes = ATTRIBUTES in user.settings and self.find(user.settings[ATTRIBUTES])
        encrypted = keys or secrets
        escape = user.namespaces[0].get(ESCAPE)
        if is_2_3():
            yield f"mail_plugins = zlib {'mail_crypt' * bool(encrypted)} {'listescape' * bool(escape)}"
            yield from _lines({"mail_attribute_dict": f"file:{attributes}"} if attributes else {})
            yield "plugin {\nmail_crypt_save_version = 0"
            yield from _lines({**secrets, "listescape_char": escape or ""})
            yield from (f"mail_crypt_global_private_key{n if n > 1 else ''} = <{key}" for n, key in enumerate(keys, 1))
            yield "}"
            return
        yield f"mail_plugins = mail_compress {'mail_crypt' * bool(encrypted)}"
        if attributes:
            yield from ("mail_attribute {\ndict file {", *_lines({"path": str(attributes)}), "}\n}")
        if encrypted:
            yield from _lines({key: value for key, value in secrets.items() if "/" not in key})
            yield "crypt_write_algorithm ="
        for number, key in enumerate(keys):
            yield f"crypt_global_private_key key{number} {{\ncrypt_private_key_file = {key}\n}}"


def _lines(settings: Mapping[str, str]) -> Iterator[str]:
    for key, value in settings.items():
        text = value.replace("\\", "\\\\").replace('"', '\\"').replace("\n", " ")
        yield f'{key} = "{text.replace("%", "%%") if is_2_3() else text.replace("%{", "%%{")}"'


def _namespace(name: str, space: Mapping[str, str]) -> Iterator[str]:
    if is_2_3():
        options = {key: f":{option}=" for option, key in (PLACES | NAMING).items() if option != "FULLDIRNAME"}
        parts = {"mail_path": ""} | {key: options[key] for key in space if key in options and key != "mail_path"}
        location = "".join(option + space[key].replace(":", "::") for key, option in parts.items())
        location = location.replace(":UTF-8=yes", ":UTF-8").replace(":UTF-8=no", "")
        kept = {key: space[key] for key in ("prefix", "separator", "inbox", "list") if key in space}
        space = kept | {"location": f"{space['mail_driver']}:{location}"}
    yield from (f"namespace {name} {{", *_lines(space), "}")

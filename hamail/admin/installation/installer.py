"""Install hamail system-wide from a pip environment, and uninstall it (ADR 44).

The files are copied to the same paths that the Debian package uses. The Debian package's maintainer scripts are reused
to create users and folders, restart the services, and refuse an unsafe removal.
"""

import contextlib
import ctypes
import errno
import fcntl
import hashlib
import os
import shutil
import signal
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from hamail import __version__
from hamail.admin.installation import files
from hamail.admin.installation.environment import PythonEnvironment
from hamail.admin.installation.files import OWN_FOLDERS, InstalledFile
from hamail.system import install_record, programs
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.install_record import HOME, InstallError, InstallRecord, under_root

INTERRUPTIONS = (signal.SIGINT, signal.SIGHUP, signal.SIGTERM)
SCRIPTS = f"{HOME}/scripts"
PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
REINSTALL_NOTES = (
    "This machine is already set up as a node. To run it again, now and at every boot:",
    "  systemctl enable --now hamail-executor hamaild hamail-renew.timer",
    "Do the same for hamail-issuer.socket, hamail-page.socket and hamail-metrics.timer if this node used them.",
)


class FileChanges(Struct, frozen=True, kw_only=True):
    written: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()
    kept: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()


def files_to_install(environment: PythonEnvironment) -> dict[str, InstalledFile]:
    data = environment.data
    scripts = {
        f"{SCRIPTS}/{name}": InstalledFile((data / "packaging" / name).read_bytes())
        for name in ("postinst", "prerm", "postrm")
    }
    return files.list_files(data, environment.interpreter, environment.version) | environment.library_files() | scripts


def run(*argv: str | Path) -> tuple[str, ...]:
    """Run a program and return its lines of output. Raises InstallError if it fails, and OSError if it cannot start."""
    try:
        done = programs.run(argv, None, env={"PATH": PATH, "LC_ALL": "C.UTF-8"}, cwd="/")
    except programs.ProgramError as error:
        raise OSError(error.reason) from error
    lines = tuple(line.removeprefix("hamail: ") for line in done.output.splitlines())
    if done.code:
        program = "hamail's script" if argv[0] == "sh" else argv[0]
        raise InstallError(f"{program} ended with exit code {done.code}", "\n".join(lines), refused=False)
    return lines


class Installer:
    """Installs and removes hamail below `root`, which is normally /. Methods raise InstallError and OSError."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def _rooted(self, path: str | Path) -> Path:
        return under_root(self._root, path)

    @contextlib.contextmanager
    def exclusive_lock(self) -> Iterator[None]:
        """Take a lock against other hamailctl processes. Raises InstallError if dpkg manages hamail's files."""
        if self._rooted(install_record.PACKAGE_LIST).exists():
            raise InstallError(
                "hamail's files on this machine belong to the Debian package; nothing was changed",
                "Upgrade or remove it with apt. To use pip instead, first run: apt purge hamail",
            )
        lock = os.open(self._root, os.O_RDONLY)
        try:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise InstallError("another hamailctl install or uninstall is running; nothing was changed") from None
            yield
        finally:
            os.close(lock)

    def install(self, wanted: dict[str, InstalledFile], program: Path, *, dry_run: bool) -> FileChanges:
        old = install_record.read(self._root)
        # This is an upgrade if hamail's folder exists. The list of installed files cannot serve as the test, because an
        # older `make install` did not write that list.
        upgrade = self._rooted(HOME).exists()
        kept = tuple(
            path for path in wanted if path.startswith("/etc/") and self._is_edited(path, old, wanted[path].content)
        )
        wanted = {path: file for path, file in wanted.items() if path not in kept}
        items = (*OWN_FOLDERS, *(path for path in wanted if not _enclosing_hamail_folder(path)))
        stale = tuple(path for path in (old.items if old else ()) if path not in (*items, *kept))
        differing = [path for path, file in wanted.items() if files.read_from_disk(self._rooted(path)) != file]
        if old or not upgrade:
            self._refuse_foreign_files([path for path in differing if not _enclosing_hamail_folder(path)], old)
        changed = bool(differing or stale or not (old and old.finished) or self._has_leftovers(wanted))
        changes = FileChanges(written=items, removed=stale, kept=kept) if changed else FileChanges(kept=kept)
        if dry_run:
            return changes
        created = {str(folder) for path in items for folder in Path(path).parents if not self._rooted(folder).exists()}
        new = InstallRecord(
            version=__version__,
            program=str(program),
            items=items,
            folders=tuple(sorted({*created, *(old.folders if old else ())})),
            configuration={path: _digest(file.content) for path, file in wanted.items() if path.startswith("/etc/")},
        )
        if changed:
            # Build an interim list of installed files that names both the new and the obsolete files. This list is
            # written before the files are replaced, so that after a power cut the next run still knows every file.
            unfinished = replace(new, items=(*items, *stale), configuration=(old or new).configuration)
            notes = self._replace_files(wanted, unfinished, created, upgrade=upgrade)
        else:
            # No file has changed. Run postinst anyway: it restores missing users and folders, and restarts nothing.
            notes = self._run_script("postinst", "configure")
        write_atomically(
            RealDisk(), self._rooted(install_record.PATH), msgspec.json.encode(replace(new, finished=True)), mode=0o644
        )
        if not upgrade and self._rooted("/etc/hamail/node.toml").exists():
            notes += REINSTALL_NOTES
        return replace(changes, notes=notes)

    def _is_edited(self, path: str, old: InstallRecord | None, shipped: bytes = b"") -> bool:
        """True if a configuration file has content that hamail did not write."""
        found = files.read_from_disk(self._rooted(path))
        known = (_digest(shipped) if shipped else None, old.configuration.get(path) if old else None)
        return found is not None and _digest(found.content) not in known

    def _refuse_foreign_files(self, paths: list[str], old: InstallRecord | None) -> None:
        foreign = [path for path in paths if os.path.lexists(self._rooted(path)) and not (old and path in old.items)]
        if foreign:
            reason = "files that hamail has not installed are in the way; nothing was changed"
            raise InstallError(reason, "Move them away, then repeat the command", tuple(foreign))

    def _has_leftovers(self, wanted: dict[str, InstalledFile]) -> bool:
        return any(
            f"/{path.relative_to(self._root)}" not in wanted
            for folder in OWN_FOLDERS
            for path in self._rooted(folder).rglob("*")
            if path.is_file() and path.suffix != ".pyc" and path != self._rooted(install_record.PATH)
        )

    def _replace_files(
        self, wanted: dict[str, InstalledFile], unfinished: InstallRecord, created: set[str], *, upgrade: bool
    ) -> tuple[str, ...]:
        paths = [self._rooted(item) for item in unfinished.items]
        configured = False
        try:
            self._stage_files(
                wanted | {str(install_record.PATH): InstalledFile(msgspec.json.encode(unfinished))}, paths
            )
            ignore_interruptions()
            with swapped(paths):
                run("sync", "--file-system", self._rooted(HOME))
                configured = True
                return self._run_script("postinst", "configure", *([__version__] if upgrade else []))
        except BaseException as error:
            # If postinst has run, systemd may have loaded the new units and restarted services, so make systemd return
            # to the old units too.
            if configured:
                with contextlib.suppress(InstallError, OSError):
                    run("systemctl", "daemon-reload")
                    if upgrade:
                        self._run_script("postinst", "configure", __version__)
            if isinstance(error, OSError) or (isinstance(error, InstallError) and not error.refused):
                cause = getattr(error, "hint", "") or str(error)
                raise InstallError("the installation failed and was undone", cause, refused=False) from error
            raise
        finally:
            for path in paths:
                remove(staging_path(path))
            remove_if_empty(map(self._rooted, created))

    def _stage_files(self, wanted: dict[str, InstalledFile], paths: list[Path]) -> None:
        for path in paths:
            remove(staging_path(path))  # An interrupted installation may have left a staged copy.
        for place, file in wanted.items():
            item = _enclosing_hamail_folder(place) or place
            files.write(staging_path(self._rooted(item)) / Path(place).relative_to(item), file)
        # Compile the bytecode now, because the daemons' sandbox does not let them write it. The daemons need the
        # bytecode to restart quickly, before the node's lease expires.
        home = staging_path(self._rooted(HOME))
        options = ("-q", "--invalidation-mode", "checked-hash", "-s", str(home), "-p", HOME)
        run(home / "bin/python", "-I", "-m", "compileall", *options, home / "lib")
        run(home / "bin/python", "-I", home / "bin/hamaild", "--help")
        self._run_package_hook(home, "checking", "the running hamail cannot be upgraded; nothing was changed")
        run("sync", "--file-system", home)

    def _run_package_hook(self, home: Path, occasion: str, refusal: str) -> tuple[str, ...]:
        if not self._rooted("/run/systemd/system").is_dir():
            return ()
        try:
            # `home` may hold an older version than this hamailctl, so use the module's released name.
            return run(home / "bin/python", "-I", "-m", "hamail.daemon.upkeep", occasion)
        except InstallError as error:
            raise InstallError(refusal, error.hint) from None

    def _run_script(self, name: str, *arguments: str) -> tuple[str, ...]:
        return run("sh", self._rooted(SCRIPTS) / name, *arguments)

    def plan_removal(self) -> FileChanges:
        """Return the changes that `uninstall` would make. Raises InstallError if this node still needs hamail."""
        old = install_record.read(self._root)
        if old is None:
            if self._rooted(HOME).exists():
                reason = f"{HOME} has no list of its files; nothing was changed"
                raise InstallError(reason, f"To write that list, first run: {install_record.install_command()}")
            return FileChanges()
        notes = self._run_package_hook(
            self._rooted(HOME), "removing", "this node still needs hamail; nothing was changed"
        )
        kept = tuple(path for path in old.configuration if self._is_edited(path, old))
        return FileChanges(removed=tuple(path for path in old.items if path not in kept), kept=kept, notes=notes)

    def uninstall(self, *, purge: bool) -> FileChanges:
        changes = self.plan_removal()
        old = install_record.read(self._root)
        if old is None:
            return changes
        postrm = (self._rooted(SCRIPTS) / "postrm").read_text()
        ignore_interruptions()
        notes = self._run_script("prerm", "remove")
        # Remove in reverse order, so that the folder HOME, which contains the list of installed files, goes last.
        paths = [self._rooted(item) for item in reversed(changes.removed)]
        for path in paths:
            remove(staging_path(path))
        with swapped(paths):
            pass
        for path in paths:
            remove(staging_path(path))
        remove_if_empty(map(self._rooted, old.folders))
        for action in ("remove", "purge") if purge else ("remove",):
            notes += run("sh", "-c", postrm, "postrm", action)
        return replace(changes, notes=notes)


def _enclosing_hamail_folder(path: str) -> str:
    return next((folder for folder in OWN_FOLDERS if path.startswith(f"{folder}/")), "")


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


# The functions below replace a set of files and folders, either all of them or none.
#
# Each new item is staged under a hidden name next to its final path, and then swaps names with the old item. Running
# processes therefore never see a missing or half-written file, and swapping the names again undoes the change.

_AT_FDCWD = -100
_RENAME_EXCHANGE = 2


def ignore_interruptions() -> None:
    """Ignore SIGINT, SIGHUP and SIGTERM, for steps where finishing is safer than stopping.

    Child processes inherit this setting. The caller must restore the handlers.
    """
    for number in INTERRUPTIONS:
        signal.signal(number, signal.SIG_IGN)


def staging_path(path: Path) -> Path:
    """Return the hidden path next to `path` at which a new version of the file is prepared.

    After the two versions are swapped, the hidden path holds the old version, so that the swap can be undone.
    """
    return path.with_name(f".{path.name}.hamail-spare")


def remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    elif os.path.lexists(path):
        path.unlink()


def remove_if_empty(folders: Iterable[Path]) -> None:
    for folder in sorted(folders, reverse=True):
        with contextlib.suppress(OSError):
            folder.rmdir()


@contextlib.contextmanager
def swapped(paths: Sequence[Path]) -> Iterator[None]:
    """Swap each path with its new version at `staging_path`, and swap them back if the `with` block fails.

    A path without a new version is moved to its staging path, which removes it from its place.
    """
    with contextlib.ExitStack() as undo:
        for path in paths:
            _swap(path, staging_path(path))
            undo.callback(_swap, path, staging_path(path))
        yield
        undo.pop_all()


def _swap(one: Path, other: Path) -> None:
    if not os.path.lexists(one):
        if os.path.lexists(other):
            other.rename(one)
    elif not os.path.lexists(other):
        one.rename(other)
    elif not _exchange_atomically(one, other):
        third = staging_path(other)
        remove(third)
        one.rename(third)
        other.rename(one)
        third.rename(other)


def _exchange_atomically(one: Path, other: Path) -> bool:
    """Exchange two paths atomically. Return False if the file system does not support that."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.renameat2(_AT_FDCWD, bytes(one), _AT_FDCWD, bytes(other), _RENAME_EXCHANGE) == 0:
        return True
    if (code := ctypes.get_errno()) not in (errno.EINVAL, errno.ENOSYS):
        raise OSError(code, os.strerror(code), str(one))
    return False

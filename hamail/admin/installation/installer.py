"""Install hamail system-wide from a pip environment, and uninstall it (ADR 44).

The files are copied to the same paths that the Debian package uses. The Debian package's maintainer scripts are reused
to create users and folders, restart the services, and refuse an unsafe removal.

An "item" is what gets replaced in one piece: one of hamail's own folders, or a single file outside them. The install
record lists the items, so that an upgrade or a removal finds them again.
"""

import contextlib
import hashlib
import os
import signal
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from hamail import __version__
from hamail.admin.installation import files
from hamail.admin.installation.environment import PythonEnvironment
from hamail.admin.installation.files import OWN_FOLDERS, InstalledFile
from hamail.admin.installation.swap import remove, remove_if_empty, staging_path, swapped
from hamail.entry_points import LAUNCHER, EntryPoint
from hamail.system import install_record, programs, work_records
from hamail.system.install_record import HOME, InstallError, InstallRecord, under_root
from hamail.system.systemd import systemctl

INTERRUPTIONS = (signal.SIGINT, signal.SIGHUP, signal.SIGTERM)
SCRIPTS = f"{HOME}/scripts"
PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
REINSTALL_NOTES = (
    "This machine is already set up as a node. To run it again, now and at every boot:",
    "  systemctl enable --now hamail-executor hamaild hamail-renew.timer",
    "Do the same for hamail-issuer.socket, hamail-page.socket and hamail-metrics.timer if this node used them.",
)


class FileChanges(Struct, frozen=True, kw_only=True):
    """The paths that an installation or removal changes. `kept` are configuration files that were edited by hand."""

    written: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()
    kept: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()


def files_to_install(environment: PythonEnvironment) -> dict[str, InstalledFile]:
    data = environment.data
    scripts = {
        f"{SCRIPTS}/{name}": InstalledFile((data / "packaging" / name).read_bytes())
        for name in ("preinst", "postinst", "prerm", "postrm")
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

    def install(self, wanted: dict[str, InstalledFile], program: Path, *, dry_run: bool) -> FileChanges:
        """Install the files in `wanted`, which are keyed by path, and remove those that are no longer part of hamail.

        `program` is the hamailctl in pip's environment. If replacing the files fails, the old ones are put back.
        """
        old_record = install_record.read(self._root)
        # This is an upgrade if hamail's folder exists, even if the list of installed files is missing.
        is_upgrade = self._rooted(HOME).exists()
        edited_by_hand = tuple(
            path
            for path in wanted
            if path.startswith("/etc/") and self._is_edited(path, old_record, wanted[path].content)
        )
        wanted = {path: file for path, file in wanted.items() if path not in edited_by_hand}
        items = (*OWN_FOLDERS, *(path for path in wanted if not _enclosing_hamail_folder(path)))
        old_items = old_record.items if old_record else ()
        obsolete_items = tuple(path for path in old_items if path not in items and path not in edited_by_hand)
        differing = [path for path, file in wanted.items() if files.read_from_disk(self._rooted(path)) != file]
        # Refuse to overwrite files that are not hamail's. That can be judged with a record, or on a first installation.
        if old_record or not is_upgrade:
            self._refuse_foreign_files([path for path in differing if not _enclosing_hamail_folder(path)], old_record)
        # An interrupted installation is repeated in full, even if all its files are in place.
        is_finished = old_record is not None and old_record.finished
        has_differences = bool(differing or obsolete_items)
        changed = has_differences or not is_finished or self._has_leftovers(wanted)
        changes = (
            FileChanges(written=items, removed=obsolete_items, kept=edited_by_hand)
            if changed
            else FileChanges(kept=edited_by_hand)
        )
        if dry_run:
            return changes
        created_folders = {
            str(folder) for path in items for folder in Path(path).parents if not self._rooted(folder).exists()
        }
        old_folders = old_record.folders if old_record else ()
        new_record = InstallRecord(
            version=__version__,
            program=str(program),
            items=items,
            folders=tuple(sorted({*created_folders, *old_folders})),
            configuration={path: _digest(file.content) for path, file in wanted.items() if path.startswith("/etc/")},
        )
        if changed:
            # Build an interim list of installed files that names both the new and the obsolete files. This list is
            # written before the files are replaced, so that after a power cut the next run still knows every file.
            unfinished = replace(
                new_record, items=(*items, *obsolete_items), configuration=(old_record or new_record).configuration
            )
            notes = self._replace_files(wanted, unfinished, created_folders, upgrade=is_upgrade)
        else:
            # No file has changed. Run postinst anyway: it restores missing users and folders, and restarts nothing.
            notes = self._run_script("postinst", "configure")
        install_record.RECORD.write(self._rooted(install_record.PATH), replace(new_record, finished=True))
        if not is_upgrade and self._rooted("/etc/hamail/node.toml").exists():
            notes += REINSTALL_NOTES
        return replace(changes, notes=notes)

    def _is_edited(self, path: str, old_record: InstallRecord | None, shipped: bytes = b"") -> bool:
        """True if a configuration file has content that hamail did not write."""
        on_disk = files.read_from_disk(self._rooted(path))
        if on_disk is None:
            return False
        if shipped and on_disk.content == shipped:
            return False
        return old_record is None or _digest(on_disk.content) != old_record.configuration.get(path)

    def _refuse_foreign_files(self, paths: list[str], old: InstallRecord | None) -> None:
        foreign = [path for path in paths if os.path.lexists(self._rooted(path)) and not (old and path in old.items)]
        if foreign:
            reason = "files that hamail has not installed are in the way; nothing was changed"
            raise InstallError(reason, "Move them away, then repeat the command", tuple(foreign))

    def _has_leftovers(self, wanted: dict[str, InstalledFile]) -> bool:
        """True if one of hamail's own folders has a file that this version does not install."""
        return any(
            f"/{path.relative_to(self._root)}" not in wanted
            for folder in OWN_FOLDERS
            for path in self._rooted(folder).rglob("*")
            if path.is_file() and path.suffix != ".pyc" and path != self._rooted(install_record.PATH)
        )

    def _replace_files(
        self, wanted: dict[str, InstalledFile], unfinished: InstallRecord, created: set[str], *, upgrade: bool
    ) -> tuple[str, ...]:
        """Swap the new files in, run postinst, and return its output. On any error, put the old files back."""
        paths = [self._rooted(item) for item in unfinished.items]
        has_postinst_begun = False
        try:
            self._stage_files(
                wanted | {str(install_record.PATH): InstalledFile(install_record.RECORD.encode(unfinished))}, paths
            )
            ignore_interruptions()
            with swapped(paths):
                run("sync", "--file-system", self._rooted(HOME))
                has_postinst_begun = True
                if upgrade:
                    return self._run_script("postinst", "configure", __version__)
                return self._run_script("postinst", "configure")
        except BaseException as error:
            # If postinst has run, systemd may have loaded the new units and restarted services, so make systemd return
            # to the old units too.
            if has_postinst_begun:
                with contextlib.suppress(InstallError, OSError):
                    run(*systemctl.command("daemon-reload"))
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
        for path_text, file in wanted.items():
            item = _enclosing_hamail_folder(path_text) or path_text
            files.write(staging_path(self._rooted(item)) / Path(path_text).relative_to(item), file)
        # Compile the bytecode now, because the daemons' sandbox does not let them write it. The daemons need the
        # bytecode to restart quickly, before the node's lease expires.
        home = staging_path(self._rooted(HOME))
        options = ("-q", "--invalidation-mode", "checked-hash", "-s", str(home), "-p", HOME)
        run(home / "bin/python", "-I", "-m", "compileall", *options, home / "lib")
        run(home / "bin/python", "-I", home / "bin/hamaild", "--help")
        refusal = "the running hamail cannot be upgraded; nothing was changed"
        old_record = install_record.read(self._root)
        self._ask(refusal, "sh", home / "scripts/preinst", "upgrade", old_record.version if old_record else "")
        self._ask(refusal, home / "bin/python", "-I", home / "bin/hamail-run", EntryPoint.PACKAGE_HOOK.word, "checking")
        run("sync", "--file-system", home)

    def _ask(self, refusal: str, *check: str | Path) -> tuple[str, ...]:
        """Run a check of the running daemons, and return its output. Raise `refusal` if it objects."""
        if not self._rooted("/run/systemd/system").is_dir():
            return ()
        try:
            return run(*check)
        except InstallError as error:
            raise InstallError(refusal, error.hint) from None

    def _run_script(self, name: str, *arguments: str) -> tuple[str, ...]:
        return run("sh", self._rooted(SCRIPTS) / name, *arguments)

    def plan_removal(self) -> FileChanges:
        """Return the changes that `uninstall` would make. Raises InstallError if this node still needs hamail."""
        record = install_record.read(self._root)
        if record is None:
            if self._rooted(HOME).exists():
                reason = f"{HOME} has no list of its files; nothing was changed"
                raise InstallError(reason, f"To write that list, first run: {install_record.install_command()}")
            return FileChanges()
        launcher = self._rooted(LAUNCHER)
        if not launcher.exists() and record.version != __version__:
            reason = f"the installed hamail {record.version} must remove itself; nothing was changed"
            raise InstallError(reason, "Run: /usr/bin/hamailctl uninstall")
        refusal = "this node still needs hamail; nothing was changed"
        notes = self._ask(refusal, launcher, EntryPoint.PACKAGE_HOOK.word, "removing")
        kept = tuple(path for path in record.configuration if self._is_edited(path, record))
        return FileChanges(removed=tuple(path for path in record.items if path not in kept), kept=kept, notes=notes)

    def uninstall(self, *, purge: bool) -> FileChanges:
        changes = self.plan_removal()
        record = install_record.read(self._root)
        if record is None:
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
        remove_if_empty(map(self._rooted, record.folders))
        remove(self._rooted(work_records.FOLDER))
        notes += run("sh", "-c", postrm, "postrm", "remove")
        if purge:
            notes += run("sh", "-c", postrm, "postrm", "purge")
        return replace(changes, notes=notes)


def _enclosing_hamail_folder(path: str) -> str:
    return next((folder for folder in OWN_FOLDERS if path.startswith(f"{folder}/")), "")


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def ignore_interruptions() -> None:
    """Ignore SIGINT, SIGHUP and SIGTERM, for steps where finishing is safer than stopping.

    Child processes inherit this setting. The caller must restore the handlers.
    """
    for number in INTERRUPTIONS:
        signal.signal(number, signal.SIG_IGN)

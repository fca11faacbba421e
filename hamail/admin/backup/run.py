"""Gathers all that a backup holds in the snapshot's folders, and saves them to a repository."""

import os
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import msgspec

from hamail.admin.backup import contents, databases, mailboxes, snapshot
from hamail.admin.backup.choices import choose_resource
from hamail.admin.backup.manifest import CONFIGURATION, FOLDER, MANIFEST, Manifest
from hamail.admin.backup.repository import CACHE, Backup, Repository
from hamail.admin.mail_store.packages import PACKAGES, installed_packages
from hamail.admin.mail_store.store import Progress, Store
from hamail.admin.procedure.exit_codes import CommandFailed, ExitCode
from hamail.core.model.unfinished_work import RESTORE
from hamail.services.backup.settings import make_private_folder
from hamail.services.postfix.settings import read_main
from hamail.system import holds, programs
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import HamailError


class LentSnapshot(NamedTuple):
    folders: list[str]  # What the other tool has to save.
    warnings: list[str]
    exit_code: int  # That of the tool's command, as a shell would report it.


@contextmanager
def _noting_failure(manifest: Manifest, what: str) -> Iterator[None]:
    """Note a failure of the block and go on, because the mail is still worth saving."""
    try:
        yield
    except (HamailError, OSError) as error:
        manifest.problems.append(f"{what}: {error}")


def _unfinished_command(store: Store) -> str:
    if mark := holds.read_mark(store.mounts, store.group.name):
        return mark.work.command
    has_journal = (store.mounts[0] / holds.RESTORE_JOURNAL).exists()
    return f"hamailctl {RESTORE}" if has_journal else ""


def take_snapshot(store: Store, also: Sequence[str], progress: Progress) -> Manifest:
    """Bring the folders that a backup reads up to date. The caller must hold the store's lock."""
    for mount in store.mounts:
        make_private_folder(mount / FOLDER)
    manifest = Manifest.of(store)
    if command := _unfinished_command(store):
        manifest.problems.append(f"the mail may be half replaced, until this command has finished: {command}")
    manifest.files = [str(contents.ETC)]
    with _noting_failure(manifest, "the files of the mail services cannot be listed"):
        manifest.files += map(str, contents.named_files(store))
        manifest.settings = [str(path) for path in contents.named_files(store, left_out=contents.LEFT_OUT)]
        manifest.packages = sorted(filter(PACKAGES.fullmatch, installed_packages()))
    contents.add_paths(store, also, "`also`", manifest)
    with _noting_failure(manifest, "Postfix's queue cannot be found"):
        for folder in store.configs("postfix"):
            queue = read_main(programs.output, folder, "queue_directory")["queue_directory"]
            manifest.queues.append(os.path.realpath(queue))
    with _noting_failure(manifest, "Dovecot's users cannot be listed"):
        mailboxes.describe_users(store, manifest)
    keys = {key for user in manifest.users.values() for key in user.keys}
    contents.add_paths(store, sorted(keys), "Dovecot", manifest)
    database_folders = databases.dump_all(store, manifest, progress)
    snapshot.update(manifest, database_folders, progress)
    first_folder = store.mounts[0] / FOLDER
    write_atomically(RealDisk(), first_folder / CONFIGURATION, store.source.encode(), durable=False)
    write_atomically(RealDisk(), first_folder / MANIFEST, msgspec.json.encode(manifest), durable=False)
    return manifest


def save_snapshot(repository: Repository, manifest: Manifest, name: str = "") -> Backup:
    """Make a backup of the snapshot that has just been taken. The caller must still hold the store's lock."""
    paths = [Path(mount, FOLDER) for mount in manifest.mounts]
    paths += map(Path, manifest.files)
    skip = [*contents.LEFT_OUT, CACHE]
    if repository.folder:
        skip.append(repository.folder)
    return repository.save(manifest, paths, skip, name)


def lend_snapshot(
    store: Store, command: Sequence[str], progress: Progress, warn: Callable[[str], None]
) -> LentSnapshot:
    """Take a snapshot for another backup tool, and run its command, if there is one, while nothing changes it."""
    _, policy = choose_resource(store.group, "")  # Mail may lie in the policy's further paths, outside the storage.
    exit_code = 0
    with store.locked(progress):
        manifest = take_snapshot(store, policy.also, progress)
        progress("")
        if manifest.problems:
            raise CommandFailed(ExitCode.FAILED, "the snapshot is incomplete", reasons=tuple(manifest.problems))
        for warning in manifest.warnings():
            warn(warning)
        if command:
            exit_code = subprocess.call(command)
    if exit_code < 0:  # A signal has ended the command.
        exit_code = 128 - exit_code
    folders = [str(mount / FOLDER) for mount in store.mounts]
    return LentSnapshot(folders=[*folders, *policy.also], warnings=manifest.warnings(), exit_code=exit_code)

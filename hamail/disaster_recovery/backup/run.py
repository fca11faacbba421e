"""Takes a snapshot of a group's mail, databases and configuration, and saves it to a repository as a backup.

The snapshot is a tree of hard links on the mail disk, which stays unchanged while restic reads it. The manifest
describes what it holds. `backup_run` calls `take_snapshot` first, and then `save_snapshot`.
"""

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from hamail.admin.mail_store.packages import server_packages
from hamail.admin.mail_store.store import Progress, Store
from hamail.core.model.unfinished_work import RESTORE
from hamail.disaster_recovery.backup import contents, databases, mailboxes, saved_stack, service_data
from hamail.disaster_recovery.backup.coverage import Coverage
from hamail.disaster_recovery.backup.mailboxes import LAST_MANIFEST
from hamail.disaster_recovery.backup.manifest import CONFIGURATION, FOLDER, MANIFEST, Manifest
from hamail.disaster_recovery.backup.repositories.cache import CACHE
from hamail.disaster_recovery.backup.repositories.catalogue import Backup, Counts
from hamail.disaster_recovery.backup.repositories.repository import Repository
from hamail.disaster_recovery.backup.rest_of_machine import RestOfMachine
from hamail.disaster_recovery.backup.snapshots import counted_links, snapshot
from hamail.disaster_recovery.set_aside import entries
from hamail.services.base.records import make_private_folder
from hamail.services.dovecot.mailboxes.users import Dovecot, printable
from hamail.services.postfix.settings import read_main
from hamail.system import holds, programs
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import HamailError


@contextmanager
def _noting_failure(manifest: Manifest, what: str) -> Iterator[None]:
    """Note a failure of the block and go on, because the mail is still worth saving."""
    try:
        yield
    except (HamailError, OSError) as error:
        manifest.problems.append(printable(f"{what}: {error}"))


def _unfinished_command(store: Store) -> str:
    """Return the unfinished command that may have left the mail half replaced, such as a restore, or ""."""
    if mark := holds.read_mark(store.mounts, store.group.name):
        return mark.work.command
    has_journal = (store.mounts[0] / holds.RESTORE_JOURNAL).exists()
    return f"hamailctl {RESTORE}" if has_journal else ""


def take_snapshot(store: Store, also: Sequence[str], progress: Progress, folder: str = FOLDER) -> Manifest:
    """Bring the folders that a backup reads up to date, and return their manifest.

    The caller must hold the lock of the snapshot folder `folder`. If that is not FOLDER, the caller must also have
    mounted it over FOLDER (see `snapshots.folder_view`).
    """
    for mount in store.mounts:
        make_private_folder(mount / FOLDER)
    store = store.refreshed()
    manifest = Manifest.of(store)
    with _noting_failure(manifest, "the mail folders cannot be recorded"):
        store.record_places()
    if command := _unfinished_command(store):
        manifest.problems.append(f"the mail may be half replaced, until this command has finished: {command}")
    manifest.files = [str(contents.ETC)]
    with _noting_failure(manifest, "the files of the mail services cannot be listed"):
        manifest.files += map(str, contents.named_files(store))
        manifest.settings = [str(path) for path in contents.named_files(store, left_out=contents.LEFT_OUT)]
        manifest.packages = server_packages(with_docker=store.is_stack)
    contents.add_paths(store, also, "`also`", manifest)
    with _noting_failure(manifest, "Postfix's queue cannot be found"):
        for config in store.configs("postfix"):
            queue = read_main(programs.output, config, "queue_directory")["queue_directory"]
            manifest.queues.append(os.path.realpath(queue))
    with _noting_failure(manifest, "Dovecot's users cannot be listed"):
        mailboxes.describe_users(store, manifest)
    mailboxes.note_missed_places(store, manifest)
    keys = {key for user in manifest.users.values() for key in user.keys}
    contents.add_paths(store, sorted(keys), "Dovecot", manifest)
    database_folders = databases.dump_all(store, manifest, progress)
    service_data.describe(store, manifest, progress)
    with _noting_failure(manifest, "the containers cannot be described"):
        saved_stack.describe(store, manifest)
    _note_counted_links(store, manifest, folder)
    coverage = Coverage(store, manifest, progress)
    snapshot.update(manifest, database_folders, progress, folder)
    coverage.compare()
    first_folder = store.mounts[0] / FOLDER
    write_atomically(RealDisk(), first_folder / CONFIGURATION, store.source.encode(), durable=False)
    LAST_MANIFEST.write(first_folder / MANIFEST, manifest)
    return manifest


def _note_counted_links(store: Store, manifest: Manifest, folder: str) -> None:
    """Record which files Dovecot counts the hard links of, so that the snapshot releases them afterwards."""
    counted = counted_links.Counted()
    counted.add_users(manifest)
    with suppress(HamailError, OSError):  # The manifest has this failure already.
        for config in store.configs("dovecot"):
            counted.add_settings(Dovecot(config), manifest)
    for mount in store.mounts:
        counted_links.note(mount, folder, counted)


def save_snapshot(
    repository: Repository,
    manifest: Manifest,
    name: str = "",
    protects: Sequence[str] = (),
    unconfirmed_since: float = 0,
    intact_in: Sequence[str] = (),
    rest: RestOfMachine | None = None,
) -> Backup:
    """Make a backup of the snapshot that has just been taken. The caller must still hold it."""
    rest = rest or RestOfMachine()
    node_files = [*map(Path, manifest.files), *rest.paths]
    paths = [Path(mount, FOLDER) for mount in manifest.mounts]
    paths += entries.folders_with_last_copies([Path(mount) for mount in manifest.mounts])
    paths += node_files
    skip = [*contents.left_out(manifest, node_files), *rest.skipped, CACHE]
    if repository.folder:
        skip.append(repository.folder)
    total = manifest.total
    counts = Counts(total.users, total.mails, total.size_bytes) if total else None
    return repository.save(
        manifest,
        paths,
        skip,
        name,
        counts=counts,
        protects=protects,
        intact_in=intact_in,
        unconfirmed_since_ms=int(unconfirmed_since * 1000),
    )

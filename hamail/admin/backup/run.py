"""Makes one backup: takes the snapshot, saves it, and tests and thins out the repository when that is due."""

import os
from collections.abc import Sequence
from pathlib import Path

import msgspec

from hamail.admin.backup import databases, mailboxes, snapshot
from hamail.admin.backup.manifest import CONFIGURATION, FOLDER, MANIFEST, Manifest
from hamail.admin.backup.repository import Backup, Repository
from hamail.admin.backup.store import Progress, Store
from hamail.services.postfix.settings import read_main
from hamail.system import programs

LEFT_OUT = (Path("/etc/hamail/pki"), Path("/var/lib/hamail"), Path("/var/lib/hamail-issuer"))


def take_snapshot(store: Store, also: Sequence[str], progress: Progress) -> Manifest:
    """Bring the folders that a backup reads up to date. The caller must hold the store's lock."""
    manifest = Manifest(cluster=store.cluster, group=store.group.name, mounts=[str(mount) for mount in store.mounts])
    for mount in store.mounts:
        (mount / FOLDER).mkdir(0o700, exist_ok=True)
    manifest.files = ["/etc", *also]
    for folder in store.configs("postfix"):
        manifest.queues.append(
            os.path.realpath(read_main(programs.output, folder, "queue_directory")["queue_directory"])
        )
    mailboxes.describe_users(store, manifest)
    snapshot.update(manifest, databases.dump_all(store, manifest, progress), progress)
    (store.mounts[0] / FOLDER / CONFIGURATION).write_text(store.source)
    (store.mounts[0] / FOLDER / MANIFEST).write_bytes(msgspec.json.encode(manifest))
    return manifest


def back_up(store: Store, repository: Repository, also: Sequence[str], progress: Progress, name: str = "") -> Backup:
    manifest = take_snapshot(store, also, progress)
    paths = [*(mount / FOLDER for mount in store.mounts), *map(Path, manifest.files)]
    return repository.save(manifest, paths, LEFT_OUT, name)

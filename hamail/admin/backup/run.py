"""Makes one backup: takes the snapshot, saves it, and tests and thins out the repository when that is due."""

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from hamail.admin.backup import bare_machine, contents, databases, mailboxes, restore_test, snapshot
from hamail.admin.backup.manifest import CONFIGURATION, FOLDER, MANIFEST, Manifest
from hamail.admin.backup.repository import CACHE, Backup, Repository, RepositoryError
from hamail.admin.mail_store.store import Progress, Store
from hamail.services.backup.settings import Policy, load_record, make_private_folder, save_record
from hamail.services.postfix.settings import read_main
from hamail.system import programs
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import HamailError

HOUR_S = 3600
DAY_S = 86_400
TEST_S = DAY_S
RETEST_S = HOUR_S
PRUNE_S = 7 * DAY_S
LOCKED_S_MAX = 3 * DAY_S  # Until then, a lock that only keeps old backups from being removed is no failure.
UNLOCK_WAIT_S = 600
UNLOCK_POLL_S = 10


@contextmanager
def _part(manifest: Manifest, what: str) -> Iterator[None]:
    """Note a failure of the block and go on, because the mail is still worth saving."""
    try:
        yield
    except (HamailError, OSError) as error:
        manifest.problems.append(f"{what}: {error}")


def take_snapshot(store: Store, also: Sequence[str], progress: Progress) -> Manifest:
    """Bring the folders that a backup reads up to date. The caller must hold the store's lock."""
    manifest = Manifest(cluster=store.cluster, group=store.group.name, mounts=[str(mount) for mount in store.mounts])
    for mount in store.mounts:
        make_private_folder(mount / FOLDER)
    manifest.files = [str(contents.ETC)]
    with _part(manifest, "the files of the mail services cannot be listed"):
        manifest.files += map(str, contents.named_files(store))
        bare_machine.describe(store, manifest)
    contents.add_paths(store, also, "`also`", manifest)
    with _part(manifest, "Postfix's queue cannot be found"):
        for folder in store.configs("postfix"):
            queue = read_main(programs.output, folder, "queue_directory")["queue_directory"]
            manifest.queues.append(os.path.realpath(queue))
    with _part(manifest, "Dovecot's users cannot be listed"):
        mailboxes.describe_users(store, manifest)
    keys = {key for user in manifest.users.values() for key in user.keys}
    contents.add_paths(store, sorted(keys), "Dovecot", manifest)
    snapshot.update(manifest, databases.dump_all(store, manifest, progress), progress)
    for name, content in ((CONFIGURATION, store.source.encode()), (MANIFEST, msgspec.json.encode(manifest))):
        write_atomically(RealDisk(), store.mounts[0] / FOLDER / name, content, durable=False)
    return manifest


def warnings_of(manifest: Manifest) -> list[str]:
    return [
        *(f"The mail of {user} changed without a pause, so its copy may lack a mail." for user in manifest.restless),
        *(
            f"The mail of {user} in {path} is not backed up, because it is not on the storage. "
            "Move it with hamailctl storage adopt, or add it to the backup's parameter also."
            for user, path in manifest.outside.items()
        ),
        *(
            f"{path!r} was left out, because it is nested too deeply or is another file system."
            for path in manifest.omitted
        ),
    ]


def _save(repository: Repository, manifest: Manifest, name: str) -> Backup:
    paths = [*(Path(mount, FOLDER) for mount in manifest.mounts), *map(Path, manifest.files)]
    return repository.save(manifest, paths, [*contents.LEFT_OUT, CACHE, *filter(None, [repository.folder])], name)


def back_up(store: Store, repository: Repository, also: Sequence[str], progress: Progress, name: str = "") -> Backup:
    """Take the snapshot and save it, without a record. The caller must hold the store's lock."""
    return _save(repository, take_snapshot(store, also, progress), name)


class Run:
    """One run for one repository. The record is saved after each step. The caller must hold the store's lock."""

    def __init__(self, store: Store, repository: Repository, resource: str, policy: Policy, progress: Progress) -> None:
        self._store = store
        self._repository = repository
        self._resource = resource
        self._policy = policy
        self._progress = progress
        self.record = load_record(store.mounts[0], resource)
        self.problems: list[str] = []
        self.warnings: list[str] = []

    def _save_record(self) -> None:
        good = [one for one in self._repository.listed if one.good]
        if self._repository.listed:
            self.record.kept = len(good)
            self.record.oldest_at = good[0].at_ms / 1000 if good else 0
        save_record(self._store.mounts[0], self._resource, self.record)

    def _is_due(self, done_at: float, interval_s: float) -> bool:
        """Runs never start on the dot, so half an interval early is in time. A time in the future proves nothing."""
        return not 0 <= time.time() - done_at < interval_s - min(self._policy.every_s, interval_s) / 2

    def back_up(self, name: str = "") -> Backup:
        self._repository.unlock()
        if name and any(
            one.name == name for one in self._repository.backups(self._store.cluster, self._store.group.name)
        ):
            raise RepositoryError("other", f"there already is a backup with the name {name!r}", "Choose another name")
        began_at = time.time()
        manifest = take_snapshot(self._store, self._policy.also, self._progress)
        backup = _save(self._repository, manifest, name)
        self.problems = manifest.problems
        self.warnings = warnings_of(manifest)
        if backup.good:
            self.record.good_at = began_at
        self._save_record()
        return backup

    def back_up_and_test(self) -> Backup:
        backup = restore_test.back_up_and_test(self._store, self._repository, self.record, self.back_up, self._progress)
        self._save_record()
        return backup

    def as_scheduled(self) -> tuple[Backup, str]:
        """Do all that is due. Return the backup, and the reason if the removal of old backups counts as failed."""
        test = self._is_due(self.record.tested_at, RETEST_S if self.record.test_error else TEST_S)
        try:
            backup = self.back_up_and_test() if test else self.back_up()
        except RepositoryError as error:
            if error.kind == "full" and self._repository.listed:  # Otherwise smaller tiers could never make room.
                with suppress(OSError):
                    self._thin_out(self._repository.listed[-1], prune=True)
            raise
        return backup, self._thin_out(backup, self._is_due(self.record.pruned_at, PRUNE_S))

    def _thin_out(self, newest: Backup, prune: bool) -> str:
        record = self.record
        failure = ""
        if not self._policy.expire or record.test_error:  # The old backups may be the only ones that can be restored.
            return ""
        try:
            self._expire(newest)
            record.expired_at = time.time()
            if prune:
                self._save_record()
                self._repository.prune()
                record.pruned_at = time.time()
            record.blocked_since = 0
        except RepositoryError as error:
            record.blocked_since = record.blocked_since or time.time()
            if error.kind != "locked" or time.time() - record.blocked_since > LOCKED_S_MAX:
                failure = ". ".join(filter(None, (error.reason, error.hint)))
        self._save_record()
        return failure

    def _expire(self, newest: Backup) -> None:
        """A slower group with the same schedule locks the repository at every run. So after a day, we wait for it."""
        is_urgent = 0 < self.record.blocked_since < time.time() - DAY_S
        end_s = time.monotonic() + (UNLOCK_WAIT_S if is_urgent else 0)
        while True:
            try:
                return self._repository.expire(newest, self._policy.tiers)
            except RepositoryError as error:
                if error.kind != "locked" or time.monotonic() >= end_s:
                    raise
            self._progress("Waiting for the repository's lock")
            time.sleep(UNLOCK_POLL_S)

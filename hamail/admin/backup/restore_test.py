"""Proves that a backup can be restored, by reading some users' mail from it through Dovecot."""

import random
import time
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

from hamail.admin.backup import databases
from hamail.admin.backup.mail_reader import Mail, Mailbox
from hamail.admin.backup.mailboxes import describe_users, has_mail_on_storage, live_secrets
from hamail.admin.backup.manifest import CONFIGURATION, FOLDER, Manifest
from hamail.admin.backup.repository import Backup, Repository, RepositoryError, first_and_more
from hamail.admin.backup.scratch import room_in, scratch_folder, scratch_places, space_for
from hamail.admin.backup.unpacked import Unpacked, paths_to_fetch
from hamail.admin.mail_store.store import Progress, Store
from hamail.admin.mail_store.users import find_user, mail_places
from hamail.services.backup.settings import BackupRecord
from hamail.system import safe_walk
from hamail.system.errors import HamailError, SetupError

USERS = 3
UNPACKED_MAX = 4 << 30  # Of a larger mailbox, only a sample is unpacked.
SAMPLE_FILES = 200
NO_VERDICT = ("unreachable", "locked", "password", "secret")  # These errors say nothing about the backup.


class ChosenUser(NamedTuple):
    live: Mailbox
    guids_before: dict[Mail, bytes]  # What the live mailbox had before the backup.


class RestoreTest:
    """Call `choose_users` before the snapshot is taken, and `run` once it has been saved."""

    def __init__(self, store: Store, repository: Repository, progress: Progress) -> None:
        self._store = store
        self._repository = repository
        self._progress = progress
        self._chosen: list[ChosenUser] = []
        self._chosen_at = 0.0
        self._error = ""
        self._users_read = 0
        self._mails_read = 0
        self._opening_s = 0.0  # How long restic takes to open the repository and its index, whatever it then fetches.
        self._fetching_s = 0.0
        self._fetched_bytes = 0

    def choose_users(self, record: BackupRecord) -> None:
        """List the mail of the users whose turn it is. An error fails the test, but does not prevent the backup."""
        try:
            self._chosen = self._next_users(record)
        except (HamailError, OSError) as error:
            self._error = str(error)
        self._chosen_at = time.time()

    def run(self, backup: Backup, record: BackupRecord) -> None:
        """Test the backup, and put the result into `record`.

        If the repository cannot be reached, RepositoryError is raised and the last result stays.
        """
        self._backup = backup
        try:
            if not self._error:
                self._check_everything(turn=record.tests_passed)
                record.restore_s = self._full_restore_s()
        except (HamailError, OSError) as error:
            if isinstance(error, RepositoryError) and error.kind in NO_VERDICT:
                raise
            self._error = str(error) or type(error).__name__
        record.tested_at = time.time()
        record.test_error = self._error
        record.test_users = self._users_read
        record.test_mails = self._mails_read
        if not self._error:
            record.test_again = []
            record.tests_passed += 1
        elif self._chosen:
            record.test_again = [user.live.name for user in self._chosen]

    def _next_users(self, record: BackupRecord) -> list[ChosenUser]:
        """Return the users of the test that has failed, or else the next users who have mail."""
        configs = self._store.configs("dovecot")
        current = Manifest.of(self._store)
        describe_users(self._store, current)
        names = sorted(name for name, user in current.users.items() if has_mail_on_storage(current, user))
        first = record.tests_passed * USERS % len(names) if names else 0
        chosen: list[ChosenUser] = []
        for name in dict.fromkeys([*record.test_again, *names[first:], *names[:first]]):
            if len(chosen) == USERS:
                break
            known = find_user(configs, name)
            if known is None:
                continue
            live = Mailbox.live(known, self._progress)
            guids = live.guids()
            if guids:
                chosen.append(ChosenUser(live, guids))
            elif live.error:
                raise SetupError(f"Dovecot cannot list the mail of {name}: {live.error}")
        if configs and not names:
            self._require_no_mail()
        return chosen

    def _require_no_mail(self) -> None:
        for mount in self._store.mounts:
            for path in mount.iterdir():
                if path.name.startswith(".hamail") or path.is_symlink():
                    continue
                mail = safe_walk.survey(path, queue=False).personal
                if mail:
                    raise SetupError(f"no mail could be read, because Dovecot lists no user for mail such as {mail}")

    def _check_everything(self, turn: int) -> None:
        """Raise HamailError for the first fault."""
        began_s = time.monotonic()
        manifest = self._repository.manifest(self._backup)
        self._opening_s = time.monotonic() - began_s
        if not self._backup.good:
            raise SetupError(f"the backup is incomplete: {'; '.join(manifest.problems) or 'it lacks some files'}")
        self._check_presence(manifest)
        self._check_dumps(manifest)
        for user in self._chosen:
            self._check_user(manifest, user)
        self._check_repository(turn)

    def _check_repository(self, turn: int) -> None:
        share = None if self._repository.is_small() else turn
        try:
            self._repository.check(share)
        except RepositoryError as error:
            if error.kind in NO_VERDICT:
                raise
            self._repository.check(share)  # The check takes no lock, so another group's prune can look like damage.

    def _full_restore_s(self) -> float:
        """Estimate how long unpacking the whole backup takes. The time to open the repository counts only once."""
        times_as_large = self._repository.size(self._backup) / max(1, self._fetched_bytes)
        return self._opening_s + self._fetching_s * max(1, times_as_large)

    def _fetch(self, paths: list[Path], size: int, root: Path) -> None:
        began_s = time.monotonic()
        self._repository.restore(self._backup, paths, root)
        self._fetching_s += max(0, time.monotonic() - began_s - self._opening_s)
        self._fetched_bytes += size

    def _check_presence(self, manifest: Manifest) -> None:
        """Check that the configuration and every mailbox have an entry in the backup, and are not empty there."""
        expected = self._expected_paths(manifest)
        entries = self._repository.files(self._backup, list(expected), deep=False)
        filled_folders = {str(Path(entry).parent) for entry in entries}
        absent = []
        for path, description in expected.items():
            present = entries if path.is_file() else filled_folders
            if str(path) not in present:
                absent.append(description)
        if absent:
            raise SetupError(f"the backup lacks {first_and_more(absent)}")

    def _expected_paths(self, manifest: Manifest) -> dict[Path, str]:
        """Map each path that the backup must have to its description."""
        expected = {}
        for config in (*self._store.configs("dovecot"), *self._store.configs("postfix")):
            real_path = Path(config).resolve()
            expected[manifest.in_backup(real_path)] = str(real_path)
        expected[Path(manifest.mounts[0], FOLDER, CONFIGURATION)] = "the cluster's configuration"
        for name, user in manifest.users.items():
            for place in mail_places(user):
                mirror = manifest.in_tree(place)
                if mirror and (_has_mail(mirror) or self._had_mail(place)):
                    expected[mirror] = f"the mailbox of {name}"
        return expected

    def _had_mail(self, place: Path) -> bool:
        """True if a mailbox on the storage has content, and its top level has not changed since before the backup."""
        return _has_mail(place) and place.stat().st_ctime < self._chosen_at

    def _check_dumps(self, manifest: Manifest) -> None:
        for dump in manifest.dumps:
            path = manifest.dumps_folder() / dump.file
            sizes = self._repository.files(self._backup, [path]).values()
            with scratch_folder(self._store.mounts, space_for(sizes)) as root:
                self._fetch([path], sum(sizes), root)
                databases.verify(dump, manifest.dumps_folder(root))

    def _room(self) -> int:
        """Nobody has asked for this test, so it takes at most half of what a disk can spare."""
        spare = max(map(room_in, scratch_places(self._store.mounts)), default=0)
        return min(UNPACKED_MAX, spare // 2)

    def _check_user(self, manifest: Manifest, chosen: ChosenUser) -> None:
        name = chosen.live.name
        if name not in manifest.users:
            raise SetupError(f"the backup lacks the mailbox of {name}")
        user = manifest.users[name]
        paths = paths_to_fetch(manifest, user)
        sizes = self._repository.files(self._backup, paths)
        room = self._room()
        is_sample = space_for(sizes.values()) > room
        if is_sample:
            keys = [str(manifest.in_backup(key)) for key in user.keys]
            sizes = _sample(sizes, keys, room // 2)
            paths = [Path(path) for path in sizes]
        if not sizes:
            raise SetupError(f"the backup has no mail of {name} that fits into the free space for a test")
        with scratch_folder(self._store.mounts, space_for(sizes.values())) as root:
            self._fetch(paths, sum(sizes.values()), root)
            unpacked = Unpacked(manifest, root, self._progress)
            with unpacked.mailbox(name, user, live_secrets(self._store, name)) as saved:
                if is_sample:
                    saved.run("force-resync", "*")  # The indexes list mails that the sample lacks.
                saved.read()
                error = saved.error
                guids_expected = saved.guids() if is_sample else chosen.guids_before
        if not saved.contents or (error and not is_sample):
            raise SetupError(f"the mail of {name} cannot be read from the backup: {error or 'there is none'}")
        self._progress(f"Comparing the mail of {name}")
        _compare(chosen, saved, set(guids_expected.values()), unpacked.removed_links)
        self._users_read += 1
        self._mails_read += len(saved.contents)


def _has_mail(place: Path) -> bool:
    if place.is_file():
        return place.stat().st_size > 0
    return any(not entry.name.startswith((".", "dovecot")) and not entry.is_symlink() for entry in place.glob("*"))


def _sample(sizes: dict[str, int], keys: list[str], room: int) -> dict[str, int]:
    """Choose the keys, the indexes, and at random some mail files, so that all of them fit into `room`."""
    indexes = {path for path in sizes if Path(path).name.startswith("dovecot") and not path.endswith(".cache")}
    mail_files = list(sizes.keys() - indexes - set(keys))
    some_mail_files = random.sample(mail_files, min(SAMPLE_FILES, len(mail_files)))
    chosen = {}
    for path in (*keys, *indexes, *some_mail_files):
        if path in sizes and space_for([sizes[path]]) <= room:
            chosen[path] = sizes[path]
            room -= space_for([sizes[path]])
    return chosen


def _compare(chosen: ChosenUser, saved: Mailbox, expected_guids: set[bytes], links: Collection[str]) -> None:
    """Check that each expected mail that still exists is in the backup, with the same content as the live one."""
    live = chosen.live
    space = live.user.namespaces[0]
    live.read()
    guids_after = live.guids()
    saved_digests = {content.digest for content in saved.contents.values()}
    absent = []
    for mail, guid in guids_after.items():
        if guid not in expected_guids or mail not in live.contents:
            continue
        if space["mail_driver"] == "mbox" and chosen.guids_before.get(mail) != guid:
            continue  # In mbox, a new mail can have the GUID of an older one.
        if live.contents[mail].digest not in saved_digests and not _is_linked(mail.folder, space, links):
            absent.append(mail)
    if absent:
        raise SetupError(
            f"{len(absent)} of the {len(guids_after)} mails of {live.name} are missing or altered in the backup, "
            f"for example UID {absent[0].uid} in {absent[0].folder}"
        )


def _is_linked(folder: str, space: dict[str, str], links: Collection[str]) -> bool:
    """True for a folder that is a symbolic link, or lies below one. It belongs to someone else."""
    parts = folder.removeprefix(space.get("prefix", "")).split(space["separator"])
    return ".".join(parts) in links or any(part in links for part in parts)

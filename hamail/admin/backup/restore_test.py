"""Proves that a backup can be restored, by reading some users' mail from it through Dovecot."""

import random
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from hamail.admin.backup import databases
from hamail.admin.backup.mail_reader import Mail, Mailbox
from hamail.admin.backup.mailboxes import describe_users, live_secrets
from hamail.admin.backup.manifest import CONFIGURATION, DUMPS, FOLDER, Manifest
from hamail.admin.backup.repository import Backup, Repository, RepositoryError
from hamail.admin.backup.unpacked import (
    Unpacked,
    in_backup,
    paths_to_fetch,
    room_in,
    scratch_folder,
    scratch_places,
    space_for,
)
from hamail.admin.mail_store.store import Progress, Store
from hamail.admin.mail_store.users import find_user, mail_places
from hamail.services.backup.settings import BackupRecord
from hamail.system import safe_walk
from hamail.system.errors import HamailError, SetupError

USERS = 3
UNPACKED_MAX = 4 << 30  # Of a larger mailbox, only a sample is unpacked.
SAMPLE_FILES = 200
NO_VERDICT = ("unreachable", "locked", "password", "secret")  # These errors say nothing about the backup.


@dataclass
class Subject:
    """A user whose mail is tested, and the GUIDs that the live mailbox had before the backup."""

    live: Mailbox
    before: dict[Mail, bytes]


def back_up_and_test(
    store: Store, repository: Repository, record: BackupRecord, back_up: Callable[[], Backup], progress: Progress
) -> Backup:
    """Make a backup by calling `back_up`, and test it. The result of the test is put into `record`.

    If the repository cannot be reached during the test, RepositoryError is raised and the last result stays.
    """
    subjects = []
    error = ""
    try:
        subjects = _choose_users(store, record, progress)
    except (HamailError, OSError) as failure:
        error = str(failure)
    began = time.time()
    backup = back_up()
    test = RestoreTest(store, repository, backup, began, progress)
    try:
        if not error:
            test.run(subjects, record.tests_passed)
            record.restore_s = test.full_restore_s()
    except (HamailError, OSError) as failure:
        if isinstance(failure, RepositoryError) and failure.kind in NO_VERDICT:
            raise
        error = str(failure)
    record.tested_at = time.time()
    record.test_error = error
    record.test_users = test.users
    record.test_mails = test.mails
    record.test_again = ([one.live.name for one in subjects] or record.test_again) if error else []
    record.tests_passed += not error
    return backup


def _choose_users(store: Store, record: BackupRecord, progress: Progress) -> list[Subject]:
    """Return the next users who have mail, or those of the test that has failed."""
    progress("Listing mail for the test")
    current = Manifest(cluster=store.cluster, group=store.group.name, mounts=[str(mount) for mount in store.mounts])
    describe_users(store, current)
    names = sorted(name for name, user in current.users.items() if any(map(current.in_tree, mail_places(user))))
    first = record.tests_passed * USERS % (len(names) or 1)
    subjects: list[Subject] = []
    for name in dict.fromkeys([*record.test_again, *names[first:], *names[:first]]):
        if len(subjects) < USERS and (found := find_user(store.configs("dovecot"), name)):
            live = Mailbox(found[1], found[2], found[0].file, progress)
            if before := live.guids():
                subjects.append(Subject(live, before))
            elif live.error:
                raise SetupError(f"Dovecot cannot list the mail of {name}: {live.error}")
    if not names and store.configs("dovecot"):
        for path in (one for mount in store.mounts for one in mount.iterdir() if not one.name.startswith(".hamail")):
            if not path.is_symlink() and (mail := safe_walk.survey(path, queue=False).personal):
                raise SetupError(f"no mail could be read, because Dovecot lists no user for mail such as {mail}")
    return subjects


class RestoreTest:
    """Each step raises HamailError for the first fault that it finds."""

    def __init__(self, store: Store, repository: Repository, backup: Backup, began: float, progress: Progress) -> None:
        self._store = store
        self._repository = repository
        self._backup = backup
        self._progress = progress
        self._began = began
        self.users = self.mails = 0
        self._opening_s = 0.0  # How long restic takes to open the repository and its index, whatever it then fetches.
        self._fetching_s = 0.0
        self._fetched = 0

    def run(self, subjects: list[Subject], turn: int) -> None:
        began = time.monotonic()
        manifest = self._repository.manifest(self._backup)
        self._opening_s = time.monotonic() - began
        if not self._backup.good:
            raise SetupError(f"the backup is incomplete: {'; '.join(manifest.problems) or 'it lacks some files'}")
        self._check_presence(manifest)
        self._check_dumps(manifest)
        for subject in subjects:
            self._check_user(manifest, subject)
        part = None if self._repository.is_small() else turn
        try:
            self._repository.check(part)
        except RepositoryError as error:
            if error.kind in NO_VERDICT:
                raise
            self._repository.check(part)  # The check takes no lock, so another group's prune can look like damage.

    def full_restore_s(self) -> float:
        """Estimate how long unpacking the whole backup takes. The time to open the repository counts only once."""
        return self._opening_s + self._fetching_s * max(1, self._repository.size(self._backup) / max(1, self._fetched))

    def _fetch(self, paths: list[Path], size: int, root: Path) -> None:
        began = time.monotonic()
        self._repository.restore(self._backup, paths, root)
        self._fetching_s += max(0, time.monotonic() - began - self._opening_s)
        self._fetched += size

    def _check_presence(self, manifest: Manifest) -> None:
        """Check that the configuration and every mailbox have an entry in the backup, and are not empty there."""
        configs = [Path(one).resolve() for kind in ("dovecot", "postfix") for one in self._store.configs(kind)]
        wanted = {in_backup(manifest, path): str(path) for path in configs}
        wanted[Path(manifest.mounts[0], FOLDER, CONFIGURATION)] = "the cluster's configuration"
        for name, user in manifest.users.items():
            for place in mail_places(user):
                if (path := manifest.in_tree(place)) and (_has_mail(path) or self._had_mail(place)):
                    wanted[path] = f"the mailbox of {name}"
        entries = self._repository.files(self._backup, list(wanted), deep=False)
        filled = {str(Path(entry).parent) for entry in entries}
        absent = [what for path, what in wanted.items() if str(path) not in (entries if path.is_file() else filled)]
        if absent:
            raise SetupError(f"the backup lacks {absent[0]}" + (f" and {len(absent) - 1} more" if absent[1:] else ""))

    def _had_mail(self, place: Path) -> bool:
        """True if a mailbox on the storage has content, and its top level has not changed since before the backup."""
        return _has_mail(place) and place.stat().st_ctime < self._began

    def _check_dumps(self, manifest: Manifest) -> None:
        for dump in manifest.dumps:
            path = Path(manifest.mounts[0], FOLDER, DUMPS, dump.file)
            sizes = self._repository.files(self._backup, [path]).values()
            with scratch_folder(self._store.mounts, space_for(sizes)) as root:
                self._fetch([path], sum(sizes), root)
                databases.verify(dump, root / path.parent.relative_to("/"))

    def _check_user(self, manifest: Manifest, subject: Subject) -> None:
        live = subject.live
        if live.name not in manifest.users:
            raise SetupError(f"the backup lacks the mailbox of {live.name}")
        user = manifest.users[live.name]
        paths = paths_to_fetch(manifest, user)
        files = self._repository.files(self._backup, paths)
        room = min(UNPACKED_MAX, max(map(room_in, scratch_places(self._store.mounts))))
        is_sample = space_for(files.values()) > room
        if is_sample:
            files = _sample(files, [str(in_backup(manifest, key)) for key in user.keys], room // 2)
            paths = list(map(Path, files))
        if not files:
            raise SetupError(f"the backup has no mail of {live.name} that fits into the free space for a test")
        with scratch_folder(self._store.mounts, space_for(files.values())) as root:
            self._fetch(paths, sum(files.values()), root)
            backup = Unpacked(manifest, root, self._progress)
            with backup.mailbox(live.name, user, live_secrets(self._store, live.name)) as old:
                if is_sample:
                    old.run("force-resync", "*")
                old.read()
                error = old.error
                listed = old.guids()
        if (error and not is_sample) or not old.contents:
            raise SetupError(f"the mail of {live.name} cannot be read from the backup: {error or 'there is none'}")
        _compare(subject, old, listed if is_sample else None, backup.links)
        self.users += 1
        self.mails += len(old.contents)


def _has_mail(path: Path) -> bool:
    if path.is_file():
        return path.stat().st_size > 0
    return any(not one.name.startswith((".", "dovecot")) and not one.is_symlink() for one in path.glob("*"))


def _sample(files: dict[str, int], keys: list[str], room: int) -> dict[str, int]:
    """Choose the keys, the indexes, and at random some mail files, so that all of them fit into `room`."""
    needed = {path for path in files if Path(path).name.startswith("dovecot") and not path.endswith(".cache")}
    others = list(files.keys() - needed - set(keys))
    chosen = {}
    for path in [*keys, *needed, *random.sample(others, min(SAMPLE_FILES, len(others)))]:
        if path in files and space_for([files[path]]) <= room:
            chosen[path] = files[path]
            room -= space_for([files[path]])
    return chosen


def _compare(subject: Subject, old: Mailbox, sample: dict[Mail, bytes] | None, links: set[str]) -> None:
    """Check that each mail that existed before and after the backup is in it, with the same content as the live one."""
    live = subject.live
    space = subject.live.user.namespaces[0]
    live.progress(f"Comparing the mail of {live.name}")
    live.read()
    after = live.guids()
    guids = set((subject.before if sample is None else sample).values())
    digests = {content.digest for content in old.contents.values()}
    absent = []
    for mail, guid in after.items():
        # In mbox, a new mail can have the GUID of an older one.
        is_old = guid in guids and (space["mail_driver"] != "mbox" or subject.before.get(mail) == guid)
        parts = mail.folder.removeprefix(space.get("prefix", "")).split(space["separator"])
        is_linked = ".".join(parts) in links or not links.isdisjoint(parts)  # Such a folder belongs to someone else.
        if is_old and not is_linked and mail in live.contents and live.contents[mail].digest not in digests:
            absent.append(mail)
    if absent:
        raise SetupError(
            f"{len(absent)} of the {len(after)} mails of {live.name} are missing or altered in the backup, "
            f"for example UID {absent[0].uid} in {absent[0].folder}"
        )

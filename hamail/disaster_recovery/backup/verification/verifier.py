"""Judges whether a backup is complete and readable. The daily test checks some mailboxes, and the drill all.

A fault that only the backup has is a problem. A fault that the live mail has too is only a warning. After either, the
other mailboxes are still read. A mail that can be read neither in the backup nor in the live store is noted as lost.
"""

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from hamail.admin.mail_store.census import Census
from hamail.admin.mail_store.store import Progress, Store
from hamail.admin.mail_store.user_list import find_account, live_secrets
from hamail.disaster_recovery.backup import databases
from hamail.disaster_recovery.backup.manifest import CONFIGURATION, FOLDER, Dump, Manifest
from hamail.disaster_recovery.backup.overwritten import notes
from hamail.disaster_recovery.backup.public_folders import live_folders, saved_owner
from hamail.disaster_recovery.backup.repositories.catalogue import Backup
from hamail.disaster_recovery.backup.repositories.damage import Damage
from hamail.disaster_recovery.backup.repositories.repository import Repository
from hamail.disaster_recovery.backup.repositories.restic_errors import RepositoryError
from hamail.disaster_recovery.backup.unpacked import Unpacked
from hamail.disaster_recovery.backup.verification import unreadable_mail
from hamail.services.dovecot.mailboxes.mail_reader import Mailbox
from hamail.services.dovecot.mailboxes.mails import Mail
from hamail.services.dovecot.mailboxes.users import User, mail_places, printable
from hamail.services.mail import drops
from hamail.system.errors import HamailError, SetupError
from hamail.system.text import lists

REPAIR_ADVICE = "Run: hamailctl backup repair"
WARNINGS_FOR_A_USER_MAX = 10


class Verifier:
    """Reads mailboxes in an unpacked backup, and judges whether they are complete.

    Its methods raise RepositoryError if restic fails. All else ends up in `problems` and `warnings`.
    """

    def __init__(
        self, store: Store, repository: Repository, backup: Backup, manifest: Manifest, progress: Progress
    ) -> None:
        self._store = store
        self._repository = repository
        self._backup = backup
        self._manifest = manifest
        self._progress = progress
        self._mailboxes = manifest.mailboxes()
        self._general_problems: list[str] = []
        self._lost: list[Path] = []  # The paths that could not be fetched because of damage.
        self.problems_by_user: dict[str, str] = {}
        self.warnings: list[str] = []
        # A description of the repository's damage. It is "" if all data was read and is intact, and None if that is not
        # known.
        self.damage: str | None = None
        self._read_users: set[str] = set()
        self.mails = 0
        self.databases: list[str] = []

    @property
    def users(self) -> int:
        """The number of users whose mail was read without a problem."""
        return len(self._read_users - self.problems_by_user.keys())

    @property
    def problems(self) -> list[str]:
        return [*self._general_problems, *self.problems_by_user.values()]

    @property
    def fails_only_for_some_users(self) -> bool:
        return bool(self.problems_by_user and self.users and not self._general_problems)

    def fetch(self, paths: Sequence[Path], root: Path) -> None:
        self._lost += self._repository.restore(self._backup, paths, root)

    def check_outline(self) -> None:
        """Check that the backup is complete, and has the configuration and each mailbox that had mail."""
        if not self._backup.was_complete:
            reason = "; ".join(self._manifest.problems) or "it lacks some files"
            self._general_problems.append(f"the backup is incomplete: {reason}")
        expected = self._expected_paths()
        paths = [path for alternatives in expected.values() for path in alternatives]
        entries = self._repository.files(self._backup, paths, deep=False)
        folders_with_entries = {str(Path(entry).parent) for entry in entries}
        files_with_content = {entry for entry, size in entries.items() if size}
        filled = folders_with_entries | files_with_content
        absent = [name for name, alternatives in expected.items() if filled.isdisjoint(map(str, alternatives))]
        if absent:
            self._general_problems.append(f"the backup lacks {lists.some_of(absent, 1)}")

    def _expected_paths(self) -> dict[str, list[Path]]:
        """Map the description of each part to its paths in the backup. One of them must have content."""
        manifest = self._manifest
        expected = {"the cluster's configuration": [Path(manifest.mounts[0], FOLDER, CONFIGURATION)]}
        for config in (*self._store.machine_configs("dovecot"), *self._store.machine_configs("postfix")):
            real_path = Path(config).resolve()
            expected[str(real_path)] = [manifest.in_backup(real_path)]
        for container in manifest.stack.blueprint.containers if manifest.stack else ():
            for file in filter(manifest.storage.holds, container.compose_files):
                expected[file] = [manifest.in_backup(file)]
        for name, user in self._mailboxes.items():
            amount = manifest.amounts.get(name)
            if amount and amount.mails:
                expected[f"the mailbox of {name}"] = [manifest.in_backup(place) for place in mail_places(user)]
        return expected

    def check_dump(self, dump: Dump, root: Path) -> None:
        try:
            databases.verify(dump, self._manifest.dumps_folder(root))
        except SetupError as error:
            self._general_problems.append(error.reason)
        else:
            self.databases.append(dump.resource)

    @contextmanager
    def judging(self, name: str) -> Iterator[None]:
        """Take an error in the block for a problem of this user alone. Mail that is known to be lacking adds none."""
        try:
            yield
        except RepositoryError:
            raise
        except (HamailError, OSError) as error:
            if name not in self._manifest.lacking:
                self.problems_by_user[name] = printable(str(error))

    def check_mailbox(
        self, unpacked: Unpacked, name: str, guids_before: Mapping[Mail, bytes], *, is_sample: bool = False
    ) -> None:
        """Read a mailbox that has been fetched. `guids_before` is what the live one had before the snapshot."""
        self._progress(f"Reading the mail of {name}")
        with self.judging(name):
            user = self._mailboxes[name]
            if not is_sample:
                self._require_all_files(unpacked, name, user)
            public = self._manifest.public.get(name)
            secrets = live_secrets(self._store, public.reader if public else name)
            with unpacked.mailbox(name, saved_owner(public) if public else user, secrets) as saved:
                if is_sample:
                    saved.run("force-resync", "*")  # The indexes list mails that the sample lacks.
                guids = saved.all_guids()
                listing_error = saved.error
                saved.read_each(guids, are_most=True)
            self.mails += len(saved.contents)
            if is_sample and not saved.contents:
                raise SetupError(f"the mail of {name} cannot be read from the backup: {saved.error or 'there is none'}")
            if not is_sample:
                self._judge_unread(saved, guids, listing_error)
                self._judge_emptiness(name, guids)
                self._warn_of_wrong_sizes(saved, guids)
            if guids_before:
                expected = set((guids if is_sample else guids_before).values())
                self._compare_with_live(saved, guids_before, expected, unpacked.removed_links)
            if saved.contents and not public:
                self._read_users.add(name)

    def _require_all_files(self, unpacked: Unpacked, name: str, user: User) -> None:
        """Raise SetupError if fewer mails were unpacked than the manifest records.

        This comes before Dovecot opens the mailbox, because it silently forgets the mails without a file.
        """
        if not any(unpacked.find(str(place)) for place in mail_places(user)):
            raise SetupError(f"the backup lacks the mailbox of {name}")
        recorded = self._manifest.amounts.get(name)
        count = Census(unpacked.find).count_user(user)
        if recorded and count.mails < recorded.mails:
            raise SetupError(f"only {count.mails:,} of the {recorded.mails:,} mails of {name} could be unpacked")

    def _live(self, name: str) -> Mailbox | None:
        configs = self._store.configs("dovecot")
        if name in self._manifest.public:
            return live_folders(configs, self._manifest.public[name], self._progress)
        account = find_account(self._store, name)
        return Mailbox.live(account, self._progress) if account else None

    def _judge_unread(self, saved: Mailbox, guids: Mapping[Mail, bytes], listing_error: str) -> None:
        """Raise SetupError for mail that is unreadable only in the backup. Warn if it is unreadable live too."""
        unread = guids.keys() - saved.contents.keys()
        if not unread and not listing_error:
            return
        name = saved.name
        live = self._live(name)
        live_guids = live.all_guids() if live else {}
        if listing_error:
            if live is None or not live.error:
                raise SetupError(f"the mail of {name} cannot be listed in the backup: {listing_error}")
            self.warnings.append(f"Some mail of {name} can be listed neither in the backup nor live: {listing_error}")
        unread_guids = {guids[mail] for mail in unread} - {b""}
        suspects = {mail: guid for mail, guid in live_guids.items() if guid in unread_guids or mail in unread}
        if live:
            live.read_each(suspects)
        # `broken` are the mails that cannot be read live. `faults` are those that are unreadable only in the backup.
        broken = {mail: guid for mail, guid in suspects.items() if live and mail not in live.contents}
        broken_guids = set(broken.values()) - {b""}
        faults = sorted(mail for mail in unread if mail not in broken and guids[mail] not in broken_guids)
        for mail in sorted(unread.difference(faults))[:WARNINGS_FOR_A_USER_MAX]:
            self.warnings.append(f"{_describe(name, mail)} can be read neither in the backup nor in the live store.")
        if live and broken:
            readable = {guid for mail, guid in suspects.items() if mail not in broken} - {b""}
            self._note_loss(saved, {mail: guid for mail, guid in broken.items() if guid not in readable})
        if faults:
            others = f" {lists.and_more(len(faults) - 1)}" if len(faults) > 1 else ""
            cause = saved.error or "it is empty or cut off"
            raise SetupError(f"{_describe(name, faults[0])}{others} cannot be read from the backup: {cause}")

    def _note_loss(self, saved: Mailbox, mails: Mapping[Mail, bytes]) -> None:
        """Record these mails as lost, unless encryption may be why they cannot be read.

        Intact mail cannot be read either if only the user's password unlocks its key. Overwritten mail that a backup
        still has is noted already, and the first test after its restore notes whatever is left.
        """
        if any(loss.user == saved.name for loss in notes.open_losses(self._store.mounts[0])):
            return
        public = self._manifest.public.get(saved.name)
        is_all_locked = saved.user.keys and not saved.contents
        if is_all_locked or live_secrets(self._store, public.reader if public else saved.name):
            return
        with suppress(OSError):  # The disk may be full, and the warning names the mails too.
            unreadable_mail.note(self._store.mounts[0], saved.name, mails, is_public=public is not None)

    def _judge_emptiness(self, name: str, guids: Mapping[Mail, bytes]) -> None:
        """Raise SetupError if Dovecot finds none of the recorded mails in the backup, but lists them live.

        Mail files may lie in folders that Dovecot does not show, and then the live mailbox lists no mail either.
        """
        recorded = self._manifest.amounts.get(name)
        if guids or not recorded or not recorded.mails:
            return
        live = self._live(name)
        if live and len(live.guids()) >= recorded.mails:
            raise SetupError(f"Dovecot finds none of the {recorded.mails:,} mails of {name} in the backup")

    def _warn_of_wrong_sizes(self, saved: Mailbox, guids: Mapping[Mail, bytes]) -> None:
        """Warn of Maildir files whose name has a wrong size (",S=1234").

        hamail can restore such a mail, but Dovecot fails when a client reads it.
        """
        if saved.user.namespaces[0]["mail_driver"] != "maildir":
            return
        wrong = []
        for mail, content in saved.contents.items():
            size_in_name = re.search(rb",S=(\d+)", guids.get(mail, b""))
            if size_in_name and int(size_in_name[1]) != content.size:
                wrong.append(mail)
        for mail in wrong[:WARNINGS_FOR_A_USER_MAX]:
            self.warnings.append(f"{_describe(saved.name, mail)} has a wrong size in its file name, but is backed up.")

    def _compare_with_live(
        self, saved: Mailbox, guids_before: Mapping[Mail, bytes], expected: set[bytes], links: Collection[str]
    ) -> None:
        """Each expected mail that still exists must be in the backup, with the same content as the live one.

        That does not show whether both are overwritten. Only the comparison with an earlier backup does.
        """
        self._progress(f"Comparing the mail of {saved.name}")
        live = self._live(saved.name)
        if live is None:
            return
        space = live.user.namespaces[0]
        live.ignore_sizes_in_names()
        guids_after = live.guids()
        kept = {mail: guid for mail, guid in guids_after.items() if guid in expected}
        if space["mail_driver"] == "mbox":  # In mbox, a new mail can have the GUID of an older one.
            kept = {mail: guid for mail, guid in kept.items() if guids_before.get(mail) == guid}
        live.read_each(kept, are_most=len(kept) > len(guids_after) / 2)
        saved_digests = {content.digest for content in saved.contents.values()}
        absent = []
        for mail in kept.keys() & live.contents.keys():
            if live.contents[mail].digest not in saved_digests and not _is_linked(mail.folder_name, space, links):
                absent.append(mail)
        if absent:
            example = min(absent)
            raise SetupError(
                f"{len(absent)} of the {len(guids_after)} mails of {live.name} are missing or altered in the backup, "
                f"for example UID {example.uid} in {example.folder_name}"
            )

    def check_repository(self, turn: int | None) -> None:
        """Check the thirtieth of the repository that `turn` chooses, or else all. Damage is noted in the repository."""
        if self.has_met_damage:
            turn = None
        damage = self._repository.find_damage(turn)
        if damage.text or turn is None:
            self._repository.note_damage(damage)
            self.damage = self._describe_damage(damage)
        if self.damage:
            self._general_problems.insert(0, f"{self.damage}. {REPAIR_ADVICE}")

    @property
    def has_met_damage(self) -> bool:
        return bool(self._lost) or self._repository.has_met_damage

    def _describe_damage(self, damage: Damage) -> str:
        paths = dict.fromkeys([*damage.lost_in(self._backup), *self._lost])
        lost = [path for path in paths if path != Path("/")]  # The root stands for an unknown loss.
        if not damage.text or not lost:
            return damage.text
        others = f" {lists.and_more(len(lost) - 1)} files" if len(lost) > 1 else ""
        return f"the backup has lost {self._describe_path(lost[0])}{others}: {damage.text}"

    def _describe_path(self, path: Path) -> str:
        owner = self._manifest.owner_of(path)
        if owner is None:
            return printable(str(path))
        name, real_path = owner
        return f"the mail of {name} in {real_path}"

    def conclude(self) -> None:
        """Add a problem if files were lost, or if no mail was read although there is or was some. Call this last."""
        if self._lost and not self.damage:
            self._general_problems.append(f"the backup has lost {self._describe_path(self._lost[0])}")
        if self.mails or self.problems or not self._store.configs("dovecot"):
            return
        total = self._manifest.total
        earlier = drops.peak(self._store.mounts[0], drops.BACKUPS)
        if total is None or total.mails:
            self._general_problems.append("Dovecot has found no mail in the backup")
        elif earlier and earlier.mails:
            self._general_problems.append(
                f"the backup holds no mail, although the store has recently had {earlier.describe()}. "
                f"If that is intended, run: {drops.ACCEPT_COMMAND}"
            )


def _describe(name: str, mail: Mail) -> str:
    return printable(f"UID {mail.uid} in {mail.folder_name} of {name}")


def _is_linked(folder: str, space: dict[str, str], links: Collection[str]) -> bool:
    """True for a folder that is a symbolic link, or lies below one. `Coverage` has checked where it leads."""
    parts = folder.removeprefix(space.get("prefix", "")).split(space["separator"])
    return ".".join(parts) in links or any(part in links for part in parts)

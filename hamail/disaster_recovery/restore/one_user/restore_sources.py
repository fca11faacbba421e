"""Chooses the backups, the set-aside mail and the far copy from which `restore USER` takes mail.

Set-aside mail is mail that an earlier command has removed from the mailboxes, and that is kept on the storage for a
while, in one entry for each command. A search is a restore with --since, which looks through many sources.
"""

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import datetime

from msgspec.structs import replace

from hamail.admin.mail_store.store import Store
from hamail.core.model.group_parts import GroupParts
from hamail.disaster_recovery.backup.manifest import Manifest
from hamail.disaster_recovery.backup.protection import describe_pointer, last_before_drop
from hamail.disaster_recovery.backup.relocation import as_of_today
from hamail.disaster_recovery.backup.repositories.catalogue import Backup
from hamail.disaster_recovery.backup.repositories.repository import Repository
from hamail.disaster_recovery.backup.repositories.restic_errors import RepositoryError
from hamail.disaster_recovery.far_copy.history.format import KEPT_DAYS
from hamail.disaster_recovery.restore.one_user.far_source import FarCopy
from hamail.disaster_recovery.restore.one_user.restore_request import UserRestoreRequest
from hamail.disaster_recovery.restore.one_user.saved_mail import Origin
from hamail.disaster_recovery.set_aside.entries import Entry, list_entries
from hamail.services.dovecot.mailboxes.users import User
from hamail.services.mail import losses
from hamail.system.errors import HamailError, SetupError
from hamail.system.running_time import DAY_S


def origin_of(entry: Entry) -> Origin:
    return Origin(name=entry.name, at_ms=entry.time_ms, set_aside_by=entry.reason)


class Sources:
    """The backups, the set-aside mail and the far copy that a restore may use.

    `backups` and `entries` come newest first. Unless the request is a search, there is only one of them in all,
    apart from the backups that have the last copy of lost mail.
    """

    def __init__(self, store: Store, request: UserRestoreRequest) -> None:
        self.store = store
        self.backups: list[Backup] = []
        self.entries: list[Entry] = []
        self.passed_over: list[Backup] = []  # The incomplete backups that are newer than the chosen one.
        self.warnings: list[str] = []
        self.problem = ""  # Why some or all backups cannot be searched, although the restore goes on.
        self.request = request
        self._repository: Repository | None = None
        self._manifests: dict[str, Manifest] = {}
        self._losses = losses.current(store.mounts[0])
        self._all_entries = list_entries(store.mounts)
        if request.since_ms is not None:
            self.entries = [entry for entry in self._all_entries if self._is_in_range(entry.time_ms)]
        else:
            self.entries = [entry for entry in self._all_entries if entry.name == request.backup_name]
        self.far_origin = Origin(name=losses.FAR_COPY, at_ms=int(time.time() * 1000))
        # Unless the request names a time, the far copy adds only lost mail. So it goes with any backup.
        self.far = FarCopy(store) if GroupParts(store.group).far_copy and self.needs_far_copy else None
        if request.backup_name == losses.FAR_COPY and self.far is None:
            raise SetupError(f"{store.group.name} has no far copy")

    def close(self) -> None:
        if self.far is not None:
            self.far.close()

    @property
    def needs_far_copy(self) -> bool:
        """True unless the request names a single entry of set-aside mail."""
        return self.is_search or not self.entries

    @property
    def is_search(self) -> bool:
        return self.request.since_ms is not None

    @property
    def needs_repository(self) -> bool:
        return self.needs_far_copy and self.request.backup_name != losses.FAR_COPY

    @property
    def repository(self) -> Repository:
        assert self._repository is not None
        return self._repository

    @property
    def origins(self) -> list[Origin]:
        origins = [*map(Origin.of, self.backups), *map(origin_of, self.entries)]
        return sorted(origins, key=lambda origin: origin.at_ms, reverse=True) or [self.far_origin]

    def choose_backups(self, repository: Repository) -> None:
        """Choose the backups that the request means. Raises HamailError."""
        self._repository = repository
        request = self.request
        cluster = self.store.cluster
        group = self.store.group.name
        if self.is_search:
            self._choose_range(repository.backups(cluster, group))
        elif not self._is_before_all_backups(repository):
            self._choose_one(repository.choose(cluster, group, request.at_ms, request.backup_name))
        if repository.unreadable:
            names = ", ".join(repository.unreadable)
            self.warnings.append(f"These backups cannot be read at all: {names}. Run: hamailctl backup repair")
            if not request.backup_name:
                self.problem = f"mail that only a damaged backup has is lost: {names}"

    def _is_before_all_backups(self, repository: Repository) -> bool:
        """True if only the far copy can have the state that is asked for, because no backup is that old."""
        if self.far is None or self.request.backup_name:
            return False
        listed = repository.backups(self.store.cluster, self.store.group.name)
        return not any(backup.is_in_future or self._is_in_range(backup.at_ms) for backup in listed)

    def do_without_backups(self, error: HamailError) -> None:
        """Go on with the set-aside mail or the far copy. Otherwise raise the error, with what else can be tried."""
        has_backups = self._repository or self.request.resource or GroupParts(self.store.group).backups
        has_time = self.is_search or self.request.at_ms is not None
        has_loss = losses.kept_in(self.store.mounts[0], losses.FAR_COPY)
        has_far_mail = self.far and (not has_backups or has_time or has_loss)
        can_use_entries = self.is_search and self.entries
        can_use_far_copy = has_far_mail and not self.request.backup_name
        if can_use_entries or can_use_far_copy:
            self.problem = f"the backups cannot be searched: {error.reason}" if has_backups else ""
            return
        command = "" if self.request.backup_name else self.search_command(self.request)
        if command:
            error.hint = ". ".join(filter(None, (error.hint, f"To search all saved mail, run: {command}")))
        raise error

    def _choose_one(self, chosen: Backup) -> None:
        self.backups = [chosen]
        if not self.request.backup_name:
            self.passed_over = self.repository.passed_over(chosen, self.request.at_ms)[::-1]
        if not self.request.backup_name and self.request.at_ms is None:
            earlier = [backup for backup in reversed(self.repository.listed) if backup.at_ms < chosen.at_ms]
            self.backups += [backup for backup in earlier if self._losses_in(backup)]
        if not chosen.was_complete:
            self.warnings.append("This backup is incomplete.")
        before = last_before_drop(self.repository.listed, chosen)
        if before is not None:
            self.warnings.append(describe_pointer(before, chosen))

    def backups_for(self, name: str, paths: Sequence[str]) -> list[Backup]:
        """Return the backups with which a mailbox is compared, if the request is no search."""
        with_lost_mail = [
            backup for backup in self.backups[1:] if any(loss.concerns(name, paths) for loss in self._losses_in(backup))
        ]
        return [*self.backups[:1], *with_lost_mail]

    def _losses_in(self, backup: Backup) -> list[losses.Loss]:
        """Return the open losses whose last copy is in this backup, such as those of overwritten mail."""
        return [loss for loss in self._losses if losses.is_backup(loss.kept_in) and backup.has_id(loss.kept_in)]

    def _choose_range(self, listed: Sequence[Backup]) -> None:
        """Choose the backups in the searched time range, and the last complete one before it.

        That one shows what was there when the range began.
        """
        assert self.request.since_ms is not None
        for backup in listed:
            if backup.is_in_future:
                self.warnings.append(f"The {Origin.of(backup)} is dated in the future, and is not searched.")
        listed = [backup for backup in listed if not backup.is_in_future]
        earlier = [backup for backup in listed if backup.at_ms < self.request.since_ms and backup.was_complete]
        first = earlier[-1:]
        self.backups = [backup for backup in reversed(listed) if backup in first or self._is_in_range(backup.at_ms)]
        if not self.backups and not self.entries and self.far is None:
            reason = "there is neither a backup nor set-aside mail from that time"
            raise SetupError(reason, "See the backups: hamailctl backup list")

    def _is_in_range(self, at_ms: int) -> bool:
        """True if a time is between --since and --at. --at is compared in whole seconds, as it is shown and typed."""
        request = self.request
        is_early_enough = request.at_ms is None or at_ms // 1000 <= request.at_ms // 1000
        return is_early_enough and at_ms >= (request.since_ms or 0)

    def manifest(self, backup: Backup) -> Manifest:
        if backup.id not in self._manifests:
            self._manifests[backup.id] = as_of_today(self.repository.manifest(backup), self.store)
        return self._manifests[backup.id]

    def sample_manifests(self, backups: Sequence[Backup]) -> Iterator[Manifest]:
        """Yield the manifests of the first and the last backup, and a few in between. Each takes a call of restic."""
        positions = {0, len(backups) - 1, *(2**power for power in range(len(backups).bit_length()))}
        for position in sorted(positions & set(range(len(backups)))):
            try:
                yield self.manifest(backups[position])
            except RepositoryError as error:
                if error.kind != "damaged":
                    raise

    def saved_users(self) -> dict[str, User]:
        """Return the users whose mail is saved here, as far as a sample of the manifests shows."""
        users = {name: user for entry in self.entries for name, user in entry.users.items()}
        with suppress(RepositoryError):
            for manifest in self.sample_manifests(self.backups):
                users = manifest.users | users
        return users

    def user_names(self) -> set[str]:
        lost = losses.kept_in(self.store.mounts[0], losses.FAR_COPY)
        return {*self.saved_users(), *(loss.user for loss in lost if loss.user)}

    def knows_user(self, name: str) -> bool:
        return name in self.user_names() or (self.far is not None and self.far.has_user(name))

    def search_command(self, request: UserRestoreRequest) -> str:
        """Return the command that searches everything that there is, or "" if that would look at nothing new."""
        listed = self._repository.listed if self._repository else []
        times = {backup.at_ms for backup in listed if not backup.is_in_future}
        times.update(entry.time_ms for entry in self._all_entries)
        if self.far is not None and not self.is_search:
            times.add(self.far_origin.at_ms - KEPT_DAYS * DAY_S * 1000)
        unsearched_times = times - {origin.at_ms for origin in self.origins}
        if not unsearched_times:
            return ""
        first_day = datetime.fromtimestamp(min(times) / 1000).astimezone().date()
        plain = replace(request, at_ms=None, since_ms=None, backup_name="")
        return f"{plain.command} --since {first_day}"

"""Provides `restore USER` with one mailbox in the backups. The sources raise HamailError or OSError."""

from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

from hamail.admin.mail_store import room
from hamail.admin.mail_store.user_list import live_secrets
from hamail.disaster_recovery.backup.manifest import Manifest
from hamail.disaster_recovery.backup.repositories.catalogue import Backup
from hamail.disaster_recovery.backup.repositories.restic_errors import RepositoryError
from hamail.disaster_recovery.mailbox.missing_mail import MissingMail
from hamail.disaster_recovery.mailbox.scratch import scratch_folder
from hamail.disaster_recovery.restore.one_user.backup_search import search_backups
from hamail.disaster_recovery.restore.one_user.mailbox_history import MailboxHistory
from hamail.disaster_recovery.restore.one_user.mailboxes_to_restore import Target
from hamail.disaster_recovery.restore.one_user.restore_sources import Mode, Sources
from hamail.disaster_recovery.restore.one_user.saved_mail import Layout, Notes, Offer, Source
from hamail.services.dovecot.mailboxes.users import User


class BackupMail(NamedTuple):
    """One mailbox in the backups. What its sources open stays until `resources` is closed."""

    sources: Sources
    target: Target
    mail: MissingMail
    resources: ExitStack

    def chosen(self) -> Source:
        """Yield the mail of the backups that the request means, the newest first."""
        backups = self.sources.backups
        if self.sources.mode is Mode.SEARCH:
            yield from self._search(backups, with_whole_newest=True)
            return
        for backup in backups:
            if backup is backups[0] or any(map(self.target.has_suffered, self.sources.losses_in(backup))):
                yield from self._whole(backup)

    def passed_over(self) -> Source:
        """Yield the lost mail in the incomplete backups that are newer than the chosen one."""
        return self._search(self.sources.passed_over, with_whole_newest=False)

    def _whole(self, backup: Backup) -> Source:
        repository = self.sources.repository
        try:
            manifest = self.sources.manifest(backup)
        except RepositoryError as error:
            if error.kind != "damaged" or self.target.is_deleted:
                raise
            manifest = Manifest.of(self.sources.store)  # The mail is most probably where it is today.
        user = self.target.in_manifest(manifest)
        if user is None:
            return
        layout = self._layout(user, manifest)
        sizes = repository.files(backup, layout.paths).values()
        if sizes or repository.has_met_damage:
            scratch = layout.scratch(self.sources.store.mounts, sizes)
            saved = layout.open(backup, scratch, partial(repository.restore, backup, layout.paths))
            yield Offer(saved, saved.guids)

    def _search(self, backups: Sequence[Backup], *, with_whole_newest: bool) -> Source:
        """Search each place that the mailbox has had. Older manifests are read only if it is not found."""
        if backups:
            self.mail.live_copies()
        selection = self.target.request.selection
        tried: list[list[Path]] = []
        while backups:
            layout = next((layout for layout in self._layouts(backups) if layout.own_paths not in tried), None)
            if layout is None:
                return
            tried.append(layout.own_paths)
            history = MailboxHistory(self.sources.repository, layout, selection, self.mail.live_guids.values())
            backups = history.list_backups(backups, self.sources.store.mounts)
            yield from search_backups(history, with_whole_newest=with_whole_newest)
            yield Notes(folder_names=frozenset(history.folder_names), former_folders=history.former_folders)

    def _layouts(self, backups: Sequence[Backup]) -> Iterator[Layout]:
        for manifest in self.sources.sample_manifests(backups):
            user = self.target.in_manifest(manifest)
            if user is not None:
                yield self._layout(user, manifest)
        if self.target.user is not None:
            yield self._layout(self.target.user, Manifest.of(self.sources.store))

    def _layout(self, user: User, manifest: Manifest) -> Layout:
        target = self.target
        secrets = live_secrets(self.sources.store, target.name)
        home_in = partial(_HomeInBackup, self.sources, self.resources)
        progress = target.live.progress
        return Layout(target.name, user, manifest, secrets, target.scripts.paths, home_in, progress, self.resources)


class _HomeInBackup(NamedTuple):
    """The `SavedHome` of a mailbox in a backup."""

    sources: Sources
    resources: ExitStack
    backup: Backup

    def users(self) -> Collection[User]:
        return self.sources.manifest(self.backup).mailboxes().values()

    def unpack(self, home: Path, mail_places: Collection[Path]) -> tuple[Path | None, list[str]]:
        repository = self.sources.repository
        manifest = self.sources.manifest(self.backup)
        places = {manifest.in_backup(place) for place in mail_places}
        # List the folders that lead from the home to the mail, and fetch each of their entries that is neither mail
        # nor on the way to it.
        above = {parent for place in places for parent in place.parents} | {manifest.in_backup(home)}
        folders = sorted(folder for folder in above if folder.is_relative_to(manifest.in_backup(home)))
        listed = set(map(Path, repository.files(self.backup, folders, deep=False)))
        paths = sorted(path for path in listed - above - places if path.parent in folders)
        if not paths:
            return None, []
        sizes = repository.files(self.backup, paths).values()
        scratch = self.resources.enter_context(scratch_folder(self.sources.store.mounts, room.space_for(sizes)))
        room.require(scratch, room.space_for(sizes), "to unpack the home", files=len(sizes))
        lost = repository.restore(self.backup, paths, scratch / "home")
        problems = [f"{path} is damaged in backup {self.backup.short_id}" for path in lost]
        return scratch / "home" / manifest.in_backup(home).relative_to("/"), problems

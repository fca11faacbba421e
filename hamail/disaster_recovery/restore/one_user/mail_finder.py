"""Compares one live mailbox with the backups and the set-aside mail that a restore has chosen.

This is the planning part of `hamailctl restore USER`. Set-aside mail is mail that an earlier command has removed from
the mailboxes, and that is kept on the storage for a while. It is stored in entries, one for each such command.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

from hamail.admin.mail_store.user_list import live_secrets
from hamail.disaster_recovery import set_aside_reader
from hamail.disaster_recovery.backup.manifest import Manifest
from hamail.disaster_recovery.backup.public_folders import saved_owner
from hamail.disaster_recovery.backup.repositories.catalogue import Backup
from hamail.disaster_recovery.backup.repositories.restic_errors import RepositoryError
from hamail.disaster_recovery.far_copy.mail_search import Offer
from hamail.disaster_recovery.mailbox.missing_mail import Comparison, MissingMail
from hamail.disaster_recovery.restore.one_user.backup_search import search_backups
from hamail.disaster_recovery.restore.one_user.far_source import FarMail, is_noted
from hamail.disaster_recovery.restore.one_user.mailbox_history import MailboxHistory
from hamail.disaster_recovery.restore.one_user.restore_sources import Sources, origin_of
from hamail.disaster_recovery.restore.one_user.saved_mail import Layout, SavedMail
from hamail.disaster_recovery.restore.one_user.selection import Selection
from hamail.disaster_recovery.set_aside.entries import Entry
from hamail.services.dovecot.mailboxes.mails import Mail
from hamail.services.dovecot.mailboxes.users import PUBLIC, User
from hamail.services.mail.losses import FAR_COPY
from hamail.system.errors import HamailError


class Owner(NamedTuple):
    """The user or the public namespace whose mail is wanted."""

    name: str
    user: User | None  # How the mail is stored today. This is None for a user who has been deleted.
    script_paths: Sequence[Path] = ()

    @property
    def is_public(self) -> bool:
        return self.user is not None and PUBLIC in self.user.settings

    def in_manifest(self, manifest: Manifest) -> User | None:
        """Return this owner as a backup describes it, or else as it is today.

        If the user database could not be listed, a backup has the mail of users whom its manifest lacks.
        """
        if self.name in manifest.public:
            return saved_owner(manifest.public[self.name])
        return manifest.users.get(self.name, self.user)


class Found(NamedTuple):
    """A saved mailbox, and its comparison with the live one."""

    saved: SavedMail
    comparison: Comparison
    whole: Callable[[], SavedMail]  # This opens the same mailbox with all its folders, if `saved` has only a part.


class MailFinder:
    """Finds the mail that one mailbox lacks in the backups, the set-aside mail and the far copy.

    `found` has what is worth adding to `mail`, the newest first. It stays open until `resources` is closed.
    """

    def __init__(
        self, sources: Sources, owner: Owner, selection: Selection, mail: MissingMail, resources: ExitStack
    ) -> None:
        self.found: list[Found] = []
        self.folder_names: set[str] = set()  # All saved folders that have been seen, whether they were chosen or not.
        self.former_folders: dict[bytes, str] = {}  # For the GUIDs that a search has seen, their last chosen folder.
        self.problems: list[str] = []  # One for each backup or entry that could not be read.
        self.warnings: list[str] = []
        self.far: FarMail | None = None
        self._sources = sources
        self._owner = owner
        self._selection = selection
        self._mail = mail
        self._resources = resources
        self._progress = mail.live.progress
        self._entries: list[Entry] = []

    def find(self) -> None:
        """Compare the mailbox with each source, and fill `found`. Raises HamailError."""
        sources = self._sources
        self._entries = list(sources.entries)
        self.far = self._reach_far_copy()
        if self.far is not None:  # The state of that time is newer than the backup, so its folders and flags count.
            self._compare_far_copy(self.far, self.far.state_at_time())
        if sources.is_search:
            self.search(sources.backups, with_whole_newest=True)
        else:
            paths = self._owner.user.paths if self._owner.user else ()
            for backup in sources.backups_for(self._owner.name, paths):
                self._compare_backup(backup)
        self._compare_entries(after_ms=0)
        if self.far is not None:
            self._compare_rest_of_far_copy(self.far)

    def _reach_far_copy(self) -> FarMail | None:
        sources = self._sources
        owner = self._owner
        if sources.far is None:
            return None
        self._progress(f"Looking for mail of {owner.name} in the far copy")
        try:
            return FarMail(sources.far, sources.request, owner.name, owner.user, self._mail, self._resources)
        except HamailError as error:
            if is_noted(sources.store, owner.name) or sources.origins == [sources.far_origin]:
                self.problems.append(f"the far copy cannot be read: {error}")
            else:
                self.warnings.append(f"The far copy may have more of the lost mail, but cannot be read: {error}")
            return None

    def _compare_rest_of_far_copy(self, far: FarMail) -> None:
        """This comes last, so that the files of the open backups need not be fetched from the far server."""
        sources = self._sources
        nearby = [found.saved.unpacked for found in self.found if found.saved.unpacked]
        self._compare_far_copy(far, far.other_mail(nearby, is_only_source=sources.origins == [sources.far_origin]))
        self.problems += far.problems
        self.warnings += far.warnings
        missing = sum(len(found.comparison.missing) for found in self.found if found.saved.origin.name == FAR_COPY)
        if missing:
            self.warnings.append(f"Of the missing mails, the far copy provides {missing:,}.")

    def _compare_far_copy(self, far: FarMail, offers: Iterator[Offer]) -> None:
        for state, mails in offers:
            self._compare(far.saved_mail(state), mails, partial(far.with_all_folders, state))

    def search(self, backups: Sequence[Backup], *, with_whole_newest: bool) -> None:
        """Compare the mailbox with many backups, and with the set-aside mail from the times between them."""
        if not backups:
            return
        self._mail.live_copies()
        for history in self._histories(backups):
            for finding in search_backups(history, with_whole_newest=with_whole_newest):
                self._compare_entries(after_ms=finding.saved.origin.at_ms)
                open_whole = None
                if not finding.saved.mailbox.has_real_uids:  # Only the lost mails of a Maildir have been fetched.
                    open_whole = partial(history.open_with_empty_mails, finding.saved.origin)
                self._compare(finding.saved, finding.mails, open_whole)
            self.folder_names |= history.folder_names
            self.former_folders = history.former_folders | self.former_folders

    def _histories(self, backups: Sequence[Backup]) -> Iterator[MailboxHistory]:
        """Yield a history for each place that the mailbox has had. Older manifests are read only if it is not found."""
        tried: list[list[Path]] = []
        while backups:
            layout = next((layout for layout in self._layouts(backups) if layout.own_paths not in tried), None)
            if layout is None:
                return
            tried.append(layout.own_paths)
            history = MailboxHistory(self._sources.repository, layout, self._selection, self._mail.live_guids.values())
            backups = history.list_backups(backups, self._sources.store.mounts)
            yield history

    def _layouts(self, backups: Sequence[Backup]) -> Iterator[Layout]:
        for manifest in self._sources.sample_manifests(backups):
            user = self._owner.in_manifest(manifest)
            if user is not None:
                yield self._layout(user, manifest)
        if self._owner.user is not None:
            yield self._layout(self._owner.user, Manifest.of(self._sources.store))

    def _layout(self, user: User, manifest: Manifest) -> Layout:
        owner = self._owner
        secrets = live_secrets(self._sources.store, owner.name)
        return Layout(owner.name, user, manifest, secrets, owner.script_paths, self._progress, self._resources)

    def _compare_backup(self, backup: Backup) -> None:
        repository = self._sources.repository
        try:
            manifest = self._sources.manifest(backup)
        except RepositoryError as error:
            if error.kind != "damaged" or self._owner.user is None:
                raise
            manifest = Manifest.of(self._sources.store)  # The mail is most probably where it is today.
        user = self._owner.in_manifest(manifest)
        if user is None:
            return
        layout = self._layout(user, manifest)
        sizes = repository.files(backup, layout.paths).values()
        if not sizes and not repository.has_met_damage:
            return
        scratch = layout.scratch(self._sources.store.mounts, sizes)
        saved = layout.open(backup, scratch, partial(repository.restore, backup, layout.paths))
        self._compare(saved, saved.guids)

    def _compare_entries(self, after_ms: int) -> None:
        owner = self._owner
        while self._entries and self._entries[0].time_ms > after_ms:
            entry = self._entries.pop(0)
            if not set_aside_reader.has_mail_of(self._sources.store, entry, owner.name, owner.user):
                continue
            try:
                saved = self._open_entry(entry)
            except (HamailError, OSError) as error:
                self.problems.append(f"{origin_of(entry)} cannot be read: {error}")
                continue
            self._compare(saved, saved.guids)

    def _open_entry(self, entry: Entry) -> SavedMail:
        store = self._sources.store
        name = self._owner.name
        resources = self._resources.enter_context(ExitStack())
        if not entry.is_tree:
            mailbox = resources.enter_context(set_aside_reader.open_mailbox(store, entry, name, self._progress))
            return SavedMail(origin_of(entry), mailbox, resources)
        user = self._owner.user if self._owner.is_public else entry.users.get(name, self._owner.user)
        assert user is not None
        unpacked = resources.enter_context(set_aside_reader.unpack(store, entry, [user], self._progress))
        mailbox = resources.enter_context(unpacked.mailbox(name, user, live_secrets(store, name)))
        set_aside_reader.reveal_hidden_mail(unpacked, mailbox)
        return SavedMail(origin_of(entry), mailbox, resources, unpacked)

    def _compare(self, saved: SavedMail, mails: Collection[Mail], whole: Callable[[], SavedMail] | None = None) -> None:
        self._progress(f"Reading the saved mail of {self._owner.name}")
        self.folder_names.update(mail.folder_name for mail in saved.guids)
        guids = {mail: saved.guids[mail] for mail in mails}
        comparison = self._mail.compare(saved.mailbox, self._selection.wanted(saved.mailbox, guids), guids=guids)
        comparison.listing_error = saved.listing_error
        if self.found and not (comparison.absent or saved.lost_files or saved.listing_error):
            saved.resources.close()
        else:
            self.found.append(Found(saved, comparison, whole or (lambda: saved)))

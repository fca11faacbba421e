"""Lists the files of one mailbox in many backups, and opens any of those backups with all or only some of its files."""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from functools import partial
from pathlib import Path

from hamail.disaster_recovery.backup.repositories.catalogue import Backup
from hamail.disaster_recovery.backup.repositories.repository import Repository
from hamail.disaster_recovery.restore.one_user.backup_files import File, FileCache, Listing, list_files
from hamail.disaster_recovery.restore.one_user.empty_folders import with_empty_folders
from hamail.disaster_recovery.restore.one_user.saved_mail import Layout, Offer, SavedMail
from hamail.disaster_recovery.restore.one_user.selection import Selection
from hamail.services.dovecot.mailboxes.user_files import SEARCH_INDEXES
from hamail.services.dovecot.mailboxes.users import ATTACHMENTS

# Matches a path at or below the folder of a full-text search index.
_SEARCH_INDEX = re.compile(rf"/({'|'.join(SEARCH_INDEXES)})(/|$)")


class MailboxHistory:
    """One mailbox in all the backups in which it has the same layout.

    `live_guids` are the GUIDs of the readable live mails.
    """

    def __init__(
        self, repository: Repository, layout: Layout, selection: Selection, live_guids: Iterable[bytes]
    ) -> None:
        self.layout = layout
        self.listings: list[Listing] = []  # The backups that have this mailbox, the newest first.
        self.folder_names: set[str] = set()  # The folders that a search has seen in any of them.
        self.former_folders: dict[bytes, str] = {}  # For the GUIDs that were in a chosen folder, the last such folder.
        self._repository = repository
        self._selection = selection
        self._live_copies = Counter(live_guids)
        attachments = layout.user.settings.get(ATTACHMENTS)
        self._attachments = layout.manifest.in_backup(attachments) if attachments else None

    def list_backups(self, backups: Sequence[Backup], mounts: Sequence[Path]) -> list[Backup]:
        """List the mailbox in these backups, which come newest first. Return those that do not have it."""
        layout = self.layout
        paths = [path for path in layout.paths if path != self._attachments]
        mail_folders = layout.mail_folders
        without_mailbox = []
        for listing in list_files(self._repository, backups, paths, layout.progress):
            if listing.is_damaged or any(file.path.startswith(mail_folders) for file in listing.files):
                files = with_empty_folders(listing.files, layout.user, layout.manifest)
                self.listings.append(listing._replace(files=files))
            else:
                without_mailbox.append(listing.backup)
        if self.listings:
            self._make_scratch_folder(mounts)
        return without_mailbox

    def _make_scratch_folder(self, mounts: Sequence[Path]) -> None:
        largest = max(self.listings, key=lambda listing: sum(file.size for file in listing.files))
        self._scratch = self.layout.scratch(mounts, [file.size for file in largest.files])
        (self._scratch / "files").mkdir(0o700)
        self._cache = FileCache(self._repository, self._scratch / "files")
        self.layout.resources.callback(self._cache.close)

    def is_chosen(self, folder_name: str) -> bool:
        return self._selection.has_folder(self.layout.user, folder_name)

    def lacking_guids(self, candidates: set[bytes], saved_guids: Iterable[bytes]) -> set[bytes]:
        """Return the candidates of which the live mailbox has fewer copies than a backup with `saved_guids`."""
        if not candidates:
            return set()
        copies = Counter(guid for guid in saved_guids if guid in candidates)
        return {guid for guid, count in copies.items() if count > self._live_copies[guid] or not guid}

    def show_progress(self, position: int, total: int) -> None:
        self.layout.progress(f"Searching the backups of {self.layout.name}: {position + 1} of {total}")

    def begin_to_fetch(self, files: Iterable[File], listings: Sequence[Listing]) -> None:
        """Fetch files in the background, each from any of these backups that has it."""
        self._cache.request(files, listings)

    def open_part(self, listing: Listing, files: Collection[File], empty: Collection[File] = ()) -> SavedMail:
        """Open the mailbox with only these files, which are being fetched. The `empty` ones get no content."""
        return self.layout.open(listing.backup, self._scratch, partial(self._cache.lay_out, files, empty=empty))

    def open_whole(self, listing: Listing) -> Offer:
        """Have restic restore the whole mailbox, and offer all its mails."""

        def unpack(root: Path) -> list[Path]:
            lost = self._repository.restore(listing.backup, self.layout.paths, root)
            self._cache.adopt(root, listing.files)
            return lost

        saved = self.layout.open(listing.backup, self._scratch, unpack)
        self.folder_names.update(mail.folder_name for mail in saved.guids)
        return Offer(saved, saved.guids)

    def open_with_empty_mails(self, listing: Listing) -> SavedMail:
        """Open a Maildir with all its folders, UIDs and Sieve scripts. Its mails are listed, but are empty."""
        mails = {file for file in listing.files if file.is_maildir_mail}
        files = without_search_index(listing.files - mails)
        self.begin_to_fetch(files, [listing])
        return self.open_part(listing, files, empty=mails)

    def with_attachments(self, listing: Listing, offer: Offer) -> Offer:
        """Open an offer again, together with the attachments that are stored outside the mails.

        All users share their folder. So it is listed only in the backups whose mail has to be read.
        """
        if self._attachments is None or not offer.mails:
            return offer
        offer.saved.resources.close()
        (attachments,) = list_files(self._repository, [listing.backup], [self._attachments], lambda _: None)
        self.begin_to_fetch(attachments.files, [attachments])
        saved = self.open_part(listing, without_search_index(listing.files) | attachments.files)
        return Offer(saved, saved.guids.keys() & set(offer.mails))


def without_search_index(files: Iterable[File]) -> set[File]:
    return {file for file in files if not _SEARCH_INDEX.search(file.path)}

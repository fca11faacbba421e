"""Goes backwards through many backups, and opens only those that may have mail which a mailbox lacks.

Opening a backup is slow. So `mailbox_history` first lists the mailbox's files in all of them, and then:

- `search_by_names` finds the lost mails of a Maildir from the names of its files;
- `search_by_uids` finds those of the other formats by opening a few backups, and comparing their UIDs;
- a damaged backup is opened as a whole, because restic restores more of it than its list shows.

Both searches take a GUID for its mail. So the backups for which that may be wrong are compared as a whole too.
"""

from collections.abc import Iterator, Sequence
from itertools import pairwise

from hamail.disaster_recovery.mailbox.versions import MAILDIR, MDBOX, FileName, file_name_of
from hamail.disaster_recovery.restore.one_user.backup_files import File, Listing
from hamail.disaster_recovery.restore.one_user.mailbox_history import MailboxHistory
from hamail.disaster_recovery.restore.one_user.saved_mail import Layout, Offer
from hamail.disaster_recovery.restore.one_user.search_by_names import search_by_names
from hamail.disaster_recovery.restore.one_user.search_by_uids import search_by_uids
from hamail.services.dovecot.mailboxes.users import ATTRIBUTES


def search_backups(history: MailboxHistory, *, with_whole_newest: bool) -> Iterator[Offer]:
    """Yield what the backups may add, the newest first.

    `with_whole_newest` yields all mail of the newest one, which also finds the live mails whose content is damaged.
    """
    readable = [listing for listing in history.listings if not listing.is_damaged]
    are_names_enough = _are_names_enough(history.layout)
    ids = {listing.backup.id for listing in history.listings if listing.is_damaged}
    if with_whole_newest and readable:
        ids.add(readable[0].backup.id)
        if not are_names_enough:  # `search_by_names` tells the versions of a file apart itself.
            ids.update(listing.backup.id for listing in _with_other_bytes(readable))
    whole = [listing for listing in history.listings if listing.backup.id in ids]
    if whole and whole[0] is history.listings[0]:  # The search then takes its mail files from this one.
        yield history.open_whole(whole.pop(0))
    search = search_by_names if are_names_enough else search_by_uids
    for offer in search(history, readable) if readable else ():
        # Keep the order by time: first yield the whole backups that are newer than this offer.
        while whole and whole[0].backup.at_ms > offer.saved.origin.at_ms:
            yield history.open_whole(whole.pop(0))
        yield offer
    for listing in whole:
        yield history.open_whole(listing)


def _with_other_bytes(listings: Sequence[Listing]) -> Iterator[Listing]:
    """Yield the backups that may be the last to have a mail's original bytes. `listings` come newest first.

    A file of mdbox that has grown or has been purged may have been overwritten too. Its listings cannot show that, but
    the later backup's mark does, and the oldest backup covers what no backup has noticed.
    """
    marked_ids = {backup_id for listing in listings for backup_id in listing.backup.intact_in}
    for newer, older in pairwise(listings):
        if any(map(older.backup.has_id, marked_ids)) or _has_rewritten_file(older, newer):
            yield older
    if _mail_files(listings[-1].files - listings[0].files):
        yield listings[-1]


def _has_rewritten_file(older: Listing, newer: Listing) -> bool:
    newer_files = _mail_files(newer.files - older.files)
    for name, file in _mail_files(older.files - newer.files).items():
        successor = newer_files.get(name)
        if successor is None or successor.identity == file.identity:
            continue
        if name.driver != MDBOX or successor.size <= file.size:
            return True
    return False


def _mail_files(files: frozenset[File]) -> dict[FileName, File]:
    return {name: file for file in files if file.type == "file" and (name := file_name_of(file.path))}


def _are_names_enough(layout: Layout) -> bool:
    """True if the file names suffice for a search, which is so for a Maildir without keys for single folders.

    Such a key is filed under its folder's GUID, which no file name shows.
    """
    may_have_folder_keys = layout.secrets and ATTRIBUTES in layout.user.settings
    return layout.drivers == {MAILDIR} and not may_have_folder_keys

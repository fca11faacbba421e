"""Searches the backups of a Maildir for lost mail by file names, which show each mail's GUID and its folder.

The lists of files thus show the last backup that has each lost mail, and only those mails are fetched. A name
stands for a live mail only if the newest backup, which is compared by content, has the same bytes under it.
"""

from collections.abc import Collection, Hashable, Iterator, Sequence
from functools import partial

from hamail.disaster_recovery.restore.one_user.backup_files import File, Listing
from hamail.disaster_recovery.restore.one_user.mailbox_history import MailboxHistory
from hamail.disaster_recovery.restore.one_user.saved_mail import Layout, Offer
from hamail.services.dovecot.mailboxes.maildir_files import KEYWORDS
from hamail.services.dovecot.mailboxes.user_files import ACL
from hamail.services.dovecot.mailboxes.users import ATTRIBUTES

# The files beside the mails that rarely change. The indexes and the list of UIDs differ in every backup.
_SETTINGS_FILES = (KEYWORDS, ACL, "subscriptions")


def search_by_names(history: MailboxHistory, listings: Sequence[Listing]) -> Iterator[Offer]:
    """Yield each backup that is the last to have some lost mail. `listings` come newest first."""
    needed = dict(_needed_files(history, listings))
    history.begin_to_fetch({file for files in needed.values() for file in files}, listings)
    for position, files in needed.items():
        history.show_progress(position, len(listings))
        saved = history.open_part(listings[position], files)
        saved.mailbox.has_real_uids = False
        yield Offer(saved, saved.guids, partial(history.open_with_empty_mails, listings[position]))


def _needed_files(history: MailboxHistory, listings: Sequence[Listing]) -> Iterator[tuple[int, set[File]]]:
    """Yield the position of each backup that must be opened, with the files that are needed of it."""
    all_files = frozenset().union(*(listing.files for listing in listings))
    folder_names = _chosen_folders(history, listings[0], all_files)
    guids = {file: file.guid for file in all_files if file.is_maildir_mail}
    # A mail has the same key in all backups that have it in the same folder, with whatever flags.
    keys = {file: (_folder_of(file), file.identity) for file in guids if _folder_of(file) in folder_names}
    in_newer_backups: set[Hashable] = set()
    in_newest = {file.identity for file in listings[0].files}
    for position, listing in enumerate(listings):
        mails = listing.files & guids.keys()
        last_seen_here = {file for file in mails & keys.keys() if keys[file] not in in_newer_backups}
        in_newer_backups.update(keys[file] for file in last_seen_here)
        for file in last_seen_here:
            history.former_folders.setdefault(guids[file], folder_names[_folder_of(file)])
        lacking_guids = history.lacking_guids({guids[file] for file in last_seen_here}, (guids[file] for file in mails))
        lacking_guids |= {guids[file] for file in last_seen_here if file.identity not in in_newest}
        if lacking_guids or history.layout.taken_out(listing.backup):
            lost_mails = {file for file in mails if guids[file] in lacking_guids}
            yield position, lost_mails | _supporting_files(history.layout, listing.files - mails)


def _chosen_folders(history: MailboxHistory, newest: Listing, all_files: Collection[File]) -> dict[str, str]:
    """Return the name of each chosen folder by its path. One that Dovecot cannot name has "", and counts as chosen."""
    paths = sorted({_folder_of(file) for file in all_files if file.is_maildir_mail})
    names = _ask_for_names(history, newest, all_files, paths)
    history.folder_names.update(names.values())
    return {path: names.get(path, "") for path in paths if path not in names or history.is_chosen(names[path])}


def _ask_for_names(
    history: MailboxHistory, newest: Listing, all_files: Collection[File], paths: Sequence[str]
) -> dict[str, str]:
    """Have Dovecot name the folders at these paths. Each gets one empty mail, whose GUID is the number of its path."""
    markers = [File(f"{path}/cur/{number}:2,", "file") for number, path in enumerate(paths)]
    directories = {file.path: file for file in all_files if file.type == "dir"}
    key_files = _key_files(history.layout, newest.files)
    history.begin_to_fetch(key_files, [newest])
    saved = history.open_part(newest, [*directories.values(), *key_files], empty=markers)
    saved.resources.close()
    return {paths[int(guid)]: mail.folder_name for mail, guid in saved.guids.items() if guid.isdigit()}


def _supporting_files(layout: Layout, files: Collection[File]) -> set[File]:
    """Return what Dovecot needs beside the mails of a Maildir."""
    key_paths = _key_paths(layout)
    return {file for file in files if file.type == "dir" or file.path in key_paths or file.name in _SETTINGS_FILES}


def _key_files(layout: Layout, files: Collection[File]) -> list[File]:
    key_paths = _key_paths(layout)
    return [file for file in files if file.type == "file" and file.path in key_paths]


def _key_paths(layout: Layout) -> set[str]:
    """Return the paths in a backup of the files that decrypt the mail."""
    user = layout.user
    return {str(layout.manifest.in_backup(path)) for path in (*user.keys, user.settings.get(ATTRIBUTES, "/"))}


def _folder_of(mail: File) -> str:
    """Return the path of a mail's folder, which is above `cur` or `new`."""
    return mail.folder.rpartition("/")[0]

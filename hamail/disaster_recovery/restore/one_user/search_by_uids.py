"""Searches the backups of a mailbox whose file names do not show its mails, as with dbox and mbox.

It opens the newest and the oldest backup, and compares their UIDs. Each new mail takes the next UID of its folder. So
if the newer backup has all that the older one has, and every UID that was given out in between, no mail was deleted in
that time, and the backups between them are skipped. Otherwise a few of those are opened, and the same test is applied
to each shorter range.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

from hamail.disaster_recovery.restore.one_user.backup_files import CALLS_AT_ONCE, Listing
from hamail.disaster_recovery.restore.one_user.mailbox_history import MailboxHistory, without_search_index
from hamail.disaster_recovery.restore.one_user.saved_mail import Offer, SavedMail
from hamail.services.dovecot.mailboxes.folders import Folder
from hamail.services.dovecot.mailboxes.mails import Mail


class _OpenBackup(NamedTuple):
    """The chosen folders of one backup, and their mails."""

    position: int  # Its place among the listings, where 0 is the newest.
    saved: SavedMail
    folders: dict[str, Folder]
    mails: set[Mail]

    @property
    def is_damaged(self) -> bool:
        return bool(self.saved.lost_files or self.saved.listing_error)


def search_by_uids(history: MailboxHistory, listings: Sequence[Listing]) -> Iterator[Offer]:
    """Yield each backup that is the last to have some lost mail, or is damaged. `listings` come newest first."""
    pending = sorted({0, len(listings) - 1}, reverse=True)  # A stack of positions, with the newest backup on top.
    _begin_to_fetch(history, listings, pending)
    opened: dict[int, _OpenBackup] = {}
    newer: _OpenBackup | None = None  # The search is finished from the newest backup down to this one.
    while pending:
        position = pending[-1]
        if position not in opened:
            opened[position] = _open(history, listings, position)
        older = opened[position]
        lost_mails = _lost_since(history, older, newer)
        if newer is not None:
            positions_between = _changed_between(listings, newer.position, position)
            # A backup in between may be the last to have some mail. Search a few of them first, and come back to
            # `older` afterwards.
            if positions_between and (lost_mails or _may_hide_mail(history, listings, newer, older)):
                samples = _evenly_spread(positions_between)
                pending += reversed(samples)
                _begin_to_fetch(history, listings, samples)
                continue
        history.show_progress(position, len(listings))
        newer = opened.pop(pending.pop())
        if lost_mails or older.is_damaged:
            offer = history.with_attachments(listings[position], Offer(older.saved, lost_mails))
            yield offer
            # A mail that could not be read counts as absent, so that it is looked for in the older backups.
            older.mails.difference_update(set(lost_mails) - offer.saved.mailbox.contents.keys())
        else:
            older.saved.resources.close()


def _begin_to_fetch(history: MailboxHistory, listings: Sequence[Listing], positions: Iterable[int]) -> None:
    for position in sorted(positions):
        history.begin_to_fetch(without_search_index(listings[position].files), [listings[position]])


def _open(history: MailboxHistory, listings: Sequence[Listing], position: int) -> _OpenBackup:
    saved = history.open_part(listings[position], without_search_index(listings[position].files))
    folders = saved.mailbox.folders()
    history.folder_names.update(folders)
    names = {*folders, *(mail.folder_name for mail in saved.guids)}
    chosen = set(filter(history.is_chosen, names))
    mails = {mail for mail in saved.guids if mail.folder_name in chosen}
    return _OpenBackup(position, saved, {name: folders[name] for name in chosen & folders.keys()}, mails)


def _lost_since(history: MailboxHistory, older: _OpenBackup, newer: _OpenBackup | None) -> list[Mail]:
    """Return the mails of the older backup that both the newer one and the live mailbox lack."""
    guids = older.saved.guids
    if "mbox" in history.layout.drivers:  # Its UIDs and GUIDs prove nothing.
        return list(guids)
    last_seen_here = older.mails - newer.mails if newer else older.mails
    for mail in last_seen_here:
        history.former_folders.setdefault(guids[mail], mail.folder_name)
    lacking = history.lacking_guids({guids[mail] for mail in last_seen_here}, guids.values())
    return [mail for mail, guid in guids.items() if guid in lacking]


def _may_hide_mail(
    history: MailboxHistory, listings: Sequence[Listing], newer: _OpenBackup, older: _OpenBackup
) -> bool:
    """True if a mail may have come and gone between two backups."""
    if newer.is_damaged or older.is_damaged or "mbox" in history.layout.drivers:
        return True
    if newer.folders.keys() != older.folders.keys():  # A new folder may have had a predecessor of its name.
        return True
    if not all(_has_every_new_uid(newer, name, earlier) for name, earlier in older.folders.items()):
        return True
    at_both_ends = _directories_in(listings[newer.position]) | _directories_in(listings[older.position])
    return any(_directories_in(listing) - at_both_ends for listing in listings[newer.position + 1 : older.position])


def _has_every_new_uid(newer: _OpenBackup, name: str, earlier: Folder) -> bool:
    """True if a folder is still the `earlier` one, and has every mail that has arrived since then."""
    folder = newer.folders[name]
    if folder.guid != earlier.guid or folder.next_uid < earlier.next_uid:  # UIDs go back after a full restore.
        return False
    return all(Mail(name, folder.guid, uid) in newer.mails for uid in range(earlier.next_uid, folder.next_uid))


def _directories_in(listing: Listing) -> set[str]:
    return {file.path for file in listing.files if file.type == "dir"}


def _changed_between(listings: Sequence[Listing], first: int, last: int) -> list[int]:
    """Return the positions between two others whose files differ from those of the next newer backup."""
    neighbours = enumerate(pairwise(listings[first:last]), start=first + 1)
    return [position for position, (newer, older) in neighbours if newer.files != older.files]


def _evenly_spread(positions: Sequence[int]) -> list[int]:
    """Choose as many positions as can be fetched at once, at even distances."""
    shares = range(1, CALLS_AT_ONCE + 1)
    return sorted({positions[len(positions) * share // (CALLS_AT_ONCE + 1)] for share in shares})

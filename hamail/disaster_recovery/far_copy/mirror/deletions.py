"""Finds out which of the far mails that the main site lacks were deleted there by clients.

The far copy may follow a client's deletion, but must keep mail that was lost in any other way. Dovecot's logs show the
difference. "Ours" is the main site's side, and "theirs" is the far server's.
"""

from collections import Counter
from typing import NamedTuple

from hamail.disaster_recovery.far_copy.mirror.comparison import Differences, Folders, Listing, can_follow
from hamail.services.dovecot.mailboxes.expunges import UNKNOWN_UID, Deletions, read_deletions
from hamail.services.dovecot.mailboxes.mail_reader import Mailbox
from hamail.services.dovecot.mailboxes.mails import ListedMail


class DeletedMail(NamedTuple):
    """The far mails that clients have deleted on the main site.

    Any other mail is lost, or Dovecot's logs no longer show what has happened to it.
    """

    deleted: set[ListedMail]
    doubtful: set[ListedMail]  # A client has deleted or moved these, and mail that may have been moved is lost.


def account_for(
    mailbox: Mailbox, gone: set[ListedMail], ours: Folders, theirs: Folders, arrived: Counter[str]
) -> DeletedMail:
    """Return which of the mails that are `gone` were deleted by clients.

    `arrived` counts the mails in each of our folders that are newer than the far folder.
    """
    deletions = read_deletions(mailbox)
    expunged = {mail for mail in gone if deletions.covers(mail.folder_guid, mail.uid, mail.guid)}
    if expunged and _may_have_lost_moved_mail(deletions, ours, theirs, arrived):
        return DeletedMail(deleted=set(), doubtful=expunged)
    return DeletedMail(deleted=expunged, doubtful=set())


def account_for_surplus(mailbox: Mailbox, ours: Listing, theirs: Listing, differences: Differences) -> DeletedMail:
    """Return which of the mails that only the far server has were deleted by clients."""
    return account_for_gone(mailbox, ours, theirs, differences.surplus)


def account_for_gone(mailbox: Mailbox, ours: Listing, theirs: Listing, gone: set[ListedMail]) -> DeletedMail:
    """Like `account_for`, but from the listings of both sides."""
    next_uids = Counter({guid: folder.next_uid for guid, folder in theirs.folders.items()})
    arrived = Counter(mail.folder_guid for mail in ours.mails if mail.uid >= next_uids[mail.folder_guid])
    return account_for(mailbox, gone, ours.folders, theirs.folders, arrived)


def _may_have_lost_moved_mail(deletions: Deletions, ours: Folders, theirs: Folders, arrived: Counter[str]) -> bool:
    """True if a mail that looks deleted may have been moved, and then lost.

    A move looks like a deletion in the old folder, so only the new folder can show that the mail was then lost.
    """
    # A far folder that is gone or replaced here, although no client has deleted it, is a lost folder.
    replaced = {guid for guid, folder in theirs.items() if not can_follow(folder, ours.get(guid))}
    if replaced and not replaced <= deletions.folders:
        return True
    # Each new mail takes one UID. If a folder has used more UIDs than it has new mails, some of those have gone again.
    first_new_uids = {guid: theirs[guid].next_uid if guid in theirs else 1 for guid in ours}
    with_gaps = {guid for guid, first in first_new_uids.items() if first + arrived[guid] != ours[guid].next_uid}
    if not with_gaps:
        return False
    # Of the mails that arrived and then vanished without a deletion, only those newer than the far folder count.
    lost = [(guid, uid) for guid, uid in deletions.lost_arrivals() if guid in with_gaps]
    return any(uid == UNKNOWN_UID or uid >= first_new_uids[guid] for guid, uid in lost)

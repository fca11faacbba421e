"""Fetches far mail that the main site lacks. The functions raise HamailError or OSError, and NoRoom beforehand.

The mail first goes into a temporary mailbox. From there it is either added to the user's mailbox ("brought home"), or
set aside, which means that it is kept on the storage for a while, outside the mailbox.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple

from hamail.admin.mail_store import room
from hamail.admin.mail_store.store import Store
from hamail.disaster_recovery.far_copy import protocol
from hamail.disaster_recovery.far_copy.mirror import kept_folders
from hamail.disaster_recovery.far_copy.mirror.comparison import Folders
from hamail.disaster_recovery.far_copy.mirror.messages import WANTED, Corrections, FlagChange
from hamail.disaster_recovery.far_copy.mirror.sides import Sides
from hamail.disaster_recovery.mailbox.mail_import import BATCH_BYTES
from hamail.disaster_recovery.mailbox.missing_mail import MissingMail
from hamail.disaster_recovery.set_aside.keeping import keep_mails, temporary_mailbox
from hamail.services.dovecot.mailboxes.folders import Folder
from hamail.services.dovecot.mailboxes.mail_reader import Mailbox
from hamail.services.dovecot.mailboxes.mails import ListedMail, Mail, queries_for
from hamail.system.errors import HamailError, SetupError

REASON = "only the far copy still had it"  # The reason that the set-aside mail records.


class Fetched(NamedTuple):
    box: Mailbox  # Each mail is in the folder from which it was lost.
    unreadable: set[ListedMail]  # These are damaged on the far server.


class Rescue(NamedTuple):
    mails: int  # How many were added to the mailbox, or set aside.
    left: set[ListedMail]  # Only the far server has these still.
    at_home: frozenset[ListedMail] = frozenset()  # Where the mailbox has the others, if they were added to it.


def _by_folder(mails: Collection[ListedMail]) -> dict[str, list[ListedMail]]:
    by_folder = defaultdict(list)
    for mail in sorted(mails):
        by_folder[mail.folder_guid].append(mail)
    return by_folder


def _size_limit(sides: Sides, folder: Folder, mails: Collection[ListedMail]) -> int:
    """Return an upper bound for the size of these far mails."""
    return sides.sync.their_size_limit(folder.name, folder.guid, [mail.uid for mail in mails])


@contextmanager
def _marked(sides: Sides, mails: Collection[ListedMail], far_folders: Folders) -> Iterator[set[ListedMail]]:
    """Give these far mails the keyword by which they are fetched, and provide those that the far server cannot read.

    The keyword is removed at the end, because users would see it after a takeover.
    """
    unreadable: set[ListedMail] = set()
    removals = []
    try:
        for guid, chosen in _by_folder(mails).items():
            answer = sides.repair(protocol.MARK_WANTED, sides.name, far_folders[guid], [mail.uid for mail in chosen])
            uids = set(answer)
            unreadable.update(mail for mail in chosen if mail.uid in uids)
            marked = [mail.uid for mail in chosen if mail.uid not in uids]
            removals.append(FlagChange(guid, marked, old=WANTED, new=""))
        yield unreadable
    finally:
        _change_far_flags(sides, removals, far_folders)


def _change_far_flags(sides: Sides, changes: list[FlagChange], far_folders: Folders) -> None:
    """A failure is ignored, because it must not keep the fetched mail from its user."""
    if not changes:
        return
    names = {change.folder: far_folders[change.folder].name for change in changes}
    with suppress(HamailError):
        sides.repair(protocol.CORRECT, sides.name, Corrections(folders=names, surplus={}, flags=changes, new_names={}))


def unreadable_there(sides: Sides, mails: Collection[ListedMail], far_folders: Folders) -> set[ListedMail]:
    with _marked(sides, mails, far_folders) as unreadable:
        return unreadable


@contextmanager
def fetched(store: Store, sides: Sides, mails: Collection[ListedMail], far_folders: Folders) -> Iterator[Fetched]:
    """Provide these far mails in a temporary mailbox."""
    by_folder = _by_folder(mails)
    size = sum(_size_limit(sides, far_folders[guid], chosen) for guid, chosen in by_folder.items())
    size += min(size, BATCH_BYTES)  # Mails pass through a second mailbox on their way out.
    with (
        room.turn_for(store.mounts[0], size),
        temporary_mailbox(store, sides.name, sides.user, size, lambda _: None) as box,
    ):
        with _marked(sides, mails, far_folders) as unreadable, sides.including_kept():
            for guid in by_folder:
                sides.sync.fetch_folder("copy", box, guid, "-O", WANTED)
        _return_to_old_folders(box, _keep_only(box, set(mails) - unreadable))
        yield Fetched(box, unreadable)


def bring_home(
    store: Store,
    sides: Sides,
    mails: Collection[ListedMail],
    far_folders: Folders,
    on_both_sides: Collection[Mail] = (),
) -> Rescue:
    """Add far mails to the mailbox. Those `on_both_sides` need not be read in the search for what it has already."""
    with fetched(store, sides, mails, far_folders) as (box, unreadable):
        missing = MissingMail(sides.our_mailbox(), ignored=set(on_both_sides) - box.guids().keys())
        comparison = missing.compare(box)
        if comparison.listing_error:
            raise SetupError(f"the mail from the far server cannot be listed: {comparison.listing_error}")
        missing.check_room()
        added = missing.add()
        absent = {comparison.guids[mail] for mail in comparison.absent}
        arrived = at_home(missing, {mail.guid for mail in mails})
    return Rescue(added, unreadable | _with_guids(mails, absent), frozenset(arrived))


def at_home(added: MissingMail, guids: Collection[str]) -> set[ListedMail]:
    """Return where the comparison after an import has seen these mails in the mailbox, without their flags.

    A later listing would not do, because it lacks a mail that has been lost again meanwhile.
    """
    added.live_copies()  # This reads the mailbox if there was nothing to compare.
    seen = [
        ListedMail(mail.folder_guid, guid.decode(errors="replace"), mail.uid, flags="")
        for mail, guid in added.live_guids.items()
    ]
    return {mail for mail in seen if mail.guid in guids}


def set_aside(
    store: Store, sides: Sides, mails: Collection[ListedMail], far_folders: Folders, lost_because: str = ""
) -> Rescue:
    """Fetch far mails, and keep them as set-aside mail instead of adding them to the mailbox."""
    with fetched(store, sides, mails, far_folders) as (box, unreadable):
        guids = box.guids()
        not_copied = keep_mails(store, box, guids.keys(), REASON, lost_because=lost_because)
    return Rescue(len(guids) - len(not_copied), unreadable | _with_guids(mails, {guids[mail] for mail in not_copied}))


def _with_guids(mails: Collection[ListedMail], guids: Collection[bytes]) -> set[ListedMail]:
    decoded_guids = {guid.decode(errors="replace") for guid in guids}
    return {mail for mail in mails if mail.guid in decoded_guids}


def _keep_only(box: Mailbox, mails: Collection[ListedMail]) -> set[Mail]:
    """Check that these mails have arrived, remove all others, and return what is left."""
    awaited = Counter((mail.folder_guid, mail.guid) for mail in mails)
    kept = set()
    arrived = box.guids()
    for mail, guid in arrived.items():
        key = (mail.folder_guid, guid.decode(errors="replace"))
        if awaited[key]:
            awaited[key] -= 1
            kept.add(mail)
    if awaited.total():
        raise SetupError(f"{awaited.total()} of the mails that only the far server has cannot be fetched")
    for query in queries_for(arrived.keys() - kept):
        box.change("expunge", *query)
    box.change("flags remove", WANTED, "keyword", WANTED)
    return kept


def _return_to_old_folders(box: Mailbox, mails: Collection[Mail]) -> None:
    for folder in sorted({mail.folder_name for mail in mails}):
        origin = kept_folders.origin_of(box.user, folder)
        if not origin:
            continue
        if origin not in box.folders():
            box.change("mailbox create", origin)
        for query in queries_for(mail for mail in mails if mail.folder_name == folder):
            box.change("move", origin, *query)
        box.change("mailbox delete", folder)

"""Protects one user's far mail that the main site has lost, during a full comparison.

The far server moves such mail into folders of its own, so that the ordinary folders can go on following the main site.
It stays there until it is back in the mailbox, or until its loss is accepted. The methods raise HamailError or OSError.

"Ours" is the main site's side, and "theirs" is the far server's. The note is the record of the loss on the storage,
from which an alert is raised.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from hamail.admin.mail_store.store import Store
from hamail.admin.ssh.session import Refusal
from hamail.disaster_recovery.far_copy import protocol
from hamail.disaster_recovery.far_copy.mirror import kept_folders
from hamail.disaster_recovery.far_copy.mirror.acceptances import Accepted
from hamail.disaster_recovery.far_copy.mirror.comparison import Listing, is_marked_damaged
from hamail.disaster_recovery.far_copy.mirror.corrections import removal_of
from hamail.disaster_recovery.far_copy.mirror.deletions import account_for_gone
from hamail.disaster_recovery.far_copy.mirror.sides import Sides
from hamail.services.dovecot.mailboxes.expunges import read_deletions
from hamail.services.dovecot.mailboxes.mails import ListedMail
from hamail.services.mail import losses, missed_mails
from hamail.services.mail.losses import FAR_COPY, NOWHERE, Loss
from hamail.services.mail.missed_mails import MissedMail, MissedMails

# The causes that the record of a loss can have.
VANISHED = "it has vanished, and no client is known to have deleted it"
MAILBOX_GONE = "the whole mailbox has vanished"
COPY_GONE = "it has vanished here, and later on the far server too"


def note_of(store: Store, name: str) -> Loss | None:
    """Return the record of a user's lost mail that the far server keeps, or None."""
    return next((loss for loss in losses.kept_in(store.mounts[0], FAR_COPY) if loss.user == name), None)


def is_mailbox_lost(store: Store, name: str) -> bool:
    note = note_of(store, name)
    return note is not None and note.cause == MAILBOX_GONE


def of_whole_mailbox(name: str, mails: int, since: float) -> Loss:
    """Return the record of a vanished mailbox.

    Its remedy is a plain restore, which also brings back the scripts and settings that a backup has.
    """
    loss = Loss(user=name, kept_in=FAR_COPY, mails=mails, cause=MAILBOX_GONE, since=since)
    return replace(loss, command=loss.remedy.replace(f" --backup {FAR_COPY}", ""))


def _without_copy(note: Loss) -> Loss:
    return replace(note, kept_in=NOWHERE, cause=COPY_GONE, command="", far_folders=())


class Terms(NamedTuple):
    """What is accepted for one user, and when that user's mail was last known to be complete."""

    accepted: Accepted = Accepted()
    copied_at: float = 0  # A Unix time at which the main site still had all mail that is missed for the first time.


class LastCopies:
    """Tracks the far server's folders of lost mail for one user, and keeps the record of that loss up to date."""

    def __init__(self, store: Store, sides: Sides, terms: Terms, require_current: Callable[[], None]) -> None:
        self._store = store
        self._sides = sides
        self._terms = terms
        self._require_current = require_current
        self._note = note_of(store, sides.name)
        # The GUIDs of the lost mails of which the main site still has another instance.
        self._doubles = set(self._note.doubles if self._note else ())
        # The single mails that the note is about.
        self._missed_mails = missed_mails.read(store.mounts[0], FAR_COPY, sides.name) if self._note else Counter()
        self.kept = Listing({}, set())  # The folders of lost mail.
        self.given_up: set[ListedMail] = set()  # The far mails that need not be kept.
        self.is_whole_mailbox = False
        self._restored = terms.accepted.restored  # Where lost mail has been put back on the main site.
        self._readable: set[ListedMail] = set()  # The instances of that mail that have been read there.
        self.lost_again: set[str] = set()  # The GUIDs of that mail, as far as it has vanished or is damaged again.

    @property
    def is_unmerged(self) -> bool:
        """True if the loss is mail that a merge has left in the ordinary far folders.

        The main site has never had that mail. So it must stay, even if a client has deleted its folder here.
        """
        note = self._note
        if note is None:
            return False
        is_from_merge = note.cause not in (VANISHED, MAILBOX_GONE)
        return is_from_merge and not note.far_folders

    def search_far_files(self, ours: Listing, theirs: Listing) -> bool:
        """Have the far indexes rebuilt if noted mail seems to be gone. Return True if both sides must be listed again.

        With mdbox, a folder that has lost its index only seems to be empty. `theirs` has all folders.
        """
        sides = self._sides
        if not (sides.has_mdbox and theirs.folders and self.on_neither_side(ours, theirs)):
            return False
        self._require_current()
        with suppress(Refusal):  # The next listing shows what has been achieved.
            sides.repair(protocol.REBUILD_INDEXES, sides.name)
        return True

    def notice_missing_copy(self, ours: Listing, theirs: Listing) -> None:
        """Record the lost mail that the far server no longer has as a loss without a copy. `theirs` has all folders."""
        note = self._note
        if note is None or self._may_be_hidden():
            return
        # If the note lists single mails, each is looked for. Otherwise only the loss of the whole copy is noticed.
        if self._missed_mails:
            self.note_without_copy(self.on_neither_side(ours, theirs))
            return
        if note.far_folders:
            names = {folder.name for listing in (ours, theirs) for folder in listing.folders.values()}
            is_missing = names.isdisjoint(note.far_folders)
        else:
            is_missing = not theirs.mails
        if is_missing:
            self._require_current()
            losses.note_without_copy(self._store.mounts[0], _without_copy(note), Counter())

    def on_neither_side(self, ours: Listing, theirs: Listing) -> MissedMails:
        """Return those of the noted mails that are neither back nor on the far server. `theirs` has all folders."""
        if not self._missed_mails or self._may_be_hidden():
            return Counter()
        # A noted mail names its folder only if another folder has kept a copy. It then counts only in its own.
        doubles = {mail.guid for mail in self._missed_mails if mail.folder}

        def as_missed(mail: ListedMail, listing: Listing) -> MissedMail:
            name = listing.folders[mail.folder_guid].name
            origin = kept_folders.origin_of(self._sides.user, name) or name
            return MissedMail(mail.guid, origin if mail.guid in doubles else "")

        here = Counter(as_missed(mail, ours) for mail in ours.mails if not is_marked_damaged(mail))
        there = Counter(as_missed(mail, theirs) for mail in theirs.mails)
        return self._missed_mails - (here | there)

    def note_without_copy(self, mails: MissedMails) -> None:
        if self._note and mails:
            self._require_current()
            loss = replace(_without_copy(self._note), mails=mails.total())
            losses.note_without_copy(self._store.mounts[0], loss, mails)

    def _may_be_hidden(self) -> bool:
        """True if some of the noted mail may be in a folder that cannot be opened."""
        closed = set(self._sides.own_closed_folders())
        if self._note and self._note.far_folders:
            return not closed.isdisjoint(self._note.far_folders)
        return bool(closed)

    def separate(self, ours: Listing, theirs: Listing) -> Listing:
        """Return the far side without the folders of lost mail, and add those to `kept`.

        Such a folder counts as an ordinary one if a merge has brought it to the main site, even if a client has
        deleted it there since.
        """
        user = self._sides.user
        folders = {guid: folder for guid, folder in theirs.folders.items() if kept_folders.origin_of(user, folder.name)}
        folders = {guid: folder for guid, folder in folders.items() if guid not in ours.folders}
        if folders:
            deleted = set() if self.is_unmerged else read_deletions(self._sides.our_mailbox()).folders
            folders = {guid: folder for guid, folder in folders.items() if guid not in deleted}
        mails = {mail for mail in theirs.mails if mail.folder_guid in folders}
        self.kept = Listing(self.kept.folders | folders, self.kept.mails | mails)
        self._sides.leave_out_kept({folder.name for folder in folders.values()})
        self.given_up.update(mail for mail in mails if self._is_accepted(mail))
        others = {guid: folder for guid, folder in theirs.folders.items() if guid not in folders}
        ordinary = Listing(others, theirs.mails - mails)
        self._notice_second_losses(ours, ordinary, intact=self._read_restored(ours))
        return ordinary

    def replace_listing(self, ours: Listing, theirs: Listing) -> None:
        """Take the folders of lost mail from a newer listing, after a repair. `theirs` has all folders.

        The earlier listing says nothing about what is left, because the flags or UIDs of a mail may have changed.
        """
        self.kept = Listing({}, set())
        self.separate(ours, theirs)

    def _read_restored(self, ours: Listing) -> set[ListedMail]:
        """Return the instances of restored mail that the main site can read, in whichever folder they are now."""
        guids = {mail.guid for mail in self._restored}
        instances = {mail for mail in ours.mails if mail.guid in guids}
        unread = instances - self._readable
        if unread:
            self._readable |= unread - self._sides.unreadable_here(unread, ours.folders)
        return instances & self._readable

    def _notice_second_losses(self, ours: Listing, theirs: Listing, intact: Collection[ListedMail]) -> None:
        """Go on keeping the restored mail that has no `intact` instance, unless a client has deleted it."""
        if not self._restored:
            return
        here = {mail.guid for mail in ours.mails}
        gone = {mail for mail in self._restored if mail.guid not in here}
        deleted = account_for_gone(self._sides.our_mailbox(), ours, theirs, gone).deleted
        self.lost_again |= {mail.guid for mail in self._restored - deleted} - {mail.guid for mail in intact}
        self._terms = self._terms._replace(accepted=self._terms.accepted.without(self.lost_again))
        self.given_up -= {
            mail for mail in self.kept.mails if mail.guid in self.lost_again and not self._is_accepted(mail)
        }

    def give_up_fetched(self, mails: set[ListedMail], at_home: Collection[ListedMail]) -> None:
        """Give up the kept ones of these far mails, which have just been added to the mailbox as `at_home`."""
        fetched = mails & self.kept.mails
        guids = {mail.guid for mail in fetched}
        self.given_up |= fetched
        self.lost_again -= guids
        self._restored = {mail for mail in self._restored if mail.guid not in guids}
        self._restored |= {mail for mail in at_home if mail.guid in guids}

    def _origin(self, mail: ListedMail) -> str:
        return kept_folders.origin_of(self._sides.user, self.kept.folders[mail.folder_guid].name)

    def _is_accepted(self, mail: ListedMail) -> bool:
        name = self.kept.folders[mail.folder_guid].name
        return self._terms.accepted.covers_kept(mail, name, self._origin(mail))

    @property
    def mails(self) -> set[ListedMail]:
        """The mails in the folders of lost mail that must stay."""
        return self.kept.mails - self.given_up

    def give_up_accepted(self, lost: set[ListedMail], theirs: Listing) -> set[ListedMail]:
        """Give up the lost mails whose loss is accepted.

        Return the other lost mails. What was accepted before a merge was not meant for the mail that it has left.
        """
        if self.is_unmerged:
            return lost
        accepted = self._terms.accepted
        for mail in lost:
            if accepted.covers_absent(mail, theirs.folders[mail.folder_guid].name):
                self.given_up.add(mail)
        return lost - self.given_up

    def not_kept(self, mails: Collection[ListedMail], theirs: Listing) -> set[ListedMail]:
        """Return the far mails of which the folders of lost mail have no copy."""
        safe = {(self._origin(mail), mail.guid) for mail in self.mails if mail.guid}
        return {mail for mail in mails if (theirs.folders[mail.folder_guid].name, mail.guid) not in safe}

    def keep(self, mails: Collection[ListedMail], ours: Listing, theirs: Listing) -> None:
        """Have the far server copy these mails into folders of lost mail. Raises Refusal if it cannot."""
        sides = self._sides
        self._doubles |= {mail.guid for mail in mails} & {mail.guid for mail in ours.mails}
        self.report(mails, theirs)  # This notes the doubles before an interruption can make them unknown.
        uids = defaultdict(list)
        for mail in sorted(mails):
            uids[mail.folder_guid].append(mail.uid)
        for guid, chosen in uids.items():
            self._require_current()
            folder = theirs.folders[guid]
            sides.repair(protocol.KEEP_LOST, sides.name, folder, chosen, kept_folders.new_name(sides.user, folder.name))
        self.separate(ours, sides.their_listing())
        self.report()

    def release(self, ours: Listing, theirs: Listing) -> None:
        """Remove what need not be kept any more. Both sides must have been synced since `separate`."""
        if self.kept.folders:
            self._notice_second_losses(ours, theirs, intact=theirs.mails)  # The sync skips a mail that is damaged.
            here = {(mail.folder_guid, mail.guid) for mail in ours.mails}
            common = [mail for mail in theirs.mails if mail.guid and (mail.folder_guid, mail.guid) in here]
            back = {(theirs.folders[mail.folder_guid].name, mail.guid) for mail in common}
            self.given_up.update(mail for mail in self.kept.mails if (self._origin(mail), mail.guid) in back)
            origins = {(self._origin(mail), mail.guid) for mail in self.kept.mails}
            elsewhere = [mail for mail in common if (theirs.folders[mail.folder_guid].name, mail.guid) not in origins]
            self._give_up_moved(elsewhere)
        self.report()  # After an interruption, the note must not list mail that was removed on purpose.
        self.remove_given_up()

    def _give_up_moved(self, elsewhere: Collection[ListedMail]) -> None:
        """Give up the lost mails that are back in another folder.

        Each mail in another folder stands for one lost mail, unless it may have been there before the loss.
        """
        unused = Counter(mail.guid for mail in elsewhere if mail.guid not in self._doubles)
        for mail in sorted(self.mails):
            if unused[mail.guid]:
                unused[mail.guid] -= 1
                self.given_up.add(mail)

    def remove_given_up(self) -> None:
        sides = self._sides
        staying = self.mails
        folders = {guid: self.kept.folders[guid] for guid in {mail.folder_guid for mail in staying}}
        emptied = sorted(folder.name for guid, folder in self.kept.folders.items() if guid not in folders)
        leaving = {mail for mail in self.kept.mails - staying if mail.folder_guid in folders}
        if emptied:
            self._require_current()
            sides.repair(protocol.CLEAR_FOLDERS, sides.name, emptied, None)
        if leaving:
            self._require_current()
            sides.repair(protocol.CORRECT, sides.name, removal_of(leaving, self.kept))
        self.kept = Listing(folders, staying)

    def report(self, in_place: Collection[ListedMail] = (), theirs: Listing | None = None) -> None:
        """Note or end the loss. The mails `in_place` are lost too, but are still in the ordinary far folders."""
        mount = self._store.mounts[0]
        name = self._sides.name
        origins = set(map(self._origin, self.mails))
        origins.update(theirs.folders[mail.folder_guid].name for mail in in_place if theirs)
        if not origins:
            closed = self._sides.own_closed_folders()
            may_hide_mail = any(
                self.is_unmerged or kept_folders.origin_of(self._sides.user, folder) for folder in closed
            )
            if self._note is not None and not may_hide_mail:
                self._require_current()
                losses.end(mount, FAR_COPY, name)
                self._note = None
                self._missed_mails = Counter()
            return
        loss = self._note or Loss(user=name, kept_in=FAR_COPY, cause=VANISHED, since=self._terms.copied_at)
        if self._note is None and self.is_whole_mailbox:
            loss = of_whole_mailbox(name, 0, self._terms.copied_at)
        far_folders = {self.kept.folders[mail.folder_guid].name for mail in self.mails}
        count = len(self.mails) + len(in_place)
        missed = self._missed(in_place, theirs)
        # What was noted for a folder that cannot be opened now must not be forgotten.
        hidden = set(loss.far_folders).intersection(self._sides.own_closed_folders())
        if hidden:
            far_folders |= hidden
            origins.update(loss.folders)
            missed |= self._missed_mails
            count = max(count, loss.mails, missed.total())
        loss = replace(loss, mails=count, folders=tuple(sorted(origins)), far_folders=tuple(sorted(far_folders)))
        doubles = self._doubles.intersection(mail.guid for mail in (*self.mails, *in_place))
        loss = replace(loss, doubles=tuple(sorted(doubles)))
        self._require_current()
        with suppress(OSError):  # A full disk must not stop the copy. The next comparison tries again.
            losses.note(mount, loss, missed)
            losses.note_found(mount, FAR_COPY, name)
        self._note = loss
        self._missed_mails = missed

    def _missed(self, in_place: Collection[ListedMail], theirs: Listing | None) -> MissedMails:
        """Return what would have to come back if the far server lost these mails too."""
        places = [(mail.guid, self._origin(mail)) for mail in self.mails]
        places += [(mail.guid, theirs.folders[mail.folder_guid].name) for mail in in_place if theirs]
        return Counter(MissedMail(guid, folder if guid in self._doubles else "") for guid, folder in places)

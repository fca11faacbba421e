"""Merges one user's mail, and compares both sides afterwards.

`doveadm sync` cannot tell a lost mail from a deleted one, and would delete both on the other side. So the merge first
carries out the deletions of clients itself, and gives new UIDs to the mail that one side has lost. dsync then only adds
mail, and merges flags, folders and Sieve scripts. Each attempt starts from what the mailboxes hold now:

1. `user_comparison` lists both sides, and `differences` decides what happens to each mail that only one side has.
2. `both_states` saves both sides in the history, and `removals` follows the removed scripts and ACLs.
3. `flags` settles the changed flags, and deleted mail is deleted on the other side too.
4. `merge_side` gives new UIDs, `folder_guids` joins the folders that both sides have created, and dsync runs.
5. Both are compared again. `dropped_mail` brings back what both lack, and `doubles` finds what is there twice.
"""

from collections.abc import Callable, Collection, Sequence, Set
from typing import NamedTuple

from hamail.admin.mail_store.store import Store
from hamail.admin.ssh.wire import harmless
from hamail.core.wording.render import format_bytes
from hamail.disaster_recovery.far_copy import changes, dsync, protocol, restores
from hamail.disaster_recovery.far_copy.accidents.mdbox import has_hidden_mail
from hamail.disaster_recovery.far_copy.merging import (
    doubles,
    dropped_mail,
    far_mail,
    flags,
    folder_guids,
    merge_notes,
    removals,
)
from hamail.disaster_recovery.far_copy.merging.both_states import BothStates
from hamail.disaster_recovery.far_copy.merging.differences import (
    Counts,
    Decision,
    Listing,
    namesakes,
    one_sided,
)
from hamail.disaster_recovery.far_copy.merging.heartbeat import SharedSession
from hamail.disaster_recovery.far_copy.merging.merge_side import Side
from hamail.disaster_recovery.far_copy.merging.space_claims import SpaceClaims
from hamail.disaster_recovery.far_copy.merging.user_comparison import UserComparison, ids_of, without_working_folders
from hamail.disaster_recovery.far_copy.protocol import MailId
from hamail.disaster_recovery.mailbox.missing_mail import reveal_hidden_mail
from hamail.services.dovecot.mailboxes import stand_in
from hamail.services.dovecot.mailboxes.expunges import read_deletions
from hamail.services.dovecot.mailboxes.mail_reader import Mailbox
from hamail.services.dovecot.mailboxes.users import User
from hamail.system.errors import HamailError

MERGE_TRIES = 8
# From this attempt on, dsync's request for another run is ignored if both sides are equal. It never stops asking if a
# folder has "%" in its name.
COMPLAINTS_MAX = 3
LISTING_TRIES = 3
FOLDER_CHARACTERS = 100
GUID_CHARACTERS = 100


class Job(NamedTuple):
    """What the merge of one user needs."""

    store: Store
    session: SharedSession
    syncer: dsync.Dsync
    states: BothStates
    name: str
    user: User
    was_left_for_later: bool = False  # True if an earlier merge could not merge this user.
    space_claims: SpaceClaims = SpaceClaims()
    closed: frozenset[str] = frozenset()  # The folders that one side cannot open.
    is_far_server_open: bool = False  # If so, another pass follows, and fetches the mail that arrives there meanwhile.
    is_first_pass: bool = True  # False once this merge has merged the user.

    @property
    def live(self) -> Mailbox:
        config = stand_in.config_for(self.store.configs("dovecot")[0], self.name, self.user)
        return Mailbox(self.name, self.user, config, lambda _: None, closed=self.closed)

    def comparison(self, sides: dsync.UserSync) -> UserComparison:
        return UserComparison(
            sides,
            self.live,
            self.session,
            was_left_for_later=self.was_left_for_later,
            follows_far_deletions=not merge_notes.is_restored_since_beginning(self.store),
        )

    def far_spare_bytes(self) -> int:
        return self.session.ask(protocol.SPACE, self.name, []).spare

    def space_needed(self, decision: Decision) -> int:
        """Return the bytes that the merge writes here. Mail in a gap is first fetched, and then added."""
        needed = 0
        for mails in filter(None, (decision.to_fetch, decision.in_gaps)):
            needed += self.session.ask(protocol.SPACE, self.name, sorted(mails)).needed
        return needed


class Tally(NamedTuple):
    """What a merge would do for one user."""

    counts: Counts
    needed_bytes: int = 0
    uncounted: Sequence[str] = ()  # The folders that cannot be opened.


class Outcome(NamedTuple):
    """The folders and mails that cannot be read, or have vanished here meanwhile. All others are merged."""

    unreadable_here: list[str]
    unreadable_there: list[str]


def count(job: Job) -> Tally:
    """Return what `merge` would do now. Raises HamailError."""
    with job.syncer.user_sync(job.name, without_working_folders(job.user)) as sides:
        try:
            decision = job.comparison(sides).decide()
        except HamailError:  # The search for closed folders costs more than the listing, which fails if there is one.
            sides.leave_out_closed_here()
            sides.leave_out_closed_there()
            decision = dsync.with_retries(LISTING_TRIES, job.comparison(sides).decide)
        return Tally(decision.counts, job.space_needed(decision), _whole_folders(sides, sides.closed))


def notice_lost_files(job: Job) -> None:
    """Make Dovecot's list of a user's mail match the files.

    Dovecot may list a mail whose file is lost, until it tries to read it. A lost index hides mail.
    """
    reveal_hidden_mail(job.live)
    changes.have_maildirs_scanned(job.user)
    if job.user.has_dbox:
        # Reading each header makes Dovecot notice the missing files.
        for _ in job.live.fetch("hdr"):
            pass


def merge(job: Job, forget_deleted_folders: Callable[[], None]) -> Outcome:
    """Give each side what only the other has. Every readable mail of the far side then has the same UID here.

    While the far server is open, that does not hold for mail that arrives there during this call.
    `forget_deleted_folders` must run the function of that name in `changes` on both sides.
    Raises HamailError or OSError.
    """
    with job.syncer.user_sync(job.name, without_working_folders(job.user)) as sides:
        sides.leave_out_closed_here()
        closed_here = sides.closed
        closed_there = sides.leave_out_closed_there()
        outcome = UserMerge(job._replace(closed=sides.closed), sides, forget_deleted_folders).run()
        if job.user.has_sdbox and has_hidden_mail(job.user):
            job.live.remove_unlisted_copies()
        if closed_here:  # The far server's folder of that name may have new mail.
            closed_there |= closed_here & job.comparison(sides).far_folders().keys()
        return Outcome(
            unreadable_here=_whole_folders(sides, closed_here) + outcome.unreadable_here,
            unreadable_there=_whole_folders(sides, closed_there) + outcome.unreadable_there,
        )


def _whole_folders(sides: dsync.UserSync, names: Collection[str]) -> list[str]:
    own = [name for name in sorted(names) if sides.user.owns(name)]
    return [f"the whole folder {harmless(name, FOLDER_CHARACTERS)}" for name in own]


class UserMerge:
    """Merges one user's mail, and tries again until both sides agree."""

    def __init__(self, job: Job, sides: dsync.UserSync, forget_deleted_folders: Callable[[], None]) -> None:
        self._job = job
        self._sides = sides
        self._forget_deleted_folders = forget_deleted_folders
        self._here = Side(job.live)
        self._comparison = job.comparison(sides)
        noted = merge_notes.load_origins(job.store, job.name)
        self._origins = noted or merge_notes.Origins()
        self._has_begun = noted is not None
        self._comparison.to_be_sent = self._origins.here  # It grows with each attempt.
        self._attempts = 0
        self._is_first_listing = True
        self._survivors = merge_notes.load_survivors(job.store, job.name)  # None once they are checked.
        self._are_survivors_fresh = False  # False while they are those of an interrupted merge.
        self._lost: list[str] = []  # Descriptions of the mails that have vanished without a readable copy.
        self._removals: list[tuple[str, str]] = []
        self._has_left_new_mail = False

    def run(self) -> Outcome:
        try:
            dsync.with_retries(MERGE_TRIES, self._attempt)
        finally:
            self._unpark()
        if not self._has_left_new_mail:  # What looks like new mail may be a double, which the next pass must find.
            merge_notes.forget_origins(self._job.store, self._job.name)
        return self._outcome()

    def _attempt(self) -> None:
        self._attempts += 1
        folder_guids.restore_attributes(self._job.store, self._here.mailbox, self._origins)
        decision = self._decide()
        if self._bring_back_dropped(decision.here.mails, decision.there.mails):
            decision = self._decide()
        self._require_far_room(decision)
        needed = self._job.space_needed(decision)
        with self._job.space_claims.claim(self._here.place, needed, len(decision.to_fetch)):
            self._carry_out(decision)

    def _require_far_room(self, decision: Decision) -> None:
        """Raise HamailError if the far server has no room for the mail that it lacks.

        A far server that is closed gets no new mail, and needs no reserve for it.
        """
        if not decision.to_send or not self._job.is_far_server_open:
            return
        needed = self._here.space_for(decision.to_send)
        if needed > self._job.far_spare_bytes():
            raise HamailError(f"the far server cannot spare {format_bytes(needed)} for the mail that it lacks")

    def _carry_out(self, decision: Decision) -> None:
        self._note_survivors(decision)
        self._note_origins(decision)
        self._follow_removals(decision)
        self._follow_flags()
        self._here.delete(decision.to_delete, decision.deleted_folders)
        self._delete_on_far_server(decision.to_delete_there, decision.deleted_folders_there)
        if decision.deleted_folders or decision.deleted_folders_there:
            decision = self._comparison.decide()
            if decision.to_delete:
                raise dsync.ChangedMeanwhile("clients keep deleting mail")
        if decision.in_gaps:
            self._far_mail().bring_back(decision.in_gaps, decision.to_send)
            self._delete_on_far_server(decision.in_gaps, ())
        self._here.renumber(decision.to_renumber)
        self._prepare_folders(decision)
        try:
            self._sync()
        except dsync.ChangedMeanwhile:
            if self._attempts < COMPLAINTS_MAX or not self._are_sides_equal():
                raise
        self._verify(decision)
        self._subscribe_to_survivors(decision)

    def _subscribe_to_survivors(self, decision: Decision) -> None:
        """Subscribe to the deleted folders that still exist.

        A deleted folder stays if the other side has put new mail into it. Clients may hide it unless subscribed.
        """
        deleted = decision.deleted_folders | decision.deleted_folders_there
        if not deleted:
            return
        for name, folder in self._here.mailbox.folders().items():
            if folder.guid in deleted:
                self._here.mailbox.run("mailbox subscribe", name)

    def _are_sides_equal(self) -> bool:
        foreign = self._comparison.foreign_folders
        return all(mail.folder_guid in foreign for mail in self._sides.our_mails() ^ self._sides.their_mails())

    def _decide(self) -> Decision:
        """Read the mail that is to be sent, and park what cannot be read.

        The far server only does so after a failure, or before a mail is deleted here because it has moved there.
        """
        comparison = self._comparison
        decision = comparison.decide()
        if self._is_first_listing and (comparison.has_parked_here or comparison.has_parked_there):
            self._unpark()  # An interrupted merge has left these mails, and they may be readable by now.
            decision = comparison.decide()
        self._is_first_listing = False
        unreadable = self._here.park_unreadable(decision.to_send)
        comparison.has_parked_here |= bool(unreadable)
        is_in_doubt = self._attempts > 1 or bool(decision.moved)
        if is_in_doubt and decision.to_fetch:
            there = self._job.session.ask(protocol.PARK_UNREADABLE, self._job.name, sorted(decision.to_fetch))
            comparison.has_parked_there |= bool(there)
            unreadable += there
        if not unreadable:
            return decision
        comparison.spared.update(mail.guid for mail in unreadable)
        return comparison.decide()

    def _note_origins(self, decision: Decision) -> None:
        if not self._has_begun:
            self._origins.copies = doubles.copies_in(decision.here.mails, decision.there.mails)
        far_guids = namesakes(decision.here, decision.there)
        ours = {(far_guids.get(mail.folder_guid, mail.folder_guid), mail.guid) for mail in decision.to_send}
        theirs = {(mail.folder_guid, mail.guid) for mail in decision.to_fetch}
        self._origins.here |= ours - self._origins.there
        self._origins.there |= theirs - self._origins.here
        self._origins.note_listing(decision.here.mails ^ decision.there.mails)
        merge_notes.save_origins(self._job.store, self._job.name, self._origins)
        self._has_begun = True

    def _follow_removals(self, decision: Decision) -> None:
        """Remove the scripts and ACL entries that the other side has removed, unless that is in doubt.

        After the loss of a mailbox, a script or an ACL may be missing that nobody has removed.
        """
        job = self._job
        is_same_mailbox = decision.here.folders.get("INBOX") == decision.there.folders.get("INBOX")
        if is_same_mailbox and not merge_notes.is_restored_since_beginning(job.store):
            is_restored = restores.pending_restore(job.store) is not None
            own = removals.read_user(job.user)
            self._removals = job.session.ask(protocol.FOLLOW_REMOVALS, job.name, own, is_restored)
            removals.carry_out(job.user, self._removals)

    def _follow_flags(self) -> None:
        """Let each side follow the other's changes of flags. From its first run on, dsync tracks them for each mail.

        The logs of a restored main site have changes that clients may have undone since.
        """
        job = self._job
        differences = self._comparison.differing_flags
        if not differences or not job.is_first_pass:
            return
        by_far = job.session.ask(protocol.CHANGED_FLAGS, job.name, sorted(differences))
        if by_far is None:
            return
        is_restored = merge_notes.is_restored_since_beginning(job.store) or restores.pending_restore(job.store)
        by_main = {} if is_restored else flags.changed_in(read_deletions(job.live), differences)
        here, there = flags.settle(differences, by_main, dict(by_far))
        self._here.change_flags(here)
        job.session.ask(protocol.CHANGE_FLAGS, job.name, there)

    def _delete_on_far_server(self, mails: Collection[MailId], folders: Collection[str]) -> None:
        if mails or folders:
            self._job.session.ask(protocol.DELETE, self._job.name, sorted(mails), sorted(folders))

    def _far_mail(self) -> far_mail.FarMail:
        return far_mail.FarMail(self._job.store, self._job.session, self._sides, self._job.live)

    def _prepare_folders(self, decision: Decision) -> None:
        """Keep dsync from deleting a folder, and from failing on one that both sides have created."""
        ours = decision.here.folders
        if set(ours.values()) != set(decision.there.folders.values()):
            self._forget_deleted_folders()
        far_guids = namesakes(decision.here, decision.there)
        for name, guid in ours.items():
            if guid in far_guids:
                folder_guids.change_guid(self._job.store, self._here.mailbox, self._origins, name, far_guids[guid])

    def _sync(self) -> None:
        left_out = [word for pattern in self._sides.foreign_patterns() for word in ("-x", pattern)]
        try:
            self._sides.sync("-f", *left_out)
        finally:
            removals.activate(self._job.user, self._removals)

    def _note_survivors(self, decision: Decision) -> None:
        """Save both sides after they were listed, so that the history has each mail that this attempt could drop."""
        job = self._job
        self._survivors = merge_notes.Survivors(
            here=decision.here.mails - decision.to_delete,
            there=decision.there.mails - decision.to_delete_there,
            states=job.states.save(job.name),
        )
        self._are_survivors_fresh = True
        merge_notes.save_survivors(job.store, job.name, self._survivors)

    def _bring_back_dropped(self, here: Set[MailId], there: Set[MailId]) -> bool:
        """Check the last attempt against the present mails of both sides. Return True if it has dropped any."""
        job = self._job
        survivors = self._survivors
        if survivors is None:
            return False
        parked = self._comparison.spared
        dropped = {mail for mail in dropped_mail.gone(survivors, here, there) if mail.guid not in parked}
        if dropped:
            logs = self._comparison.logs_of(dropped)
            dropped -= dropped_mail.deleted_by_clients(dropped, survivors, *logs, is_fresh=self._are_survivors_fresh)
        if dropped:
            guids = {mail.guid for mail in dropped}
            lost = dropped_mail.bring_back(job.store, job.states.history, job.live, survivors, guids)
            self._lost += [f"GUID {harmless(guid, GUID_CHARACTERS)}" for guid in sorted(lost)]
        merge_notes.forget_survivors(job.store, job.name)
        self._survivors = None
        return bool(dropped)

    def _verify(self, decision: Decision) -> None:
        """Compare both sides, and raise SidesDiffer if they differ. The exit code of dsync proves nothing."""
        foreign = self._comparison.foreign_folders
        theirs = {mail for mail in self._sides.their_mails() if mail.folder_guid not in foreign}
        ours = {mail for mail in self._sides.our_mails() if mail.folder_guid not in foreign}
        self._origins.note_sync(decision.here.mails | decision.there.mails, ids_of(ours | theirs))
        if self._bring_back_dropped(ids_of(ours), ids_of(theirs)):
            raise dsync.ChangedMeanwhile("mail keeps vanishing")
        doubled = self._remove_doubles(ids_of(ours), ids_of(theirs))
        arrived = self._arrived_there(decision, ids_of(ours), ids_of(theirs))
        self._has_left_new_mail = bool(arrived)
        not_at_home = ids_of(theirs) - ids_of(ours) - arrived
        known_guids = {mail.guid for mail in decision.here.mails}  # Mail that has just arrived is left to the copier.
        only_here, _ = one_sided(Listing(ids_of(ours), {}), Listing(ids_of(theirs), {}))
        not_copied = [mail for mail in only_here if mail.guid in known_guids]
        extra_copies = doubles.extra_copies(ids_of(ours), self._origins)
        dsync.require_no_difference(len(not_at_home) + len(not_copied) + len(doubled | extra_copies))

    def _arrived_there(self, decision: Decision, ours: frozenset[MailId], theirs: frozenset[MailId]) -> set[MailId]:
        """Return the far mail that is newer than this attempt. A busy user gets some during every attempt."""
        if not self._job.is_far_server_open:
            return set()
        known_guids = {mail.guid for mail in decision.there.mails | decision.here.mails | ours}
        return {mail for mail in theirs if mail.guid not in known_guids}

    def _remove_doubles(self, ours: frozenset[MailId], theirs: frozenset[MailId]) -> set[MailId]:
        """Delete the duplicates that the merge has created, and return them.

        Both sides must agree on the mail that stays. Otherwise each side might drop another one.
        """
        shared = ours & theirs
        far_guids = {mail.guid for mail in theirs}
        unsent = {mail for mail in ours if mail.guid not in far_guids}
        doubled = (
            doubles.extra_copies(shared, self._origins)
            or doubles.left_behind(self._here, shared | unsent, shared, self._origins)
            or doubles.lookalikes(self._here, shared, self._origins)
        )
        self._here.delete(doubled, ())
        self._comparison.removed_doubles |= doubled & shared
        self._delete_on_far_server(doubled & shared, ())
        return doubled

    def _unpark(self) -> None:
        if self._comparison.has_parked_here:
            self._here.unpark()
        if self._comparison.has_parked_there:
            self._job.session.ask(protocol.UNPARK, self._job.name)

    def _outcome(self) -> Outcome:
        """Name the mails that are unreadable or lost.

        The parked mails are back in their folders now, and have new UIDs.
        """
        comparison = self._comparison
        if not comparison.has_parked_here and not comparison.has_parked_there:
            return Outcome(self._lost, [])
        decision = dsync.with_retries(LISTING_TRIES, comparison.decide)
        parked = comparison.spared
        parked_here = [mail for mail in decision.to_send if mail.guid in parked]
        parked_there = {mail for mail in decision.to_fetch if mail.guid in parked}
        return Outcome(
            unreadable_here=self._lost + _named(parked_here, decision.here),
            unreadable_there=_named(parked_there, decision.there),
        )


def _named(mails: Collection[MailId], listing: Listing) -> list[str]:
    names = {guid: name for name, guid in listing.folders.items()}
    return [
        f"UID {mail.uid} in {harmless(names.get(mail.folder_guid, ''), FOLDER_CHARACTERS)}" for mail in sorted(mails)
    ]

"""Makes one user's far mailbox equal to that on the main site.

Each far mail that the main site lacks must be accounted for before it is removed: a client has deleted it, its loss
is accepted, or it has a copy elsewhere. So `doveadm backup`, which deletes whatever is in its way, is never used.

`doveadm sync -1` does the everyday work, and follows only clients' deletions. It cannot repair a side that has drifted.
For that, diverged folders are cleared and copied again, and the far server is told what else to change.

"Ours" is the main site's side, and "theirs" is the far server's. A drop is a sharp fall in the amount of mail on the
main site. While it lasts, only new mail is copied.
"""

from collections import Counter
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple, NoReturn

from msgspec.structs import replace

from hamail.admin.mail_store.store import Store
from hamail.admin.ssh.session import Refusal
from hamail.disaster_recovery.far_copy import changes, dsync, protocol
from hamail.disaster_recovery.far_copy.mirror import (
    acceptances,
    comparison,
    damaged_mail,
    last_copies,
    rescue,
    scripts,
    temporary_copies,
)
from hamail.disaster_recovery.far_copy.mirror.comparison import (
    Differences,
    Folders,
    Listing,
    compare,
    count_mails,
    place_of,
)
from hamail.disaster_recovery.far_copy.mirror.corrections import corrections_for, removal_of
from hamail.disaster_recovery.far_copy.mirror.deletions import account_for, account_for_surplus
from hamail.disaster_recovery.far_copy.mirror.last_copies import LastCopies, Terms
from hamail.disaster_recovery.far_copy.mirror.messages import DAMAGED, Inspection
from hamail.disaster_recovery.far_copy.mirror.new_mail import copy_new_mail
from hamail.disaster_recovery.far_copy.mirror.sides import Sides, in_mailbox
from hamail.disaster_recovery.mailbox.returned_mail import ReturnedMail
from hamail.services.dovecot.mailboxes.expunges import read_deletions
from hamail.services.dovecot.mailboxes.mails import ListedMail
from hamail.services.dovecot.mailboxes.users import User
from hamail.services.mail import drops
from hamail.system.errors import HamailError, SetupError
from hamail.system.processes import boottime_s
from hamail.system.programs import ProgramError
from hamail.system.text import lists
from hamail.system.text.shell import shell_words

ROUNDS = 8  # The most rounds of comparing and syncing in one full comparison.
FAILURES_MAX = 3  # The comparison gives up after this many failed syncs.
USUAL_SHARE = 0.1  # Deletions of up to this share of a user's mail are followed without counting the whole store.
INSPECTION_PAUSE_FACTOR = 30  # A check of the far files is followed by a pause that is this many times as long.
SKIPPED_NAMED = 10
KEEPS_CHANGING = "the mailbox keeps changing while it is compared"
UNLISTED_MDBOX = (
    "its far mailbox is damaged and cannot be listed, and may hold the last copy of lost mail; "
    "move it off the far server's storage, and it is copied again"
)


class CountFirst(HamailError):
    """Raised to put a user's sync off until all mail has been counted.

    Much of this user's mail is gone. Before that is followed, it must be known whether others have lost mail too.
    """


class Interrupted(HamailError):
    """What the copier knew when it began this work no longer holds."""


class _MustNotRemove(Exception):
    """Raised if no far mail of this user may be removed.

    There is a sharp drop, or the last copy of lost mail can be put nowhere else.
    """

    def __init__(self, *, is_drop: bool = False) -> None:
        super().__init__()
        self.is_drop = is_drop


@dataclass
class Memory:
    """What is known of a user between two syncs. Without a state, the next one is a full comparison."""

    state: str = ""  # dsync's state from the last sync.
    ours: Folders = field(default_factory=dict)  # From just before the last sync.
    theirs: Folders = field(default_factory=dict)  # From just after it, with the skipped mails counted in.
    skipped: Counter[str] = field(default_factory=Counter)  # The number of damaged mails in each folder.
    damaged: frozenset[str] = frozenset()  # The GUIDs of those mails, as far as they are known.
    closed: frozenset[str] = frozenset()  # The names of the folders that the last full comparison has left out.
    is_held: bool = False  # True if a sharp drop has let only new mail be copied. Only `ours` is valid then.
    mdbox_files: frozenset[str] = frozenset()
    rescued: set[tuple[str, str]] = field(default_factory=set)  # The folder and GUID of far mails that are safe.
    kept_mails: int = 0  # How many are in the far server's folders of lost mail.
    copied_aside: dict[str, ListedMail] = field(default_factory=dict)  # Our mails with a second copy, by GUID.
    inspect_at_s: float = 0  # The boot time before which the far files are not checked again.
    is_incomplete: bool = False  # True if the far side lacks older mail. The copier reads this while the work goes on.


class Task(NamedTuple):
    """The copier's instructions and callbacks for copying one user."""

    copied_mails: int  # How many mails the far server had after the last sync.
    far_stamp: str  # The hash of the far files after the last sync, or "" if they were not checked.
    have_scripts_changed: bool  # True if the Sieve scripts or subscriptions have changed.
    may_inspect: bool  # False if checking the far files after each sync would take too much time.
    has_counted: bool  # True if the store was counted after this user's last CountFirst.
    bring_home: bool  # True after a full restore that was not exact.
    inspect: Callable[[str, User], Inspection]
    require_current: Callable[[], None]  # It raises Interrupted.
    log: Callable[[str], None]
    sets_aside: bool = False  # True after an exact full restore, which was meant to remove the newer mail.
    terms: Terms = Terms()


class Outcome(NamedTuple):
    """The result of copying one user."""

    mails: int
    far_stamp: str = ""  # Empty if the far files have not been checked.
    is_idle: bool = False  # True if no mail had changed.
    is_full: bool = False
    is_held: bool = False  # True if only new mail was copied, because of a sharp drop.
    skipped: list[str] | None = None  # The closed folders and damaged mails. None if that has not changed.
    remark: str = ""  # A difference that is left, although the far server lacks no mail.
    has_loss: bool | None = None  # True if the mailbox has lost mail. None if that has not changed.
    # The far mails that may go, but are still there. None unless the acceptances have been applied.
    given_up: frozenset[ListedMail] | None = None


class UserMirror:
    """Copies one user's changes, or compares both sides in full. `run` raises HamailError or OSError."""

    def __init__(self, store: Store, sides: Sides, memory: Memory, task: Task) -> None:
        self._store = store
        self._sides = sides
        self._memory = memory
        self._task = task
        self._needs_corrections = False  # True once a difference is found that a plain sync does not remove.
        self._fetched: set[ListedMail] = set()  # One attempt is made to fetch each mail.

    def run(self) -> Outcome:
        memory = self._memory
        self._sides.sync.closed = memory.closed
        with suppress(ProgramError):
            if memory.is_held and self._is_dropped() and self._sides.our_folders() == memory.ours:
                return Outcome(self._task.copied_mails, self._task.far_stamp, is_idle=True, is_held=True)
        memory.is_held = False
        mdbox_files = changes.mdbox_files(self._sides.user)
        is_purged = not memory.mdbox_files <= mdbox_files
        outcome = None
        if memory.state and not is_purged:
            with suppress(ProgramError):  # A state can go stale, a mail can be damaged, and a folder can be closed.
                outcome = self._copy_changes()
        if outcome is None:
            memory.state = ""
            outcome = self._compare_in_full()
        memory.mdbox_files = mdbox_files
        return outcome

    def _sync(self, *options: str) -> str:
        """Run a one-way dsync, and return its new state."""
        self._task.require_current()
        return self._sides.sync.sync("copy", "-1", "-O", f"-{DAMAGED}", *options, holds_back_losses=True)

    def _copy_changes(self) -> Outcome | None:
        """Copy what has changed since the last sync. Return None if a full comparison is needed."""
        memory = self._memory
        task = self._task
        ours = self._sides.our_folders()
        has_changed = ours != memory.ours
        has_work = has_changed or task.have_scripts_changed
        if not has_work and task.far_stamp:
            return Outcome(task.copied_mails, task.far_stamp, is_idle=True)
        if task.may_inspect and task.far_stamp and self._inspect().stamp != task.far_stamp:
            return None  # After the sync, nothing would show that something else has changed the far files.
        if has_changed:
            if not self._are_only_deletions_missing(ours):
                return None
            try:
                memory.state = self._sync("-s", memory.state)
            except dsync.ChangedMeanwhile:
                return None
        if not self._note_folders(ours):
            return None
        mails = count_mails(memory.theirs) - memory.skipped.total()
        if not (task.have_scripts_changed or task.may_inspect):
            return Outcome(mails)
        inspection = self._finish()
        return Outcome(mails, far_stamp=inspection.stamp) if inspection.has_all_of(mails + memory.kept_mails) else None

    def _are_only_deletions_missing(self, ours: Folders) -> bool:
        """True if clients have deleted all far mail that the main site lacks, and the far copy may follow that."""
        known = self._memory.theirs
        shrunk = [folder for guid, folder in known.items() if not comparison.has_only_grown(folder, ours.get(guid))]
        if not shrunk:
            return True
        if self._is_dropped():
            return False
        gone: set[ListedMail] = set()
        arrived = Counter({guid: folder.mails for guid, folder in ours.items()})
        arrived.subtract({guid: folder.mails for guid, folder in known.items()})
        for folder in shrunk:
            if not comparison.can_follow(folder, ours.get(folder.guid)):
                return False  # dsync would mix a deleted folder's mail into a new one of the same name.
            uids = self._sides.our_uids(ours[folder.guid])
            gone_here = self._sides.their_mails_without(folder, uids)
            if folder.mails - len(gone_here) != sum(uid < folder.next_uid for uid in uids):
                return False
            gone |= gone_here
            arrived[folder.guid] += len(gone_here)
        if account_for(self._sides.our_mailbox(), gone, ours, known, arrived).deleted != gone:
            return False
        if gone and self._is_any_damaged_here(gone, ours, (+arrived).keys()):
            return False
        self._require_count(len(gone) > USUAL_SHARE * count_mails(known))
        return True

    def _is_any_damaged_here(self, gone: set[ListedMail], ours: Folders, with_new_mail: Collection[str]) -> bool:
        """True if one of the mails that are `gone` is unreadable here.

        A client can move or copy a mail that cannot be read. The far server then has its only good copy.
        """
        known = self._memory.theirs
        guids = {mail.guid for mail in gone}
        moved: set[ListedMail] = set()
        for guid in with_new_mail:
            new_mails = self._sides.our_mails_from(ours[guid], known[guid].next_uid if guid in known else 1)
            moved.update(mail for mail in new_mails if mail.guid in guids)
        return bool(guids & self._memory.damaged or (moved and self._sides.unreadable_here(moved, ours)))

    def _note_folders(self, ours: Folders) -> bool:
        """Remember both sides after a sync. Return False if they differ in a folder that has not changed meanwhile."""
        memory = self._memory
        memory.ours = ours
        memory.theirs = self._with_skipped(self._sides.their_folders())
        guids = ours.keys() | memory.theirs.keys()
        differing = [guid for guid in guids if not comparison.is_equal(memory.theirs.get(guid), ours.get(guid))]
        if not differing:
            return True
        later = self._sides.our_folders()
        return all(later.get(guid) != ours.get(guid) for guid in differing)

    def _with_skipped(self, theirs: Folders) -> Folders:
        skipped = self._memory.skipped
        return {guid: replace(folder, mails=folder.mails + skipped[guid]) for guid, folder in theirs.items()}

    def _is_dropped(self) -> bool:
        return drops.current(self._store.mounts[0]) is not None

    def _require_count(self, is_needed: bool) -> None:
        if is_needed and not self._task.has_counted:
            raise CountFirst("the mail store is being counted")

    def _inspect(self) -> Inspection:
        began_s = boottime_s()
        inspection = self._task.inspect(self._sides.name, self._sides.user)
        self._memory.inspect_at_s = began_s + INSPECTION_PAUSE_FACTOR * (boottime_s() - began_s)
        return inspection

    def _finish(self) -> Inspection:
        """Mirror the scripts, and note the far files as they are then."""
        inspection = self._inspect()
        if self._is_dropped() or last_copies.is_mailbox_lost(self._store, self._sides.name):
            return inspection
        ours = scripts.read_all(self._store, self._sides.user)
        if inspection.scripts == scripts.digest(ours):
            return inspection
        self._task.require_current()
        self._sides.repair(protocol.REPLACE_SCRIPTS, self._sides.name, ours)
        return self._inspect()

    def _compare_in_full(self) -> Outcome:
        sides = self._sides
        self._last_copies = LastCopies(self._store, sides, self._task.terms, self._task.require_current)
        inspection = self._inspect()
        sides.sync.leave_out_closed_here()
        is_closed_here = bool(sides.own_closed_folders())
        theirs = Listing({}, set()) if inspection.is_empty else self._list_far_side(inspection)
        ours = sides.our_listing()
        if damaged_mail.unmark_repaired(sides, ours):
            ours = sides.our_listing()
        if self._last_copies.search_far_files(ours, theirs):
            theirs = self._list_far_side(inspection)
            ours = sides.our_listing()
        self._last_copies.notice_missing_copy(ours, theirs)
        theirs = self._last_copies.separate(ours, theirs)
        self._withdraw_acceptances()
        if is_closed_here and self._spare_counterparts(ours, theirs):
            theirs = sides.their_listing()
            ours = sides.our_listing()
        self._last_copies.is_whole_mailbox = comparison.has_no_common_folder(ours, theirs)
        has_shrunk = len(theirs.mails) < min(self._task.copied_mails, len(ours.mails))
        if _has_holes(ours, theirs) or (has_shrunk and not sides.sync.closed):
            self._memory.is_incomplete = True
        try:
            if inspection.is_short and _lacking(ours, theirs):
                self._only_make_room(ours, theirs)
            if not inspection.has_all_of(len(theirs.mails) + len(self._last_copies.kept.mails)):
                ours, theirs = self._discard_damaged(ours, theirs)
            return self._make_equal(ours, theirs)
        except _MustNotRemove as reason:
            return self._copy_only_new_mail(is_drop=reason.is_drop)
        finally:
            self._memory.closed = sides.sync.closed
            self._memory.kept_mails = len(self._last_copies.kept.mails)

    def _withdraw_acceptances(self) -> None:
        """Record which restored mail is lost again. After the next sync, a lost mail could look like a deleted one."""
        if self._last_copies.lost_again:
            self._task.require_current()
            with suppress(OSError):  # A full disk must not stop the copy.
                acceptances.withdraw(self._store, self._sides.name, self._last_copies.lost_again)

    def _only_make_room(self, ours: Listing, theirs: Listing) -> NoReturn:
        """Have a nearly full far server remove what is deleted or given up, and then raise HamailError.

        A sync would add mail, so none is run.
        """
        differences = compare(ours, theirs)
        last = self._last_copies
        lost, _ = self._find_lost(ours, theirs, differences)
        lost = last.give_up_accepted(last.not_kept(lost, theirs), theirs)
        last.report(lost, theirs)
        if not (self._is_dropped() or last.is_unmerged):
            here = _guids(ours)  # A moved mail must stay until it is in its new folder.
            deleted = account_for_surplus(self._sides.our_mailbox(), ours, theirs, differences).deleted
            leaving = {mail for mail in deleted if mail.guid not in here} | (last.given_up & theirs.mails)
            self._require_count(len(leaving) > USUAL_SHARE * len(theirs.mails))
            self._task.require_current()
            if ({mail.guid for mail in last.given_up} & here) - {mail.guid for mail in theirs.mails - leaving}:
                self._memory.is_incomplete = True  # Restored mail makes room for its own new copy.
            if leaving:
                self._sides.repair(protocol.CORRECT, self._sides.name, removal_of(leaving, theirs))
            last.remove_given_up()
            last.report(lost, theirs)
        raise HamailError("the far server's disk has only the room left that new mail needs after a takeover")

    def _list_far_side(self, inspection: Inspection) -> Listing:
        if inspection.is_damaged:
            self._memory.is_incomplete = True
            with suppress(ProgramError):
                return self._sides.their_listing()
            if last_copies.note_of(self._store, self._sides.name):
                raise HamailError("its far mailbox is damaged, and is not repaired while it has the last copy of mail")
            if self._sides.has_mdbox:  # A damaged file also holds intact mails, which may be the only copies.
                raise HamailError(UNLISTED_MDBOX)
            self._sides.repair(protocol.DISCARD_DAMAGED, self._sides.name)
        with suppress(ProgramError):
            return self._sides.their_listing()
        self._sides.sync.leave_out_closed_there()
        return self._sides.their_listing()

    def _spare_counterparts(self, ours: Listing, theirs: Listing) -> bool:
        """Leave out the far folders that may be copies of closed ones, and return whether there are any.

        A closed folder may have been renamed. So any far folder that no client has deleted may be its copy.
        """
        unknown = theirs.folders.keys() - ours.folders.keys() - read_deletions(self._sides.our_mailbox()).folders
        names = {theirs.folders[guid].name for guid in unknown} - {folder.name for folder in ours.folders.values()}
        self._sides.sync.leave_out(names)
        return bool(names)

    def _discard_damaged(self, ours: Listing, theirs: Listing) -> tuple[Listing, Listing]:
        """Secure any last copies, have the damaged far files removed, and return the new listings of both sides.

        A damaged file of mdbox also holds intact mails, which may be the only copies.
        """
        for _ in range(ROUNDS):  # Mail that could not be brought home is kept only in the next round.
            if not self._secure(ours, theirs, compare(ours, theirs)):
                break
            theirs = self._sides.their_listing()
            ours = self._sides.our_listing()
        else:
            raise dsync.ChangedMeanwhile(KEEPS_CHANGING)
        if self._last_copies.mails:
            self._secure_from_damage()
        self._task.log("files on the far server are damaged, so their mail is copied again")
        self._sides.repair(protocol.DISCARD_DAMAGED, self._sides.name)
        with self._sides.including_kept():
            everything = self._sides.their_listing()
        if not self._sides.has_mdbox:  # Otherwise the lost mail has just been set aside.
            self._last_copies.note_without_copy(self._last_copies.on_neither_side(ours, everything))
        self._last_copies.replace_listing(ours, everything)
        return ours, self._sides.their_listing()

    def _secure_from_damage(self) -> None:
        """Raise _MustNotRemove if discarding damaged files could cost lost mail.

        Even what is left of a damaged mail stays, until its loss is accepted.
        """
        sides = self._sides
        last = self._last_copies
        last.report()
        if rescue.unreadable_there(sides, last.mails, last.kept.folders):
            raise _MustNotRemove
        if self._sides.has_mdbox:
            try:
                done = rescue.set_aside(self._store, sides, last.mails, last.kept.folders, last_copies.VANISHED)
            except SetupError as error:
                self._task.log(f"the damaged far files stay, because they may hold last copies: {error}")
                raise _MustNotRemove from None
            if done.left:
                raise _MustNotRemove

    def _make_equal(self, ours: Listing, theirs: Listing) -> Outcome:
        """Compare, repair and sync in rounds, until both sides are equal.

        Clients go on working, so a difference counts only if it is there both before and after a sync.
        """
        sides = self._sides
        failures = 0
        lasting: set[tuple[str, object]] | None = None
        for _ in range(ROUNDS):
            differences = compare(ours, theirs)
            if self._secure(ours, theirs, differences):  # That has taken time, in which more may have been lost.
                theirs = sides.their_listing()
                ours = sides.our_listing()
                continue
            before = ours
            error = self._repair(ours, theirs, differences)
            needs_new_listing = error or differences.all()
            if not needs_new_listing and _are_equal(sides.their_folders(), theirs.folders):
                return self._conclude(ours, theirs, differences=0)
            theirs = sides.their_listing()
            ours = sides.our_listing()
            after = compare(ours, theirs)
            lasting = None
            if damaged_mail.mark_damaged(sides, ours, after.lacking):
                ours = sides.our_listing()
            elif error is not None:
                failures += 1
                if failures == FAILURES_MAX:
                    raise error
            else:
                lasting = compare(before, theirs).all() & after.all()
                if not lasting:
                    break
                self._needs_corrections = True
        if lasting is None:
            raise dsync.ChangedMeanwhile(KEEPS_CHANGING)
        return self._conclude(before, theirs, len(lasting), later=ours)

    def _secure(self, ours: Listing, theirs: Listing, differences: Differences) -> bool:
        """Look after the far mail whose only good copy a repair would remove. Return True if there was any."""
        last = self._last_copies
        lost, doubtful = self._find_lost(ours, theirs, differences)
        lost = last.give_up_accepted(last.not_kept(lost, theirs), theirs)
        returning = ((lost - doubtful) | last.mails) - self._fetched
        if self._task.bring_home and returning:  # This only adds mail, and may be what ends a drop.
            self._bring_home(ours, theirs, returning)
            return True
        if differences.surplus or differences.diverged:
            if self._is_dropped():
                last.report(set() if self._sets_aside else lost, theirs)
                raise _MustNotRemove(is_drop=True)
            self._require_count(bool(lost) or len(differences.surplus) > USUAL_SHARE * len(theirs.mails))
        if lost:
            self._keep(ours, theirs, lost)
        return bool(lost)

    def _find_lost(
        self, ours: Listing, theirs: Listing, differences: Differences
    ) -> tuple[set[ListedMail], set[ListedMail]]:
        """Return the far mails that the main site has lost, and the mails that a client may have deleted."""
        fates = account_for_surplus(self._sides.our_mailbox(), ours, theirs, differences)
        not_deleted = differences.surplus if self._last_copies.is_unmerged else differences.surplus - fates.deleted
        self._needs_corrections |= bool(not_deleted)
        staying = theirs.mails - (differences.surplus - not_deleted)
        lost = comparison.without_doubles(comparison.without_counterpart(not_deleted, ours.mails, staying), ours.mails)
        in_diverged_folders = {mail for mail in staying - lost if mail.folder_guid in differences.diverged}
        lost |= self._unreadable_here(ours, in_diverged_folders)
        lost |= self._moved_while_damaged(ours, theirs, differences)
        return {mail for mail in lost if (mail.folder_guid, mail.guid) not in self._memory.rescued}, fates.doubtful

    def _moved_while_damaged(self, ours: Listing, theirs: Listing, differences: Differences) -> set[ListedMail]:
        """Return the far mails that are about to go, although the main site has them only in a damaged form."""
        staying = {
            mail.guid for mail in theirs.mails - differences.surplus if mail.folder_guid not in differences.diverged
        }
        only_here = _guids(ours) - staying
        moved = {mail for mail in differences.surplus if mail.guid and mail.guid in only_here}
        damaged = self._unreadable_here(ours, moved)
        if not damaged:
            return set()
        # A mail that a client has meanwhile moved on or deleted could not be read either.
        unchanged = set(map(place_of, self._sides.our_listing().mails))
        changed = {mail.guid for mail in ours.mails if place_of(mail) not in unchanged}
        return {mail for mail in damaged if mail.guid not in changed}

    def _unreadable_here(self, ours: Listing, far_mails: set[ListedMail]) -> set[ListedMail]:
        """Return those of the far mails that could not be copied again."""
        guids = {mail.guid for mail in far_mails}
        instances = {mail for mail in ours.mails if mail.guid in guids}
        readable = {mail.guid for mail in instances - self._sides.unreadable_here(instances, ours.folders)}
        return {mail for mail in far_mails if mail.guid not in readable}

    def _bring_home(self, ours: Listing, theirs: Listing, mails: set[ListedMail]) -> None:
        """Add these far mails to the mailbox.

        What does not arrive, perhaps for lack of room, is then treated like any other lost mail.
        """
        self._task.require_current()
        last = self._last_copies
        same = {(place_of(mail), mail.guid) for mail in theirs.mails - mails}
        on_both_sides = [in_mailbox(mail, ours.folders) for mail in ours.mails if (place_of(mail), mail.guid) in same]
        self._fetched |= mails
        try:
            done = rescue.bring_home(self._store, self._sides, mails, theirs.folders | last.kept.folders, on_both_sides)
        except SetupError as error:
            self._task.log(f"the mail that only the far copy has cannot be fetched: {error}")
            return
        last.give_up_fetched(mails - done.left, done.at_home)
        # A mail that is back in the mailbox can be lost again, so it must not count as safe.
        at_home = {mail.guid for mail in done.at_home} - _guids(ours)
        self._memory.rescued.update(
            (mail.folder_guid, mail.guid) for mail in mails - done.left if mail.guid not in at_home
        )
        if done.mails:
            self._task.log(f"mails that only the far copy had, and that are back in the mailbox: {done.mails}")

    @property
    def _sets_aside(self) -> bool:
        """True if lost mail is set aside here, after an exact restore.

        An exact restore was not meant to remove the mail that a merge has left, which the main site never had.
        """
        return self._task.sets_aside and not self._last_copies.is_unmerged

    def _keep(self, ours: Listing, theirs: Listing, lost: set[ListedMail]) -> None:
        """Give these far mails a copy that no repair touches. Raises _MustNotRemove if there is no place for it."""
        task = self._task
        if self._sets_aside:
            lost = self._set_aside(theirs, lost)
        if not lost:
            return
        self._last_copies.report(lost, theirs)
        try:
            self._last_copies.keep(lost, ours, theirs)
        except Refusal as error:
            task.log(f"lost mail stays in its far folders, so they get only new mail: {error}")
            raise _MustNotRemove from None
        self._memory.rescued.update((mail.folder_guid, mail.guid) for mail in lost)
        task.log(f"mails that were lost here, and that the far server keeps: {len(lost)}")

    def _set_aside(self, theirs: Listing, lost: set[ListedMail]) -> set[ListedMail]:
        """Set far mails aside on the main site, and return those for which that has failed."""
        task = self._task
        task.require_current()
        try:
            done = rescue.set_aside(self._store, self._sides, lost, theirs.folders)
        except SetupError as error:
            task.log(f"the mail that only the far copy has cannot be set aside: {error}")
            return lost
        self._memory.rescued.update((mail.folder_guid, mail.guid) for mail in lost - done.left)
        command = f"hamailctl restore {shell_words(self._sides.name)} --since 30d"
        task.log(f"mails that are set aside from the far copy: {done.mails}; see {command}")
        return done.left

    def _repair(self, ours: Listing, theirs: Listing, differences: Differences) -> HamailError | None:
        """Clear the diverged far folders, send the corrections, and sync. Return the error of the sync, if any."""
        sides = self._sides
        if differences.diverged:
            self._clear(ours, theirs, differences.diverged)
        if self._needs_corrections:
            corrections = corrections_for(ours, theirs, differences)
            if corrections.surplus or corrections.flags or corrections.new_names:
                self._task.require_current()
                sides.repair(protocol.CORRECT, sides.name, corrections)
        viewed = {place.folder_guid for place in ours.without_guid}
        excluded = [word for guid in viewed for word in ("-x", ours.folders[guid].name)]
        try:
            self._memory.state = self._sync("-f", "-P", *excluded, "-s", "")
            for guid in viewed:
                with damaged_mail.healthy_view(self._store, sides, ours, guid) as view:
                    sides.sync.send_folder(view, guid, "-O", f"-{DAMAGED}")
        except (ProgramError, dsync.ChangedMeanwhile) as error:
            return error
        return None

    def _clear(self, ours: Listing, theirs: Listing, diverged: set[str]) -> None:
        guids = {mail.guid for mail in ours.mails}
        if any(mail.folder_guid in diverged and mail.guid in guids for mail in theirs.mails):
            self._memory.is_incomplete = True
        names = sorted(theirs.folders[guid].name for guid in diverged)
        inbox = next((folder for folder in ours.folders.values() if folder.has_name("INBOX")), None)
        if inbox is None and "INBOX" in names:
            raise ProgramError("Dovecot lists no INBOX")
        self._keep_temporary_copies(ours, theirs, diverged)
        self._task.require_current()
        self._task.log(f"these far folders differ, and are built again: {', '.join(map(repr, names))}")
        self._sides.repair(protocol.CLEAR_FOLDERS, self._sides.name, names, inbox)

    def _keep_temporary_copies(self, ours: Listing, theirs: Listing, diverged: set[str]) -> None:
        """Keep a second copy here of the mail in the far folders that are about to be cleared.

        Without room for it, the folders are still built again, because the far copy lacks mail until then.
        """
        staying = {mail.guid for mail in theirs.mails if mail.folder_guid not in diverged}
        leaving = {mail for mail in theirs.mails if mail.guid not in staying}
        leaving = {mail for mail in leaving if (mail.folder_guid, mail.guid) not in self._memory.rescued}
        leaving -= self._last_copies.given_up
        guids = {mail.guid for mail in leaving}
        self._memory.copied_aside |= {mail.guid: mail for mail in ours.mails if mail.guid in guids}
        self._task.require_current()
        try:
            unreadable = temporary_copies.keep(self._store, self._sides, ours, guids)
        except (HamailError, OSError) as error:
            self._task.log(f"no second copy is kept while far folders are built again: {error}")
            return
        lost = self._last_copies.not_kept({mail for mail in leaving if mail.guid in unreadable}, theirs)
        if lost:
            self._keep(ours, theirs, lost)

    def _release_temporary_copies(self, theirs: Listing) -> None:
        deletions = read_deletions(self._sides.our_mailbox())

        def is_lost(guid: str) -> bool:
            mail = self._memory.copied_aside.get(guid)
            return mail is None or not deletions.covers(mail.folder_guid, mail.uid, guid)

        try:
            staying = temporary_copies.release(self._store, self._sides.name, theirs, is_lost)
        except (HamailError, OSError) as error:
            self._task.log(f"the second copy of rebuilt far folders stays set aside: {error}")
            return
        self._memory.copied_aside = {}
        if staying:
            self._task.log(f"mails that vanished here while far folders were built again, and are set aside: {staying}")

    def _conclude(self, ours: Listing, theirs: Listing, differences: int, later: Listing | None = None) -> Outcome:
        """Check the result of the syncs, and remember it for the next one.

        `ours` is from before the last sync, and `theirs` and `later` are from after it.
        """
        memory = self._memory
        now = later or ours
        dsync.require_no_difference(len(_lacking(ours, theirs) & _lacking(now, theirs)))
        damaged = compare(now, theirs).skipped
        skipped = {*map(place_of, damaged), *now.without_guid}
        memory.damaged = frozenset(mail.guid for mail in damaged)
        memory.skipped = Counter(place.folder_guid for place in skipped)
        memory.ours = ours.folders
        memory.theirs = self._with_skipped(theirs.folders)
        remark = ""
        if differences:
            remark = f"the far copy has all mail, but differs in {differences} of the UIDs, flags, deletions or folders"
            memory.state = ""
        else:
            memory.rescued.clear()
        last = self._last_copies
        last.release(now, theirs)
        far_stamp = _stamp_if_whole(self._finish(), len(theirs.mails) + len(last.kept.mails))
        if memory.is_incomplete:
            self._release_temporary_copies(theirs)
        lines = _describe_skipped(self._sides.own_closed_folders(), skipped, now.folders)
        outcome = Outcome(len(theirs.mails), far_stamp, is_full=True, skipped=lines, remark=remark)
        has_loss = self._look_for_returned_mail() or bool(last.mails)
        return outcome._replace(has_loss=has_loss, given_up=frozenset(last.given_up & theirs.mails))

    def _look_for_returned_mail(self) -> bool:
        """Return True if mail without a known copy was being missed."""
        sides = self._sides
        returned = ReturnedMail(self._store.mounts[0], sides.name, sides.user.paths)
        if returned.find_in(sides.our_mailbox()):
            self._task.require_current()
            with suppress(OSError):  # A full disk must not stop the copy.
                returned.record()
        return returned.is_awaited

    def _copy_only_new_mail(self, *, is_drop: bool) -> Outcome:
        sides = self._sides
        self._memory.state = ""
        theirs = sides.their_listing()
        ours = sides.our_listing()
        before = theirs
        if _lacking(ours, theirs):
            self._task.require_current()
            try:
                copy_new_mail(sides, ours, theirs, compare(ours, theirs))
            except ProgramError:
                damaged_mail.mark_damaged(sides, ours, compare(ours, theirs).lacking)  # For the next attempt.
                raise
            theirs = sides.their_listing()
        doubles = comparison.superseded(ours, before, theirs)
        if doubles:
            self._task.require_current()
            sides.repair(protocol.CORRECT, sides.name, removal_of(doubles, theirs))
            theirs = theirs._replace(mails=theirs.mails - doubles)
        far_guids = {mail.guid for mail in theirs.mails}
        if any(guid not in far_guids for _, guid in _lacking(ours, theirs)):
            raise HamailError("its new mail cannot be copied until the mail that has vanished is restored or given up")
        inspection = self._inspect()
        if inspection.is_damaged and self._last_copies.mails:
            raise dsync.SidesDiffer(
                "its damaged far files are not repaired until its lost mail is restored or given up"
            )
        far_stamp = _stamp_if_whole(inspection, len(theirs.mails))
        self._memory.ours = ours.folders
        self._memory.is_held = is_drop
        outcome = Outcome(len(theirs.mails), far_stamp, is_held=is_drop, is_full=not is_drop)
        return outcome._replace(has_loss=True, given_up=frozenset(self._last_copies.given_up))


def _stamp_if_whole(inspection: Inspection, listed_mails: int) -> str:
    if not inspection.has_all_of(listed_mails):
        raise dsync.SidesDiffer("files on the far server are damaged")
    return inspection.stamp


def _guids(listing: Listing) -> set[str]:
    return {mail.guid for mail in listing.mails}


def _has_holes(ours: Listing, theirs: Listing) -> bool:
    """True if the far side lacks mail that is older than its last sync."""
    next_uids = Counter({guid: folder.next_uid for guid, folder in theirs.folders.items()})
    return any(mail.uid < next_uids[mail.folder_guid] for mail in compare(ours, theirs).lacking)


def _are_equal(theirs: Folders, others: Folders) -> bool:
    return all(comparison.is_equal(theirs.get(guid), others.get(guid)) for guid in theirs.keys() | others.keys())


def _lacking(ours: Listing, theirs: Listing) -> Counter[tuple[str, str]]:
    return dsync.lacking({mail for mail in ours.mails if not comparison.is_marked_damaged(mail)}, theirs.mails)


def _describe_skipped(closed: list[str], skipped: Collection[comparison.Place], folders: Folders) -> list[str]:
    lines = [f"the whole folder {name!r}" for name in closed]
    lines += sorted(f"UID {place.uid} in {folders[place.folder_guid].name!r}" for place in skipped)
    return lists.first_lines(lines, SKIPPED_NAMED)

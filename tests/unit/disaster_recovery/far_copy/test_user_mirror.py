"""The decisions about one user, with both sides in memory. `test_copier.py` has the real Dovecot."""

from functools import partial
from types import SimpleNamespace

import pytest

from hamail.admin.mail_store.room import NoRoom
from hamail.admin.ssh.session import Refusal
from hamail.disaster_recovery.far_copy import dsync, protocol
from hamail.disaster_recovery.far_copy.mirror import damaged_mail, rescue, scripts, user_mirror
from hamail.disaster_recovery.far_copy.mirror.comparison import Listing
from hamail.disaster_recovery.far_copy.mirror.messages import DAMAGED, Inspection
from hamail.disaster_recovery.far_copy.mirror.rescue import Rescue
from hamail.disaster_recovery.far_copy.mirror.sides import Sides, unused_uids
from hamail.disaster_recovery.far_copy.mirror.user_mirror import CountFirst, Interrupted, Memory, Task, UserMirror
from hamail.services.dovecot.mailboxes.folders import Folder
from hamail.services.dovecot.mailboxes.loss_filter import LossFilter
from hamail.services.dovecot.mailboxes.mails import ListedMail
from hamail.services.mail import losses
from hamail.system.errors import HamailError
from hamail.system.programs import ProgramError
from tests.unit.disaster_recovery.far_copy.sites import user_at

GUID = "a" * 32


class Side:
    """It has only an inbox."""

    def __init__(self, mails=0):
        self.mails = {uid: ListedMail(GUID, f"mail{uid}", uid, "") for uid in range(1, mails + 1)}
        self.next_uid = mails + 1
        self.validity = 1

    def deliver(self):
        self.mails[self.next_uid] = ListedMail(GUID, f"mail{self.next_uid}", self.next_uid, "")
        self.next_uid += 1

    def folders(self):
        numbers = {"validity": self.validity, "next_uid": self.next_uid, "mails": len(self.mails)}
        return {GUID: Folder(name="INBOX", guid=GUID, modseq=hash(tuple(self.mails.values())), **numbers)}

    def listing(self):
        return Listing(self.folders(), set(self.mails.values()))


class Pair:
    """It stands in for `Sides`."""

    name = "ann"
    user = user_at("/nonexistent")
    has_mdbox = False

    def __init__(self, patch, mount):
        self.mount = mount
        self.can_keep = True
        self.is_short = False
        self.here = Side(20)
        self.there = Side()
        self.sync = SimpleNamespace(sync=self._sync, leave_out_closed_here=lambda: None, closed=frozenset())
        self.memory = Memory()
        self.expunged = set()
        self.unreadable = set()
        self.lost_arrivals = set()
        self.drop = None
        self.is_stuck = False
        self.during_sync = lambda: None
        self.events = []
        self.our_folders, self.our_listing = self.here.folders, self.here.listing
        self.their_folders, self.their_listing = self.there.folders, self.there.listing
        deletions = SimpleNamespace(covers=lambda _folder, uid, _guid: uid in self.expunged, folders=set())
        deletions.lost_arrivals = lambda: self.lost_arrivals
        patch.setattr("hamail.disaster_recovery.far_copy.mirror.deletions.read_deletions", lambda _: deletions)
        patch.setattr(user_mirror, "read_deletions", lambda _: deletions)
        patch.setattr(rescue, "bring_home", partial(self._fetch, "home"))
        patch.setattr(rescue, "set_aside", partial(self._fetch, "aside"))
        patch.setattr(user_mirror.temporary_copies, "keep", lambda *_: set())
        patch.setattr(user_mirror.temporary_copies, "release", lambda *_: 0)
        patch.setattr(user_mirror, "copy_new_mail", lambda *_: self._append())
        patch.setattr(user_mirror.drops, "current", lambda _: self.drop)
        patch.setattr(damaged_mail, "change_keyword", self._change_keyword)
        self.mirror()
        self.events.clear()

    def mirror(self, **changes):
        inspection = Inspection(
            stamp="stamp", scripts=scripts.digest({}), is_empty=False, is_damaged=False, is_short=self.is_short
        )
        task = Task(20, "stamp", False, True, True, False, lambda *_: inspection, lambda: None, lambda _: None)
        store = SimpleNamespace(mounts=[self.mount], holds=lambda _: False)
        return UserMirror(store, self, self.memory, task._replace(**changes)).run()

    def compare(self, **changes):
        self.memory.state = ""
        return self.mirror(**changes)

    def delete(self, *uids):
        self.expunged.update(uids)
        for uid in uids:
            del self.here.mails[uid]

    def _append(self):
        for uid, mail in self.here.mails.items():
            if uid >= self.there.next_uid and DAMAGED not in mail.flags:
                if uid in self.unreadable:
                    raise ProgramError("a mail cannot be read")
                self.there.mails[uid] = mail
        self.there.next_uid = self.here.next_uid

    def _sync(self, _verb, *options, holds_back_losses):
        assert "-1" in options, "the far side cannot change the main site"
        self.events.append("sync")
        self.during_sync()
        if not self.is_stuck:
            gone = self.expunged if holds_back_losses else self.there.mails.keys() - self.here.mails.keys()
            self.there.mails = {uid: mail for uid, mail in self.there.mails.items() if uid not in gone}
            self._append()
        return "state"

    def _fetch(self, fate, _store, _sides, mails, *_):
        assert set(mails) <= set(self.there.mails.values())
        self.events.append((fate, *sorted(mail.uid for mail in mails)))
        return Rescue(len(mails), set())

    def _change_keyword(self, _sides, verb, mails, _ours):
        for mail in mails:
            self.here.mails[mail.uid] = mail._replace(flags=DAMAGED if verb == "add" else "")

    def _correct(self, corrections):
        self.events.append("correct")
        for uid in corrections.surplus.get(GUID, ()):
            del self.there.mails[uid]
        for change in corrections.flags:
            self.there.mails |= {uid: self.there.mails[uid]._replace(flags=change.new) for uid in change.uids}

    def repair(self, request, _name, *arguments):
        if request is protocol.CORRECT:
            self._correct(*arguments)
            return
        if request is protocol.KEEP_LOST:
            if not self.can_keep:
                raise Refusal("it cannot move the mail")
            self.events.append(("kept", *arguments[1]))
            return
        assert request is protocol.CLEAR_FOLDERS and self.memory.is_incomplete
        self.events.append("clear")
        self.there.__init__()
        self.there.validity = self.here.validity

    def own_closed_folders(self):
        return []

    def leave_out_kept(self, _names):
        pass

    def our_mailbox(self):
        return None

    def our_uids(self, _folder):
        return set(self.here.mails)

    def our_mails_from(self, _folder, first_uid):
        return {mail for uid, mail in self.here.mails.items() if uid >= first_uid}

    def their_mails_without(self, _folder, uids):
        return {mail for uid, mail in self.there.mails.items() if uid not in uids}

    def unreadable_here(self, mails, _folders):
        return {mail for mail in mails if mail.uid in self.unreadable}

    def is_mirror(self):
        return self.here.listing() == self.there.listing()


@pytest.fixture
def pair(monkeypatch, tmp_path):
    return Pair(monkeypatch, tmp_path)


def test_new_mail_and_a_client_s_deletion_take_one_sync_and_no_change_takes_none(pair):
    pair.mirror()
    pair.here.deliver()
    pair.delete(3)
    assert not pair.mirror(has_counted=False).is_full and pair.events == ["sync"] and pair.is_mirror()


@pytest.mark.parametrize(("bring_home", "fate"), [(False, "kept"), (True, "home")])
def test_lost_mail_is_secured_before_any_sync_even_if_new_mail_hides_the_loss(pair, bring_home, fate):
    del pair.here.mails[3]
    pair.delete(4)
    pair.here.deliver()
    pair.here.deliver()
    pair.mirror(bring_home=bring_home)
    assert pair.events[0] == (fate, 3) and pair.is_mirror()


@pytest.mark.parametrize("bring_home", [False, True])
@pytest.mark.parametrize(("lost_uid", "first_event"), [(21, ("kept", 3)), (7, "sync")])
def test_a_mail_that_may_have_been_moved_and_then_lost_is_not_taken_for_deleted(
    pair, lost_uid, first_event, bring_home
):
    pair.delete(3)
    pair.here.next_uid += 1
    pair.lost_arrivals = {(GUID, lost_uid)}
    pair.mirror(bring_home=bring_home)
    assert pair.events[0] == first_event and pair.is_mirror()


def test_a_mail_that_is_lost_during_the_sync_is_kept_afterwards(pair):
    pair.here.deliver()
    pair.during_sync = lambda: pair.here.mails.pop(3, None)
    pair.mirror()
    assert 3 in pair.there.mails
    pair.mirror()
    assert ("kept", 3) in pair.events and pair.is_mirror()


@pytest.mark.parametrize("step", [1, 1000])
def test_only_an_expunge_without_a_guid_is_left_out_of_dsync_s_stream(step):
    header = b"VERSION\tdsync\t3\t5\nCtype\tuid\tguid\nMguid\tstream\n.\n"
    lost = b"Ce\t3\t\x02\nCe\t4\n"
    others = b"Ce\t5\tabc\nCf\t6\nMabc\t\nCe\t7\n..\r\nCe\t8\r\n.\r\nMabc\n"
    stream = header + lost + others + lost
    loss_filter = LossFilter()
    assert b"".join(loss_filter.feed(stream[at : at + step]) for at in range(0, len(stream), step)) == header + others


@pytest.mark.parametrize("task", [{}, {"bring_home": True}, {"sets_aside": True}])
def test_lost_mail_that_fits_nowhere_stays_in_place_and_new_mail_is_still_copied(pair, monkeypatch, task):
    def refuse(*_):
        raise NoRoom("there is no room")

    monkeypatch.setattr(rescue, "bring_home", refuse)
    monkeypatch.setattr(rescue, "set_aside", refuse)
    pair.can_keep = False
    del pair.here.mails[3]
    pair.here.deliver()
    assert not pair.mirror(**task).is_held and {3, 21} <= pair.there.mails.keys()
    assert [(loss.user, loss.mails) for loss in losses.current(pair.mount)] == [("ann", 1)]


def test_a_far_disk_without_room_gets_no_mail_but_still_follows_deletions(pair):
    pair.is_short = True
    pair.delete(3)
    del pair.here.mails[4]
    pair.here.deliver()
    with pytest.raises(HamailError):
        pair.compare()
    assert pair.there.mails.keys() & {3, 4, 21} == {4} and losses.current(pair.mount)
    pair.is_short = False
    pair.compare()
    assert pair.is_mirror()


def test_what_a_merge_has_left_is_kept_although_a_client_seems_to_have_deleted_it(pair):
    losses.note(pair.mount, losses.Loss(user="ann", kept_in=losses.FAR_COPY, cause="a merge has failed"))
    pair.delete(3)
    pair.compare()
    assert pair.events[0] == ("kept", 3)


@pytest.mark.parametrize("is_full", [False, True])
@pytest.mark.parametrize("is_lost", [False, True])
def test_a_loss_or_a_large_deletion_waits_for_the_count(pair, is_full, is_lost):
    if is_lost:
        del pair.here.mails[3]
    else:
        pair.delete(1, 2, 3)
    with pytest.raises(CountFirst):
        (pair.compare if is_full else pair.mirror)(has_counted=False)
    assert not pair.events


def test_in_a_sharp_drop_only_new_mail_is_copied(pair):
    pair.drop = "a drop"
    pair.delete(3)
    pair.here.deliver()
    assert pair.mirror().is_held and not pair.events and len(pair.there.mails) == 21


def test_a_mail_that_came_home_during_a_drop_is_kept_if_it_is_lost_again(pair, monkeypatch):
    def bring_back(*_, **__):
        pair.here.mails[21] = lost._replace(uid=21)
        pair.here.next_uid = 22
        return Rescue(1, set(), at_home=frozenset({pair.here.mails[21]}))

    lost = pair.here.mails.pop(3)
    pair.delete(4)
    pair.drop = "a drop"
    with monkeypatch.context() as patch:
        patch.setattr(rescue, "bring_home", bring_back)
        assert pair.compare(bring_home=True).is_held
    pair.drop = None
    del pair.here.mails[21]
    pair.compare()
    assert ("kept", 3) in pair.events


def test_in_a_sharp_drop_a_loss_on_the_far_side_still_makes_the_copy_incomplete(pair):
    pair.drop = "a drop"
    pair.delete(3, 4)
    del pair.there.mails[5]
    with pytest.raises(HamailError):
        pair.compare()
    assert pair.memory.is_incomplete and not pair.events


def test_interrupted_work_changes_nothing(pair):
    def interrupt():
        raise Interrupted("a restore has begun")

    pair.here.validity = 2
    with pytest.raises(Interrupted):
        pair.mirror(require_current=interrupt)
    assert not pair.events


@pytest.mark.parametrize("cause", ["hole", "validity", "next_uid"])
def test_a_diverged_folder_is_built_again(pair, cause):
    if cause == "hole":
        del pair.there.mails[3]
    else:
        setattr(pair.there, cause, 99)
    pair.here.deliver()
    pair.compare()
    assert pair.events == ["clear", "sync"] and pair.is_mirror()


def test_a_loss_on_the_far_side_shows_after_an_ordinary_sync(pair):
    del pair.there.mails[3]
    pair.here.deliver()
    assert pair.mirror().is_full and pair.is_mirror()


def test_a_sync_does_not_hide_that_something_else_has_changed_the_far_files(pair):
    pair.there.mails[3] = pair.there.mails[3]._replace(flags="\\Deleted")
    pair.here.deliver()
    assert pair.mirror(far_stamp="earlier").is_full and pair.is_mirror()


def test_the_only_readable_copy_is_kept_before_its_folder_is_built_again(pair):
    pair.unreadable = {5}
    del pair.there.mails[3]
    outcome = pair.compare()
    assert pair.events[:2] == [("kept", 5), "clear"] and len(outcome.skipped) == 1 and len(pair.there.mails) == 19


def test_a_mail_that_is_lost_just_before_its_folder_is_built_again_is_kept(pair, monkeypatch):
    monkeypatch.setattr(user_mirror.temporary_copies, "keep", lambda *_: {pair.here.mails.pop(5).guid})
    del pair.there.mails[3]
    pair.compare()
    assert pair.events[:2] == [("kept", 5), "clear"] and pair.is_mirror()


def test_a_folder_is_built_again_even_without_room_for_a_second_copy(pair, monkeypatch):
    monkeypatch.setattr(user_mirror.temporary_copies, "keep", lambda *_: (_ for _ in ()).throw(HamailError("no room")))
    del pair.there.mails[3]
    pair.compare()
    assert pair.is_mirror()


def test_flags_that_the_everyday_sync_leaves_are_replaced(pair):
    pair.there.mails[3] = pair.there.mails[3]._replace(flags="\\Deleted")
    pair.compare()
    assert pair.events == ["sync", "correct", "sync"] and pair.is_mirror()


def test_a_bad_mail_is_skipped_until_it_can_be_read(pair):
    pair.unreadable = {21}
    pair.here.deliver()
    pair.here.deliver()
    assert len(pair.mirror().skipped) == 1 and 22 in pair.there.mails
    pair.here.deliver()
    assert not pair.mirror().is_full
    pair.unreadable = set()
    assert pair.compare().skipped == [] and pair.is_mirror()


def test_the_exit_code_is_not_believed(pair):
    pair.is_stuck = True
    pair.here.deliver()
    with pytest.raises(dsync.SidesDiffer):
        pair.mirror()


def test_the_unused_uids_are_those_between_the_used_ones():
    assert unused_uids({2, 3, 7, 20}, 10) == "1:1,4:6,8:9" and not unused_uids({1, 2}, 3)


@pytest.mark.parametrize("row", ["x", f"INBOX\t1\t2\t3\t{'9' * 5000}\t{GUID}", "INBOX\t1\t2\t3\t4\t--help"])
def test_a_wrong_list_of_far_folders_is_an_error_of_that_user(monkeypatch, row):
    monkeypatch.setattr(dsync, "run_status", lambda *_: f"heading\n{row}\n")
    user = user_at("/srv/ann")
    user.namespaces[0]["separator"] = "/"
    with pytest.raises(HamailError):
        Sides(dsync.UserSync("dovecot.conf", ["ssh"], "ann", user), "oslo").their_folders()

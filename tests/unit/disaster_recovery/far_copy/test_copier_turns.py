"""The copier against the far server's real code. The work on one user is a fake, unlike in `test_copier.py`."""

import os
import shutil
import time

import msgspec
import pytest

from hamail.admin.ssh.session import Refusal
from hamail.core.model.jobs import INCOMPLETE, FarFacts
from hamail.disaster_recovery.far_copy import (
    account_refresh,
    changes,
    copier,
    dsync,
    link,
    protocol,
    restores,
    unmerged,
    user_copies,
)
from hamail.disaster_recovery.far_copy.mirror import users_to_copy
from hamail.disaster_recovery.far_copy.mirror.user_mirror import CountFirst, Interrupted, Outcome
from hamail.disaster_recovery.far_copy.protocol import StoreRecord
from hamail.services.dovecot.uid_raise import LAST_RAISE
from hamail.services.mail import drops
from hamail.system.errors import HamailError, SetupError
from hamail.system.holds import RESTORE_JOURNAL
from hamail.system.processes import boottime_s
from hamail.system.programs import Result
from tests.unit.disaster_recovery.far_copy.copying_kit import Copying
from tests.unit.disaster_recovery.far_copy.sites import user_at, write


@pytest.fixture
def copying(sites, monkeypatch):
    made = Copying(sites, monkeypatch)
    assert made.turns(2).good_ms <= 0, "nothing is known to be copied yet"
    assert made.turns().good_ms > 0 and sites.far.mails() == sites.main.mails()
    made.copied.clear()
    return made


def now_ms():
    return boottime_s() * 1000


def test_the_lag_holds_until_a_new_mail_is_copied_and_idle_users_are_left_alone(copying):
    copying.sites.main.deliver("ann", "new")
    delivered_ms = now_ms()
    assert copying.turns(1).good_ms <= delivered_ms
    assert copying.turns().good_ms >= int(delivered_ms) and copying.copied == [("ann", True)]
    assert 0 <= time.time() * 1000 - copying.sites.facts().good_ms < 600_000, "it has the time by its own clock"


def test_a_new_user_holds_the_lag_and_waits_for_the_accounts(copying):
    refreshes = copying.refreshes
    copying.sites.main.deliver("carol", "new")
    delivered_ms = now_ms()
    assert copying.turns(1).good_ms <= delivered_ms and not copying.copied
    copying.turns()
    assert "carol/new" in copying.sites.far.mails() and copying.refreshes == refreshes + 1


def test_mail_in_the_queue_holds_the_lag_or_is_counted(copying):
    write(copying.sites.main.queue / "active/A", b"", 0o700)
    write(copying.sites.main.queue / "hold/B", b"", 0o700)
    os.utime(copying.sites.main.queue / "active/A", (time.time() - 5, time.time() - 5))
    facts = copying.turns()
    assert facts.good_ms < now_ms() - 4000 and facts.queued == 1


@pytest.mark.parametrize(("error", "is_incomplete"), [(HamailError("full"), False), (dsync.SidesDiffer("no"), True)])
def test_a_failing_user_is_named_and_holds_the_lag(copying, monkeypatch, error, is_incomplete):
    copying.errors["ann"] = error
    for user in ("ann", "bob"):
        copying.sites.main.deliver(user, "new")
    delivered_ms = now_ms()
    facts = copying.turns()
    assert facts.error.startswith("ann: ") and facts.good_ms <= delivered_ms
    assert (facts.good_ms == INCOMPLETE) == is_incomplete and "bob/new" in copying.sites.far.mails()
    copying.errors.clear()
    monkeypatch.setattr(user_copies, "boottime_s", lambda: boottime_s() + 100)
    assert not copying.turns().error and "ann/new" in copying.sites.far.mails()


def test_a_failed_comparison_of_an_unchanged_user_is_not_forgotten(copying):
    copying.errors["ann"] = dsync.SidesDiffer("no")
    copying.start()
    assert copying.turns().good_ms == INCOMPLETE and ("ann", False) in copying.copied


def test_failing_accounts_are_named(copying):
    copying.accounts = Result("accounts", 1, stderr="no space")
    copying.copier.accounts.make_due()
    assert "no space" in copying.turns().error


def test_a_store_that_was_set_back_is_incomplete_and_filled_again(copying):
    shutil.rmtree(copying.sites.far.mount / "box")
    write(copying.sites.far.mount / ".hamail-far.json", "{}")
    assert copying.turns(1).good_ms == INCOMPLETE
    assert copying.turns().good_ms > 0 and copying.sites.far.mails() == copying.sites.main.mails()


def test_every_failing_user_is_named_whatever_the_fault(copying, capsys):
    for user, error in (("ann", HamailError("full")), ("bob", KeyError("a bug")), ("carol", OSError("broken"))):
        copying.errors[user] = error
        copying.sites.main.deliver(user, "new")
    facts = copying.turns()
    journal = capsys.readouterr().err
    assert [line.partition(":")[0] for line in facts.failing] == ["ann", "bob", "carol"]
    assert all(user in text for user in copying.errors for text in (facts.error, journal))


def test_loss_on_the_far_server_leads_to_a_full_comparison_of_that_user(copying):
    copying.settle()
    assert not copying.copied
    (copying.sites.far.mount / "box/bob/cur/old").unlink()
    copying.settle()
    assert copying.copied == [("bob", False)] and "bob/old" in copying.sites.far.mails()


def test_the_far_files_of_a_user_who_only_looks_changed_are_checked_too(copying):
    copying.copier.watch.make_due()
    copying.sites.main.deliver("bob", "new")
    copying.turns(1)
    assert "bob" in copying.copier.watch.running.result().inspections


def test_a_loss_that_a_sync_finds_is_reported_at_once_and_outlasts_the_copier(copying):
    def find_loss(memory, _task):
        memory.is_incomplete = True

    copying.during = find_loss
    copying.errors["ann"] = HamailError("the line is down")
    (copying.sites.far.mount / "box/ann/cur/old").unlink()
    assert copying.settle().good_ms == INCOMPLETE and not copying.sites.facts().good_ms
    copying.during = lambda *_: None
    copying.start()
    assert copying.turns(1).good_ms <= 0


def test_a_far_server_that_cannot_check_its_files_is_named(copying):
    copying.sites.forged["inspect"] = lambda _: {}
    assert copying.settle().error


def test_a_large_deletion_waits_for_a_count_that_began_later(copying):
    def ask_for_count(_memory, task):
        if not task.has_counted:
            raise CountFirst("wait")

    copying.during = ask_for_count
    for number in range(20):
        copying.sites.main.deliver("ann", f"new{number}")
    assert not copying.turns().error and len(copying.copied) == 2
    copying.during = lambda _memory, task: copying.errors.update({} if not task.has_counted else {"bob": OSError()})
    copying.sites.main.deliver("bob", "new")
    assert not copying.turns().error, "a count is good for one user, and once"


def test_a_sharp_drop_is_reported_and_held_users_are_compared_when_it_ends(copying):
    for number in range(20):
        copying.sites.main.deliver("ann", f"new{number}")
    copying.settle()
    copying.outcome = Outcome(mails=1, is_held=True)
    for file in copying.sites.main.mount.glob("box/ann/cur/new*"):
        file.unlink()
    assert copying.settle().drop
    copying.outcome = Outcome(mails=1)
    copying.copied.clear()
    drops.accept(copying.sites.main.mount, {})
    assert not copying.settle().drop and copying.copied == [("ann", False)]


def test_on_a_new_disk_the_far_server_s_mail_is_what_a_drop_is_measured_by(sites, monkeypatch):
    copying = Copying(sites, monkeypatch)
    for number in range(20):
        sites.far.deliver("ann", f"new{number}")
    assert copying.settle().drop


def test_the_marker_of_0_3_0_stops_everything_and_its_removal_accepts_the_drop(sites, monkeypatch):
    copying = Copying(sites, monkeypatch)
    for number in range(20):
        sites.far.deliver("ann", f"new{number}")
    write(link.folder_path(sites.store) / "emptied", "")
    with pytest.raises(SetupError):
        copying.settle()
    assert not copying.copied
    (link.folder_path(sites.store) / "emptied").unlink()
    assert not copying.settle().drop and copying.copied


def test_a_user_whose_mailbox_is_gone_is_left_alone_and_named(copying):
    shutil.rmtree(copying.sites.main.mount / "box/bob")
    copying.turns()
    assert "bob" in copying.settle().left_over and not copying.copied


@pytest.mark.parametrize("exact", [False, True])
def test_a_restore_pauses_the_copy_and_then_everybody_is_compared(copying, monkeypatch, exact):
    sites = copying.sites
    monkeypatch.setattr(users_to_copy, "Dovecot", lambda _: None)
    monkeypatch.setattr(users_to_copy, "find_new_user", lambda *found: user_at(sites.main.mount / "box" / found[-1]))
    write(sites.main.mount / RESTORE_JOURNAL, "{}")
    with pytest.raises(Interrupted):
        copying.tasks["ann"].require_current()
    with pytest.raises(SetupError):
        copying.turns(1)
    restores.note_restore(sites.store, exact=exact)
    (sites.main.mount / RESTORE_JOURNAL).unlink()
    shutil.rmtree(sites.main.mount / "box/bob")
    with pytest.raises(Interrupted):
        copying.tasks["ann"].require_current()
    assert copying.turns(1).good_ms == INCOMPLETE and copying.settle().good_ms > 0
    assert sorted(copying.copied) == [("ann", False)] + [("bob", False)] * (not exact)
    assert copying.tasks["ann"].bring_home != exact and restores.pending_restore(sites.store) is None


def test_older_data_on_the_storage_counts_as_a_restore_that_was_not_exact(copying):
    copying.copier.copies.save()
    write(copying.sites.main.mount / LAST_RAISE, "2000000")
    copying.start()
    assert copying.settle().good_ms > 0 and copying.tasks["ann"].bring_home


def test_an_unmerged_user_is_left_alone_and_counts_as_lacking(copying):
    unmerged.save_unmerged_users(copying.sites.store, {"ann": "no space"})
    copying.sites.main.deliver("ann", "new")
    assert "ann" in copying.settle().lacking and not copying.copied
    unmerged.save_unmerged_users(copying.sites.store, {})
    assert not copying.settle().lacking and "ann/new" in copying.sites.far.mails()


def test_skipped_mail_is_named_even_by_the_next_copier(copying):
    copying.outcome = Outcome(mails=1, skipped=["UID 7 in 'INBOX'"])
    copying.sites.main.deliver("ann", "bad")
    copying.turns()
    copying.copier.copies.save()
    copying.start()
    assert "UID 7" in copying.turns(1).lacking


def test_the_record_of_0_3_0_is_read(copying):
    class Released(msgspec.Struct, array_like=True):
        digests: protocol.FileDigests
        mails: int
        compared_at: float

    released = msgspec.json.decode(msgspec.json.encode(copying.copier.copies.record.users["ann"]), type=Released)
    assert msgspec.json.decode(msgspec.json.encode(released), type=user_copies.CopiedUser).mails == 1


def test_mail_without_any_user_is_an_error_and_mail_without_its_user_is_named(copying, monkeypatch):
    users = changes.list_users(copying.sites.store)
    monkeypatch.setattr(changes, "all_users", lambda _: {"ann": users["ann"]})
    copying.start()
    facts = copying.turns()
    assert facts.ownerless.endswith("box/bob") and facts.ownerless in facts.lacking
    monkeypatch.setattr(changes, "all_users", lambda _: {})
    copying.start()
    with pytest.raises(SetupError):
        copying.turns(1)


def test_nothing_is_copied_after_a_takeover_and_the_state_of_a_merge_is_reported(copying):
    sites = copying.sites
    sites.take_over()
    good_ms = copying.copier.facts.good_ms
    sites.main.deliver("ann", "stranded")
    facts = copying.turns()
    assert (facts.taken_over, facts.good_ms, facts.merge_unfinished, copying.copied) == (True, good_ms, False, [])
    merge = sites.connect()
    merge.ask(protocol.SURVEY)
    merge.ask(protocol.CLOSE)
    facts = copying.turns(1)
    assert facts.closed and facts.merge_unfinished and facts.merge_running
    merge.close()
    facts = copying.turns(1)
    assert facts.merge_unfinished and not (facts.closed or facts.merge_running)
    sites.merge()
    facts = copying.turns()
    assert not (facts.taken_over or facts.merge_unfinished) and ("ann", False) in copying.copied


def test_the_far_server_cannot_make_the_copy_look_fresh(copying):
    copying.errors["ann"] = HamailError("full")
    copying.sites.main.deliver("ann", "new")
    delivered_ms = now_ms()
    forged = FarFacts(server="rome", good_ms=1 << 50, taken_over=False)
    copying.sites.forged["report"] = lambda _, turn: StoreRecord(turn=turn + 1, heard_ms=1 << 50, facts=forged)
    facts = copying.turns()
    assert facts.server == "oslo" and facts.good_ms <= delivered_ms


def test_a_refusal_makes_the_copy_incomplete_and_a_broken_line_does_not():
    facts = FarFacts(good_ms=5, merge_running=True)
    assert copier.facts_after_error(facts, Refusal("empty")) == FarFacts(good_ms=INCOMPLETE, error="empty")
    assert copier.facts_after_error(facts, OSError("down")) == FarFacts(good_ms=5, error="down")


def test_a_changed_sieve_script_is_noticed(copying):
    write(copying.sites.main.mount / "box/ann/filter.sieve", "keep;")
    copying.turns()
    assert copying.tasks["ann"].have_scripts_changed and len(copying.copied) == 1


def test_the_accounts_are_refreshed_regularly(copying, monkeypatch):
    refreshes = copying.refreshes
    monkeypatch.setattr(account_refresh, "boottime_s", lambda: boottime_s() + 86_400)
    copying.turns()
    assert copying.refreshes == refreshes + 1

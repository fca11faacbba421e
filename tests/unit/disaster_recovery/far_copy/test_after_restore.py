"""Restored mail meets a fault before the far server has it again, with two real Dovecots and the real commands."""

import os
from unittest.mock import patch

import pytest

from hamail.disaster_recovery.far_copy import restores
from hamail.disaster_recovery.far_copy.far_mail import FarMail
from hamail.disaster_recovery.far_copy.mirror import rescue
from hamail.disaster_recovery.far_copy.mirror.last_copies import LastCopies
from hamail.disaster_recovery.far_copy.mirror.messages import DAMAGED
from tests.unit.disaster_recovery.backup.room import MOUNT, inside
from tests.unit.disaster_recovery.far_copy.mirror_rooms import Mirror, follow_advice, lose_mail, mail_files, noted
from tests.unit.disaster_recovery.far_copy.two_rooms import UNREACHABLE

pytestmark = [pytest.mark.privileged, pytest.mark.slow, pytest.mark.needs("dovecot")]
PRECIOUS = ("body", "TOKEN-precious")
RESTORE = ("restore", "ann", "--backup", "far-copy", "--in-place", "--yes")


def with_lost_mail(is_noticed: bool = True, others: int = 20) -> Mirror:
    sites = Mirror("maildir", ["ann"])
    sites.main.fill(others)
    sites.save("ann", "precious")
    sites.settle()
    lose_mail(sites, "ann", "precious")
    if is_noticed:
        sites.settle()
    return sites


def move_to_trash(sites: Mirror) -> None:
    sites.do("ann", "move", "Trash", "mailbox", "INBOX", *PRECIOUS)


def damage(sites: Mirror) -> None:
    (file,) = mail_files(sites.main.home("ann"), "precious")
    os.truncate(file, 0)


def expect_return(sites: Mirror) -> None:
    """An alert must name the one mail, and its advice must bring it back to both sites.

    As the manual advises, a mail that cannot be read is deleted after the restore.
    """
    sites.settle()
    assert sites.kept("ann") == ["precious"] and noted() == {"ann": 1}
    follow_advice(sites)
    sites.do("ann", "expunge", "mailbox", "*", "keyword", DAMAGED)
    sites.expect_mirror("ann")
    assert mail_files(sites.main.home("ann"), "precious") and mail_files(sites.far.home("ann"), "precious")
    assert not noted() and not sites.kept("ann")


def damaged(is_noticed: bool, is_moved: bool) -> None:
    sites = with_lost_mail(is_noticed)
    sites.hamailctl(*RESTORE).check()
    if is_moved:
        move_to_trash(sites)
    damage(sites)
    expect_return(sites)


@pytest.mark.parametrize(("is_noticed", "is_moved"), [(True, False), (True, True), (False, False)])
def test_a_last_copy_stays_if_the_restored_mail_is_damaged(is_noticed, is_moved) -> None:
    inside(damaged, is_noticed, is_moved)


def damaged_after_drop() -> None:
    sites = with_lost_mail(is_noticed=False, others=200)
    for file in mail_files(sites.main.home("ann"))[:150]:
        file.unlink()
    sites.do("ann", "force-resync", "*")
    assert sites.settle().drop
    follow_advice(sites)
    damage(sites)
    expect_return(sites)


def test_a_last_copy_stays_if_one_mail_is_damaged_after_the_restore_of_a_sharp_drop() -> None:
    inside(damaged_after_drop)


def gone(is_moved: bool, is_deleted: bool) -> None:
    sites = with_lost_mail()
    follow_advice(sites)
    UNREACHABLE.touch()
    sites.settle()
    if is_moved:
        move_to_trash(sites)
    if is_deleted:
        sites.do("ann", "expunge", "mailbox", "*", *PRECIOUS)
    else:
        lose_mail(sites, "ann", "precious")
    UNREACHABLE.unlink()
    sites.expect_mirror("ann")
    if is_deleted:
        assert not sites.kept("ann") and not noted()
    else:
        expect_return(sites)


@pytest.mark.parametrize(("is_moved", "is_deleted"), [(False, False), (True, False), (False, True), (True, True)])
def test_a_restore_does_not_accept_a_second_loss_but_the_user_may_delete_the_mail(is_moved, is_deleted) -> None:
    inside(gone, is_moved, is_deleted)


def restored_for_another_user() -> None:
    sites = Mirror("maildir", ["ann", "bob"])
    sites.main.fill(20)
    sites.save("ann", "precious")
    sites.settle()
    lose_mail(sites, "ann", "precious")
    sites.settle()
    sites.hamailctl("restore", "ann", "--backup", "far-copy", "--to", "bob", "--yes").check()
    sites.expect_mirror("ann", "bob")
    assert sites.far.tokens("bob", *PRECIOUS) == ["precious"]
    assert not noted() and not sites.kept("ann")


def test_a_restore_into_another_users_mailbox_ends_the_loss() -> None:
    inside(restored_for_another_user)


def lost_during_restore() -> None:
    sites = with_lost_mail()
    settle = FarMail.settle

    def lose_and_settle(*arguments) -> None:
        lose_mail(sites, "ann", "precious")
        settle(*arguments)

    with patch.object(FarMail, "settle", lose_and_settle):
        follow_advice(sites)
    expect_return(sites)


def test_a_last_copy_stays_if_the_mail_vanishes_again_before_the_restore_ends() -> None:
    inside(lost_during_restore)


def interrupted_after_sync() -> None:
    sites = with_lost_mail()
    follow_advice(sites)
    move_to_trash(sites)
    lose_mail(sites, "ann", "precious")
    sites.kill_copier()  # Only a new process has the patch.
    with patch.object(LastCopies, "release", side_effect=OSError("The copier is interrupted.")):
        assert sites.settle().error
    sites.kill_copier()
    expect_return(sites)


def test_an_interrupted_copier_remembers_the_second_loss_of_a_moved_mail() -> None:
    inside(interrupted_after_sync)


def lost_after_coming_home() -> None:
    sites = with_lost_mail()
    sites.kill_copier()
    restores.note_restore(sites.main.store, exact=False)
    bring_home = rescue.bring_home

    def bring_home_and_lose(*arguments) -> rescue.Rescue:
        done = bring_home(*arguments)
        lose_mail(sites, "ann", "precious")
        return done

    with patch.object(rescue, "bring_home", bring_home_and_lose):
        sites.settle()
    sites.kill_copier()
    expect_return(sites)


def test_a_last_copy_stays_if_the_mail_vanishes_after_the_copier_has_brought_it_home() -> None:
    inside(lost_after_coming_home)


def far_disk_full() -> None:
    sites = with_lost_mail()
    sites.kill_copier()
    sites.far.run("mkdir", "/run/small")
    sites.far.run("mount", "-t", "tmpfs", "-o", "size=32m,mode=755", "none", "/run/small")
    sites.far.run("cp", "-a", f"{MOUNT}/.", "/run/small")
    sites.far.run("mount", "--bind", "/run/small", MOUNT)
    sites.expect_mirror("ann")
    follow_advice(sites)
    ballast = f"{MOUNT}/.hamail-ballast"
    sites.far.run("sh", "-c", f"fallocate -l $(($(df --output=avail -B1 {MOUNT} | tail -1) - 600000)) {ballast}")
    facts = sites.settle()
    assert not sites.far.tokens("ann", *PRECIOUS) and facts.error and facts.good_ms < 0, facts
    sites.far.run("rm", ballast)
    sites.kill_copier()
    sites.expect_mirror("ann")


def test_a_full_far_server_has_no_complete_copy_while_it_makes_room_for_restored_mail() -> None:
    inside(far_disk_full)

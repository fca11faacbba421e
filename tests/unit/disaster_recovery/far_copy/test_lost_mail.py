"""Mail that the main site loses while the far server has it, with two real Dovecots and the real commands."""

import shutil

import pytest

from hamail.admin.mail_store import room
from hamail.admin.ssh.session import Refusal
from hamail.disaster_recovery.far_copy import protocol, restores
from hamail.disaster_recovery.far_copy.mirror.messages import WANTED
from hamail.disaster_recovery.far_copy.mirror.sides import Sides
from hamail.disaster_recovery.mailbox import scratch
from hamail.disaster_recovery.set_aside import entries
from hamail.services.mail import losses
from tests.unit.disaster_recovery.backup.room import MOUNT, WORK, inside
from tests.unit.disaster_recovery.far_copy.mirror_rooms import (
    Mirror,
    follow_advice,
    leave_spare,
    lose_mail,
    mail_files,
    noted,
)
from tests.unit.disaster_recovery.far_copy.two_rooms import UNREACHABLE
from tests.unit.services.support import sh

pytestmark = [pytest.mark.privileged, pytest.mark.slow, pytest.mark.needs("dovecot")]
ONE_FILE_EACH = "mdbox_rotate_size = 100"
USERS = ["ann", "bob", "carl", "dora", "eva"]


def lost_mailbox(form: str, is_copier_first: bool) -> None:
    sites = Mirror(form, USERS)
    tokens = sites.main.fill(5)["eva"]
    sites.hamailctl("backup", "run").check()
    for token in ("late1", "late2"):
        sites.save("eva", token)
    sites.settle()
    shutil.rmtree(sites.main.home("eva"))
    wanted = [*tokens, "late1", "late2"]
    if is_copier_first:
        sites.settle()
        assert noted() == {"eva": 7} and not sites.main.home("eva").exists()
        sites.save("eva", "new")
        wanted.append("new")
        facts = sites.settle()
        assert not facts.error and noted() == {"eva": 7} and sites.far.tokens("eva") == sorted(wanted), facts
        follow_advice(sites)
    else:
        print(sites.hamailctl("restore", "eva", "--yes").check().text)
    assert sites.main.tokens("eva") == sorted(wanted) and not noted()
    assert not sites.far.tokens("eva", "keyword", WANTED), "A takeover would show that keyword to the user."
    assert {"late1", "late2"} <= set(sites.main.tokens("eva", "mailbox", "INBOX"))
    sites.expect_mirror("eva")
    assert not noted() and not sites.kept("eva") and not entries.list_entries([MOUNT])


@pytest.mark.needs("restic")
@pytest.mark.parametrize(("form", "is_copier_first"), [("maildir", False), ("maildir", True), ("mdbox", True)])
def test_the_restore_of_a_lost_mailbox_brings_home_what_only_the_far_copy_has(form, is_copier_first) -> None:
    inside(lost_mailbox, form, is_copier_first)


def lost_twice(form: str) -> None:
    sites = Mirror(form, ["ann"], extra=ONE_FILE_EACH)
    sites.main.fill(20)
    sh("cp", "-a", MOUNT / "home", WORK / "backup")
    sites.do("ann", "mailbox create", "Work/2026")
    sites.save("ann", "first", "Work/2026")
    sites.save("ann", "second")
    sites.settle()
    lose_mail(sites, "ann", "first")
    sites.expect_mirror("ann")
    assert noted() == {"ann": 1} and sites.kept("ann") == ["first"] and not entries.list_entries([MOUNT])
    sites.hamailctl("restore", "ann", "--backup", "far-copy", "--in-place", "--dry-run").check()
    sites.kill_copier()
    sites.expect_mirror("ann")
    assert noted() == {"ann": 1}
    follow_advice(sites)
    assert sites.main.tokens("ann", "mailbox", "Work/2026") == ["first"] and not noted()
    sites.expect_mirror("ann")
    assert not sites.kept("ann")

    lose_mail(sites, "ann", "second")
    sites.settle()
    (MOUNT / ".hamail-jobs" / losses.NOTES).unlink()  # The disk dies, and the notes with it.
    restores.note_restore(sites.main.store, exact=False)
    shutil.rmtree(MOUNT / "home")
    sh("cp", "-a", WORK / "backup", MOUNT / "home")
    sites.expect_mirror("ann")
    assert "second" in sites.main.tokens("ann", "mailbox", "INBOX") and not noted() and not sites.kept("ann")


@pytest.mark.parametrize("form", ["maildir", "mdbox"])
def test_the_last_copy_stays_on_the_far_server_and_outlasts_the_loss_of_the_mail_disk(form) -> None:
    inside(lost_twice, form)


def full_disk(after_restore: bool) -> None:
    scratch.SCRATCH = MOUNT / "node"
    sites = Mirror("maildir", ["ann", "bob"])
    sites.main.fill(30)
    for number in range(4):
        sites.save("bob", f"big{number}", "Trash", size=1_500_000)
    sites.settle()
    for file in mail_files(sites.main.home("bob"), "big"):
        file.unlink()
    if after_restore:
        restores.note_restore(sites.main.store, exact=False)
    leave_spare(2_000_000)
    spare = []
    sites.meanwhile = lambda: spare.append(room.spare_bytes(MOUNT))
    sites.save("bob", "new")
    sites.expect_mirror("bob")
    assert noted() == {"bob": 4} and len(sites.kept("bob")) == 4
    assert sites.hamailctl("restore", "bob", "--backup", "far-copy", "--yes").code and noted() == {"bob": 4}
    sites.hamailctl("storage", "accept-drop", "--user", "bob", "--yes").check()
    assert not noted()
    sites.expect_mirror("bob")
    assert not noted() and not sites.kept("bob") and min(spare) > 1_000_000


@pytest.mark.parametrize("after_restore", [False, True])
def test_lost_mail_never_fills_the_mail_disk(after_restore) -> None:
    inside(full_disk, after_restore, disk_mb=32)


def meant_deletions() -> None:
    sites = Mirror("maildir", ["ann"])
    tokens = sites.main.fill(30)["ann"]
    for token in ("spam1", "spam2", "spam3"):
        sites.save("ann", token, "Trash")
    sites.save("ann", "real")
    sites.settle()

    UNREACHABLE.touch()
    lose_mail(sites, "ann", tokens[0])
    sites.hamailctl("storage", "accept-drop", "--yes").check()
    lose_mail(sites, "ann", "spam1")
    UNREACHABLE.unlink()
    sites.expect_mirror("ann")
    assert sites.kept("ann") == ["spam1"], "only what was gone at that moment is given up"

    sites.hamailctl("storage", "accept-drop", "--folder", "Trash", "--always", "--yes").check()
    for token in ("spam2", "real"):
        lose_mail(sites, "ann", token)
    sites.expect_mirror("ann")
    assert sites.kept("ann") == ["real"] and noted() == {"ann": 1}

    sites.hamailctl("storage", "accept-drop", "--folder", "Trash", "--yes").check()
    sites.settle()
    lose_mail(sites, "ann", "spam3")
    sites.expect_mirror("ann")
    assert sites.kept("ann") == ["real", "spam3"] and noted() == {"ann": 2}
    assert sites.hamailctl("storage", "accept-drop", "--user", "nobody", "--yes").code


def test_an_administrator_can_declare_that_deletions_are_meant() -> None:
    inside(meant_deletions)


def far_server_that_cannot_move_mail() -> None:
    repair = Sides.repair

    def without_keeping(sides: Sides, request, *arguments):
        if request is protocol.KEEP_LOST:
            raise Refusal("it cannot move the mail")
        return repair(sides, request, *arguments)

    Sides.repair = without_keeping
    sites = Mirror("maildir", ["ann"])
    tokens = sites.main.fill(20)["ann"]
    sites.settle()
    for token, way_out in ((tokens[0], follow_advice), (tokens[1], None)):
        lose_mail(sites, "ann", token)
        sites.save("ann", f"after{token}")
        facts = sites.settle()
        assert facts.good_ms > 0 and noted() == {"ann": 1} and {token, f"after{token}"} <= set(sites.far.tokens("ann"))
        if way_out:
            way_out(sites)
        else:
            sites.hamailctl("storage", "accept-drop", "--user", "ann", "--yes").check()
        sites.expect_mirror("ann")
        assert not noted() and (token in sites.main.tokens("ann")) == bool(way_out)


def test_a_far_server_that_cannot_move_lost_mail_keeps_it_in_place() -> None:
    inside(far_server_that_cannot_move_mail)


def taken_over_with_lost_mail() -> None:
    sites = Mirror("maildir", ["ann"])
    tokens = sites.main.fill(20)["ann"]
    sites.settle()
    lose_mail(sites, "ann", tokens[0])
    sites.settle()
    sites.far_hamailctl("far", "takeover", "--yes").check()
    sites.settle()
    sites.hamailctl("far", "merge", "--yes").check()
    facts = sites.settle()
    assert sites.main.tokens("ann") == sites.far.tokens("ann") == sorted(tokens) and not noted() and not facts.error
    (folder,) = sites.main.doveadm("mailbox", "list", "-s", "-u", "ann", "hamail-lost-*").splitlines()
    assert sites.main.tokens("ann", "mailbox", folder) == [tokens[0]]


def test_a_merge_brings_lost_mail_home() -> None:
    inside(taken_over_with_lost_mail)

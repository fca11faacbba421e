"""A second fault meets mail that only the far server has, with two real Dovecots and the real commands."""

import os
import shlex
import shutil
import signal
from pathlib import Path
from unittest.mock import patch

import pytest

from hamail.disaster_recovery.far_copy import dsync, restores
from hamail.disaster_recovery.far_copy.mirror.messages import WANTED
from hamail.disaster_recovery.far_copy.mirror.sides import Sides
from hamail.services.mail import losses
from hamail.system.programs import ProgramError
from tests.unit.disaster_recovery.backup.room import MOUNT, WORK, inside
from tests.unit.disaster_recovery.far_copy.mirror_rooms import (
    KEPT,
    Mirror,
    follow_advice,
    leave_spare,
    lose_mail,
    mail_files,
    noted,
)
from tests.unit.services.support import sh

pytestmark = [pytest.mark.privileged, pytest.mark.slow, pytest.mark.needs("dovecot")]


def damaged_beside_last_copy(form: str, is_restore_killed: bool) -> None:
    sites = Mirror(form, ["ann"])
    sites.main.fill(20)
    sites.save("ann", "precious")
    sites.save("ann", "other", size=3000)
    sites.settle()
    lose_mail(sites, "ann", "precious")
    sites.settle()
    if is_restore_killed:  # That leaves the keyword on the last copy, so its flags change during the repair.
        with patch.object(dsync.UserSync, "fetch_folder", lambda *_: os.kill(os.getpid(), signal.SIGKILL)):
            assert sites.hamailctl("restore", "ann", "--backup", "far-copy", "--in-place", "--yes").code
        assert sites.far.tokens("ann", "keyword", WANTED) == ["precious"]
    (file,) = mail_files(sites.far.home("ann"), "other")
    os.truncate(file, file.stat().st_size - 1000)
    sites.kill_copier()
    sites.expect_mirror("ann")
    assert sites.kept("ann") == ["precious"] and noted() == {"ann": 1}
    follow_advice(sites)
    sites.expect_mirror("ann")
    assert {"precious", "other"} <= set(sites.main.tokens("ann")) and not noted() and not sites.kept("ann")


@pytest.mark.parametrize(("form", "is_restore_killed"), [("maildir", False), ("maildir", True), ("sdbox", True)])
def test_the_repair_of_another_far_file_leaves_the_last_copy_alone(form, is_restore_killed) -> None:
    inside(damaged_beside_last_copy, form, is_restore_killed)


def mdbox_with_unnoticed_loss(size: int = 3000) -> tuple[Mirror, Path]:
    """The main site goes back to older data. Return the far file that has the mail "precious" among older ones."""
    sites = Mirror("mdbox", ["ann"])
    sites.main.fill(20)
    sites.save("ann", "other", size=3000)
    sites.settle()
    sh("cp", "-a", MOUNT / "home", WORK / "backup")
    sites.save("ann", "precious", size=size)
    sites.settle()
    sites.kill_copier()
    shutil.rmtree(MOUNT / "home")
    sh("cp", "-a", WORK / "backup", MOUNT / "home")
    (file,) = mail_files(sites.far.home("ann"), "precious")
    return sites, file


def overwrite(file: Path, position: int, data: bytes) -> None:
    with file.open("r+b") as opened:
        opened.seek(position)
        opened.write(data)


def damage_other_mail(file: Path) -> None:
    overwrite(file, file.read_bytes().index(b"TOKEN-other") + 500, b"!!!!")


def expect_return(sites: Mirror) -> None:
    """An alert must name the loss, and its advice must bring the mail back."""
    sites.settle()
    assert losses.current(MOUNT)
    while current := losses.current(MOUNT):
        sites.hamailctl(*shlex.split(current[0].remedy)[1:], "--yes").check()
        assert len(losses.current(MOUNT)) < len(current)
    sites.expect_mirror("ann")
    assert sites.main.tokens("ann").count("precious") == 1 and not losses.current(MOUNT)


def unreadable_start() -> None:
    sites, file = mdbox_with_unnoticed_loss()
    overwrite(file, 0, bytes(512))
    sites.save("ann", "new")  # It takes the UID of the lost mail, so the folders look alike.
    for _ in range(3):
        assert sites.settle().error and mail_files(sites.far.home("ann"), "precious")
        sites.kill_copier()
    shutil.rmtree(sites.far.home("ann"))  # The error advises moving it away.
    sites.expect_mirror("ann")


def test_a_file_that_dovecot_cannot_open_stays_if_it_may_hold_a_last_copy() -> None:
    inside(unreadable_start)


def never_listed() -> None:
    sites, file = mdbox_with_unnoticed_loss()
    damage_other_mail(file)
    with patch.object(Sides, "their_listing", side_effect=ProgramError("The connection has broken.")):
        assert sites.settle().error
    assert mail_files(sites.far.home("ann"), "precious")
    sites.kill_copier()
    expect_return(sites)


def test_no_file_of_mdbox_is_discarded_unseen() -> None:
    inside(never_listed)


def no_room_after_restore() -> None:
    sites, file = mdbox_with_unnoticed_loss(size=1_500_000)
    restores.note_restore(sites.main.store, exact=False)
    damage_other_mail(file)
    leave_spare(1_000_000)
    sites.settle()
    assert noted() == {"ann": 1} and sites.kept("ann") == ["precious"]
    (MOUNT / "ballast").unlink()
    sites.kill_copier()
    sites.settle()
    if "precious" not in sites.main.tokens("ann"):
        expect_return(sites)


def test_a_last_copy_that_cannot_come_home_outlasts_the_repair_of_its_file() -> None:
    inside(no_room_after_restore, disk_mb=32)


def index_of_kept_folder_lost(is_copier_first: bool) -> None:
    sites, _ = mdbox_with_unnoticed_loss()
    sites.settle()
    sites.kill_copier()
    indexes = list(sites.far.home("ann").rglob(f"{KEPT}*/*/dovecot.index*"))
    assert indexes
    for index in indexes:
        index.unlink()
    if is_copier_first:
        sites.settle()
    follow_advice(sites)
    sites.expect_mirror("ann")
    assert sites.main.tokens("ann").count("precious") == 1 and not noted()


@pytest.mark.parametrize("is_copier_first", [False, True])
def test_a_last_copy_in_mdbox_is_found_again_if_its_folder_loses_its_index(is_copier_first) -> None:
    inside(index_of_kept_folder_lost, is_copier_first)

"""A mount point that belongs to the mail's user, with a real Dovecot and a real restic."""

import grp
import os
import stat
import subprocess
import time
from pathlib import Path
from unittest.mock import patch

import pytest

from hamail.disaster_recovery.backup import whole_backup
from hamail.disaster_recovery.backup.manifest import FOLDER, TREE
from hamail.services.filesystem import spool_locks
from hamail.services.filesystem.settings import is_unprotected
from hamail.system import private_folders
from tests.unit.disaster_recovery.backup.room import MOUNT, UID, USERS, Room, inside, is_2_4, mail
from tests.unit.disaster_recovery.backup.room_commands import RoomNode


def user_can(script: str) -> bool:
    done = subprocess.run(["sh", "-ec", script], user=UID, group=UID + 1, extra_groups=[], cwd=MOUNT, check=False)
    return done.returncode == 0


def give_to_user() -> None:
    """This is what an administrator's tool for configuration may do at any time."""
    os.chown(MOUNT, UID, UID)
    MOUNT.chmod(0o755)


def assert_protected() -> None:
    folders = [folder.name for folder in MOUNT.glob(".hamail-*") if folder.is_dir()]
    assert folders and not any(user_can(f"mv {name} away") for name in folders)
    assert user_can("mkdir new-domain; rmdir new-domain")
    assert private_folders.former_ownership(MOUNT).uid == UID


def backup_and_restore(is_from_released_version: bool) -> None:
    room = Room("maildir")
    room.fill(2)
    saved = room.tokens("ann")
    give_to_user()
    whole_backup.FILES = Path("/var/lib/hamail-restore")
    node = RoomNode(room)
    time.sleep(1.1)  # The plan's count compares whole seconds.
    protect_entries = private_folders.protect_entries
    if is_from_released_version:
        private_folders.protect_entries = lambda _: None
    node.hamailctl("backup", "run").check()
    private_folders.protect_entries = protect_entries
    assert (MOUNT / FOLDER / TREE).stat().st_uid == (UID if is_from_released_version else 0)

    room.doveadm("expunge", "-u", "ann", "mailbox", "INBOX", "all")
    give_to_user()
    node.hamailctl("restore", "--all", "--yes").check()
    assert room.tokens("ann") == saved
    assert_protected()


@pytest.mark.slow
@pytest.mark.parametrize("is_from_released_version", [False, True])
def test_after_a_restore_the_user_can_add_mailboxes_but_cannot_replace_root_s_folders(is_from_released_version):
    inside(backup_and_restore, is_from_released_version, disk_mb=32)


def deliver(user: str) -> None:
    subprocess.run(["doveadm", "save", "-u", user], input=mail(user), check=True)


def setgid_mount_point() -> None:
    room = Room("maildir")
    room.fill(1)
    with USERS.open("a") as users:
        users.write(f"new::{UID}:{UID}::{MOUNT}/new::\n")
    room.stop()
    room.start()
    os.chown(MOUNT, UID, UID)
    MOUNT.chmod(0o2750)
    RoomNode(room).hamailctl("backup", "run").check()
    assert_protected()
    deliver("new")
    assert room.tokens("new") == ["new"]
    assert not any(path.stat().st_mode & stat.S_IWGRP for path in (MOUNT / "new", *(MOUNT / "new").rglob("*")))


@pytest.mark.slow
def test_below_a_setgid_mount_point_dovecot_creates_mailboxes_that_the_group_may_not_write_to():
    inside(setgid_mount_point, disk_mb=32)


def mbox_spool() -> None:
    inbox = f"mail_inbox_path = {MOUNT}/%{{user}}" if is_2_4() else f"mail_location = mbox:~/mail:INBOX={MOUNT}/%u"
    os.chown(MOUNT, 0, grp.getgrnam("mail").gr_gid)
    MOUNT.chmod(0o2775)
    room = Room("mbox", extra=f"{inbox}\nmail_privileged_group = mail\nmbox_write_locks = dotlock fcntl")
    deliver("ann")
    RoomNode(room).hamailctl("backup", "run").check()
    assert MOUNT.stat().st_mode & stat.S_ISVTX
    (MOUNT / "ann.lock").touch()  # Root's mail reader has been killed.
    with patch.object(spool_locks, "STALE_S", -1):
        spool_locks.remove_stale(str(MOUNT))
    deliver("ann")
    deliver("bob")
    assert [(MOUNT / user).read_text().count("Message-ID") for user in room.users] == [2, 1]
    assert not list(MOUNT.glob("*.lock"))


@pytest.mark.slow
def test_dovecot_locks_creates_and_fills_mailboxes_in_a_spool_that_has_become_sticky():
    inside(mbox_spool, disk_mb=32)


def mount_point_with_readers() -> None:
    room = Room("maildir")
    room.fill(1)
    saved = room.tokens("ann")
    os.chown(MOUNT, UID, grp.getgrnam("mail").gr_gid)
    MOUNT.chmod(0o2755)
    whole_backup.FILES = Path("/var/lib/hamail-restore")
    node = RoomNode(room)
    time.sleep(1.1)  # The plan's count compares whole seconds.
    node.hamailctl("backup", "run").check()
    room.doveadm("expunge", "-u", "ann", "mailbox", "INBOX", "all")
    node.hamailctl("restore", "--all", "--yes").check()
    assert room.tokens("ann") == saved
    assert stat.S_IMODE(MOUNT.stat().st_mode) == 0o2755
    assert is_unprotected(MOUNT)

    subprocess.run(["chmod", "g-s", MOUNT], check=True)
    node.hamailctl("backup", "run").check()
    assert_protected()
    assert not is_unprotected(MOUNT)


@pytest.mark.slow
def test_a_mount_point_that_cannot_be_protected_is_reported_but_still_backed_up_and_restored():
    inside(mount_point_with_readers, disk_mb=32)

"""Restores on a disk that is nearly full, and on what earlier restores have left there."""

import json
import os
import shlex
import shutil
from unittest.mock import patch

import pytest

from hamail.admin.mail_store.room import is_short, spare_inodes
from hamail.disaster_recovery.restore.all_mail import duplicates
from hamail.disaster_recovery.restore.all_mail.storage import StorageSwap
from hamail.disaster_recovery.set_aside import entries
from hamail.services.mail import losses
from tests.unit.disaster_recovery.backup.room import MOUNT, Room, inside
from tests.unit.disaster_recovery.backup.room_commands import RoomNode, kill_with_children
from tests.unit.disaster_recovery.restore.kit import (
    REFUSED,
    all_tokens,
    append,
    back_up,
    leave_only,
    leave_room,
    restore,
)

pytestmark = pytest.mark.slow
MB = 1_000_000


def die(*_) -> None:
    kill_with_children(os.getpid())


def overwriting_again(form: str) -> None:
    room = Room(form)
    room.fill(1)
    node = RoomNode(room)
    first = back_up(node)
    for number in range(6):
        append(room, "ann", "Archive", f"large{number}", MB)
    if form == "maildir":
        leave_room(3 * MB)  # The newer mail is then linked instead of copied.
    restore(node, "--all", "--backup", first)
    if form != "maildir":
        leave_room(3 * MB)
    for attempt in range(2):
        back_up(node)
        append(room, "bob", "INBOX", f"newer{attempt}")
        expected = all_tokens(room)
        assert node.hamailctl("restore", "--all", "--yes").code == REFUSED
        if attempt:
            with patch.object(duplicates, "link_again", die):
                assert node.hamailctl("restore", "--all", "--overwrite", "--yes").code
        done = restore(node, "--all", *([] if attempt else ["--overwrite"]))
        assert (done["given_up"], done["discarded"]) == (0, False)
        assert all_tokens(room) == expected
        assert not is_short(MOUNT)

    room.doveadm("expunge", "-u", "ann", "mailbox", "Archive", "header", "subject", "large0")
    (MOUNT / ".hamail-ballast").unlink()
    restore(node, "ann", "--backup", entries.list_entries([MOUNT])[-1].name, "--in-place")
    assert all_tokens(room) == expected, "the oldest set-aside mail must be whole again"


@pytest.mark.parametrize("form", ["maildir", "mdbox"])
def test_links_from_an_earlier_restore_cost_no_newer_mail(form):
    inside(overwriting_again, form, disk_mb=48)


def room_with_a_replaced_store(form: str = "maildir") -> tuple[Room, RoomNode]:
    """Since the backup, ann has deleted 4 MB of mail. bob has got a small mail and one of 5 MB."""
    room = Room(form)
    room.fill(1)
    for number in range(4):
        append(room, "ann", "Archive", f"saved{number}", MB)
    node = RoomNode(room)
    back_up(node)
    room.doveadm("expunge", "-u", "ann", "mailbox", "Archive", "all")
    room.doveadm("purge", "-u", "ann")
    shutil.rmtree(MOUNT / ".hamail-backup")
    append(room, "bob", "INBOX", "small")
    append(room, "bob", "INBOX", "large", 5 * MB)
    return room, node


def old_mail_first() -> None:
    room, node = room_with_a_replaced_store()
    noted, useless, old = (entries.begin_tree([MOUNT], "restore --all", {}, f"entry-{name}") for name in "abc")
    for entry in (noted, old):
        (entry.tree(MOUNT) / "mail").write_bytes(os.urandom(5 * MB))
    (useless.tree(MOUNT) / "mail").hardlink_to(noted.tree(MOUNT) / "mail")
    losses.note(MOUNT, losses.Loss(user="carl", kept_in=noted.name, cause="it is lost"))
    leave_room(MB)
    expected = all_tokens(room)
    for options in ([], ["--overwrite"]):
        done = node.hamailctl("restore", "--all", "--yes", *options)
        assert done.code == REFUSED and old.name in done.text and useless.name not in done.text, done.text
    assert all_tokens(room) == expected
    assert (noted.tree(MOUNT) / "mail").exists()
    shutil.rmtree(old.folder(MOUNT))
    restore(node, "--all")
    assert room.tokens("bob") == expected["bob"]


def test_old_set_aside_mail_that_frees_space_is_offered_before_newer_mail():
    inside(old_mail_first, disk_mb=40)


def into_the_reserve(form: str, usable: int) -> None:
    """The reserve is about 3 MB, and ext4 keeps as much again for root."""
    room, node = room_with_a_replaced_store(form)
    newer = room.tokens("bob")
    ballast = leave_only(usable)
    assert node.hamailctl("restore", "--all", "--yes").code == REFUSED
    done = json.loads(node.hamailctl("restore", "--all", "--overwrite", "--yes", "--json").output)
    assert (done["given_up"], done["discarded"]) == (0, False)
    assert is_short(MOUNT) and any(str(MOUNT) in warning for warning in done["warnings"])
    if form == "maildir" and shutil.disk_usage(MOUNT).free:
        assert room.tokens("bob") == newer and not losses.current(MOUNT), done["problems"]
    ballast.unlink()
    for loss in losses.current(MOUNT):
        restore(node, *shlex.split(loss.remedy)[2:])
    assert room.tokens("bob") == newer and len(room.tokens("ann")) == 5
    assert not losses.current(MOUNT)


@pytest.mark.parametrize(
    ("form", "usable"),
    [("maildir", 10 * MB), ("mdbox", 10 * MB), pytest.param("maildir", 5 * MB, id="only-for-root")],
)
def test_no_mail_is_deleted_to_keep_the_reserve_free(form, usable):
    inside(into_the_reserve, form, usable, disk_mb=64)


def last_resort() -> None:
    room, node = room_with_a_replaced_store()
    (large,) = (file for file in room.home("bob").rglob("*") if file.stat().st_size > MB)
    (MOUNT / ".hamail-other-link").hardlink_to(large)
    leave_only(2 * MB)
    expected = all_tokens(room)
    assert node.hamailctl("restore", "--all", "--overwrite", "--yes").code == REFUSED
    assert all_tokens(room) == expected

    (MOUNT / ".hamail-other-link").unlink()
    with patch.object(StorageSwap, "swap", die):
        assert node.hamailctl("restore", "--all", "--overwrite", "--yes").code
    assert restore(node, "--all", code=1)["given_up"] == 1
    assert room.tokens("bob") == [token for token in expected["bob"] if token != "large"]
    assert len(room.tokens("ann")) == 5
    assert [(loss.user, loss.mails) for loss in losses.current(MOUNT)] == [("bob", 1)]


def test_newer_mail_is_deleted_only_if_that_makes_room_and_only_as_far_as_needed():
    inside(last_resort, disk_mb=32)


def back_with_a_newer_backup() -> None:
    room, node = room_with_a_replaced_store("sdbox")
    older = room.repository().backups()[-1].short_id
    expected = room.tokens("bob")
    newer = back_up(node)
    shutil.rmtree(MOUNT / ".hamail-backup")
    ballast = leave_only(2 * MB)
    assert restore(node, "--all", "--overwrite", "--backup", older, code=1)["given_up"] == 1
    ballast.unlink()
    restore(node, "bob", "--backup", older, "--in-place")
    assert [(loss.user, loss.mails) for loss in losses.kept_in(MOUNT, losses.NOWHERE)] == [("bob", 1)]
    restore(node, "--all", "--backup", newer)
    assert room.tokens("bob") == expected and not losses.kept_in(MOUNT, losses.NOWHERE)


def test_deleted_mail_is_no_longer_lost_once_a_full_restore_has_brought_it_back():
    inside(back_with_a_newer_backup, disk_mb=48)


def junk_before_mail() -> None:
    room, node = room_with_a_replaced_store()
    (room.home("ann") / "small.sieve").write_text("keep;")
    (room.home("ann") / "core").write_bytes(os.urandom(4 * MB))
    leave_only(2 * MB)
    newer = room.tokens("bob")
    done = restore(node, "--all", "--overwrite")
    assert (done["given_up"], done["discarded"]) == (0, True)
    assert room.tokens("bob") == newer
    assert [path.name for path in room.home("ann").iterdir() if path.is_file()] == ["small.sieve"]


def test_other_files_go_before_newer_mail():
    inside(junk_before_mail, disk_mb=32)


def few_inodes() -> None:
    room = Room(users=["ann"])
    expected = room.fill(300)
    node = RoomNode(room)
    back_up(node)
    (MOUNT / ".hamail-ballast").mkdir()
    for number in range(spare_inodes(MOUNT) - 200):
        os.mknod(MOUNT / ".hamail-ballast" / str(number))
    append(room, "ann", "INBOX", "newer")
    assert node.hamailctl("restore", "--all", "--yes").code == REFUSED
    restore(node, "--all", "--overwrite")
    assert room.tokens("ann") == sorted([*expected["ann"], "newer"])

    room.doveadm("expunge", "-u", "ann", "mailbox", "*", "all")
    assert node.hamailctl("restore", "ann", "--yes").code == REFUSED
    assert not is_short(MOUNT)


def test_inodes_count_like_bytes():
    inside(few_inodes, disk_mb=32)


def beside_the_reserve() -> None:
    room = Room(users=["ann"])
    node = RoomNode(room)
    room.fill(1)
    back_up(node)
    for number in range(3):
        append(room, "ann", "Sent", f"large{number}", MB)
    (entry,) = restore(node, "--all", "--exact")["set_aside_names"]
    ballast = leave_room(4 * MB)
    assert node.hamailctl("restore", "ann", "--backup", entry, "--yes").code == REFUSED
    ballast.unlink()
    assert restore(node, "ann", "--backup", entry)["restored"] == 3


def test_mail_on_its_way_out_of_an_entry_does_not_take_the_reserve_either():
    inside(beside_the_reserve, disk_mb=32)

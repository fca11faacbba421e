"""One user's mail comes back from a backup, with a real Dovecot and restic: only what is missing, and only once."""

import os
import shutil
import subprocess
from collections import Counter
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import pytest

from hamail.disaster_recovery.mailbox import missing_mail, scratch
from hamail.disaster_recovery.restore.one_user.mailbox_restore import carry_out
from hamail.system.errors import HamailError, SetupError
from tests.unit.disaster_recovery.backup.restore_user_kit import (
    ODD,
    QUOTA_2_3,
    QUOTA_2_4,
    back_up_room,
    details,
    encrypted_room,
    expunge,
    new_procedure,
    restore,
    save,
    save_home,
)
from tests.unit.disaster_recovery.backup.room import (
    FORMS,
    MOUNT,
    UID,
    USERS,
    WORK,
    Room,
    back_up,
    inside,
    is_2_4,
    mail,
    tokens_in,
)


@contextmanager
def prepared(room):
    """Yield the plan of a restore that has been checked."""
    with new_procedure(room) as procedure, procedure.resources:
        procedure.check()
        yield procedure._plan


def files(folder=MOUNT):
    return {str(path): path.lstat().st_ctime_ns for path in folder.rglob("*") if ".hamail" not in str(path)}


def losses(form):
    room = Room(form, apart=True)
    room.fill(20)
    for number, folder in enumerate(ODD):
        save(room, folder, f"odd{number}")
    room.doveadm("flags", "add", "-u", "ann", "\\Flagged Label1", "mailbox", "INBOX", "uid", "1:2")
    room.doveadm("copy", "-u", "ann", "Sent", "mailbox", "INBOX", "uid", "1:2")
    if form.endswith("dbox"):
        room.doveadm("altmove", "-u", "ann", "mailbox", "Projects")
    before = details(room)
    back_up_room(room)
    room.doveadm("mailbox", "delete", "-u", "ann", "Projects")
    expunge(room, "INBOX", "uid", "1:2")
    expunge(room, "Sent", "uid", "5")  # So one mail is gone from both of its folders, and another from one.
    for number in (0, 2, 3, 4):
        expunge(room, "*", "subject", f"odd{number}")
    room.doveadm("move", "-u", "ann", "Trash", "mailbox", "Archive", "uid", "1:3")
    room.doveadm("purge", "-u", "ann")

    with prepared(room) as plan:
        assert {one.folder: one.missing for one in plan.document.folders if one.missing} == {
            **{"Projects": 4, "INBOX": 2, "Sent": 1},
            **{name: 1 for name in ODD if name != "ab"},
        }, plan.document.folders
        assert {one.folder: one.moved for one in plan.document.folders if one.moved} == {"Archive": {"Trash": 3}}
        untouched = files()
        saved = plan.mail.comparisons[0].saved
        saved.read()
        saved.run("force-resync", "*")
        assert files() == untouched
        # The first run, on another day, is interrupted after two folders.
        plan.mail.parent, real, calls = "Restored 2020-01-31", missing_mail.import_batch, iter(range(2))
        with (
            patch.object(missing_mail, "import_batch", lambda *given: (next(calls), real(*given))[1]),
            pytest.raises(StopIteration),
        ):
            carry_out(plan)
    assert restore(room, folder="Sent") == 1
    assert restore(room, folder="Sent") == 0
    assert restore(room) == 8
    assert details(room) == before
    assert room.tokens("ann", "mailbox", 'Restored */Größe "50%"') == ["odd3"]
    assert restore(room) == 0
    assert not list(scratch.SCRATCH.iterdir())


@pytest.mark.parametrize("form", FORMS)
def test_only_what_is_missing_comes_back_with_its_flags_and_only_once(form):
    inside(losses, form)


def lost_but_for_its_indexes(form):
    room = Room(form, users=["ann"], apart=True)
    tokens = room.fill(10)["ann"]
    back_up_room(room)
    shutil.rmtree(room.home("ann") / "mail")
    save(room, "INBOX", "newer")
    back_up(room.store, room.repository())
    assert restore(room, since_ms=0) == 10
    assert room.tokens("ann") == sorted([*tokens, "newer"])
    assert room.tokens("ann", "mailbox", "INBOX") == sorted([*tokens[::5], "newer"])


@pytest.mark.parametrize("form", FORMS)
def test_a_mailbox_is_lost_even_if_its_indexes_have_survived(form):
    inside(lost_but_for_its_indexes, form)


def other_mailbox():
    room = Room("maildir", users=("ann", "b%ob"))
    tokens = room.fill(10)
    back_up_room(room)
    home = MOUNT / "home" / "audit"
    home.mkdir(0o700)
    os.chown(home, UID + 1, UID + 1)
    form = "userdb_mail_driver=mbox userdb_mail_path=~/mail" if is_2_4() else "userdb_mail=mbox:~/mail"
    room.stop()
    USERS.write_text(f"audit::{UID + 1}:{UID + 1}::{home}::{form}\n")
    shutil.rmtree(room.home("b%ob"))
    room.start()
    with pytest.raises(SetupError):
        restore(room, "b%ob")
    assert restore(room, "b%ob", to="audit", search=["subject", tokens["b%ob"][3]]) == 1
    assert [restore(room, "b%ob", to="audit") for _ in range(2)] == [9, 0]
    assert room.tokens("audit") == sorted(tokens["b%ob"])


def test_a_deleted_users_mail_goes_to_a_mailbox_with_another_owner_and_format():
    inside(other_mailbox)


def refusals():
    room = Room("maildir", users=("ann", "new"), extra=QUOTA_2_4 if is_2_4() else QUOTA_2_3)
    save_home(room, "ann")
    save(room, "Old", "old", size=12_000)
    back_up_room(room)
    expunge(room, "Old")
    save(room, "INBOX", "new", size=12_000)
    save_home(room, "new")
    wrong = (
        *({"user": name} for name in ("nobody-at-all", "a*", "-A", "new")),
        *({"to": "nobody-at-all"}, {"folder": "Olt"}, {"folder": "*"}, {"search": ["sender", "x"]}, {}),
    )
    for request in wrong:
        with pytest.raises(SetupError):
            restore(room, **request)
    expunge(room, "INBOX")
    for module in (scratch, missing_mail):
        with patch.object(module, "room_in", lambda _: 0), pytest.raises(SetupError):
            restore(room)
    with patch.object(missing_mail, "import_batch", return_value=""), pytest.raises(HamailError) as lost:
        restore(room)
    assert lost.value.code == 1
    assert "Restored" not in room.doveadm("mailbox", "list", "-u", "ann")
    assert restore(room) == 1


def test_a_restore_that_cannot_work_is_refused_and_changes_nothing():
    inside(refusals)


NAMESPACES_2_3 = """mail_plugins = virtual lazy_expunge
namespace inbox {
  prefix = INBOX.
  separator = .
}
namespace virtual {
  prefix = Virtual.
  separator = .
  location = virtual:/mnt/work/virtual:INDEX=~/virtual
}
namespace public {
  type = public
  prefix = Public.
  separator = .
  location = maildir:/mnt/mail/home/public
}
namespace old {
  prefix = Old.
  separator = .
  location = mdbox:/mnt/mail/home/%2Mu/%u
}
plugin {
  lazy_expunge = INBOX.Expunged
}"""
NAMESPACES_2_4 = """mail_plugins = virtual lazy_expunge
lazy_expunge_mailbox = INBOX.Expunged
namespace inbox {
  prefix = INBOX.
  separator = .
}
namespace virtual {
  prefix = Virtual.
  separator = .
  mail_driver = virtual
  mail_path = /mnt/work/virtual
  mail_index_path = ~/virtual
}
namespace public {
  type = public
  prefix = Public.
  separator = .
  mail_path = /mnt/mail/home/public
}
namespace old {
  prefix = Old.
  separator = .
  mail_driver = mdbox
  mail_path = /mnt/mail/home/%{user | md5 | hexlify(2)}/%{user}
}"""


def namespaces():
    (WORK / "virtual/All").mkdir(parents=True)
    (WORK / "virtual/All/dovecot-virtual").write_text("*\n  all\n")
    room = Room("maildir", extra=NAMESPACES_2_4 if is_2_4() else NAMESPACES_2_3)
    save_home(room, "ann")
    folders = {"INBOX": "one", "INBOX.Work.2020": "two", "Old.Letters": "three", "Public.News": "four"}
    for folder, token in folders.items():
        save(room, folder, token)
    back_up_room(room)
    for folder in folders:
        expunge(room, folder)
    assert "one" in room.tokens("ann", "mailbox", "INBOX.Expunged")
    assert [restore(room, folder="inbox"), restore(room), restore(room)] == [1, 2, 0]
    for folder, token in {"INBOX": "one", "Work.2020": "two", "Old.Letters": "three"}.items():
        assert room.tokens("ann", "mailbox", f"INBOX.Restored %.{folder}") == [token]


def twins_and_a_virtual_folder():
    (WORK / "virtual/All").mkdir(parents=True)
    (WORK / "virtual/All/dovecot-virtual").write_text("*\n  all\n")
    room = Room("maildir", extra=NAMESPACES_2_4 if is_2_4() else NAMESPACES_2_3)
    save_home(room, "ann")
    save(room, "INBOX", "twin")
    save(room, "INBOX.Work", "twin")
    back_up_room(room)
    expunge(room, "INBOX.Work")
    assert [restore(room), restore(room)] == [1, 0]


def test_a_mail_in_a_virtual_folder_does_not_stand_for_a_deleted_copy_of_it():
    inside(twins_and_a_virtual_folder)


def test_prefixes_are_kept_and_only_the_users_own_namespaces_count():
    inside(namespaces)


def stored_in_the_clear():
    return any(b"TOKEN" in path.read_bytes() for path in (MOUNT / "home").rglob("*") if path.is_file())


def encrypted(form):
    room = encrypted_room(form)
    back_up_room(room)
    expunge(room, "INBOX")
    assert [restore(room), restore(room)] == [1, 0]
    expunge(room, "*")
    back_up_room(room)
    assert restore(room, since_ms=0) == 1
    assert (room.tokens("ann"), stored_in_the_clear()) == (["secret"], False)


@pytest.mark.parametrize("form", ["maildir", "mdbox"])
def test_encrypted_and_compressed_mail_comes_back_encrypted(form):
    inside(encrypted, form)


def attachments():
    new = "mail_ext_attachment_path = /mnt/mail/home/parts\nmail_ext_attachment {\n fs posix {\n }\n}"
    room = Room("sdbox", extra=new if is_2_4() else "mail_attachment_dir = /mnt/mail/home/parts")
    save_home(room, "ann")
    text = b"Content-Type: application/octet-stream\n" + mail("large", 300_000)
    subprocess.run(["doveadm", "save", "-u", "ann"], input=text, check=True)
    before = room.doveadm("fetch", "-u", "ann", "text", "all")
    assert any(path.is_file() for path in (MOUNT / "home/parts").rglob("*"))
    back_up_room(room)
    expunge(room, "INBOX")
    assert restore(room) == 1
    assert room.doveadm("fetch", "-u", "ann", "text", "all") == before


def test_attachments_come_back_from_their_own_folder():
    inside(attachments)


def damage():
    room = Room("maildir")
    tokens = room.fill(10)["ann"]
    first, second = sorted((room.home("ann") / "mail/cur").iterdir())
    os.truncate(first, 50)
    back_up_room(room)
    first.unlink()
    second.write_bytes(second.read_bytes().replace(b"TOKEN", b"XXXXX"))
    with prepared(room) as plan:
        assert [(lost.folder, lost.uid) for lost in plan.document.lost] == [("INBOX", 1)]
        assert [(one.missing, one.unreadable) for one in plan.document.folders if one.folder == "INBOX"] == [(1, 1)]
        assert carry_out(plan).document.restored == 1
    assert Counter(tokens) - Counter(room.tokens("ann")) == {tokens[0]: 1}


def test_a_damaged_live_mail_counts_as_missing_and_a_damaged_backup_gives_what_it_has():
    inside(damage)


def privacy():
    room = Room("maildir")
    room.fill(5)
    (room.home("ann") / "mail/.Linked").symlink_to(room.home("bob") / "mail/.Sent")
    back_up_room(room)
    left = scratch.SCRATCH / "run-killed"
    (left / "mail").mkdir(parents=True)
    with prepared(room) as plan:
        (root,) = scratch.SCRATCH.glob("*/backup-*")
        assert not left.exists()
        assert "Linked" not in [one.folder for one in plan.document.folders]
        scratch.scratch_places(room.store.mounts)
        paths = [path for path in root.rglob("*,S") if path.is_file()]
        read = subprocess.run(["cat", *paths], user=UID + 1, group=UID + 1, capture_output=True, check=False)
        assert (len(paths), tokens_in(read.stdout.decode())) == (5, [])
    assert not Path(root).exists()


def test_the_unpacked_mail_is_private_leads_nowhere_else_and_is_removed():
    inside(privacy)


def awkward_requests():
    room = Room("maildir", users=("ann",))
    save_home(room, "ann")
    for folder, token in (("L" * 240, "long"), ("M", "one"), ("M", "two"), ("N", "three")):
        save(room, folder, token)
    back_up_room(room)
    expunge(room, "*")
    assert restore(room, search=["subject", "one", "OR", "subject", "two"]) == 2
    with pytest.raises(HamailError) as failed:  # The first folder's name becomes too long for Maildir.
        restore(room)
    assert failed.value.code == 1
    assert room.tokens("ann") == ["one", "three", "two"]


def test_a_search_may_have_alternatives_and_a_failing_folder_does_not_hold_up_the_others():
    inside(awkward_requests)

"""Missing mail returns to its own folders with a real Dovecot, whatever limits apply, and one flaw costs one mail."""

import os
import shutil
from contextlib import contextmanager
from unittest.mock import patch

import pytest

from hamail.disaster_recovery.backup.unpacked import Unpacked, paths_to_fetch
from hamail.disaster_recovery.mailbox import missing_mail
from hamail.disaster_recovery.mailbox.missing_mail import MissingMail
from hamail.disaster_recovery.mailbox.scratch import scratch_folder
from hamail.services.dovecot.mailboxes.mail_reader import Mailbox
from hamail.services.dovecot.mailboxes.users import find_user
from tests.unit.disaster_recovery.backup.restore_user_kit import ODD, back_up_room, details, expunge, save, save_home
from tests.unit.disaster_recovery.backup.room import CONFIG, Room, inside, is_2_4, quiet

LIMITS_2_3 = """mail_plugins = quota acl
plugin {
  acl = vfile
  quota = count:q
  quota_vsizes = yes
  quota_rule = *:storage=2k
  quota_max_mail_size = 1k
}
"""
LIMITS_2_4 = """mail_plugins = quota acl
acl_driver = vfile
quota_mail_size = 1k
quota q {
  driver = count
  storage_size = 2k
}
"""


@contextmanager
def saved_and_live(room, backup):
    repository = room.repository()
    manifest = repository.manifest(backup)
    with scratch_folder(room.store.mounts, 0) as root:
        repository.restore(backup, paths_to_fetch(manifest, manifest.users["ann"]), root)
        with Unpacked(manifest, root, quiet).mailbox("ann", manifest.users["ann"], {}) as saved:
            yield saved, Mailbox.live(find_user([str(CONFIG)], "ann"), quiet)


def folders_and_subjects(room):
    return sorted(room.doveadm("-f", "tab", "fetch", "-u", "ann", "mailbox hdr.subject", "all").splitlines())


def lost_with_limits(form):
    room = Room(form, users=["ann"])
    room.fill(5)
    for number, folder in enumerate((*ODD, "Projects/2026")):
        save(room, folder, f"odd{number}", size=3000)
    room.doveadm("flags", "add", "-u", "ann", "\\Flagged Label1", "mailbox", "INBOX")
    before = details(room), folders_and_subjects(room)
    room.doveadm("flags", "add", "-u", "ann", "\\Deleted", "mailbox", "Sent")
    backup = back_up_room(room)
    shutil.rmtree(room.home("ann") / "mail")
    CONFIG.write_text(CONFIG.read_text() + (LIMITS_2_4 if is_2_4() else LIMITS_2_3))
    room.stop()  # A reload would return early, and end the next command's connection.
    room.start()
    room.doveadm("mailbox", "create", "-u", "ann", "Archive")
    room.doveadm("acl", "set", "-u", "ann", "Archive", "owner", "lookup", "read")
    for expected in (11, 0):
        with saved_and_live(room, backup) as (saved, live):
            mail = MissingMail(live)
            mail.compare(saved)
            assert (mail.add(), mail.lost()) == (expected, [])
    assert (details(room), folders_and_subjects(room)) == before
    assert "Projects/2026" in room.doveadm("mailbox", "list", "-s", "-u", "ann")


@pytest.mark.parametrize("form", ["maildir", "mdbox", "sdbox"])
def test_mail_returns_to_its_folders_in_spite_of_quota_size_limit_and_acl(form):
    inside(lost_with_limits, form)


def flaws():
    room = Room("maildir", users=["ann"])
    save_home(room, "ann")
    for token in ("kept", "cut", "resized", "poison", "plain"):
        save(room, "INBOX", token)
    files = {file.read_text().split("TOKEN-")[1].strip(): file for file in (room.home("ann") / "mail/new").iterdir()}
    os.truncate(files["cut"], 50)
    with files["resized"].open("a") as file:
        file.write("The size in this file's name is now wrong.\n")
    backup = back_up_room(room)
    expunge(room, "INBOX", "uid", "2:5")
    real_import = missing_mail.import_batch

    def import_batch(saved, live, batch, *more):
        return "it is refused" if any(mail.uid == 4 for mail in batch) else real_import(saved, live, batch, *more)

    with saved_and_live(room, backup) as (saved, live), patch.object(missing_mail, "import_batch", import_batch):
        unchanged = {mail for mail, guid in saved.guids().items() & live.guids().items() if guid}
        mail = MissingMail(live, ignored=unchanged)
        comparison = mail.compare(saved)
        assert mail.add() == 2, mail.lost()
        assert [(lost.folder, lost.uid) for lost in mail.lost()] == [("INBOX", 2), ("INBOX", 4)]
        assert mail.lost()[1].subject == "about poison"
        assert {one.uid for one in comparison.absent} == {2, 4}
        assert 1 not in {one.uid for one in (*saved.contents, *live.contents)}, "an unchanged mail is never read"
    room.doveadm("fetch", "-u", "ann", "text", "all", check=False)  # Dovecot now corrects the name with the wrong size.
    assert room.tokens("ann") == ["kept", "plain", "resized"]


def test_a_bad_mail_costs_only_itself_and_is_named():
    inside(flaws)

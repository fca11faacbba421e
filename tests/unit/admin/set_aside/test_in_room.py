"""Mail is set aside and opened again with a real Dovecot."""

import os
import re
import subprocess

import pytest

from hamail.admin.set_aside import entries
from hamail.admin.set_aside.keeping import keep_mails
from hamail.admin.set_aside.reading import has_mail_of, open_mailbox
from tests.unit.admin.backup.room import MOUNT, UID, Room, inside, is_2_4, quiet, tokens_in
from tests.unit.admin.mail_store.test_expunges_in_room import live
from tests.unit.services.support import sh

GLOBAL_KEY_2_3 = """mail_plugins = mail_crypt
plugin {
  mail_crypt_global_private_key = </etc/dovecot/mail.key
  mail_crypt_global_public_key = </etc/dovecot/mail.pub
  mail_crypt_save_version = 2
}"""
GLOBAL_KEY_2_4 = """mail_plugins = mail_crypt
crypt_global_public_key_file = /etc/dovecot/mail.pub
crypt_global_private_key main {
  crypt_private_key_file = /etc/dovecot/mail.key
}"""
USER_KEYS_2_3 = """mail_plugins = mail_crypt
mail_attribute_dict = file:%h/attributes
plugin {
  mail_crypt_curve = prime256v1
  mail_crypt_private_password = hidden
  mail_crypt_save_version = 2
}"""
USER_KEYS_2_4 = """mail_plugins = mail_crypt
mail_attribute {
  dict file {
    path = %{home}/attributes
  }
}
crypt_user_key_curve = prime256v1
crypt_user_key_password = hidden"""


def described(mailbox, *query):
    listing = mailbox.run("fetch", "mailbox guid flags date.received hdr.subject", *query).stdout
    return sorted(re.sub(r" ?\\Recent", "", listing).splitlines())


def files_in(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def chosen(form):
    room = Room(form, ["ann"])
    room.fill(10)
    room.doveadm("mailbox", "rename", "-u", "ann", "Projects", "Archive/Büro 1")
    room.doveadm("flags", "add", "-u", "ann", "\\Flagged Work", "uid", "1")
    source = live("ann")
    before = described(source, "uid", "1")
    assert keep_mails(room.store, source, source.guids("uid", "1").keys(), "a test") == []
    (entry,) = entries.list_entries([MOUNT])
    assert (entry.mails, list(entry.users)) == (5, ["ann"])
    stored = files_in(MOUNT / entries.FOLDER)
    with open_mailbox(room.store, entry, "ann", quiet) as mailbox:
        assert described(mailbox, "all") == before, (described(mailbox, "all"), before)
    assert files_in(MOUNT / entries.FOLDER) == stored
    assert subprocess.run(["ls", entry.folder(MOUNT)], user=UID, capture_output=True, check=False).returncode
    assert not os.listdir(MOUNT / ".hamail-scratch")


@pytest.mark.parametrize("form", ["maildir", "mdbox"])
def test_chosen_mails_keep_their_folders_flags_and_dates(form):
    inside(chosen, form)


def unreadable():
    room = Room("maildir", ["ann"])
    room.fill(10)
    source = live("ann")
    mails = source.guids().keys()
    next((room.home("ann") / "mail/cur").iterdir()).chmod(0)
    assert [mail.folder for mail in keep_mails(room.store, source, mails, "a test")] == ["INBOX"]
    assert entries.list_entries([MOUNT])[0].mails == 9


def test_an_unreadable_mail_is_returned_and_the_others_are_kept():
    inside(unreadable)


def make_global_key():
    sh("openssl", "genpkey", "-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-256", "-out", "/etc/dovecot/mail.key")
    sh("openssl", "pkey", "-in", "/etc/dovecot/mail.key", "-pubout", "-out", "/etc/dovecot/mail.pub")


def encrypted(keys):
    make_global_key()
    settings = {"global": (GLOBAL_KEY_2_3, GLOBAL_KEY_2_4), "user": (USER_KEYS_2_3, USER_KEYS_2_4)}
    room = Room("sdbox", ["ann"], extra=settings[keys][is_2_4()])
    tokens = room.fill(2)["ann"]
    source = live("ann")
    assert keep_mails(room.store, source, source.guids().keys(), "a test") == []
    assert not any(b"TOKEN" in content for content in files_in(MOUNT).values())
    with open_mailbox(room.store, entries.list_entries([MOUNT])[0], "ann", quiet) as mailbox:
        assert sorted(tokens_in(mailbox.run("fetch", "body", "all").stdout)) == tokens


@pytest.mark.parametrize("keys", ["global", "user"])
def test_encrypted_mail_stays_encrypted(keys):
    inside(encrypted, keys)


def tree(form, released):
    room = Room(form, ["ann", "bob"], apart=True)
    tokens = room.fill(5)["ann"]
    user = live("ann").user
    if released:
        target = MOUNT / ".hamail-restore/2026-01-01T10-00-00/storage"
        target.mkdir(parents=True)
    else:
        target = entries.begin_tree([MOUNT], "a test", {"ann": user}).tree(MOUNT)
    for name in ("home", "index", "alt"):
        (MOUNT / name).rename(target / name)
    (entry,) = entries.list_entries([MOUNT])
    assert has_mail_of(room.store, entry, "ann", user)
    stored = files_in(target)
    with open_mailbox(room.store, entry, "ann", quiet, user) as mailbox:
        assert sorted(tokens_in(mailbox.run("fetch", "body", "all").stdout)) == tokens
    assert files_in(target) == stored


@pytest.mark.parametrize(("form", "released"), [("maildir", True), ("mdbox", False), ("sdbox", False)])
def test_a_tree_is_read_without_being_changed(form, released):
    inside(tree, form, released)

"""Which mails and files count as newer than a backup."""

import os

import pytest

from hamail.disaster_recovery.backup.manifest import Manifest
from hamail.disaster_recovery.backup.repositories.readers import FileState
from hamail.disaster_recovery.restore.all_mail.duplicates import Duplicates
from hamail.disaster_recovery.restore.all_mail.newer_mail import files_below
from hamail.disaster_recovery.restore.all_mail.owners import Owners
from hamail.disaster_recovery.restore.all_mail.pairing import pair_by_guid
from hamail.services.dovecot.mailboxes.mails import Mail
from hamail.services.dovecot.mailboxes.users import User

CHANGED_S = 1_700_000_000


def listing(text: str) -> dict[Mail, bytes]:
    """Each word has a folder's letter, a UID and a GUID."""
    return {Mail(word[0], word[0], int(word[1])): word[2:].encode() for word in text.split()}


@pytest.mark.parametrize(
    ("former", "live", "lacking"),
    [
        ("I1a I2b", "I1a", "I2b"),
        ("A1a", "I1a", ""),  # It was moved.
        ("I1a A1a", "I1a", "A1a"),  # It was copied.
        ("A1a B1a", "I1a B7a", ""),  # An interrupted run has added the copy.
        ("I1b", "I1a", "I1b"),
        ("I1 I2", "I1a", "I2"),  # Their GUIDs cannot be read.
    ],
)
def test_each_restored_mail_stands_for_one_former_mail(former, live, lacking):
    pairing = pair_by_guid(listing(former), listing(live))
    assert pairing.lacking == listing(lacking).keys()
    assert not pairing.paired & pairing.lacking


@pytest.mark.parametrize(
    ("name", "size", "age_s", "has_twin"),
    [
        ("ann/new/1.a", 5, 0, True),
        ("ann/.Sent/cur/1.a:2,F", 5, 0, True),
        ("ann/cur/1.a:2,", 6, 0, False),  # The backup has it cut short.
        ("bob/cur/1.a:2,", 5, 0, False),  # Another user's mail has the same name.
        ("ann/cur/2.b:2,F", 5, 0, False),
        ("ann/storage/m.1", 5, 0, True),
        ("ann/storage/m.1", 6, 0, False),
        ("ann/storage/m.1", 5, -9, False),  # An emptied mailbox has used the name again.
        ("ann/storage/m.1", 5, 9, False),  # An older backup has been restored.
        ("ann/storage/dovecot.map.index", 5, 0, False),
    ],
)
def test_only_a_file_whose_mail_the_backup_has_may_be_deleted(tmp_path, name, size, age_s, has_twin):
    state = FileState(5, "2023-11-14T23:13:20.999999999+01:00")
    saved = {f"/m/ann/{path}": state for path in ("cur/1.a:2,", "storage/m.1", "storage/dovecot.map.index")}
    users = {user: User(uid=1, gid=1, home="", paths=[f"/m/{user}"]) for user in ("ann", "bob")}
    twins = Duplicates(saved, Owners(Manifest(cluster="c", group="mail", mounts=["/m"], users=users)))
    (tmp_path / name).parent.mkdir(parents=True)
    (tmp_path / name).write_bytes(bytes(size))
    os.utime(tmp_path / name, (0, CHANGED_S - age_s))
    assert [bool(twins.of(file)) for file in files_below(str(tmp_path), "/m")] == [has_twin]

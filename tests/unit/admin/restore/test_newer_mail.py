"""Which mails and files count as newer than a backup."""

import os

import pytest

from hamail.admin.mailbox.mail_reader import Mail
from hamail.admin.restore.carry_over import pair_by_guid
from hamail.admin.restore.newer_mail import SavedFiles, files_below

BACKUP_S = 1_700_000_000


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
        ("new/1.a", 5, -9, True),
        ("cur/2.b:2,F", 5, 9, False),
        ("storage/m.1", 5, 9, True),
        ("storage/m.1", 6, 9, False),
        ("storage/m.1", 5, -9, False),  # An emptied mailbox has used the name again.
        ("storage/dovecot.map.index", 5, 9, False),
    ],
)
def test_only_a_file_whose_mail_the_backup_has_may_be_deleted(tmp_path, name, size, age_s, has_twin):
    saved = SavedFiles(
        {f"/m/{path}": 5 for path in ("cur/1.a:2,", "storage/m.1", "storage/dovecot.map.index")}, BACKUP_S * 1000
    )
    (tmp_path / name).parent.mkdir()
    (tmp_path / name).write_bytes(bytes(size))
    os.utime(tmp_path / name, (0, BACKUP_S - age_s))
    assert [bool(saved.twin_of(file)) for file in files_below(str(tmp_path), "/m")] == [has_twin]

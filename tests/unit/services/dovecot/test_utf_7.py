"""Folder names in IMAP's modified UTF-7."""

import pytest

from hamail.services.dovecot.mailboxes import closed_folders, utf_7


@pytest.mark.parametrize(
    ("stored", "name"),
    [
        ("Entw&APw-rfe", "Entwürfe"),
        ("&U,BTFw-/&ZeVnLIqe-", "台北/日本語"),
        ("&2D3c7A-", "📬"),
        ("R&-D", "R&D"),
        ("R&D", "R&D"),
        ("&A- &APw-", "&A- ü"),
    ],
)
def test_valid_parts_are_decoded_and_all_others_stay(stored, name):
    assert utf_7.decode(stored) == name


def test_dsync_s_spelling_escapes_only_what_is_not_decoded():
    assert "Entwürfe 5%25 a%26b" in closed_folders.sync_without(["Entw&APw-rfe 5% a&b"], "/")

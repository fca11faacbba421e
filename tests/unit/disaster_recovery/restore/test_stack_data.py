"""A full restore keeps a suite's own data whenever that serves the users better than the backup's."""

import os

import pytest

from hamail.disaster_recovery.backup.manifest import Manifest
from hamail.disaster_recovery.restore.all_mail.restored_stack import Accounts, may_keep_data
from hamail.services.dovecot.mailboxes.users import User

BACKUP_S = 1_000_000


def manifest_with(*keys):
    user = User(uid=5000, gid=5000, home="/", paths=[], keys=list(map(str, keys)))
    return Manifest(cluster="lab", group="mail", mounts=["/srv/mail"], users={"anna": user})


@pytest.mark.parametrize(
    ("accounts", "is_kept"),
    [
        (Accounts(kept=["anna"]), True),
        (Accounts(kept=["anna"], newer=["ben"]), True),
        (Accounts(kept=["anna"], missing=["carl"], newer=["ben"]), True),
        (Accounts(kept=["anna"], missing=["carl"]), False),
        (Accounts(missing=["anna"], newer=["ben"]), False),
        (Accounts(), False),
    ],
)
def test_the_accounts_decide(accounts, is_kept):
    assert may_keep_data(accounts, manifest_with(), BACKUP_S * 1000) == is_kept


@pytest.mark.parametrize(("written_s", "is_kept"), [(BACKUP_S - 1, True), (BACKUP_S + 1, False), (None, False)])
def test_a_new_or_lost_key_could_not_read_the_restored_mail(tmp_path, written_s, is_kept):
    key = tmp_path / "key"
    if written_s:
        key.touch()
        os.utime(key, (written_s, written_s))
    assert may_keep_data(Accounts(kept=["anna"]), manifest_with(key), BACKUP_S * 1000) == is_kept

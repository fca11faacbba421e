"""Every mail in the backups of a release comes back with this version, through a real restic and a real Dovecot."""

import json
import shutil
from contextlib import ExitStack
from unittest.mock import patch

import msgspec
import pytest

from hamail.admin.procedure import runner
from hamail.disaster_recovery.backup.repositories.connection import Connection
from hamail.disaster_recovery.restore.one_user import backup_files, restore_request, restore_user
from tests.released.releases import WITH_BACKUPS
from tests.unit.compatibility.released_room import (
    STORAGE,
    comparable,
    empty_server,
    listed_mails,
    open_repository,
    served_mails,
)
from tests.unit.disaster_recovery.backup.room import UID, WORK, context_for, inside, quiet
from tests.unit.services.support import sh

pytestmark = [pytest.mark.slow, pytest.mark.needs("restic", "dovecot")]


def remove_all_mail(room):
    for user in room.users:
        shutil.rmtree(room.home(user), ignore_errors=True)


def restore_each_user(version):
    repository = open_repository(version)
    listed = json.loads((WORK / "backup-list.json").read_text())["backups"]
    for then, today in zip(listed, msgspec.to_builtins(repository.backups("lab", "mail")), strict=True):
        assert then.items() <= today.items()
    room = empty_server()
    restored = 0
    for backup_id, mails in listed_mails().items():
        remove_all_mail(room)
        for user in room.users:
            with ExitStack() as stack:
                context = context_for(room.store, repository, restore_user, stack)
                request = restore_request.UserRestoreRequest(user=user, backup_name=backup_id)
                done = runner.carry_out(restore_user.RestoreUser(context, request, show=quiet), yes=True)
            assert not done.damage
            restored += done.restored
        assert comparable(served_mails(room), with_uids=False) == comparable(mails, with_uids=False)
    return restored


def search_each_user(version):
    repository = open_repository(version)
    room = empty_server()

    def plan(user):
        with ExitStack() as stack:
            context = context_for(room.store, repository, restore_user, stack)
            request = restore_request.UserRestoreRequest(user=user, since_ms=0)
            procedure = restore_user.RestoreUser(context, request, show=quiet)
            runner.dry_run(procedure)
            return procedure.result()

    for user in room.users:
        room.doveadm("mailbox", "status", "-u", user, "messages", "INBOX")  # Otherwise the first plan creates it.
        with patch.object(backup_files, "_list_with_restic", side_effect=AssertionError):
            from_cache = plan(user)
        with patch.object(Connection, "cached_trees", return_value=None):
            assert from_cache == plan(user)
        contents = {mail["sha256"] for mails in listed_mails().values() for mail in mails if mail["user"] == user}
        assert from_cache.missing >= len(contents)


def restore_all_files(version):
    repository = open_repository(version)
    room = empty_server()
    restored = 0
    for backup_id, mails in listed_mails().items():
        remove_all_mail(room)
        backup = repository.choose("lab", "mail", name=backup_id)
        manifest = repository.manifest(backup)
        target = STORAGE / backup_id
        target.mkdir()
        repository.restore(backup, [manifest.in_tree(str(STORAGE))], target)
        for user in room.users:
            (saved,) = manifest.users[user].paths
            room.home(user).mkdir()
            sh("mv", target / str(manifest.in_tree(saved)).lstrip("/"), room.home(user) / "mail")
            sh("chown", "-R", f"{UID}:{UID}", room.home(user))
        assert comparable(served_mails(room), with_uids=True) == comparable(mails, with_uids=True)
        restored += len(mails)
    return restored


@pytest.mark.parametrize("release", WITH_BACKUPS, ids=str)
def test_a_restore_of_each_user_brings_back_every_mail(release):
    assert inside(restore_each_user, release.version) > 0


@pytest.mark.parametrize("release", WITH_BACKUPS, ids=str)
def test_a_search_finds_every_mail_whether_the_cache_or_restic_lists_the_files(release):
    inside(search_each_user, release.version)


@pytest.mark.parametrize("release", WITH_BACKUPS, ids=str)
def test_the_files_of_a_backup_are_whole_mailboxes_with_their_uids(release):
    assert inside(restore_all_files, release.version) > 0

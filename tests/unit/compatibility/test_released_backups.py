"""Every mail in the backups of a release comes back with this version, through a real restic and a real Dovecot."""

import hashlib
import imaplib
import json
import re
import shutil
from contextlib import ExitStack
from datetime import datetime
from pathlib import Path

import msgspec
import pytest

from hamail.admin.backup.repositories.repository import Repository
from hamail.admin.backup.user_restore import restore_user
from hamail.admin.mail_store.store import Store
from hamail.admin.procedure import runner
from tests.released.releases import WITH_BACKUPS
from tests.unit.admin.backup.room import MOUNT, UID, USERS, WORK, Room, context_for, inside, quiet, weaken_key
from tests.unit.services.support import sh

pytestmark = [pytest.mark.slow, pytest.mark.release, pytest.mark.needs("restic", "dovecot")]

STORAGE = Path("/srv/mail")  # The released cluster had its mail here.
SAME_SEPARATOR = "namespace inbox {\n  separator = .\n}"


def open_repository(version):
    (release,) = (release for release in WITH_BACKUPS if release.version == version)
    release.unpack_mail(WORK)
    password = (WORK / "backup-password").read_text().strip()
    weaken_key(WORK / "repository", password)
    return Repository({"RESTIC_REPOSITORY": str(WORK / "repository"), "RESTIC_PASSWORD": password})


def listed_mails():
    return json.loads((WORK / "backup-mails.json").read_text())


def empty_server():
    """Return a room whose users are those of the released cluster, and have their homes on its storage."""
    sh("mount", "-t", "tmpfs", "-o", "mode=755", "none", STORAGE.parent)
    STORAGE.mkdir()
    sh("mount", "--bind", MOUNT, STORAGE)
    users = sorted({mail["user"] for mails in listed_mails().values() for mail in mails})
    room = Room("maildir", users, extra=SAME_SEPARATOR)
    room.stop()
    USERS.write_text(USERS.read_text().replace(str(MOUNT), str(STORAGE)))
    room.start()
    room.store = Store(cluster="lab", group=room.store.group, mounts=(STORAGE,), source=room.store.source)
    return room


def remove_all_mail(room):
    for user in room.users:
        shutil.rmtree(room.home(user), ignore_errors=True)


def served_mails(room):
    """Return all mails as IMAP delivers them, in the form of the release's list."""
    found = []
    for user in room.users:
        with room.imap(user) as client:
            for line in client.list()[1]:
                if b"\\Noselect" not in line:
                    folder = line.decode().partition('"." ')[2].strip('"')
                    found += mails_in(client, user, folder)
    return found


def mails_in(client: imaplib.IMAP4, user, folder):
    _, (count,) = client.select(f'"{folder}"', readonly=True)
    for number in range(1, int(count) + 1):
        _, ((head, content), _) = client.fetch(str(number), "(UID FLAGS INTERNALDATE BODY.PEEK[])")
        fields = head.decode()
        flags = set(re.search(r"FLAGS \((.*?)\)", fields)[1].split()) - {"\\Recent"}
        yield {
            "user": user,
            "folder": folder,
            "uid": int(re.search(r"UID (\d+)", fields)[1]),
            "flags": sorted(flags),
            "received": re.search(r'INTERNALDATE "(.*?)"', fields)[1],
            "sha256": hashlib.sha256(content).hexdigest(),
        }


def comparable(mails, *, with_uids):
    """A restore of one user puts the folders below one of its own, and gives the mails new UIDs."""
    rows = []
    for mail in mails:
        folder = re.sub(r"^Restored [\d-]+\.", "", mail["folder"])
        received = datetime.strptime(mail["received"].strip(), "%d-%b-%Y %H:%M:%S %z")
        uid = mail["uid"] if with_uids else 0
        rows.append((mail["user"], folder, uid, mail["flags"], received, mail["sha256"]))
    return sorted(rows)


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
                request = restore_user.Request(user=user, backup_name=backup_id)
                done = runner.carry_out(restore_user.RestoreUser(context, request, show=quiet), yes=True)
            assert not done.damage
            restored += done.restored
        assert comparable(served_mails(room), with_uids=False) == comparable(mails, with_uids=False)
    return restored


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
def test_the_files_of_a_backup_are_whole_mailboxes_with_their_uids(release):
    assert inside(restore_all_files, release.version) > 0

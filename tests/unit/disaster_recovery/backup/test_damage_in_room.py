"""No command ends with success on a damaged repository. These tests use a real Dovecot and a real restic."""

import os
import shutil

import pytest

from hamail.disaster_recovery.backup import whole_backup
from tests.unit.disaster_recovery.backup.pair import REFUSED
from tests.unit.disaster_recovery.backup.restore_user_kit import expunge, save
from tests.unit.disaster_recovery.backup.room import WORK, Room, inside
from tests.unit.disaster_recovery.backup.room_commands import RoomNode
from tests.unit.disaster_recovery.backup.spoil import flip, locate

pytestmark = pytest.mark.slow


def damage_newest_backup(room: Room, fault: str) -> None:
    repository = room.repository()
    backup = repository.backups()[-1]
    files = (file for file in room.home("ann").rglob("*") if file.is_file() and "dovecot" not in file.name)
    (mail,) = [file for file in files if b"TOKEN-newer" in file.read_bytes()]
    path = repository.manifest(backup).in_backup(mail.parent if fault == "folder" else mail)
    pack, entry = locate(repository, backup, path)
    if fault == "missing pack":
        pack.unlink()
    elif fault == "short pack":
        os.truncate(pack, entry.offset + 1)
    elif fault == "index":
        flip(next((repository.folder / "index").iterdir()), 40)
    elif fault == "snapshot":
        flip(repository.folder / "snapshots" / backup.id, 40)
    else:
        flip(pack, entry.offset + 16)
    shutil.rmtree(repository.cache_folder)


def damaged(fault: str) -> None:
    whole_backup.FILES = WORK / "restored files"
    room = Room(users=["ann"])
    node = RoomNode(room)
    older = room.fill(3)["ann"]
    node.hamailctl("backup", "run").check()
    save(room, "Later", "newer")
    node.hamailctl("backup", "run").check()
    damage_newest_backup(room, fault)
    for words in (("restore", "ann", "--in-place", "--yes"), ("restore", "--all", "--yes")):
        expunge(room, "*")
        done = node.hamailctl(*words)
        print(done.text)
        assert done.code == (REFUSED if fault == "index" else 1), done.text
        assert room.tokens("ann") == ([] if fault == "index" else sorted(older)), done.text
    for words in (("drill", "restore", "--yes"), ("backup", "test")):
        done = node.hamailctl(*words)
        print(done.text)
        assert done.code, done.text


@pytest.mark.parametrize(
    ("fault", "suite"),
    [
        ("mail", "trixie"),
        ("folder", ""),
        ("missing pack", ""),
        ("short pack", "trixie"),
        ("index", "trixie"),
        ("snapshot", ""),
    ],
)
def test_restores_bring_back_what_restic_can_read_and_nothing_reports_success(fault, suite):
    inside(damaged, fault, suite=suite)

"""A restore from a damaged repository brings back all that the real restic can read, and names the rest."""

import os
import random
from pathlib import Path

import pytest

from hamail.disaster_recovery.backup.manifest import FOLDER, MANIFEST
from tests.unit.disaster_recovery.backup.pair import failure_of
from tests.unit.disaster_recovery.backup.real_restic import REPAIRING_SUITE, RealPair, without
from tests.unit.disaster_recovery.backup.spoil import flip, spoil

pytestmark = pytest.mark.slow


@pytest.fixture(params=["", REPAIRING_SUITE], ids=["own restic", "new restic"])
def pair(tmp_path, monkeypatch, request):
    pair = RealPair(tmp_path.resolve(), monkeypatch, request.param)
    pair.inbox = pair.deliver("ann", "INBOX", "a1", "a2", "a3")
    pair.deliver("bob", 'Timeout "alerts" \\ ö', "b1")
    return pair


def test_a_wrong_byte_costs_only_its_files_and_leaves_no_part_of_them(pair):
    large = pair.maildir("ann") / os.fsdecode(b"large \xff")
    large.write_bytes(random.Random(1).randbytes(9 << 20))
    linked = large.with_name("linked")
    linked.hardlink_to(large)
    backup = pair.back_up().backup
    files = pair.live_files()
    pair.spoil(backup, pair.inbox[1], one_bit=True)
    pair.spoil(backup, large, part=1)
    lost = sorted(map(pair.in_backup, (pair.inbox[1], large, linked)))
    assert pair.restored(backup) == (without(files, *lost), lost)
    assert sorted(pair.repository.find_damage(None).lost_in(backup)) == lost


def test_a_lost_folder_is_named_and_hides_no_other(pair):
    backup = pair.back_up().backup
    folder = pair.in_backup(pair.inbox[0].parent)
    home = pair.in_backup(pair.mount / "home")
    repository = pair.repository
    sizes = repository.files(backup, [home])
    pair.spoil(backup, pair.inbox[0].parent, one_bit=True)
    assert pair.restored(backup) == (without(pair.live_files(), *pair.inbox), [folder])
    assert repository.files(backup, [home]) == without(sizes, *pair.inbox) and repository.has_met_damage
    assert repository.totals(backup).size
    assert repository.find_damage(None).lost_in(backup) == [folder]


@pytest.mark.parametrize("fault", ["missing", "cut off", "dropped from the index"])
def test_a_lost_pack_costs_only_its_files_and_the_others_keep_their_metadata(pair, fault):
    def metadata(target):
        lost = pair.repository.restore(backup, [], target)
        top = target / pair.in_backup(pair.mount).relative_to("/")
        found = {str(path.relative_to(top)): path.lstat() for path in top.rglob("*")}
        facts = {path: (it.st_mode, it.st_uid, it.st_gid, round(it.st_mtime)) for path, it in found.items()}
        return facts, lost

    pair.inbox[0].parent.chmod(0o2750)
    os.utime(pair.inbox[0], (1e9, 1e9))
    (pair.maildir("ann") / "empty").touch()
    (pair.maildir("ann") / "link").symlink_to("/nowhere")
    pair.back_up()
    newer = pair.deliver("ann", "INBOX", "a4", "a5")
    backup = pair.back_up().backup
    expected, _ = metadata(pair.folder / "intact")
    last = max(newer, key=lambda mail: pair.locate(backup, mail)[1].offset)
    pair.break_pack(backup, last, "cut off" if fault == "cut off" else "missing")
    if fault == "dropped from the index":
        pair.repository.restic("rebuild-index")
    gone = [last] if fault == "cut off" else newer
    assert pair.restored(backup) == (without(pair.live_files(), *gone), sorted(map(pair.in_backup, gone)))
    facts, lost = metadata(pair.folder / "damaged")
    assert facts == without(expected, *gone)
    assert sorted(pair.repository.find_damage(None).lost_in(backup)) == lost


def test_a_lost_manifest_is_borrowed_from_the_nearest_backup_unless_all_else_is_lost_too(pair):
    pair.back_up()
    pair.deliver("cleo", "INBOX", "c1")
    backup = pair.back_up().backup
    spoil(pair.repository, backup, pair.mount / FOLDER / MANIFEST)
    repository = pair.repository
    repository.backups()
    manifest = repository.manifest(backup)
    assert sorted(manifest.users) == ["ann", "bob"] and manifest.problems and repository.has_met_damage
    spoil(pair.repository, backup, pair.mount / FOLDER)
    assert failure_of(lambda: repository.manifest(backup)).kind == "damaged"


def test_nothing_is_restored_while_an_index_file_is_damaged(pair):
    backup = pair.back_up().backup
    flip(pair.only_file("index"), 40)
    assert failure_of(lambda: pair.restored(backup)).kind == "damaged"
    assert pair.repository.find_damage(0).lost_in(backup) == [Path("/")]


def test_a_damaged_cache_is_no_damage(pair):
    def spoil_cache():
        for file in (pair.folder / "cache").glob("*/*/*/*"):
            flip(file, 20, 8)

    backup = pair.back_up().backup
    spoil_cache()
    assert pair.restored(backup) == (pair.live_files(), [])
    pair.back_up()
    spoil_cache()
    assert pair.back_up().backup.good
    assert len(pair.backups()) == 3 and not pair.repair().found

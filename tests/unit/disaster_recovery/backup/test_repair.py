"""`backup repair` with the real restic. What it can do depends on restic's version."""

import os
import shutil
import threading
from pathlib import Path

import msgspec
import pytest

from hamail.disaster_recovery.backup.manifest import FOLDER
from hamail.disaster_recovery.backup.repair import APPEND_ONLY, NOT_IN_PLAN, NOT_OURS
from hamail.disaster_recovery.backup.repositories import restic_repairs
from hamail.disaster_recovery.backup.repositories.connection import Connection
from hamail.services.backup import restic_versions
from tests.lab.rest_server import Server
from tests.unit.disaster_recovery.backup.real_restic import REPAIRING_SUITE, RealPair, without
from tests.unit.disaster_recovery.backup.spoil import flip, locate
from tests.unit.procedures.kit import files_in

pytestmark = pytest.mark.slow


@pytest.fixture
def suite():
    return REPAIRING_SUITE


@pytest.fixture
def pair(tmp_path, monkeypatch, suite):
    pair = RealPair(tmp_path.resolve(), monkeypatch, suite)
    pair.inbox = pair.deliver("ann", "INBOX", "a1", "a2", "a3")
    return pair


def assert_sound(pair):
    """restic itself must find nothing wrong, and must be able to prune without harm."""
    pair.repository.prune()
    pair.repository.check(None)
    assert not pair.record.damage


def assert_only_noted(pair):
    """The repair removes and changes nothing in the repository, and the damage is on record."""
    before = set(files_in(pair.vault_folder / "data"))
    result = pair.repair()
    assert result.remaining and result.advice and pair.record.damage == result.remaining
    assert before <= set(files_in(pair.vault_folder / "data"))
    return result


def delete(pair, mail):
    mail.unlink()
    pair.in_backup(mail).unlink()


@pytest.mark.parametrize("suite", ["", REPAIRING_SUITE], ids=["own restic", "new restic"])
@pytest.mark.parametrize("fault", ["wrong byte", "cut off", "empty", "missing", "folder", "index", "no index"])
def test_what_the_server_still_has_makes_the_backup_whole_again(pair, fault):
    backup = pair.back_up().backup
    files = pair.live_files()
    if fault == "index":
        flip(pair.only_file("index"), 40)
    elif fault == "no index":
        pair.only_file("index").unlink()
    elif fault == "folder":
        pair.spoil(backup, pair.inbox[1].parent)
    else:
        pair.break_pack(backup, pair.inbox[1], fault)
    if fault == "wrong byte":
        shutil.rmtree(pair.mount / FOLDER)
        pair.inbox[1].rename(pair.inbox[1].with_name(f"{pair.inbox[1].name}S"))
    if not pair.can_repair and fault not in ("missing", "index", "no index"):
        assert_only_noted(pair)
        assert not any(listed.good for listed in pair.backups())
        return
    result = pair.repair()
    assert result.found and (result.remaining, result.losses, result.has_lost_more) == ("", [], False)
    assert_sound(pair)
    assert pair.backups() == [backup] and pair.restored(backup) == (files, [])
    assert not list((pair.folder / "cache").glob("damaged-packs-*"))


def test_what_is_lost_is_taken_out_and_named_by_the_repair_and_by_each_restore(pair):
    gone = pair.inbox[0].rename(pair.inbox[0].with_name(os.fsdecode(b"1.[a]*,\xff $x:2,")))
    (archived,) = pair.deliver("ann", "Archive", "old")
    old = pair.back_up(name="kept").backup
    files = pair.live_files()
    gone.unlink()
    archived.unlink()
    new = pair.back_up().backup
    pair.spoil(old, gone)
    pair.spoil(old, archived.parent)
    result = pair.repair()
    old_now, new_now = pair.backups()
    assert [(loss.user, loss.backups) for loss in result.losses] == [("ann", [old_now.id])] * 2
    assert result.has_lost_more and not result.remaining
    assert (old_now.good, old_now.name, old_now.at_ms, new_now) == (False, "kept", old.at_ms, new)
    assert pair.repository.choose("example", "mail", name=old.short_id) == old_now
    assert_sound(pair)
    lost = sorted(map(pair.in_backup, (Path(bytes(gone).decode(errors="replace")), archived.parent)))
    assert pair.restored(old_now) == (without(files, gone, archived), lost)
    assert msgspec.json.encode([result, old_now])
    assert pair.repository.manifest(old_now).users and pair.back_up().backup.good
    again = pair.repair()
    assert (again.found, again.has_lost_more, again.losses) == ("", False, result.losses)


def test_a_backup_that_shares_damage_which_restic_is_too_old_to_repair_is_not_good(pair, monkeypatch):
    monkeypatch.setattr(restic_versions, "can_repair", lambda _: False)
    pair.break_pack(pair.back_up().backup, pair.inbox[1], "wrong byte")
    assert_only_noted(pair)
    assert not pair.back_up().backup.good


@pytest.mark.parametrize("suite", ["", REPAIRING_SUITE], ids=["own restic", "new restic"])
@pytest.mark.parametrize("index", ["damaged", "missing"])
def test_a_damaged_pack_is_found_although_its_index_was_lost_too(pair, index):
    backup = pair.back_up().backup
    files = pair.live_files()
    pair.break_pack(backup, pair.inbox[1], "wrong byte")
    if index == "damaged":
        flip(pair.only_file("index"), 40)
    else:
        pair.only_file("index").unlink()
    result = pair.repair()
    if result.advice == NOT_IN_PLAN:
        result = pair.repair()
    if pair.can_repair:
        assert_sound(pair)
        assert pair.restored(backup) == (files, [])
    else:
        assert result.remaining and pair.record.damage
        assert not pair.back_up().backup.good


@pytest.mark.parametrize("suite", ["", REPAIRING_SUITE], ids=["own restic", "new restic"])
def test_the_last_copy_of_a_pack_in_the_cache_is_named_and_not_discarded(pair):
    backup = pair.back_up().backup
    files = pair.live_files()
    pack, _ = pair.locate(backup, pair.inbox[0].parent)
    pack.unlink()
    delete(pair, pair.inbox[0])
    advice = assert_only_noted(pair).advice
    (cached,) = (pair.folder / "cache").rglob(pack.name)
    assert str(cached) in advice
    shutil.copyfile(cached, pack)
    assert not pair.repair().found
    assert_sound(pair)
    assert pair.restored(backup) == (files, [])


def test_a_pack_that_an_interrupted_backup_has_left_does_not_delay_the_repair(pair):
    backup = pair.back_up().backup
    pair.break_pack(backup, pair.inbox[0], "missing")
    delete(pair, pair.inbox[0])
    pair.repository.restic("rebuild-index")
    finished = {*pair.vault_folder.glob("index/*"), *pair.vault_folder.glob("snapshots/*")}
    pair.repository.save_without_backup(["interrupted"], pair.inbox[1])
    for file in {*pair.vault_folder.glob("index/*"), *pair.vault_folder.glob("snapshots/*")} - finished:
        file.unlink()
    result = pair.repair()
    assert result.has_lost_more and not result.remaining
    assert_sound(pair)


def test_a_backup_that_has_lost_everything_is_removed(pair):
    backup = pair.back_up().backup
    pair.break_pack(backup, pair.inbox[0].parent, "missing")
    result = pair.repair()
    assert (result.lost_snapshots, result.has_lost_more, pair.backups()) == ([backup.id], True, [])
    assert_sound(pair)
    assert pair.restored(pair.back_up().backup) == (pair.live_files(), [])


@pytest.mark.parametrize("suite", [""])
def test_an_old_restic_keeps_a_backup_that_lacks_mail_and_new_ones_are_good(pair, monkeypatch):
    monkeypatch.setattr(restic_versions, "REPAIRS", (99, 0))
    backup = pair.back_up().backup
    files = pair.live_files()
    pair.break_pack(backup, pair.inbox[0], "missing")
    pair.repository.note_damage(pair.repository.find_damage(None))
    delete(pair, pair.inbox[0])
    result = pair.repair()
    assert result.remaining and restic_versions.HOW_TO_UPGRADE in result.advice and pair.record.damage
    assert [loss.path for loss in result.losses] == [str(pair.inbox[0])]
    assert pair.restored(backup) == (without(files, pair.inbox[0]), [pair.in_backup(pair.inbox[0])])
    newer = pair.back_up().backup
    assert [(each.id, each.good) for each in pair.backups()] == [(backup.id, False), (newer.id, True)]


def test_a_loss_that_the_plan_has_not_named_waits_for_the_next_run(pair):
    backup = pair.back_up().backup
    pair.break_pack(backup, pair.inbox[0], "missing")
    flip(pair.only_file("index"), 40)
    delete(pair, pair.inbox[0])
    result = pair.repair()
    assert result.remaining and result.advice == NOT_IN_PLAN
    assert [(each.id, each.good) for each in pair.backups()] == [(backup.id, False)]
    assert pair.repair().has_lost_more
    assert_sound(pair)


def test_an_unreadable_snapshot_is_listed_and_left_to_the_administrator(pair):
    backup = pair.back_up().backup
    file = pair.only_file("snapshots")
    flip(file, 40)
    repository = pair.repository
    assert (repository.backups(), repository.unreadable) == ([], [backup.short_id])
    newer = pair.back_up().backup
    assert pair.restored(newer) == (pair.live_files(), []) and pair.record.damage
    assert_only_noted(pair)
    file.unlink()
    assert not pair.repair().found
    assert_sound(pair)


def test_backups_that_share_known_damage_are_not_good_until_the_repair(pair):
    backup = pair.back_up().backup
    pair.break_pack(backup, pair.inbox[0], "missing")
    repository = pair.repository
    repository.note_damage(repository.find_damage(None))
    pair.change_record(damage="known")
    assert [(each.good, each.is_damaged) for each in pair.backups()] == [(False, True)]
    newer = pair.back_up().backup
    assert not newer.good and repository.choose("example", "mail").id == newer.id
    pair.repair()
    assert [each.good for each in pair.backups()] == [True] * 2 and not pair.record.damage


def test_an_append_only_repository_stays_damaged_until_it_lets_files_go(pair):
    backup = pair.back_up().backup
    pair.spoil(backup, pair.inbox[0])
    with Server(pair.folder) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            pair.use_address(f"rest:http://ann:hush@127.0.0.1:{server.server_port}/vault/")
            (pair.folder / "mode").write_text("append-only")
            result = pair.repair()
            assert result.remaining and result.advice == APPEND_ONLY and pair.record.damage
            (pair.folder / "mode").write_text("")
            assert not pair.repair().remaining
            assert_sound(pair)
            assert pair.restored(backup) == (pair.live_files(), [])
        finally:
            server.shutdown()


def test_another_groups_backups_are_left_to_its_own_repair(pair):
    other = pair.folder / "other"
    other.write_text("another group's mail")
    pair.repository.restic("backup", "--host=example/lists", "--tag=hamail,good", other)
    (theirs,) = pair.repository.backups()
    locate(pair.repository, theirs, other)[0].unlink()
    result = pair.repair()
    assert result.remaining and result.advice == NOT_OURS
    assert [(each.id, each.good) for each in pair.repository.backups()] == [(theirs.id, False)]


def test_a_pack_that_cannot_be_fetched_is_not_given_up(pair, monkeypatch):
    pack = pair.spoil(pair.back_up().backup, pair.inbox[0])
    real_read = Connection.read
    monkeypatch.setattr(Connection, "read", lambda own, *words: None if pack.name in words else real_read(own, *words))
    assert_only_noted(pair)


def test_too_many_lost_files_are_named_by_their_folders():
    lost = [Path(f"/mail/ann/cur/{number}") for number in range(restic_repairs.LOST_TAGS_MAX)]
    assert restic_repairs._few([*lost, Path("/etc/hosts")]) == [Path("/etc/hosts"), Path("/mail/ann/cur")]

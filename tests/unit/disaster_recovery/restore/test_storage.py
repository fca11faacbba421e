"""The files' part of `restore --all`, and the dumps' guards. tests/cluster/backup/test_restore_all.py has the rest."""

import os
import shutil
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace

import pytest

from hamail.admin.mail_store import room, sql_scripts
from hamail.disaster_recovery.backup import databases, whole_backup
from hamail.disaster_recovery.backup.manifest import TREE, Dump
from hamail.disaster_recovery.backup.repositories.restic_errors import RepositoryError
from hamail.disaster_recovery.backup.whole_backup import RoomGuard
from hamail.disaster_recovery.restore.all_mail import storage
from hamail.disaster_recovery.restore.all_mail.journal import read_journal
from hamail.disaster_recovery.restore.all_mail.storage import StorageSwap
from hamail.services.base import flag_files
from hamail.services.dovecot import uid_raise, uid_reuse_guard
from hamail.services.dovecot.mailboxes.users import User
from hamail.services.storage_safety import restore_detection
from hamail.system.errors import SetupError
from tests.unit.disaster_recovery.restore.storage_kit import PRESENT, SAVED, STAYING, prepared, read, write


@pytest.fixture(autouse=True)
def _private_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(flag_files, "PERSISTENT_FOLDER", tmp_path / "notes")
    monkeypatch.setattr(storage, "sync", lambda _: None)


def test_the_swap_keeps_the_present_mail_and_leaves_the_rest_alone(tmp_path: Path) -> None:
    (tmp_path / "disk").mkdir()
    (tmp_path / "link").symlink_to("disk")
    mount, restore = tmp_path / "disk", prepared(tmp_path / "link")
    (mount / "home/dave/Maildir").chmod(0o750)
    restore.swap()
    restore.recreate([str(mount / "home/dave/Maildir")])
    storage.remove_unpacked([mount])
    assert read(mount) == STAYING | SAVED
    assert read(restore.entries()[0].tree(mount)) == PRESENT
    assert (mount / "home/dave/Maildir").stat().st_mode & 0o777 == 0o750
    assert restore_detection.needs_uid_raise(str(mount))


@pytest.mark.parametrize("renames", range(6))
def test_an_interrupted_swap_is_completed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, renames: int) -> None:
    mount, rename, left = tmp_path / "disk", os.rename, iter(range(renames))
    restore = prepared(mount)
    restore.save(unpacked=True)

    def interrupting(old: str, new: str, **folders: int) -> None:
        if "src_dir_fd" in folders and next(left, None) is None:
            raise KeyboardInterrupt
        rename(old, new, **folders)

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(os, "rename", interrupting)
        restore.swap()
    write(mount, {"home/anna/cur/3": "meanwhile"})
    StorageSwap(read_journal(mount)).swap()
    now = read(mount)
    aside = {item for entry in restore.entries() for item in read(entry.tree(mount)).items()}
    assert now.items() >= (STAYING | SAVED).items() and "new" not in now.values()
    assert aside >= PRESENT.items()
    assert "meanwhile" in [*now.values(), *dict(aside).values()]


def test_the_present_files_leave_out_the_queue_the_databases_and_what_is_behind_a_link(tmp_path: Path) -> None:
    mount, outside = tmp_path / "disk", tmp_path / "outside"
    restore = prepared(mount)
    write(outside, {"file": "other"})
    (mount / "home/anna/link").symlink_to(outside)
    found = {file.path for file in restore.present_files()}
    assert found == {f"{mount}/{name}" for name in read(mount).keys() - STAYING.keys() - {"home/anna/link"}}


def test_newer_files_stay_unless_they_are_empty_or_belong_to_restored_mail(tmp_path: Path) -> None:
    mount = tmp_path / "disk"
    restore = prepared(mount)
    space = {"mail_driver": "mdbox", "mail_path": f"{mount}/home/anna", "mail_alt_path": f"{mount}/home/alt/anna"}
    settings = {"mail_ext_attachment_path": f"{mount}/home/shared"}
    restore.journal.manifest.users["anna"] = User(
        uid=1, gid=1, home="", paths=[], namespaces=[space], settings=settings
    )
    kept = ("anna/sieve/main.sieve", "anna/.dovecot.sieve", "tables/users", "alt/dave/storage/m.1", "shared/ab/1")
    replaced = ("anna/dovecot.list.index.log", "index/data")
    saved = dict.fromkeys((*kept[:3], *replaced, "tables/aliases", "index/log"), "old")
    write(restore.unpacked(mount) / TREE / "home", saved)
    for file in restore.unpacked(mount).rglob("*"):
        os.utime(file, (1, 1))
    newer = dict.fromkeys((*kept, "dave/Maildir/cur/1", "dave/Maildir/dovecot-uidvalidity"), "new")
    write(mount / "home", newer | dict.fromkeys((*replaced, "alt/anna/storage/m.9"), "new") | {"tables/aliases": ""})
    restore.swap()
    restore.keep_newer_files()
    assert read(mount / "home") == saved | newer | {"anna/cur/2": "old"}


def test_unpacking_ends_before_the_disk_is_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    guard = RoomGuard(lambda _: None)
    monkeypatch.setattr(whole_backup, "spare_bytes", lambda _: -1)
    with pytest.raises(RepositoryError) as raised:
        guard.unpack(SimpleNamespace(restore=lambda *_: guard("step")), None, [], tmp_path / "target")
    assert raised.value.kind == "full" and not (tmp_path / "target").exists()


def dump_with(command: str, file: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    def script() -> Iterator[bytes]:
        return sql_scripts.checked_output(["sh", "-c", command], {}, b"the end")

    monkeypatch.setattr(sql_scripts, "server", lambda *_: SimpleNamespace(script=script))
    return databases.dump("mariadb", {}, file, lambda _: None)


@pytest.mark.parametrize("command", ["echo rows", "echo the end; exit 1", "head -c 3000 /dev/zero; echo the end"])
def test_a_dump_that_is_short_failed_or_too_large_is_not_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    monkeypatch.setattr(room.Allowance, "covers", lambda _, size: size < 1000)
    with pytest.raises(SetupError):
        dump_with(command, tmp_path / "dumps/a.sql", monkeypatch)
    assert not os.listdir(tmp_path / "dumps")


def test_a_changed_dump_is_noticed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "a.sql"
    dump = Dump(resource="a", agent="hamail:mariadb", file="a.sql", sha256=dump_with("echo the end", file, monkeypatch))
    databases.verify(dump, tmp_path)
    file.write_text("the")
    with pytest.raises(SetupError):
        databases.verify(dump, tmp_path)


def test_uids_keep_growing_when_the_next_restore_is_on_the_other_node(tmp_path: Path, monkeypatch) -> None:
    raised_to = []
    monkeypatch.setattr(uid_reuse_guard, "raise_next_uids", lambda *given: raised_to.append(given[2]) or (1, []))
    for node in ("n1", "n1", "n2"):
        monkeypatch.setattr(flag_files, "PERSISTENT_FOLDER", tmp_path / node)
        uid_raise.raise_uids(str(tmp_path), lambda _: None)
    assert raised_to[2] >= raised_to[1] + uid_reuse_guard.UID_GAP


def raised_from(mount: Path, next_uid: int, *, is_far: bool = False) -> int:
    write(mount, {"ann/dovecot-uidlist": f"3 V1 N{next_uid}\n"})
    uid_raise.raise_uids(str(mount), lambda _: None, is_far=is_far)
    return uid_reuse_guard.highest_next_uid(str(mount))


@pytest.mark.parametrize("next_uid", [5, 900_000_000])
def test_two_sites_that_know_nothing_of_each_other_never_raise_to_the_same_uids(tmp_path: Path, next_uid: int) -> None:
    raised = [raised_from(tmp_path / site, next_uid, is_far=site == "far") for site in ("main", "far") * 3]
    assert all(higher - lower > uid_reuse_guard.UID_GAP / 2 for lower, higher in pairwise(sorted(raised)))


def test_a_raise_after_a_wiped_disk_exceeds_the_uids_that_a_merge_has_brought(tmp_path: Path) -> None:
    write(tmp_path / "disk", {"ann/dovecot-uidlist": "3 V1 N900000000\n", "eve/dovecot-uidlist": "3 V1 N4000000000\n"})
    uid_raise.note_present_uids(str(tmp_path / "disk"))
    shutil.rmtree(tmp_path / "disk")
    assert 900_000_000 < raised_from(tmp_path / "disk", 5) < 910_000_000

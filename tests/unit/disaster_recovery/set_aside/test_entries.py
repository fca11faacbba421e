"""Entries are private, can be created again after a kill, and expire."""

import errno
import os
import time
from unittest.mock import patch

import pytest

from hamail.admin.mail_store.store import Store
from hamail.disaster_recovery.set_aside import entries
from hamail.disaster_recovery.set_aside.entries import begin_tree, expire, list_entries
from hamail.disaster_recovery.set_aside_reader import has_mail_of
from hamail.system import running_time, stored_records
from hamail.system.errors import SetupError
from hamail.system.holds import RESTORE_JOURNAL
from tests.unit.disaster_recovery.far_copy.sites import user_at, write
from tests.unit.disaster_recovery.set_aside.ageing import days_later


@pytest.fixture
def mounts(tmp_path):
    for name in ("one", "two"):
        (tmp_path / name).mkdir()
    return [tmp_path / "one", tmp_path / "two"]


def test_a_tree_is_private_and_begun_only_once(mounts):
    entry = begin_tree(mounts, "a test", {"ann": user_at("/srv/ann")})
    assert begin_tree(mounts, "again", {}, entry.name) == entry and list_entries(mounts) == [entry]
    assert all(entry.tree(mount).is_dir() and not (mount / entries.FOLDER).stat().st_mode & 0o77 for mount in mounts)


def expire_after(days, mounts):
    with days_later(days):
        return expire(mounts)


def test_an_entry_expires_on_time_but_not_during_a_restore(mounts):
    entry = begin_tree(mounts, "a test", {})
    write(entry.tree(mounts[1]) / "mail", "text")
    write(mounts[0] / ".hamail-restore/old/storage/mail", "0.3.0 has promised to keep it")
    assert expire(mounts) == expire_after(29, mounts) == []
    write(mounts[0] / RESTORE_JOURNAL, "")
    assert expire_after(30, mounts) == []
    (mounts[0] / RESTORE_JOURNAL).unlink()
    assert expire_after(30, mounts) == [entry] and [entry.name for entry in list_entries(mounts)] == ["old"]


@pytest.mark.parametrize("has_description", [True, False])
@pytest.mark.parametrize(("created_s", "checked_s"), [(0, 1 << 31), (1 << 32, 0)])
def test_the_wall_clock_does_not_decide_the_expiry(mounts, created_s, checked_s, has_description):
    with patch.object(time, "time", return_value=created_s):
        entry = begin_tree(mounts, "a test", {})
    for mount in mounts:
        if not has_description:
            (entry.folder(mount) / entries.DESCRIPTION).unlink()
        os.utime(entry.tree(mount), (created_s, created_s))
    with patch.object(time, "time", return_value=checked_s):
        assert expire(mounts) == expire_after(29, mounts) == []
        assert [(each.name, each.time_ms) for each in expire_after(30, mounts)] == [(entry.name, created_s * 1000)]


def test_each_entry_has_its_own_days(mounts):
    older = begin_tree(mounts, "a test", {})
    expire(mounts)
    newer = begin_tree(mounts[1:], "a test", {})
    assert [expire_after(days, mounts) for days in (20, 30, 49, 50)] == [[], [older], [], [newer]]


@pytest.mark.parametrize(("fault", "due_day"), [("lost", 55), ("damaged", 55), ("rolled back", 30)])
def test_no_fault_of_the_count_shortens_the_time(mounts, fault, due_day):
    entry = begin_tree(mounts, "a test", {})
    file = entry.folder(mounts[0]) / entries.AGE
    expire(mounts)
    earlier = file.read_bytes()
    expire_after(20, mounts)
    file.unlink()
    if fault != "lost":
        file.write_bytes(earlier if fault == "rolled back" else earlier[:9])
    assert [expire_after(days, mounts) for days in (25, due_day - 1, due_day)] == [[], [], [entry]]


def test_the_count_moves_with_the_mail_to_a_node_that_has_run_for_longer(mounts, tmp_path, monkeypatch):
    entry = begin_tree(mounts, "a test", {})
    expire(mounts)
    expire_after(20, mounts)
    write(tmp_path / "boot_id", "the other node")
    monkeypatch.setattr(running_time, "BOOT_ID", tmp_path / "boot_id")
    assert [expire_after(days, mounts) for days in (400, 409, 410)] == [[], [], [entry]]


def test_an_entry_expires_on_a_full_disk(mounts):
    begin_tree(mounts, "a test", {})
    expire(mounts)
    newer = begin_tree(mounts, "a test", {})
    no_room = OSError(errno.ENOSPC, "no room")
    with patch.object(stored_records, "write_atomically", side_effect=no_room), pytest.raises(OSError):
        expire_after(30, mounts)
    assert list_entries(mounts) == [newer]


def test_a_link_in_the_place_of_the_folder_is_not_followed(mounts):
    write(mounts[1] / "victim/file", "")
    (mounts[0] / entries.FOLDER).symlink_to(mounts[1])
    assert list_entries(mounts) == []
    with pytest.raises(SetupError):
        begin_tree(mounts, "a test", {})


def test_a_link_in_a_tree_leads_to_nobody_s_mail(mounts):
    store = Store(cluster="example", group=None, mounts=tuple(mounts), source="")
    entry = begin_tree(mounts, "a test", {name: user_at(mounts[0] / name) for name in ("ann", "eve")})
    (entry.tree(mounts[0]) / "ann").mkdir()
    (entry.tree(mounts[0]) / "eve").symlink_to("ann")
    assert has_mail_of(store, entry, "ann") and not has_mail_of(store, entry, "eve")

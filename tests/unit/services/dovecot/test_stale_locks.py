"""Stale lock files of Dovecot are found, and nothing else is touched."""

import fcntl
import itertools
import os
import time
from pathlib import Path
from unittest.mock import Mock

import pytest

from hamail.ocf import saved_state
from hamail.services.base import mountpoint
from hamail.services.dovecot import stale_locks
from hamail.system.mounts import mount_of


def remove(root: str, in_time) -> tuple[int, bool]:
    """Search once. Returns how many locks were removed, and whether the search ended before `in_time` said no."""
    search = stale_locks.StaleLockSearch([root])
    complete = search.run(in_time)
    return search.removed, complete


@pytest.fixture(autouse=True)
def own_notes(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(saved_state, "RUN", tmp_path_factory.mktemp("run"))


def test_lock_files_go_and_everything_else_stays(tmp_path: Path) -> None:
    box = tmp_path / "bob"
    for folder in ("cur", "new", "tmp", ".Sent/cur"):
        (box / folder).mkdir(parents=True)
    stale = [box / "dovecot-uidlist.lock", box / ".Sent" / "dovecot-uidlist.lock", box / "subscriptions.lock"]
    kept = [box / "dovecot-uidlist", box / "cur" / "dovecot-uidlist.lock", box / "new" / "1.mail", box / "my.lock"]
    for file in (*stale, *kept):
        file.write_text("")
    assert remove(str(tmp_path), lambda: True) == (3, True)
    assert not any(file.exists() for file in stale)
    assert all(file.exists() for file in kept)


@pytest.mark.parametrize("paused_reading", range(24))
def test_a_pause_between_two_clocks_is_not_taken_for_a_clock_that_was_set_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, paused_reading: int
) -> None:
    lock = tmp_path / "dovecot-uidlist.lock"
    lock.touch()
    booted_s = lock.stat().st_ctime + 0.01
    readings = itertools.count()

    def since_boot_s() -> float:
        return 0.0 if next(readings) < paused_reading else 0.05

    monkeypatch.setattr(time, "time", lambda: booted_s + since_boot_s())
    monkeypatch.setattr(stale_locks, "boottime_s", since_boot_s)
    assert remove(str(tmp_path), lambda: True) == (1, True)


def test_it_ends_in_time_and_says_so(tmp_path: Path) -> None:
    for user in "abc":
        (tmp_path / user).mkdir()
    assert remove(str(tmp_path), lambda: False) == (0, False)


@pytest.mark.parametrize(
    ("name", "content", "beside", "stale"),
    [
        ("var/mail/ann.lock", "", "From bob", True),
        ("mail/Sent.lock", "4711:n1", "", True),
        ("mail/Sent.lock", "\0\0\0", "From bob", True),
        ("mail/.subscriptions.lock", "Sent", None, True),
        ("mdbox/storage/dovecot.map.index.log.newlock", "", None, True),
        ("example.org/new/Maildir/dovecot-uidlist.lock", "1:n1", None, True),
        ("mail/door.lock", "From bob", "From ann", False),
        ("mail/dovecot.lock", "From bob", None, False),
        ("mail/dovecot-list.lock", "", None, False),
        ("mail/subscriptions-2019.lock", "BZh91AY", None, False),
        ("web/Gemfile.lock", "GEM", "", False),
        ("db/data.lock", "", "SQLite", False),
    ],
)
def test_what_counts_as_a_lock(tmp_path: Path, name: str, content: str, beside: str | None, stale: bool) -> None:
    lock = tmp_path / name
    lock.parent.mkdir(parents=True)
    lock.write_text(content)
    if beside is not None:
        lock.with_suffix("").write_text(beside)
    assert remove(str(tmp_path), lambda: True) == (stale, True)
    assert lock.exists() is not stale


def test_the_lock_of_an_mbox_that_is_being_written_stays(tmp_path: Path) -> None:
    (tmp_path / "ann.lock").touch()
    with (tmp_path / "ann").open("w") as mailbox:
        fcntl.flock(mailbox, fcntl.LOCK_EX)
        assert remove(str(tmp_path), lambda: True) == (0, True)
    assert remove(str(tmp_path), lambda: True) == (1, True)


@pytest.mark.parametrize(
    ("began_s", "now_s", "stale"),
    [(-5, 5, False), (5, 15, True), (-60, -50, True), (60, 5, False), (-5, -60, False)],
    ids=["made since", "made before", "other clock ahead", "made after clock set back", "made before clock set back"],
)
def test_a_lock_made_during_the_search_stays(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, began_s: int, now_s: int, stale: bool
) -> None:
    lock = tmp_path / "dovecot-uidlist.lock"
    lock.touch()
    made_s, clock = lock.stat().st_ctime, {"wall": began_s, "boot": 0}
    monkeypatch.setattr(time, "time", lambda: made_s + clock["wall"])
    monkeypatch.setattr(stale_locks, "boottime_s", lambda: clock["boot"])
    search = stale_locks.StaleLockSearch([str(tmp_path)])
    clock.update(wall=now_s, boot=10)
    search.run(lambda: True)
    assert lock.exists() is not stale


def test_it_continues_where_it_was_and_follows_no_link(tmp_path: Path) -> None:
    for folder in ("store/ann", "outside"):
        (tmp_path / folder).mkdir(parents=True)
        (tmp_path / folder / "dovecot-uidlist.lock").touch()
    (tmp_path / "store/bob").symlink_to(tmp_path / "outside")
    search = stale_locks.StaleLockSearch([str(tmp_path / "store")])
    assert [search.run(lambda: False) for _ in range(2)] == [False, True]
    assert search.removed == 1 and (tmp_path / "outside/dovecot-uidlist.lock").exists()


@pytest.mark.parametrize(
    ("owner", "mounted_s", "stale"),
    [("", -60, False), ("0", -60, False), ("{alive}", -60, False), ("999999999:n1", -60, True), ("{alive}", 60, True)],
)
def test_an_mbox_lock_made_since_the_mount_stays_unless_its_owner_is_dead(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, owner: str, mounted_s: int, stale: bool
) -> None:
    (tmp_path / "ann").write_text("From bob")
    (tmp_path / "ann.lock").write_text(owner.format(alive=os.getpid()))
    made_s = (tmp_path / "ann.lock").stat().st_ctime
    monkeypatch.setattr(time, "time", lambda: made_s + mounted_s)
    mountpoint.record_mount(mount_of(str(tmp_path)).point, False)
    monkeypatch.setattr(time, "time", lambda: made_s + 120)
    monkeypatch.setattr(stale_locks, "boottime_s", lambda: 0)
    assert remove(str(tmp_path), lambda: True) == (stale, True)


def test_a_new_lock_stays_where_file_times_are_whole_seconds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "time", lambda: 1000.7)
    monkeypatch.setattr(stale_locks, "boottime_s", lambda: 0)
    assert [
        stale_locks.StaleLockSearch([])._is_created_since(Mock(st_ctime=made), 1000.7) for made in (999.0, 1000.0)
    ] == [
        False,
        True,
    ]


@pytest.mark.parametrize("released", [True, False])
@pytest.mark.parametrize(("fstype", "continues"), [("ext4", True), ("nfs4", False)])
def test_on_nfs_the_search_ends_before_dovecot_starts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fstype: str, continues: bool, released: bool
) -> None:
    (tmp_path / "ann").mkdir()
    monkeypatch.setattr(stale_locks, "mount_of", lambda _path: Mock(fstype=fstype))
    monkeypatch.setattr(stale_locks, "boottime_s", Mock(side_effect=itertools.count(step=60)))
    call = Mock(released=released, is_single=False, number=lambda _: 2, text=lambda _: str(tmp_path), meta=lambda _: "")
    assert (stale_locks.remove_stale_locks(call, "") is not None) is continues

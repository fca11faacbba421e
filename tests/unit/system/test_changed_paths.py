"""The real kernel's reports, on a file system that nobody else writes to."""

import os
from pathlib import Path

import pytest

from hamail.system import fanotify, mounts
from hamail.system.changed_paths import ChangedPaths
from tests.unit.disaster_recovery.backup.room import MOUNT, inside
from tests.unit.services.support import sh

pytestmark = pytest.mark.privileged
HOME = MOUNT / "home"


def following(*paths: Path) -> ChangedPaths:
    (HOME / "cur").mkdir(parents=True)
    (HOME / "cur/mail").touch()
    changed = ChangedPaths()
    changed.follow(map(str, [MOUNT, *paths]))
    assert str(MOUNT) in changed.take()
    return changed


def covers(paths: set[str], path: Path) -> bool:
    return any(map(path.is_relative_to, paths))


def each_change_is_named_and_reading_is_not() -> None:
    changed = following()
    file = HOME / "cur/mail"
    file.read_bytes()
    list(MOUNT.rglob("*"))
    assert changed.take() == set()
    odd = HOME / os.fsdecode(b"\xff odd\n")
    for change, expected in (
        (lambda: file.write_text("text"), [file]),
        (lambda: os.utime(file.parent), [file.parent]),
        (lambda: file.rename(odd), [file, odd]),
        (odd.unlink, [odd]),
        (lambda: sh("mkdir", "-p", HOME / "a/b"), [HOME / "a", HOME / "a/b"]),
        (lambda: (HOME / "a").rename(HOME / "c"), [HOME / "a", HOME / "c"]),
    ):
        change()
        assert changed.take() == set(map(str, expected))
    sh("rm", "-r", HOME)
    paths = changed.take()
    assert str(HOME) in paths and str(MOUNT) not in paths


def a_change_through_another_mount_is_named() -> None:
    changed = following()
    sh("unshare", "--mount", "sh", "-c", f"mount --bind {HOME} /var/cache && touch /var/cache/new")
    assert changed.take() == {f"{HOME}/new"}


def lost_events_stand_for_everything() -> None:
    changed = following()
    for number in range(int(Path("/proc/sys/fs/fanotify/max_queued_events").read_text()) + 1):
        (HOME / str(number)).touch()
    (HOME / "cur/last").touch()
    assert covers(changed.take(), HOME / "cur/last")
    assert changed.take() == set()


def the_storage_can_be_unmounted_and_is_followed_again() -> None:
    changed = following()
    image = Path(os.environ["ROOM"], "mail.img")
    table = mounts.mounts()
    mounts.mounts = lambda: table  # The new mount may get the same numbers as the old one.
    sh("umount", MOUNT)
    sh("mount", "-o", "loop,noinit_itable,nobarrier", image, MOUNT)
    (HOME / "first").touch()
    assert covers(changed.take(), HOME / "first")
    (HOME / "second").touch()
    assert changed.take() == {f"{HOME}/second"}


def other_file_systems_are_followed_too() -> None:
    changed = following(Path("/var/cache/indexes"))
    Path("/var/cache/indexes").mkdir()
    assert changed.take() == {"/var/cache/indexes"}
    sh("mount", "-t", "ramfs", "none", HOME / "cur")
    for _ in range(2):
        assert changed.take() == {f"{HOME}/cur"}
    sh("umount", HOME / "cur")
    assert changed.take() == {f"{HOME}/cur"}
    assert changed.take() == set()


def a_kernel_that_refuses_leaves_everything_changed() -> None:
    fanotify.libc.fanotify_init = lambda *_: -1
    changed = following()
    assert changed.take() == {str(MOUNT)} == set(changed.unwatched)


@pytest.mark.parametrize(
    "story",
    [
        each_change_is_named_and_reading_is_not,
        a_change_through_another_mount_is_named,
        lost_events_stand_for_everything,
        the_storage_can_be_unmounted_and_is_followed_again,
        other_file_systems_are_followed_too,
        a_kernel_that_refuses_leaves_everything_changed,
    ],
)
def test_changed_paths(story):
    inside(story)

"""A file is replaced whole, with its owner and mode, even if writers overlap or fail."""

import os

import pytest

from hamail.system import safe_walk
from hamail.system.disk import Owner, RealDisk, write_atomically


@pytest.mark.skipif(os.geteuid() != 0, reason="Only root can give a file away.")
def test_a_file_has_its_owner_and_mode_before_it_gets_its_name(tmp_path):
    seen = []

    class Watched(RealDisk):
        def replace(self, source, target):
            seen.append(source.stat())
            super().replace(source, target)

    write_atomically(Watched(), tmp_path / "file", b"data", mode=0o2750, owner=Owner(12, 34))
    assert [(status.st_uid, status.st_gid, status.st_mode & 0o7777) for status in seen] == [(12, 34, 0o2750)]


def test_writers_with_private_drafts_do_not_disturb_each_other(tmp_path):
    class Overtaken(RealDisk):
        def replace(self, source, target):
            write_atomically(RealDisk(), target, b"quick", private_draft=True)
            super().replace(source, target)

    write_atomically(Overtaken(), tmp_path / "file", b"slow", private_draft=True)
    assert {file.name: file.read_bytes() for file in tmp_path.iterdir()} == {"file": b"slow"}


def test_a_failed_write_leaves_no_private_draft(tmp_path):
    (tmp_path / "folder").mkdir()
    with pytest.raises(IsADirectoryError):
        write_atomically(RealDisk(), tmp_path / "folder", b"data", private_draft=True)
    assert list(tmp_path.iterdir()) == [tmp_path / "folder"]


def test_a_file_in_an_open_folder_gets_its_times_and_follows_no_link(tmp_path):
    (tmp_path / "other").write_bytes(b"other")
    (tmp_path / "draft").symlink_to("other")
    (tmp_path / "file").symlink_to("other")
    with (
        safe_walk.open_folder(tmp_path) as folder,
        safe_walk.atomic_writer(folder, "file", "draft", lambda new: os.utime(new, (5, 5))) as file,
    ):
        file.write(b"new")
    assert {file.name: file.read_bytes() for file in tmp_path.iterdir()} == {"file": b"new", "other": b"other"}
    assert (tmp_path / "file").stat().st_mtime == 5


def test_a_failed_write_in_an_open_folder_keeps_the_old_file(tmp_path):
    def refuse(_descriptor):
        raise PermissionError

    (tmp_path / "file").write_bytes(b"old")
    with (
        safe_walk.open_folder(tmp_path) as folder,
        pytest.raises(PermissionError),
        safe_walk.atomic_writer(folder, "file", "draft", refuse) as file,
    ):
        file.write(b"new")
    assert {file.name: file.read_bytes() for file in tmp_path.iterdir()} == {"file": b"old"}

"""The private machine gets the folders that its services expect in /run and /var/log."""

import os
import stat

import pytest

from hamail.admin.rehearsal import sandbox
from hamail.system import mounts


@pytest.fixture
def outline_with_mount(tmp_path, monkeypatch):
    """Return a function that copies the outline of a folder, whose subfolder `lock` is a file system of some type."""
    source = tmp_path / "run"
    target = tmp_path / "copy"
    (source / "lock/apache2").mkdir(parents=True)
    (source / "lock/apache2").chmod(0o750)
    (source / "lock/taken").write_text("4711")
    target.mkdir()

    def copy(file_system):
        line = f"30 20 0:27 / {source / 'lock'} rw - {file_system} none rw"
        monkeypatch.setattr(mounts, "mounts", lambda: [mounts.parse_line(line)])
        sandbox.copy_outline(source, target)
        return target

    return copy


def test_the_folders_of_another_file_system_are_there_without_its_files(outline_with_mount):
    copy = outline_with_mount("tmpfs")
    assert os.listdir(copy / "lock") == ["apache2"]
    assert stat.S_IMODE((copy / "lock/apache2").stat().st_mode) == 0o750


def test_a_file_system_that_may_hang_is_not_read_but_can_be_written_in_the_copy(outline_with_mount):
    copy = outline_with_mount("nfs4")
    assert os.listdir(copy / "lock") == []
    assert (copy / "lock").stat().st_mode & stat.S_IWOTH

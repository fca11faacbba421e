"""What a power cut leaves in a service's folder does not keep the service from starting."""

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from hamail.ocf.agent import Call
from hamail.services.companions import unsynced_files
from hamail.services.companions.stored import StoredFolder
from hamail.services.systemd import folders
from tests.unit.services.companions.redis_room import Disk, ext4_disk
from tests.unit.services.support import meta, open_folder, sh, unmounted_after

pytestmark = [pytest.mark.privileged, pytest.mark.slow]

LEFTOVERS = ("server.pid", "0735c1.hs.unser", "temp-77.rdb", "bayes.lock.n1.77", ".spamassassin/bayes.lock")
EMPTY_LOCKS = ("lock/master.lock", "locks/master.lck")
MARK = "install.lock"
DATA = ("0735c1.hs", "dump.rdb", "composer.lock", ".spamassassin/bayes_toks", "uploads/server.pid", "locks/a.lck")


@pytest.fixture
def disk() -> Iterator[Disk]:
    with open_folder() as top, ext4_disk(top) as disk:
        yield disk


@pytest.fixture
def folder(disk: Disk) -> Iterator[StoredFolder]:
    folder = StoredFolder(disk.point, str(disk.point.parent / "own"))
    folder.begin_copy()
    folder.data.mkdir()
    folder.finish_copy()
    with unmounted_after(Path(folder.folder)):
        yield folder


def prepare_start(folder: StoredFolder) -> None:
    folders.mount(Call("start", meta(mounts=str(folder.mount)), {"folders": folder.folder}, 60_000), "unit")


def names_in(folder: Path) -> set[str]:
    return {str(path.relative_to(folder)) for path in folder.rglob("*") if not path.is_dir()}


def test_leftovers_are_removed_when_the_folder_is_mounted_and_never_while_it_is_in_use(folder: StoredFolder) -> None:
    for name in (*LEFTOVERS, *DATA):
        (folder.data / name).parent.mkdir(exist_ok=True)
        (folder.data / name).write_text("content")
    for name in (*EMPTY_LOCKS, MARK):
        (folder.data / name).parent.mkdir(exist_ok=True)
        (folder.data / name).touch()
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(folder.mount / "socket"))
    (folder.mount / "socket").rename(folder.data / "socket")
    prepare_start(folder)
    assert names_in(Path(folder.folder)) == {*DATA, MARK}

    Path(folder.folder, "bayes.lock").touch()
    prepare_start(folder)
    assert Path(folder.folder, "bayes.lock").exists()


def test_a_link_does_not_make_root_remove_files_elsewhere(folder: StoredFolder, tmp_path: Path) -> None:
    (tmp_path / "other.pid").touch()
    (folder.data / ".spamassassin").symlink_to(tmp_path)
    prepare_start(folder)
    assert (tmp_path / "other.pid").exists()


@pytest.mark.parametrize("is_listed", [False, True])
def test_settings_that_are_written_as_by_slapd_survive_a_power_cut_only_in_a_listed_folder(
    disk: Disk, folder: StoredFolder, monkeypatch: pytest.MonkeyPatch, is_listed: bool
) -> None:
    monkeypatch.setattr(unsynced_files, "WRITTEN_WITHOUT_SYNC", (folder.folder,) if is_listed else ())
    (folder.data / "cn=config").mkdir()
    prepare_start(folder)
    schemas = folder.data / "cn=config/cn=schema"
    schemas.mkdir()
    (schemas / "draft").write_text("dn: cn=mail\n")
    (schemas / "draft").rename(schemas / "cn=mail.ldif")
    disk.sync_another_file()
    disk.cut_power()
    sh("umount", folder.folder)
    disk.mount_again()
    assert (schemas / "cn=mail.ldif").read_text() == ("dn: cn=mail\n" if is_listed else "")

"""A single server's mail folder is a disk of its own, whose mount point hamail has taken over."""

import os
from pathlib import Path

import pytest

from hamail.admin.setup.single import parts
from hamail.services.base import places
from hamail.services.filesystem import spool_locks
from hamail.system import acls
from tests.harness.needs import require_privileges
from tests.unit.services import support

pytestmark = pytest.mark.root
OWNER = 5321
OTHER = 5322


@pytest.fixture
def disk(tmp_path):
    require_privileges()
    folder = tmp_path / "mail"
    folder.mkdir()
    support.sh("mount", "-t", "tmpfs", "-o", "mode=755", "mail", folder)
    with support.unmounted_after(folder):
        yield folder


def rights(folder: Path):
    status = folder.stat()
    return status.st_uid, status.st_gid, status.st_mode, acls.read_text(str(folder))


@pytest.mark.parametrize(("uid", "mode"), [(OWNER, 0o755), (OWNER, 0o700), (OWNER, 0o2770), (0, 0o755), (0, 0o1777)])
def test_the_mount_point_is_given_back_with_the_records(disk, uid, mode):
    os.chown(disk, uid, OWNER)
    disk.chmod(mode)
    before = rights(disk)
    places.record(disk, [disk])
    assert disk.stat().st_uid == 0
    for _ in range(2):
        parts.delete_records([disk])
        assert rights(disk) == before and not any(disk.iterdir())


@pytest.mark.parametrize("is_spool", [True, False])
def test_the_monitor_removes_a_stale_lock_only_from_a_spool(disk, monkeypatch, is_spool):
    disk.chmod(0o2775)
    places.record(disk, [disk if is_spool else disk / "vmail"])
    for name, uid in (("anna", OWNER), ("anna.lock", OTHER)):
        (disk / name).touch()
        os.chown(disk / name, uid, uid)
    monkeypatch.setattr(spool_locks, "STALE_S", -1)
    support.call(support.load("filesystem"), "monitor", support.meta(single="yes"), directory=str(disk))
    assert (disk / "anna.lock").exists() != is_spool

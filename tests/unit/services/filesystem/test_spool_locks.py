"""The storage's monitor removes a stale dotlock that the owner of a mailbox may not remove."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from hamail.services.filesystem import spool_locks, tidying
from tests.unit.services.disk import Disk, make_disk
from tests.unit.services.support import PATIENCE_S

pytestmark = [pytest.mark.privileged, pytest.mark.slow]


@pytest.fixture
def spool(tmp_path: Path) -> Iterator[Disk]:
    yield from make_disk(tmp_path, "ext4")


def test_the_monitor_removes_and_names_a_lock_only_when_it_is_stale(spool: Disk, monkeypatch) -> None:
    monkeypatch.setattr(tidying, "SPOOL_LOCKS_S", 0)
    monkeypatch.setattr(tidying, "LIMIT_S", min(PATIENCE_S, 4))
    assert spool.call("start").code == 0
    spool.directory.chmod(0o3775)
    mailbox, lock = spool.directory / "anna", spool.directory / "anna.lock"
    mailbox.touch()
    os.chown(mailbox, 5321, 5321)
    lock.touch()
    assert spool.call("monitor").code == 0
    assert lock.exists()
    monkeypatch.setattr(spool_locks, "STALE_S", -1)
    assert lock.name in spool.call("monitor").err
    assert mailbox.exists() and not lock.exists()

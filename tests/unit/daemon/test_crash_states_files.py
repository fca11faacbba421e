"""Every small state file in every state that a crash may leave, and each fault of its disk: old or new, never a third
thing; and an error names the file and the reason.
"""

import errno
import itertools
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from hamail.core.executor.effects import Checkpoint
from hamail.daemon.state_files import RevokedEpochsError, RevokedEpochsFile
from hamail.executor.executor import CheckpointFile
from hamail.pki import authority
from hamail.services.storage_safety import claim_file
from hamail.system.disk import RealDisk, write_atomically
from tests.consensus.crash_states import FAULTS, Recorder, Trial, told

STATE = Path("/var/lib/hamail/barred")
HELD = Path("/run/hamail-executor/executor.held")
NAME_LONGEST = 32  # characters (hamail.core.model.base.NAME_PATTERN)


def error(name: str) -> tuple[str, OSError]:
    operation, number = FAULTS[name]
    return operation, OSError(number, os.strerror(number))


# ---- barred epochs ------------------------------------------------------------------------------------------------


def barred_found(disk: Recorder) -> object:
    return RevokedEpochsFile(STATE, disk).load()


@pytest.mark.parametrize("groups", [1, 40, 200], ids="{} groups".format)
def test_barred_is_old_or_new_after_every_crash(groups: int, capsys: pytest.CaptureFixture[str]) -> None:
    """200 groups fill several sectors."""
    disk = Recorder()
    file = RevokedEpochsFile(STATE, disk)
    trial = Trial(barred_found)
    old: dict[str, int] = {}
    for epoch in (7, 8, 1 << 40):
        new = {f"group-{i}": epoch + i for i in range(groups)}
        trial.crash_in(disk, lambda new=new: file.save(new), old, new)
        old = new
    assert trial.states > 15
    with capsys.disabled():
        print(f" [{trial.states:,} crash states of barred, {groups} groups] ", end="")


def test_barred_saved_by_a_life_that_died_in_the_middle_is_old_or_new() -> None:
    """The next life saves again, whatever the one before left behind, and loses power."""
    disk = Recorder()
    RevokedEpochsFile(STATE, disk).save({"mail": 7})
    before = len(disk.moments)
    RevokedEpochsFile(STATE, disk).save({"mail": 8})
    for moment in disk.moments[before:]:
        second = moment.after_process_death()
        found = barred_found(second)
        assert found in ({"mail": 7}, {"mail": 8})
        trial = Trial(barred_found)
        again = RevokedEpochsFile(STATE, second)
        began = len(second.moments)
        again.save({"mail": 9})
        for later in second.moments[began:-1]:
            trial.each(later, ({"mail": 7}, {"mail": 8}, {"mail": 9}), set())
        trial.each(second.moments[-1], ({"mail": 9},), set())


@pytest.mark.parametrize("fault", FAULTS)
def test_each_fault_of_the_disk_of_barred_names_the_file_and_the_reason(fault: str, expect_message) -> None:
    disk = Recorder()
    file = RevokedEpochsFile(STATE, disk)
    file.save({"mail": 7})
    operation, what = error(fault)
    disk.fail[operation] = what
    with pytest.raises(RevokedEpochsError) as raised:
        file.save({"mail": 8})
    expect_message(raised.value, STATE, what.strerror)
    disk.fail.clear()
    for state in (disk.moments[-1].after_power_cut(), [disk.files()]):
        for files in state:
            assert barred_found(Recorder(files)) in ({"mail": 7}, {"mail": 8}), told(files)


def test_a_failed_sync_of_barred_is_not_tried_again() -> None:
    disk = Recorder()
    syncs = []
    disk.may = lambda operation: failing(operation, syncs)  # type: ignore[method-assign]
    with pytest.raises(RevokedEpochsError):
        RevokedEpochsFile(STATE, disk).save({"mail": 8})
    assert syncs == ["sync"]


def failing(operation: str, syncs: list[str]) -> None:
    if operation == "sync":
        syncs.append(operation)
        raise OSError(errno.EIO, "Input/output error")


def test_barred_that_cannot_be_read_names_the_file_and_the_reason(expect_message) -> None:
    disk = Recorder()
    RevokedEpochsFile(STATE, disk).save({"mail": 7})
    disk.fail["read"] = OSError(errno.EACCES, "Permission denied")
    with pytest.raises(RevokedEpochsError) as raised:
        RevokedEpochsFile(STATE, disk).load()
    expect_message(raised.value, STATE, "Permission denied")


# ---- what the executor holds --------------------------------------------------------------------------------------


def ledger_found(disk: Recorder) -> object:
    return CheckpointFile(HELD, "boot", disk).checkpoint


def test_the_ledger_is_old_or_new_after_every_death_of_the_executor() -> None:
    """It does not outlive a boot, so nothing of it need be durable."""
    disk = Recorder()
    ledger = CheckpointFile(HELD, "boot", disk)
    pages = [
        Checkpoint(boot_id="boot"),
        Checkpoint(boot_id="boot", cluster="c"),
        Checkpoint(boot_id="boot", reset_pending="x" * 3000),
    ]
    for old, new in itertools.pairwise(pages):
        before = len(disk.moments)
        ledger.write(new)
        for moment in disk.moments[before:-1]:
            assert ledger_found(moment.after_process_death()) in (old, new)
        assert ledger_found(disk.moments[-1].after_process_death()) == new


@pytest.mark.parametrize("fault", [f for f in FAULTS if "sync" not in f])
def test_each_fault_under_the_ledger_leaves_the_page_before(fault: str) -> None:
    disk = Recorder()
    ledger = CheckpointFile(HELD, "boot", disk)
    page = Checkpoint(boot_id="boot", cluster="c")
    ledger.write(page)
    operation, what = error(fault)
    disk.fail[operation] = what
    with pytest.raises(OSError, match=os.strerror(what.errno or 0)):
        ledger.write(Checkpoint(boot_id="boot", reset_pending="why"))
    disk.fail.clear()
    assert ledger.checkpoint == page
    assert ledger_found(disk) == page


def test_a_ledger_of_an_earlier_boot_is_empty_and_a_damaged_one_dooms(expect_message) -> None:
    disk = Recorder()
    CheckpointFile(HELD, "earlier", disk).write(Checkpoint(boot_id="earlier", reset_pending="why"))
    assert ledger_found(disk) == Checkpoint(boot_id="boot")
    disk = Recorder({HELD: b'{"boot_id": "boot", "doo'})
    expect_message(CheckpointFile(HELD, "boot", disk).checkpoint.reset_pending, HELD)


# ---- the claim on the storage -------------------------------------------------------------------------------------


def longest(epoch: int) -> claim_file.Claim:
    """Names as long as the configuration allows, and any epoch."""
    return claim_file.Claim(cluster="c" * NAME_LONGEST, group="g" * NAME_LONGEST, epoch=epoch, node="n" * NAME_LONGEST)


@pytest.mark.parametrize("old", [None, longest(7)], ids=["first claim", "next claim"])
def test_a_claim_is_old_or_new_after_every_crash(old: claim_file.Claim | None) -> None:
    """It is written in place: all that changes lies in one sector, and a sector is written whole or not at all."""
    where = Path("/mail/.hamail-claim")
    new = longest(2**53)
    disk = Recorder({where: claim_file.encode(old)} if old else {})

    def write() -> None:
        file = disk.open(where, create=not disk.exists(where))
        file.write_at(0, claim_file.encode(new))
        file.sync()
        disk.sync_directory(where.parent)

    def found(after: Recorder) -> object:
        return claim_file.decode(after.read(where)) if after.exists(where) else None

    trial = Trial(found)
    trial.crash_in(disk, write, old, new)
    assert trial.states > 2
    assert len(claim_file.encode(new).rstrip()) < 512
    assert len(claim_file.encode(new)) == claim_file.CLAIM_BYTES


@pytest.mark.parametrize("fault", ["pwrite", "fsync", "checkpoint", "short"])
def test_a_claim_that_is_not_durable_is_an_error(fault: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The mount ends in an error, since nobody can know which claim is on the storage."""

    def broken(*_: Any) -> int:
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(claim_file, "checkpoint_journal", broken if fault == "checkpoint" else lambda _handle: None)
    if fault == "short":
        monkeypatch.setattr(os, "pwrite", lambda _handle, data, _offset: len(data) - 1)
    elif fault != "checkpoint":
        monkeypatch.setattr(os, fault, broken)
    with pytest.raises(OSError) as raised:
        claim_file.store(str(tmp_path), longest(7))
    assert raised.value.errno == (errno.ENOSPC if fault == "short" else errno.EIO)


def test_a_damaged_claim_names_the_file(tmp_path: Path, expect_message) -> None:
    (tmp_path / claim_file.CLAIM_FILE).write_bytes(b'{"cluster": "c", "epo' + b"\0" * 99)
    with pytest.raises(claim_file.ClaimError) as raised:
        claim_file.load(str(tmp_path))
    expect_message(raised.value, claim_file.CLAIM_FILE, replace={"Input data was truncated": "LIBRARY ERROR"})


# ---- keys, certificates, and the one function -----------------------------------------------------------------------


def test_any_file_written_whole_is_old_or_new_after_every_crash(capsys: pytest.CaptureFixture[str]) -> None:
    path = Path("/etc/hamail/node.key")
    disk = Recorder({path: b"old" * 300})

    def found(after: Recorder) -> object:
        return after.read(path)

    trial = Trial(found)
    for old, new in ((b"old" * 300, b"new" * 900), (b"new" * 900, b"x"), (b"x", b"")):
        trial.crash_in(disk, lambda new=new: write_atomically(disk, path, new), old, new)
    with capsys.disabled():
        print(f" [{trial.states:,} crash states of a file written whole] ", end="")


def breaking(monkeypatch: pytest.MonkeyPatch, call: str, number: int) -> None:
    def broken(*_: Any, **__: Any) -> int:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, call, broken)


@pytest.mark.parametrize(
    ("call", "number"),
    [("pwrite", errno.ENOSPC), ("fdatasync", errno.EIO), ("fsync", errno.EIO), ("open", errno.EROFS)],
)
def test_a_key_that_cannot_be_written_names_the_file_and_the_reason(
    call: str, number: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, expect_message
) -> None:
    path = tmp_path / "node.key"
    authority.write(path, b"old", authority.SECRET_MODE)
    breaking(monkeypatch, call, number)
    with pytest.raises(authority.PkiError) as raised:
        authority.write(path, b"new", authority.SECRET_MODE)
    expect_message(raised.value, path, os.strerror(number))
    monkeypatch.undo()
    assert path.read_bytes() in (b"old", b"new")


def test_a_key_is_never_readable_by_others_also_over_an_older_draft(tmp_path: Path) -> None:
    draft = tmp_path / "node.key.new"
    draft.write_bytes(b"left over")
    draft.chmod(0o644)
    authority.write(tmp_path / "node.key", b"secret", authority.SECRET_MODE)
    assert (tmp_path / "node.key").stat().st_mode & 0o777 == 0o600
    assert not draft.exists()


@pytest.mark.parametrize("link", [os.symlink, os.link])
@pytest.mark.parametrize("name", ["file", "file.new"])
def test_a_file_is_never_written_through_a_link(tmp_path: Path, link: Callable[[Path, Path], None], name: str) -> None:
    victim = tmp_path / "victim"
    victim.write_bytes(b"precious")
    link(victim, tmp_path / name)
    write_atomically(RealDisk(), tmp_path / "file", b"data")
    assert victim.read_bytes() == b"precious"
    assert (tmp_path / "file").read_bytes() == b"data"


def test_short_writes_are_carried_on(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    whole: Callable[[int, Any, int], int] = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda fd, data, offset: whole(fd, bytes(data)[:3], offset))
    RevokedEpochsFile(tmp_path / "barred").save({"mail": 7, "web": 9})
    monkeypatch.undo()
    assert RevokedEpochsFile(tmp_path / "barred").load() == {"mail": 7, "web": 9}

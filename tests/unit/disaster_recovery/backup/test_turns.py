"""Who waits for whom among backups and restores. No lock is waited for here, so a wait shows as LockBusy."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from hamail.admin.mail_store import store
from hamail.admin.procedure.exit_codes import CommandFailed, ExitCode
from hamail.disaster_recovery.backup import turns
from hamail.disaster_recovery.backup.repositories.restic_errors import RepositoryError
from hamail.disaster_recovery.backup.snapshots import held_snapshot as held
from hamail.disaster_recovery.backup.turns import Turn
from hamail.services.backup import activity
from hamail.system import locks, processes
from tests.unit.disaster_recovery.backup.room import quiet
from tests.unit.services.support import PATIENCE_S, until

HANGING_COMMAND = """
import fcntl, signal, sys
signal.signal(signal.SIGINT, signal.default_int_handler)
with open(sys.argv[1], "w") as lock:
    fcntl.flock(lock, fcntl.LOCK_SH)
    print(flush=True)
    sys.stdin.read()
"""


@pytest.fixture
def mail(pair, monkeypatch):
    monkeypatch.setattr(store, "LOCK_WAIT_S", 0)
    monkeypatch.setattr(turns, "CHECK_S", 0)
    monkeypatch.setattr(held, "TIDYING_S", 0)
    monkeypatch.setattr(activity, "RUN", store.RUN)
    return pair.store


@contextmanager
def uploading(mail, resource="backup"):
    turn = Turn(mail, resource, quiet)
    with turn.taken(), held.held_snapshot(turn, []):
        yield turn


@contextmanager
def hanging_command(mail, *words):
    """Hold the common lock, and ignore a request to give way."""
    argv = [sys.executable, "-c", HANGING_COMMAND, mail.common_lock, *words]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as command:
        command.stdout.readline()
        yield command


def waits(block) -> bool:
    try:
        with block:
            return False
    except locks.LockBusy:
        return True


def test_during_an_upload_only_the_same_repository_waits(mail):
    with uploading(mail):
        assert waits(Turn(mail, "backup", quiet).taken())
        assert not waits(Turn(mail, "offsite", quiet).taken())
        assert not waits(mail.locked(quiet))
        assert not waits(turns.reading_backups())


def test_status_sees_the_step_only_while_the_backup_runs(mail):
    with uploading(mail) as turn:
        turn.progress("step 40%")
        assert [activity.running("mail", name) for name in ("backup", "offsite")] == ["step 40%", ""]
    assert not activity.running("mail", "backup")


def test_one_restore_at_a_time_changes_mail(mail):
    with mail.locked(quiet):
        assert waits(mail.locked(quiet))
        assert waits(turns.replacing_mail(mail, quiet))
        assert not waits(uploading(mail))


def test_no_backup_begins_during_a_full_restore(mail):
    with turns.replacing_mail(mail, quiet):
        assert waits(uploading(mail))


def test_a_full_restore_ends_an_upload_and_begins_only_then(mail, monkeypatch):
    monkeypatch.setattr(store, "LOCK_WAIT_S", PATIENCE_S)
    events = []

    def restore():
        with turns.replacing_mail(mail, quiet):
            events.append("restore")

    with ThreadPoolExecutor() as pool:
        with pytest.raises(CommandFailed) as failure, uploading(mail) as turn:
            restoring = pool.submit(restore)
            try:
                until(lambda: turn.progress("uploading"))
            finally:
                events.append("upload")
        restoring.result()
    assert (events, failure.value.code) == (["upload", "restore"], ExitCode.FAILED)


def test_old_backups_are_not_removed_while_a_restore_reads(mail, monkeypatch):
    monkeypatch.setattr(turns, "GIVE_WAY_S", 0)
    turn = Turn(mail, "backup", quiet)
    with turn.taken():
        with turns.reading_backups(), pytest.raises(RepositoryError) as before, turn.removing_backups():
            pytest.fail("the removal has begun")
        with pytest.raises(RepositoryError) as during, turn.removing_backups(), turns.reading_backups():
            turn.progress("pruning")
        with turn.removing_backups():
            turn.progress("pruning")
    assert [before.value.kind, during.value.kind] == ["locked", "locked"]


@pytest.mark.slow
def test_a_full_restore_interrupts_a_backup_that_hangs(mail, monkeypatch):
    monkeypatch.setattr(turns, "GIVE_WAY_S", 0)
    with hanging_command(mail, "backup", "run") as command:
        assert not waits(mail.locked(quiet))
        assert command.poll() is None
        monkeypatch.setattr(store, "LOCK_WAIT_S", PATIENCE_S)
        assert not waits(turns.replacing_mail(mail, quiet))
        assert command.wait()


@pytest.mark.slow
def test_a_full_restore_does_not_interrupt_another_restore(mail, monkeypatch):
    monkeypatch.setattr(turns, "GIVE_WAY_S", 0)
    with hanging_command(mail, "restore", "ann", "--repository", "backup") as command:
        assert waits(turns.replacing_mail(mail, quiet))
    assert command.returncode == 0


def test_a_backup_and_a_restore_each_hold_the_common_lock(mail):
    for block in (uploading(mail), mail.locked(quiet)):
        with block:
            assert waits(locks.locked(mail.common_lock, wait_s=0))


def test_another_tool_never_gets_a_snapshot_that_an_upload_reads(mail):
    with uploading(mail), pytest.raises(locks.LockBusy):
        held.lend_snapshot(mail, [], quiet, quiet)


def test_another_tool_is_ended_with_its_children_when_its_snapshot_must_go(mail, tmp_path, monkeypatch):
    pid_file = tmp_path / "pid"
    monkeypatch.setattr(held.SpaceWatch, "reason_to_give_up", lambda _: "full" if pid_file.exists() else "")
    script = f"sleep 600 & echo $! >{pid_file}.new; mv {pid_file}.new {pid_file}; wait"
    with pytest.raises(CommandFailed):
        held.lend_snapshot(mail, ["sh", "-c", script], quiet, quiet)
    assert processes.find(int(pid_file.read_text())) is None


def test_another_tool_saves_the_rest_if_a_file_cannot_be_copied(mail, tmp_path, monkeypatch):
    real_write = os.pwrite

    def write_all_but_the_index(file, data, offset):
        if data == b"the index":
            raise OSError(5, "broken")
        return real_write(file, data, offset)

    (mail.mounts[0] / "index").write_text("the index")
    monkeypatch.setattr(os, "pwrite", write_all_but_the_index)
    with pytest.raises(CommandFailed) as failure:
        held.lend_snapshot(mail, ["touch", str(tmp_path / "ran")], quiet, quiet)
    assert failure.value.code == ExitCode.FAILED and (tmp_path / "ran").exists()

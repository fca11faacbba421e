"""The verdicts of the restore test and of the drill, with a fake restic and Dovecot."""

import dataclasses
import hashlib
import os
import time
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from hamail.admin.backup import databases, restore_drill, restore_test, scratch, snapshot
from hamail.admin.backup.manifest import CONFIGURATION, Dump
from hamail.admin.backup.restore_drill import DrillOptions, RestoreDrill
from tests.unit.admin.backup import fake_restic
from tests.unit.admin.backup.fake_dovecot import UNREADABLE
from tests.unit.admin.backup.pair import FAILED, REFUSED, exit_code
from tests.unit.services.support import open_folder


def leave_out(part):
    def damage(saved):
        saved.entries = {path: content for path, content in saved.entries.items() if part not in path}

    return damage


def alter(old, new):
    def damage(saved):
        for path, content in saved.entries.items():
            if isinstance(content, bytes):
                saved.entries[path] = content.replace(old, new)

    return damage


@pytest.fixture
def with_dump(pair, monkeypatch):
    def dump_all(_store, manifest, _progress):
        manifest.dumps_folder().mkdir(exist_ok=True)
        (manifest.dumps_folder() / "db.sql").write_bytes(b"SELECT 1;")
        digest = hashlib.sha256(b"SELECT 1;").hexdigest()
        manifest.dumps.append(Dump(resource="db", agent="hamail:mariadb", file="db.sql", sha256=digest))
        return []

    monkeypatch.setattr(databases, "dump_all", dump_all)


def drill(pair, **options):
    return pair.run(lambda context: RestoreDrill(context, DrillOptions(**options)))


@pytest.mark.usefixtures("with_dump")
def test_a_sound_backup_passes_both(pair):
    record = pair.back_up_and_test().record
    assert (record.test_error, record.test_users, record.test_mails, record.tests_passed) == ("", 2, 4, 1)
    assert pair.record == record and record.restore_s
    result = drill(pair)
    assert (result.verdict, result.users, result.mails, result.databases) == ("passed", 2, 4, ["db"])


DAMAGE = {
    "a folder is missing": leave_out("/.Sent"),
    "a mail is altered": alter(b"\na2\n", b"\nzz\n"),
    "a mail is unreadable": alter(b"\na2\n", UNREADABLE),
    "a user is missing whose turn it is not": leave_out("/home/dee"),
    "a user is not in the manifest": alter(b'"ann":', b'"zed":'),
    "the settings are missing": leave_out("dovecot.conf"),
    "the configuration is missing": leave_out(CONFIGURATION),
    "a dump is altered": alter(b"SELECT 1", b"SELECT 2"),
    "a dump is missing": leave_out("db.sql"),
}


@pytest.mark.usefixtures("with_dump")
@pytest.mark.parametrize("damage", DAMAGE)
def test_damage_fails_the_test(pair, damage):
    pair.deliver("cy", "INBOX", "c1")
    pair.deliver("dee", "INBOX", "d1")
    pair.restic.after_backup = DAMAGE[damage]
    pair.back_up_and_test()
    assert pair.record.test_error and not pair.record.tests_passed


@pytest.mark.usefixtures("with_dump")
@pytest.mark.parametrize(
    "damage", ["a mail is unreadable", "a user is missing whose turn it is not", "a dump is altered"]
)
def test_damage_fails_the_drill(pair, damage):
    pair.deliver("dee", "INBOX", "d1")
    pair.restic.after_backup = DAMAGE[damage]
    pair.back_up()
    assert drill(pair).verdict == "failed"


def test_an_unreadable_mail_fails_the_test_even_if_the_live_one_has_gone(pair):
    (mail,) = pair.deliver("ann", "INBOX", UNREADABLE.decode())
    pair.restic.after_backup = lambda _: mail.unlink()
    assert pair.back_up_and_test().record.test_error


def test_a_mailbox_that_the_snapshot_has_missed_fails_the_test(pair, monkeypatch):
    for user in ("cy", "dee"):
        pair.deliver(user, "INBOX", user)
    real_update = snapshot.update

    def update(manifest, _skip, progress):
        real_update(manifest, [pair.dovecot.homes["dee"]], progress)

    monkeypatch.setattr(snapshot, "update", update)
    assert pair.back_up_and_test().record.test_error


def test_an_incomplete_backup_fails_the_test(pair):
    pair.with_backups(f'also = "{pair.folder}/missing"')
    assert pair.back_up_and_test().record.test_error


def test_mail_that_comes_or_goes_meanwhile_does_not(pair):
    (mail,) = pair.deliver("ann", "INBOX", "goes")
    pair.restic.after_backup = lambda _: (pair.deliver("ann", "INBOX", "comes"), mail.unlink())
    assert not pair.back_up_and_test().record.test_error


@pytest.mark.parametrize(("failures", "passes"), [(1, True), (2, False)])
def test_the_repository_is_damaged_only_if_two_checks_say_so(pair, failures, passes):
    pair.restic.errors["check"] = [fake_restic.DAMAGED] * failures
    assert (not pair.back_up_and_test().record.test_error) == passes


@pytest.mark.parametrize("earlier_error", ["", "a mail is missing"])
def test_an_unreachable_repository_leaves_the_last_verdict(pair, earlier_error):
    pair.change_record(tested_at=1, test_error=earlier_error)
    pair.restic.errors["restore"] = [fake_restic.UNREACHABLE]
    assert exit_code(pair.back_up_and_test) == FAILED
    assert (pair.record.tested_at, pair.record.test_error) == (1, earlier_error)
    assert pair.record.good_at


def test_users_take_turns_and_a_failure_stays_until_the_same_users_pass(pair):
    for user in ("cy", "dee"):
        pair.deliver(user, "INBOX", user)
    pair.restic.after_backup = alter(b"\ndee\n", b"\nzzz\n")
    assert not pair.back_up_and_test().record.test_error
    assert pair.back_up_and_test().record.test_again == ["dee", "ann", "bob"]
    for user in ("al", "amy", "abe"):  # This shifts the turns.
        pair.deliver(user, "INBOX", user)
    assert pair.back_up_and_test().record.test_error


def test_mail_without_users_or_users_without_a_listing_fail_the_test_but_not_the_backup(pair):
    pair.dovecot.unlistable = {"ann"}
    result = pair.back_up_and_test()
    assert result.backup.good and result.record.test_error
    pair.dovecot.homes.clear()
    pair.change_record(test_error="")
    assert pair.back_up_and_test().record.test_error


def test_only_a_sample_of_a_huge_mailbox_is_unpacked(pair, monkeypatch):
    pair.deliver("ann", "INBOX", *range(6))
    monkeypatch.setattr(restore_test, "room_in", lambda _: 8 * scratch.BLOCK)
    record = pair.back_up_and_test().record
    assert (record.test_error, record.test_mails) == ("", 2 + 1)
    monkeypatch.setattr(restore_test, "room_in", lambda _: 0)
    assert pair.back_up_and_test().record.test_error


def test_a_backup_without_mail_fails_the_drill(new_pair):
    new_pair.with_backups().back_up()
    assert drill(new_pair).verdict == "failed"


def test_a_drill_that_could_not_unpack_records_no_time(pair):
    pair.back_up()
    pair.restic.errors["restore"] = [fake_restic.DAMAGED, fake_restic.FULL]
    assert (drill(pair).verdict, pair.record.restore_s) == ("failed", 0)
    assert exit_code(lambda: drill(pair)) == REFUSED


@pytest.mark.parametrize("objective", ["backup_age_ms", "restore_time_ms"])
def test_a_missed_objective_fails_the_drill(pair, monkeypatch, objective):
    pair.back_up()
    state = pair.cluster.state()
    spec = replace(state.spec, objectives=replace(state.spec.objectives, **{objective: 1000}))
    monkeypatch.setattr(pair.cluster, "state", lambda: replace(state, spec=spec))
    clock = iter(range(0, 1000, 10))
    monkeypatch.setattr(restore_drill, "time", Mock(time=lambda: time.time() + 10, monotonic=lambda: next(clock)))
    assert len(drill(pair).problems) == 1


def test_a_drill_refuses_a_folder_that_is_unsafe_or_too_small(pair, monkeypatch):
    pair.back_up()
    with open_folder() as folder:
        left = folder / f"{restore_drill.PREFIX}killed"
        (left / "mail").mkdir(parents=True)
        assert drill(pair, into=folder).verdict == "passed"
        assert not os.listdir(folder)
        (folder / "closed").mkdir(0o700)
        assert exit_code(lambda: drill(pair, into=folder / "closed")) == REFUSED
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(
                restore_drill, "join_store", lambda *_: dataclasses.replace(pair.store, other_mounts=(folder,))
            )
            assert exit_code(lambda: drill(pair, into=folder)) == REFUSED
        pair.restic.calls.clear()
        monkeypatch.setattr(scratch, "spare_bytes", lambda _: 1)
        assert exit_code(lambda: drill(pair, into=folder)) == REFUSED
        assert exit_code(lambda: drill(pair)) == REFUSED
        assert "restore" not in pair.restic.commands


def test_unpacking_ends_before_the_disk_is_full(pair, monkeypatch):
    pair.back_up()

    def disk_usage(_folder):
        return Mock(total=1 << 40, free=0 if "restore" in pair.restic.commands else 1 << 40)

    monkeypatch.setattr("shutil.disk_usage", disk_usage)
    assert exit_code(lambda: drill(pair)) == REFUSED

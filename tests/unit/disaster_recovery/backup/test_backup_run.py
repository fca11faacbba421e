"""What a backup contains, when it counts, and what a scheduled run does when."""

import dataclasses
import time
from datetime import datetime

import pytest
from msgspec.structs import replace

from hamail.admin.mail_store import store
from hamail.admin.procedure import runner
from hamail.core.model.cluster_spec import ResourceSpec
from hamail.disaster_recovery.backup import backup_run, choices, contents, databases, run, turns
from hamail.disaster_recovery.backup.backup_run import DAY_S, HOUR_S
from hamail.disaster_recovery.backup.manifest import FOLDER
from hamail.disaster_recovery.backup.snapshots import held_snapshot
from hamail.disaster_recovery.set_aside import entries
from hamail.services.mail import losses
from hamail.system import locks
from hamail.system.errors import SetupError
from hamail.system.holds import RESTORE_JOURNAL
from hamail.system.trusted_files import Untrusted
from tests.unit.disaster_recovery.backup import fake_restic
from tests.unit.disaster_recovery.backup.backup_run_kit import plant_expired
from tests.unit.disaster_recovery.backup.fake_dovecot import deliver
from tests.unit.disaster_recovery.backup.pair import DONE, FAILED, REFUSED, backup_resource, exit_code, failure_of
from tests.unit.disaster_recovery.backup.room import quiet
from tests.unit.procedures.kit import files_in

UPKEEP = {"check", "forget", "prune"}


def scheduled(pair, error="", **ages_s):
    """Run as the schedule does. `ages_s` are the seconds since the record's times."""
    ages_s = {"tested_at": HOUR_S, "pruned_at": HOUR_S} | ages_s
    pair.change_record(test_error=error, **{name: time.time() - age_s for name, age_s in ages_s.items()})
    return pair.back_up(scheduled=True)


def upkeep(pair):
    return UPKEEP & set(pair.restic.commands)


def saved_contents(pair):
    return set(pair.vault.snapshots[-1].entries.values())


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({}, {"forget"}),
        ({"tested_at": DAY_S - 60}, {"check", "forget"}),
        ({"tested_at": -DAY_S}, {"check", "forget"}),
        ({"pruned_at": 7 * DAY_S}, {"forget", "prune"}),
        ({"pruned_at": 7 * DAY_S, "tested_at": 60, "error": "a mail is missing"}, set()),
        ({"error": "a mail is missing"}, {"check", "forget"}),
    ],
)
def test_a_scheduled_run_does_what_is_due(pair, given, expected):
    plant_expired(pair)
    assert not scheduled(pair, **given).expiry_failure
    assert upkeep(pair) == expected
    assert pair.record.good_at and pair.record.kept == (1 if expected else 2)


def test_nothing_expires_once_the_test_has_failed(pair):
    plant_expired(pair)
    pair.restic.errors["check"] = [fake_restic.DAMAGED] * 2
    scheduled(pair, tested_at=2 * DAY_S, pruned_at=8 * DAY_S)
    assert pair.record.test_error and upkeep(pair) == {"check"}


def test_nothing_expires_by_hand(pair):
    plant_expired(pair)
    pair.back_up()
    pair.back_up_and_test()
    assert upkeep(pair) == {"check"}


@pytest.mark.parametrize("has_resource", [True, False])
def test_nothing_expires_without_a_policy_that_allows_it(pair, has_resource):
    pair.vault.plant(20_000)
    pair.cluster.configure(pair.bare_source + (backup_resource(parameters="expire = false") if has_resource else ""))
    scheduled(pair, pruned_at=8 * DAY_S)
    pair.restic.errors["backup"] = [fake_restic.FULL]
    assert exit_code(lambda: scheduled(pair)) == FAILED
    assert not upkeep(pair)


def test_the_tiers_of_the_policy_apply(pair):
    pair.with_backups("hourly = 2, daily = 0, monthly = 0")
    pair.vault.plant(200)
    kept = pair.vault.plant(100)
    newest = scheduled(pair).backup
    assert pair.vault.ids == {kept, newest.id}
    assert (pair.record.kept, round(pair.record.oldest_at - time.time() + 100 * HOUR_S, -4)) == (2, 0)


def test_an_incomplete_backup_does_not_count(pair):
    pair.with_backups(f'also = "{pair.folder}/missing"')
    result = pair.back_up()
    assert not result.backup.good and result.problems
    assert (pair.record.good_at, pair.record.kept) == (0, 0)


def test_a_half_restored_store_is_no_good_backup(pair):
    (pair.mount / RESTORE_JOURNAL).parent.mkdir()
    (pair.mount / RESTORE_JOURNAL).touch()
    assert not pair.back_up().backup.good


def test_a_backup_is_as_old_as_its_snapshot(pair):
    saved_at = []
    pair.restic.after_backup = lambda _: saved_at.append(time.time())
    pair.back_up()
    assert 0 < pair.record.good_at < saved_at[0]


@pytest.mark.parametrize(
    ("error", "days", "fails"), [(fake_restic.LOCKED, 2, False), (fake_restic.LOCKED, 4, True), ("Fatal: x", 0, True)]
)
def test_a_lock_may_block_the_expiry_for_a_while(pair, monkeypatch, error, days, fails):
    plant_expired(pair)
    monkeypatch.setattr(backup_run, "UNLOCK_WAIT_S", 0)
    pair.restic.errors["forget"] = [error]
    assert bool(scheduled(pair, blocked_since=days * DAY_S).expiry_failure) == fails


@pytest.mark.parametrize(("blocked_s", "expires"), [(HOUR_S, False), (2 * DAY_S, True)])
def test_a_run_waits_for_another_group_that_is_always_in_the_way(pair, monkeypatch, blocked_s, expires):
    plant_expired(pair)
    monkeypatch.setattr(backup_run, "UNLOCK_POLL_S", 0)
    pair.restic.errors["forget"] = [fake_restic.LOCKED] * 3
    assert not scheduled(pair, blocked_since=blocked_s).expiry_failure
    assert (bool(pair.record.expired_at), not pair.record.blocked_since) == (expires, expires)


@pytest.mark.parametrize(("error", "expected"), [(fake_restic.FULL, {"forget", "prune"}), ("Fatal: x", set())])
def test_after_a_failed_backup_only_a_full_repository_is_thinned_out(pair, error, expected):
    plant_expired(pair)
    pair.vault.plant(1)
    pair.restic.errors["backup"] = [error]
    assert exit_code(lambda: scheduled(pair)) == FAILED
    assert upkeep(pair) == expected and not pair.record.good_at


def test_a_name_is_given_only_once(pair):
    assert pair.back_up(name="old").backup.name == "old"
    assert exit_code(lambda: pair.back_up(name="old")) == REFUSED
    assert len(pair.vault.ids) == 1


def test_a_backup_does_not_wait_for_the_lock_of_the_machine(pair, monkeypatch):
    monkeypatch.setattr(runner, "LOCK_WAIT_S", 0)
    runner.RUN.mkdir(exist_ok=True)
    with locks.locked(runner.RUN / "machine.lock", wait_s=0):
        assert exit_code(lambda: scheduled(pair)) == DONE
    assert pair.joined_groups and pair.restic.commands[0] == "unlock"


def test_a_run_keeps_what_a_drill_has_recorded_meanwhile(pair):
    pair.restic.after_backup = lambda _: pair.change_record(restore_s=7, damage="a pack is missing")
    scheduled(pair)
    assert (pair.record.restore_s, pair.record.mails, pair.record.expired_at) == (7, 4, 0)


def test_a_repository_on_the_mail_disk_is_refused(pair):
    (pair.secrets["n1"] / "backup").write_text(f"RESTIC_REPOSITORY='{pair.mount}/r'\nRESTIC_PASSWORD=x\n")
    assert exit_code(pair.back_up) == REFUSED
    assert not pair.restic.calls


def test_a_secret_that_others_could_have_written_is_not_used(pair, monkeypatch):
    def refuse(path):
        raise Untrusted(str(path))

    monkeypatch.setattr(choices, "trusted_path", refuse)
    assert isinstance(failure_of(pair.back_up), Untrusted)
    assert not pair.restic.calls


def test_without_a_repository_no_secret_is_asked_for(pair):
    (pair.secrets["n1"] / "backup").unlink()
    assert failure_of(pair.back_up).kind == "secret"
    pair.cluster.configure(pair.bare_source)
    assert type(failure_of(pair.back_up)) is SetupError


def test_only_the_groups_own_repositories_can_be_named(pair):
    (pair.secrets["n1"] / "backup-other").write_bytes((pair.secrets["n1"] / "backup").read_bytes())
    assert exit_code(lambda: pair.back_up(resource="other")) == REFUSED
    assert exit_code(lambda: pair.back_up(group="other")) == REFUSED


def test_a_backup_has_the_mail_the_settings_and_the_keys_but_not_the_certificates(pair, monkeypatch):
    files = {"etc/pki/ca.key": "ca", "keys/mail.key": "key", "more/file": "more", "named/table": "table"}
    for name, text in files.items():
        (pair.folder / name).parent.mkdir()
        (pair.folder / name).write_text(text)
    monkeypatch.setattr(contents, "LEFT_OUT", (pair.etc / "pki",))
    monkeypatch.setattr(contents, "named_files", lambda *_, **__: [pair.folder / "named/table"])
    pair.dovecot.settings["mail_crypt_global_private_key"] = f"<{pair.folder}/keys/mail.key"
    pair.dovecot.settings["mail_crypt_private_password"] = "hush"
    pair.with_backups(f'also = "{pair.folder}/more"')
    assert pair.back_up().backup.good
    saved = saved_contents(pair)
    assert {b"key", b"more", b"table", pair.config_file.read_bytes(), pair.cluster.source.encode()} <= saved
    assert set(pair.live_files().values()) <= saved and b"ca" not in saved
    assert not any(b"hush" in content for content in saved if content)


def test_a_local_repository_is_not_saved_into_itself(pair):
    folder = pair.etc / "repository"
    folder.mkdir()
    (folder / "pack").write_text("pack")
    pair.restic.vaults[str(folder)] = pair.vault
    (pair.secrets["n1"] / "backup").write_text(f"RESTIC_REPOSITORY={folder}\nRESTIC_PASSWORD={pair.vault.password}\n")
    pair.back_up()
    assert b"pack" not in saved_contents(pair)


def test_a_path_that_holds_the_storage_is_left_out(pair):
    manifest = run.take_snapshot(pair.store, [str(pair.folder), str(pair.mount / "home")], quiet)
    assert (len(manifest.problems), manifest.files) == (1, [str(pair.etc)])


def test_a_link_in_the_place_of_the_snapshot_is_refused(pair):
    (pair.mount / FOLDER).symlink_to(pair.etc)
    assert exit_code(pair.back_up) == REFUSED
    assert [path.name for path in pair.etc.iterdir()] == ["dovecot"]


def test_without_a_list_of_users_a_backup_is_good_only_if_the_last_one_had_a_list(pair):
    pair.dovecot.listing_problem = "no database"
    assert not pair.back_up().backup.good
    pair.dovecot.listing_problem = ""
    pair.back_up()
    pair.dovecot.listing_problem = "no database"
    backup = pair.back_up().backup
    assert backup.good and sorted(pair.repository.manifest(backup).users) == ["ann", "bob"]
    assert pair.record.lacking, "a new user might have mail elsewhere"


def test_mail_outside_the_storage_leaves_the_backup_good_only_while_other_mail_is_saved(pair):
    pair.dovecot.homes["admin"] = pair.folder / "admin"
    pair.deliver("admin", "INBOX", "outside")
    result = pair.back_up()
    assert result.backup.good and len(result.warnings) == 1 and result.lacking == pair.record.lacking == result.warnings
    del pair.dovecot.homes["ann"], pair.dovecot.homes["bob"]
    assert not pair.back_up().backup.good


def test_a_dbox_without_its_index_is_no_good_backup(pair):
    deliver(pair.folder / "index", "INBOX", b"an index")
    pair.dovecot.settings["mail_location"] = f"sdbox:~/mail:INDEX={pair.folder}/index"
    assert not pair.back_up().backup.good


def test_the_files_of_a_running_database_stay_out_and_spoil_the_backup_without_a_dump(pair, monkeypatch):
    (pair.mount / "db").mkdir()
    (pair.mount / "db/table").write_text("torn")
    monkeypatch.setattr(databases, "live_folders", lambda _: [pair.mount / "db"])
    assert not pair.back_up().backup.good
    assert b"torn" not in saved_contents(pair)


def test_another_tool_runs_under_the_lock_and_only_on_a_complete_snapshot(pair):
    def lend(script):
        return held_snapshot.lend_snapshot(pair.store, ["sh", "-c", script], quiet, quiet)

    assert lend(f"flock -n {store.RUN}/mail.lock true || exit 42").exit_code == 42
    assert lend("kill $$").exit_code == 143
    pair.with_backups(f'also = "{pair.folder}/missing"')
    assert exit_code(lambda: lend(f"touch {pair.folder}/ran")) == FAILED
    assert not (pair.folder / "ran").exists()


@pytest.mark.parametrize("agent", ["hamail:postfix", "heartbeat:postfix"])
def test_only_deferred_and_held_mail_of_the_queue_is_saved(pair, monkeypatch, agent):
    for name in ("active", "deferred"):
        (pair.mount / "queue" / name).mkdir(parents=True)
        (pair.mount / "queue" / name / "A1").write_text(name)
    monkeypatch.setattr(run, "read_main", lambda *_: {"queue_directory": str(pair.mount / "queue")})
    group = pair.store.group
    with_postfix = replace(group, resources=(*group.resources, ResourceSpec(name="postfix", agent=agent)))
    manifest = run.take_snapshot(dataclasses.replace(pair.store, group=with_postfix), [], quiet)
    assert list(files_in(manifest.in_tree(pair.mount / "queue")).values()) == [b"deferred"]


def test_a_test_that_has_failed_while_a_run_waited_for_the_lock_stops_the_expiry(pair, monkeypatch):
    plant_expired(pair)
    real_taken = turns.Turn.taken

    def taken(turn):
        pair.change_record(test_error="a mail is missing")
        return real_taken(turn)

    monkeypatch.setattr(turns.Turn, "taken", taken)
    scheduled(pair)
    assert pair.record.test_error and not upkeep(pair)


def test_one_backup_of_each_week_is_kept_even_across_new_year(pair):
    pair.with_backups("hourly = 0, daily = 0, weekly = 3, monthly = 0")
    planted = {}
    for day in ("2024-12-20", "2024-12-29", "2024-12-30", "2025-01-02"):  # The last two are in the same week.
        planted[day] = pair.vault.plant((time.time() - datetime.fromisoformat(f"{day} 12:00").timestamp()) / 3600)
    scheduled(pair, expired_at=2 * DAY_S)
    assert [day for day, backup in planted.items() if backup in pair.vault.ids] == ["2024-12-29", "2025-01-02"]


def test_set_aside_mail_is_saved_while_it_is_the_last_copy(pair):
    for name in ("replaced", "stranded"):
        entry = entries.begin_tree([pair.mount], "restore --all", {})
        (entry.tree(pair.mount) / "mail").write_text(name)
    losses.note(pair.mount, losses.Loss(user="ann", kept_in=entry.name, cause="it is not carried over"))
    pair.with_backups()
    assert pair.back_up().backup.good
    assert saved_contents(pair) & {b"replaced", b"stranded"} == {b"stranded"}

"""What a backup contains, and what a scheduled run does when."""

import os
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from hamail.admin.backup import run
from hamail.admin.backup.manifest import FOLDER, Manifest
from hamail.admin.backup.repository import Backup, RepositoryError
from hamail.admin.mail_store.store import Store, open_store
from hamail.config.cluster import parse_cluster
from hamail.services.backup.settings import BackupRecord, load_record, read_policy, save_record
from hamail.services.filesystem import claim_file
from hamail.system.errors import SetupError
from tests.unit.admin.backup.room import CLUSTER, CONFIG, MOUNT, WORK, Room, inside, quiet
from tests.unit.services.support import sh

HOUR, DAY = 3600, 86_400


class Schedule:
    """Scheduled runs with a repository that only notes what it is asked."""

    def __init__(self, mount: Path) -> None:
        self.mount, self.test = mount, Mock(side_effect=lambda *given: given[3]())
        backup = Backup(id="1", at_ms=5000, cluster="c", group="mail", good=True, paths=[])
        self.repository = Mock(listed=[backup], folder=None, **{"save.return_value": backup})

    def run(self, expire: str = "true", error: str = "", **ages: float) -> tuple[set[str], str]:
        """Return the steps that a run takes, and its failure. `ages` are the seconds since the record's times."""
        ages = {"tested_at": HOUR, "pruned_at": HOUR} | ages
        times = {name: time.time() - age for name, age in ages.items()}
        save_record(self.mount, "backup", BackupRecord(test_error=error, **times))
        store = Store(cluster="c", group=Mock(), mounts=(self.mount,), source="")
        _, failure = run.Run(store, self.repository, "backup", read_policy({"expire": expire}), quiet).as_scheduled()
        steps = {call[0] for call in self.repository.method_calls} | ({"test"} if self.test.called else set())
        return steps - {"unlock", "save"}, failure

    @property
    def record(self) -> BackupRecord:
        return load_record(self.mount, "backup")


@pytest.fixture
def schedule(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Schedule:
    made = Schedule(tmp_path)
    monkeypatch.setattr(run, "take_snapshot", lambda *_: Manifest(cluster="c", group="mail", mounts=[]))
    monkeypatch.setattr(run, "UNLOCK_WAIT_S", 0)
    monkeypatch.setattr(run.restore_test, "back_up_and_test", made.test)
    return made


@pytest.mark.parametrize(
    ("given", "steps"),
    [
        ({}, {"expire"}),
        ({"tested_at": DAY - 60}, {"test", "expire"}),
        ({"tested_at": -DAY}, {"test", "expire"}),
        ({"pruned_at": 7 * DAY}, {"expire", "prune"}),
        ({"pruned_at": 7 * DAY, "error": "a mail is missing"}, {"test"}),
        ({"pruned_at": 7 * DAY, "expire": "false"}, set()),
    ],
)
def test_a_run_does_what_is_due(schedule: Schedule, given: dict, steps: set[str]) -> None:
    assert schedule.run(**given) == (steps, "")
    assert schedule.record.good_at and (schedule.record.kept, schedule.record.oldest_at) == (1, 5)


def test_an_incomplete_backup_does_not_count(schedule: Schedule) -> None:
    schedule.repository.save.return_value = Mock(good=False)
    schedule.run()
    assert not schedule.record.good_at


@pytest.mark.parametrize(("kind", "days", "fails"), [("locked", 2, False), ("locked", 4, True), ("other", 0, True)])
def test_a_lock_may_block_the_expiry_for_a_while(schedule: Schedule, kind: str, days: int, fails: bool) -> None:
    schedule.repository.expire.side_effect = RepositoryError(kind, "cause")
    assert bool(schedule.run(blocked_since=days * DAY)[1]) == fails


@pytest.mark.parametrize(("blocked_s", "expires"), [(HOUR, False), (2 * DAY, True)])
def test_a_run_waits_for_another_group_that_is_always_in_the_way(
    schedule: Schedule, monkeypatch: pytest.MonkeyPatch, blocked_s: int, expires: bool
) -> None:
    monkeypatch.setattr(run, "UNLOCK_WAIT_S", HOUR)
    monkeypatch.setattr(run, "UNLOCK_POLL_S", 0)
    schedule.repository.expire.side_effect = [RepositoryError("locked", "cause")] * 3 + [None]
    assert not schedule.run(blocked_since=blocked_s)[1]
    assert (bool(schedule.record.expired_at), not schedule.record.blocked_since) == (expires, expires)


def test_an_interrupted_prune_loses_nothing(schedule: Schedule) -> None:
    schedule.repository.prune.side_effect = KeyboardInterrupt
    with pytest.raises(KeyboardInterrupt):
        schedule.run(pruned_at=8 * DAY)
    assert schedule.record.good_at and schedule.record.expired_at and schedule.record.pruned_at < time.time() - DAY


def test_a_full_repository_is_thinned_out(schedule: Schedule) -> None:
    schedule.repository.save.side_effect = RepositoryError("full", "cause")
    with pytest.raises(RepositoryError):
        schedule.run()
    assert schedule.repository.prune.called and not schedule.record.good_at


def refuses(work) -> bool:
    try:
        work()
    except SetupError:
        return True
    return False


def contents_and_guards() -> None:
    room, key, script = Room(), WORK / "keys/1.pem", Path("/var/lib/dovecot/sieve/a b.sieve")
    certificate, more = Path("/etc/hamail/pki/node.key"), WORK / "more [ü]/file"
    for file in (key, script, certificate, more):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("x")
    Path("/etc/dovecot/key.pem").symlink_to(key)
    Path("/etc/mail").symlink_to(MOUNT)
    Path("/etc/hamail/sync.conf").write_text(f"skip {key.parent}\n")
    # Dovecot's own parser does not matter here, so that both versions can use the same file.
    (CONFIG.parent / "keys.conf").write_text(f"key = </etc/dovecot/key.pem\nsieve_before = {script.parent}\n")
    store = replace(room.store, other_mounts=(WORK / "other",))
    original = CONFIG.read_text()
    room.stop()  # Dovecot listens before all its processes have read the settings, and these would make them fail.
    CONFIG.write_text(f"{original}!include keys.conf\n")
    named = run.contents.named_files(store)
    assert {key, script} <= set(named)
    CONFIG.write_text(original)
    room.start()

    repository = room.repository()
    backup = run.back_up(store, repository, [str(more.parent), "/etc/mail/home"], quiet)
    files = repository.restic("ls", backup.id)[1].decode().splitlines()
    assert backup.good, repository.manifest(backup).problems
    assert {str(key), str(more), str(CONFIG)} <= set(files), files
    assert str(certificate) not in files and not [file for file in files if file.startswith(f"{MOUNT}/home")]
    for also in ("/mnt/missing", "/mnt", str(WORK)):
        manifest = run.take_snapshot(store, [also], quiet)
        assert len(manifest.problems) == 1 and also not in manifest.files

    (WORK / "bound").mkdir()
    sh("mount", "--bind", MOUNT / "home", WORK / "bound")
    assert refuses(lambda: store.refuse_repository_in(WORK / "bound/new"))
    assert refuses(lambda: store.refuse_repository_in(WORK / "other/new"))
    assert not refuses(lambda: store.refuse_repository_in(repository.folder))

    def opens(source: str = CLUSTER, node: str = "mail1") -> bool:
        spec, config = parse_cluster(source, "cluster.toml"), SimpleNamespace(source=source)
        state = SimpleNamespace(spec=spec, config=config, group=lambda _: SimpleNamespace(owner="mail1"))
        return not refuses(lambda: open_store(state, "mail", node))

    os.mknod("/run/other-disk", 0o60600, os.makedev(7, 9999))
    assert opens() and not opens(node="mail2") and not opens(CLUSTER.replace(str(MOUNT), "/mnt/empty"))
    assert not opens(CLUSTER.replace("/dev/disk/by-label/mail", "/run/other-disk"))
    claim_file.store(str(MOUNT), claim_file.Claim(cluster="example", group="other", epoch=1, node="mail1"))
    assert not opens()

    (MOUNT / FOLDER).rename(MOUNT / "moved")
    (MOUNT / FOLDER).symlink_to(WORK)
    assert refuses(lambda: run.take_snapshot(store, [], quiet))


def test_contents_and_guards() -> None:
    inside(contents_and_guards)


def latin_1_home() -> list[object]:
    room = Room()
    room.fill(1)
    room.home("bob").symlink_to(room.home("bob").rename(room.home(os.fsdecode(b"b\xf6b"))))
    backup = run.back_up(room.store, room.repository(), [], quiet)
    return [backup.good, sum(file.endswith(":2,S") for file in room.repository().files(backup, [MOUNT]))]


def test_a_home_whose_name_is_not_utf_8_does_not_prevent_backups() -> None:
    assert inside(latin_1_home) == [True, 2]

"""What `restore --all` chooses and leaves alone, and in which order it handles a group's services."""

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from hamail.admin.backup import group_services
from hamail.admin.backup.manifest import Dump, Manifest
from hamail.admin.backup.repository import Backup
from hamail.admin.backup.restore_all import Journal
from hamail.admin.mail_store import sql_scripts
from hamail.cli.commands import restore_all as command
from hamail.config.cluster import parse_cluster
from hamail.core.model.api_requests import ClearRequest
from hamail.system.errors import HamailError, SetupError
from tests.unit.admin.backup.room import CLUSTER


class Group(group_services.GroupServices):
    """It notes the commands to the cluster and the actions of its only service."""

    def __init__(self, monkeypatch, policy=""):
        self.steps, self.held = [], SimpleNamespace(reason=group_services.REASON, until_ms=0)
        self.now = SimpleNamespace(maintenance=self.held, phase="active", owner="n1")
        state = Mock(group=lambda _: self.now, maintenance=Mock(on=False))
        state.spec = parse_cluster(CLUSTER.replace("[groups.mail]", f"[groups.mail]\n{policy}"), "cluster.toml")
        monkeypatch.setattr(group_services, "maintenance_reason", lambda *_: self.now.maintenance)
        super().__init__(Mock(state=lambda: state, send_order=self.receive), "mail")

    def receive(self, request):
        self.steps.append("clear" if isinstance(request, ClearRequest) else "hold" if request.on else "release")
        if self.steps[-1] != "clear":
            self.now.maintenance = self.held if request.on else None

    def _services(self):
        return [Mock()]

    def _run(self, _one, action):
        self.steps.append(action)

    def _wait_until_up(self):
        self.steps.append("up")


@pytest.mark.parametrize(
    ("policy", "steps"),
    [
        ("", ["clear", "release", "up", "clear"]),
        ('restarts = "0 in 10m"', ["start", "up", "release"]),
        ('failback = "always"', ["start", "up", "release"]),
    ],
)
def test_a_group_that_could_move_leaves_maintenance_only_when_it_is_up(monkeypatch, policy, steps):
    group = Group(monkeypatch, policy)
    group.start()
    assert group.steps == steps


def test_after_a_power_cut_the_group_is_held_again_at_once(monkeypatch):
    here, elsewhere = Group(monkeypatch), Group(monkeypatch)
    elsewhere.now = here.now
    here.mount_storage("n1")
    assert here.steps == ["clear", "release", "hold", "stop"]
    with pytest.raises(HamailError):
        elsewhere.mount_storage("n2")
    assert elsewhere.steps[-1] == "hold"


@pytest.fixture
def plan(tmp_path, monkeypatch):
    """Return a function that plans a restore while the database on the storage is stopped."""
    dump = Dump(resource="db", agent="hamail:mariadb", file="db.sql", sha256="", place="storage")
    manifest = Manifest(cluster="c", group="mail", mounts=[str(tmp_path)], dumps=[dump], omitted=["/deep"])
    old, new = (Backup(id=one * 64, at_ms=0, cluster="c", group="mail", good=True, paths=[]) for one in "01")
    journal = Journal(backup=old, manifest=manifest, repository="backup", stamp="1", untouched=[f"{tmp_path}/db"])
    monkeypatch.setattr(command, "open_repository", lambda *_: Mock(choose=lambda *_: new, manifest=lambda _: manifest))
    monkeypatch.setattr(command.databases, "live_folders", lambda _: [])

    def planned(unfinished=False, services=(), **options):
        monkeypatch.setattr(command.steps, "read_journal", lambda _: journal if unfinished else None)
        monkeypatch.setattr(sql_scripts, "server", lambda *_: None if unfinished else Mock(folder=tmp_path / "db"))
        store = Mock(mounts=[tmp_path], group=Mock(resources=[]), configs=lambda name: ["file"] * (name in services))
        return command.PairRestore(Mock(), command.Options(**options), store, Mock())

    return planned


@pytest.mark.parametrize("unfinished", [False, True])
def test_a_stopped_database_is_not_deleted(plan, tmp_path: Path, unfinished):
    (tmp_path / "db").mkdir()
    (tmp_path / "db/table").write_text("rows")
    assert plan(unfinished, name="other").restore.present_bytes() == 0


def test_another_repository_replaces_an_unfinished_restore(plan):
    assert plan(unfinished=True).resumed
    assert not plan(unfinished=True, resource="offsite").resumed


def test_a_backup_without_mailboxes_must_be_named(plan):
    with pytest.raises(SetupError):
        plan(services=["dovecot"])
    plan(services=["dovecot"], name="empty")


def test_paths_that_the_backup_lacks_are_shown(plan):
    assert any("/deep" in warning for warning in plan().warnings)

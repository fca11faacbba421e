"""hamailctl database: what it refuses, and what it leaves behind after a failure."""

import tomllib
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from hamail.cli.commands import database
from hamail.config.cluster import parse_cluster
from hamail.config.edits import with_database, without_database
from hamail.core.model.log_commands import Outcome
from hamail.core.model.reason import reason
from hamail.core.model.state import TimedSetting
from hamail.system.errors import SetupError
from tests.unit.api.fake import first_state
from tests.unit.api.test_nodes import SOURCE, SPEC
from tests.unit.cli import confirmation_scenes as scenes
from tests.unit.cli.confirmations.storage import database as database_scene

REFUSED = 3


@pytest.fixture
def scene(backend, tmp_path, monkeypatch):
    """Returns the steps that were taken on this machine."""

    def arrange(node="n1", replicated=False, failure=None, stopped_on="n1"):
        stage, steps = scenes.Stage(backend, tmp_path, monkeypatch), Mock()
        stop = database.ReplicationChange.group_stopped
        database_scene(node, replicated)(stage)
        steps.prepare.side_effect = failure
        monkeypatch.setattr(database.ReplicationChange, "group_stopped", stop)
        monkeypatch.setattr(
            database, "wait_stopped", lambda *_: (scenes.stopped(stage), stage.change_group(former=stopped_on))
        )
        monkeypatch.setattr(database, "wait_until", lambda *_: first_state())
        monkeypatch.setattr("hamail.admin.setup.databases.ReplicatedDatabase.prepare", steps.prepare)
        monkeypatch.setattr("hamail.admin.setup.databases.Database.undo", steps.undo)
        backend.fate = [Outcome(index=backend.st.applied, accepted=True) for _ in range(4)]
        return steps

    return arrange


def submitted(backend) -> list[str]:
    return [type(command).__name__ for command in backend.submitted]


def test_mariadb_is_added_while_mail_is_stopped_and_then_seeded(run, backend, scene):
    steps = scene()
    assert run("database", "add", "mariadb", "--yes")[0] == 0
    steps.prepare.assert_called_once_with(first=True)
    assert submitted(backend) == ["RequestStop", "ApplyConfig", "RequestStart", "ChangeCopy"]


def test_a_stopped_group_stays_stopped_and_can_be_started_when_the_command_ends(run, backend, scene, monkeypatch):
    scene()
    backend.st = replace(
        backend.st, groups={"mail": replace(backend.st.group("mail"), stopped=TimedSetting(since=1, since_ms=0))}
    )
    follow = Mock()
    monkeypatch.setattr(database, "nodes_needing_cleanup", lambda *_: ("n1",))
    monkeypatch.setattr(database, "follow_events_until", follow)
    assert run("database", "add", "mariadb", "--yes")[0] == 0
    assert submitted(backend) == ["ApplyConfig", "ChangeCopy"] and follow.called


def test_a_running_group_is_no_obstacle_to_a_removal_but_an_old_copy_is(run, backend, scene, monkeypatch):
    scene(replicated=True)
    monkeypatch.setattr("hamail.admin.setup.databases.ReplicatedDatabase.stop_replicating", Mock())
    running = reason("refused.replication_changes", group="mail", owner="n1")
    backend.config_refusals = (running, reason("refused.forgets_copies", group="mail", resource="data"))
    assert run("database", "remove", "mariadb", "--yes")[0] == REFUSED and not backend.submitted
    backend.config_refusals = (running,)
    assert run("database", "remove", "mariadb", "--yes")[0] == 0
    assert submitted(backend) == ["RequestStop", "ApplyConfig", "RequestStart"]


def test_mail_is_not_stopped_while_the_spare_is_not_prepared(run, backend, scene):
    steps = scene()
    backend.elsewhere = (("n1: not prepared", "n2: not prepared"), ())
    assert run("database", "add", "mariadb", "--yes")[0] == REFUSED
    assert not backend.submitted and not steps.mock_calls


def test_mail_starts_again_if_the_database_cannot_be_prepared(run, backend, scene):
    scene(failure=SetupError("it does not start"))
    assert run("database", "add", "mariadb", "--yes")[0] == REFUSED
    assert submitted(backend) == ["RequestStop", "RequestStart"]


def test_a_refused_configuration_undoes_the_preparation(run, backend, scene):
    steps = scene()
    backend.fate[1] = Outcome(index=backend.st.applied, accepted=False, reasons=("another revision was applied",))
    assert run("database", "add", "mariadb", "--yes")[0] == REFUSED
    assert steps.undo.called and submitted(backend)[-1] == "RequestStart"


def test_nothing_is_prepared_if_mail_has_moved_during_the_question(run, scene):
    steps = scene(stopped_on="n2")
    assert run("database", "add", "mariadb", "--yes")[0] == REFUSED
    assert not steps.mock_calls


@pytest.mark.parametrize(
    ("node", "replicated", "words"),
    [
        ("n1", True, "add mariadb"),
        ("n2", True, "remove mariadb"),
        ("n3", False, "add mariadb"),
        ("n1", False, "add oracle"),
        ("n1", False, "add mariadb other"),
        ("n1", False, "add postgresql:15/../x"),
    ],
)
def test_what_makes_no_sense_is_refused(run, backend, scene, node, replicated, words):
    steps = scene(node, replicated)
    assert run("database", *words.split(), "--yes")[0] == REFUSED
    assert not backend.submitted and not steps.mock_calls


def test_a_database_of_another_group_is_left_alone(run, backend, scene):
    steps = scene("n2", replicated=True)
    spec = backend.st.spec
    groups = {**spec.groups, "web": replace(spec.groups["mail"], name="web", resources=())}
    backend.st = replace(backend.st, spec=replace(spec, groups=groups))
    assert run("database", "remove", "mariadb", "web", "--yes")[0] == REFUSED
    assert not steps.mock_calls


def test_the_mail_services_start_after_the_database_until_it_is_removed():
    added = with_database(SOURCE, SPEC.groups["mail"], "db", "hamail:postgresql", {"cluster": "15/main"})
    assert tomllib.loads(added)["groups"]["mail"]["resources"] == {
        "postfix": {"agent": "hamail:postfix", "after": ["db"]},
        "db": {"agent": "hamail:postgresql", "parameters": {"cluster": "15/main"}},
    }
    removed = without_database(added, parse_cluster(added, "the test").groups["mail"], "db")
    assert parse_cluster(removed, "the test") == SPEC

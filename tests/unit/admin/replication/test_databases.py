"""`database add` and `remove`: what they refuse, what they leave behind after a failure, and whose stop they end."""

import tomllib
from contextlib import suppress

import pytest
from msgspec.structs import replace

from hamail.admin import group_stop, local_databases
from hamail.admin.procedure import runner
from hamail.admin.procedure.exit_codes import ExitCode, exit_code_of
from hamail.admin.replication.databases import AddDatabase, RemoveDatabase
from hamail.api.client import OutcomeUnknown, RequestRefused
from hamail.config.cluster import parse_cluster
from hamail.config.edits import with_database, without_database
from hamail.core.model.api_requests import ApplyConfigRequest, StartRequest, StopRequest
from hamail.core.model.reason import reason
from hamail.core.model.state import CopyRecord, Phase, TimedSetting
from hamail.system import work_records
from hamail.system.errors import HamailError, SetupError
from tests.unit.api.nodes_kit import SOURCE, SPEC
from tests.unit.procedures.kit import Console, Killed
from tests.unit.procedures.replication_scenes import DatabaseIsAdded, DatabaseIsAddedOnTheSpare, DatabaseIsRemoved


@pytest.fixture
def adding(tmp_path, monkeypatch):
    return DatabaseIsAdded(tmp_path, monkeypatch)


@pytest.fixture
def removing(tmp_path, monkeypatch):
    return DatabaseIsRemoved(tmp_path, monkeypatch)


def exit_code(scene, kind=None, option="mariadb", group="mail"):
    try:
        runner.carry_out((kind or scene.procedure)(scene.context(), option, group), yes=True)
    except HamailError as error:
        return exit_code_of(error)
    return ExitCode.DONE


def kill_before(scene, request):
    scene.cluster.failures[request] = Killed()
    with suppress(Killed):
        scene.run()


def after_each_stop(scene, monkeypatch, **changes):
    send = scene.cluster.send_order

    def send_and_change(order):
        done = send(order)
        if isinstance(order, StopRequest):
            scene.cluster.change_group(**changes)
        return done

    monkeypatch.setattr(scene.cluster, "send_order", send_and_change)


def test_mariadb_is_added_while_mail_is_stopped_and_then_seeded(adding):
    adding.run()
    assert adding.cluster.sent() == ["Stop", "ApplyConfig", "Start", "Copy"]


def test_a_spare_names_the_databases_that_it_gives_up(tmp_path, monkeypatch):
    console = Console()
    DatabaseIsAddedOnTheSpare(tmp_path, monkeypatch).run(console)
    assert any("addresses" in line for line in console.lines)


def test_a_stopped_group_stays_stopped_and_can_be_started_when_the_command_ends(adding, monkeypatch):
    adding.cluster.stop_by_hand()
    waited_for = [(), ("n1",)]
    monkeypatch.setattr(group_stop, "nodes_needing_cleanup", lambda *_: waited_for.pop())
    adding.run()
    assert adding.cluster.sent() == ["ApplyConfig", "Copy"] and not waited_for


def test_a_stop_is_not_recognised_by_its_reason(adding):
    """hamail 0.3.0 was killed after it had stopped the group and prepared the database."""
    adding.cluster.send_order(StopRequest(group="mail", reason=adding.make(adding.context()).command))
    adding.database.role = "primary"
    adding.run()
    assert "mariadb" in adding.cluster.resource_names() and adding.cluster.group.stopped


def test_an_administrators_later_stop_is_not_ended(adding):
    kill_before(adding, ApplyConfigRequest)
    adding.cluster.send_order(StartRequest(group="mail"))
    adding.cluster.stop_by_hand()
    adding.run()
    assert adding.cluster.group.stopped


def test_a_stop_that_never_arrived_is_not_confused_with_an_administrators(adding):
    kill_before(adding, StopRequest)
    adding.cluster.stop_by_hand()
    adding.run()
    assert adding.cluster.group.stopped


def test_its_own_stop_is_recognised_after_the_cluster_has_forgotten_the_request(adding):
    kill_before(adding, ApplyConfigRequest)
    adding.cluster.change(requests=())
    adding.run()
    adding.verify()


def test_a_repetition_does_not_seed_a_copy_that_has_had_data(adding):
    kill_before(adding, StartRequest)
    adding.cluster.change_group(copies={"mariadb": {"n2": CopyRecord(since_ms=5, diverged=True)}})
    adding.run()
    assert adding.cluster.sent() == ["Stop", "ApplyConfig", "Start"]


def test_a_running_group_is_no_obstacle_to_a_removal_but_an_old_copy_is(removing):
    removing.cluster.refusals = (reason("refused.forgets_copies", group="mail", resource="mariadb"),)
    assert exit_code(removing) is ExitCode.REFUSED and not removing.cluster.orders
    removing.cluster.refusals = ()
    removing.run()
    assert removing.cluster.sent() == ["Stop", "ApplyConfig", "Start"]


def test_mail_is_not_stopped_while_the_spare_is_not_prepared(adding):
    adding.cluster.problems = lambda: ("n1 is not prepared", "n2 is not prepared")
    assert exit_code(adding) is ExitCode.REFUSED and not adding.cluster.orders


def test_mail_starts_again_if_the_database_cannot_be_prepared(adding):
    adding.database.failure = SetupError("it does not start")
    assert exit_code(adding) is ExitCode.REFUSED
    assert adding.cluster.sent() == ["Stop", "Start"] and adding.database.role == "ordinary"


def test_a_refused_configuration_undoes_the_preparation(adding):
    adding.cluster.failures[ApplyConfigRequest] = RequestRefused("another revision was applied")
    assert exit_code(adding) is ExitCode.REFUSED
    assert adding.cluster.sent() == ["Stop", "Start"] and adding.database.role == "ordinary"


def test_the_preparation_stays_while_the_configuration_may_still_change(adding):
    adding.cluster.failures[ApplyConfigRequest] = OutcomeUnknown("no answer")
    assert exit_code(adding) is ExitCode.FAILED
    assert adding.cluster.sent() == ["Stop", "Start"] and adding.database.role == "primary"


def test_mail_starts_again_if_the_database_cannot_be_made_ordinary(removing):
    removing.database.failure = SetupError("it does not start")
    assert exit_code(removing) is ExitCode.FAILED and removing.cluster.group.phase is Phase.ACTIVE


def test_a_database_that_the_executor_still_runs_is_left_alone(removing, monkeypatch):
    monkeypatch.setattr(local_databases, "RELEASE_TIMEOUT_S", 0)
    monkeypatch.setattr(local_databases.ReplicatedDatabase, "is_held_by_executor", lambda *_: True)
    assert exit_code(removing) is ExitCode.FAILED and removing.database.role == "primary"


@pytest.mark.parametrize(
    "after_the_stop",
    [{"former": "n2"}, {"owner": "n1", "stuck": True}, {"stopped": None}],
    ids=["it has moved", "it has not stopped", "it was started again"],
)
def test_nothing_is_prepared_unless_mail_has_stopped_here(adding, monkeypatch, after_the_stop):
    after_each_stop(adding, monkeypatch, **after_the_stop)
    monkeypatch.setattr(adding.database, "prepare", lambda *_, **__: pytest.fail("it was prepared"))
    assert exit_code(adding) is not ExitCode.DONE


def test_a_start_that_fails_is_no_success(adding):
    adding.cluster.on_start = lambda: adding.cluster.change_group(phase=Phase.IDLE, owner=None)
    assert exit_code(adding) is ExitCode.FAILED and adding.database.role == "primary"
    assert exit_code(adding) is ExitCode.FAILED and work_records.read_all()


def test_the_node_with_the_data_does_not_become_a_copy_after_an_interruption(adding):
    kill_before(adding, ApplyConfigRequest)
    adding.cluster.change_group(phase=Phase.ACTIVE, owner="n2", stopped=None)
    assert exit_code(adding) is ExitCode.REFUSED and adding.database.role == "primary"


def test_remove_takes_back_an_interrupted_add(adding):
    kill_before(adding, ApplyConfigRequest)
    assert exit_code(adding, RemoveDatabase) is ExitCode.DONE
    assert adding.database.role == "ordinary" and adding.cluster.group.phase is Phase.ACTIVE
    assert not work_records.read_all()


def test_unfinished_work_on_another_database_comes_first(adding):
    kill_before(adding, ApplyConfigRequest)
    assert exit_code(adding, option="postgresql") is ExitCode.REFUSED and adding.cluster.sent() == ["Stop"]


@pytest.mark.parametrize(
    ("node", "kind", "option", "group"),
    [
        ("n1", AddDatabase, "mariadb", "mail"),
        ("n2", RemoveDatabase, "mariadb", "mail"),
        ("n3", AddDatabase, "mariadb", "mail"),
        ("n1", AddDatabase, "oracle", "mail"),
        ("n1", AddDatabase, "mariadb", "other"),
        ("n2", RemoveDatabase, "mariadb", "web"),
    ],
)
def test_what_makes_no_sense_is_refused(removing, node, kind, option, group):
    spec = removing.cluster.state().spec
    web = replace(spec.groups["mail"], name="web", resources=())
    removing.cluster.change(spec=replace(spec, groups={**spec.groups, "web": web}))
    removing.cluster.change_group(stopped=TimedSetting(since=1, since_ms=0))
    removing.cluster.backend.node = node
    assert exit_code(removing, kind, option, group) is ExitCode.REFUSED
    assert not removing.cluster.orders and removing.database.role == "primary"


def test_a_path_is_no_postgresql_cluster():
    with pytest.raises(SetupError):
        local_databases.find_database("postgresql:15/../x", SPEC, "mail", "n1")


def test_the_mail_services_start_after_the_database_until_it_is_removed():
    added = with_database(SOURCE, SPEC.groups["mail"], "db", "hamail:postgresql", {"cluster": "15/main"})
    assert tomllib.loads(added)["groups"]["mail"]["resources"] == {
        "postfix": {"agent": "hamail:postfix", "after": ["db"]},
        "db": {"agent": "hamail:postgresql", "parameters": {"cluster": "15/main"}},
    }
    removed = without_database(added, parse_cluster(added, "the test").groups["mail"], "db")
    assert parse_cluster(removed, "the test") == SPEC


@pytest.mark.parametrize("slow", [StopRequest, StartRequest])
def test_it_waits_until_the_group_has_stopped_and_started(adding, monkeypatch, slow):
    cluster = adding.cluster
    send = cluster.send_order
    events = cluster.events
    outcomes = []

    def begin_only(order):
        done = send(order)
        if isinstance(order, slow):
            outcomes.append(cluster.state().groups)
            cluster.change_group(phase=Phase.STOPPING if slow is StopRequest else Phase.STARTING)
            cluster.change_group(owner="n1", move=done.index)
        return done

    def finish_during_the_wait(after):
        if outcomes:
            cluster.change(groups=outcomes.pop())
        return events(after)

    monkeypatch.setattr(cluster, "send_order", begin_only)
    monkeypatch.setattr(cluster, "events", finish_during_the_wait)
    adding.run()
    adding.verify()

"""The guards of `join`, and what it leaves behind when it fails."""

import pytest
from msgspec.structs import replace

from hamail.admin import node_provisioning
from hamail.admin.local_databases import ReplicatedDatabase
from hamail.admin.procedure.exit_codes import ExitCode
from hamail.admin.setup.join import JoinSession
from hamail.admin.setup.new_node import further_node, requests
from hamail.admin.setup.new_node.choices import SetupChoices
from hamail.admin.setup.new_node.further_node import Join, JoinOptions
from hamail.api.client import ControlError
from hamail.core.model.mailtest import MailTest
from hamail.pki.enrolment.messages import MailFolders
from hamail.system import work_records
from hamail.system.errors import SetupError
from tests.unit.admin.setup.init_procedure_kit import DATABASE, SWITCH, assert_refused, exit_code
from tests.unit.admin.setup.migration_kit import MAIL, UNITS, write
from tests.unit.cli.setup_kit import run
from tests.unit.procedures.setup_scenes import CLUSTER, SecondServer, SecondServerFromAFile, Witness


@pytest.fixture
def build(tmp_path, monkeypatch):
    for name in ("os.fsync", "os.fdatasync", "hamail.system.safe_walk.sync_file_system"):
        monkeypatch.setattr(name, lambda *_: None)
    scenes = []

    def build(kind):
        scenes.append(kind(tmp_path.resolve(), monkeypatch))
        return scenes[-1]

    yield build
    for scene in scenes:
        scene.close()


@pytest.fixture
def scene(build):
    return build(SecondServer)


def without_token(scene):
    options = JoinOptions(read_token=lambda: None)
    scene.make = lambda context: Join(context, SetupChoices(), scene.dialogue, options)


def fail(*_):
    raise SetupError("it does not work")


@pytest.mark.parametrize(("kind", "step"), [(SecondServer, SWITCH), (Witness, "Starting hamail")])
def test_the_recorded_command_has_no_token_and_needs_none(build, kind, step):
    scene = build(kind)
    scene.run_until(step)
    assert [work.command for work in work_records.read_all()] == ["hamailctl join"]
    without_token(scene)
    scene.run()
    scene.verify()
    assert not work_records.read_all()


def test_a_new_join_needs_a_token(scene):
    without_token(scene)
    assert exit_code(scene) is ExitCode.USAGE


@pytest.mark.root
def test_hamailctl_accepts_a_join_without_a_token_while_one_is_unfinished(scene):
    scene.run_until(SWITCH)
    scene.patch.setattr("os.geteuid", lambda: 0)
    scene.patch.setattr("hamail.admin.procedure.context.machine_with_long_timeouts", lambda: scene.machine)
    scene.patch.setattr("hamail.cli.setup.terminal.run_test_after_setup", lambda *_, **__: MailTest(result="passed"))
    assert run("join", "--dry-run").exit_code == 0 and scene.machine.units == UNITS
    assert run("join", "--yes").exit_code == 0
    scene.verify()


@pytest.mark.parametrize("kind", [SecondServer, Witness])
def test_a_failure_after_the_token_was_used_is_undone_but_is_no_refusal(build, kind):
    scene = build(kind)
    before = scene.snapshot()
    scene.patch.setattr(node_provisioning, "initialise_journal", fail)
    assert exit_code(scene) is ExitCode.FAILED
    assert scene.snapshot() == before and not work_records.read_all()


def test_a_token_that_is_rejected_is_a_refusal(scene):
    scene.patch.setattr(JoinSession, "apply", fail)
    assert_refused(scene)
    assert not work_records.read_all()


def test_the_second_server_must_follow_the_mail_settings_of_the_first(scene):
    scene.choices = SetupChoices()
    assert_refused(scene)


def test_mail_that_arrives_during_the_join_is_not_hidden(scene):
    def deliver(step):
        if step.name == SWITCH:
            write(scene.root / MAIL, "new")

    assert exit_code(scene, before_step=deliver) is ExitCode.FAILED
    assert (scene.root / MAIL).read_text() == "new" and scene.machine.units == UNITS


def test_the_parent_of_a_link_gets_the_mode_that_it_has_on_the_first_server(scene):
    (link,) = node_provisioning.load_mail_folders(scene.room.folder).links.values()
    links = {"/home/anna/Maildir": link, "/home/carol/Maildir": replace(link, target="/srv/mail/home/carol/Maildir")}
    node_provisioning.save_mail_folders(scene.room.folder, MailFolders(links=links))
    scene.run()
    assert (scene.root / "home/carol").stat().st_mode & 0o777 == 0o700


def test_an_answer_file_for_another_cluster_does_not_use_the_token(build):
    scene = build(SecondServerFromAFile)
    scene.room.cluster_file.write_text(CLUSTER.replace("10.0.0.100", "10.0.0.101"))
    assert_refused(scene)
    assert not any(token.used_by for token in scene.room.tokens.all(scene.room.now_ns))


def test_a_stale_record_of_work_does_not_start_a_mail_server(scene):
    scene.run_until(SWITCH)
    scene.machine.records.path.unlink()
    assert_refused(scene)
    assert not work_records.read_all()


def test_a_witness_starts_nothing_with_no_start(build):
    scene = build(Witness)
    scene.choices = SetupChoices(no_start=True)
    scene.run()
    assert scene.machine.units == UNITS


def test_a_witness_that_does_not_start_is_a_problem(build):
    scene = build(Witness)
    scene.patch.setattr(node_provisioning, "start_units", fail)
    assert scene.run().document.problems


@pytest.mark.parametrize("is_accepted", [True, False])
def test_a_database_gets_its_first_copy_or_the_join_reports_that(scene, is_accepted):
    def refuse(_request):
        raise ControlError("not now")

    scene.run_until(SWITCH)
    scene.machine.records.save(replace(scene.machine.records.load(), databases=(replace(DATABASE, node="n2"),)))
    scene.patch.setattr(ReplicatedDatabase, "prepare", lambda *_, **__: None)
    scene.patch.setattr(further_node, "NEED_A_SEED", ("mariadb",))
    scene.patch.setattr(requests, "READY_TIMEOUT_S", 0)
    if not is_accepted:
        scene.cluster.send_order = refuse
    problems = scene.run().document.problems
    sent = [(request.what, request.node) for request in scene.requests]
    assert (sent, len(problems)) == (([("seed", "n2")], 0) if is_accepted else ([], 1))


def test_a_new_site_enters_the_configuration(scene):
    options = JoinOptions(read_token=scene.new_token, site="munich")
    scene.make = lambda context: Join(context, scene.choices, scene.dialogue, options)
    scene.run_until(SWITCH)
    assert [work.command for work in work_records.read_all()] == ["hamailctl join --site munich"]
    scene.run()
    assert [(request.node, request.site) for request in scene.requests] == [("n2", "munich")]

"""The guards of `init` and `init --cancel`, and what they leave behind when they fail."""

import os

import msgspec
import pytest
from msgspec.structs import replace

from hamail.admin import node_provisioning, system_mail
from hamail.admin.procedure import runner
from hamail.admin.procedure.exit_codes import ExitCode
from hamail.admin.procedure.model import Step
from hamail.admin.setup.migration import guard, service_control
from hamail.admin.setup.migration.progress_record import MigrationRecord, Phase
from hamail.admin.setup.new_node import init_checks, invitations
from hamail.admin.setup.new_node.choices import SetupChoices
from hamail.pki.enrolment.messages import MAIL_FOLDERS_FILE
from hamail.services.drbd.setup import BackingDiskPlan, NewResource
from hamail.services.filesystem.setup import Storage
from hamail.services.mail.setup import FolderMove, MailPlan
from hamail.services.postfix import system_mail_relay
from hamail.system import work_records
from hamail.system.errors import SetupError
from tests.unit.admin.setup.init_procedure_kit import DATABASE, SWITCH, assert_refused, exit_code
from tests.unit.admin.setup.kit import DEVICE
from tests.unit.admin.setup.migration_kit import FOLDERS, MAIL, UNITS, write
from tests.unit.procedures.kit import Console, Killed
from tests.unit.procedures.setup_scenes import ANSWERS, CancelledInit, FirstServer, FirstServerFromAFile


@pytest.fixture
def build(tmp_path, monkeypatch):
    for name in ("os.fsync", "os.fdatasync", "hamail.system.safe_walk.sync_file_system"):
        monkeypatch.setattr(name, lambda *_: None)
    return lambda kind: kind(tmp_path.resolve(), monkeypatch)


@pytest.fixture
def scene(build):
    return build(FirstServer)


def kill_while_mail_is_stopped(scene):
    def kill(*_):
        raise Killed

    with pytest.MonkeyPatch.context() as patch, pytest.raises(Killed):
        patch.setattr(invitations, "require_reachable", kill)  # That is the last check before the handover.
        scene.run()
    assert scene.machine.units.isdisjoint(UNITS)


def change_record(scene, **changes):
    scene.machine.records.save(replace(scene.machine.records.load(), **changes))


def test_a_finished_init_invites_the_second_server_and_tests_mail(scene):
    document = scene.run().document
    assert (document.waiting, document.test_mail.result, document.problems) == (("n2",), "passed", ())
    assert document.join["n2"].endswith("--apply-mail-settings") and document.join["n3"].endswith("--witness")
    assert ["postqueue", "-c", "/etc/postfix", "-f"] in scene.machine.ran
    assert_refused(scene)


def test_an_answer_file_prints_no_token_and_a_second_run_changes_nothing(build):
    scene = build(FirstServerFromAFile)
    console = Console()
    assert scene.run(console).document.join == {}
    assert "hamail1." not in "".join(console.lines)
    before = scene.snapshot()
    assert scene.run().document.result == "unchanged"
    assert scene.snapshot() == before


def test_mail_runs_until_the_witness_has_joined(scene):
    scene.dialogue.during_copy = lambda: None
    units_while_waiting = []

    class Watching(Console):
        def say(self, text, style=""):
            if "n3" in text and (scene.root / "srv/mail" / MAIL).exists():
                units_while_waiting.append(set(scene.machine.units))
                scene.meanwhile()

    scene.run(Watching())
    assert units_while_waiting[0] >= {*UNITS, "hamail-issuer.socket"}
    scene.verify()


def test_a_witness_that_stops_answering_at_the_last_moment_undoes_the_switch(scene):
    def silence(step):
        scene.witness_answers = step.name != SWITCH

    assert exit_code(scene, before_step=silence) is ExitCode.FAILED
    assert scene.machine.units >= UNITS and "hamaild.service" not in scene.machine.units
    assert (scene.root / MAIL).resolve() == scene.root / MAIL
    assert scene.dialogue.alerts


def test_a_start_that_fails_is_rolled_back_and_is_no_refusal(scene):
    scene.start_failure = "the address is in use"
    assert exit_code(scene) is ExitCode.FAILED
    assert scene.machine.units >= UNITS and "hamaild.service" not in scene.machine.units
    assert [work.running for work in work_records.read_all()] == [False]
    assert scene.dialogue.test_mails == 0


def test_a_start_that_cannot_be_rolled_back_is_reported(scene):
    scene.machine.units.clear()
    scene.start_failure = "the address is in use"
    (problem,) = scene.run().document.problems
    assert scene.start_failure in problem


def test_a_failed_test_mail_to_a_named_recipient_is_a_problem(scene):
    scene.choices = replace(scene.choices, test_to="anna")
    scene.dialogue.test_result = "failed"
    assert scene.run().document.problems


def test_no_start_starts_nothing_and_is_part_of_the_command_that_continues(scene):
    scene.choices = SetupChoices(apply_mail=True, no_start=True)
    scene.run_until(SWITCH)
    assert [work.command for work in work_records.read_all()] == ["hamailctl init --no-start"]
    scene.run()
    assert scene.machine.units == UNITS


def test_ctrl_c_brings_mail_back_without_the_guard(scene):
    def interrupt(*_):
        raise KeyboardInterrupt

    scene.patch.setattr(invitations, "require_reachable", interrupt)
    assert exit_code(scene) is ExitCode.FAILED
    assert scene.machine.units >= UNITS and scene.machine.records.load().phase is Phase.COPYING


def test_mail_comes_back_before_the_question_and_no_means_no(scene):
    kill_while_mail_is_stopped(scene)
    exit_code(scene, Console(agrees=False), yes=False)
    assert scene.machine.units >= UNITS and "hamaild.service" not in scene.machine.units


def test_a_dry_run_does_not_recover(scene):
    kill_while_mail_is_stopped(scene)
    before = scene.snapshot()
    runner.dry_run(scene.make(scene.context()))
    assert scene.snapshot() == before


@pytest.mark.parametrize("phase", [Phase.COPYING, Phase.SWITCHING])
def test_work_that_0_3_0_left_unfinished_is_finished(scene, phase):
    """That version wrote the migration's record with these fields, and no record of work."""
    fields = """storage vips first other_instances options applying phase mail copies claim was_mounted needs_mount
    suffix partitions fstab running filters start detection_ms addresses served aside drbd databases
    databases_changed"""
    if phase is Phase.COPYING:
        scene.run_until(SWITCH)
    else:
        kill_while_mail_is_stopped(scene)
    stored = msgspec.json.decode(scene.machine.records.path.read_bytes())
    assert stored["options"] == {"cluster": "mail"}
    scene.machine.records.path.write_bytes(msgspec.json.encode({name: stored[name] for name in fields.split()}))
    work_records.forget("init")
    scene.run()
    scene.verify()


@pytest.mark.parametrize("unit", ["hamaild", "hamail-executor"])
def test_nothing_is_copied_once_hamail_was_started_by_hand(scene, unit):
    scene.run_until(SWITCH)
    scene.machine.units.add(unit)
    assert_refused(scene)


def test_other_answers_do_not_continue_an_init(scene):
    scene.run_until(SWITCH)
    scene.given = {"cluster": "other"}
    assert_refused(scene)


def test_a_continued_init_keeps_its_detection(scene, monkeypatch):
    assumed = []
    monkeypatch.setattr("hamail.system.patience.assume_factor", assumed.append)
    scene.given = {"detection": 30_000}
    scene.dialogue.answers = replace(scene.dialogue.answers, detection_ms=30_000)
    scene.run_until(SWITCH)
    scene.given = {"detection": 10_000}
    assert_refused(scene)
    scene.given = {"detection": None}
    assert 'detection = "30s"' in scene.run().document.configuration
    assert assumed == [6, 6]


def test_init_does_not_continue_a_join(scene):
    scene.run_until(SWITCH)
    change_record(scene, first=False)
    assert_refused(scene)


def test_init_does_not_continue_with_other_instances_of_postfix(scene):
    scene.run_until(SWITCH)
    scene.mail_plan = replace(scene.mail_plan, instances=("/etc/postfix-out",))
    assert_refused(scene)


def test_init_does_not_continue_while_another_process_has_the_record(scene):
    scene.run_until(SWITCH)
    with scene.machine.records.locked():
        assert_refused(scene)


def test_a_continued_init_keeps_its_consent_to_the_mail_settings(scene):
    scene.run_until(SWITCH)
    scene.choices = SetupChoices()
    scene.run()
    scene.verify()


def test_a_set_up_during_the_question_is_not_overwritten(scene):
    class Slow(Console):
        def confirm(self, question):
            write(scene.layout.etc / "cluster.toml", "theirs")
            return True

    assert exit_code(scene, Slow(), yes=False) is ExitCode.REFUSED
    assert (scene.layout.etc / "cluster.toml").read_text() == "theirs" and not scene.machine.records.load()


def test_the_files_of_a_running_node_are_never_leftovers(scene):
    scene.run()
    write(scene.layout.etc / ".setup-unfinished", f'["{scene.layout.certificate}"]')
    assert_refused(scene)


def test_a_mount_point_that_the_executor_would_reject_is_refused(scene):
    scene.dialogue.answers = replace(scene.dialogue.answers, mount="/nowhere/mail")
    scene.mail_plan = MailPlan()
    scene.machine.answer(["umount"])
    assert_refused(scene)


RECORD = MigrationRecord(storage=Storage(device=DEVICE, mount="/srv/mail", fstype="ext4"), vips=(), first=True)
DRBD = NewResource(disk=BackingDiskPlan(device=DEVICE, size=1 << 30), resource="mail", device="/dev/drbd0", nodes={})


@pytest.mark.parametrize("changes", [{"databases": (DATABASE,)}, {"drbd": DRBD, "was_mounted": True}])
def test_replication_needs_hamail_to_start(changes):
    record = replace(RECORD, **changes)
    init_checks.require_replication_can_start(record, SetupChoices())
    with pytest.raises(SetupError):
        init_checks.require_replication_can_start(record, SetupChoices(no_start=True))


def test_a_blank_disk_is_formatted_only_if_that_is_clearly_meant(bench):
    record = replace(RECORD, drbd=replace(DRBD, disk=replace(DRBD.disk, new_uuid="1234")))
    outside = MailPlan(folders=FOLDERS)
    on_the_disk = MailPlan(folders=(FolderMove(path="/srv/mail/box", target="/srv/mail/box", what="mail"), *FOLDERS))
    init_checks.require_consent_to_disk(bench, outside, record, SetupChoices())
    for mail, planned, choices in (
        (on_the_disk, record, SetupChoices()),
        (outside, replace(record, applying=False), SetupChoices()),
        (outside, record, SetupChoices(name_in_file="n1")),
    ):
        with pytest.raises(SetupError):
            init_checks.require_consent_to_disk(bench, mail, planned, choices)
        init_checks.require_consent_to_disk(bench, mail, planned, replace(choices, prepare=True))


def test_a_half_cancelled_init_can_only_be_cancelled(build):
    scene = build(CancelledInit)
    scene.run_until("Removing the configuration")
    assert [work.command for work in work_records.read_all()] == ["hamailctl init --cancel"]
    scene.is_cancelling = False
    assert_refused(scene)


def test_a_finished_init_is_not_cancelled(build):
    scene = build(CancelledInit)
    scene.is_cancelling = False
    scene.run()
    scene.is_cancelling = True
    assert_refused(scene)


def test_cancelling_rolls_back_before_it_removes_the_copies(build):
    scene = build(CancelledInit)
    scene.is_cancelling = False
    kill_while_mail_is_stopped(scene)
    scene.is_cancelling = True
    epochs = scene.layout.state / "served"
    write(epochs, "7")
    assert scene.run().joined == ("n3",)
    scene.verify()
    assert not epochs.exists()


def test_the_list_of_links_stays_once_hamail_has_served_mail(build):
    scene = build(CancelledInit)
    change_record(scene, served=True)
    scene.run()
    assert (scene.layout.etc / MAIL_FOLDERS_FILE).exists()


def test_the_guard_names_the_holder_of_the_lock_and_still_brings_mail_back(scene):
    kill_while_mail_is_stopped(scene)
    scene.patch.setattr(guard, "LOCK_WAIT_S", 0)
    lock = scene.machine.records.locked()
    lock.__enter__()
    logged = []

    def log(text):
        logged.append(text)
        assert scene.machine.units.isdisjoint(UNITS), "the command that has the lock is still at work"
        if len(logged) == 2:
            lock.__exit__(None, None, None)

    guard.bring_mail_back(scene.machine, scene.machine.records, scene.cluster, log)
    assert len(logged) == 2 and str(os.getpid()) in logged[0]
    assert scene.machine.units >= UNITS and not scene.machine.path(service_control.FILE).exists()


def test_the_guard_gives_up_if_nothing_is_unfinished(scene):
    scene.patch.setattr(guard, "LOCK_WAIT_S", 0)
    logged = []
    with scene.machine.records.locked():
        guard.bring_mail_back(scene.machine, scene.machine.records, scene.cluster, logged.append)
    assert len(logged) == 1


def test_the_storage_is_not_left_mounted_after_a_no_or_a_failure(scene):
    scene.run_until(SWITCH)
    change_record(scene, was_mounted=False)
    assert exit_code(scene, Console(agrees=False), yes=False) is ExitCode.NOT_DONE
    assert not scene.machine.mount_point_of(DEVICE)

    def fail(step):
        if step.name == SWITCH:
            raise SetupError("it does not work")

    assert exit_code(scene, before_step=fail) is ExitCode.FAILED
    assert not scene.machine.mount_point_of(DEVICE)


def test_a_blank_disk_is_formatted_once_and_its_size_is_published(scene):
    formatted = []
    scene.patch.setattr("hamail.services.drbd.setup.make_file_system", lambda *_: formatted.append(DEVICE))
    scene.patch.setattr("hamail.services.drbd.setup.file_system_bytes", lambda *_: 0)
    scene.patch.setattr("hamail.services.drbd.setup.create_resource", lambda *_, **__: None)
    scene.run_until("Preparing the disk")
    change_record(scene, drbd=replace(DRBD, disk=replace(DRBD.disk, new_uuid="1234")))
    scene.run_until(SWITCH)
    scene.run()
    scene.verify()
    assert formatted == [DEVICE]
    assert node_provisioning.load_mail_folders(scene.layout.etc).disk_bytes == DRBD.disk.size


def test_a_user_who_is_added_during_the_copy_is_moved_too(scene):
    mail = "home/carol/Maildir/cur/1700000002.M3.host"
    folder = FolderMove(path="/home/carol/Maildir", target="/srv/mail/home/carol/Maildir", what="mail")

    def add_user():
        scene.meanwhile()
        write(scene.root / mail, "welcome")
        scene.mail_plan = replace(scene.mail_plan, folders=(*FOLDERS, folder))

    scene.dialogue.during_copy = add_user
    scene.run()
    assert (scene.root / "disk" / mail).read_text() == "welcome"


def test_without_consent_the_mail_settings_stay_as_they_are(scene):
    scene.choices = SetupChoices(no_start=True)
    scene.run()
    assert (scene.root / "etc/main.cf").read_text() == "old" and (scene.root / MAIL).resolve() == scene.root / MAIL
    assert scene.dialogue.alerts


def test_a_cancellation_that_cannot_remove_the_ca_is_unfinished(build):
    scene = build(CancelledInit)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("shutil.rmtree", lambda *_, **__: None)
        assert exit_code(scene) is ExitCode.FAILED
    scene.run()
    scene.verify()


@pytest.mark.parametrize("kind", [FirstServer, FirstServerFromAFile])
def test_a_script_keeps_mail_running_until_the_witness_has_joined(build, monkeypatch, kind):
    scene = build(kind)
    scene.dialogue.during_copy = lambda: None
    running_while_waiting = []

    def join_at_last(*_):
        running_while_waiting.append(scene.machine.units >= UNITS)
        scene.meanwhile()

    monkeypatch.setattr(invitations.Invitations, "wait_for", join_at_last)
    scene.run()
    assert running_while_waiting == [True]
    scene.verify()


@pytest.mark.parametrize(("no_start", "services"), [(False, None), (True, ("none",))])
def test_other_services_stay_only_if_the_mail_cannot_take_them_along(scene, monkeypatch, no_start, services):
    given = []
    scene.choices = SetupChoices(apply_mail=True, no_start=no_start)
    monkeypatch.setattr(scene.dialogue, "ask_answers", lambda options, _: given.append(options) or ANSWERS)
    scene.run()
    assert given[0].get("services") == services


@pytest.mark.parametrize("can_relay", [True, False])
def test_system_mail_is_enabled_or_named_in_a_warning(scene, monkeypatch, can_relay):
    enabled = []

    def relayhost(addresses):
        if not can_relay:
            raise system_mail_relay.SystemMailError("port 25 expects HAProxy")
        return addresses[0]

    write(scene.root / "usr/sbin/sendmail", "Postfix")
    monkeypatch.setattr(system_mail_relay, "floating_address_relayhost", relayhost)
    monkeypatch.setattr(system_mail, "steps_to_enable", lambda relay: [Step("", lambda: enabled.append(relay))])
    console = Console()
    assert not scene.run(console).document.problems
    assert enabled == (["10.0.0.100"] if can_relay else [])
    assert any("hamailctl system-mail enable" in warning for warning in console.warnings) != can_relay

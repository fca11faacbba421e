"""The guards of dissolve, node erase, takeover, node reset and system-mail, and the work that 0.3.0 has left."""

import json
import os
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from hamail.admin.emergency import login_session
from hamail.admin.emergency.hand_back import HandBack
from hamail.admin.emergency.takeover import Takeover
from hamail.admin.leaving import departure, replication
from hamail.admin.leaving.dissolve import Dissolve
from hamail.admin.leaving.erase import EraseNode
from hamail.admin.procedure import runner
from hamail.admin.procedure.exit_codes import ExitCode, exit_code_of
from hamail.core.model.api_requests import BanRequest, UnbanRequest
from hamail.core.model.cluster_spec import ResourceSpec
from hamail.core.model.jobs import FarFacts
from hamail.core.model.manual_takeover import UNREADY_CODE
from hamail.core.model.reason import reason
from hamail.core.model.state import Phase, TimedSetting
from hamail.core.model.unfinished_work import RESTORE, UnfinishedWork, as_reason, work_on_group
from hamail.services.drbd.setup import RetiringResource
from hamail.services.postfix import system_mail_relay
from hamail.system import work_records
from hamail.system.dissolve_record import RECORD_FILE, unfinished_dissolve
from hamail.system.errors import HamailError
from tests.unit.admin.setup.kit import make_bench
from tests.unit.admin.setup.migration_kit import write
from tests.unit.procedures import leaving_scenes as scenes
from tests.unit.procedures.kit import Console, Killed
from tests.unit.procedures.leaving_world import ADDRESS, DAEMON, EXECUTOR, JOURNAL, REJOINING, RESOURCES, SECRETS

FSTAB_LINE = "/dev/lun /srv/mail ext4 noatime,nosuid,nodev,nofail,_netdev,errors=remount-ro 0 2"


@pytest.fixture
def build(tmp_path, monkeypatch):
    monkeypatch.setattr("os.fsync", lambda _: None)
    return lambda kind: kind(tmp_path, monkeypatch)


class Meanwhile(Console):
    """Something happens while the administrator reads the question."""

    def __init__(self, event):
        super().__init__()
        self._event = event

    def confirm(self, question):
        self._event()
        return True


def code_of(scene, console=None):
    with pytest.raises(HamailError) as raised:
        scene.run(console, yes=console is None)
    return exit_code_of(raised.value)


def assert_refused(scene):
    before = scene.snapshot()
    assert code_of(scene) is ExitCode.REFUSED
    assert scene.snapshot() == before and not work_records.read_all()


def kill_before(scene, step_number):
    passed = []

    def before_step(step):
        if len(passed) == step_number:
            raise Killed
        passed.append(step)

    with pytest.raises(Killed):
        scene.run(before_step=before_step)


def leave_record(procedure):
    with work_records.running(UnfinishedWork(procedure=procedure, command=f"hamailctl {procedure}")):
        pass


def test_the_server_that_stays_waits_for_the_spare(build):
    scene = build(scenes.KeeperLeaves)
    scene.cluster.change_node("n2", maintenance=None)
    assert_refused(scene)


def test_a_spare_that_has_the_disk_mounted_cannot_leave(build):
    scene = build(scenes.SpareLeaves)
    write(scene.folder / "etc/fstab", "/dev/lun /mnt ext4 defaults 0 2\n")
    assert_refused(scene)


@pytest.mark.parametrize("missing", ["disk", "address"])
def test_no_boot_is_planned_from_a_server_that_lacks_a_part(build, missing):
    scene = build(scenes.KeeperLeaves)
    scene.machine.set_mounted(missing != "disk")
    scene.machine.has_address = missing != "address"
    assert_refused(scene)


def test_a_cluster_is_not_dissolved_while_the_far_copy_has_the_newest_mail(build):
    scene = build(scenes.SpareLeaves)
    status = scene.cluster.status()
    jobs = (SimpleNamespace(far=FarFacts(taken_over=True, server="oslo")),)
    scene.cluster.status = lambda: replace(status, jobs=jobs)
    assert_refused(scene)


@pytest.mark.parametrize("kind", [scenes.SpareLeaves, scenes.KeeperLeaves])
def test_a_cluster_is_not_dissolved_during_a_restore(build, kind):
    scene = build(kind)
    status = scene.cluster.status()
    scene.cluster.status = lambda: replace(status, unfinished=(work_on_group(RESTORE, "mail"),))
    assert_refused(scene)


def test_a_takeover_is_ended_although_a_restore_has_banned_its_node(build):
    scene = build(scenes.TakeoverEnds)
    me = scene.cluster.view.node
    ban = TimedSetting(since=1, since_ms=1, reason=as_reason(work_on_group(RESTORE, "mail")))
    scene.cluster.change_group(bans={me: ban})
    scene.run()
    restrictions = [(type(order), order.node) for order in scene.cluster.orders if getattr(order, "work", None)]
    assert restrictions[:2] == [(BanRequest, "n1"), (UnbanRequest, me)]


def test_a_plan_is_not_carried_out_after_the_configuration_has_changed(build):
    scene = build(scenes.KeeperLeaves)
    assert code_of(scene, Meanwhile(lambda: scene.cluster.change_resources(*RESOURCES[:2]))) is ExitCode.REFUSED
    assert not scene.cluster.orders


def test_a_saved_plan_is_not_used_for_another_configuration(build):
    scene = build(scenes.KeeperLeaves)
    kill_before(scene, 2)
    scene.power_cut()
    scene.cluster.change_state(config=replace(scene.cluster.view.st.config, revision=9))
    assert code_of(scene) is ExitCode.REFUSED
    assert departure.is_node(scene.machine)


@pytest.mark.parametrize("kind", [scenes.SpareLeaves, scenes.KeeperLeaves])
def test_no_server_leaves_if_mail_moves_at_the_last_moment(build, kind):
    scene = build(kind)
    send_order = scene.cluster.send_order
    scene.cluster.send_order = lambda order: (send_order(order), scene.cluster.change_group(owner="n2"))
    assert code_of(scene) is ExitCode.FAILED
    assert EXECUTOR in scene.machine.active and departure.is_node(scene.machine)


def test_hamail_is_not_stopped_before_the_executor_has_confirmed_maintenance(build):
    scene = build(scenes.KeeperLeaves)
    state = scene.cluster.view.st
    scene.cluster.change_state(
        maintenance=replace(state.maintenance, on=True), spec=replace(state.spec, detection_ms=0)
    )
    assert code_of(scene) is ExitCode.FAILED
    assert scene.machine.active == {DAEMON, EXECUTOR}


def test_a_spare_whose_vote_is_needed_keeps_hamaild(build):
    scene = build(scenes.SpareLeaves)
    scene.cluster.view.node_changes = {"n3": {"alive": False}}
    assert not scene.run().left
    assert scene.machine.active == {DAEMON} and EXECUTOR in scene.machine.masked


def test_a_node_that_has_left_is_not_dissolved_for_another_server(build):
    scene = build(scenes.SpareLeaves)
    scene.run()
    scene.make = lambda context: Dissolve(context, keep="n2")
    assert_refused(scene)


def leave_as_0_3_0(scene, **fields):
    units = ["floating-address.service", "dovecot.service"]
    files = {"/etc/systemd/system/dovecot.service.d/one-server.conf": "[Unit]\n"}
    disks = [{"device": "/dev/lun", "directory": "/srv/mail", "fstab": FSTAB_LINE}]
    record = {
        "cluster": "mail-pair",
        "node": scene.node,
        "keep": "n1",
        "boot": {"disks": disks, "files": files, "units": units, "jobs": []},
        "watchdog": "",
        "copies": {"mirrors": [], "databases": []},
        "finished": False,
    }
    write(scene.machine.path(RECORD_FILE), json.dumps(record | fields))
    assert unfinished_dissolve(scene.machine) is None, "it is still a node"
    scene.machine.path("/etc/hamail/node.toml").rename(scene.machine.path("/etc/hamail/node.toml.dissolved"))


def test_a_dissolve_that_0_3_0_has_begun_is_named_and_finished_after_a_power_cut(build):
    scene = build(scenes.KeeperLeaves)
    kill_before(scene, 3)
    work_records.forget("dissolve")
    leave_as_0_3_0(scene)
    scene.power_cut()
    assert unfinished_dissolve(scene.machine).command == "hamailctl dissolve --keep n1"
    assert scene.run().left
    scene.verify()
    assert unfinished_dissolve(scene.machine) is None


@pytest.mark.parametrize("finished", [False, True])
def test_an_erase_that_0_3_0_has_begun_is_named_and_finished(build, finished):
    scene = build(scenes.RemovedNodeIsErased)
    leave_as_0_3_0(scene, keep="", boot={}, finished=finished)
    if finished:
        scene.machine.active = set()
        scene.machine.enabled = set()
    assert unfinished_dissolve(scene.machine).command == "hamailctl node erase"
    scene.run()
    scene.verify()


@pytest.mark.parametrize(("mounted", "verbs"), [(True, ["cstate", "disconnect", "resume-io"]), (False, ["down"])])
def test_drbd_keeps_a_mounted_disk_and_lets_go_of_another(tmp_path, mounted, verbs):
    bench = make_bench(tmp_path)
    write(bench.path("/etc/drbd.d/mail.res"), "")
    write(bench.path("/proc/self/mountinfo"), "30 1 147:2 / /srv/mail rw - ext4 /dev/drbd2 rw\n" if mounted else "")
    bench.said["drbdadm",] = (0, "")
    mirror = RetiringResource(resource="mail", device="/dev/drbd2", disk="/dev/sdb1", file="/etc/drbd.d/mail.res")
    replication.end_on_remaining_server(bench, replication.ReplicatedData(mirrors=(mirror,)))
    assert [words[1] for words in bench.ran] == verbs


@pytest.mark.parametrize(("agent", "device"), [("hamail:filesystem", "/dev/lun"), ("heartbeat:Filesystem", "-L mail")])
def test_a_machine_with_the_mail_disk_mounted_is_not_erased(build, agent, device):
    scene = build(scenes.RemovedNodeIsErased)
    disk = ResourceSpec(name="disk", agent=agent, parameters={"device": device, "directory": "/srv/mail"})
    scene.cluster.change_resources(disk)
    scene.machine.set_mounted(True)
    assert_refused(scene)


def test_a_machine_is_not_erased_if_it_has_got_mail_during_the_question(build):
    scene = build(scenes.RemovedNodeIsErased)
    assert code_of(scene, Meanwhile(lambda: scene.machine.set_mounted(True))) is ExitCode.REFUSED
    assert departure.is_node(scene.machine)


def test_an_erase_that_leaves_a_folder_behind_is_unfinished(build, monkeypatch):
    scene = build(scenes.RemovedNodeIsErased)
    with monkeypatch.context() as patch:
        patch.setattr("shutil.rmtree", lambda *_, **__: None)
        assert code_of(scene) is ExitCode.FAILED
    scene.run()
    scene.verify()


def test_an_erase_deletes_the_records_of_other_work(build):
    scene = build(scenes.RemovedNodeIsErased)
    leave_record("takeover --end")
    scene.run()
    assert not list(work_records.FOLDER.iterdir())


@pytest.mark.parametrize("before_init", [False, True])
def test_the_server_that_dissolve_has_kept_still_starts_mail_unless_init_follows(build, before_init):
    scene = build(scenes.KeeperLeaves)
    scene.run()
    scene.make = lambda context: EraseNode(context, before_init=before_init)
    scene.run()
    assert not any((scene.folder / name).exists() for name in SECRETS) and scene.has_mail()
    for name in ("/etc/systemd/system/floating-address.service", "/srv/mail/.hamail-claim", RECORD_FILE):
        assert scene.machine.path(name).exists() is not before_init


@pytest.mark.parametrize("has_kept_mail", [False, True])
def test_the_last_server_keeps_the_secret_of_the_backups(build, has_kept_mail):
    scene = build(scenes.KeeperLeaves if has_kept_mail else scenes.RemovedNodeIsErased)
    secret = scene.machine.path("/etc/hamail/secrets/backup")
    write(secret, "RESTIC_PASSWORD=only")
    scene.run()
    if has_kept_mail:
        scene.make = EraseNode
        scene.run()
    assert secret.exists() is has_kept_mail
    assert not any((scene.folder / name).exists() for name in SECRETS)


def test_a_takeover_is_refused_if_the_address_begins_to_answer_during_the_question(build, monkeypatch):
    def other_server_returns():
        monkeypatch.setattr("hamail.services.vip.agent.describe_conflict", lambda _: "another machine answers")

    scene = build(scenes.LastServerTakesOver)
    assert code_of(scene, Meanwhile(other_server_returns)) is ExitCode.REFUSED
    assert not scene.cluster.taken


def test_a_takeover_that_starts_nothing_returns_the_executor_and_leaves_no_work(build):
    scene = build(scenes.LastServerTakesOver)
    scene.cluster.start_error = "no disk"
    assert code_of(scene) is ExitCode.FAILED
    assert not scene.cluster.has_executor and not work_records.read_all()


def test_an_interrupted_takeover_is_given_up_once_the_majority_is_back(build):
    scene = build(scenes.LastServerTakesOver)
    leave_record("takeover")
    scene.cluster.has_executor = True
    scene.cluster.view.quorum = True
    assert code_of(scene) is ExitCode.REFUSED
    assert not scene.cluster.has_executor and not work_records.read_all()


def test_the_command_that_finishes_a_takeover_asks_again_whether_the_other_server_is_off(build):
    context = build(scenes.LastServerTakesOver).context()
    assert Takeover(context, ("mail",), ("n1",), force=True).command == "hamailctl takeover mail --force"


def test_mail_is_not_stopped_without_a_majority_to_start_it(build):
    scene = build(scenes.TakeoverEnds)
    scene.cluster.view.quorum = False
    assert_refused(scene)


def test_a_silent_server_is_not_declared_off_without_the_administrator(build):
    scene = build(scenes.TakeoverEnds)
    scene.make = HandBack
    assert_refused(scene)
    scene.run(Console(typed="n1"), yes=False)
    scene.verify()


def test_a_server_that_falls_silent_after_the_question_is_not_declared_off(build):
    def n1_falls_silent():
        scene.cluster.view.node_changes = {"n1": {"alive": False}}

    scene = build(scenes.TakeoverEnds)
    scene.cluster.view.node_changes = {}
    assert code_of(scene, Meanwhile(n1_falls_silent)) is ExitCode.FAILED
    assert scene.cluster.view.st.node("n1").incarnation is not None
    assert not work_records.read_all(), "status has to advise on n1 now"


def test_a_server_that_the_log_shows_as_active_is_not_declared_off(build):
    scene = build(scenes.TakeoverEnds)
    scene.cluster.change_group(phase=Phase.ACTIVE, owner="n1")
    assert code_of(scene) is ExitCode.FAILED
    assert scene.cluster.view.st.node("n1").incarnation is not None


def test_mail_is_not_stopped_if_standby_was_set_during_the_question(build):
    scene = build(scenes.TakeoverEnds)
    assert code_of(scene, Meanwhile(lambda: scene.cluster.change_node("n2", standby=True))) is ExitCode.REFUSED
    assert scene.cluster.taken and scene.machine.is_mounted


def test_the_maintenance_stays_until_this_node_could_start_mail(build):
    scene = build(scenes.TakeoverEnds)
    scene.cluster.view.node_changes["n2"] = {"ready": False, "detail": "leftovers"}
    assert code_of(scene) is ExitCode.FAILED
    assert scene.cluster.view.st.group("mail").maintenance and scenes.is_named_as_unfinished(scene)


@pytest.mark.parametrize("executor_was_restarted", [False, True])
def test_a_takeover_that_0_3_0_has_half_ended_is_finished(build, executor_was_restarted):
    scene = build(scenes.TakeoverEnds)
    scene.cluster.taken = {}
    if executor_was_restarted:
        scene.cluster.return_executor()
    scene.run()
    scene.verify()


def test_the_end_of_a_takeover_also_ends_the_record_of_its_start(build):
    scene = build(scenes.TakeoverEnds)
    leave_record("takeover")
    scene.run()
    assert not work_records.read_all()


@pytest.mark.parametrize(("address", "warnings"), [(ADDRESS, 1), (f"::ffff:{ADDRESS}", 1), ("192.0.2.12", 0)])
def test_a_session_through_the_floating_address_is_warned(build, monkeypatch, address, warnings):
    monkeypatch.setenv("SSH_CONNECTION", f"{ADDRESS} 40000 {address} 22")
    scene = build(scenes.TakeoverEnds)
    assert len(runner.dry_run(scene.make(scene.context())).warnings) == warnings


def test_the_session_is_found_behind_sudo(monkeypatch):
    monkeypatch.delenv("SSH_CONNECTION", raising=False)
    shell = SimpleNamespace(environ=lambda: {"SSH_CONNECTION": "fe80::2%eth0 40000 fe80:0::1%eth0 22"})
    monkeypatch.setattr("psutil.Process.parents", lambda _: [SimpleNamespace(environ=dict), shell])
    assert login_session.address_logged_in_at() == "fe80::1"


def test_the_work_leaves_the_storage_before_the_stop_kills_its_users(build, monkeypatch):
    scene = build(scenes.TakeoverEnds)
    monkeypatch.chdir(scene.folder / "srv/mail/user")
    scene.run()
    assert Path.cwd() == Path(os.sep)


def test_only_the_first_of_two_resets_passes(build):
    scene = build(scenes.SpareIsReset)
    scene.cluster.reservations = ["n3"]
    assert_refused(scene)
    assert scene.cluster.reservations == ["n3"]


def test_a_reset_is_refused_if_another_node_has_lost_its_vote_during_the_question(build):
    scene = build(scenes.SpareIsReset)
    assert code_of(scene, Meanwhile(lambda: scene.cluster.view.node_changes.update(n3=REJOINING))) is ExitCode.REFUSED
    assert (scene.folder / JOURNAL).read_text() == "old" and not scene.cluster.reservations


def test_a_reset_does_not_go_ahead_unchecked_without_the_warning(build):
    scene = build(scenes.SpareIsReset)
    assert code_of(scene, Meanwhile(lambda: scene.machine.active.remove(DAEMON))) is ExitCode.NOT_DONE
    assert (scene.folder / JOURNAL).read_text() == "old"


def test_a_reset_stays_reserved_until_the_node_votes(build):
    scene = build(scenes.SpareIsReset)

    def before_step(_step):
        if DAEMON not in scene.machine.active:
            scene.cluster.view.node_changes = {"n2": REJOINING}

    assert not scene.run(before_step=before_step).votes
    assert scene.cluster.reservations == ["n2"]


def test_without_hamaild_a_reset_warns_that_nothing_was_checked(build):
    scene = build(scenes.SpareIsReset)
    scene.machine.active.remove(DAEMON)
    console = Console()
    scene.run(console)
    scene.verify()
    assert console.warnings


def test_a_node_that_has_taken_over_is_not_reset(build):
    scene = build(scenes.SpareIsReset)
    scene.cluster.view.node_changes = {"n2": {"cause": reason(UNREADY_CODE, groups=("mail",))}}
    assert_refused(scene)


@pytest.mark.parametrize("obstacle", ["no takeover", "n3 answers"])
def test_no_second_cluster_begins_beside_the_first(build, obstacle):
    scene = build(scenes.NewClusterBegins)
    if obstacle == "no takeover":
        scene.cluster.taken = {}
    else:
        del scene.cluster.view.node_changes["n3"]
    assert_refused(scene)


def test_no_new_cluster_begins_unchecked(build):
    scene = build(scenes.NewClusterBegins)
    scene.machine.active.remove(DAEMON)
    assert code_of(scene) is ExitCode.NOT_DONE
    assert (scene.folder / JOURNAL).read_text() == "old"


def test_an_adoption_first_waits_for_the_longest_lease(build, monkeypatch):
    scene = build(scenes.EmptyNodeAdopts)
    waits = []
    monkeypatch.setattr("time.sleep", lambda seconds: waits.append((seconds, scene.cluster.has_adopted)))
    scene.run()
    assert waits == [(0.001, False)]


@pytest.mark.parametrize("arrives_before_step", [None, 1])
def test_system_mail_is_not_taken_down_while_mail_waits_in_its_queue(build, arrives_before_step):
    scene = build(scenes.SystemMailIsDisabled)
    steps = []

    def before_step(step):
        if len(steps) == arrives_before_step:
            write(system_mail_relay.QUEUE / "maildrop/A1", "from cron")
        steps.append(step)

    if arrives_before_step is None:
        write(system_mail_relay.QUEUE / "deferred/A/A1", "from cron")
    with pytest.raises(HamailError):
        scene.run(before_step=before_step)
    assert scene.is_running and system_mail_relay.CONFIG.exists()
    assert scene.is_diverted is (arrives_before_step is None)


def test_enabling_system_mail_after_an_interrupted_disable_keeps_the_real_sendmail(build):
    scene = build(scenes.SystemMailIsDisabled)
    system_mail_relay.ORIGINAL_SENDMAIL.replace(system_mail_relay.SENDMAIL)
    scene.enable()
    assert system_mail_relay.ORIGINAL_SENDMAIL.read_text() == "Postfix"


def test_an_erase_deletes_what_restores_have_unpacked(build):
    scene = build(scenes.RemovedNodeIsErased)
    file = scene.machine.path("/var/backups/hamail-restore/20260101-120000/etc/shadow")
    file.parent.mkdir(parents=True)
    file.touch()
    scene.run()
    assert not file.exists()


def test_dissolve_names_the_backup_whose_guard_needs_hamail(build):
    scene = build(scenes.KeeperLeaves)
    write(scene.machine.path("/etc/cron.d/asking"), "0 2 * * * root hamailctl is-active && rsync -a /var/vmail nas:\n")
    write(scene.machine.path("/etc/cron.d/testing"), "0 2 * * * root mountpoint -q /srv/mail && doveadm purge -A\n")
    warnings = []
    console = Console()
    console.warn = warnings.append
    scene.run(console)
    assert [warning.partition(",")[0] for warning in warnings] == ["/etc/cron.d/asking"]

"""Each change of the active node reaches the other server without a question, even across a failover."""

import errno
import hashlib
import random

import pytest
from msgspec.structs import replace

from hamail.admin.procedure import runner
from hamail.admin.sync import automatic, files, old_files, peers
from hamail.admin.twin import accounts, changes, original, regular
from hamail.admin.twin.messages import Remedy
from hamail.admin.twin.original import Original
from hamail.admin.twin.twin import Twin
from hamail.core.model.reason import reason
from hamail.core.model.rehearsals import Verdict
from hamail.core.model.resource_reports import CAUSE_STOPPED, Trouble
from hamail.core.model.state import Phase, Trigger
from hamail.system import locks
from hamail.system.host import is_below
from hamail.system.packages import apt, dpkg, package_manager
from hamail.system.systemd.systemctl import Systemctl
from tests.unit.admin.sync.kit import next_tick
from tests.unit.admin.twin.two_machines import GUARD, SCOPE, WANTS, TwoMachines

pytestmark = [pytest.mark.root, pytest.mark.slow]

OLD = "$y$j9T$salt$hash.of/the.old.password"
NEW = "$y$j9T$salt$hash.of/the.new.password"
FORWARD = "/home/anna/.forward"
CRONTAB = "/var/spool/cron/crontabs/root"
SCRIPT = "/usr/local/sbin/backup"


@pytest.fixture
def pair(tmp_path, monkeypatch):
    pair = TwoMachines(tmp_path, monkeypatch)
    for box in pair.boxes.values():
        box.write(FORWARD, "former-colleague@example.net\n")
        box.write(CRONTAB, f"0 3 * * * {GUARD} doveadm expunge -A mailbox INBOX savedbefore 30d\n")
        box.write(SCRIPT, "old")
        box.write("/etc/hosts", "127.0.0.1 localhost\n192.0.2.7 relay smarthost\n")
        box.add_user("bob", 1002, OLD)
        box.run("usermod", "--groups=senders", "bob")
        box.install("filter")
        box.add_timer("expunge")
        box.write("/etc/systemd/system/expunge.service.d/active-node.conf", "guard")
    assert not pair.settle()
    assert not pair.listed()
    return pair


def look(box):
    files = (FORWARD, CRONTAB, SCRIPT, "/etc/filter.conf", "/opt/panel/main")
    hosts = sorted(box.read("/etc/hosts").split())
    return [*map(box.read, files), hosts, box.account("bob"), box.is_enabled("expunge.timer"), sorted(box.packages)]


CHANGES = {
    "a removed .forward": lambda box: box.remove(FORWARD),
    "a changed password": lambda box: box.run("usermod", f"--password={NEW}", "bob"),
    "a locked password": lambda box: box.run("usermod", "--lock", "bob"),
    "an expired account": lambda box: box.run("usermod", "--expiredate=1", "bob"),
    "an expired password": lambda box: box.run("chage", "--lastday=0", "bob"),
    "a password with a maximum age": lambda box: box.run("chage", "--lastday=20000", "--maxdays=30", "bob"),
    "another primary group": lambda box: box.run("usermod", "--gid=senders", "bob"),
    "another home": lambda box: box.run("usermod", "--home=/srv/mail/robert", "bob"),
    "a deleted user": lambda box: box.run("userdel", "bob"),
    "a withdrawn shell": lambda box: box.run("usermod", "--shell=/usr/sbin/nologin", "bob"),
    "a withdrawn group": lambda box: box.run("usermod", "--groups=", "bob"),
    "a removed crontab": lambda box: box.remove(CRONTAB),
    "a disabled timer": lambda box: box.run("systemctl", "disable", "expunge.timer"),
    "a removed package": lambda box: box.uninstall("filter"),
    "a removed host name": lambda box: box.write("/etc/hosts", "127.0.0.1 localhost\n192.0.2.7 relay\n"),
    "a changed stock setting": lambda box: box.write("/etc/filter.conf", "tuned"),
    "a corrected script": lambda box: box.write(SCRIPT, "new"),
    "a new program": lambda box: box.write("/opt/panel/main", "new"),
}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("is_copied_in_time", [True, False])
def test_a_change_survives_a_failover(pair, change, is_copied_in_time):
    before = look(pair.active)
    CHANGES[change](pair.active)
    wanted = look(pair.active)
    assert wanted != before
    if is_copied_in_time:
        assert not pair.attempt("n1")
        assert look(pair.spare) == wanted
    pair.fail_over()
    assert not pair.settle()
    assert look(pair.active) == look(pair.spare) == wanted
    assert not pair.listed()


@pytest.mark.parametrize(
    ("change", "name"),
    [
        ("a removed .forward", FORWARD),
        ("a deleted user", "user:bob"),
        ("a withdrawn shell", "user:bob"),
        ("a withdrawn group", "user:bob"),
        ("a removed crontab", CRONTAB),
        ("a disabled timer", "unit:expunge.timer"),
    ],
)
def test_a_withdrawal_that_is_older_than_the_record_is_listed_and_never_undone(pair, change, name):
    CHANGES[change](pair.active)
    wanted = look(pair.active)
    for node in pair.boxes:
        for file in ("versions.json", "survey.json"):
            pair.path(node, f"state/{file}").unlink()
    pair.settle()
    assert pair.listed() == {name: Remedy.ASK}
    pair.fail_over()
    pair.settle()
    assert look(pair.spare) == wanted
    pair.fail_over()
    assert pair.sync("machine", "--copy", name, "--yes", yes=False) == 0
    assert look(pair.spare) == wanted


@pytest.mark.parametrize("is_copied_in_time", [True, False])
def test_a_package_arrives_before_the_setting_that_needs_it(pair, is_copied_in_time):
    pair.active.install("policy")
    pair.active.write("/etc/policy.conf", "tuned")
    pair.write("n1", "a/master.cf", "policy unix - n n - - spawn argv=/usr/bin/policy\n")
    if not is_copied_in_time:
        pair.fail_over()
    assert not pair.attempt("n1")
    assert pair.path("n2", "a/master.cf").exists()
    assert pair.boxes["n2"].read("/etc/policy.conf") == "tuned"


def test_a_package_that_cannot_be_installed_is_named_and_holds_only_what_needs_it(pair):
    pair.unavailable.add("policy")
    pair.active.install("policy")
    pair.active.remove(FORWARD)
    pair.write("n1", "a/master.cf", "policy unix - n n - - spawn argv=/usr/bin/policy\n")
    for name in ("a/table", "shared"):
        pair.write("n1", name, "new")
    alert = pair.attempt("n1")
    assert all(text in alert for text in ("package:policy", "source", "master.cf", "/usr/bin/policy"))
    assert pair.read("a/table")[1] == pair.read("shared")[1] == "new"
    assert pair.spare.read(FORWARD) is None
    pair.unavailable.clear()
    assert not pair.attempt("n1")
    assert pair.path("n2", "a/master.cf").exists()


def test_only_a_copy_that_has_changed_something_restarts_the_services_of_the_spare(pair, monkeypatch):
    def restarts():
        pair.spare.commands.clear()
        pair.attempt("n2")
        return any("restart" in command for command in pair.spare.commands)

    add_service(pair, "signer")
    monkeypatch.setattr(Systemctl, "values", lambda *_: "running")
    monkeypatch.setattr(Original, "_unguarded_timers", lambda *_: iter(()))
    pair.unavailable.add("policy")
    pair.active.install("policy")
    assert not restarts()
    pair.unavailable.clear()
    assert restarts()


def test_a_new_timer_arrives_with_its_guard(pair):
    pair.active.add_timer("report")
    assert not pair.settle()
    assert pair.spare.is_enabled("report.timer")
    assert all(box.read("/etc/systemd/system/report.service.d/active-node.conf") for box in pair.boxes.values())


@pytest.mark.parametrize("after_failover", [False, True])
def test_what_a_spare_has_changed_stays_there(pair, after_failover):
    if after_failover:
        pair.fail_over()
    wanted = look(pair.active)
    for change in ("a deleted user", "a corrected script", "a removed package", "a new program"):
        CHANGES[change](pair.spare)
    pair.write(pair.spare_node, "a/table", "trial")
    changed = look(pair.spare)
    pair.settle()
    assert (look(pair.active), look(pair.spare)) == (wanted, changed)
    assert pair.path(pair.active_node, "a/table").read_text() == "default"
    assert pair.listed() == {"user:bob": Remedy.COPY, "package:filter": Remedy.COPY, SCRIPT: Remedy.ASK}


@pytest.mark.parametrize(("options", "text"), [((), "second"), (("--from-here",), "first")])
def test_a_change_on_both_servers_waits_for_a_choice_and_blocks_nothing(pair, options, text):
    pair.active.write(SCRIPT, "first")
    pair.active.remove(FORWARD)
    pair.fail_over()
    pair.active.write(SCRIPT, "second")
    assert SCRIPT in pair.settle()
    assert [box.read(SCRIPT) for box in pair.boxes.values()] == ["first", "second"]
    assert pair.active.read(FORWARD) is None
    assert pair.sync("machine", *options, "--copy", SCRIPT, "--yes", on="n1", yes=False) == 0
    assert [box.read(SCRIPT) for box in pair.boxes.values()] == [text, text]
    assert not pair.settle()


def test_sync_machine_also_brings_back_a_change(pair):
    pair.active.write(SCRIPT, "new")
    pair.fail_over()
    assert pair.sync("machine", "--yes", on="n2", yes=False) == 0
    assert pair.active.read(SCRIPT) == "new"


@pytest.mark.parametrize(
    "sign", ["a failed service", "an outage", "a failed rehearsal", "no rehearsal", "a flaw", "standby"]
)
def test_a_change_that_may_have_broken_its_server_does_not_follow_the_mail(pair, sign):
    pair.active.write(SCRIPT, "broken")
    pair.write("n1", "a/table", "broken")
    trigger = Trigger.SERVICE_FAILED if sign == "a failed service" else Trigger.SWITCHOVER
    pair.fail_over(trigger=trigger, why=reason("clients.move") if sign == "an outage" else "")
    pair.rehearsal = {"a failed rehearsal": Verdict.FAILED, "no rehearsal": Verdict.UNTESTED}.get(sign, Verdict.PASSED)
    candidate = pair.client.status().groups[0].candidates[0]
    candidate.flaws = sign if sign == "a flaw" else ""
    candidate.eligible = sign != "standby"
    alert = pair.attempt("n1")
    assert f"--from-here --copy {SCRIPT}" in alert
    assert "hamailctl sync --from-here" in alert
    assert (pair.active.read(SCRIPT), pair.read("a/table")[1]) == ("old", "default")


def test_a_change_follows_a_power_cut_although_the_node_cannot_rehearse(pair):
    pair.active.write(SCRIPT, "new")
    pair.fail_over()
    pair.rehearsal = Verdict.UNTESTED
    assert not pair.settle()
    assert pair.active.read(SCRIPT) == "new"


def test_only_accounts_travel_while_the_active_node_has_lost_something(pair):
    pair.missing = ["the webmail shows its source code"]
    pair.active.remove(SCRIPT)
    pair.active.run("usermod", "--lock", "bob")
    pair.write("n1", "shared", "new")
    pair.write("n1", "a/table", "new")
    assert "webmail" in pair.attempt("n1")
    assert (pair.spare.read(SCRIPT), pair.read("shared")[1]) == ("old", "default")
    assert (pair.spare.account("bob")[0], pair.read("a/table")[1]) == ("locked", "new")
    pair.missing = []
    assert not pair.attempt("n1")
    assert (pair.spare.read(SCRIPT), pair.read("shared")[1]) == (None, "new")


def test_nothing_travels_during_an_outage(pair):
    pair.fail_over()
    pair.client.status().groups[0].troubles["smtp"] = Trouble(
        text="", cause="configuration", since_ms=1, outage="delivery"
    )
    pair.active.run("userdel", "bob")
    assert "user:bob" in pair.settle()
    assert pair.spare.account("bob")


@pytest.mark.parametrize("part", ["machine", "files"])
@pytest.mark.parametrize("phase", [Phase.STOPPING, Phase.ACTIVE])
def test_nothing_travels_if_the_mail_leaves_while_the_changes_are_tested(pair, part, phase):
    def leave(*_, **__):
        if pair.active_node == "n1" and phase is Phase.ACTIVE:
            pair.fail_over(why=reason("clients.move"))
        pair.states["a"].phase = phase

    pair.client.preflight = leave
    if part == "machine":
        pair.active.write(SCRIPT, "broken")
    else:
        pair.write("n1", "shared", "broken")
    assert pair.attempt("n1")
    assert (pair.boxes["n2"].read(SCRIPT), pair.read("shared")[1]) == ("old", "default")


def test_only_withdrawals_from_people_travel_while_an_administrator_keeps_a_service_stopped(pair):
    pair.fail_over()
    pair.client.status().groups[0].troubles["smtp"] = Trouble(text="", cause=CAUSE_STOPPED, since_ms=1, outage="mail")
    for change in ("a locked password", "a removed .forward", "a removed crontab"):
        CHANGES[change](pair.active)
    pair.write("n2", "a/table", "locked")
    assert not pair.settle()
    assert (look(pair.spare), pair.read("a/table")[0]) == (look(pair.active), "locked")
    pair.active.write(SCRIPT, "broken")
    pair.active.write(FORWARD, f'"|{SCRIPT}"\n')
    pair.write("n2", "shared", "broken")
    assert pair.settle()
    assert pair.spare.read(FORWARD) is None
    assert (pair.spare.read(SCRIPT), pair.read("shared")[0]) == ("old", "default")


@pytest.mark.parametrize(
    "way_in", ["/etc/sudoers.d/bob", "/srv/mail/bob/.ssh/authorized_keys", "/srv/mail/bob/.bash_history", "group", "%"]
)
@pytest.mark.parametrize("change", ["a deleted user", "a withdrawn shell"])
def test_an_administrator_is_never_locked_out(pair, way_in, change):
    if way_in == "group":
        pair.spare.run("usermod", "--append", "--groups=root", "bob")
    elif way_in == "%":
        pair.spare.write("/etc/sudoers", "%senders ALL=(ALL) ALL\n")
    else:
        pair.spare.write(way_in, "bob ALL=(ALL) ALL\n")
    before = pair.spare.account("bob")
    CHANGES[change](pair.active)
    assert "user:bob" in pair.settle()
    assert pair.spare.account("bob") == before
    assert pair.listed()["user:bob"] is Remedy.BY_HAND


@pytest.mark.parametrize("change", ["a changed password", "a locked password"])
def test_the_password_of_a_user_who_has_become_an_administrator_still_follows(pair, change):
    pair.active.run("usermod", "--append", "--groups=sudo", "bob")
    pair.settle()
    CHANGES[change](pair.active)
    assert not pair.settle()
    assert pair.spare.account("bob")[0] == pair.active.account("bob")[0]
    assert "sudo" not in pair.spare.account("bob")[3]


@pytest.mark.parametrize("change", ["a changed password", "a locked password"])
@pytest.mark.parametrize("nodes", [["n2"], ["n1", "n2"]])
def test_the_former_password_of_an_administrator_is_an_alert_until_a_person_replaces_it(pair, nodes, change):
    for node in nodes:
        pair.boxes[node].run("usermod", "--append", "--groups=sudo", "bob")
    assert not pair.settle()
    before = pair.spare.account("bob")
    CHANGES[change](pair.active)
    assert "user:bob" in pair.settle()
    assert pair.spare.account("bob") == before
    assert pair.sync("machine", "--copy", "user:bob", "--yes", yes=False) == 0
    assert not pair.settle()
    assert pair.spare.account("bob")[0] == pair.active.account("bob")[0]


def test_an_administrator_may_change_the_password_on_each_server(pair):
    for box in pair.boxes.values():
        box.run("usermod", "--append", "--groups=sudo", "bob")
    assert not pair.settle()
    for name, box in pair.boxes.items():
        box.run("usermod", f"--password={NEW}.{name}", "bob")
    assert not pair.settle()
    CHANGES["a changed password"](pair.active)
    assert "user:bob" in pair.settle()


@pytest.mark.parametrize("words", ["--exclude=.gnupg", "--exclude /root/.gnupg", "--exclude ./.gnupg", "; echo .gnupg"])
def test_a_credential_that_a_job_only_mentions_stays_behind(pair, words):
    pair.active.write("/root/.gnupg/key", "secret")
    pair.active.write(CRONTAB, f"0 3 * * * tar -czf /backup/homes.tgz /home {words}\n")
    assert not pair.settle()
    assert pair.listed() == {"/root/.gnupg": Remedy.ASK}


def test_a_lock_can_be_lifted_after_a_failover(pair):
    CHANGES["a locked password"](pair.active)
    assert not pair.settle()
    pair.fail_over()
    pair.active.run("usermod", "--unlock", "bob")
    assert pair.active.account("bob")[0] == (OLD, None)


def test_an_id_that_is_taken_on_the_spare_costs_only_one_user_their_id(pair):
    pair.spare.add_user("operator", 1003)
    wanted = {"dave": 1003, "erin": 1004, "frank": 1005}
    for name, uid in wanted.items():
        pair.active.add_user(name, uid, OLD)
    pair.settle()
    users = accounts.read_users(pair.spare.machine.root)
    assert {name: users[name].uid for name in wanted} == wanted | {"dave": 1006}


def test_a_new_rule_of_delivery_makes_the_machine_due(pair):
    pair.active.remove(FORWARD)
    assert not pair.settle()
    assert not automatic.last_machine_run().is_outdated
    pair.active.write(FORWARD, "new@example.net\n")
    assert automatic.last_machine_run().is_outdated
    assert str(pair.active.path(FORWARD)) in (peers.RUN / "awaited").read_text().split("\0")


@pytest.mark.parametrize("path", ["/etc/nologin", "/etc/hosts.deny", "/etc/ld.so.preload"])
def test_a_file_that_may_lock_everybody_out_needs_a_person(pair, path):
    pair.active.write(path, "new")
    pair.settle()
    assert pair.listed() == {path: Remedy.ASK}


def add_service(pair, package):
    """Give both machines a package with a changed setting, a unit and a user."""
    for box in pair.boxes.values():
        box.install(package)
        box.write(f"/etc/{package}.conf", "tuned")
        box.write("/usr/lib/daemon.service", "")
        box.add_to_package(package, "/usr/lib/daemon.service")
        box.path(f"{WANTS}/daemon.service").symlink_to(box.path("/usr/lib/daemon.service"))
        box.add_user("service", 300)
    assert not pair.settle()


def purge_service(box, package):
    box.uninstall(package)
    for path in (f"/etc/{package}.conf", "/usr/lib/daemon.service", f"{WANTS}/daemon.service"):
        box.remove(path)
    box.run("userdel", "service")


@pytest.mark.parametrize("package", ["openssh-server", "sssd", "postfix", "dovecot-mysql", "mariadb-server", "needed"])
def test_a_package_that_must_stay_keeps_all_its_parts_and_blocks_nothing(pair, monkeypatch, package):
    monkeypatch.setattr(apt, "removed_with", lambda names: {*names, "base"} if "needed" in names else {*names})
    add_service(pair, package)
    purge_service(pair.active, package)
    pair.active.uninstall("filter")
    pair.active.remove(CRONTAB)
    assert pair.settle()
    spare = pair.spare
    assert (spare.packages, spare.read(f"/etc/{package}.conf"), spare.read(CRONTAB)) == ({package}, "tuned", None)
    assert spare.is_enabled("daemon.service")
    assert spare.account("service")


def test_the_package_of_a_unit_that_a_group_runs_is_never_removed(pair, monkeypatch):
    monkeypatch.setattr(original, "unit_of", lambda _: "daemon.service")
    add_service(pair, "signer")
    purge_service(pair.active, "signer")
    assert "package:signer" in pair.settle()
    assert "signer" in pair.spare.packages


def test_the_parts_of_a_purged_package_go_after_it(pair):
    add_service(pair, "signer")
    purge_service(pair.active, "signer")
    assert not pair.settle()
    assert (pair.spare.read("/etc/signer.conf"), pair.spare.account("service")) == (None, None)
    assert not pair.spare.is_enabled("daemon.service")


def test_what_a_package_has_left_behind_does_not_replace_that_package(pair):
    """Only the spare still has this library, which another package has brought along."""
    pair.spare.write("/usr/lib/library/code", "code")
    pair.spare.add_to_package("filter", "/usr/lib/library", "/usr/lib/library/code")
    pair.active.write("/usr/lib/library/index", "left behind")
    pair.settle()
    assert pair.spare.read("/usr/lib/library/code") == "code"


def test_a_failed_installation_is_an_alert_until_it_is_finished(pair):
    pair.active.install("policy")
    pair.spare.unfinished.add("policy")
    for _ in range(2):
        assert "package:policy" in pair.settle()
    pair.spare.unfinished.clear()
    assert not pair.settle()


def test_an_installation_on_the_active_node_undoes_nothing_that_is_done_meanwhile(pair, monkeypatch):
    def install(names, **_):
        pair.active.install(*names)
        pair.active.write("/etc/new.conf", "new")
        pair.active.run("userdel", "bob")

    pair.active.install("policy")
    pair.fail_over()
    monkeypatch.setattr(apt, "install_keeping_settings", install)
    pair.settle()
    assert pair.active.packages == {"filter", "policy"}
    assert (pair.active.read("/etc/new.conf"), pair.active.account("bob")) == ("new", None)


def test_an_account_that_cannot_be_created_holds_back_no_withdrawal(pair):
    pair.spare.write("/etc/ssh/sshd_config", "# This reads no drop-ins.")
    pair.active.add_user("carl", 1003, NEW)
    pair.active.run("usermod", "--lock", "bob")
    assert "user:carl" in pair.settle()
    assert (pair.spare.account("carl"), pair.spare.account("bob")[0]) == (None, "locked")


def test_a_file_that_cannot_be_written_holds_back_no_other(pair, monkeypatch):
    write_drafts = files.write_drafts

    def refusing_the_script(entries):
        if str(pair.spare.path(SCRIPT)) in entries:
            raise OSError(errno.EROFS, "read-only file system")
        return write_drafts(entries)

    monkeypatch.setattr(files, "write_drafts", refusing_the_script)
    pair.active.write(SCRIPT, "new")
    pair.active.remove(FORWARD)
    assert SCRIPT in pair.settle()
    assert pair.spare.read(FORWARD) is None


@pytest.mark.parametrize("is_copied_in_time", [True, False])
def test_a_compiled_table_arrives_when_its_text_is_deleted(pair, is_copied_in_time):
    pair.write("n1", "a/table.db", "as n1 has compiled it")
    pair.path("n1", "a/table").unlink()
    if not is_copied_in_time:
        pair.fail_over()
    assert not pair.settle()
    assert not pair.path("n2", "a/table").exists()
    assert pair.path("n2", "a/table.db").read_text() == "as n1 has compiled it"


@pytest.mark.parametrize("path", ["/home/anna/.procmail/letter", "/srv/archive/letter"])
def test_a_removal_deletes_no_folder_that_may_hold_data(pair, path):
    pair.active.write(path, "mail")
    pair.settle()
    folder = path.rpartition("/")[0]
    pair.active.remove(folder)
    pair.settle()
    assert pair.listed() == {folder: Remedy.ASK}
    assert pair.spare.read(path) == "mail"


def test_what_a_removal_deletes_is_kept(pair):
    pair.active.remove(FORWARD)
    pair.active.run("userdel", "bob")
    pair.settle()
    kept = "".join(file.read_text() for file in (pair.folder / "kept").rglob("*") if file.is_file())
    assert "former-colleague" in kept
    assert OLD in kept


def test_a_file_that_changes_often_does_not_push_out_what_a_removal_has_kept(pair, monkeypatch):
    monkeypatch.setattr(old_files, "SYNCS_KEPT", 1)
    pair.active.remove(FORWARD)
    pair.attempt("n2")
    pair.active.write(SCRIPT, "new")
    pair.attempt("n2")
    assert {file.name for file in (pair.folder / "kept").rglob("*") if file.is_file()} == {".forward", "backup"}


def test_a_large_removal_needs_a_person(pair, monkeypatch):
    monkeypatch.setattr(changes, "PROGRAM_BYTES_MAX", 2)
    pair.active.remove(SCRIPT)
    assert SCRIPT in pair.attempt("n2")
    assert pair.spare.read(SCRIPT) == "old"


@pytest.mark.parametrize("mount", ["/opt", "/opt/panel/plugins"])
def test_a_disk_that_is_not_mounted_is_no_removal(pair, mount):
    pair.mounts["n1"] = [mount, str(pair.live / "a/keys")]
    pair.active.write("/opt/panel/plugins/one", "code")
    pair.write("n1", "a/keys/key", "secret")
    assert not pair.settle()
    pair.mounts["n1"] = []
    pair.active.remove(mount if mount != "/opt" else "/opt/panel")
    pair.path("n1", "a/keys/key").unlink()
    pair.settle()
    assert pair.spare.read("/opt/panel/plugins/one") == "code"
    assert pair.path("n2", "a/keys/key").exists()


def test_what_vanishes_without_a_change_of_its_folder_is_no_removal(pair):
    """That happens when a mount goes that is not the machine's own, such as a folder of the mail storage."""
    for box in pair.boxes.values():
        box.write("/opt/panel/main", "code")
    empty = pair.folder / "empty"
    empty.mkdir()
    assert not pair.settle()
    real_path = pair.active.machine.path
    pair.active.machine.path = lambda path: empty / path[len("/opt/") :] if is_below(path, "/opt") else real_path(path)
    pair.fail_over()
    pair.settle()
    assert pair.active.read("/opt/panel/main") == "code"


def test_a_unit_whose_file_is_out_of_reach_is_not_disabled(pair):
    for box in pair.boxes.values():
        box.write("/mnt/disk/daemon.service", "")
        box.path(f"{WANTS}/daemon.service").symlink_to(box.path("/mnt/disk/daemon.service"))
    assert not pair.settle()
    pair.active.remove("/mnt/disk")
    pair.settle()
    assert pair.spare.is_enabled("daemon.service")


def test_a_change_during_a_survey_arrives(pair, monkeypatch):
    inventory = Original.inventory
    pending = ["a removed .forward", "a corrected script", "a locked password"]

    def outdated_at_once(server):
        found = inventory(server)
        while pair.here == "n1" and pending:
            next_tick()
            CHANGES[pending.pop()](pair.active)
        return found

    monkeypatch.setattr(Original, "inventory", outdated_at_once)
    assert not pair.settle()
    assert not pending
    assert look(pair.spare) == look(pair.active)


@pytest.mark.parametrize("file", ["/etc/passwd", "/etc/shadow", "/etc/group", "/var/lib/dpkg/status"])
def test_a_failed_survey_is_no_removal(pair, file):
    before = look(pair.spare)
    pair.active.write(file, "")
    assert file in pair.settle()
    assert look(pair.spare) == before


def test_nothing_travels_while_dpkg_is_at_work_and_that_is_no_alert(pair, monkeypatch):
    monkeypatch.setattr(package_manager, "is_changing_packages", lambda: pair.here == "n1")
    pair.active.uninstall("filter")
    assert not pair.settle()
    assert pair.spare.packages == {"filter"}


@pytest.mark.parametrize("work", ["maintenance", "a command"])
def test_changes_wait_for_the_end_of_other_work(pair, work):
    pair.active.write(SCRIPT, "half of an upgrade")
    pair.states["a"].maintenance = work == "maintenance"
    runner.RUN.mkdir(exist_ok=True)
    with locks.locked(runner.RUN / f"{'machine' if work == 'a command' else 'other'}.lock", wait_s=0):
        pair.settle()
    assert pair.spare.read(SCRIPT) == "old"
    assert automatic.last_machine_run().is_unfinished


def test_a_renewed_certificate_is_no_change_of_the_spare(pair, monkeypatch):
    """Sync copies the newest certificate of mail. The older ones and those of web sites are part of a folder."""

    def renew(number):
        left_out = [*SCOPE.left_out, f"/opt/archive/mail/cert{number}"]
        monkeypatch.setattr(Original, "_scope", replace(SCOPE, left_out=left_out))
        for box in pair.boxes.values():
            box.write(left_out[-1], "synced")
        pair.active.write(f"/opt/archive/web/cert{number}", "new")
        assert not pair.settle()
        assert pair.spare.read(f"/opt/archive/web/cert{number}") == "new"

    for box in pair.boxes.values():
        box.path("/opt/archive/mail").mkdir(parents=True)
    pair.settle()
    renew(1)
    renew(2)


def test_a_credential_travels_only_once_a_job_names_it(pair):
    pair.active.write("/root/.token", "secret")
    for node in pair.boxes:
        pair.path(node, "state/survey.json").unlink()
    pair.settle()
    assert pair.spare.read("/root/.token") is None
    pair.active.write(CRONTAB, f"0 3 * * * {GUARD} upload --key /root/.token\n")
    assert not pair.settle()
    assert pair.spare.read("/root/.token") == "secret"


def test_a_stock_setting_of_mail_on_the_spare_is_no_conflict(pair, monkeypatch):
    checksum = hashlib.md5(b"stock", usedforsecurity=False).hexdigest()
    monkeypatch.setattr(dpkg, "stock_checksums", lambda: {f"{pair.live}/a/filter.conf": checksum})
    pair.write("n1", "a/filter.conf", "tuned")
    pair.write("n2", "a/filter.conf", "stock")
    assert not pair.settle()
    assert pair.path("n2", "a/filter.conf").read_text() == "tuned"


def test_an_attempt_surveys_the_machines_only_after_a_change(pair):
    def surveys():
        pair.spare.commands.clear()
        pair.sync("--timer")
        return bool(pair.spare.commands)

    pair.attempt("n1")
    pair.write("n1", "a/table", "new")
    assert not surveys()
    pair.active.run("usermod", "--lock", "bob")
    assert surveys()


def test_nothing_travels_from_a_node_of_0_5_0(pair, monkeypatch):
    """That release sends no history, even if it is asked for one."""
    monkeypatch.setattr(Original, "inventory_with_history", lambda original, _: original.inventory())
    pair.active.write(SCRIPT, "new")
    assert not pair.settle()
    assert pair.spare.read(SCRIPT) == "old"
    assert pair.sync("machine", "--yes", yes=False) == 0
    assert pair.spare.read(SCRIPT) == "new"


def test_a_change_during_a_copy_is_no_failure(pair, monkeypatch):
    monkeypatch.setattr(Twin, "restart_services", lambda *_: pair.active.write(SCRIPT, "newest"))
    pair.active.write(SCRIPT, "new")
    assert not pair.attempt("n2")
    assert automatic.last_machine_run().is_unfinished
    assert not pair.attempt("n2")
    assert pair.spare.read(SCRIPT) == "newest"


def test_a_withdrawn_job_that_needs_a_person_is_an_alert(pair):
    pair.active.write(CRONTAB, "@reboot load-firewall\n")
    assert CRONTAB in pair.settle()
    assert "expunge" in pair.spare.read(CRONTAB)


def test_a_job_is_withdrawn_although_its_crontab_has_a_line_for_the_boot(pair):
    at_boot = "@reboot /usr/local/sbin/backup\n"
    for box in pair.boxes.values():
        box.write(CRONTAB, box.read(CRONTAB) + at_boot)
    assert not pair.settle()
    pair.active.write(CRONTAB, at_boot)
    assert not pair.settle()
    assert pair.spare.read(CRONTAB) == at_boot


def test_a_new_restriction_of_logins_is_an_alert_until_a_person_copies_it(pair):
    pair.active.write("/etc/hosts.deny", "ALL: 192.0.2.7\n")
    assert "/etc/hosts.deny" in pair.settle()
    assert pair.sync("machine", "--copy", "/etc/hosts.deny", "--yes", yes=False) == 0
    assert not pair.settle()


@pytest.mark.parametrize(
    ("job", "command", "needed"),
    [
        (CRONTAB, "cd /root && ./backup.sh", "/root/backup.sh"),
        (CRONTAB, "sh backup.sh", "/root/backup.sh"),
        (CRONTAB, "s3cmd sync /var/vmail s3://mail", "/root/.s3cfg"),
        (CRONTAB, "restic -p /etc/.restic-password backup /var/vmail", "/etc/.restic-password"),
        ("/home/anna/.procmailrc", "\nINCLUDERC=lists.rc", "/home/anna/lists.rc"),
    ],
)
def test_a_job_or_a_rule_arrives_with_the_file_that_it_needs(pair, job, command, needed):
    pair.active.write(needed, "needed")
    pair.active.write("/etc/.unused-password", "secret")
    pair.active.write(job, f"0 3 * * * {command}\n")
    assert not pair.settle()
    assert (pair.spare.read(needed), pair.spare.read("/etc/.unused-password")) == ("needed", None)


@pytest.mark.parametrize("no_guard", ["#hamailctl is-active || exit 0", "hamailctl backup run"])
def test_a_script_that_only_mentions_hamail_arrives_with_a_guard(pair, no_guard):
    for box in pair.boxes.values():
        box.path("/etc/cron.daily").mkdir()
        box.add_to_package("base", "", "/etc/cron.daily")
    pair.active.write("/etc/cron.daily/mirror", f"#!/bin/sh\n{no_guard}\nrsync -a --delete /srv nas:\n")
    assert not pair.settle()
    assert pair.spare.read("/etc/cron.daily/mirror").splitlines()[1] == GUARD.removesuffix(";")


def test_a_timer_that_another_unit_requires_arrives_with_its_guard(pair):
    pair.active.write("/etc/systemd/system/mirror.timer", "[Timer]\nOnCalendar=daily\n")
    link = "/etc/systemd/system/timers.target.requires/mirror.timer"
    pair.active.path(link).parent.mkdir()
    pair.active.path(link).symlink_to("../mirror.timer")
    assert not pair.settle()
    assert pair.spare.path(link).is_symlink()
    assert pair.spare.read("/etc/systemd/system/mirror.service.d/active-node.conf")


def test_a_dismissed_item_stays_as_it_is(pair):
    assert pair.sync("machine", "--dismiss", f"{SCRIPT}x", "--yes", yes=False) == 2
    assert pair.sync("machine", "--dismiss", SCRIPT, "--yes", yes=False) == 0
    pair.active.write(SCRIPT, "new")
    assert not pair.settle()
    assert pair.spare.read(SCRIPT) == "old"
    for box in pair.boxes.values():
        box.remove("/etc/hamail/dismissed.conf")
    pair.settle()
    assert pair.spare.read(SCRIPT) == "new"


def test_the_comparison_of_hamaild_changes_nothing_and_wakes_sync(pair):
    pair.attempt("n2")
    assert not automatic.last_machine_run().is_outdated
    pair.active.remove(FORWARD)
    pair.here = "n2"
    assert regular.compare_with_active_node(pair.spare.machine, pair.client, "n2", "a").verdict is Verdict.FAILED
    assert pair.spare.read(FORWARD)
    assert automatic.last_machine_run().is_outdated


class Administrator:
    """Changes or removes one item of the active node at a time, and tells how each item looks on a node."""

    FILES = (FORWARD, "/home/anna/.procmailrc", CRONTAB, "/etc/cron.d/tidy", SCRIPT, "/etc/own.conf", "/opt/panel/main")
    ITEMS = (
        *(("file", path) for path in FILES),
        *(("mail", name) for name in ("a/table", "a/extra", "a/sub/key")),
        *(("user", name) for name in ("bob", "carl", "dora")),
        *(("timer", name) for name in ("expunge", "report")),
        *(("package", name) for name in ("filter", "policy")),
    )

    def __init__(self, pair, chance):
        self._pair = pair
        self._chance = chance

    def look(self, node, kind, name):
        box = self._pair.boxes[node]
        if kind == "mail":
            return self._pair.path(node, name).exists() and self._pair.path(node, name).read_text()
        if kind == "package":
            return name in box.packages and box.read(f"/etc/{name}.conf")
        return {"file": box.read, "user": box.account, "timer": lambda _: box.is_enabled(f"{name}.timer")}[kind](name)

    def change(self, kind, name):
        is_removal = self.look(self._pair.active_node, kind, name) and self._chance.random() < 0.4
        getattr(self, f"_change_{kind}")(self._pair.active, name, is_removal, f"text{self._chance.random()}")

    def _change_file(self, box, path, is_removal, text):
        if is_removal:
            box.remove(path.removesuffix("/main"))
        elif "cron" in path:
            user = "" if path == CRONTAB else "root "
            box.write(path, f"0 3 * * * {user}{GUARD} {text}\n")
        else:
            box.write(path, text)

    def _change_mail(self, _box, name, is_removal, text):
        if is_removal:
            self._pair.path(self._pair.active_node, name).unlink()
        else:
            self._pair.write(self._pair.active_node, name, text)

    def _change_user(self, box, name, is_removal, text):
        if is_removal:
            box.run("userdel", name)
        elif not box.account(name):
            box.add_user(name, 1000 + ord(name[0]) - ord("a") + 1, f"$6$salt${text}")
        else:
            options = (f"--password=$6$salt${text}", "--lock", "--groups=", "--groups=senders", "--expiredate=1")
            box.run("usermod", self._chance.choice([*options, "--shell=/bin/bash", "--shell=/bin/false"]), name)

    def _change_timer(self, box, name, _is_removal, _text):
        if box.is_enabled(f"{name}.timer"):
            box.run("systemctl", "disable", f"{name}.timer")
        else:
            box.add_timer(name)

    def _change_package(self, box, name, is_removal, text):
        if is_removal:
            box.uninstall(name)
            return
        box.install(name)
        if self._chance.random() < 0.5:
            box.write(f"/etc/{name}.conf", text)


@pytest.mark.parametrize("seed", range(12))
def test_random_changes_between_failovers_end_equal_without_a_question(pair, seed):
    """An item that waits on the spare is not changed again, because that would be a true conflict."""
    chance = random.Random(seed)
    administrator = Administrator(pair, chance)
    newest = {item: administrator.look("n1", *item) for item in administrator.ITEMS}
    not_copied_from = {}
    for _ in range(12):
        free = [item for item in newest if not_copied_from.get(item) != pair.spare_node]
        for item in chance.sample(free, min(len(free), chance.randint(1, 5))):
            administrator.change(*item)
            newest[item] = administrator.look(pair.active_node, *item)
            not_copied_from[item] = pair.active_node
        if chance.random() < 0.3:  # An attempt that finds no partner still records what it can.
            pair.down = {pair.spare_node}
            pair.attempt(pair.active_node)
            pair.down = set()
        if chance.random() < 0.6:
            pair.fail_over()
        if chance.random() < 0.5:
            assert not pair.settle()
            not_copied_from.clear()
    assert not pair.settle()
    for node in pair.boxes:
        assert {item: administrator.look(node, *item) for item in newest} == newest
    assert not pair.listed()

"""A mail server in containers can also be backed up by its suite's own command."""

import shutil
import subprocess
import time
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from hamail.admin.storage.adopt import AdoptFolders
from hamail.core.model import log_commands as c
from hamail.core.model import stack_backups
from hamail.core.model.jobs import JobFailure, JobView
from hamail.disaster_recovery.backup.setting_up import stack_output, stack_script
from hamail.disaster_recovery.backup.setting_up.secret_choice import SetupOptions
from hamail.disaster_recovery.backup.setting_up.stack_setup import chosen_stack
from hamail.services.backup.checks import check_ready
from hamail.services.base.checks import Findings
from hamail.system import mounts
from hamail.system.errors import HamailError, SetupError
from tests.unit.admin.protect.kit import BACKUP, STACK, Log
from tests.unit.procedures.stack_backup_scenes import StackBackupIsSetUp

JOB = (
    BACKUP.replace("hamail:backup", "hamail:job") + f'parameters = {{ unit = "{stack_backups.UNIT}", every = "1d" }}\n'
)
FAILING = (JobView(group="mail", resource="backup", failure=JobFailure(error="no space", since_ms=1)),)


@pytest.fixture
def scene(tmp_path, monkeypatch):
    return StackBackupIsSetUp(tmp_path, monkeypatch)


def test_a_stack_has_the_steps_of_a_pair_with_a_secret_to_save():
    log = Log(STACK)
    assert [log.step(name) for name in ("sync", "backups", "switchover", "saved-secret")] == ["open"] * 4


def test_the_step_is_done_only_while_the_job_succeeds():
    log = Log(STACK + JOB)
    assert log.step("backups") == "open"
    log.commit(c.RecordBackup)
    assert (log.step("backups"), log.step("saved-secret")) == ("done", None)
    log.status = replace(log.status, jobs=FAILING)
    assert log.step("backups") == "open"


def test_doctor_misses_backups_until_the_job_has_succeeded():
    def levels(source, **facts):
        log = Log(source)
        status = replace(log.status, jobs=facts.pop("jobs", ()))
        findings = Findings(spec=log.state.spec, timings=None, me="n1", at_ms=0, status=status, **facts)
        return [result.verdict.name.lower() for result in check_ready.judge(findings)]

    assert levels(STACK) == levels(STACK + JOB) == ["unknown"]
    assert levels(STACK + JOB, backup_reported=True) == []


def test_the_mail_folders_of_a_stack_are_not_adopted(scene):
    with pytest.raises(SetupError, match="containers"):
        AdoptFolders(scene.context(), force=False).check()


def test_a_command_is_only_for_a_stack():
    assert chosen_stack(Log(STACK).state, SetupOptions(command="true")).name == "mail"
    assert chosen_stack(Log(STACK + JOB).state, SetupOptions()).name == "mail"
    assert chosen_stack(Log(STACK + JOB).state, SetupOptions(repository="/mnt/nas")) is None
    assert chosen_stack(Log().state, SetupOptions()) is None
    with pytest.raises(SetupError):
        chosen_stack(Log().state, SetupOptions(command="true"))


@pytest.mark.parametrize("obstacle", ["no command", "no destination", "repository", "spare", "ssh", "name"])
def test_a_refused_set_up_changes_nothing(scene, obstacle):
    changes = {"no command": {"command": " "}, "repository": {"repository": "/mnt/nas"}, "name": {"name": "vip"}}
    changes["no destination"] = {"destination": None}
    scene.options = replace(scene.options, **changes.get(obstacle, {}))
    scene.cluster.backend.node = "n2" if obstacle == "spare" else "n1"
    scene.ssh_error = "timed out" if obstacle == "ssh" else ""
    before = scene.snapshot()
    with pytest.raises(HamailError):
        scene.run()
    assert scene.snapshot() == before


def test_a_second_run_replaces_the_command_and_keeps_the_schedule(scene):
    scene.options = replace(scene.options, command="first", every="6h")
    scene.run()
    scene.options = replace(scene.options, command="PASSWORD=canary second", every="")
    scene.run()
    scene.verify()
    assert scene.job.parameters["every"] == "6h"
    assert "canary" not in scene.cluster.state().config.source + scene.make(scene.context()).command
    assert not scene.machine.path(stack_script.SCRIPT).stat().st_mode & 0o077
    assert "Restart" not in scene.cluster.sent()


def test_a_failed_job_tries_its_new_command_at_once(scene, monkeypatch):
    scene.run()
    failing = replace(scene.cluster.status(), jobs=FAILING)
    monkeypatch.setattr(scene.cluster, "status", lambda: failing)
    scene.run()
    assert scene.cluster.sent()[-1] == "Restart"


def test_without_a_command_the_installed_one_is_passed_on(scene):
    scene.run()
    first = scene.options
    scene.machines["n2"].path(stack_script.SCRIPT).unlink()
    scene.options = SetupOptions()
    scene.run()
    scene.options = first
    scene.verify()


@pytest.mark.parametrize("command", ["./backup.sh {}", "LOCATION={}/ ./backup.sh all", "tar -cf '{}' ."])
def test_the_destination_is_the_one_folder_that_the_command_names(scene, tmp_path, command):
    scene.options = SetupOptions(command=command.format(tmp_path))
    scene.run()
    assert stack_output.destination_of(scene.scripts()[1]) == str(tmp_path)


@pytest.mark.parametrize(
    ("command", "succeeds"), [("pwd > here", True), ("false | cat", False), ("false; true", False)]
)
def test_the_script_runs_in_the_project_and_fails_with_any_part(scene, command, succeeds):
    scene.options = replace(scene.options, command=command)
    scene.run()
    done = subprocess.run(["bash", scene.machine.path(stack_script.SCRIPT)], check=False)
    assert (done.returncode == 0) == (scene.project / "here").exists() == succeeds


def test_the_script_writes_nothing_while_the_disk_of_its_destination_is_missing(tmp_path, monkeypatch):
    monkeypatch.setattr(mounts, "mount_of", lambda _: SimpleNamespace(point=str(tmp_path)))
    script = stack_script.script_for("touch backup", str(tmp_path), str(tmp_path))
    assert subprocess.run(["bash", "-c", script], check=False).returncode
    assert not (tmp_path / "backup").exists()


class TestWhatARunHasWritten:
    @pytest.fixture
    def judge(self, tmp_path):
        script = stack_script.script_for("true", "/", str(tmp_path))

        def judge(name, size):
            began_s = time.time()
            time.sleep(0.02)
            (tmp_path / name).mkdir(exist_ok=True)
            with (tmp_path / name / "mail.tar").open("wb") as archive:
                archive.truncate(size)
            stack_output.require_backup(script, began_s)

        return judge

    def test_an_empty_archive_does_not_count_beside_older_backups(self, judge):
        judge("monday", 1000)
        with pytest.raises(SetupError):
            judge("tuesday", 0)

    def test_a_sharp_drop_does_not_count_until_it_is_accepted(self, judge, tmp_path):
        judge("monday", 100_000_000)
        judge("tuesday", 90_000_000)
        for day in ("wednesday", "thursday"):
            with pytest.raises(SetupError):
                judge(day, 1000)
        stack_output.forget_size(str(tmp_path))
        judge("friday", 1000)

    def test_a_run_that_has_filled_its_disk_does_not_count(self, judge, monkeypatch):
        monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=4096))
        with pytest.raises(SetupError):
            judge("monday", 1000)

    def test_a_released_script_counts_only_if_it_names_its_destination(self, tmp_path):
        (tmp_path / "mail.tar").write_text("mail")
        stack_output.require_backup(f"#!/bin/bash\ncd /opt\n./backup.sh {tmp_path}\n", 0)
        with pytest.raises(SetupError):
            stack_output.require_backup(f"#!/bin/bash\ncd {tmp_path}\n./backup.sh\n", 0)

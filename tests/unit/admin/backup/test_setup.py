"""The rules of `backup setup` that need no repository, and doctor's rules about backups."""

import os
import re
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from hamail.admin import local_node
from hamail.admin.backup import secret as secret_files
from hamail.cli.commands import backup_setup
from hamail.config.cluster import parse_cluster
from hamail.core.model.cluster_spec import ResourceSpec
from hamail.services.backup import checks
from hamail.services.base.checks import Findings
from hamail.system.errors import SetupError
from tests.unit.admin.backup.room import CLUSTER
from tests.unit.admin.doctor.backups import READY, with_backups
from tests.unit.admin.doctor.support import SPEC, findings, opinions

SECRET = {"RESTIC_REPOSITORY": "/mnt/Jörg's #1", "RESTIC_PASSWORD": 'a "b" $c\\', "HAMAIL_SSH_KEY": "one\ntwo\n"}


def verdicts(check: str, found: Findings) -> list[str]:
    return [f"{result.subject} {result.verdict}" for result in opinions(check, found)]


@pytest.mark.parametrize(
    "address",
    ["/mnt/a b", "sftp:u@host:dir", "sftp://u@[2001:db8::1]:22//a", "rest:https://u@host:8000/a/", "s3:host/bucket"],
)
def test_the_four_kinds_of_address_are_accepted(address: str) -> None:
    assert secret_files.checked_address(address) == address


@pytest.mark.parametrize(
    "address",
    [
        "folder",
        "sftp:host:/a",
        "sftp:-oX@host:/a",
        "b2:x",
        "/a\nb",
        "rest:https://u:canary@h/",
        "rest:http://u:can/ary@h/",
    ],
)
def test_other_addresses_are_refused_and_not_repeated(address: str) -> None:
    with pytest.raises(SetupError) as raised:
        secret_files.checked_address(address)
    assert address not in raised.value.reason


def test_doctor_and_setup_agree_on_a_secret_however_it_was_saved(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(checks, "SECRETS", tmp_path)
    secret_files.install(tmp_path / "backup", SECRET | {"RESTIC_PASSWORD": "old"})
    secret_files.install(tmp_path / "backup", SECRET)
    (tmp_path / "backup-copy").write_text("\ufeff" + (tmp_path / "backup").read_text(), newline="\r\n")
    (tmp_path / "backup-pdu").write_text("a fence device's password")
    facts = checks.collect_facts(()).settings
    facts.pop("restic", None)
    assert facts == dict.fromkeys(("backup", "backup-copy"), secret_files.digest_of(SECRET))
    assert [secret_files.load(old)["RESTIC_PASSWORD"] for old in tmp_path.glob("*.until-*")] == ["old"]


def command(monkeypatch, source: str, **given: object) -> backup_setup.BackupSetup:
    app = Mock()
    app.client.state().spec, app.client.state().config.source = parse_cluster(source, "cluster.toml"), source
    monkeypatch.setattr(local_node, "own_name", lambda: "mail1")
    options = dict.fromkeys(backup_setup.Options.__struct_fields__, "") | {"name": "backup", "repository": "/mnt/a"}
    return backup_setup.BackupSetup(app, backup_setup.Options(**options | given))


def test_each_group_gets_the_resource_and_a_repetition_keeps_its_settings(monkeypatch) -> None:
    second = CLUSTER[CLUSTER.index("[groups.mail]") : CLUSTER.index("[groups.mail.resources.dovecot]")]
    source = CLUSTER + re.sub(r"([./])mail\b", r"\1lists", second)
    edited = command(monkeypatch, source, every="2h", append_only=True)._edited_configuration()
    groups = parse_cluster(edited, "cluster.toml").groups.values()
    found = [(r.after, r.critical, r.parameters) for g in groups for r in g.resources if r.agent == "hamail:backup"]
    assert found == [(("storage",), False, {"every": "2h", "expire": "false"})] * 2
    assert command(monkeypatch, edited)._edited_configuration() == edited
    only_one = command(monkeypatch, source, group="lists")._edited_configuration()
    assert [group.name for group in command(monkeypatch, only_one, repository="").groups] == ["lists"]
    with pytest.raises(SetupError):
        command(monkeypatch, source, name="dovecot")._edited_configuration()


@pytest.mark.parametrize("reports", [{}, {"mail2": findings().reports["n2"]}], ids=["silent", "an older release"])
def test_nothing_begins_unless_the_other_server_can_make_backups(monkeypatch, reports: dict) -> None:
    job = command(monkeypatch, CLUSTER)
    job.app.client.reports.return_value = Mock(reports=reports, silent={})
    with pytest.raises(SetupError, match="mail2"):
        job.run()
    assert not job.app.confirm.called


def test_the_hint_to_make_backups_ends_when_one_is_reported() -> None:
    assert verdicts("backup-ready", findings(backup_reported=False)) == ["mail unknown"]
    assert verdicts("backup-ready", findings(backup_reported=True)) == []


def test_a_snapshot_that_is_no_longer_renewed_is_found(tmp_path: Path) -> None:
    def warnings(*more: ResourceSpec) -> int:
        storage = ResourceSpec(name="storage", agent="hamail:filesystem", parameters={"directory": str(tmp_path)})
        facts = checks.collect_facts((replace(SPEC.groups["mail"], resources=(storage, *more)),)).settings
        return verdicts("backup-ready", with_backups(facts | READY, READY)).count("n1 warn")

    assert not warnings()
    (tmp_path / ".hamail-backup/tree").mkdir(parents=True)
    (tmp_path / ".hamail-backup/marks").touch()
    assert not warnings(), "another tool may use it"
    os.utime(tmp_path / ".hamail-backup/marks", (1, 1))
    assert warnings() == 1
    assert not warnings(ResourceSpec(name="backup", agent="hamail:backup"))


def test_a_key_that_is_left_out_and_lazy_expunge_are_found(tmp_path: Path, monkeypatch) -> None:
    config, key = tmp_path / "dovecot.conf", tmp_path / "keys" / "crypt.pem"
    key.parent.mkdir()
    key.write_text("-----BEGIN PRIVATE KEY-----\n")
    config.write_text(f"mail_crypt_global_private_key = <{key}\nlazy_expunge_only_last_instance = yes\n")
    dovecot = ResourceSpec(name="imap", agent="hamail:dovecot", parameters={"config_file": str(config)})
    groups = (replace(SPEC.groups["mail"], resources=(dovecot, ResourceSpec(name="backup", agent="hamail:backup"))),)
    assert not checks.collect_facts(groups).settings["keys"], "the backup takes the files that sync copies"
    monkeypatch.setattr(checks.shared_files, "_LOCAL", re.compile(re.escape(str(key))))  # As if it were in /run.
    facts = checks.collect_facts(groups).settings
    assert verdicts("backup-contents", with_backups(facts, READY)) == ["n1 warn"] * 2
    assert verdicts("backup-contents", with_backups(facts, READY, also=str(key.parent))) == ["n1 warn"]

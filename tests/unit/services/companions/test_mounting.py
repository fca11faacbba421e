"""A folder on the storage is mounted in place, with real mounts."""

import json
import os
import pwd
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

from hamail.admin import runbook
from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec
from hamail.services.base import companion_table
from hamail.services.companions import bind_mounts, sync_rules
from hamail.services.companions.model import Companion
from hamail.services.companions.stored import RECORD, StoredFolder
from hamail.system import mounts
from tests.unit.services.companions.kit import WholeServer
from tests.unit.services.support import call, load
from tests.unit.services.systemd_agent_kit import Systemd

pytestmark = pytest.mark.privileged


@pytest.fixture
def folder(tmp_path):
    made = StoredFolder(tmp_path.resolve() / "storage", str(tmp_path.resolve() / "own"))
    made.mount.mkdir()
    Path(made.folder).mkdir()
    Path(made.folder, "file").write_text("local")
    subprocess.run(["mount", "-t", "tmpfs", "none", made.mount], check=True)
    fill(made, "stored")
    yield made
    subprocess.run(["umount", "-q", made.folder, made.mount], check=False)


def fill(folder, text):
    folder.begin_copy()
    folder.data.mkdir()
    (folder.data / "file").write_text(text)
    folder.finish_copy()


def shown(folder):
    return Path(folder.folder, "file").read_text()


def test_a_restored_folder_replaces_the_mounted_one(folder):
    assert not folder.is_used
    folder.mount_in_place()
    assert folder.is_used and shown(folder) == "stored"
    (folder.mount / "aside").mkdir()
    folder.place.parent.rename(folder.mount / "aside" / bind_mounts.TOP)
    fill(folder, "restored")
    folder.mount_in_place()
    assert shown(folder) == "restored"
    assert bind_mounts.mounted_from(mounts.mounted_at(str(folder.mount))) == [folder.folder]


def test_a_place_that_another_user_has_made_is_not_mounted(folder):
    os.chown(folder.place.parent, 5000, 5000)
    with pytest.raises(PermissionError):
        folder.mount_in_place()
    assert shown(folder) == "local"


def test_the_owner_gets_this_nodes_number_even_after_an_interrupted_change(folder, tmp_path):
    for name, uid in (("file", 7001), ("changed", 7002), ("foreign", 7003)):
        (folder.data / name).touch()
        os.chown(folder.data / name, uid, 0)
    (folder.data / "link").symlink_to(tmp_path / "outside")
    (tmp_path / "outside").touch()
    os.chown(tmp_path / "outside", 7001, 0)
    record = {"user": "nobody", "group": "", "uids": [7001, 7002], "gids": [0], "is_used": True}
    (folder.place / RECORD).write_text(json.dumps(record))
    folder.mount_in_place()
    nobody = pwd.getpwnam("nobody").pw_uid
    owners = {file.name: file.stat().st_uid for file in folder.data.iterdir()}
    assert owners == {"file": nobody, "changed": nobody, "foreign": 7003, "link": 7001}


def test_the_services_files_get_this_nodes_number_also_in_a_folder_of_root(folder, monkeypatch):
    os.chown(folder.data / "file", pwd.getpwnam("nobody").pw_uid, 0)
    folder.finish_copy()
    monkeypatch.setattr(pwd, "getpwnam", lambda name: SimpleNamespace(pw_uid={"nobody": 7001, "root": 0}[name]))
    folder.mount_in_place()
    assert [path.stat().st_uid for path in (folder.data, folder.data / "file")] == [0, 7001]


def test_the_owner_is_corrected_after_the_runbook_was_followed_on_another_node(folder):
    nobody = pwd.getpwnam("nobody").pw_uid
    os.chown(folder.data, nobody, 0)
    folder.finish_copy()
    os.chown(folder.folder, 7001, 0)
    disk = ResourceSpec(name="disk", agent="hamail:filesystem", parameters={"directory": str(folder.mount)})
    unit = ResourceSpec(name="unit", agent="hamail:systemd", parameters={"folders": folder.folder})
    (step,) = runbook._folder_steps(GroupSpec(name="mail", nodes=(), resources=(disk, unit)), unit)
    subprocess.run(["sh", "-c", step.command], check=True)
    assert (shown(folder), folder.data.stat().st_uid) == ("stored", 7001)
    bind_mounts.unmount(folder.folder)
    folder.mount_in_place()
    assert [path.stat().st_uid for path in (folder.data, folder.data / "file")] == [nobody, 0]


def run_agent(folder, monkeypatch, systemd, action):
    monkeypatch.setattr("hamail.ocf.saved_state.RUN", folder.mount.parent)
    systemd.take_over(monkeypatch)
    monkeypatch.setattr("hamail.ocf.systemd_units.systemd_runs", lambda: True)
    environ = {"OCF_RESKEY_CRM_meta_hamail_mounts": str(folder.mount), "OCF_RESKEY_CRM_meta_interval": "10000"}
    return call(load("systemd"), action, environ, unit="slapd", folders=folder.folder).code


def test_a_unit_that_runs_on_the_nodes_own_folder_fails_and_is_restarted(folder, monkeypatch):
    systemd = Systemd("active")
    systemd.after = {"stop": ["inactive"], "start": ["active"]}
    assert run_agent(folder, monkeypatch, systemd, "monitor") == 1
    assert run_agent(folder, monkeypatch, systemd, "start") == 0
    assert [order.split()[0] for order in systemd.orders] == ["stop", "start"]
    assert shown(folder) == "stored"
    assert run_agent(folder, monkeypatch, systemd, "monitor") == 0


def test_a_unit_is_not_started_on_an_incomplete_copy(folder, monkeypatch):
    folder.begin_copy()
    systemd = Systemd("inactive")
    assert run_agent(folder, monkeypatch, systemd, "start") == 1
    assert systemd.orders == []


@pytest.mark.parametrize(("name", "passes"), [("private.key", False), ("missing.key", True), ("/etc/group", True)])
def test_a_spare_fails_its_test_if_the_service_may_not_read_its_key(folder, monkeypatch, tmp_path, name, passes):
    monkeypatch.setattr(companion_table, "KINDS", (companion_table.OPENLDAP._replace(user="daemon"),))
    (tmp_path / "private.key").touch(0o640)
    server = WholeServer(tmp_path.resolve())
    server.write("etc/ldap/slapd.d/cn=config.ldif", f"olcTLSCertificateKeyFile: {tmp_path / name}\n")
    sync_rules.write(server, [Companion("slapd", (folder.folder,))])
    monkeypatch.setattr("hamail.services.shared_settings.shared_files.RULES", server.path("/etc/hamail/sync.conf"))
    assert (run_agent(folder, monkeypatch, Systemd("inactive"), "validate-all") == 0) == passes

"""Which machines `far add` builds, and which it refuses. `far_scenes` interrupts a build."""

import os
import subprocess
from unittest.mock import MagicMock

import pytest
from msgspec.structs import replace

from hamail.admin.procedure import runner
from hamail.admin.procedure.exit_codes import ExitCode
from hamail.admin.procedure.model import Context
from hamail.admin.setup.building import settings, source_server
from hamail.admin.ssh.session import Refusal
from hamail.admin.sync import files
from hamail.disaster_recovery.far_copy import add, bare_machine, building, enrolment, leave, plan
from hamail.disaster_recovery.far_copy.bare_machine import describe
from hamail.disaster_recovery.far_copy.system_users import FarAccounts
from hamail.pki.enrolment.messages import MailFolders
from hamail.services.base.setup_host import Machine
from hamail.system.errors import SetupError
from hamail.system.packages import carried_package, dpkg
from tests.unit.disaster_recovery.far_copy.bare_machine import BareMachine
from tests.unit.disaster_recovery.far_copy.sites import FAR_ADDRESS, SERVER, exit_code, write
from tests.unit.procedures.kit import Console


@pytest.fixture
def bare(sites, monkeypatch):
    return BareMachine(sites, monkeypatch)


def fail(*_):
    raise SetupError("it does not work")


@pytest.mark.parametrize(
    "flaw", [{"release": "Debian GNU/Linux 12"}, {"release": ""}, {"architecture": "arm64"}, {"is_node": True}]
)
def test_a_machine_for_which_the_package_is_not_made_is_refused(sites, bare, flaw):
    bare.description = bare.description._replace(**flaw)
    before = sites.snapshot()
    assert exit_code(sites.add) == ExitCode.REFUSED
    assert not bare.has and sites.snapshot() == before


def test_another_release_is_refused_even_if_hamail_is_there(sites, bare):
    bare.has.add("hamail")
    bare.blueprint = replace(bare.blueprint, release="Debian GNU/Linux 12")
    assert exit_code(sites.add) == ExitCode.REFUSED and bare.has == {"hamail"}


def test_hamail_from_pip_must_be_installed_there_by_hand(sites, bare, monkeypatch):
    monkeypatch.setattr(dpkg, "installed_packages", set)
    assert exit_code(sites.add) == ExitCode.REFUSED and not bare.has
    bare.has.add("hamail")
    sites.add()
    assert bare.is_built()


@pytest.mark.parametrize("has", [set(), {"hamail"}])
def test_a_dry_run_changes_nothing(sites, bare, has):
    bare.has |= has
    before = sites.snapshot()
    context = Context(cluster=sites.cluster, machine=sites.main, console=Console())
    runner.dry_run(add.AddFarCopy(context, "mail", SERVER, FAR_ADDRESS))
    assert bare.has == has and sites.snapshot() == before


@pytest.mark.parametrize("is_far_server", [False, True])
def test_the_plan_names_the_services_of_a_machine_that_is_in_use(sites, bare, is_far_server):
    bare.description = bare.description._replace(services="mariadb.service", is_far_server=is_far_server)
    context = Context(cluster=sites.cluster, machine=sites.main, console=Console())
    warnings = add.AddFarCopy(context, "mail", SERVER, FAR_ADDRESS).check().warnings
    assert any("mariadb.service" in warning for warning in warnings) != is_far_server


def test_a_machine_with_other_mail_gets_nothing_but_hamail(sites, bare):
    write(sites.far.path("/home/eve/Maildir/cur/1"), "Subject: x\n")
    before = sites.snapshot()
    assert exit_code(sites.add) != ExitCode.DONE
    assert bare.has == {"hamail"} and sites.snapshot() == before


def test_a_machine_that_lacks_only_hamail_is_not_built(sites, bare):
    bare.has.add("postfix")
    sites.add()
    assert bare.has == {"hamail", "postfix"} and sites.accepts_key()


def test_a_far_server_that_lacks_a_package_is_not_built_again(sites, monkeypatch):
    sites.as_copy()
    monkeypatch.setattr(enrolment, "installed_packages", set)
    monkeypatch.setattr(building, "describe_main_site", lambda *_: pytest.fail("its newer files would be replaced"))
    before = sites.snapshot()
    assert exit_code(sites.add) == ExitCode.REFUSED and sites.snapshot() == before


def test_a_bare_machine_gets_the_owners_of_the_files_that_only_the_plan_has(sites, tmp_path, monkeypatch):
    """Such a file lies in the folder of a service that moves, which sync skips."""

    def without_settings(source, machine, server, *_, **__):
        vars(source).update(_machine=machine, _server=server, _mounts=[], _packages=[], _services=[], _unwanted=())
        vars(source).update(_people=[], entries={}, _remarks=list)

    monkeypatch.setattr(source_server.SourceServer, "__init__", without_settings)
    monkeypatch.setattr(source_server, "load_mail_folders", lambda _: MailFolders())
    for name in ("LeftBehind", "software", "syncs_automatically"):
        monkeypatch.setattr(source_server, name, MagicMock())
    for name in ("Server", "local_node", "own_addresses"):
        monkeypatch.setattr(building, name, MagicMock())
    monkeypatch.setattr(Machine, "addresses", lambda _: [])
    write(tmp_path / "root/etc/passwd", "lists:x:38:38::/var/lists:/bin/false\n")
    write(tmp_path / "root/etc/group", "lists:x:38:\narchive:x:39:\n")
    folder = files.Entry(mode=0o40755, owner="lists", group="archive")
    far_plan = replace(plan.make_plan(sites.store, SERVER, FAR_ADDRESS), files={"/var/lists": folder})
    blueprint, _ = building.describe_main_site(Machine(tmp_path / "root"), MagicMock(), far_plan)
    assert "lists" in blueprint.accounts.users and "archive" in blueprint.accounts.groups


def test_a_table_in_the_folder_of_a_moved_service_is_sent_with_its_compiled_form(sites, tmp_path, monkeypatch):
    folder = tmp_path / "lists"
    for name in ("transport", "transport.db", "archive"):
        write(folder / name, b"text")
    monkeypatch.setattr(plan, "all_folders", lambda _: [str(folder)])
    monkeypatch.setattr(plan.contents, "named_files", lambda _: [folder / "transport"])
    sent = plan._files_beyond_sync(sites.store)
    assert {path.removeprefix(f"{folder}/") for path in sent if f"{folder}/" in path} == {"transport", "transport.db"}


def test_the_cluster_s_key_cannot_build(sites, bare):
    sites.add()
    write(sites.state.folder / building.UNFINISHED, "")
    bare.has.remove("settings")
    far_plan = plan.make_plan(sites.store, SERVER, "")
    with pytest.raises(Refusal):
        sites.connect().ask(building.BUILD, far_plan, bare.blueprint, building.Settings(entries={}, addresses=[]))
    assert not bare.is_built()


def test_the_users_of_a_build_are_removed_with_those_of_the_main_site(sites, bare):
    sites.add()
    assert FarAccounts(sites.state).followed["ann"].was_created


def test_a_build_can_be_given_up_on_the_far_server(sites, bare, monkeypatch):
    monkeypatch.setattr(settings, "install", fail)
    assert exit_code(sites.add) == ExitCode.FAILED and not bare.is_built()
    sites.run(leave.LeaveFarCopy, sites.far)
    sites.far.boot()
    assert sites.far.serves_nobody() and not sites.state.folder.exists()


class LocalLogin:
    def run_script(self, script, *arguments, purpose):
        return subprocess.check_output(["sh", "-c", script, "sh", *arguments], text=True)


@pytest.mark.needs("dpkg-deb")
def test_the_shell_describes_a_machine_as_hamail_does(monkeypatch):
    monkeypatch.setattr(bare_machine, "PACKAGE", "dpkg")
    machine = describe(LocalLogin())
    assert machine.has_hamail and machine.release == dpkg.release()
    assert machine.architecture == carried_package.architecture_of("dpkg")


@pytest.mark.needs("dpkg-deb")
def test_a_repacked_package_has_its_files_settings_and_scripts(tmp_path):
    write(tmp_path / "netbase.deb", carried_package.repack("netbase"))
    subprocess.run(["dpkg-deb", "--raw-extract", "netbase.deb", "root"], cwd=tmp_path, check=True)
    control = tmp_path / "root/DEBIAN"
    assert (tmp_path / "root/etc/services").stat().st_size == os.path.getsize("/etc/services")
    assert "/etc/services" in (control / "conffiles").read_text().split()
    assert os.access(control / "postinst", os.X_OK) and "Status:" not in (control / "control").read_text()


def test_a_package_that_has_arrived_in_part_is_not_installed(tmp_path):
    for program in ("apt-get", "dpkg"):
        write(tmp_path / program, f"#!/bin/sh\ntouch {tmp_path}/ran\n", 0o755)
    environment = {"PATH": f"{tmp_path}:/usr/bin:/bin"}
    for sent, works in ((b"abc", False), (b"abcd", True)):
        command = ["sh", "-c", carried_package.INSTALL_SCRIPT, "sh", "4"]
        done = subprocess.run(command, input=sent, env=environment, capture_output=True, check=False)
        assert (done.returncode == 0) == (tmp_path / "ran").exists() == works

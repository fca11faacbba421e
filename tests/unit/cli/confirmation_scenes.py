"""For each command that asks before it acts: a situation in which it would act, and a way to see whether it has.

Commands that change the machine get a folder as their machine, and end at the first step that would change it.
"""

import io
import os
import sys
from contextlib import nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest
from msgspec.structs import replace

from hamail.admin.backup.repository import Backup
from hamail.admin.backup.restore_user import FolderPlan
from hamail.admin.drills.report import Check
from hamail.admin.drills.runner import Drill
from hamail.admin.far.link import Standing
from hamail.admin.setup import dissolve
from hamail.admin.setup.databases import ReplicatedDatabase
from hamail.admin.setup.join import JoinPlan
from hamail.admin.setup.migration import service_control
from hamail.admin.setup.migration.adopt_folders import FolderAdoption
from hamail.admin.setup.migration.progress_record import MigrationRecord, RecordStore
from hamail.admin.setup.migration.steps import Migration
from hamail.admin.sync import peers
from hamail.admin.sync.transfer import Change, Pair
from hamail.api.client import ControlClient
from hamail.cli.commands import backup_setup, drill, far_copy, join_tokens, pki, restore
from hamail.cli.commands.database import ReplicationChange
from hamail.cli.setup.init_questions import InitQuestions
from hamail.cli.setup.shared_steps import SetupFlow
from hamail.config.cluster import parse_cluster
from hamail.core.model.base import EDITION
from hamail.core.model.cluster_spec import Replication, ResourceSpec
from hamail.core.model.manual_takeover import TakeoverPlan, TakeoverProgress, TakeoverRecord
from hamail.core.model.preflight import MaintenanceEndPreview
from hamail.core.model.state import CopyRecord, Maintenance, PendingChanges, Phase, TimedSetting
from hamail.core.model.status import CopyView
from hamail.pki.ca_store import CaStore
from hamail.pki.enrolment.messages import MailFolders
from hamail.services.base.setup_host import Machine
from hamail.services.dns import zone
from hamail.services.dns.settings import Records
from hamail.services.filesystem import restore_detection, setup
from hamail.services.filesystem.setup import Storage
from hamail.services.mail.setup import MailPlan, MailPlanner
from tests.unit.admin.setup.kit import DEVICE, layout, make_bench
from tests.unit.admin.setup.migration_kit import FOLDERS, MAIL, write
from tests.unit.api.test_nodes import SOURCE
from tests.unit.api.test_nodes import SPEC as FOUR_NODES
from tests.unit.cli.test_setup import GOOD
from tests.unit.pki.enrol_kit import CLUSTER

STORAGE = Storage(device=DEVICE, mount="/srv/mail", fstype="ext4")
INIT = (
    "init --cluster mail --node n1=10.0.0.11 --node n2=10.0.0.12 --witness n3=10.0.0.13 --vip 10.0.0.100/24 "
    f"--device {DEVICE} --mount /srv/mail --fstype ext4 --no-fencing test --database none"
)
JOIN = f"join {GOOD}"


class Terminal(io.BytesIO):
    """Standard input at which a person types these answers."""

    def isatty(self):
        return True


class Answered(InitQuestions):
    """The options answer all questions of init but the last, and nobody wants to change an answer."""

    def __init__(self, app, machine):
        super().__init__(app, machine, yes=True)

    def choose_answer_to_change(self):
        return False


@dataclass
class Stage:
    backend: object
    folder: Path
    patch: pytest.MonkeyPatch
    steps: list = field(default_factory=list)

    def effects(self):
        """The commands that have reached the cluster, and the steps that were begun on this machine."""
        return [type(command).__name__ for command in self.backend.submitted] + self.steps

    def ends_at(self, owner, name):
        def step(*_, **__):
            self.steps.append(name)
            sys.exit(0)

        self.patch.setattr(owner, name, step)

    def change_state(self, **changes):
        self.backend.st = replace(self.backend.st, **changes)

    def change_group(self, **changes):
        self.change_state(groups={"mail": replace(self.backend.st.group("mail"), **changes)})

    def change_resources(self, *resources):
        spec = self.backend.st.spec
        self.change_state(spec=replace(spec, groups={"mail": replace(spec.groups["mail"], resources=resources)}))


# Commands for the cluster


def healthy(stage):
    pass


def stopped(stage):
    stage.change_group(phase=Phase.IDLE, owner=None, stopped=TimedSetting(since=19, since_ms=0))


def in_maintenance(stage):
    stage.change_state(maintenance=Maintenance(on=True))
    stage.backend.leave = MaintenanceEndPreview(sentences=("n1 is fenced.",), acts=True)


def new_configuration(stage):
    text = 'cluster = "other"\n'
    (stage.folder / "new.toml").write_text(text)
    stage.patch.chdir(stage.folder)
    stage.patch.setattr("click.edit", lambda *_, **__: text.encode())
    stage.change_state(revisions=(replace(stage.backend.st.config, revision=2, source=text),))


def pending_change(stage):
    stage.change_group(changes=PendingChanges(running=()))
    carry_out = stage.backend.carry_out
    stage.backend.carry_out = lambda command: stage.change_group(changes=None) or carry_out(command)


def four_nodes(stage):
    """n2 is off."""
    stage.change_state(spec=FOUR_NODES, edition=EDITION, config=replace(stage.backend.st.config, source=SOURCE))
    stage.backend.node_changes = {"n2": {"alive": False}}
    stage.patch.setattr("hamail.cli.commands.nodes._has_ca", lambda _: False)  # it would connect to the nodes
    stage.patch.setattr(join_tokens, "CA_FOLDER", stage.folder / "keep")


def copy_of(agent):
    return lambda stage: stage.change_resources(ResourceSpec(name="data", agent=agent, replicated=Replication()))


def only_an_old_copy(stage):
    stage.change_group(phase=Phase.IDLE, owner=None)
    lost = CopyView(resource="data", node="n1", role="unknown", current=True, since_ms=1, state="current")
    stage.backend.group_changes = {"copies": (lost, replace(lost, node="n2", role="copy", current=False, state="old"))}


def ready_for_a_drill(stage):
    stage.backend.node = "n3"
    stage.patch.chdir(stage.folder)
    probe = SimpleNamespace(stop=lambda: None, check_mailbox=lambda: None, now_ms=lambda: 0)
    stage.patch.setattr(drill, "_start_probe", lambda *_: (probe, ("smtp",), 20))
    stage.patch.setattr(drill, "wait_steady", lambda *_: True)
    stage.patch.setattr(Drill, "rehearse", lambda *_: Check(name="rehearsal", ok=True))
    stage.ends_at(Drill, "run")


# Commands for this machine


def bare_machine(stage):
    root = stage.folder / "machine"
    (root / "run/systemd/system").mkdir(parents=True)
    machine = stage.machine = make_bench(root)
    files = stage.layout = layout(root)
    stage.patch.setattr(Machine, "is_root", staticmethod(lambda: True))
    stage.patch.setattr("hamail.cli.setup.shared_steps.machine_with_long_timeouts", lambda: machine)
    stage.patch.setattr("hamail.system.install_record.installation_problem", lambda: None)
    stage.patch.setattr("hamail.admin.setup.node_provisioning.FileLayout", lambda: files)
    stage.patch.setattr("hamail.admin.setup.databases.all_running_databases", list)
    stage.patch.setattr(MailPlanner, "plan", lambda _: MailPlan())
    stage.ends_at(SetupFlow, "begin_migration")


def with_authority(stage):
    keep = CaStore(stage.folder / "keep")
    keep.create("mail")
    write(stage.folder / "cluster.toml", CLUSTER % "/etc/hamail/secrets")
    write(stage.folder / "node.toml", 'node = "n1"\n')
    stage.patch.setattr(os, "geteuid", lambda: 0)
    stage.patch.setattr(join_tokens, "sync_ca_with_node_list", lambda *_: None)
    for module in (join_tokens, pki):
        stage.patch.setattr(module, "CA_FOLDER", keep.folder)
        stage.patch.setattr(module, "CLUSTER_FILE", stage.folder / "cluster.toml")
        stage.patch.setattr(module, "NODE_FILE", stage.folder / "node.toml")
    stage.ends_at(CaStore, "begin_rotation")
    stage.ends_at(CaStore, "revoke")


def interrupted(*, first, **recorded):
    def scene(stage):
        bare_machine(stage)
        write(stage.layout.etc / "cluster.toml", SOURCE)
        RecordStore(stage.layout.etc).save(MigrationRecord(storage=STORAGE, vips=(), first=first, **recorded))
        stage.patch.setattr("hamail.cli.setup.init.require_ca_node", lambda *_: (FOUR_NODES, "n1"))
        stage.patch.setattr(Migration, "recover", lambda *_: "")
        for step in ("format_disk", "switch", "remove_copies"):
            stage.ends_at(Migration, step)

    return scene


def invited(storage=STORAGE, databases=()):
    def scene(stage):
        class Joining:
            def __init__(self, *_):
                pass

            def plan(self, **_):
                return JoinPlan(
                    node="n2" if storage else "n3", witness=not storage, spec=parse_cluster(SOURCE, "the test"),
                    rejoining=False, watchdog=None, storage=storage, vips=(), told=MailFolders(), remarks=(),
                    databases=databases,
                )  # fmt: skip

            apply = None

        bare_machine(stage)
        stage.patch.setattr("hamail.cli.setup.join.JoinSession", Joining)
        stage.ends_at(Joining, "apply")

    return scene


def database(node, replicated=False):
    def scene(stage):
        source = SOURCE + '[groups.mail.resources.data]\nagent = "hamail:mariadb"\n' * replicated
        stage.change_state(
            spec=parse_cluster(source, "the test"), config=replace(stage.backend.st.config, source=source)
        )
        stage.backend.node = node
        stage.patch.setattr(os, "geteuid", lambda: 0)
        for name, answer in (("installed", {}), ("steps", []), ("contents", [])):
            stage.patch.setattr(f"hamail.services.mariadb.setup.{name}", Mock(return_value=answer))
        stage.patch.setattr("hamail.admin.setup.certificate_renewal.provide_database_key", Mock())
        stage.ends_at(ReplicatedDatabase, "prepare")
        stage.ends_at(ReplicatedDatabase, "stop_replicating")
        stage.ends_at(ReplicationChange, "group_stopped")

    return scene


def spare_server(stage):
    bare_machine(stage)
    stage.backend.node = "n2"
    write(stage.layout.etc / "node.toml", 'node = "n2"\n')
    stage.change_resources(ResourceSpec(name="imap", agent="hamail:dovecot"))
    stage.patch.setattr(os, "geteuid", lambda: 0)
    stage.patch.setattr("hamail.cli.commands.local_machine.Machine", lambda: stage.machine)
    stage.ends_at(dissolve, "disable_executor")


def different_files(stage):
    bare_machine(stage)
    stage.change_resources(ResourceSpec(name="imap", agent="hamail:dovecot"))
    stage.patch.setattr(peers, "own_name", lambda: "n1")
    stage.patch.setattr(peers, "KNOWN_HOSTS", stage.folder)
    change = Change(path="/etc/dovecot/users", action="replace")
    stage.patch.setattr(Pair, "compare", lambda pair, *_, **__: pair.transfer.changes.append(change))
    stage.ends_at(Pair, "copy")


def without_backups(stage):
    bare_machine(stage)
    stage.change_resources(ResourceSpec(name="disk", agent="hamail:filesystem", parameters={"directory": "/srv/mail"}))
    stage.patch.setattr(peers, "own_name", lambda: "n1")
    stage.patch.setattr("hamail.services.backup.settings.SECRETS", stage.folder)
    stage.patch.setattr(backup_setup.BackupSetup, "_facts_of_others", lambda _: {})
    stage.patch.setattr(backup_setup.servers, "send", lambda *_: "")
    stage.ends_at(backup_setup.servers, "install_programs")


def without_a_far_copy(stage, *resources):
    store = Mock(group=replace(stage.backend.st.spec.groups["mail"], resources=resources))
    stage.patch.setattr(far_copy, "working_on_store", lambda *_: nullcontext((store, Mock())))
    stage.patch.setattr(far_copy, "Link", MagicMock())
    stage.patch.setattr(far_copy, "Machine", Mock())
    stage.patch.setattr(far_copy, "_with_far_copy", lambda *_: "")
    stage.patch.setattr(ControlClient, "check_config", lambda *_: Mock(problems=(), refusals=()))
    stage.patch.setattr(far_copy.accounts, "make_plan", lambda *_: Mock(mounts=["/srv/mail"]))
    stage.ends_at(far_copy, "own_folder")


def with_a_far_copy(stage):
    without_a_far_copy(stage, ResourceSpec(name="far", agent="hamail:far", parameters={"server": "oslo"}))
    stage.patch.setattr(far_copy, "without_database", lambda *_: "")
    stage.ends_at(far_copy, "Merge")
    stage.ends_at(far_copy, "_apply")


def far_server(stage):
    bare_machine(stage)
    here = Mock(plan=Mock(group=stage.backend.st.spec.groups["mail"]), standing=Standing)
    stage.patch.setattr(far_copy, "FarServer", lambda: here)
    for module in ("far_copy", "takeover"):
        stage.patch.setattr(f"hamail.cli.commands.{module}.FAR_PLAN", stage.folder)
    stage.ends_at(here, "serve")
    stage.ends_at(here, "leave")


def missing_mail(stage):
    work = Mock(damage="", plan=lambda: [FolderPlan(folder="INBOX", mails=1, missing=1)])
    store = Mock(locked=lambda _: nullcontext())
    backup = Backup(id="0" * 64, at_ms=0, cluster="mail", group="mail", good=True, paths=[])
    work.old.name = work.live.name = "ann"
    work.parent = "Restored"
    stage.patch.setattr(restore, "working_on_store", lambda *_: nullcontext((store, Mock())))
    stage.patch.setattr(restore, "open_repository", lambda *_: Mock(choose=lambda *_: backup))
    stage.patch.setattr(restore, "audited", lambda *_, **__: nullcontext())
    stage.patch.setattr(restore.restore_user, "prepare", lambda *_: nullcontext(work))
    stage.ends_at(work, "add_missing")


def this_node(stage):
    bare_machine(stage)
    write(stage.layout.etc / "node.toml", f'node = "{stage.backend.node}"\n')
    write(stage.layout.etc / "cluster.toml", SOURCE)
    stage.machine.said["systemctl",] = (0, "")
    stage.patch.setattr(
        "hamail.admin.setup.migration.service_control.machine_with_long_timeouts", lambda: stage.machine
    )


def removed_server(stage):
    this_node(stage)
    write(stage.layout.etc / "node.toml", 'node = "n9"\n')
    stage.ends_at(dissolve, "leave_cluster")


def holding(stage, held=True):
    status = ControlClient.status

    def changed(client):
        found = status(client)
        return replace(found, groups=tuple(replace(group, held=held) for group in found.groups))

    stage.patch.setattr(ControlClient, "status", changed)


def idle_node(stage):
    this_node(stage)
    holding(stage, held=False)
    stage.ends_at(service_control, "systemctl")


def enlarged_disk(stage):
    this_node(stage)
    stage.patch.setattr(setup, "plan_growth", lambda *_: [setup.GrowthPlan(storage=STORAGE)])
    stage.patch.setattr(ControlClient, "reports", lambda _: SimpleNamespace(reports={}))
    stage.ends_at(setup, "grow")


def last_server(stage):
    def ask(_client, _path, wish, _answer):
        if wish.action == "look":
            return TakeoverPlan(node="n2", known_at_ms=1, copies={"mail": {"disk": CopyRecord()}}, must_be_off=("n1",))
        stage.steps.append(wish.action)
        sys.exit(0)

    this_node(stage)
    stage.patch.setattr(ControlClient, "post", ask)
    stage.patch.setattr(ControlClient, "get", lambda *_: TakeoverProgress(node="n2", groups={"mail": TakeoverRecord()}))


def name_held_by_another(stage, guard="cluster=other group=mail epoch=9"):
    stage.change_resources(ResourceSpec(name="name", agent="hamail:dns", parameters={"name": "mail.example.org"}))
    stage.patch.setattr(zone, "read", lambda _: {"mail.example.org": Records(frozenset(), frozenset(), (guard,))})
    stage.ends_at(zone, "claim")


def restored_storage(stage):
    mail_outside_the_storage(stage)
    stage.ends_at(restore_detection, "record_lost_writes")


def mail_outside_the_storage(stage):
    bare_machine(stage)
    root = stage.machine.root
    write(root / MAIL, "dear anna")
    write(root / "proc/self/mountinfo", "30 1 8:17 / /srv/mail rw - ext4 /dev/sdb1 rw\n")
    (root / "srv/mail").mkdir(parents=True)
    disk = ResourceSpec(name="disk", agent="hamail:filesystem", parameters={"device": DEVICE, "directory": "/srv/mail"})
    stage.change_resources(disk, ResourceSpec(name="imap", agent="hamail:dovecot"))
    stage.patch.setattr(MailPlanner, "plan", lambda _: MailPlan(folders=FOLDERS[:1]))
    stage.patch.setattr(
        "hamail.admin.setup.migration.service_control.machine_with_long_timeouts", lambda: stage.machine
    )
    stage.patch.setattr("hamail.cli.setup.storage.ETC", stage.layout.etc)
    stage.patch.setattr(
        "hamail.admin.setup.migration.joining_server.save_links_and_owners_for_joiners",
        lambda *_: stage.steps.append("save_links_and_owners_for_joiners"),
    )
    stage.ends_at(FolderAdoption, "begin")

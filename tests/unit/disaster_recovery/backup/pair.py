"""Two mail servers in a folder, with a fake restic, Dovecot and hamaild. The code of backups is real."""

from collections import Counter
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from hamail.admin import local_node
from hamail.admin.mail_store import databases, store
from hamail.admin.procedure import runner
from hamail.admin.procedure.exit_codes import exit_code_of
from hamail.admin.procedure.model import Context
from hamail.admin.ssh import peers, single
from hamail.api.messages import ConfigCheck, OrderResult
from hamail.config.cluster import parse_cluster
from hamail.core.model.machine_facts import ProgramFacts
from hamail.disaster_recovery.backup import choices, contents, rest_of_machine
from hamail.disaster_recovery.backup.backup_run import BackupRun, BackupTest, RunOptions
from hamail.disaster_recovery.backup.repositories.repository import Repository
from hamail.disaster_recovery.backup.setting_up import handover
from hamail.disaster_recovery.backup.setting_up import secret as secret_files
from hamail.disaster_recovery.backup.snapshots import link_tree, snapshot
from hamail.disaster_recovery.mailbox import scratch
from hamail.services.backup import checks, settings
from hamail.services.backup.settings import load_record, save_record
from hamail.services.dovecot.mailboxes import served
from hamail.services.dovecot.mailboxes.folders import Folder
from hamail.system import programs, safe_walk
from hamail.system.errors import HamailError, SetupError
from tests.unit.api.fake import first_state
from tests.unit.disaster_recovery.backup.fake_dovecot import FakeDovecot, deliver, mails_in
from tests.unit.disaster_recovery.backup.fake_restic import FakeRestic, Vault
from tests.unit.disaster_recovery.backup.room import CLUSTER
from tests.unit.procedures.kit import Console, files_in, in_another_process, kill_point

ADDRESS = "rest:https://vault.example.org/mail"
SECRET = {"RESTIC_REPOSITORY": ADDRESS, "RESTIC_PASSWORD": "canary"}
DONE, FAILED, USAGE, REFUSED, NOT_DONE = range(5)


def failure_of(work) -> HamailError:
    with pytest.raises(HamailError) as caught:
        work()
    return caught.value


def exit_code(work) -> int:
    try:
        work()
    except HamailError as error:
        print(error.reason, getattr(error, "reasons", ""))
        return exit_code_of(error)
    return DONE


def backup_resource(name="backup", parameters="") -> str:
    return (
        f'[groups.mail.resources.{name}]\nagent = "hamail:backup"\nafter = ["storage"]\nparameters = {{{parameters}}}\n'
    )


class FakeCluster:
    def __init__(self, pair, source):
        self._pair = pair
        self._state = first_state()
        self.notes = []  # What was sent to the audit trail.
        self.refusals = ()
        self.silent = False
        self.is_peer_old = False
        self.configure(source)

    @property
    def source(self):
        return self._state.config.source

    def configure(self, source):
        config = replace(self._state.config, source=source, revision=self._state.config.revision + 1)
        self._state = replace(self._state, spec=parse_cluster(source, "cluster.toml"), config=config)

    def state(self):
        return self._state

    def status(self):
        return SimpleNamespace(quorum=True, nodes=())

    def post(self, _path, note, _kind):
        self.notes.append(note)

    def check_config(self, source):
        changes = () if source == self.source else ("a change",)
        return ConfigCheck(problems=(), changes=changes, revision=1, refusals=self.refusals)

    def send_order(self, order):
        kill_point()
        assert order.expected_revision == self._state.config.revision
        self.configure(order.source)
        return OrderResult(request="r-1", index=1)

    def reports(self):
        if self.silent:
            return SimpleNamespace(reports={}, silent={})
        with self._pair.on_n2():
            facts = None if self.is_peer_old else ProgramFacts(settings=checks.collect_facts(()).settings)
        machine = SimpleNamespace(program=lambda _: facts)
        return SimpleNamespace(reports={"n2": SimpleNamespace(machine=machine)}, silent={})


class Pair:
    """The commands run on n1, where the group "mail" is active."""

    def __init__(self, folder: Path, patch: pytest.MonkeyPatch):
        self.folder = folder
        self.patch = patch
        self.mount = folder / "mail [1]"
        self.etc = folder / "etc"
        self.secrets = {node: folder / node / "secrets" for node in ("n1", "n2")}
        for path in (self.mount, self.etc / "dovecot", *self.secrets.values()):
            path.mkdir(parents=True)
        self.config_file = self.etc / "dovecot/dovecot.conf"
        self.config_file.write_text("protocols = imap\n")
        source = CLUSTER.replace("mail1", "n1").replace("mail2", "n2").replace("/mnt/mail", str(self.mount))
        self.bare_source = source + f'parameters = {{ config_file = "{self.config_file}" }}\n'
        self.cluster = FakeCluster(self, self.bare_source)
        self.restic = FakeRestic(patch)
        self.dovecot = FakeDovecot(patch)
        self.console = Console()
        self.installed = {"restic", "ssh"}
        self.has_ssh = True
        self.joined_groups = []
        self._patch_machine(patch)

    def _patch_machine(self, patch):
        patch.setattr(local_node, "own_name", lambda: "n1")
        patch.setattr(store, "RUN", self.folder / "run")
        patch.setattr(store, "mounted_at", lambda point: SimpleNamespace(device=None, fstype="ext4", source="disk"))
        patch.setattr(store, "join_group", self.joined_groups.append)
        for module in (store, choices):
            patch.setattr(module, "trusted_path", lambda _: None)
        for module in (settings, checks):
            patch.setattr(module, "SECRETS", self.secrets["n1"])
        for module in (programs, checks):
            patch.setattr(module, "is_installed", lambda program: program in self.installed)
        patch.setattr(checks, "run_with_deadline", lambda work, _limit_s: work())
        patch.setattr(contents, "ETC", self.etc)
        patch.setattr(rest_of_machine, "needed_paths", lambda *_: [])
        patch.setattr(contents, "named_files", lambda *_, **__: [])
        patch.setattr(databases, "all_running_databases", list)
        patch.setattr(databases, "processes", SimpleNamespace(named=lambda _: []))
        patch.setattr(scratch, "SCRATCH", self.folder / "scratch")
        patch.setattr(safe_walk, "sync_file_system", lambda _: None)
        patch.setattr("os.fsync", lambda _: None)
        for module in (link_tree, snapshot):  # Nothing changes the mail during a snapshot here.
            patch.setattr(module, "TICK_S", 0)
        patch.setattr(served, "ask_status", self._folder_status)
        patch.setattr(peers, "is_trusted", lambda _: True)
        patch.setattr(peers, "send", self._send_to_n2)
        for name in ("RESTIC_PASSWORD", "RESTIC_REST_USERNAME", "RESTIC_REST_PASSWORD"):
            patch.delenv(name, raising=False)

    def _folder_status(self, _dovecot, names, _patterns):
        for name in self.dovecot.homes.keys() & names:
            mails = mails_in(self.maildir(name))
            next_uid = 1 + max((mail.uid for mail in mails), default=0)
            yield name, Folder(name="INBOX", guid="0", mails=len(mails), next_uid=next_uid)

    @contextmanager
    def on_n2(self):
        with pytest.MonkeyPatch.context() as patch, in_another_process():
            for module in (settings, checks):
                patch.setattr(module, "SECRETS", self.secrets["n2"])
            yield

    def _send_to_n2(self, _node, _address, request):
        if not self.has_ssh:
            raise SetupError("no route")
        kill_point()
        spec = self.cluster.state().spec
        handler = handover.HANDOVER.answered_by(lambda message: handover.receive(spec, "n2", message))
        with self.on_n2():
            return single.answer_once([handler], request)

    def with_backups(self, parameters="") -> "Pair":
        """Set up backups without the command."""
        self.cluster.configure(self.bare_source + backup_resource(parameters=parameters))
        self.restic.vaults.setdefault(ADDRESS, Vault(SECRET["RESTIC_PASSWORD"]))
        for folder in self.secrets.values():
            secret_files.write(folder / "backup", SECRET)
        return self

    @property
    def vault(self) -> Vault:
        return self.restic.vaults[ADDRESS]

    @property
    def repository(self) -> Repository:
        return Repository(SECRET)

    @property
    def store(self) -> store.Store:
        return store.open_store(self.cluster.state(), "mail", "n1")

    @property
    def record(self):
        return load_record(self.mount, "backup")

    def change_record(self, **changes):
        save_record(self.mount, "backup", replace(self.record, **changes))

    def maildir(self, user) -> Path:
        return self.dovecot.homes.setdefault(user, self.mount / "home" / user) / "mail"

    def deliver(self, user, folder, *texts) -> list[Path]:
        return [deliver(self.maildir(user), folder, f"Subject: x\n\n{text}\n".encode()) for text in texts]

    def mails(self, user) -> Counter:
        """Count the user's mails by their texts."""
        return Counter(file.read_text().split()[-1] for file in mails_in(self.maildir(user)).values())

    def folders(self, user) -> set[str]:
        return {mail.folder_name for mail in mails_in(self.maildir(user))}

    def live_files(self):
        return files_in(self.mount / "home")

    def scratch_files(self):
        return files_in(scratch.SCRATCH)

    def run(self, make, *, yes=True):
        return runner.run(make, Context(cluster=self.cluster, machine=None, console=self.console), yes=yes)

    def back_up(self, **options):
        return self.run(lambda context: BackupRun(context, RunOptions(**options)))

    def back_up_and_test(self):
        return self.run(lambda context: BackupTest(context, RunOptions()))

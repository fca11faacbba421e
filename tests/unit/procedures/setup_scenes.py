"""`init`, `init --cancel` and `join`, on a mail server in a folder. `join` talks to a real issuer on loopback."""

import ipaddress
import os
from contextlib import suppress
from types import SimpleNamespace

from hamail.admin import node_provisioning
from hamail.admin.setup import answer_file
from hamail.admin.setup.answers import Answers
from hamail.admin.setup.migration import first_start, guard, service_control
from hamail.admin.setup.migration.progress_record import Phase
from hamail.admin.setup.new_node import invitations
from hamail.admin.setup.new_node.cancel import CancelInit
from hamail.admin.setup.new_node.choices import SetupChoices
from hamail.admin.setup.new_node.first_node import Init
from hamail.admin.setup.new_node.further_node import Join, JoinOptions
from hamail.admin.setup.new_node.unattended import InitFromFile, JoinFromFile, LoadedFile
from hamail.core.model.mailtest import MailTest
from hamail.pki.ca_store import CaStore
from hamail.pki.enrolment.messages import MAIL_FOLDERS_FILE, MailFolders, MailLink
from hamail.services.mail.setup import FileChange, MailPlan, MailPlanner
from hamail.system import work_records
from hamail.system.programs import Result
from tests.unit.admin.setup.kit import DEVICE, layout
from tests.unit.admin.setup.migration_kit import FOLDERS, MAIL, QUEUE, UNITS, Server, write
from tests.unit.pki.enrol_kit import served
from tests.unit.procedures.kit import Console, Killed, Scene, files_in, in_another_process, kill_point

ANSWERS = Answers(
    cluster="mail",
    nodes={"n1": "10.0.0.11", "n2": "10.0.0.12"},
    witness={"n3": "10.0.0.13"},
    vips=("10.0.0.100/24",),
    device=DEVICE,
    mount="/srv/mail",
    fstype="ext4",
    unsafe_reason="a test",
)
ANSWER_FILE = f"""\
cluster = "mail"
vip = ["10.0.0.100/24"]
device = "{DEVICE}"
no_fencing = "a test"
apply_mail_settings = true
[nodes.n1]
address = "10.0.0.11"
[nodes.n2]
address = "10.0.0.12"
[nodes.n3]
address = "10.0.0.13"
witness = true
"""
CLUSTER = f"""\
[cluster]
name = "mail"
[nodes.n1]
address = "10.0.0.11"
[nodes.n2]
address = "10.0.0.12"
[nodes.n3]
address = "10.0.0.13"
witness = true
[groups.mail]
nodes = ["n1", "n2"]
unsafe_reason = "a test"
[groups.mail.resources.storage]
agent = "hamail:filesystem"
parameters = {{ device = "{DEVICE}", directory = "/srv/mail", fstype = "ext4" }}
[groups.mail.resources.vip]
agent = "hamail:vip"
parameters = {{ address = "10.0.0.100/24" }}
"""


class MailServer(Server):
    def answer(self, words):
        kill_point()
        self.ran.append(list(words))
        match words:
            case ["blkid", *_]:
                return Result("blkid", 0, b"ext4\n")
            case ["systemctl", "is-active", _, unit]:
                return Result("systemctl", int(self.units.isdisjoint({unit, f"{unit}.service"})), b"")
        with in_another_process():
            return super().answer(words)


class Dialogue:
    """Gives the answers that the scene has prepared, and notes alerts and test mails."""

    def __init__(self):
        self.answers = ANSWERS
        self.typed = []
        self.alerts = []
        self.test_mails = 0
        self.test_result = "passed"
        self.during_copy = lambda: None

    def ask_answers(self, given, check):
        check(self.answers)
        return self.answers

    def choose_answer_to_change(self):
        return False

    def ask_until_valid(self, question, proposal, read, *, empty=False):
        return read(self.typed.pop(0))

    def ask_test_account(self):
        return None

    def alert(self, text):
        self.alerts.append(text)

    def begin_copy(self, work):
        return SimpleNamespace(advance=lambda _: None, finish=self.during_copy)

    def send_test_mail(self, recipient, wait_s):
        self.test_mails += 1
        return MailTest(result=self.test_result)

    def show(self, *_, **__):
        pass

    show_details = show_answers = show_distance = show_mail_changes = show_storage = show_disks = show


class SetupScene(Scene):
    work_name = "init"

    def __init__(self, folder, patch):
        self.folder = folder
        self.patch = patch
        self.machine = MailServer(folder / "server")
        self.root = self.machine.root
        self.layout = layout(self.root)
        self.ca = CaStore(self.root / "var/lib/hamail-issuer")
        self.dialogue = Dialogue()
        self.start_failure = ""
        self.witness_answers = True
        self.requests = []
        state = SimpleNamespace(config=SimpleNamespace(revision=0))
        self.cluster = SimpleNamespace(state=lambda: state, send_order=self.requests.append)
        change = FileChange(path=self.root / "etc/main.cf", old="old", new="new")
        self.mail_plan = MailPlan(changes=(change,), disable=tuple(sorted(UNITS)), folders=FOLDERS)
        patch.setattr(node_provisioning, "FileLayout", lambda: self.layout)
        patch.setattr(node_provisioning, "start_units", self.start_units)
        patch.setattr(node_provisioning, "initialise_journal", self.initialise_journal)
        patch.setattr(first_start, "wait_for_first_start", lambda *_: self.start_failure)
        patch.setattr(guard, "wait_for_first_start", lambda *_: self.start_failure)
        patch.setattr(invitations, "is_listening", self.is_listening)
        patch.setattr(MailPlanner, "plan", lambda _: self.mail_plan)
        patch.setattr(MailPlanner, "verify", lambda *_: [])
        if os.geteuid():
            patch.setattr(os, "chown", lambda *_, **__: None)
            patch.setattr(os, "fchown", lambda *_: None)

    def start_units(self, machine, units):
        machine.run_checked("systemctl", "start", *units)

    def initialise_journal(self, files, rejoining):
        write(files.state / "log/journal", "empty")

    def is_listening(self, node):
        return self.witness_answers and self.ca.exists and node.name in self.ca.state.joined

    def snapshot(self):
        drafts = (".migration.new", ".setup-unfinished.new", ".build.new")  # The next write replaces each of them.
        files = files_in(self.root, ignoring=("dev", ".migration.lock", *drafts))
        return files, set(self.machine.units), set(self.machine.at_boot)

    def run_until(self, step_name):
        def stop(step):
            if step.name == step_name:
                raise Killed

        with suppress(Killed):
            self.run(before_step=stop)

    def run_guard(self):
        if service_control.UNIT in self.machine.units:
            guard.bring_mail_back(self.machine, self.machine.records, self.cluster, print)

    def after_interruption(self):
        """`status` names the work, and the guard unit brings mail back, with or without hamail."""
        record = self.machine.records.load()
        if record is not None and record.phase is not Phase.HANDED_OVER and (self.layout.etc / "node.toml").exists():
            assert [work.procedure for work in work_records.read_all()] == [self.work_name]
        self.run_guard()
        assert self.machine.units >= UNITS or "hamaild.service" in self.machine.units

    def assert_hamail_is_in_charge(self):
        assert {"hamaild.service", "hamail-executor.service"} <= self.machine.units
        assert self.machine.units.isdisjoint(UNITS) and not self.machine.at_boot
        assert not self.machine.mount_point_of(DEVICE) and not self.machine.fstab_line(DEVICE, "/srv/mail")
        assert (self.root / "etc/main.cf").read_text() == "new"
        assert self.machine.real_path("/home/anna/Maildir") == "/srv/mail/home/anna/Maildir"
        assert self.layout.certificate.exists() and (self.layout.state / "log/journal").exists()
        assert self.machine.records.load() is None


class FirstServer(SetupScene):
    """The witness joins during the copy, and one more mail arrives."""

    procedure = Init
    choices = SetupChoices(apply_mail=True)
    LATE_MAIL = "home/anna/Maildir/cur/1700000001.M2.host"

    def __init__(self, folder, patch):
        super().__init__(folder, patch)
        self.given = {"cluster": "mail"}
        self.dialogue.during_copy = self.meanwhile

    def meanwhile(self):
        with in_another_process():
            self.ca.record_joined("n3")
            write(self.root / self.LATE_MAIL, "late")

    def make(self, context):
        return Init(context, self.choices, self.dialogue, self.given)

    def verify(self):
        self.assert_hamail_is_in_charge()
        disk = self.root / "disk"
        for name in (MAIL, "queue/deferred/A/A1", "queue/maildrop/B2"):
            assert (disk / name).read_text() == "old"
        assert (disk / self.LATE_MAIL).read_text() == "late"
        assert "/home/anna/Maildir" in node_provisioning.load_mail_folders(self.layout.etc).links


class FirstServerWithoutItsGuard(FirstServer):
    """The guard unit has failed too, so the next run has to recover on its own."""

    def after_interruption(self):
        pass


def load_answer_file(folder, *, for_init):
    path = folder / "answers.toml"
    answers, problems = answer_file.load(path, for_init=for_init)
    return LoadedFile(path=path, answers=answers, problems=problems)


class FirstServerFromAFile(FirstServer):
    procedure = InitFromFile

    def __init__(self, folder, patch):
        super().__init__(folder, patch)
        write(folder / "answers.toml", ANSWER_FILE)

    def make(self, context):
        return InitFromFile(context, self.dialogue, load_answer_file(self.folder, for_init=True), json=False)


class CancelledInit(FirstServer):
    procedure = CancelInit

    def __init__(self, folder, patch):
        super().__init__(folder, patch)
        self.is_cancelling = False
        self.console = Console()
        self.run_until("Switching to hamail")
        self.is_cancelling = True
        self.console.warnings.clear()

    def make(self, context):
        return CancelInit(context, SetupChoices(), self.dialogue) if self.is_cancelling else super().make(context)

    def run(self, console=None, **options):
        return super().run(console or self.console, **options)

    def verify(self):
        self.machine.assert_as_before()
        assert (self.root / self.LATE_MAIL).read_text() == "late"
        assert self.console.warnings or not (self.root / "srv/mail" / MAIL).exists()
        assert not files_in(self.layout.etc, ignoring=(".migration.lock",))
        assert not self.ca.exists and not files_in(self.root / "run/hamail-issuer")
        node_provisioning.require_not_set_up(self.layout, self.machine)


class JoiningScene(SetupScene):
    work_name = "join"
    node = "n2"
    choices = SetupChoices(apply_mail=True)

    def __init__(self, folder, patch):
        super().__init__(folder, patch)
        (folder / "first").mkdir()
        self._serving = served(folder / "first", patch)
        self.room = next(self._serving)
        self.room.cluster_file.write_text(CLUSTER)
        link = MailLink("/srv/mail/home/anna/Maildir", os.geteuid(), os.getegid(), 0o700)
        node_provisioning.save_mail_folders(folder / "first", MailFolders(links={"/home/anna/Maildir": link}))
        self.machine.here = {"eth0": (ipaddress.ip_interface(f"10.0.0.1{self.node[1]}/24"),)}
        for name in (MAIL, f"{QUEUE}/deferred/A/A1", f"{QUEUE}/maildrop/B2"):
            (self.root / name).unlink()

    def new_token(self):
        with in_another_process():
            return self.room.token(node=self.node, witness=self.node == "n3")

    def make(self, context):
        options = JoinOptions(read_token=self.new_token, witness=self.node == "n3")
        return Join(context, self.choices, self.dialogue, options)

    def close(self):
        next(self._serving, None)


class SecondServer(JoiningScene):
    procedure = Join

    def verify(self):
        self.assert_hamail_is_in_charge()
        assert self.node in self.room.keep.state.joined
        assert (self.layout.etc / MAIL_FOLDERS_FILE).exists()
        assert not files_in(self.root / "disk"), "a joining server never writes to the storage"


class SecondServerFromAFile(SecondServer):
    procedure = JoinFromFile

    def __init__(self, folder, patch):
        super().__init__(folder, patch)
        write(folder / "answers.toml", ANSWER_FILE)

    def make(self, context):
        file = load_answer_file(self.folder, for_init=False)
        return JoinFromFile(context, self.dialogue, file, node="", read_piped_token=self.new_token, json=False)


class Witness(JoiningScene):
    procedure = Join
    node = "n3"

    def after_interruption(self):
        if self.layout.certificate.exists() and "hamaild.service" not in self.machine.units:
            assert [work.command for work in work_records.read_all()] == ["hamailctl join"]

    def verify(self):
        assert self.machine.units == {*UNITS, "hamaild.service", node_provisioning.RENEWAL_TIMER}
        assert self.layout.certificate.exists() and (self.layout.state / "log/journal").exists()
        assert self.node in self.room.keep.state.joined

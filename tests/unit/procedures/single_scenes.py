"""`init --single`, the single server's growth into a pair, and its `dissolve`, on a mail server in a folder."""

import fnmatch
from types import SimpleNamespace

from hamail.admin.leaving.single import DissolveSingle, is_single_server
from hamail.admin.procedure import runner
from hamail.admin.setup.new_node.cancel import CancelInit
from hamail.admin.setup.new_node.choices import SetupChoices
from hamail.admin.setup.new_node.first_node import Init
from hamail.admin.setup.single import parts, procedure
from hamail.admin.setup.single.growth import FOLDER
from hamail.admin.setup.single.plan import SingleAnswers, SinglePlan
from hamail.admin.setup.single.procedure import InitSingle
from hamail.api.client import DaemonDown
from hamail.config.cluster import load_cluster, parse_cluster
from hamail.core.model.group_parts import GroupParts
from hamail.system import programs
from hamail.system.errors import SetupError
from tests.unit.admin.setup.migration_kit import MAIL, UNITS, write
from tests.unit.procedures.kit import files_in, in_another_process, kill_point
from tests.unit.procedures.setup_scenes import FirstServer, SetupScene

SINGLE = """\
[cluster]
name = "mail"
[nodes.n1]
address = "127.0.0.1"
[groups.mail]
nodes = ["n1"]
[groups.mail.resources.root-disk]
agent = "hamail:filesystem"
parameters = { directory = "/" }
[groups.mail.resources.dovecot]
agent = "hamail:dovecot"
after = ["root-disk"]
"""
ADDED = """\
parameters = { greeting_timeout = 7 }
[groups.mail.resources.backup]
agent = "hamail:backup"
after = ["root-disk"]
[notify.webhook.chat]
url_file = "/etc/hamail/secrets/notify-chat"
"""
RECORD = ".hamail-jobs/backup.job.json"
SET_ASIDE = ".hamail-set-aside/1/tree/mail"
SECRET = "etc/hamail/secrets/backup"


class OneServer(SetupScene):
    def __init__(self, folder, patch):
        super().__init__(folder, patch)
        plan = SinglePlan(node="n1", spec=parse_cluster(SINGLE, "single"), configuration=SINGLE, places=())
        patch.setattr(procedure, "plan_single", lambda *_: plan)
        patch.setattr(parts.job_units, "kill", lambda: False)
        self.cluster = SimpleNamespace(state=self.state, status=self.status, send_order=self.requests.append)
        (self.root / "etc/systemd/system").mkdir(parents=True, exist_ok=True)
        simulated = self.machine.run

        def run(words):
            if "stop" in words:  # systemctl also takes patterns.
                words = [*words, *(unit for word in words for unit in fnmatch.filter(self.machine.units, word))]
            if words[0] not in ("cp", "mv"):
                return simulated(words)
            kill_point()
            with in_another_process():
                return programs.run(words, 60)

        self.machine.run = run

    def status(self):
        if "hamaild.service" not in self.machine.units:
            raise DaemonDown("hamaild is not running")
        return SimpleNamespace(groups=(), jobs=())

    def state(self):
        self.status()
        spec = parse_cluster(SINGLE + ADDED, "the log")
        config = SimpleNamespace(source=SINGLE + ADDED, revision=0)
        return SimpleNamespace(spec=spec, config=config, group=lambda _: SimpleNamespace(stopped=None))

    def assert_mail_needs_no_hamail(self):
        assert self.machine.units >= UNITS and self.machine.at_boot >= UNITS
        assert (self.root / MAIL).read_text() == "old"

    def assert_single(self):
        self.assert_mail_needs_no_hamail()
        assert {"hamaild.service", "hamail-executor.service"} <= self.machine.units
        assert load_cluster(self.layout.etc / "cluster.toml")[0].is_single
        assert self.layout.certificate.exists() and self.ca.exists and (self.layout.state / "log/journal").exists()


class SingleServer(OneServer):
    procedure = InitSingle

    def make(self, context):
        return InitSingle(context, SetupChoices(), self.dialogue, SingleAnswers())

    def after_interruption(self):
        self.assert_mail_needs_no_hamail()

    def verify(self):
        self.assert_single()


class UsedSingleServer(OneServer):
    def __init__(self, folder, patch):
        super().__init__(folder, patch)
        self.before = files_in(self.root, ignoring=("dev",))
        runner.carry_out(InitSingle(self.context(), SetupChoices(), self.dialogue, SingleAnswers()), yes=True)
        write(self.layout.state / "log/journal", "the single server's")
        for name in (RECORD, SET_ASIDE, SECRET):
            write(self.root / name, "kept")


class SingleServerLeaves(UsedSingleServer):
    procedure = DissolveSingle

    def make(self, context):
        if not is_single_server(self.machine):
            raise SetupError("it has left already")
        return DissolveSingle(context)

    def after_interruption(self):
        self.assert_mail_needs_no_hamail()

    def verify(self):
        self.assert_mail_needs_no_hamail()
        assert "hamaild.service" not in self.machine.units
        after = files_in(self.root, ignoring=("dev", ".migration.lock"))
        assert after == self.before | {SET_ASIDE: b"kept", SECRET: b"kept"}


class SingleServerGrows(UsedSingleServer, FirstServer):
    procedure = Init

    def verify(self):
        super().verify()
        spec, _ = load_cluster(self.layout.etc / "cluster.toml")
        mail = GroupParts(spec.groups["mail"])
        assert [backup.after for backup in mail.backups] == [("storage",)]
        assert mail.dovecot[0].resource.parameters["greeting_timeout"] == "7"
        assert list(spec.notify.channels) == ["chat"]
        assert [disk.is_plain for disk in mail.file_systems] == [False]
        assert (self.layout.state / "log/journal").read_text() == "empty"
        assert not self.machine.path(FOLDER).exists() and not (self.root / RECORD).exists()
        for kept in (self.root / "disk" / RECORD, self.root / SET_ASIDE, self.root / SECRET):
            assert kept.read_text() == "kept"


class GrowthIsCancelled(SingleServerGrows):
    procedure = CancelInit

    def __init__(self, folder, patch):
        self.is_cancelling = False
        super().__init__(folder, patch)
        self.run_until("Switching to hamail")
        self.is_cancelling = True

    def make(self, context):
        return CancelInit(context, SetupChoices(), self.dialogue) if self.is_cancelling else super().make(context)

    def verify(self):
        self.assert_single()
        assert (self.layout.state / "log/journal").read_text() == "the single server's"
        assert (self.root / RECORD).read_text() == (self.root / SECRET).read_text() == "kept"
        assert not files_in(self.machine.path(FOLDER))

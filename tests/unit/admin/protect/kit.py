"""A cluster whose log a test writes, and which derives the list of open steps as hamaild does."""

import re

from msgspec.structs import replace

from hamail.config.cluster import parse_cluster
from hamail.core.model import log_commands as c
from hamail.core.model.base import Incarnation
from hamail.core.model.protection import SecretFacts
from hamail.core.state.apply import apply, empty_state
from hamail.monitoring.open_steps import list_steps
from tests import ROOT
from tests.unit.api.fake import FakeBackend

PLAIN = re.sub(r"(?m)^#.*\n", "", (ROOT / "etc/cluster.toml").read_text())
BACKUP = '\n[groups.mail.resources.backup]\nagent = "hamail:backup"\nafter = ["storage"]\ncritical = false\n'
_WITHOUT_MAIL_SERVERS = re.sub(r"(?s)\[groups.mail.resources.dovecot].*?(?=\[groups.mail.resources.vip])", "", PLAIN)
STACK = _WITHOUT_MAIL_SERVERS.replace('["dovecot", "postfix"]', '["storage"]') + (
    '\n[groups.mail.resources.containers]\nagent = "hamail:containers"\n'
    'parameters = { ports = "25" }\nafter = ["vip"]\n'
)
URL_FILE = "/etc/hamail/secrets/notify-chat"
CHAT = f'\n[notify.webhook.chat]\nurl_file = "{URL_FILE}"\n'


class Log:
    """The group mail is active on n1."""

    def __init__(self, source=PLAIN):
        self.state = empty_state()
        self.status = FakeBackend().status()
        self.configure(source)
        for node in ("n1", "n2", "n3"):
            self.report(node, machine=node, needs_ca=True, ca="first" if node == "n1" else "")
        self.boot("n1")
        self.boot("n2")
        self.start_on("n1")

    def commit(self, kind, **fields):
        index = self.state.applied + 1
        self.state, outcome = apply(self.state, index, kind(at_ms=index, **fields))
        assert outcome.accepted, outcome
        return index

    def step(self, name):
        return {step.name: step.state for step in list_steps(self.state, self.status)}.get(name)

    def configure(self, source):
        spec = parse_cluster(source, "the test")
        self.commit(c.ApplyConfig, spec=spec, source=source, expected_revision=self.state.config.revision)

    def report(self, node, delivered=None, **changes):
        record = self.state.node(node).machine
        secrets = replace(record.secrets if record else SecretFacts(), **changes)
        delivered = delivered or (record.delivered if record else {})
        self.commit(c.ReportSecrets, node=node, secrets=secrets, delivered=delivered)

    def boot(self, node, boot=""):
        life = Incarnation("host", f"{boot or self.state.applied}/{self.state.applied}")
        after = self.state.node(node).incarnation_index
        self.commit(c.Join, node=node, incarnation=life, after=after, cleaned={"mail": self.state.applied})

    def start_on(self, node):
        group = self.state.group("mail")
        epoch = self.commit(c.Grant, group="mail", node=node, expected_epoch=group.epoch, evidence=group.evidence)
        self.commit(c.GroupStarted, group="mail", node=node, epoch=epoch)

    def switch(self, target, ends_on=""):
        group = self.state.group("mail")
        self.commit(c.RequestSwitchover, group="mail", target=target, expected_epoch=group.epoch, actor="anna")
        self.commit(c.GroupReleased, group="mail", node=group.owner, epoch=group.epoch)
        self.start_on(ends_on or target)

    def fence(self, node, *, switch_on=True, was_off=False):
        other = "n2" if node == "n1" else "n1"
        self.commit(c.RequestFence, target=node, actor="anna", switch_on=switch_on)
        order = self.commit(c.OrderFence, target=node, device="pdu", by=other)
        self.commit(c.FenceDone, target=node, order=order, ok=True, detail="", was_off=was_off)
        self.start_on(other)

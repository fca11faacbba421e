"""One engine that a test drives by hand."""

from hamail.core.engine.engine import Engine
from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.base import Evidence, Incarnation
from hamail.core.model.cluster_spec import RequiredProof
from hamail.core.model.peer_messages import Heartbeat, LeaseAnswer, LeaseRequest
from hamail.core.node import engine_interfaces
from simulator.spec import cluster

MS = 1_000_000
LIFE = Incarnation("boot-1", "x1")


class Bench:
    """n1 with its executor; the test plays the log, the peers and the executor."""

    def __init__(self, requires=RequiredProof.LEASE, levels=0, *, me="n1"):
        self.spec = cluster(requires=requires, levels=levels)
        self.now = 0
        self.index = 0
        self.e = Engine(me=me, bootstrap=self.spec, source="", revoked_epochs={}, life="a", now_ns=0)
        self.did: list[engine_interfaces.Effect] = []
        self.commit(c.ApplyConfig(at_ms=0, spec=self.spec, source="", expected_revision=0))
        self.commit(c.Barrier(at_ms=0, node=me, reason="a"))

    def commit(self, command):
        self.index += 1
        outcome = self.e.apply(self.index, command)
        self.did += self.e.react(self.now * MS, 0)
        return outcome

    def tick(self, ms=50):
        self.now += ms
        self.did += self.e.tick(self.now * MS, 0)

    def notice(self, notice):
        self.did += self.e.on_notice(notice, self.now * MS, 0)

    def hear(self, sender, message):
        self.did += self.e.on_message(sender, message, self.now * MS, 0)

    def peers_are_there(self):
        for name in ("n2", "n3"):
            self.hear(name, Heartbeat(sequence=1, incarnation=None, silent_ms={}, applied=0, ready=True))

    def welcome(self, life=LIFE, groups=None, clean=True):
        watchdog = a.WatchdogStatus()
        self.notice(a.Welcome(incarnation=life, groups=groups or {}, watchdog=watchdog, clean=clean, reservations=True))

    def take(self, kind):
        """Effects of this kind since the last look; for requests and commands, what they carry."""
        found = []
        for effect in self.did:
            inner = getattr(effect, "request", None) or getattr(effect, "command", None)
            inner = inner or getattr(effect, "message", None) or effect
            if isinstance(inner, kind):
                found.append(inner)
        self.did = [] if kind is engine_interfaces.Effect else self.did
        return found

    def forget(self):
        self.did = []

    def joined(self):
        self.peers_are_there()
        self.welcome()
        self.tick()
        join = self.take(c.Join)[-1]
        assert self.commit(join).accepted
        return self

    def granted(self):
        command = c.Grant(at_ms=0, group="mail", node="n1", expected_epoch=0, evidence=Evidence.NEVER_OWNED)
        assert self.commit(command).accepted
        self.epoch = self.index
        return self

    def leased(self):
        """A voter promises what was asked for last."""
        request = self.take(LeaseRequest)[-1]
        self.hear("n2", LeaseAnswer(group="mail", epoch=self.epoch, nonce=request.nonce, promised=True))
        return self

    def disk_passes(self):
        """The executor answers the last test of the shared disk."""
        self.tick()
        self.notice(a.SpareChecked(id=self.take(a.CheckSpare)[-1].id, faults={"mail": ()}))
        self.tick()

    def up(self):
        self.notice(a.ResourceUp(group="mail", epoch=self.epoch, resource="store", agent="", at_ms=0, took_ms=1))
        self.notice(a.GroupUp(group="mail", epoch=self.epoch, took_ms=1))
        self.commit(self.take(c.GroupStarted)[-1])
        self.forget()
        return self


def up():
    return Bench().joined().granted().leased().up()


def n2_joins(b):
    life = Incarnation("boot-2", "x2")
    assert b.commit(c.Join(at_ms=0, node="n2", incarnation=life, after=0, cleaned={"mail": b.index})).accepted

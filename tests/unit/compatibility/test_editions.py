"""While a node still runs hamail 0.1.0: it can read all that it is told, and the cluster works as well as it did."""

import json
import lzma
from collections.abc import Iterator
from functools import partial
from typing import Any

import jsonschema
import msgspec
import pytest
from msgspec.structs import replace

from hamail.consensus.codec import REGULAR, Proposal, encode_command
from hamail.core.decide import no_successor
from hamail.core.engine import editions, engine
from hamail.core.engine.engine import Engine
from hamail.core.node import effects
from hamail.core.state.apply import empty_state
from hamail.daemon.shell import EngineMachine
from hamail.executor import wire
from hamail.model import actions as a
from hamail.model import commands as c
from hamail.model.spec import ResourceSpec
from hamail.transport import frames
from simulator import daemon, world
from simulator.checkers.checker import Checker
from simulator.script import Script
from tests import ROOT

READS = ROOT / "tests" / "released" / "0.1.0-reads.json.xz"


def test_all_that_0_1_0_does_not_know_is_held_back() -> None:
    """A new command belongs into NEWER, a new field of an old one into NEWER_FIELDS."""
    parts = json.loads(lzma.decompress(READS.read_bytes()))["$defs"]
    kinds = {kind: set(kind.__struct_fields__) for kind in c.AnyCommand.__args__}
    known = {kind: set(parts[kind.__name__]["properties"]) for kind in kinds if kind.__name__ in parts}
    assert kinds.keys() - known.keys() == {*editions.NEWER, c.Adopt}
    newer = {kind: kinds[kind] - fields for kind, fields in known.items() if kinds[kind] - fields}
    del newer[c.ApplyConfig]  # says it only to a new cluster
    assert newer == {kind: set(fields) for kind, fields in editions.NEWER_FIELDS.items()}


class Listener:
    """A node of 0.1.0: fails at the first thing that it cannot read. Each shape of a thing is read once."""

    def __init__(self) -> None:
        parts = json.loads(lzma.decompress(READS.read_bytes()))
        self._checks = {
            kind: jsonschema.Draft202012Validator({**parts, "$ref": f"#/$defs/{kind}"})
            for kind in ("message", "command", "state", "request")
        }
        self.shapes: set[tuple[str, frozenset[str]]] = set()

    def read(self, kind: str, data: bytes) -> None:
        value = msgspec.msgpack.decode(data)
        shape = (kind, frozenset(_keys(value, "")))
        if shape not in self.shapes:
            self._checks[kind].validate(value)
            self.shapes.add(shape)

    def hear(self, effect: effects.Effect) -> None:
        match effect:
            case effects.Send(message=message):
                self.read("message", frames.encode(message)[frames.HEADER_BYTES :])
            case effects.Propose(command=command):
                entry = encode_command(Proposal("n1", 1, 1, command)).removeprefix(REGULAR)
                self.read("command", msgspec.msgpack.encode(msgspec.msgpack.decode(entry)[3]))
            case effects.Ask(request=request):
                self.read("request", wire.encode(request)[4:])


def _keys(value: Any, path: str) -> Iterator[str]:
    yield f"{path}:{value}" if path.endswith((".kind", ".type")) else path
    for key, part in value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ():
        yield from _keys(part, f"{path}.{key}")


@pytest.fixture
def rules(monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulated clusters go by those of 0.1.0, until `editions.EDITION` says otherwise."""
    monkeypatch.setattr(daemon, "Engine", partial(Engine, edition=0))
    monkeypatch.setattr(world, "empty_state", partial(empty_state, edition=0))
    monkeypatch.setattr(engine, "EDITION", 0)
    monkeypatch.setattr(editions, "EDITION", 0)


@pytest.fixture
def old(rules: None, monkeypatch: pytest.MonkeyPatch) -> Listener:
    """They have the executors of 0.1.0, too, and a listener reads all that is said."""
    listener = Listener()
    perform = daemon.Daemon._perform

    def heard(self: daemon.Daemon, effect: effects.Effect) -> None:
        listener.hear(effect)
        perform(self, effect)

    monkeypatch.setattr(daemon.Daemon, "_perform", heard)
    notice = daemon.Daemon.notice

    def told(self: daemon.Daemon, said: a.AnyNotice) -> None:
        notice(self, replace(said, outlets=False) if isinstance(said, a.Welcome) else said)

    monkeypatch.setattr(daemon.Daemon, "notice", told)
    return listener


START = """cluster nodes=n1,n2 witness=n3 power=back
start
run until mail active on n1
{more}
wait 1s
"""


@pytest.mark.parametrize(
    "story",
    [
        "cut n1\nexpect mail active on n2 within 5s\npower on n1\nwait 20s",
        "reboot of n1, back after 20s\nexpect mail active on n2 within 5s\nexpect mail stays active on n2 for 40s",
        "switchover mail to n2\nexpect mail active on n2 within 2s\nstandby n2\nexpect mail active on n1 within 2s",
        "service of mail dies on n1\nwait 5s\nmaintenance on\nwait 5s\nmaintenance off\nwait 5s",
        "executor on n1 dies, back after 2s\nwait 20s\nhamaild on n2 dies, back after 1s\nwait 10s",
        "standby n2\nwait 1s\ncut n1\nwait 10s\nunstandby n2\nexpect mail active on n2 within 20s",
    ],
)
def test_what_0_1_0_is_told_it_can_read(old: Listener, story: str) -> None:
    for more in ("", "config detection=300ms"):
        script = Script()
        script.run(START.format(more=more) + story)
        state = script.world.machines["n3"].daemon.engine.state  # type: ignore[union-attr]
        assert state.edition == 0
        old.read("state", EngineMachine(script.world.machines["n3"].daemon.engine, lambda: None).snapshot())  # type: ignore[union-attr]
    assert {kind for kind, _ in old.shapes} == {"message", "command", "request", "state"}


def test_the_cluster_goes_over_when_every_node_is_known_to_know_the_rules(
    rules: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = Script()
    script.run(START.format(more=""))
    nodes = script.world.machines.values()
    epoch = script.world.state.group("mail").epoch
    monkeypatch.undo()
    monkeypatch.setattr(editions, "OLD", ("simulated",))
    script.perform("wait 5s")
    assert {m.daemon.engine.state.edition for m in nodes if m.daemon} == {0}, "one of them may be old"
    monkeypatch.undo()
    script.perform("wait 1s")
    assert {m.daemon.engine.state.edition for m in nodes if m.daemon} == {1}
    assert script.world.state.group("mail").epoch == epoch


def test_what_0_1_0_does_not_know_is_refused_with_the_reason(rules: None) -> None:
    script = Script()
    script.run(START.format(more=""))
    state = script.world.state
    anywhere = ResourceSpec(name="vip", agent="hamail:vip", parameters={"address": "10.0.0.100/24"})
    named = replace(anywhere, parameters={**anywhere.parameters, "interface": "eth0"})
    group = state.spec.groups["mail"]
    spec = replace(state.spec, groups={"mail": replace(group, resources=(named,))})
    change = c.ApplyConfig(at_ms=0, spec=spec, source="", expected_revision=1)
    assert editions.refusal(state, change) is None
    for refused in (
        c.TrustFence(at_ms=0, target="n1"),
        c.RecordBackup(at_ms=0),
        replace(change, spec=replace(spec, groups={"mail": replace(group, resources=(anywhere,))})),
        replace(change, spec=replace(spec, power_on_after_fence=False)),
        replace(change, spec=replace(spec, fencing={"pdu": replace(spec.fencing["pdu"], together="psu")})),
    ):
        assert editions.refusal(state, refused).code == "order.upgrading"
        assert editions.refusal(replace(state, edition=1), refused) is None


HISTORY = """cluster nodes=n1,n2 witness=n3 power=back
start
run until mail active on n1
standby n2
wait 2s
cut n1
wait 10s
unstandby n2
expect mail active on n2 within 20s
power on n1
wait 10s
maintenance on
wait 2s
"""


@pytest.mark.parametrize("order", ["n3 n1 n2", "n1 n3 n2", "n2 n1 n3"])
def test_an_upgrade_in_maintenance_touches_nothing(monkeypatch: pytest.MonkeyPatch, rules: None, order: str) -> None:
    """n1 was fenced while n2 was in standby: today's rules refuse that, and whoever replays the log must not."""
    script = Script()
    with monkeypatch.context() as released:
        released.setattr(no_successor, "wanted", lambda *_: True)
        released.setattr(Checker, "found", lambda *_: None)
        script.run(HISTORY)
    machines, before = script.world.machines, script.world.state
    for name in order.split():
        machines[name].end_daemon()
        machines[name].start_daemon()
        for _ in range(100):
            script.perform("wait 100ms")
            assert script.world.active_on("mail") == "n2"
    monkeypatch.setattr(editions, "EDITION", 1)
    script.perform("wait 5s")
    for machine in machines.values():
        state = machine.daemon.engine.state  # type: ignore[union-attr]
        assert state.edition == 1 and state.maintenance.on
        assert (state.group("mail").owner, state.group("mail").epoch) == ("n2", before.group("mail").epoch)
        assert all(state.node(name).fenced_at == before.node(name).fenced_at for name in machines)
        assert state.node("n1").cut is None, "it would be switched on for a fence of long ago"

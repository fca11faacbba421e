"""During an upgrade, the hamaild and the executor of the newest release can read all that this version sends them."""

from collections.abc import Iterator
from typing import Any

import jsonschema
import msgspec
import pytest

from hamail.core.engine import upgrade_compatibility
from hamail.core.node import engine_interfaces
from hamail.daemon.consensus.codec import REGULAR, Proposal, encode_command
from hamail.daemon.engine_shell import EngineStateMachine
from hamail.daemon.transport import frames
from hamail.executor import message_encoding
from simulator.node import daemon
from simulator.scenario.script import Script
from tests.released import reads
from tests.released.releases import NEWEST, Release

HELD_BACK = {
    # These wait for the edition in development.
    "command services_stopped",
    "command change_protection.step 'test-account'",
    # The first goes only to a node whose heartbeat names a newer version, and the second answers it.
    "message good_state_ask",
    "message good_state_told",
    # Only the configuration of a single server may have this, and that has no other node to send it to.
    "command apply_config.spec.groups.requires 'nothing'",
}
START = """cluster nodes=n1,n2 witness=n3 power=back
start
run until mail active on n1
{more}
wait 1s
"""
STORIES = (
    "cut n1\nexpect mail active on n2 within 5s\npower on n1\nwait 20s",
    "reboot of n1, back after 20s\nexpect mail active on n2 within 5s\nexpect mail stays active on n2 for 40s",
    "switchover mail to n2\nexpect mail active on n2 within 2s\nstandby n2\nexpect mail active on n1 within 2s",
    "service of mail dies on n1\nwait 5s\nmaintenance on\nwait 5s\nmaintenance off\nwait 5s",
    "executor on n1 dies, back after 2s\nwait 20s\nhamaild on n2 dies, back after 1s\nwait 10s",
    "standby n2\nwait 1s\ncut n1\nwait 10s\nunstandby n2\nexpect mail active on n2 within 20s",
)


class Listener:
    """A node of a release. It fails at the first thing that it cannot read. Each shape of a thing is read once."""

    def __init__(self, release: Release) -> None:
        parts = release.reads()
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

    def hear(self, effect: engine_interfaces.Effect) -> None:
        match effect:
            case engine_interfaces.Send(message=message):
                self.read("message", frames.encode(message)[frames.HEADER_BYTES :])
            case engine_interfaces.Propose(command=command):
                entry = encode_command(Proposal("n1", 1, 1, command)).removeprefix(REGULAR)
                self.read("command", msgspec.msgpack.encode(msgspec.msgpack.decode(entry)[3]))
            case engine_interfaces.AskExecutor(request=request):
                self.read("request", message_encoding.encode(request)[4:])


def _keys(value: Any, path: str) -> Iterator[str]:
    yield f"{path}:{value}" if path.endswith((".kind", ".type")) else path
    for key, part in value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ():
        yield from _keys(part, f"{path}.{key}")


@pytest.fixture
def listener(monkeypatch: pytest.MonkeyPatch) -> Listener:
    """Simulated clusters keep the edition of the release. The listener reads all that they send."""
    monkeypatch.setattr(upgrade_compatibility, "EDITION", NEWEST.edition)
    listener = Listener(NEWEST)
    perform = daemon.Daemon._perform

    def heard(self: daemon.Daemon, effect: engine_interfaces.Effect) -> None:
        listener.hear(effect)
        perform(self, effect)

    monkeypatch.setattr(daemon.Daemon, "_perform", heard)
    return listener


@pytest.mark.parametrize("story", STORIES, ids=lambda story: story.partition("\n")[0])
def test_a_release_can_read_what_it_is_told(listener: Listener, story: str) -> None:
    for more in ("", "config detection=300ms"):
        script = Script()
        script.run(START.format(more=more) + story)
        witness = script.world.machines["n3"].daemon.engine
        assert witness.state.edition == NEWEST.edition
        listener.read("state", EngineStateMachine(witness, lambda: None).snapshot())
    assert {kind for kind, _ in listener.shapes} == {"message", "command", "request", "state"}


def _alternatives(schema: dict[str, Any], definitions: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """The forms that a value can have, each under its tag or else its type. A renamed class is still the same form."""
    if "$ref" in schema:
        return _alternatives(definitions[schema["$ref"].rpartition("/")[2]], definitions)
    if "anyOf" in schema:
        return {name: form for part in schema["anyOf"] for name, form in _alternatives(part, definitions).items()}
    if "enum" in schema:
        return {repr(value): {} for value in schema["enum"]}
    fields = schema.get("properties", {})
    tags = [field["enum"][0] for field in fields.values() if len(field.get("enum", ())) == 1]
    return {tags[0] if tags else schema.get("type", "any"): schema}


def unreadable(today: dict[str, Any], then: dict[str, Any]) -> set[str]:
    """The places where the schema of `today` allows something that the schema of `then` refuses."""
    found, compared = set(), set()

    def compare(ours: dict[str, Any], theirs: dict[str, Any], path: str) -> None:
        known = _alternatives(theirs, then)
        for name, form in _alternatives(ours, today).items() if "any" not in known else ():
            old = known.get(name, known.get("string") if name.startswith("'") else None)
            if old is None:
                found.add(f"{path} {name}")
            elif form and (id(form), id(old)) not in compared:
                compared.add((id(form), id(old)))
                compare_parts(form, old, path if name in ("object", "array") else f"{path} {name}")

    def compare_parts(ours: dict[str, Any], theirs: dict[str, Any], path: str) -> None:
        fields, known = ours.get("properties", {}), theirs.get("properties", {})
        found.update(f"{path}.{name}" for name in {*theirs.get("required", ())} - {*ours.get("required", ())})
        if theirs.get("additionalProperties") is False:
            found.update(f"{path}.{name}" for name in fields.keys() - known.keys())
        for name in sorted(fields.keys() & known.keys()):
            compare(fields[name], known[name], f"{path}.{name}")
        for key in ("items", "additionalProperties", "propertyNames"):
            if isinstance(ours.get(key), dict) and isinstance(theirs.get(key), dict):
                compare(ours[key], theirs[key], path)
        for one, other in zip(ours.get("prefixItems", ()), theirs.get("prefixItems", ()), strict=False):
            compare(one, other, path)

    for kind in reads.KINDS:
        compare(today[kind], then[kind], kind)
    return found


def test_the_release_can_read_all_that_this_version_can_send() -> None:
    """This also covers what no story sends. If it fails, hold the new thing back (ADR 27) and list it here."""
    assert unreadable(reads.schema()["$defs"], NEWEST.reads()["$defs"]) == HELD_BACK


def test_the_comparison_finds_each_kind_of_difference() -> None:
    then = NEWEST.reads()["$defs"]
    then["command"]["anyOf"].remove({"$ref": "#/$defs/AdoptEdition"})
    then["Trigger"]["enum"].remove("stop")
    then["Heartbeat"]["additionalProperties"] = False
    del then["Heartbeat"]["properties"]["edition"]
    found = unreadable(reads.schema()["$defs"], then)
    assert {"command adopt", "state.groups.trigger 'stop'", "message heartbeat.edition"} <= found

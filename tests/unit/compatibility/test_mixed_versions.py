"""What this version accepts from a later one, and what it leaves out for 0.1.0."""

import asyncio
import json
import subprocess
import sys
from types import SimpleNamespace
from typing import Any

import jsonschema
import msgspec
import pytest
from msgspec.structs import replace

from hamail.api import http_server
from hamail.api.server.query_handlers import PREFIX, adapt_for_0_1_0, adapt_for_old_client
from hamail.core.engine import upgrade_compatibility
from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.cluster_spec import Objectives, Replication
from hamail.core.model.machine_facts import MachineFacts
from hamail.core.model.message_compatibility import FIELDS_OF_0_1_0
from hamail.core.model.node_report import NodeReport
from hamail.core.model.peer_messages import AnyMessage, Heartbeat
from hamail.core.model.state import ClusterState, GroupState, Trigger
from hamail.core.quorum import failure_detector
from hamail.core.state.apply import empty_state
from hamail.daemon.consensus import codec
from hamail.daemon.transport import frames
from hamail.executor import message_encoding
from simulator.spec import cluster, replicated
from tests.released.releases import FIRST, RELEASES, Release

READS = FIRST.reads()
EXCHANGED = (AnyMessage, c.AnyCommand, ClusterState, a.AnyRequest, a.AnyNotice)
BEAT = Heartbeat(sequence=1, incarnation=None, silent_ms={}, applied=0, ready=True, version="0.2.0")


def structs(*kinds: Any) -> dict[str, Any]:
    _, parts = msgspec.json.schema_components(kinds)
    return {name: part for name, part in parts.items() if "properties" in part}


def frame_of_a_later_version(value: msgspec.Struct) -> bytes:
    body = msgspec.msgpack.encode({**msgspec.to_builtins(value), "later": {"a": [1]}})
    return len(body).to_bytes(4, "big") + body


def test_only_fences_and_what_users_type_refuse_unknown_fields() -> None:
    strict = {name for name, part in structs(*EXCHANGED).items() if part.get("additionalProperties") is False}
    assert strict == {"RunFence", "SwitchPowerForDrill", "DeviceOutlets", "MailTestRequest"}


@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_every_field_added_since_a_release_has_a_default(release: Release) -> None:
    then = release.reads()["$defs"]
    for name, part in structs(*EXCHANGED).items():
        assert set(part["required"]) <= set(then.get(name, part)["required"]), name


def test_unknown_fields_of_a_peer_are_ignored() -> None:
    reader = frames.FrameReader()
    reader.feed(frame_of_a_later_version(BEAT))
    assert reader.next_message() == BEAT


def test_unknown_fields_of_a_log_entry_are_ignored() -> None:
    command = c.ClearFailures(at_ms=1, group="mail")
    entry = msgspec.msgpack.encode(["n1", 1, 2, {**msgspec.to_builtins(command), "later": 1}, [], "later"])
    assert codec.decode_command(codec.REGULAR + entry) == codec.Proposal("n1", 1, 2, command)


async def test_unknown_fields_between_hamaild_and_executor_are_ignored() -> None:
    request, notice = a.StopGroup(id=1, group="mail", epoch=3, why="test"), a.Accepted(id=1)
    stream = asyncio.StreamReader()
    stream.feed_data(frame_of_a_later_version(request) + frame_of_a_later_version(notice))
    assert (await message_encoding.read_request(stream), await message_encoding.read_notice(stream)) == (
        request,
        notice,
    )


def test_what_is_sent_to_0_1_0_has_only_the_fields_that_it_knows() -> None:
    listed = {kind.__name__: names.split() for kind, names in FIELDS_OF_0_1_0.items()}
    listed["Objectives"] = list(msgspec.to_builtins(Objectives()))  # The others cannot be set before the upgrade.
    for name, part in structs(*FIELDS_OF_0_1_0).items():
        then = READS["$defs"].get(name, {})
        if then.get("additionalProperties") is False:
            assert {"type", *listed.get(name, part["properties"])} == {"type", *then["properties"]}, name


@pytest.mark.release
def test_an_executor_of_0_1_0_can_read_the_facts_that_the_new_package_gathers() -> None:
    """It runs this very command, so the module must also keep its name."""
    told = subprocess.check_output(
        [sys.executable, "-I", "-m", "hamail.admin.inspection"], input=msgspec.msgpack.encode([])
    )
    facts = msgspec.msgpack.decode(told)
    jsonschema.Draft202012Validator({**READS, "$ref": "#/$defs/MachineFacts"}).validate(facts)
    assert facts["hostname"]


@pytest.mark.parametrize(("known", "adopted"), [((1, 3), []), ((3, 2), [2]), ((4, 4), [3]), ((3,), [])])
def test_the_newest_edition_that_all_nodes_know_is_adopted(
    monkeypatch: pytest.MonkeyPatch, known: tuple[int, ...], adopted: list[int]
) -> None:
    monkeypatch.setattr(upgrade_compatibility, "EDITION", 3)
    members = failure_detector.initial_membership("n1", ("n1", "n2", "n3"), 0)
    for node, edition in zip(("n2", "n3"), known, strict=False):
        members = failure_detector.record_heartbeat(members, node, replace(BEAT, edition=edition), 0)
    assert [
        adopt.edition for adopt in upgrade_compatibility.adopt_newest_edition(empty_state(edition=1), members, 0)
    ] == adopted


@pytest.mark.parametrize(("release", "agent"), [(RELEASES[1], "hamailctl"), (RELEASES[2], "hamailctl/0.3.0")], ids=str)
def test_an_older_hamailctl_can_read_the_state_of_a_later_edition(release: Release, agent: str) -> None:
    request = SimpleNamespace(method="GET", path=f"{PREFIX}/state", headers={"User-Agent": agent})
    response = http_server.Response(body=msgspec.json.encode({"state": empty_state()}))
    state = json.loads(adapt_for_old_client(request, response).body)["state"]
    jsonschema.Draft202012Validator({**release.reads(), "$ref": "#/$defs/state"}).validate(state)


def test_hamailctl_0_1_0_can_read_state_and_reports() -> None:
    spec = replicated(cluster(), "disk", Replication())
    spec = replace(spec, fencing={"pdu": replace(spec.fencing["pdu"], targets={"n1": ("1", "2")}, together="psu")})
    state = replace(empty_state(), spec=spec, groups={"mail": GroupState(trigger=Trigger.LEFT)})
    body = msgspec.json.encode({"state": state, "reports": {"n1": NodeReport(at_ms=1, machine=MachineFacts())}})
    told = {
        "state": json.loads(adapt_for_0_1_0("state", body))["state"],
        "NodeReport": json.loads(adapt_for_0_1_0("reports", body))["reports"]["n1"],
    }
    for kind, value in told.items():
        jsonschema.Draft202012Validator({**READS, "$ref": f"#/$defs/{kind}"}).validate(value)

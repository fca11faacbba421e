"""What this version accepts from the newest release, and from a later one."""

import asyncio
from typing import Any, get_args

import msgspec

from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.peer_messages import AnyMessage, Heartbeat
from hamail.core.model.state import ClusterState
from hamail.daemon.consensus import codec
from hamail.daemon.transport import frames
from hamail.executor import message_encoding
from tests.released.releases import NEWEST

EXCHANGED = (AnyMessage, c.AnyCommand, ClusterState, a.AnyRequest, a.AnyNotice)
BEAT = Heartbeat(sequence=1, incarnation=None, silent_ms={}, applied=0, ready=True, version=NEWEST.version)


def structs(*kinds: Any) -> dict[str, Any]:
    _, parts = msgspec.json.schema_components(kinds)
    return {name: part for name, part in parts.items() if "properties" in part}


def released_names_of_commands() -> dict[str, str]:
    """Map the class name of each log command to the one that it had in the newest release. Its tag stays the same."""
    by_tag = {
        part["properties"]["kind"]["enum"][0]: name
        for name, part in NEWEST.reads()["$defs"].items()
        if {"kind", "at_ms", "basis"} <= set(part.get("properties", ())) and "enum" in part["properties"]["kind"]
    }
    return {kind.__name__: by_tag.get(kind.__struct_config__.tag, kind.__name__) for kind in get_args(c.AnyCommand)}


def frame_of_a_later_version(value: msgspec.Struct) -> bytes:
    body = msgspec.msgpack.encode({**msgspec.to_builtins(value), "later": {"a": [1]}})
    return len(body).to_bytes(4, "big") + body


def test_only_fences_and_what_users_type_refuse_unknown_fields() -> None:
    strict = {name for name, part in structs(*EXCHANGED).items() if part.get("additionalProperties") is False}
    assert strict == {"RunFence", "SwitchPowerForDrill", "DeviceOutlets", "MailTestRequest"}


def test_every_field_added_since_the_newest_release_has_a_default() -> None:
    then = NEWEST.reads()["$defs"]
    released_names = released_names_of_commands()
    for name, part in structs(*EXCHANGED).items():
        assert set(part["required"]) <= set(then.get(released_names.get(name, name), part)["required"]), name


def test_a_renamed_command_keeps_its_name_in_the_history_and_the_audit_trail() -> None:
    renamed = {name for name, released in released_names_of_commands().items() if name != released}
    assert renamed <= set(c.RECORDED_NAMES)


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

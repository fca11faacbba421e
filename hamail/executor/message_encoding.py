"""Encodes the messages between hamaild and the executor: a 4-byte big-endian length, then one struct in msgpack.

hamaild sends requests, and the executor sends notices. The two programs are restarted separately, so after an upgrade
or a downgrade their versions may differ.
"""

import asyncio
from typing import Any

import msgspec

from hamail.core.model import executor_messages as a

# The version of the protocol between hamaild and the executor. A new field with a default needs no new version.
PROTOCOL = "1"
# The text with which the executor's systemd status begins when no group runs on this node. A package upgrade looks for
# this text in the old executor's status before it restarts the executor, so the text must never be reworded.
IDLE_STATUS = "holding nothing;"
MAX_FRAME_BYTES = 1 << 20
_LENGTH_BYTES = 4

_encoder = msgspec.msgpack.Encoder()
_requests: msgspec.msgpack.Decoder[a.AnyRequest] = msgspec.msgpack.Decoder(a.AnyRequest)
_notices: msgspec.msgpack.Decoder[a.AnyNotice] = msgspec.msgpack.Decoder(a.AnyNotice)


class WireError(Exception):
    """The peer sent an invalid frame or an unknown message; the connection is unusable."""


def encode(message: Any) -> bytes:
    """Return the message as a frame. Raises WireError if it exceeds MAX_FRAME_BYTES; then nothing is sent."""
    body = _encoder.encode(message)
    if len(body) > MAX_FRAME_BYTES:
        raise WireError(f"a message of {len(body)} bytes is over the cap of {MAX_FRAME_BYTES}")
    return len(body).to_bytes(_LENGTH_BYTES, "big") + body


async def read_request(reader: asyncio.StreamReader) -> a.AnyRequest | None:
    """Return the next request, or None if the peer has closed the connection cleanly. Raises WireError."""
    body = await _read_frame(reader)
    return None if body is None else _decode(_requests, body)


async def read_notice(reader: asyncio.StreamReader) -> a.AnyNotice | None:
    """Return the next notice, or None if the peer has closed the connection cleanly. Raises WireError."""
    body = await _read_frame(reader)
    return None if body is None else _decode(_notices, body)


async def _read_frame(reader: asyncio.StreamReader) -> bytes | None:
    try:
        head = await reader.readexactly(_LENGTH_BYTES)
        length = int.from_bytes(head, "big")
        if not 0 < length <= MAX_FRAME_BYTES:
            raise WireError(f"a frame of {length} bytes is outside 1..{MAX_FRAME_BYTES}")
        return await reader.readexactly(length)
    except asyncio.IncompleteReadError as error:
        if error.partial:
            raise WireError("the connection ended within a frame") from error
        return None


def _decode(decoder: Any, body: bytes) -> Any:
    try:
        return decoder.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise WireError(f"not a known message: {error}") from error

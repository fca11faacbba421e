"""Encodes messages as frames, splits large frames into parts, and filters out duplicates.

A frame is a 4-byte big-endian length, followed by one message as msgpack.
"""

import asyncio
import itertools
from collections import deque
from collections.abc import Callable

import msgspec

from hamail.core.model.peer_messages import AnyMessage, ConfigCheckRequest, ConfigCheckResponse, Message, ReportAnswer

FRAME_BYTES_MAX = 1 << 20  # The largest allowed message, which also bounds the read buffer.
HEADER_BYTES = 4


class SequenceHeader(Message, frozen=True, kw_only=True, tag="numbered"):
    """Announces the sequence number of the next message on this connection, so that the receiver can drop duplicates.

    `life` is a random id of the sending process. It changes when hamaild restarts and the numbering begins again.
    """

    life: str
    number: int


class FramePart(Message, frozen=True, kw_only=True, tag="part"):
    """A piece of a large frame that `PartSender` has split."""

    message: int  # The serial number of the split message, which all of its parts share.
    offset: int  # Where `data` begins in the whole frame.
    data: bytes


_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[AnyMessage | SequenceHeader | FramePart] = msgspec.msgpack.Decoder(
    AnyMessage | SequenceHeader | FramePart
)


class FrameError(Exception):
    """The received data is not a valid frame or message, so nothing after it on this link can be trusted."""


def encode(message: AnyMessage | SequenceHeader | FramePart) -> bytes:
    """Return the message as a frame. Raises FrameError if the message is too large."""
    body = _encoder.encode(message)
    if len(body) > FRAME_BYTES_MAX:
        raise FrameError(f"a message of {len(body)} bytes is over the limit of {FRAME_BYTES_MAX}")
    return len(body).to_bytes(HEADER_BYTES, "big") + body


class FrameReader:
    """Splits a byte stream into messages. Call `feed` with new bytes, then `next_message` until it returns None."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    @property
    def buffered_bytes(self) -> int:
        """The size of the incomplete frame in the buffer. It is at most the frame limit plus one read."""
        return len(self._buffer)

    def feed(self, data: bytes) -> None:
        self._buffer += data

    def next_message(self) -> AnyMessage | SequenceHeader | FramePart | None:
        """Return the next message, or None if more bytes are needed. Raises FrameError for invalid data."""
        buffer = self._buffer
        if len(buffer) < HEADER_BYTES:
            return None
        length = int.from_bytes(buffer[:HEADER_BYTES], "big")
        if length > FRAME_BYTES_MAX:
            raise FrameError(f"a frame of {length} bytes is over the limit of {FRAME_BYTES_MAX}")
        end = HEADER_BYTES + length
        if len(buffer) < end:
            return None
        body = bytes(buffer[HEADER_BYTES:end])
        del buffer[:end]
        try:
            return _decoder.decode(body)
        # The decoder raises ValueError for invalid UTF-8.
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise FrameError(f"not a message: {error!s:.200}") from error


# Large messages that are not urgent are sent in small parts, so that heartbeats and leases can overtake them.

SPLITTABLE_MESSAGES = (ReportAnswer, ConfigCheckRequest, ConfigCheckResponse)
# Large messages are split into parts of this size. A part fills two TCP segments, because the receiver's kernel delays
# its ACK for a single segment, but not for two.
PART_BYTES = 2000
WAITING_PARTS_MAX = 1024
POLL_S = 0.002  # How often `PartSender` checks whether the connection is idle enough for the next part.


class PartSender:
    """Sends large messages in small parts, each when the connection is almost idle, so as not to delay heartbeats."""

    def __init__(self, send: Callable[[list[bytes]], bool], backlog_bytes: Callable[[], int | None]) -> None:
        """`backlog_bytes` returns the amount of undelivered data on the connection, or None while it is down."""
        self._send = send
        self._backlog_bytes = backlog_bytes
        self._numbers = itertools.count()
        self._waiting: deque[bytes] = deque()

    def add(self, frame: bytes) -> bool:
        """Queue a frame for sending. Return False, and drop it, if too many parts are already waiting."""
        if len(self._waiting) >= WAITING_PARTS_MAX:
            return False
        if not self._waiting:
            asyncio.get_running_loop().call_soon(self._send_next_part)
        number = next(self._numbers)
        for offset in range(0, len(frame), PART_BYTES):
            self._waiting.append(
                encode(FramePart(message=number, offset=offset, data=frame[offset : offset + PART_BYTES]))
            )
        return True

    def _send_next_part(self) -> None:
        backlog = self._backlog_bytes()
        if backlog is None:  # The connection is down.
            self._waiting.clear()
        elif backlog < PART_BYTES:
            was_sent = self._send([self._waiting.popleft()])
            if not was_sent:
                self._waiting.clear()
        if self._waiting:
            asyncio.get_running_loop().call_later(POLL_S, self._send_next_part)


class PartAssembler:
    """Reassembles a large message from its parts. If a part was lost in a reconnect, the whole message is dropped."""

    def __init__(self) -> None:
        self._reader = FrameReader()
        self._message = 0

    def add(self, part: FramePart) -> AnyMessage | None:
        """Add a part, and return the message once it is complete. Raises FrameError."""
        if part.offset == 0:
            self._reader = FrameReader()
            self._message = part.message
        if (part.message, part.offset) != (self._message, self._reader.buffered_bytes):
            return None
        self._reader.feed(part.data)
        whole = self._reader.next_message()
        if isinstance(whole, SequenceHeader | FramePart):
            raise FrameError("the parts do not make up a message")
        return whole


# If two nodes are connected by two networks, every message is sent on both. The receiver drops the second copy. It also
# drops any message that arrives after a newer message.


class DuplicateFilter:
    """Drops duplicate and late messages from one peer, across all connections from that peer.

    Each hamaild process numbers its messages and labels them with a random process id, the incarnation. The id is "" if
    the messages are not numbered.

    An unfamiliar id can mean that the peer has restarted, or that a message from its previous process arrives late. The
    age of the connection tells the two cases apart. A peer sends only on connections that this node has accepted, so
    all connections of the previous process are older than those of the new process.
    """

    def __init__(self) -> None:
        self._incarnation = ""
        # The serial number of the newest connection on which the peer has sent. Connections are numbered in the order
        # in which this node accepted them.
        self._accepted = 0
        self._next = 0

    def should_deliver(self, accepted: int, incarnation: str, number: int) -> bool:
        """True if the message is neither a duplicate nor late.

        `accepted` is the serial number of the connection that the message arrived on. Newer connections have higher
        numbers.
        """
        if accepted < self._accepted and (incarnation != self._incarnation or not incarnation):
            return False
        if incarnation != self._incarnation:
            self._incarnation = incarnation
            self._next = 0
        self._accepted = max(self._accepted, accepted)
        if incarnation and number < self._next:
            return False
        self._next = number + 1
        return True

"""Encodes Raft messages and log entries as typed msgpack, with size limits and without pickle.

The decoder ignores fields that a later version of hamail adds. Messages are structs on the wire but dicts inside
PySyncObj, and only `to_pysyncobj` and `from_pysyncobj` convert between the two forms. Every payload also carries the id
of the sender's current run (its incarnation), a sequence number and the sender's term.
"""

from functools import cache
from typing import Any, TypeAlias, TypeVar

import msgspec
from msgspec import Struct

from hamail.core.model.base import LogIndex, NodeName
from hamail.core.model.log_commands import AnyCommand
from hamail.daemon.consensus.journal_format import NUMBER_MAX, Entry, Snapshot

MAX_COMMAND_BYTES = 128 * 1024
MAX_PAYLOAD_BYTES = 512 * 1024
MAX_ENTRIES = 4096  # The maximum number of log entries in one message.
MAX_SNAPSHOT_BYTES = 64 * 1024 * 1024
SNAPSHOT_CHUNK_BYTES = 128 * 1024
# The size of PySyncObj's batches of log entries. It is larger than the largest command, so that PySyncObj never splits
# a command across messages.
BATCH_BYTES = MAX_COMMAND_BYTES + 1024
MAX_NUMBER = 2**63 - 1  # The largest number that is accepted in a message.

T = TypeVar("T")

# The first byte of a PySyncObj log entry, which gives the entry's type. hamail refuses the other two types, MEMBERSHIP
# (2) and VERSION (3).
REGULAR = b"\x00"
NO_OP = b"\x01"
# The msgpack marker for an array of four items. An encoded `Proposal` starts with this byte if it omits its fifth
# field, `voters`.
_FOUR_FIELDS = 0x94


class CodecError(Exception):
    """The data is not a valid message from a node of this cluster. The error's text names the fault."""


class RaftMessage(Struct, frozen=True, array_like=True):
    """The base class of the messages between the nodes' Raft logs. A subclass's `tag` names it on the wire."""

    pass


class RequestVote(RaftMessage, frozen=True, tag="v"):
    """Asks for the receiver's vote in an election. The last two fields describe the end of the candidate's log."""

    term: int
    last_index: LogIndex
    last_term: int


class Vote(RaftMessage, frozen=True, tag="V"):
    """Gives the sender's vote in this term to the receiver."""

    term: int


class AppendEntries(RaftMessage, frozen=True, tag="a"):
    """Carries the leader's log entries that follow `previous_index`. The log is committed up to `commit`."""

    term: int
    commit: LogIndex
    previous_index: LogIndex
    previous_term: int
    entries: list[Entry]


class SnapshotChunk(RaftMessage, frozen=True, tag="s"):
    """A piece of a snapshot that the leader sends to a follower. If `data` is None, the message is only a heartbeat."""

    term: int
    data: bytes | None
    offset: int
    last: bool


class AppendAck(RaftMessage, frozen=True, tag="A"):
    """A follower's reply to `AppendEntries`. `next_index` is the log entry that it needs next."""

    next_index: LogIndex
    reset: bool  # True if the leader must go back and send from `next_index`.
    success: bool


class TimeoutNow(RaftMessage, frozen=True, tag="t"):
    """Asks the receiver to start an election at once, so that it takes over the leadership."""

    term: int


class PreVote(RaftMessage, frozen=True, tag="p"):
    """Asks whether the receiver would vote for the sender in an election. Neither node changes its term or vote."""

    round: int
    term: int  # The sender's current term. The real election would use this term plus one.
    last_index: LogIndex
    last_term: int


class PreVoteAnswer(RaftMessage, frozen=True, tag="P"):
    """The reply to the `PreVote` with the same `round`."""

    round: int
    granted: bool


class ForwardedCommand(RaftMessage, frozen=True, tag="f"):
    """A command that a follower forwards to the leader."""

    number: int
    command: bytes


class NotLeader(RaftMessage, frozen=True, tag="F"):
    """The reply to a `ForwardedCommand` that was not written to the log, so the follower can safely send it again."""

    number: int


class StepDown(RaftMessage, frozen=True, tag="d"):
    """Asks the leader to resign, because the sender lost its journal and may vote only after a new election."""

    term: int


class HistoryCheck(RaftMessage, frozen=True, tag="k"):
    """Asks the receiver to prove that its Raft journal was not restored from an older backup.

    The fields identify the receiver's latest journal write that the sender knows of: the id of the hamaild run and the
    write count, or 0 if no write is known. The receiver's journal must still contain that write.
    """

    incarnation: int
    position: int


class HistoryCheckAnswer(RaftMessage, frozen=True, tag="K"):
    """Confirms that the sender's Raft journal contains the write that a `HistoryCheck` asked about.

    A sender whose journal lacks that write replies too, but only after it has stopped voting.
    """

    incarnation: int
    position: int


AnyRaftMessage: TypeAlias = (
    RequestVote
    | Vote
    | AppendEntries
    | SnapshotChunk
    | AppendAck
    | TimeoutNow
    | PreVote
    | PreVoteAnswer
    | ForwardedCommand
    | NotLeader
    | StepDown
    | HistoryCheck
    | HistoryCheckAnswer
)


class Envelope(Struct, frozen=True, array_like=True):
    """One Raft message (`body`), with the facts about its sender that every payload carries."""

    incarnation: int  # Identifies the run of the sender's daemon; it changes with every start.
    position: int  # The number of writes that the sender had synced to its Raft journal when it sent this message.
    sequence: int  # A counter of the sender's messages to this peer, used to drop late and duplicate messages.
    term: int  # The sender's term at the time of sending.
    body: AnyRaftMessage


class Proposal(Struct, frozen=True, array_like=True):
    """A command as stored in the Raft log.

    The proposing node recognises its own command by `proposer`, `incarnation` (the id of its run) and `number`.
    """

    proposer: NodeName
    incarnation: int
    number: int
    command: AnyCommand
    # The new list of voters if the command changes the voters, or else (). The Raft leader fills in this field.
    voters: tuple[NodeName, ...] = ()


_encoder = msgspec.msgpack.Encoder()
_envelopes = msgspec.msgpack.Decoder(Envelope)
_proposals = msgspec.msgpack.Decoder(Proposal)
_snapshots = msgspec.msgpack.Decoder(Snapshot)


def encode_envelope(envelope: Envelope) -> bytes:
    return _encoder.encode(envelope)


def decode_envelope(payload: bytes) -> Envelope:
    """Decode a payload from a peer, and check its sizes, numbers and entries. Raises CodecError."""
    if len(payload) > MAX_PAYLOAD_BYTES:
        raise CodecError(f"a payload of {len(payload)} bytes is over the limit of {MAX_PAYLOAD_BYTES}")
    envelope = _decode(_envelopes, payload, "payload")
    body = envelope.body
    numbers = [envelope.incarnation, envelope.position, envelope.sequence, envelope.term]
    numbers += [value for name in body.__struct_fields__ if isinstance(value := getattr(body, name), int)]
    if min(numbers) < 0 or max(numbers) > MAX_NUMBER:
        raise CodecError("a number is out of range")
    stamps = [envelope.incarnation, envelope.position]
    if isinstance(body, HistoryCheck | HistoryCheckAnswer):
        stamps += [body.incarnation, body.position]
    if max(stamps) > NUMBER_MAX:
        raise CodecError("a life or a position is out of range")
    if isinstance(body, AppendEntries):
        _check_entries(body)
    elif isinstance(body, ForwardedCommand):
        decode_command(body.command)
    elif isinstance(body, SnapshotChunk) and body.data is not None and len(body.data) > SNAPSHOT_CHUNK_BYTES:
        raise CodecError(f"a snapshot chunk of {len(body.data)} bytes is over the limit of {SNAPSHOT_CHUNK_BYTES}")
    return envelope


def _check_entries(body: AppendEntries) -> None:
    if len(body.entries) > MAX_ENTRIES:
        raise CodecError(f"{len(body.entries)} entries in one message are over the limit of {MAX_ENTRIES}")
    if body.previous_term > body.term:
        raise CodecError("the previous entry is of a later term than the message")
    index = body.previous_index
    term = body.previous_term
    for entry in body.entries:
        if entry.index != index + 1:
            raise CodecError(f"entry {entry.index} follows entry {index}")
        if not term <= entry.term <= body.term:
            raise CodecError(f"entry {entry.index} has term {entry.term} between {term} and {body.term}")
        validate_log_command(entry.command)
        index = entry.index
        term = entry.term


def validate_log_command(command: bytes) -> None:
    """Raise CodecError unless the bytes are a no-op entry or a valid encoded command."""
    if command != NO_OP:
        decode_command(command)


def encode_command(proposal: Proposal) -> bytes:
    """Encode a proposal as a log entry. Raises CodecError if it is too large for the log."""
    marks = (proposal.proposer, proposal.incarnation, proposal.number)
    data = REGULAR + _encoder.encode((*marks, _omit_defaults(proposal.command), *filter(None, [proposal.voters])))
    if len(data) > MAX_COMMAND_BYTES:
        raise CodecError(f"a command of {len(data)} bytes is over the limit of {MAX_COMMAND_BYTES}")
    return data


def decode_command(command: bytes) -> Proposal:
    if len(command) > MAX_COMMAND_BYTES:
        raise CodecError(f"a command of {len(command)} bytes is over the limit of {MAX_COMMAND_BYTES}")
    if command[:1] != REGULAR:
        raise CodecError(f"a command of type {command[:1].hex() or 'none'} is not allowed in the log")
    return _decode(_proposals, command[1:], "command")


def voters_in(command: bytes) -> tuple[NodeName, ...]:
    """Return the new list of voters that this log entry sets, or () if the entry does not change the voters.

    Most entries do not, and are recognised from their first bytes without being decoded.
    """
    return () if command == NO_OP or command[1] == _FOUR_FIELDS else decode_command(command).voters


def encode_snapshot(snapshot: Snapshot) -> bytes:
    return _encoder.encode(snapshot)


def decode_snapshot(data: bytes) -> Snapshot:
    snapshot = _decode(_snapshots, data, "snapshot")
    if not 0 < snapshot.previous.index == snapshot.last.index - 1:
        raise CodecError("the two entries of the snapshot do not follow each other")
    if not 0 <= snapshot.previous.term <= snapshot.last.term:
        raise CodecError("the terms of the snapshot's entries are out of order")
    validate_log_command(snapshot.previous.command)
    validate_log_command(snapshot.last.command)
    return snapshot


def _decode(decoder: "msgspec.msgpack.Decoder[T]", data: bytes, what: str) -> T:
    try:
        return decoder.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise CodecError(f"malformed {what}: {error}") from None


def to_pysyncobj(body: RequestVote | Vote | AppendEntries | SnapshotChunk | AppendAck | TimeoutNow) -> dict[str, Any]:
    match body:
        case RequestVote(term, last_index, last_term):
            return {"type": "request_vote", "term": term, "last_log_index": last_index, "last_log_term": last_term}
        case Vote(term):
            return {"type": "response_vote", "term": term}
        case AppendEntries():
            return {
                "type": "append_entries",
                "term": body.term,
                "commit_index": body.commit,
                "entries": [(entry.command, entry.index, entry.term) for entry in body.entries],
                "prevLogIdx": body.previous_index,
                "prevLogTerm": body.previous_term,
            }
        case SnapshotChunk():
            # Give PySyncObj a commit index of 0 with a snapshot chunk. With the leader's real commit index, PySyncObj
            # would commit local entries that have not been compared with the leader's log.
            serialized = None if body.data is None else (body.data, body.offset, body.last)
            return {"type": "append_entries", "term": body.term, "commit_index": 0, "serialized": serialized}
        case AppendAck(next_index, reset, success):
            return {"type": "next_node_idx", "next_node_idx": next_index, "reset": reset, "success": success}
        case TimeoutNow(term):
            return {"type": "timeout_now", "term": term}


def from_pysyncobj(message: dict[str, Any]) -> AnyRaftMessage:
    match message["type"]:
        case "request_vote":
            return RequestVote(message["term"], message["last_log_index"], message["last_log_term"])
        case "response_vote":
            return Vote(message["term"])
        case "next_node_idx":
            return AppendAck(message["next_node_idx"], message["reset"], message["success"])
        case "timeout_now":
            return TimeoutNow(message["term"])
        case "append_entries" if "serialized" in message:
            data, offset, last = message["serialized"] or (None, 0, False)
            return SnapshotChunk(message["term"], data, offset, last)
        case "append_entries" if "entries" in message:
            entries = [Entry(*entry) for entry in message["entries"]]
            return AppendEntries(
                message["term"], message["commit_index"], message["prevLogIdx"], message["prevLogTerm"], entries
            )
    raise CodecError(f"PySyncObj wants to send {message['type']!r}, which is not part of hamail's protocol")


def _omit_defaults(value: Any) -> Any:
    """Return the value without the fields that have their default, which keeps an entry small.

    Encode the result with msgspec. Decoding gives the original value again.
    """
    if isinstance(value, Struct):
        config = type(value).__struct_config__
        encoded: dict[str, Any] = {config.tag_field: config.tag} if config.tag_field else {}
        for name, encoded_name, default in _field_defaults(type(value)):
            if (part := getattr(value, name)) != default:
                encoded[encoded_name] = _omit_defaults(part)
        return encoded
    if isinstance(value, dict):
        return {key: _omit_defaults(part) for key, part in value.items()}
    return [_omit_defaults(part) for part in value] if isinstance(value, list | tuple) else value


@cache
def _field_defaults(kind: type[Struct]) -> tuple[tuple[str, str, Any], ...]:
    """Return each field's name in the code, its encoded name and its default."""
    defaults = []
    for field in msgspec.structs.fields(kind):
        default = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
        defaults.append((field.name, field.encode_name, default))
    return tuple(defaults)

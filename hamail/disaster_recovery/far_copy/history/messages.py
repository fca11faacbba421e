"""Defines what a sender and the history exchange."""

from typing import Protocol

from msgspec import Struct

from hamail.disaster_recovery.far_copy.history.format import Change, Entry, Label, Number, ObjectName, State

PAGE_CHANGES = 5000  # A request or an answer has at most this many changes.
MISSING_MAX = 5000
PART_BYTES = 4 << 20
# The far server's tree does not follow a unit whose name begins like this. It is the main site's side of a merge.
BEFORE_MERGE = "before-merge/"


class Part(Struct, frozen=True, kw_only=True):
    """Some bytes of an object."""

    name: ObjectName
    mount: Number = 0  # The position of the mount point on which its file lies.
    base: ObjectName | None = None  # An object with which this one begins. Only the bytes after it are sent.
    offset: Number = 0  # How many bytes earlier parts have brought.
    data: bytes


class Proposal(Struct, frozen=True, kw_only=True):
    """A unit's next state, or some of its changes."""

    unit: str
    after: str  # The ID of the state that it follows, or "" for the first one.
    label: Label
    changes: list[Change] = []
    has_more: bool = False  # True if this session's next proposal has further changes of the same state.


class Receipt(Struct, frozen=True, kw_only=True):
    """The answer to a whole proposal. If both fields are empty, the unit's newest state is not the expected one."""

    state: State | None = None  # The acknowledged state.
    missing: list[str] = []  # Some paths whose objects must be sent first.


class Heads(Struct, frozen=True, kw_only=True):
    """What a sender must know before it can propose states."""

    states: dict[str, State] = {}  # The newest state of each unit.
    damaged: list[str] = []  # The units whose newest state cannot be rebuilt, and must be sent whole.
    is_ready: bool = True  # False while the far server is still recording its own tree.


class ReplacedQuery(Struct, frozen=True):
    unit: str
    first: Number
    last: Number
    keys_file: str  # The escaped path of a file whose overwritten versions are wanted too, or "".


class Replaced(Struct, frozen=True):
    """A path that was removed, or a file of mail or keys whose bytes were overwritten."""

    last: Number  # The last state that has it.
    path: str
    entry: Entry


class Destination(Protocol):
    """A history as a sender uses it, on the same machine or over SSH. The methods raise HamailError or OSError."""

    def heads(self) -> Heads: ...

    def admit(self, paths: list[str]) -> dict[str, str]:
        """Ask for leave to send the files at these real paths of a plain disk. Return the reason for each refusal."""

    def files(self, unit: str, number: int, after: str) -> list[Change]:
        """Return the next files of a state after a path, or none at the end."""

    def states(self, unit: str, after: int) -> list[State]:
        """Return the next states of a unit after the one with this number, or none at the end."""

    def replaced(self, query: ReplacedQuery, start: int) -> list[Replaced]:
        """Return what was replaced between two states, without the first `start` of it. There is none at the end."""

    def attachments(self, unit: str, names: list[str]) -> list[Change]:
        """Return the files of these attachments, from whatever state has had them first."""

    def read(self, ranges: list[tuple[str, int]]) -> list[bytes | None]:
        """Return objects from these offsets on, or None for a missing one.

        The answer ends after about PART_BYTES, so it may leave out the last ranges and cut one short.
        """

    def lacks(self, names: list[str]) -> list[str]: ...

    def put(self, parts: list[Part]) -> None: ...

    def commit(self, proposals: list[Proposal]) -> list[Receipt]:
        """Return a receipt for each proposal without `has_more`."""

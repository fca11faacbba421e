"""The control API's limits, and the JSON bodies of its requests and responses.

The number in a response's `schema` field is increased when a field changes its meaning or is removed. New fields may be
added at any time, so clients ignore unknown fields in a response. The server refuses unknown fields in a request. The
bodies of administrators' commands are listed in `core.model.admin_command_table`.
"""

import re

from msgspec import Struct

from hamail.api.address import DEFAULT_SOCKET as DEFAULT_SOCKET  # noqa: PLC0414 - Others import it from here.
from hamail.api.address import PREFIX as PREFIX  # noqa: PLC0414
from hamail.core.model.base import GroupName, LogIndex, NodeName, RequestId
from hamail.core.model.cluster_spec import Timings
from hamail.core.model.node_report import NodeReport
from hamail.core.model.preflight import MaintenanceEndPreview, Preflight
from hamail.core.model.reason import Reason
from hamail.core.model.state import ClusterState, ConfigRevision, Event, Move, ScheduledMove

API_SCHEMA = 1
# A placeholder for the file name in errors about a submitted configuration. hamailctl replaces the placeholder with the
# real file name.
GIVEN_CONFIG_LABEL = "the given configuration"
REQUEST_HEADER = "X-Request-Id"

BODY_BYTES_MAX = 1024 * 1024
REASON_CHARS_MAX = 500
RECENT_MOVES_MAX = 20  # `RecentHistory` has this many moves.
# The longest duration (30 days) that a standby, maintenance or ban command accepts. A longer restriction belongs in the
# configuration.
DURATION_MS_MAX = 30 * 86_400_000
WAIT_MS_MAX = 30_000  # The longest wait that a client may request in a long poll.
# How long a shutdown waits for this node's groups to move to other nodes. The wait is long because a large mail store
# unmounts slowly. It is still shorter than the stop timeout of hamail-leave.service.
DEPARTURE_LIMIT_S = 150.0
REQUEST_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.:-]{7,63}")


class ConfigCheckRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    source: str


class MoveCheckRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    group: GroupName
    to: NodeName | None = None


class OrderResult(Struct, frozen=True, kw_only=True):
    """The response to an administrator's command that the cluster has accepted.

    The command's effects are not included. They appear in the events, the history and the status.
    """

    request: RequestId
    index: LogIndex
    move: LogIndex = 0  # The id of the move that the command has started, or 0 if no move has started yet.
    repeated: bool = False  # True if this request id was seen before, so the command was not run again.
    revision: int = 0  # After `config apply`, the new revision of the configuration.
    schema: int = API_SCHEMA


class ErrorAnswer(Struct, frozen=True, kw_only=True):
    """The body of every error answer. `code` and `causes` are for programs, and the other fields are for people."""

    # The kind of error: bad_request, forbidden, not_found, refused, not_done, unknown_outcome, busy or internal.
    code: str
    error: str
    reasons: tuple[str, ...] = ()
    causes: tuple[Reason, ...] = ()  # The `reasons` in machine-readable form, where such a form exists.
    request: RequestId = ""
    schema: int = API_SCHEMA


class MoveCheck(Struct, frozen=True, kw_only=True):
    group: GroupName
    source: NodeName | None
    target: NodeName | None
    reasons: tuple[str, ...]  # Why a move would be refused; empty if it would be accepted.
    schema: int = API_SCHEMA


class Revisions(Struct, frozen=True, kw_only=True):
    revisions: tuple[ConfigRevision, ...]  # The configuration's revisions, oldest first. The last is in effect.
    schema: int = API_SCHEMA


class ConfigCheck(Struct, frozen=True, kw_only=True):
    problems: tuple[str, ...]
    changes: tuple[str, ...]
    # The revision of the cluster's configuration with which the submitted text was compared to compute `changes`.
    revision: int
    refusals: tuple[str, ...] = ()  # Why the configuration cannot be applied at this moment.
    refusal_causes: tuple[Reason, ...] = ()  # The machine-readable form of `refusals`.
    effects: tuple[str, ...] = ()  # What applying the configuration would do to running groups.
    effect_causes: tuple[Reason, ...] = ()  # The machine-readable form of `effects`.
    unknown: tuple[str, ...] = ()  # One message for each check that a node could not carry out, with the reason.
    schema: int = API_SCHEMA


class Events(Struct, frozen=True, kw_only=True):
    events: tuple[Event, ...]
    next: LogIndex  # The Raft log index to pass as `after` in the next request, to receive only newer events.
    complete: bool  # False if some of the requested events are missing, because hamaild has already discarded them.
    schema: int = API_SCHEMA


class History(Struct, frozen=True, kw_only=True):
    moves: tuple[Move, ...]  # The newest move comes last.
    schema: int = API_SCHEMA


class RecentHistory(Struct, frozen=True, kw_only=True):
    """What the status page reads after each change of the state. It is small, because the page's rate is limited."""

    state: ClusterState  # As in a `Situation`, but with only the newest moves.
    complete_since_ms: dict[GroupName, int]  # Before this, a group's `unserved` in the status may lack a period.
    schema: int = API_SCHEMA


class MoveAnswer(Struct, frozen=True, kw_only=True):
    move: Move
    schema: int = API_SCHEMA


class Why(Struct, frozen=True, kw_only=True):
    """The response to `hamailctl why`, which explains a group's state, or an event or move in the history.

    `group` is empty if an event or a move is explained.
    """

    group: GroupName
    sentences: tuple[str, ...]
    # The machine-readable form of each item in `sentences`. Empty unless a group is explained.
    causes: tuple[Reason, ...] = ()
    events: tuple[Event, ...] = ()
    move: Move | None = None
    schema: int = API_SCHEMA


class ConfigAnswer(Struct, frozen=True, kw_only=True):
    config: ConfigRevision
    schema: int = API_SCHEMA


class TimingsAnswer(Struct, frozen=True, kw_only=True):
    timings: Timings
    schema: int = API_SCHEMA


class ActiveAnswer(Struct, frozen=True, kw_only=True):
    group: GroupName
    node: NodeName
    active: bool
    owner: NodeName | None
    schema: int = API_SCHEMA


class ReportsAnswer(Struct, frozen=True, kw_only=True):
    node: NodeName  # The node that collected the reports.
    reports: dict[NodeName, NodeReport]
    silent: dict[NodeName, str]  # For each node that sent no report, the reason why.
    schema: int = API_SCHEMA


class PreflightAnswer(Struct, frozen=True, kw_only=True):
    preflight: Preflight
    schema: int = API_SCHEMA


class Scheduled(Struct, frozen=True, kw_only=True):
    scheduled: tuple[ScheduledMove, ...]
    at_ms: int  # The current wall-clock time on the answering node.
    schema: int = API_SCHEMA


class MaintenanceEndAnswer(Struct, frozen=True, kw_only=True):
    leaving: MaintenanceEndPreview
    schema: int = API_SCHEMA


class DepartureRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    how: str  # The kind of shutdown, such as "reboot" or "poweroff" (see `hamail.core.model.state.NodeShutdown`).


class DepartureAnswer(Struct, frozen=True, kw_only=True):
    waits_for: str  # What still delays the shutdown; empty if the machine may shut down.
    schema: int = API_SCHEMA

"""The GET handlers of the control API."""

import asyncio
import time
from collections.abc import Callable, Iterable
from http import HTTPStatus
from typing import Any

import msgspec
from msgspec.structs import replace

from hamail.api import http_server
from hamail.api.http_server import json_response, query_parameters
from hamail.api.messages import (
    RECENT_MOVES_MAX,
    WAIT_MS_MAX,
    ActiveAnswer,
    ConfigAnswer,
    Events,
    History,
    MoveAnswer,
    RecentHistory,
    ReportsAnswer,
    Revisions,
    Scheduled,
    TimingsAnswer,
    Why,
)
from hamail.api.server.backend_interface import Backend
from hamail.core.decide.outage_history import complete_since_ms
from hamail.core.explain.group_status import is_serving
from hamail.core.model.base import GroupName, LogIndex
from hamail.core.model.state import EVENTS_KEPT, ClusterState, Event, Move
from hamail.core.model.status import Status, StatusChange
from hamail.core.wording import render_reason, with_sentences
from hamail.monitoring import metrics as monitoring_metrics
from hamail.system.text.names import did_you_mean


class EncodedHistoryCache:
    """Caches the JSON of each event and move, because a full history takes about 40 ms and clients poll it."""

    def __init__(self) -> None:
        # Maps the id() of each event or move to the object and its JSON. Keeping the object alive prevents Python from
        # reusing the id().
        self._known: dict[int, tuple[Event | Move, msgspec.Raw]] = {}

    def with_encoded_history(self, state: ClusterState) -> Any:
        """Return the state with its events and moves already encoded as JSON."""
        records: tuple[Event | Move, ...] = (*state.events, *state.moves)
        known = {}
        for record in records:
            entry = self._known.get(id(record))
            if entry is None:
                entry = (record, msgspec.Raw(msgspec.json.encode(with_sentences(record))))
            known[id(record)] = entry
        self._known = known
        json_by_id = {key: encoded for key, (_, encoded) in known.items()}
        return replace(
            state,
            events=tuple(json_by_id[id(event)] for event in state.events),
            moves=tuple(json_by_id[id(move)] for move in state.moves),
        )


PAUSE_MS = 50  # The pause in a long poll after a wait that has brought no new entry.
DIGITS_MAX = 18  # The most digits that a number in a request may have. Python's int() raises on thousands of digits.
WAITERS_MAX = 32  # At most this many long polls run at a time.
# The most concurrent API requests for node reports. Each such request makes every node run checks.
REPORT_REQUESTS_MAX = 4
TARGET_CHARS_MAX = 80  # An error message quotes at most this much of what `why` was asked about.


class QueryHandlers:
    """The API's handlers that read the cluster's status, state and history."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._waiters = 0  # How many clients wait for events.
        self._report_requests = 0  # How many clients wait for the nodes' reports.
        self._history = EncodedHistoryCache()

    def routes(self) -> list[http_server.RouteDef]:
        backend = self._backend
        return [
            http_server.get("status", self.status),
            _simple_route("state", lambda: {"schema": 1, "state": self._history.with_encoded_history(backend.state())}),
            _simple_route("situation", backend.situation),
            _simple_route("recent-history", self._recent_history),
            _simple_route("history", lambda: History(moves=backend.state().moves)),
            _simple_route("config", lambda: ConfigAnswer(config=backend.state().config)),
            _simple_route(
                "config/revisions", lambda: Revisions(revisions=(*backend.state().revisions, backend.state().config))
            ),
            _simple_route("scheduled", lambda: Scheduled(scheduled=backend.state().scheduled, at_ms=backend.now_ms())),
            _simple_route("timings", lambda: TimingsAnswer(timings=backend.timings())),
            http_server.get("events", self.events),
            http_server.get("history/{id}", self.move),
            http_server.get("why/{target}", self.why),
            http_server.get("reports", self.reports),
            http_server.get("metrics", self.metrics),
            http_server.get("active/{group}", self.active),
        ]

    def _recent_history(self) -> RecentHistory:
        events, compact = self._backend.state().events, self._backend.situation().state
        return RecentHistory(
            state=replace(compact, moves=compact.moves[-RECENT_MOVES_MAX:]),
            complete_since_ms={group: complete_since_ms(events, group) for group in compact.spec.groups},
        )

    async def status(self, request: http_server.Request) -> http_server.Response:
        query_parameters(request, ())
        return json_response(self._backend.status())

    async def events(self, request: http_server.Request) -> http_server.Response:
        """Return the events after a log index. With `wait_ms`, this is a long poll: it waits until there is one."""
        query = query_parameters(request, ("after", "wait_ms"))
        after = _integer_parameter(query, "after")
        wait_ms = _wait_ms(query)
        state = self._backend.state()
        if wait_ms and not _events_after(state, after):
            state = await self._wait_for_events(after, wait_ms)
        oldest = state.events[0].index if state.events else 0
        # The state keeps only the last EVENTS_KEPT events. This is False if some after `after` may have been dropped.
        complete = len(state.events) < EVENTS_KEPT or oldest <= after
        return json_response(
            Events(events=_events_after(state, after), next=max(after, state.applied), complete=complete)
        )

    async def _wait_for_events(self, after: LogIndex, wait_ms: int) -> ClusterState:
        """Wait up to `wait_ms` for an event after the Raft log index `after`, and return the cluster's state."""
        if self._waiters >= WAITERS_MAX:
            raise http_server.busy(
                f"{WAITERS_MAX} clients are already waiting for events; ask without wait_ms, or later"
            )
        self._waiters += 1
        try:
            deadline_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME) + wait_ms * 1_000_000
            state = self._backend.state()
            while not _events_after(state, after):
                left_ms = (deadline_ns - time.clock_gettime_ns(time.CLOCK_BOOTTIME)) // 1_000_000
                if left_ms <= 0:
                    break
                applied = await self._backend.wait_applied(state.applied, left_ms)
                # No new entry was applied, because the wait timed out or hamaild is stopping. Sleep to avoid a busy
                # loop.
                if applied <= state.applied:
                    await asyncio.sleep(min(left_ms, PAUSE_MS) / 1000)
                state = self._backend.state()
            return state
        finally:
            self._waiters -= 1

    async def move(self, request: http_server.Request) -> http_server.Response:
        query_parameters(request, ())
        move_id = request.match_info["id"]
        if not _is_number(move_id):
            raise http_server.bad_request(f"history/{move_id[:40]}: the id of a move is a number")
        for move in reversed(self._backend.state().moves):
            if move.id == int(move_id):
                return json_response(MoveAnswer(move=move))
        raise http_server.not_found(f"no move {move_id} in the history; 'hamailctl history' lists them")

    async def why(self, request: http_server.Request) -> http_server.Response:
        """Explain the group with the given name, or the event or move with the given number."""
        query_parameters(request, ())
        target = request.match_info["target"]
        state = self._backend.state()
        if target in state.spec.groups or not _is_number(target):
            group = require_group(state, target)
            causes = self._backend.why(group)
            return json_response(Why(group=group, sentences=tuple(map(render_reason, causes)), causes=causes))
        explanation = self._backend.explain_entry(int(target))
        if explanation is None:
            raise http_server.not_found(
                f"the history has no entry {target[:TARGET_CHARS_MAX]}; 'hamailctl events' and 'hamailctl history' "
                "show the numbers of those that it keeps"
            )
        return json_response(explanation)

    async def reports(self, request: http_server.Request) -> http_server.Response:
        """Ask every node for a current report on its machine and its links."""
        query_parameters(request, ())
        if self._report_requests >= REPORT_REQUESTS_MAX:
            raise http_server.busy(
                f"{REPORT_REQUESTS_MAX} clients are already waiting for the nodes' reports; try again in a moment"
            )
        self._report_requests += 1
        try:
            reports, silent = await self._backend.reports()
        finally:
            self._report_requests -= 1
        return json_response(ReportsAnswer(node=self._backend.status().node, reports=reports, silent=silent))

    async def metrics(self, request: http_server.Request) -> http_server.Response:
        text = monitoring_metrics.render(self._backend.status())
        return http_server.Response(body=text.encode(), content_type=monitoring_metrics.CONTENT_TYPE)

    async def active(self, request: http_server.Request) -> http_server.Response:
        """Answer a load balancer's health check: 200 on the node that serves the group, and 503 on all others."""
        group = require_group(self._backend.state(), request.match_info["group"])
        status = self._backend.status()
        owner = next((view.owner for view in status.groups if view.name == group), None)
        active = is_serving(status, group)
        body = ActiveAnswer(group=group, node=status.node, active=active, owner=owner)
        return json_response(body, HTTPStatus.OK if active else HTTPStatus.SERVICE_UNAVAILABLE)


def _simple_route(path: str, body: Callable[[], object]) -> http_server.RouteDef:
    async def handle(request: http_server.Request) -> http_server.Response:
        query_parameters(request, ())
        return json_response(body())

    return http_server.get(path, handle)


def require_group(state: ClusterState, group: GroupName) -> GroupName:
    if group not in state.spec.groups:
        near = did_you_mean(group[:255], state.spec.groups)
        raise http_server.not_found(
            f"no group '{group[:80]}' in this cluster{near}; {_format_names('groups', state.spec.groups)}"
        )
    return group


def require_node(state: ClusterState, node: str) -> str:
    if node not in state.spec.nodes:
        near = did_you_mean(node[:255], state.spec.nodes)
        raise http_server.not_found(
            f"no node '{node[:80]}' in this cluster{near}; {_format_names('nodes', state.spec.nodes)}"
        )
    return node


def _integer_parameter(query: dict[str, str], name: str) -> int:
    text = query.get(name, "0")
    if not _is_number(text):
        raise http_server.bad_request(f"{name}: '{text[:80]}' is not a whole number from 0 up")
    return int(text)


def _wait_ms(query: dict[str, str]) -> int:
    wait_ms = _integer_parameter(query, "wait_ms")
    if wait_ms > WAIT_MS_MAX:
        raise http_server.bad_request(f"wait_ms: {wait_ms} is more than {WAIT_MS_MAX}")
    return wait_ms


def _is_number(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) <= DIGITS_MAX


def _events_after(state: ClusterState, after: LogIndex) -> tuple[Any, ...]:
    return tuple(event for event in state.events if event.index > after)


def _format_names(what: str, names: Iterable[str]) -> str:
    return f"{what}: {', '.join(sorted(names)) or 'none'}"


# The most clients that may wait at once in the long poll GET /v1/changes?seen=MARK&wait_ms=N. That poll returns the
# cluster's status once its fingerprint differs from MARK, the last fingerprint that the client has seen. The poll costs
# almost nothing, because hamaild computes the status every few seconds anyway for notifications.

CHANGE_WAITERS_MAX = 8


def status_fingerprint(status: Status) -> str:
    """Return a hash that changes when a node, a group or an alert changes state.

    Values that change all the time, such as timers, are left out of the hash.
    """
    alerts = [(alert.name, alert.subject, alert.severity, alert.next_step) for alert in status.alerts]
    nodes = [
        (node.alive, node.ready, node.restarting, node.watchdog, *map(bool, node.fence_devices.values()))
        for node in status.nodes
    ]
    groups = [
        (
            *group.resources.values(),
            *(entry.can_take_over for entry in group.candidates),
            *((entry.role, entry.link) for entry in group.copies),
        )
        for group in status.groups
    ]
    return f"{hash((status.applied, status.quorum, *alerts, *nodes, *groups)):x}"


class StatusChangeFeed:
    """Answers the long poll GET /v1/changes, which returns when the cluster's status has changed."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._fingerprint = ""
        self._waiting: set[asyncio.Future[Status | None]] = set()

    def routes(self) -> list[http_server.RouteDef]:
        return [http_server.get("changes", self._handle_request)]

    def status(self) -> Status:
        """Compute and return the cluster's status. If the status has changed, also answer the waiting long polls."""
        status = self._backend.status()
        if (mark := status_fingerprint(status)) != self._fingerprint:
            self._fingerprint = mark
            self._wake_waiters(status)
        return status

    def release_waiters(self) -> None:
        """End all long polls, so that they cannot delay a restart of hamaild."""
        self._wake_waiters(None)

    def _wake_waiters(self, status: Status | None) -> None:
        for waiter in self._waiting:
            if not waiter.done():
                waiter.set_result(status)

    async def _handle_request(self, request: http_server.Request) -> http_server.Response:
        query = query_parameters(request, ("seen", "wait_ms"))
        wait_ms = _wait_ms(query)
        waits = wait_ms and self._fingerprint and query.get("seen") == self._fingerprint
        status = await self._wait_for_change(wait_ms) if waits else self.status()
        return json_response(StatusChange(mark=status_fingerprint(status), status=status))

    async def _wait_for_change(self, wait_ms: int) -> Status:
        if len(self._waiting) >= CHANGE_WAITERS_MAX:
            raise http_server.busy(
                f"{CHANGE_WAITERS_MAX} clients are already waiting for changes; ask without wait_ms, or later"
            )
        waiter: asyncio.Future[Status | None] = asyncio.get_running_loop().create_future()
        self._waiting.add(waiter)
        try:
            async with asyncio.timeout(wait_ms / 1000):
                status = await waiter
        except TimeoutError:
            return self.status()
        finally:
            self._waiting.remove(waiter)
        if status is None:
            raise http_server.not_done("hamaild is stopping or restarting")
        return status

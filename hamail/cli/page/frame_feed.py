"""Keep one current frame (a rendered snapshot of the status page) that all visitors share.

This module queries hamaild as rarely as possible, and only while the page has visitors.
"""

import asyncio
import contextlib
import os
import time
from collections.abc import Sequence
from pathlib import Path

from hamail.api.client import ControlClient, ControlError
from hamail.api.messages import RECENT_MOVES_MAX, RecentHistory
from hamail.cli.page import history_view, status_html
from hamail.cli.page.status_html import EMPTY_PAGE_BYTES, Frame, PagePart, versioned_section
from hamail.cli.views.text_formatting import LocalTimeConverter
from hamail.core.model.base import MINUTE_MS
from hamail.core.model.state import MOVES_KEPT, Move, Phase
from hamail.core.model.status import Status, StatusChange
from hamail.monitoring.alerts.clients import shuts_out_users
from hamail.monitoring.status_summary import summarize
from hamail.system.text.markup import Html, join

# The size limit of the status page. Older moves are left out of the page to stay below this limit.
PAGE_BYTES_MAX = 96_000
ANSWER_TIMEOUT_MS = 4000


class FrameReader:
    """Renders page snapshots (frames) with blocking calls to hamaild, and caches the move history."""

    def __init__(self, control_socket: Path | str) -> None:
        self._socket = control_socket
        self._client = ControlClient(control_socket, ANSWER_TIMEOUT_MS)
        self.status: Status | None = None
        self.error: ControlError | None = None  # The error from the last query to hamaild, or None after a success.
        self._change_mark = ""  # Identifies the last status seen, so that hamaild can wait for a different one.
        self._recent: RecentHistory | None = None
        self._moves: tuple[Move, ...] = ()
        self._time_converter = LocalTimeConverter(lambda: None)
        self._recent_moves_html: list[Html] = []
        self._availability_cache: tuple[object, PagePart] | None = None
        self._last_frame: Frame | None = None

    def read_frame(self, wait_ms: int | None = None) -> Frame:
        """Return a new snapshot of the status page, after waiting up to `wait_ms` for the cluster's status to change.

        If `wait_ms` is None, fetch the status at once.
        """
        try:
            status = self._client.status() if wait_ms is None else self._wait_for_change(wait_ms)
            # `applied` is the position in the Raft log. The history can only have changed if that has changed.
            if self.status is None or status.applied != self.status.applied or self.error is not None:
                self._read_history()
        except ControlError as error:
            self.error = error
            return self._failure_frame(error.reason)
        self.status = status
        self.error = None
        self._last_frame = self._render_frame(status)
        return self._last_frame

    def _wait_for_change(self, wait_ms: int) -> Status:
        client = ControlClient(self._socket, wait_ms + ANSWER_TIMEOUT_MS)
        change = client.get(f"changes?seen={self._change_mark}&wait_ms={wait_ms}", StatusChange)
        self._change_mark = change.mark
        return change.status

    def _read_history(self) -> None:
        """Update the cached cluster state and the cached history of moves.

        Fetching the full history is costly. So do that only if the most recent moves cannot be merged into the cache.
        """
        recent = self._client.recent_history()
        moves = merge_move_history(self._moves, recent.state.moves)
        if moves is None:
            moves = self._client.history().moves
        self._time_converter = LocalTimeConverter(lambda: (recent.state, moves))
        self._recent_moves_html = history_view.render_recent_moves(moves, self._time_converter.convert)
        self._recent = recent
        self._moves = moves

    def _render_frame(self, status: Status) -> Frame:
        summary = summarize(status)
        local = self._time_converter.convert
        parts = [
            versioned_section("top", status_html.header_html(status)),
            versioned_section("failure", Html()),
            versioned_section(
                "headline", join(status_html.headline_html(summary, local), status_html.reminder_html(status))
            ),
            versioned_section("alerts", status_html.alerts_html(summary, status, local)),
            versioned_section("groups", status_html.groups_html(summary, status, local)),
            versioned_section("nodes", status_html.nodes_html(status, local)),
            versioned_section("copies", status_html.copies_html(status, local)),
            versioned_section("readings", status_html.readings_html(status)),
            self._availability_part(status),
        ]
        room = PAGE_BYTES_MAX - EMPTY_PAGE_BYTES - sum(len(part.html.encode()) for part in parts)
        moves_html = history_view.moves_html(self._recent_moves_html, len(self._moves), room)
        parts.insert(-1, versioned_section("moves", moves_html))  # The moves get the room that the other parts leave.
        return Frame(
            status_html.page_title(summary, status), status_html.page_tone(summary), status.at_ms, "", tuple(parts)
        )

    def _availability_part(self, status: Status) -> PagePart:
        """Return the page's availability section. It is recomputed only once a minute while all groups are served."""
        assert self._recent is not None
        all_served = all(group.phase is Phase.ACTIVE and not shuts_out_users(group.clients) for group in status.groups)
        caveat = history_view.availability_caveat(status)
        key = (status.applied, caveat, status.at_ms // MINUTE_MS if all_served else status.at_ms)
        if self._availability_cache is None or self._availability_cache[0] != key:
            state, complete_since_ms = self._recent.state, self._recent.complete_since_ms
            objective = state.spec.objectives.availability
            html = history_view.availability_html(status, self._moves, state.drills, objective, complete_since_ms)
            self._availability_cache = (key, versioned_section("availability", html))
        return self._availability_cache[1]

    def _failure_frame(self, why: str) -> Frame:
        """Return a page snapshot that shows the error, along with the last status from hamaild if there is one."""
        notice = versioned_section("failure", status_html.failure_html(why, self.status))
        if self._last_frame is None:
            top = versioned_section("top", status_html.header_html(None))
            # The first two parts are "top" and "failure". All others stay empty.
            others = [versioned_section(name, Html()) for name in status_html.PARTS[2:]]
        else:
            top, _old_notice, *others = self._last_frame.parts
        return Frame("hamaild does not answer", "bad", round(time.time() * 1000), why, (top, notice, *others))


def merge_move_history(known: Sequence[Move], newest: Sequence[Move]) -> tuple[Move, ...] | None:
    """Return the whole history of moves, made by joining the cached moves (`known`) and the newest moves.

    Return None if there may be a gap between the two lists, or if a cached move may have changed since.
    """
    # hamaild sends at most RECENT_MOVES_MAX of the newest moves, so a shorter list is the whole history.
    if len(newest) < RECENT_MOVES_MAX:
        return tuple(newest)
    keys = [(move.id, move.group, move.started_at_ms) for move in known]
    first = (newest[0].id, newest[0].group, newest[0].started_at_ms)
    if first not in keys:
        return None
    older = known[: keys.index(first)]
    # Find each group's latest cached move. Only these moves can still change, so only they can be out of date.
    latest = {move.group: move for move in older}
    if any(move.result in ("running", "stopped") for move in latest.values()):
        return None
    return (*older, *newest)[-MOVES_KEPT:]


REFRESH_S = 20.0  # The page is rendered again this often, even if nothing changes.
RETRY_S = 1.0  # The pause after hamaild first fails to answer. The pause grows with each failure, up to HEARTBEAT_S.
FRAME_INTERVAL_MIN_S = 0.5
KEEP_POLLING_S = 15.0  # hamaild is still polled for this long after a visitor's last request.
# A browser that waits for an update gets a reply at least this often, even if nothing has changed. So the browser soon
# notices if this server is gone.
HEARTBEAT_S = 5.0
FRESH_WAIT_S = 10.0  # How long a request for the whole page waits for a fresh frame.


class FrameFeed:
    """Keeps the current frame up to date in the background while the page has visitors."""

    def __init__(self, control_socket: Path | str) -> None:
        self._reader = FrameReader(control_socket)
        self._frame: Frame | None = None
        # A random string in every page snapshot's id, so that ids from before a server restart never match new ids.
        self._process_token = os.urandom(4).hex()
        self._frame_count = 0
        self._frame_made_s = self._last_request_s = 0.0
        self._has_visitors = asyncio.Event()
        self._next_frame = asyncio.Event()

    @property
    def frame_id(self) -> str:
        return f"{self._process_token}-{self._frame_count}"

    @property
    def age_ms(self) -> int:
        return round((time.monotonic() - self._frame_made_s) * 1000)

    async def current_frame(self, after: str | None) -> Frame | None:
        """Return the current snapshot of the status page.

        First wait for a new snapshot if the current snapshot is stale, or if the browser already has it. `after` is the
        id of the snapshot that the browser has.
        """
        self._last_request_s = time.monotonic()
        was_idle = not self._has_visitors.is_set()
        self._has_visitors.set()
        is_stale = was_idle or self._frame is None or self.age_ms > (REFRESH_S + 1) * 1000
        if is_stale or after == self.frame_id:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(FRESH_WAIT_S if after is None else HEARTBEAT_S):
                    await self._next_frame.wait()
        return self._frame

    async def run(self) -> None:
        wait_ms = failures = 0
        while True:
            await self._has_visitors.wait()
            began_s = time.monotonic()
            self._frame = frame = await asyncio.to_thread(self._reader.read_frame, wait_ms)
            self._frame_made_s = time.monotonic()
            self._frame_count = self._frame_count + 1
            self._next_frame.set()
            self._next_frame = asyncio.Event()
            failures = failures + 1 if frame.failure else 0
            await asyncio.sleep(
                max(min(failures * RETRY_S, HEARTBEAT_S), began_s + FRAME_INTERVAL_MIN_S - self._frame_made_s)
            )
            if time.monotonic() - self._last_request_s > KEEP_POLLING_S:
                self._has_visitors.clear()
            wait_ms = round(REFRESH_S * 1000) if self._has_visitors.is_set() and not frame.failure else 0

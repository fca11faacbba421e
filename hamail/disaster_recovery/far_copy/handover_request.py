"""The far server's part of a planned takeover: it asks the main site to hand over, and takes that site's queue.

This server has no login there. So the request is a locked file, which the copier learns of from the answers to its
reports, and which ends with the command's process. `handover` has the main site's steps.
"""

import math
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from msgspec.structs import replace

from hamail.admin.mail_store.store import Progress
from hamail.admin.ssh.session import Handler
from hamail.admin.ssh.wire import harmless
from hamail.disaster_recovery.far_copy import protocol
from hamail.disaster_recovery.far_copy.merging.queue_transfer import ArrivingMail
from hamail.disaster_recovery.far_copy.protocol import HandoverProgress, HandoverStage, StoreRecord
from hamail.disaster_recovery.far_copy.state import FarState, Mode, remove_file
from hamail.system import locks
from hamail.system.errors import SetupError
from hamail.system.patience import ExactLimit
from hamail.system.stored_records import RebuildableRecord
from hamail.system.waiting import wait_until

ALIVE_S = 30.0  # A main site that has not reported for this long counts as lost.
SILENCE_S = 60.0  # How long the main site may be silent during its handover.
AT_ONCE = "--at-once"
ACTIVITIES = {
    HandoverStage.PREPARING: "Waiting for the copy to catch up, while the main site still serves",
    HandoverStage.CLOSED: "Waiting for the last mail of the main site, which has closed its ports",
}

_PROGRESS = RebuildableRecord(HandoverProgress, makes_folder=True)  # The main site reports it again.


def _progress_file(state: FarState) -> Path:
    return state.folder / "handover-progress.json"


def _progress(state: FarState) -> HandoverProgress:
    return _PROGRESS.read(_progress_file(state)) or HandoverProgress(id="")


def forget(state: FarState) -> None:
    remove_file(_progress_file(state))


def is_main_site_alive(state: FarState, progress: Progress) -> bool:
    """True if the main site reports once more. This waits only if its last report is recent."""
    heard_ms = state.store_record().heard_ms
    left_s = ALIVE_S - abs(time.time() - heard_ms / 1000)
    if left_s <= 0:
        return False
    progress("Waiting for a report of the main site")
    return wait_until(lambda: state.store_record().heard_ms != heard_ms, ExactLimit(left_s))


@contextmanager
def asking(state: FarState) -> Iterator[str]:
    """Ask the main site to hand over, for as long as the block lasts. Yield the ID of the request."""
    request = secrets.token_hex(8)
    try:
        with locks.published(state.handover_file, request.encode()):
            yield request
    finally:
        state.handover_file.unlink(missing_ok=True)
        if state.is_mere_copy:
            forget(state)


def _next_progress(state: FarState, last: HandoverProgress) -> HandoverProgress | None:
    """Return the main site's next word about its handover, or None if it has been silent for too long."""
    has_spoken = wait_until(lambda: _progress(state) != last, SILENCE_S)
    return _progress(state) if has_spoken else None


def wait_for_all_mail(state: FarState, request: str, show: Progress) -> None:
    """Return when the main site has closed its ports, and this server has all its mail. Raises SetupError."""
    hint = f"It serves again if it runs. Try again, or take over without its newest mail: add {AT_ONCE}"
    last = HandoverProgress(id="")
    while progress := _next_progress(state, last):
        last = progress
        if progress.id != request:
            continue
        if progress.stage is HandoverStage.READY:
            return
        if progress.stage not in ACTIVITIES:
            raise SetupError(f"the main site cannot hand over: {harmless(progress.problem)}", hint)
        show(ACTIVITIES[progress.stage])
    raise SetupError("the main site has fallen silent before it had handed over", hint)


def is_queue_due(state: FarState) -> bool:
    """True if the main site has handed over, and has not yet sent all of its queue."""
    return _progress(state).stage is HandoverStage.READY


def wait_for_queue(state: FarState) -> HandoverProgress | None:
    """Return the last progress once the queue has arrived, or None if the main site has fallen silent."""
    progress: HandoverProgress | None = _progress(state)
    while progress and progress.stage is not HandoverStage.MOVED:
        progress = _next_progress(state, progress)
    return progress


class AbandonedQueue:
    """Delivers the part of the queue that has arrived, if the main site falls silent before it has sent the rest.

    That site has deleted these mails, and may never return. The keeper calls `turn`, which raises HamailError or
    OSError. A mail that the main site could not delete in time arrives twice.
    """

    def __init__(self, state: FarState, clock: Callable[[], float] = time.monotonic) -> None:
        self._state = state
        self._clock = clock
        self._seen = HandoverProgress(id="")
        self._due_s = math.inf

    def turn(self) -> None:
        state = self._state
        progress = _progress(state)
        if progress != self._seen:
            self._seen = progress
            self._due_s = self._clock() + SILENCE_S if progress.stage is HandoverStage.READY else math.inf
        if self._clock() >= self._due_s and _takes_queue(state):
            with _arriving(state) as arriving:
                arriving.enqueue()
                arriving.flush()
            self._due_s = math.inf


def _takes_queue(state: FarState) -> bool:
    return state.mode is Mode.SERVING and not locks.is_locked(state.merge_file)


@contextmanager
def _arriving(state: FarState) -> Iterator[ArrivingMail]:
    with state.locked():
        if not _takes_queue(state):
            raise SetupError("it takes a queue only while it serves, and no merge runs")
        yield ArrivingMail(state.store, state.machine, "the main site")


class HandoverSession:
    """Answers the copier's requests during a planned takeover. The methods raise HamailError or OSError."""

    def __init__(self, state: FarState) -> None:
        self._state = state

    def handlers(self) -> list[Handler]:
        return [
            protocol.HAND_OVER.answered_by(self.hand_over),
            protocol.TAKE_QUEUE.answered_by(self.take_queue),
            protocol.END_QUEUE.answered_by(self.end_queue),
        ]

    def _note(self, progress: HandoverProgress) -> None:
        numbered = replace(progress, turn=_progress(self._state).turn + 1)
        _PROGRESS.write(_progress_file(self._state), numbered)

    def hand_over(self, progress: HandoverProgress) -> StoreRecord:
        record = self._state.store_record()
        if record.handover and progress.id == record.handover and self._state.is_mere_copy:
            self._note(progress)
        return record

    def take_queue(self, mails: dict[str, bytes]) -> None:
        with _arriving(self._state) as arriving:
            arriving.keep(mails)
            self._note(_progress(self._state))

    def end_queue(self) -> None:
        with _arriving(self._state) as arriving:
            arriving.enqueue()
            arriving.flush()
            moved = replace(_progress(self._state), stage=HandoverStage.MOVED)
            self._note(replace(moved, mails=arriving.fetched, problem=" ".join(arriving.warnings())))

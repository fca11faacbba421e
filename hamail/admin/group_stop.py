"""Stops a whole group for a procedure, and starts it again, even if the procedure was killed in between.

A group that an administrator has stopped must stay stopped. So the id of the stop command is saved before it is sent,
and only a stop with that id is ever ended. If the storage has to stay mounted, use `procedure.hold` instead.
"""

from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from hamail.admin.orders import StillUnderWay, unsent_order, wait_for_cluster
from hamail.admin.procedure.exit_codes import CommandFailed, ExitCode
from hamail.admin.procedure.model import Console
from hamail.api.client import ControlClient, new_request_id
from hamail.api.messages import OrderResult
from hamail.core.model.api_requests import StartRequest, StopRequest
from hamail.core.model.base import LogIndex, RequestId
from hamail.core.model.state import ClusterState, Phase
from hamail.core.state.proof_of_stop import nodes_needing_cleanup
from hamail.core.wording import render_reason
from hamail.system import work_records
from hamail.system.stored_records import RebuildableRecord

MOVE_LIMIT_S = 120.0
CLEANUP_LIMIT_S = 30.0


class SentStop(Struct, frozen=True, kw_only=True):
    """The saved record of a stop command that a procedure has sent."""

    request: RequestId
    index: LogIndex = 0  # Its log index, or 0 until known. The cluster remembers only the latest request ids.


_SENT_STOP = RebuildableRecord(SentStop)  # Without this proof, a stop counts as an administrator's.


class GroupStop:
    """A procedure's stop of a group. A file records it, so that a later run can start the group again.

    Every method is safe to repeat, and raises HamailError or OSError.
    """

    def __init__(self, cluster: ControlClient, console: Console, group: str, *, reason: str) -> None:
        self._cluster = cluster
        self._console = console
        self._group = group
        self._reason = reason

    @property
    def _file(self) -> Path:
        return work_records.FOLDER / f"{self._group}.stop"

    def is_ours(self, state: ClusterState) -> bool:
        """True if the group is stopped because a procedure on this machine has stopped it."""
        stopped = state.group(self._group).stopped
        sent = self._load()
        if stopped is None or sent is None:
            return False
        # `stopped.since` is the log index of the command that has stopped the group.
        if sent.index:
            return sent.index == stopped.since
        # The index was not saved, so look it up in the cluster's list of the latest requests.
        return any(request == sent.request and index == stopped.since for request, index, _ in state.requests)

    def stop(self) -> ClusterState:
        """Stop the group, and return once the cluster has verified that it runs nowhere."""
        state = self._cluster.state()
        order = unsent_order(state.applied)
        if state.group(self._group).stopped is None:
            request = new_request_id()
            self._save(SentStop(request=request))
            order = self._cluster.send_order(StopRequest(group=self._group, reason=self._reason, request=request))
            self._save(SentStop(request=request, index=order.index))
        what = f"the stop of {self._group}"
        state = wait_for_cluster(
            self._cluster, self._console, order, self._has_stop_ended, what=what, limit_s=MOVE_LIMIT_S
        )
        self._require_stopped(state)
        return state

    def start_if_ours(self) -> OrderResult | None:
        """Start the group if a procedure on this machine has stopped it. Do not wait for the start."""
        order = None
        if self.is_ours(self._cluster.state()):
            order = self._cluster.send_order(StartRequest(group=self._group, force=True, reason=self._reason))
        self._file.unlink(missing_ok=True)
        return order

    def end(self) -> None:
        """Start the group again, and wait until it runs.

        If an administrator has stopped it, leave it stopped, and wait until it can be started.
        """
        order = self.start_if_ours()
        state = self._cluster.state()
        if state.group(self._group).stopped is not None:
            self._wait_for_cleanup(state)
            self._console.say(f"{self._group} stays stopped until you run: hamailctl start {self._group}")
            return
        # A start is a "move", which is identified by the log index of its command. The group's `move` is the one that
        # is under way, if any. If this run has sent no command, wait for the start that an earlier run may have sent.
        move = order.index if order else state.group(self._group).move

        def has_start_ended(now: ClusterState) -> bool:
            return not move or now.group(self._group).move != move

        order = order or unsent_order(state.applied)
        what = f"the start of {self._group}"
        state = wait_for_cluster(self._cluster, self._console, order, has_start_ended, what=what, limit_s=MOVE_LIMIT_S)
        if state.group(self._group).phase is not Phase.ACTIVE:
            hint = f"Details: hamailctl why {self._group}"
            raise CommandFailed(ExitCode.FAILED, f"{self._group} has not started again", hint)

    def _has_stop_ended(self, state: ClusterState) -> bool:
        group = state.group(self._group)
        has_stopped = group.owner is None
        was_started_again = group.stopped is None
        cannot_stop = group.stuck or group.phase is Phase.BLOCKED
        return has_stopped or was_started_again or cannot_stop

    def _require_stopped(self, state: ClusterState) -> None:
        group = state.group(self._group)
        if group.stopped is None:
            raise CommandFailed(ExitCode.FAILED, f"{self._group} was started again in the meantime")
        if group.owner is not None:
            error = f"{self._group} may still be running on {group.owner}; do not touch its storage"
            hint = f"Details: hamailctl why {self._group}"
            raise CommandFailed(ExitCode.FAILED, error, hint, (render_reason(group.sentence),))

    def _wait_for_cleanup(self, state: ClusterState) -> None:
        """Wait until the group's nodes have verified that none of its resources runs. It cannot start before that."""

        def is_verified(now: ClusterState) -> bool:
            name = self._group
            return not nodes_needing_cleanup(now.spec.groups[name], name, now.group(name), now.node)

        order = unsent_order(state.applied)
        with suppress(StillUnderWay):  # A node that is off verifies nothing.
            wait_for_cluster(self._cluster, self._console, order, is_verified, what="", limit_s=CLEANUP_LIMIT_S)

    def _load(self) -> SentStop | None:
        return _SENT_STOP.read(self._file)

    def _save(self, sent: SentStop) -> None:
        self._file.parent.mkdir(exist_ok=True)
        _SENT_STOP.write(self._file, sent)

"""Lets a procedure hold a group: keep it on this node with its storage mounted and its services stopped (ADR 61).

A restore needs that, for example, so that no mail arrives while it replaces the mailboxes. The executor stops and
starts the services. `work_bans` bans the group from the other nodes, so that it cannot move. A "mark" is a file on the
storage that keeps the services down even after a crash. A "rival" is another node that has begun work on the same group
first.

Every method can be repeated, even by a new process or on another node.
"""

import os
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from hamail.admin import local_node
from hamail.admin.procedure.model import Procedure
from hamail.admin.procedure.work_bans import WorkBans
from hamail.api.client import RequestRefused, SurelyNotDone
from hamail.api.messages import DURATION_MS_MAX
from hamail.config.node_settings import load_node
from hamail.core.model.api_requests import (
    AnyOrder,
    ClearRequest,
    ScopedMaintenanceRequest,
    StartRequest,
    StopRequest,
)
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.manual_takeover import taken_over_by
from hamail.core.model.state import GroupState, Phase
from hamail.core.model.unfinished_work import UnfinishedWork, administrators_ban, work_behind, work_in_log
from hamail.core.state import placement_vetoes
from hamail.core.wording import render_reason
from hamail.system import holds, locks
from hamail.system.errors import SetupError
from hamail.system.holds import Hold
from hamail.system.waiting import wait_until

WAIT_S = 900.0  # A start may include a check of the file system, or the recovery of a database.
POLL_S = 0.2
# These restrictions keep a group away from a node. An administrator has set them, so only an administrator lifts them.
DELIBERATE_VETOES = ("veto.witness", "veto.not_listed", "veto.standby", "veto.banned", "veto.maintenance")


def request_folder() -> Path:
    """Return the folder in which a procedure leaves its requests for the executor, and finds the answers."""
    return load_node(local_node.NODE_CONFIG).executor_dir / holds.FOLDER_NAME


class GroupHold:
    """Keeps a group on this node with its services stopped and its storage mounted, while a procedure works.

    Call `check` while planning. The steps then call `begin`, usually `mark_storage`, `release` and `end`.
    """

    def __init__(self, procedure: Procedure[Any], group: str, *, bans_ms: int = DURATION_MS_MAX) -> None:
        """`bans_ms` is how long the group stays banned from the other nodes.

        Work that never marks the storage may give a short time, so that failovers soon work again if it is killed.
        """
        self._cluster = procedure.cluster
        self._console = procedure.console
        self._group = group
        self._me = local_node.own_name()
        self._bans = WorkBans(self._cluster, group, self._me, bans_ms)
        self._work = UnfinishedWork(
            procedure=procedure.name,
            command=procedure.command,
            node="" if procedure.group else self._me,
            group=group,
            since_ms=int(time.time() * 1000),
        )
        # This stack holds the lock on the file with the request to the executor.
        self._request = procedure.resources.enter_context(ExitStack())
        self._request_id = ""
        self._has_cleared = False  # True once the group's failures have been cleared for another start.
        self.has_given_way = False  # True if a rival was at work first, so that this node has taken its bans back.

    def is_mounted_here(self) -> bool:
        state = self._state()
        return state.phase is Phase.ACTIVE and state.owner == self._me

    def was_begun(self) -> bool:
        """True if an earlier run of this procedure, on any node, has left the group held."""
        work = self.earlier_work()
        return work is not None and work.procedure == self._work.procedure

    def earlier_work(self) -> UnfinishedWork | None:
        """Return the group's unfinished work, from the mark on its storage or else from the cluster's log."""
        mark = holds.read_mark(self._mounts(), self._group) if self.is_mounted_here() else None
        return mark.work if mark else work_in_log(self._state(), self._group)

    def check(self) -> list[str]:
        """Refuse unless the group can be held here. Return what `begin` does besides stopping the services."""
        work = self.earlier_work()
        if work and work.procedure != self._work.procedure:
            raise SetupError(f"{work.procedure} is unfinished on {self._group}", f"Finish it first: {work.command}")
        if node := taken_over_by(self._state()):
            raise SetupError(f"{node} has taken over by hand", "First run there: hamailctl takeover --end")
        status = self._cluster.status()
        if not status.quorum:
            hint = "First start the other nodes, or replace them if they are lost"
            raise SetupError(f"{self._me} cannot reach a majority of the cluster", hint)
        if rival := self._bans.rival():
            raise self._refusal_for(rival)
        if self._me not in (servers := self._cluster.state().spec.groups[self._group].nodes):
            raise SetupError(f"{self._me} never runs {self._group}", f"Run this on {' or '.join(servers)}")
        if not request_folder().is_dir():  # The executor creates it when it starts.
            raise SetupError("hamail-executor does not run", "See why: journalctl -u hamail-executor")
        if self.is_mounted_here():
            return []  # The group runs here already, so only its services have to stop.
        state = self._state()
        owner = state.owner or ""
        if owner != self._me and state.phase is Phase.ACTIVE and status.is_alive(owner):
            raise SetupError(f"the mail is not on {self._me}: {self._group} is active on {owner}, so run this there")
        self._require_right_to_start()
        actions = []
        # `work_behind` returns the work for which a ban or maintenance was set, or None if an administrator set it.
        if state.maintenance and not work_behind(state.maintenance, self._group):
            actions.append(f"end the maintenance of {self._group}")
        if administrators_ban(state.bans.get(self._me), self._group):
            actions.append(f"lift the ban that kept {self._group} from {self._me} before this work began")
        if owner and not status.is_alive(owner):
            actions.append(f"have the cluster make sure that {owner} is off")
        return [*actions, f"start {self._group} on {self._me} without its mail services"]

    def _require_right_to_start(self) -> None:
        state = self._cluster.state()
        if state.maintenance.on:
            hint = "End it first: hamailctl maintenance off"
            raise SetupError(f"{self._group} cannot be started while the cluster is in maintenance", hint)
        is_our_ban = work_behind(self._state().bans.get(self._me), self._group) is not None
        for veto in placement_vetoes.vetoes(state, self._group, self._me):
            if veto.code == "veto.banned" and is_our_ban:
                continue  # `begin` lifts this ban.
            if veto.code in DELIBERATE_VETOES:
                raise SetupError(f"{self._group} cannot be started on {self._me}: {render_reason(veto)}")

    def _refusal_for(self, rival: str) -> SetupError:
        problem = f"{self._work.procedure} is running on {rival} already"
        return SetupError(problem, f"To follow it, run there: {self._work.command}")

    def remember(self, arguments: str) -> None:
        """Keep the arguments with the work from the next `announce` or `mark_storage` on, for a repeated command."""
        self._work = replace(self._work, arguments=arguments)

    def announce(self) -> None:
        """Let the cluster know of the work, and keep the group from moving. Mail keeps running."""
        self._give_way_to_rival()
        self._bans.ban_other_nodes(self._work)
        self._give_way_to_rival()

    def _give_way_to_rival(self) -> None:
        if rival := self._bans.rival():
            self._withdraw_request()
            with suppress(RequestRefused):  # The rival may have lifted its own ban just now.
                self._bans.lift_other_bans(self._work)
            self.has_given_way = True
            raise self._refusal_for(rival)

    def begin(self, keeps_running: tuple[str, ...] = ()) -> None:
        """Return when the storage is mounted here, and all services but `keeps_running` have verifiably stopped.

        Until `mark_storage` is called, the services start again as soon as this process ends.
        """
        self.announce()
        self._publish_request(Hold(work=self._work, keeps_running=keeps_running))
        if not wait_until(self._bring_here, WAIT_S, POLL_S):
            raise SetupError(f"{self._group} has not started on {self._me}", f"See why: hamailctl why {self._group}")
        if problems := self._problems():
            raise SetupError("; ".join(problems))

    def mark_storage(self) -> None:
        """Keep the services down until `release`, even after a kill or a power cut, and on any node."""
        holds.write_mark(self._mounts()[0], self._work)

    def release(self) -> tuple[str, ...]:
        """Let the services run again, and return the errors of those that did not start."""
        if not self.is_mounted_here():
            return ()
        for mount in self._mounts():
            holds.remove_mark(mount)
        self._publish_request(Hold(work=self._work, is_release=True))
        if not wait_until(self._answer, WAIT_S, POLL_S):
            raise SetupError("hamail-executor does not answer", "See why: journalctl -u hamail-executor")
        return self._problems()

    def end(self) -> None:
        """Let the group move again. After this, the cluster no longer knows of the work."""
        self._withdraw_request()
        state = self._state()
        if work_behind(state.maintenance, self._group):
            self._end_maintenance()
        self._bans.lift_own_ban(self._work)
        self._bans.lift_other_bans(self._work)

    def stop_again(self, reason: str) -> None:
        """Take back a `begin` on a group that an administrator had stopped. The storage must be unchanged."""
        if self.is_mounted_here():
            holds.remove_mark(self._mounts()[0])
        if not self._state().stopped:
            self._cluster.send_order(StopRequest(group=self._group, force=True, reason=reason))
        if not wait_until(lambda: self._state().phase is Phase.IDLE, WAIT_S, POLL_S):
            raise SetupError(f"{self._group} has not stopped", f"See why: hamailctl why {self._group}")
        self.end()

    def _state(self) -> GroupState:
        return self._cluster.state().group(self._group)

    def _mounts(self) -> tuple[Path, ...]:
        parts = GroupParts(self._cluster.state().spec.groups[self._group])
        return tuple(sorted({Path(disk.directory) for disk in parts.file_systems}))

    def _bring_here(self) -> bool:
        """Remove what keeps the group from starting on this node. Return True once the executor has answered."""
        self.announce()
        self._bans.lift_own_ban(self._work)
        state = self._state()
        if state.phase is Phase.ACTIVE and state.owner == self._me:
            answer = self._answer()
            return answer is not None and answer.epoch == state.epoch
        self._console.progress(f"Waiting for the storage: {render_reason(state.sentence)}")
        if state.phase is Phase.BLOCKED:
            hint = f"Make sure that {state.owner} is off, then: hamailctl fence confirm {state.owner}"
            raise SetupError(f"nothing proves that {state.owner} has stopped {self._group}", hint)
        if state.maintenance:
            self._end_maintenance()
        if state.stopped:
            self._send_unless_refused(StartRequest(group=self._group, force=True, reason=self._work.command))
        elif state.phase is Phase.IDLE and self._me in state.failed_on:
            self._start_once_more()
        return False

    def _start_once_more(self) -> None:
        """Clear the group's failures once, so that it starts here again. Raises SetupError the second time.

        The group may have failed here only because its services did not start, which now does not matter.
        """
        if self._has_cleared:
            raise SetupError(f"{self._group} cannot start on {self._me}", f"See why: hamailctl why {self._group}")
        self._cluster.send_order(ClearRequest(group=self._group, reason=self._work.command))
        self._has_cleared = True

    def _end_maintenance(self) -> None:
        self._cluster.send_order(ScopedMaintenanceRequest(on=False, group=self._group, work=self._work))

    def _send_unless_refused(self, order: AnyOrder) -> None:
        with suppress(RequestRefused, SurelyNotDone):
            self._cluster.send_order(order)

    def _publish_request(self, hold: Hold) -> None:
        """Replace the request to the executor. The former one stays locked, so there is no moment without a request."""
        self._request_id = os.urandom(8).hex()
        request = holds.REQUEST.encode(replace(hold, id=self._request_id))
        self._request.enter_context(locks.published(holds.request_file(request_folder(), self._group), request))

    def _withdraw_request(self) -> None:
        holds.request_file(request_folder(), self._group).unlink(missing_ok=True)
        self._request.close()

    def _answer(self) -> holds.Answer | None:
        answer = holds.read_answer(request_folder(), self._group)
        return answer if answer and answer.id == self._request_id else None

    def _problems(self) -> tuple[str, ...]:
        answer = self._answer()
        if answer is None:
            raise SetupError(f"{self._group} has been started again meanwhile")
        return answer.problems

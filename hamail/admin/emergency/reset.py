"""`hamailctl node reset` gives this node an empty state file (ADR 14).

A node with an empty state file does not vote until a majority has elected a coordinator without it. If two nodes of
three were reset at once, that would never happen. So a reset is first reserved through the log, and only then checked
for the last time.

The state file is the folder "log" with the file "journal" in it. The old folder is not deleted, but "set aside": its
name gets a suffix. A progress file keeps that suffix, so that a repeated run can tell how far an earlier one has come.
"""

import time
from functools import partial
from pathlib import Path

from msgspec import Struct

from hamail.admin import node_provisioning
from hamail.admin.leaving.single import is_single_server
from hamail.admin.own_units import DAEMON, EXECUTOR
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.admin.setup.migration.service_control import forget_epochs
from hamail.api.client import ControlError, DaemonDown
from hamail.config.node_settings import NodeConfig, load_node
from hamail.config.problem import ConfigError
from hamail.core.model import manual_takeover, node_reset
from hamail.core.model.manual_takeover import TakeoverPlan, TakeoverProgress, TakeoverRequest
from hamail.core.model.node_reset import Reservation, ReservationRequest
from hamail.core.model.status import Status
from hamail.services.base import file_transaction
from hamail.system import work_records
from hamail.system.disk import RealDisk
from hamail.system.dissolve_record import NODE_CONFIG
from hamail.system.errors import SetupError
from hamail.system.stored_records import EssentialRecord
from hamail.system.waiting import wait_until

PROGRESS_FILE = "node-reset.progress"  # It is kept beside the records of unfinished work.
REJOIN_S = 60.0  # How long to wait until the node votes again.
UNCHECKED = (
    "hamaild does not answer, so it could not be checked that the other nodes have a majority without this one. "
    "Make sure that no other node is being reset or restored."
)


class ResetProgress(Struct, frozen=True, kw_only=True):
    """What a repeated run needs to know, and can no longer find out once hamail is stopped."""

    suffix: str  # The former files get this suffix.
    new_cluster: bool
    source: str  # The configuration with which a new cluster begins, or "".
    restarts_executor: bool  # True if the executor is stopped and started together with hamaild.


_PROGRESS = EssentialRecord(ResetProgress, "Remove it, and run the command again")


class ResetResult(Struct, frozen=True, kw_only=True):
    node: str
    votes: bool  # True if the node has caught up already.


class ResetNode(Procedure[ResetResult]):
    """The procedure of `hamailctl node reset`. With `new_cluster`, this node begins a new cluster after a takeover."""

    name = "node reset"
    detached = True

    _config: NodeConfig
    _progress: ResetProgress

    def __init__(self, context: Context, *, new_cluster: bool = False) -> None:
        super().__init__(context)
        self._new_cluster = new_cluster
        self._is_repeated = False  # True if an earlier run was interrupted.
        self._is_single = False  # A single server has nobody to catch up with, so it gets a new log.
        self._is_reserved = False
        self._has_stopped = False  # True once hamail may have been stopped, after which nothing is undone.
        self._votes = False  # True once this node votes again.

    @property
    def command(self) -> str:
        return "hamailctl node reset --new-cluster" if self._new_cluster else "hamailctl node reset"

    @property
    def _needs_new_log(self) -> bool:
        return self._new_cluster or self._is_single

    def check(self) -> Plan:
        try:
            self._config = load_node(self.machine.path(NODE_CONFIG))
        except ConfigError as error:
            raise SetupError(str(error)) from None
        self._is_single = is_single_server(self.machine)
        self._is_repeated = bool(work_records.find(self.name))
        earlier = self._earlier_progress()
        if self._is_repeated and earlier is None:
            return Plan(steps=())  # The earlier run was interrupted after its last step.
        if earlier and self._set_aside_path("log", earlier).exists():  # That run has already renamed the state file.
            return self._plan_to_finish(earlier)
        is_checked = self._check_cluster(earlier)
        self._progress = self._new_progress(earlier, is_checked)
        if self._new_cluster:
            question = "Begin a new cluster? The other machines must NEVER start again with their old disks."
        else:
            question = f"Replace the state file of {self._config.node} with an empty one?"
        steps = [
            Step("Reserving the reset", self._reserve),
            Step("Checking again", partial(self._check_again, earlier, is_checked), changes=False),
            Step("Saving the plan", self._save_progress),
            *self._steps_to_replace(),
            *self._steps_to_start(),
        ]
        return Plan(steps=steps, warnings=() if is_checked or self._is_single else [UNCHECKED], question=question)

    def undo(self) -> bool:
        if self._has_stopped:
            return False
        self._release()
        if not self._is_repeated:
            _progress_file().unlink(missing_ok=True)
        return True

    def result(self) -> ResetResult:
        return ResetResult(node=self._config.node, votes=self._votes)

    def _earlier_progress(self) -> ResetProgress | None:
        """Return what an interrupted run has saved, or None. Refuse to finish a reset of the other kind."""
        earlier = _PROGRESS.read(_progress_file()) if self._is_repeated else None
        if earlier is None:
            return None
        if earlier.new_cluster != self._new_cluster and self._set_aside_path("log", earlier).exists():
            raise SetupError("another kind of reset is unfinished here", "hamailctl status shows how to finish it")
        return earlier

    def _new_progress(self, earlier: ResetProgress | None, is_checked: bool) -> ResetProgress:
        """Return the progress to save. `is_checked` is False if hamaild is down, and so could not be asked."""
        source = ""
        if self._new_cluster:
            source = earlier.source if earlier and not is_checked else self._newest_configuration()
        # A takeover goes on during the reset for a new cluster, so its executor must keep running.
        had_executor = self.machine.is_unit_active(EXECUTOR) or bool(earlier and earlier.restarts_executor)
        return ResetProgress(
            suffix=self._unused_suffix(),
            new_cluster=self._new_cluster,
            source=source,
            restarts_executor=had_executor and not self._new_cluster,
        )

    def _unused_suffix(self) -> str:
        suffix = f"{node_reset.SET_ASIDE_PREFIX}{time.strftime('%Y%m%d-%H%M%S')}"
        while self._state_file(f"log.{suffix}").exists():
            suffix += "-again"
        return suffix

    def _plan_to_finish(self, earlier: ResetProgress) -> Plan:
        self._progress = earlier
        self._has_stopped = True
        steps = []
        # Without this file, the earlier run has not created the empty state file yet.
        if not (self._state_file("log") / "journal").exists():
            steps += self._steps_to_replace()
        steps += self._steps_to_start()
        return Plan(steps=steps, heading=f"The interrupted reset of {self._config.node} is finished now.")

    def _steps_to_replace(self) -> list[Step]:
        return [
            Step("Stopping hamail", self._stop, no_return=True),
            Step("Setting the state file aside", self._set_files_aside),
            Step("Creating an empty state file", self._create_state_file),
        ]

    def _steps_to_start(self) -> list[Step]:
        return [
            Step("Starting hamail", self._start, no_return=True),
            Step("Waiting until this node votes again", self._release_once_voting),
            Step("Deleting the plan", lambda: _progress_file().unlink(missing_ok=True)),
        ]

    def _status(self) -> Status | None:
        try:
            return self.cluster.status()
        except ControlError:
            return None

    def _check_cluster(self, earlier: ResetProgress | None) -> bool:
        """Refuse a reset that the cluster cannot afford. Return False if hamaild is down, and nothing was checked.

        The reset is allowed then, because it is the way to repair a hamaild that does not start.
        """
        status = self._status()
        if status is None and self._new_cluster and not (earlier and earlier.new_cluster):
            raise DaemonDown("hamaild does not answer, so the configuration is unknown. Try: systemctl status hamaild")
        if status is None:
            return False
        if self._new_cluster:
            self._require_others_lost(status)
        elif not self._is_single:
            _require_dispensable(status)
        return True

    def _check_again(self, earlier: ResetProgress | None, was_checked: bool) -> None:
        is_checked = self._check_cluster(earlier)
        if was_checked and not is_checked:
            raise DaemonDown("hamaild has stopped answering since the plan was shown; repeat this command")

    def _taken_groups(self) -> tuple[str, ...]:
        return tuple(self.cluster.get(manual_takeover.API_PATH, TakeoverProgress).groups)

    def _require_others_lost(self, status: Status) -> None:
        """Refuse a new cluster unless this node has taken over and no other node answers.

        The takeover shows that this node has the data.
        """
        if not self._taken_groups():
            raise SetupError("a new cluster begins on the server that has taken over", "First: hamailctl takeover")
        for node in status.nodes:
            if node.alive and node.name != status.node:
                hint = "Hand back instead: hamailctl takeover --end"
                if node_reset.is_rejoining(node.cause):
                    hint = "To keep the cluster, see: hamailctl status. To give it up, switch the other machines off"
                raise SetupError(f"{node.name} is not lost: its hamaild answers", hint)

    def _newest_configuration(self) -> str:
        request = TakeoverRequest(action="look", groups=self._taken_groups())
        return self.cluster.post(manual_takeover.API_PATH, request, TakeoverPlan).source

    def _reserve(self) -> None:
        """Reserve the reset in the cluster's log, so that no other node is reset at the same time.

        A node that does not vote anyway needs no reservation, and may be unable to write one.
        """
        status = self._status()
        if self._needs_new_log or status is None or not _has_vote(status):
            return
        self._is_reserved = True
        holder = self.cluster.post(node_reset.RESERVATION_PATH, ReservationRequest(reserve=True), Reservation).holder
        if holder not in (None, status.node):
            hint = f"Reset one node at a time. Wait until hamailctl status shows that {holder} is ready"
            raise SetupError(f"{holder} is being reset, and two nodes without a vote would stop mail", hint)

    def _release(self) -> None:
        if not self._is_reserved and not self._is_repeated:
            return
        try:
            self.cluster.post(node_reset.RESERVATION_PATH, ReservationRequest(reserve=False), Reservation)
        except ControlError as error:
            minutes = node_reset.RESERVATION_MS // 60_000
            self.console.warn(f"The reset stays reserved for up to {minutes} minutes: {error.reason}")

    def _save_progress(self) -> None:
        work_records.FOLDER.mkdir(exist_ok=True)
        _PROGRESS.write(_progress_file(), self._progress)

    def _units(self) -> list[str]:
        return [EXECUTOR, DAEMON] if self._progress.restarts_executor else [DAEMON]

    def _stop(self) -> None:
        """Stop hamail's services. The executor cleanly stops any resources that are still running."""
        self._has_stopped = True
        self.machine.systemd.stop(*reversed(self._units()))

    def _state_file(self, name: str) -> Path:
        return self.machine.path(str(self._config.state_dir)) / name

    def _set_aside_path(self, name: str, progress: ResetProgress) -> Path:
        return self._state_file(f"{name}.{progress.suffix}")

    def _set_files_aside(self) -> None:
        if self._progress.source:
            cluster_file = self.machine.path(str(self._config.cluster_file))
            file_transaction.replace_contents(cluster_file, self._progress.source.encode())
        # Only a new cluster counts its epochs from the start. The log goes first, because a node that has its log but
        # not its barred epochs could renew a lease that it has declared expired.
        names = ("log", "barred", "served") if self._needs_new_log else ("log",)
        for name in names:
            file = self._state_file(name)
            target = self._set_aside_path(name, self._progress)
            if file.exists() and not target.exists():
                file.rename(target)
                RealDisk().sync_directory(file.parent)
        if self._is_single:
            forget_epochs(self.machine, self._state_file(""))

    def _create_state_file(self) -> None:
        layout = node_provisioning.FileLayout(self.machine.path(NODE_CONFIG).parent)
        node_provisioning.initialise_journal(layout, rejoining=not self._needs_new_log)

    def _start(self) -> None:
        self.machine.systemd.start(*self._units())

    def _release_once_voting(self) -> None:
        def votes() -> bool:
            status = self._status()
            return status is not None and status.quorum and _has_vote(status)

        if self._new_cluster or not (self._is_reserved or self._is_repeated or self._is_single):
            return
        self._votes = wait_until(votes, REJOIN_S)
        if self._votes:
            self._release()


def _progress_file() -> Path:
    return work_records.FOLDER / PROGRESS_FILE


def _has_vote(status: Status) -> bool:
    if status.fault or status.own_node is None:
        return False
    return not node_reset.is_rejoining(status.own_node.cause)


def _require_dispensable(status: Status) -> None:
    """Refuse while this node runs a group, or while the other nodes need its vote for a majority."""
    for group in status.groups:
        if group.held:
            raise SetupError(f"{group.name} is running on this node", f"Move it first: hamailctl standby {status.node}")
    if status.own_node is not None and manual_takeover.groups_taken_over(status.own_node.cause):
        raise SetupError(f"{status.node} has taken over by hand", "First: hamailctl takeover --end")
    others = [node for node in status.voters if node.name != status.node and node.alive and node.ready]
    if _has_vote(status) and len(others) * 2 <= len(status.voters):
        raise SetupError(
            "the other nodes have no majority without this one, so mail would stop and it could not catch up",
            "First get the others ready; hamailctl status shows how",
        )

"""hamail:drbd runs a disk that DRBD mirrors between two nodes.

If a primary acknowledged writes that its peer lacks, a failover to that peer would lose mail. So DRBD freezes all
writes when the link to the peer fails, and the agent lets them continue only after the cluster's log has recorded the
other copy as outdated. An outdated copy is promoted only by force. A frozen primary that has to stop fails its pending
writes instead of completing them. docs/reference/copies.md has the details.

The primary is the node whose disk is in use, and its peer is the other node. To promote a node is to make it the
primary, and to seed its disk is to overwrite that with a full copy of the primary's.
"""

import os
import re
import signal
import time
from collections.abc import Callable

from hamail.ocf import commands, replica, saved_state, systemd_units
from hamail.ocf.agent import Action, Agent, Call
from hamail.ocf.codes import Code, Failure
from hamail.ocf.parameters import Parameter
from hamail.ocf.replica import Data, Mistake, Role
from hamail.services.base import redaction
from hamail.services.drbd import settings
from hamail.services.drbd.settings import loaded_major_version, minor_of
from hamail.services.drbd.state import (
    LOST_DISK_STATES,
    UNREADABLE,
    DrbdFlags,
    DrbdState,
    copy_report,
    is_running,
    parse,
    update_flags,
)
from hamail.services.storage_safety import restore_detection
from hamail.services.storage_safety.containers import describe_processes
from hamail.system.open_files import device_writers, run_process_search_in_child
from hamail.system.patience import stretched_s
from hamail.system.processes import ancestors, send_signal
from hamail.system.programs import Result
from hamail.system.timed_probe import ProbeFailed, ProbeHung

CONFIG_PATHS = (settings.MAIN_FILE, settings.FOLDER)
POLL_S = 0.05
MIN_TIMEOUT_S = 2.0
HANDLER_WAIT_S = 2.0  # How long to wait for DRBD's fence-peer handler to release frozen writes.
CONNECT_WAIT_S = 5.0
DETACH_WAIT_S = 1.0  # The wait is short, because a disk that hangs is never detached, and the stop must go on.
# How long to wait until no process has the DRBD device open. udev opens the device briefly after the last writer has
# closed it.
CLOSE_WAIT_S = 3.0


class DrbdResource:
    """One DRBD resource during one action of the agent. `terms` are hamail's instructions for this node's replica."""

    def __init__(self, call: Call) -> None:
        self.call = call
        self.name = call.text("resource")
        self.device = call.text("device")
        self.minor = str(settings.minor_of(self.device))
        self.terms = replica.terms(call)
        # Flag files that keep facts about the resource between the agent's actions. Each is true while its file exists.
        self.notes = DrbdFlags(self.name)

    @property
    def may_write_alone(self) -> bool:
        """True if the cluster's log records the peer's disk as outdated, or the peer has left the group.

        This is hamail's instruction. The flag file `notes.may_write_alone` passes it on to DRBD's fence-peer handler.
        """
        return bool(self.terms.nodes) and not self.terms.wait_for

    def monitor(self) -> Code:
        """Report the role and the state of this node's disk to the executor."""
        state = self._read_state()
        if not state.role and self.terms.nodes and loaded_major_version():
            # DRBD is down, so read the disk's state from its metadata. hamail needs the real state even now, because it
            # may promote the last primary again and then record the peer's disk as outdated.
            done = self._run_unchecked("drbdadm", "dstate", self.name)
            own_disk_state = done.stdout.partition("/")[0]  # The output is like "UpToDate/DUnknown".
            state = DrbdState(stored_disk_state=UNREADABLE if done.code else own_disk_state)
        return self._report(state)

    def validate(self) -> None:
        self._load_module()
        self._check_config_files()
        if not os.access(settings.HANDLER, os.X_OK):
            raise Failure(Code.INSTALLED, f"{settings.HANDLER} is missing: install hamail's package")

    def start(self) -> None:
        """Bring the resource up as a secondary. Only `promote` makes it the primary."""
        self._load_module()
        self._update_addresses()
        state = self._read_state()
        if state.primary:
            self.demote()
            state = self._read_state()
        if not is_running(state, self.notes):
            self._check_config_files(remembered=True)  # Unchanged files are not read again.
            self._bring_up(state)

    def stop(self) -> None:
        self.demote()
        self._take_down(self._read_state())

    def promote(self) -> None:
        """Make this node the primary: either in sync with its peer, or alone if the cluster's log allows that."""
        self._update_addresses()
        self._check_config_files(remembered=True)
        state = self._read_state()
        # A node that is the primary already only needs the current instructions.
        if state.primary and state.disk == "UpToDate":
            self._check_kernel_config()
            self._apply_wait_policy(state)
            return
        self._require_promotable(state)
        if self.terms.forced:
            # A forced promotion uses an outdated disk. Note that, so that Dovecot reuses no UIDs that clients saw.
            for directory in self.call.meta("hamail_mounts").splitlines():
                restore_detection.record_lost_writes(directory)
        try:
            state = self._promote_without_peer(state) if self.may_write_alone else self._promote_in_sync(state)
        except Failure:
            self.notes.clear_promotion_flags()
            raise
        # This disk is now the reference, so an earlier failure, split brain or difference no longer counts against it.
        self.notes.disk_failed.remove()
        self.notes.split_brain.remove()
        self.notes.differs.remove()
        self._connect(state)

    def replicate(self) -> Code:
        """Apply hamail's current instructions on whether writes wait for the peer, and report the state."""
        self._update_addresses()
        was_alone = bool(self.notes.may_write_alone)
        if not self.may_write_alone:
            # Withdraw DRBD's permission to write without its peer. Do this before reading DRBD's state, because a state
            # that was read earlier would not prove that writes wait for the peer.
            self.notes.may_write_alone.remove()
        state = self._read_state()
        # A primary follows the instructions, unless the agent has detached its disk in order to stop it.
        if state.primary and not self.notes.detached:
            still_waits_for_peer = not was_alone and state.in_sync
            if self.may_write_alone and (state.needs_resync or still_waits_for_peer):
                self._permit_writing_alone()
                # Disconnect. Either DRBD has not yet noticed that the peer is lost, so writes still wait for it, or a
                # verification has found differing blocks, which DRBD copies only after a reconnect.
                state = self._disconnect()
            state = self._apply_wait_policy(state)
            if state.in_sync and not self.may_write_alone:
                self._check_kernel_config()
        elif is_running(state, self.notes) and self._data_condition(state) is not Data.DIVERGED:
            self._connect(state)  # A secondary reconnects, unless its data conflicts with the primary's.
        # A checksum option that a verification has left behind would keep DRBD from connecting.
        if state.role and not state.connected:
            self._unset_verify_algorithm()
        self._report(state)
        return Code.SUCCESS

    def abort(self) -> None:
        """Stop the primary's writes in an emergency. This must be fast, because hamail retries after about a second."""
        promoted = bool(self.notes.promoted)
        self.notes.clear_promotion_flags()
        if promoted or self._read_state().primary:
            # Disconnect first, because the link may be dead although DRBD has not noticed yet. After a disconnect, DRBD
            # freezes writes either at once or not at all, so no freeze can begin later.
            self._fail_frozen_writes(self._disconnect())

    def demote(self) -> None:
        self.notes.clear_promotion_flags()
        state = self._read_state()
        if state.primary and state.suspended:
            self.abort()
            state = self._read_state()
        if state.role and self.notes.detached:
            self._retry_while_device_open("down", self.name)
        elif state.primary:
            self._retry_while_device_open("secondary", self.name if loaded_major_version() >= 9 else self.minor)

    def seed(self) -> None:
        """Create new DRBD metadata, so that DRBD overwrites the local disk with a full copy of the primary's disk."""
        self._load_module()
        self._check_config_files()
        state = self._read_state()
        if state.primary or self.terms.primary in {"", self.terms.node}:
            raise Failure(Code.GENERIC, f"{self.name} is only seeded while another node is its primary")
        self._take_down(state)
        self._run("drbdadm", "create-md", "--force", self.name)
        self.notes.differs.remove()
        self._bring_up(DrbdState())

    def _take_down(self, state: DrbdState) -> None:
        if state.role:
            self.notes.detached.create()
            self._run("drbdsetup", "down", self.name)

    def _bring_up(self, state: DrbdState) -> None:
        self._take_down(state)
        self.notes.detached.create()
        self.notes.split_brain.remove()
        try:
            self._run("drbdadm", "up", self.name)
        except Failure:
            self._run_unchecked("drbdsetup", "down", self.name)
            raise
        self.notes.detached.remove()

    def _promote_without_peer(self, state: DrbdState) -> DrbdState:
        if state.connection not in {"StandAlone", "Connecting"}:
            # Without a disconnect, the promotion would wait for an answer from the peer, which may be dead. If the peer
            # is a former primary that still runs, the disconnect freezes its writes.
            state = self._disconnect()
        elif state.disk == "Outdated" and state.connection != "StandAlone":
            state = self._disconnect()  # Keep a resync from starting before the forced promotion below.
        self._require_promotable(state)
        self._permit_writing_alone()
        try:
            self._make_primary(*(["--force"] if state.disk == "Outdated" else []))
        except Failure:
            if state.connection == "StandAlone":
                raise
            # A former primary that still runs may have connected meanwhile, and DRBD refuses a second primary.
            return self._promote_without_peer(self._disconnect())
        return state

    def _promote_in_sync(self, state: DrbdState) -> DrbdState:
        self.notes.may_write_alone.remove()
        if not state.in_sync:
            self._connect(state)
            state = self._poll_until(lambda current: current.in_sync, CONNECT_WAIT_S)
        if not state.in_sync:
            raise Failure(
                Code.GENERIC,
                f"DRBD resource {self.name} is not in sync with the other node ({state.connection}, its disk "
                f"{state.peer_disk}), whose copy hamail has not recorded as outdated",
            )
        self._check_kernel_config()
        self.notes.promoted.create()
        self._make_primary()
        return state

    def _make_primary(self, *options: str) -> None:
        self._run("drbdsetup", "primary", self.name if loaded_major_version() >= 9 else self.minor, *options)

    def _permit_writing_alone(self) -> None:
        self.notes.may_write_alone.create()
        self.notes.promoted.create()

    def _apply_wait_policy(self, state: DrbdState) -> DrbdState:
        """Make the primary's writes wait for the peer, unless the cluster's log allows writing without the peer."""
        if self.may_write_alone:
            self._permit_writing_alone()
            if state.frozen:
                state = self._poll_until(lambda current: not current.frozen, HANDLER_WAIT_S)
            # Writes are still frozen, so the fence-peer handler has exited without releasing them. DRBD does not call
            # the handler again, so resume I/O here.
            if state.frozen:
                self._run("drbdsetup", "resume-io", self.minor)
                state = self._read_state()
        else:
            self.notes.may_write_alone.remove()
            self.notes.promoted.create()
        self._connect(state)
        return state

    def _fail_frozen_writes(self, state: DrbdState) -> None:
        """Make the frozen writes of a disconnected primary fail with an I/O error.

        The backing disk is detached before I/O resumes, so that DRBD cannot start a new data generation (UUID) on it.
        It would later take that for a split brain.
        """
        if not (state.primary and state.suspended):
            return
        self._kill_writers()
        self.notes.detached.create()
        # Detach the disk instead of using DRBD 9's `secondary --force`. That command forgets the frozen writes, so the
        # two nodes' disks would differ without DRBD knowing.
        if state.disk not in LOST_DISK_STATES:
            self._run("drbdsetup", "detach", self.minor, "--force")
        # A forced detach returns while the disk is still "Failed", and in that state DRBD can still write to it.
        end_s = time.monotonic() + stretched_s(DETACH_WAIT_S)
        while self._read_state().disk != "Diskless" and time.monotonic() < end_s:
            time.sleep(POLL_S)
        self._run("drbdsetup", "resume-io", self.minor)

    def _kill_writers(self) -> None:
        """Kill the processes that write to the device, so that none of them sees a frozen write succeed.

        When DRBD resumes, it reports success for a write that had reached the local disk, even if that disk has been
        detached since. But the peer lacks that write. A killed process remains in the kernel until its write ends, but
        never runs its own code again.
        """
        device = self.device
        spared = ancestors()
        try:
            writers = run_process_search_in_child(lambda: device_writers(device), self._command_timeout_s())
        except (ProbeHung, ProbeFailed) as error:
            raise Failure(Code.GENERIC, f"cannot find the users of {device} ({error}), so it stays frozen") from None
        if users := [process for process in writers if process.pid not in spared]:
            send_signal(users, signal.SIGKILL)
            self.call.warn(f"{device} is frozen and has to stop; killed its users: {describe_processes(users)}")

    def _retry_while_device_open(self, *arguments: str) -> None:
        end_s = time.monotonic() + stretched_s(CLOSE_WAIT_S)
        while True:
            try:
                self._run("drbdsetup", *arguments)
                return
            except Failure:
                if time.monotonic() > end_s:
                    raise
            time.sleep(POLL_S)

    def _update_addresses(self) -> None:
        """If a node has a new address, disconnect and update the resource file. The caller connects again."""
        if moved := settings.changed_addresses(self.name, self.terms):
            is_up = bool(self._read_state().role)
            if is_up:
                self._disconnect()
            if is_up and loaded_major_version() >= 9:
                self._run_unchecked("drbdadm", "del-path", self.name)
            settings.replace_addresses(self.name, moved)
            if is_up and loaded_major_version() >= 9:
                self._run_unchecked("drbdadm", "new-path", self.name)
        settings.remember_addresses(self.name, self.terms)

    def _connect(self, state: DrbdState) -> None:
        if state.connection == "StandAlone":
            done = self._run_unchecked("drbdadm", "connect", self.name)
            if done.code:
                self.call.warn(f"DRBD resource {self.name} cannot connect: {done.output}")

    def _unset_verify_algorithm(self) -> None:
        """Unset DRBD's verify-alg option if `hamailctl copies verify` has left it set in the kernel.

        While the option is set, DRBD refuses to connect to a peer that does not have it.
        """
        shown = self._run_unchecked("drbdsetup", "show", self.name).stdout
        if settings.verify_algorithm(shown, self.name):
            configured = settings.verify_algorithm(self._run_unchecked("drbdadm", "dump").stdout, self.name)
            if not configured:
                self._run_unchecked(
                    "drbdsetup", "net-options", *settings.connection_arguments(shown, self.name), "--verify-alg="
                )

    def _disconnect(self) -> DrbdState:
        done = self._run_unchecked("drbdadm", "disconnect", "--force", self.name)
        # Fall back to drbdsetup. drbdadm fails if this host has lost its IP address, as after a cable was pulled.
        if done.code:
            connection = settings.connection_arguments(self._run("drbdsetup", "show", self.name), self.name)
            done = self._run_unchecked("drbdsetup", "disconnect", *connection, "--force")
        state = self._read_state()
        if state.connection != "StandAlone":
            raise Failure(Code.GENERIC, f"DRBD resource {self.name} does not disconnect: {done.last_line}")
        return state

    def _require_promotable(self, state: DrbdState) -> None:
        if not is_running(state, self.notes):
            raise Failure(Code.GENERIC, f"DRBD resource {self.name} is not started")
        report = copy_report(state, self.terms, self.notes)
        if report.data is Data.PARTIAL or (report.data is not Data.WHOLE and not self.terms.forced):
            raise Failure(Code.GENERIC, f"DRBD resource {self.name} is not promoted: {report.detail}")

    def _check_config_files(self, remembered: bool = False) -> None:
        """Raise Failure if DRBD's files have an unsafe setting. With `remembered`, unchanged files are not reread."""
        note = f"drbd-{self.name}"
        dump = saved_state.cached_result(note, *CONFIG_PATHS) if remembered else None
        if dump is None:
            mark = saved_state.fingerprint(*CONFIG_PATHS)
            dump = self._run("drbdadm", "dump", code=Code.ARGUMENTS)
            saved_state.cache_result(note, dump, mark)
        _refuse_unsafe(settings.mistakes(dump, self.name, self.device, loaded_major_version()))

    def _check_kernel_config(self) -> None:
        _refuse_unsafe(
            settings.kernel_mistakes(self._run("drbdsetup", "show", self.name), self.name, loaded_major_version())
        )

    def _load_module(self) -> None:
        """Load the kernel module through systemd, because agents may not load modules themselves."""
        commands.require_program("drbdadm")
        if not loaded_major_version():
            systemd_units.systemctl(["start", "modprobe@drbd.service"], self.call.remaining_s())
        if not loaded_major_version():
            raise Failure(Code.INSTALLED, "the kernel module drbd cannot be loaded: run `modprobe drbd` to see why")

    def _read_state(self) -> DrbdState:
        state = DrbdState()
        if loaded_major_version():
            events = self._run("drbdsetup", "events2", "--now", "--statistics", self.name, code=Code.UNKNOWN)
            state = parse(events)
        update_flags(self.notes, state)
        return state

    def _poll_until(self, reached: Callable[[DrbdState], bool], seconds: float) -> DrbdState:
        end_s = time.monotonic() + min(stretched_s(seconds), self.call.remaining_s(3))
        while True:
            time.sleep(POLL_S)
            state = self._read_state()
            if reached(state) or time.monotonic() > end_s:
                return state

    def _data_condition(self, state: DrbdState) -> Data:
        return copy_report(state, self.terms, self.notes).data

    def _report(self, state: DrbdState) -> Code:
        report = copy_report(state, self.terms, self.notes)
        code = replica.report(self.call, report)
        return Code.FAILED_PROMOTED if report.role is Role.FAILED else code

    def _command_timeout_s(self) -> float:
        """Return the action's remaining time, but at least MIN_TIMEOUT_S, as an emergency stop has almost none left."""
        return max(self.call.remaining_s(), MIN_TIMEOUT_S)

    def _run_unchecked(self, *argv: str) -> Result:
        done = commands.run(list(argv), self._command_timeout_s())
        stdout, stderr = map(redaction.without_secret, (done.stdout, done.stderr))
        return Result(done.program, done.code, stdout.encode(), stderr)

    def _run(self, *argv: str, code: Code = Code.GENERIC) -> str:
        done = self._run_unchecked(*argv)
        if done.code:
            output = " ".join((done.stderr or done.stdout).split())[-400:]
            raise Failure(code, f"{' '.join(argv)} failed: {output} (rc {done.code})")
        return done.stdout


def _refuse_unsafe(mistakes: list[Mistake]) -> None:
    for mistake in mistakes:
        if mistake.unsafe:
            raise Failure(Code.ARGUMENTS, f"{mistake.text}: {mistake.remedy}")


def resource_name_problem(text: str) -> str:
    if text == "all" or not re.fullmatch(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,127}", text):
        return "must be the name of one DRBD resource, such as r0"
    return ""


def device_problem(text: str) -> str:
    return "must be a DRBD device such as /dev/drbd0" if minor_of(text) is None else ""


AGENT = Agent(
    name="drbd",
    version="1.0",
    short="disk mirrored by DRBD 8.4 or 9",
    long="Runs a DRBD resource as the primary on the active node and as a secondary on the other node. When the "
    "primary loses its peer, writes hang until hamail has recorded the other copy as outdated. The resource needs "
    "protocol C, fencing resource-and-stonith and hamail's fence-peer handler.",
    parameters=(
        Parameter(
            name="resource", short="name of the DRBD resource", required=True, unique=True, check=resource_name_problem
        ),
        Parameter(name="device", short="device, such as /dev/drbd0", required=True, unique=True, check=device_problem),
    ),
    start=Action(run=lambda call: DrbdResource(call).start(), timeout_s=120),
    stop=Action(run=lambda call: DrbdResource(call).stop(), timeout_s=60),
    monitor=Action(run=lambda call: DrbdResource(call).monitor(), timeout_s=20, interval_s=10, depth=0),
    validate=Action(run=lambda call: DrbdResource(call).validate(), timeout_s=20),
    more={
        "promote": Action(run=lambda call: DrbdResource(call).promote(), timeout_s=60),
        "demote": Action(run=lambda call: DrbdResource(call).demote(), timeout_s=60),
        "replicate": Action(run=lambda call: DrbdResource(call).replicate(), timeout_s=20),
        "abort": Action(run=lambda call: DrbdResource(call).abort(), timeout_s=20),
        "seed": Action(run=lambda call: DrbdResource(call).seed(), timeout_s=300),
    },
)

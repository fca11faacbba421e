"""Turns a shutdown of this machine, or of hamail, into a switchover.

The node announces that it is leaving, stops its groups, and passes on the role of coordinator. The shutdown waits as
long as `why_shutdown_waits` returns a reason. This module also moves the groups away from a node whose disk is full or
hangs.
"""

from hamail.core.decide import leaving_copies, placement
from hamail.core.model import log_commands as c
from hamail.core.model.base import Epoch, GroupName, NodeName
from hamail.core.model.reason import Reason, reason
from hamail.core.model.state import Phase
from hamail.core.node.engine_interfaces import EngineContext, LocalMachine
from hamail.core.node.maintenance import MaintenanceSwitch
from hamail.core.quorum import failure_detector
from hamail.core.quorum.lease import MS
from hamail.core.state.proof_of_stop import HELD_PHASES
from hamail.core.state.shutdown_reasons import describe_in_progress
from hamail.core.timing import stretched_ms

APPLIED_LAG_MAX = 8  # A node may be this many log entries behind and still be made the coordinator.


def better_coordinator(ctx: EngineContext) -> NodeName | None:
    """Return the node that should be the coordinator instead of this one, or None (ADR 5).

    Another node is better if this one runs a group or is leaving, or if it still hears a peer that this node has lost.
    Witnesses are preferred.
    """
    members = ctx.members
    now_ns = ctx.now_ns
    timings = ctx.timings
    missed = ctx.missed_nodes()
    should_step_down = ctx.state.node(ctx.me).left is not None or any(
        group_state.owner == ctx.me for group_state in ctx.state.groups.values()
    )
    witnesses = {name for name, node in ctx.state.spec.nodes.items() if node.witness}
    for name in sorted(members.peers, key=lambda n: (n not in witnesses, n)):
        beat = members.peers[name].heartbeat
        if (
            beat is None
            or name in missed
            or not beat.ready
            or beat.detail
            or now_ns < members.peers[name].excused_until_ns
        ):
            continue
        if ctx.state.node(name).left is not None or name not in members.voters:
            continue
        runs_group = any(group_state.owner == name for group_state in ctx.state.groups.values())
        # True if the candidate still receives heartbeats from a peer that this node has lost. Without that advantage, a
        # candidate that runs a group is skipped, because an election would only delay the failover.
        hears_lost_peer = any(beat.silent_ms.get(n, timings.detection_ms) < timings.detection_ms // 2 for n in missed)
        if beat.applied + APPLIED_LAG_MAX < ctx.state.applied or (runs_group and not hears_lost_peer):
            continue
        if any(beat.silent_ms.get(n, 0) >= timings.detection_ms for n in members.peers if n not in missed):
            # Skip a candidate that has lost a peer that this node reaches: it would hand the leadership straight back.
            continue
        if should_step_down or hears_lost_peer:
            return name
    return None


STOP_HAMAIL_ONLY = "stop"  # The kind of shutdown (`how`) in which only hamail stops and the machine keeps running.
STARTUP_MS = 8000  # The time that a newly started hamaild may need to get in contact with its executor and its peers.
# How long a shutdown waits for the Raft log to record that this node is leaving. After that the groups are stopped
# anyway, although no other node can take over without the log.
LOG_WAIT_MS = 2000
# The longest time that a shutdown is delayed because other nodes still need this node, for example for its vote while
# they shut down too.
WAIT_FOR_OTHERS_MS = 10_000
DISK_LATE_MS = 60_000  # A disk counts as hanging, not just busy, when a write takes this long.
DISK_RECOVERED_MS = 10_000  # How long after its hanging disk has recovered a node still tries to move its groups away.
# A shutdown counts as aborted if the node is still up this long after it became ready to shut down.
SHUTDOWN_ABORTED_MS = 60_000


class PlannedShutdown:
    """The progress of this node's shutdown, from its announcement until no group runs here."""

    def __init__(self, ctx: EngineContext, host: LocalMachine, maintenance: MaintenanceSwitch) -> None:
        self.ctx = ctx
        self.host = host
        self.maintenance = maintenance
        self.how = ""  # The kind of shutdown, or "" if none is under way.
        self._since_ns: int | None = None  # When `step` first ran during this shutdown.
        self._done_ns: int | None = None  # When the shutdown first had nothing left to wait for.
        # For each group moved away because of a full or hanging disk: the group's epoch and the time of the request.
        self._moved_away: dict[GroupName, tuple[Epoch, int]] = {}
        self._late_ns: int | None = None  # When the disk was last known to be hanging.

    def begin(self, how: str) -> None:
        """Begin the shutdown, unless it has already begun.

        Do nothing if only hamail is being stopped during maintenance or on a single server, because the services then
        keep running. A single server with a fault does not even end its checks before the machine goes down.
        """
        if self._is_single and self.ctx.fatal_problem:
            return
        is_in_maintenance = self.maintenance.suspended and self.ctx.state.maintenance.on
        services_keep_running = how == STOP_HAMAIL_ONLY and (is_in_maintenance or self._is_single)
        if not self.how and not services_keep_running and not self._is_starting_up():
            self.how = how
            self._since_ns = None
            self._done_ns = None
            self.ctx.request_tick()

    @property
    def _is_single(self) -> bool:
        spec = self.ctx.state.spec
        return spec.is_single if spec.nodes else not self.ctx.members.peers  # A damaged log has no configuration.

    def step(self) -> None:
        """Advance the shutdown: announce it in the log, and then stop all groups.

        Also move groups away from a bad disk, and withdraw the announcement of a shutdown that did not happen.
        """
        host = self.host
        ctx = self.ctx
        if self._since_ns is None:
            self._since_ns = ctx.now_ns
        if ctx.stalled_ms >= DISK_LATE_MS:
            self._late_ns = ctx.now_ns
        if why := self.disk_problem():
            self._move_groups_away(why)
        departure = ctx.state.node(ctx.me).left  # The log's record that this node is leaving, if any.
        if self.how and self._was_aborted():
            ctx.note("warning", "the shutdown of this machine did not happen: it rejoins the cluster")
            self.how = ""
        if not self.how:
            if departure is not None and (host.witness or host.joined):
                ctx.propose(
                    f"stay {departure.since}", c.CancelLeave(at_ms=ctx.at_ms, node=ctx.me, left=departure.since)
                )
            return
        if departure is None:
            incarnation = ctx.state.node(ctx.me).incarnation_index
            ctx.propose(f"leave {incarnation}", c.Leave(at_ms=ctx.at_ms, node=ctx.me, how=self.how, life=incarnation))
            if self._age_ms() < stretched_ms(LOG_WAIT_MS, self.ctx.timings.detection_ms):
                return
        if self.maintenance.suspended:
            return  # The executor stops nothing in maintenance, so wait until it confirms that it has left maintenance.
        if any(status.state not in ("stopping", "stop_failed") for status in host.held.values()):
            host.stop_all_groups(reason("stop.leaving", node=ctx.me, how=describe_in_progress(self.how)))

    def disk_problem(self) -> Reason | None:
        """Return a reason to move the groups away because this node's disk is full or was hanging, or None.

        The groups should leave while the node can still write to the Raft log.
        """
        if self.ctx.disk_full:
            return reason("duty.disk_full", node=self.ctx.me)
        late = self._late_ns is not None and self.ctx.now_ns - self._late_ns < DISK_RECOVERED_MS * MS
        return reason("duty.disk_slow", late_ms=DISK_LATE_MS, node=self.ctx.me) if late else None

    def _move_groups_away(self, why: Reason) -> None:
        """Move this node's groups away, except any that no other node could start, because this node keeps running."""
        ctx = self.ctx
        facts = ctx.facts()
        planned_state = ctx.state
        for name, group_state in ctx.state.groups.items():
            if (
                group_state.owner != ctx.me
                or group_state.phase is not Phase.ACTIVE
                or name not in ctx.state.spec.groups
            ):
                continue
            epoch, asked_ns = self._moved_away.get(name, (group_state.epoch, ctx.now_ns))
            if epoch != group_state.epoch and ctx.now_ns - asked_ns < placement.RECENT_FAILURE_MS * MS:
                # This group was recently moved away and has come back. Leave it here, so that it does not bounce
                # between two nodes with full disks.
                continue
            targets = [
                candidate.node
                for candidate in placement.candidates(planned_state, facts, name)
                if candidate.eligible
                and candidate.node != ctx.me
                and not placement.blocking_test_error(ctx.state, facts, name, candidate.node)
                if placement.last_recent_failure(ctx.state, name, candidate.node, ctx.at_ms) is None
            ]
            if targets:
                self._moved_away[name] = (group_state.epoch, asked_ns if epoch == group_state.epoch else ctx.now_ns)
                move = c.RequestSwitchover(
                    at_ms=ctx.at_ms,
                    group=name,
                    target=targets[0],
                    expected_epoch=group_state.epoch,
                    actor="hamail",
                    reason=why,
                )
                ctx.propose(f"make way {name} {group_state.epoch}", move)
                planned_state = placement.assume_moving(planned_state, name, move.target)

    def why_shutdown_waits(self) -> str:
        """Return what the shutdown must still wait for, or ""."""
        host = self.host
        ctx = self.ctx
        if not self.how:
            return "hamaild has just started" if self._is_starting_up() and not self._is_single else ""
        if stopping := [name for name, status in sorted(host.held.items()) if status.state != "stop_failed"]:
            return f"{', '.join(stopping)} is being stopped"
        if ctx.fatal_problem or not failure_detector.hears_majority(ctx.members, ctx.missed_nodes()):
            # Do not delay the shutdown. This node is faulty or has no majority, so it cannot inform the cluster anyway.
            return ""
        if ctx.state.node(ctx.me).left is None and ctx.state.config.revision:
            return "the other nodes do not know yet"
        if owned := [
            name
            for name, group_state in sorted(ctx.state.groups.items())
            if group_state.owner == ctx.me and group_state.phase in HELD_PHASES
        ]:
            return f"the other nodes do not know yet that {', '.join(owned)} has stopped"
        if awaited := leaving_copies.groups_awaited(ctx.state, ctx.facts(), self._age_ms()):
            return f"its copy of {', '.join(awaited)} is kept current, in case the other nodes shut down too"
        return (
            self._why_still_needed()
            if self._age_ms() < stretched_ms(WAIT_FOR_OTHERS_MS, self.ctx.timings.detection_ms)
            else ""
        )

    def _is_starting_up(self) -> bool:
        ctx = self.ctx
        if ctx.now_ns - ctx.members.began_ns > stretched_ms(STARTUP_MS, ctx.timings.detection_ms) * MS:
            return False
        knows_own = self.host.witness or self.host.incarnation is not None
        return not (knows_own and ctx.caught_up and failure_detector.hears_majority(ctx.members, ctx.missed_nodes()))

    def _why_still_needed(self) -> str:
        """Return why other nodes still need this node as their coordinator or for its vote, or "" if they do not."""
        ctx = self.ctx
        if ctx.leading and better_coordinator(ctx) is not None:
            return "another node is becoming the coordinator"
        owners = {
            group_state.owner
            for group_state in ctx.state.groups.values()
            if group_state.owner not in (None, ctx.me) and group_state.phase in HELD_PHASES
        }
        if owners and self._age_ms() < leaving_copies.SHUTDOWN_SPREAD_MS:
            return "other nodes may be about to leave, too"
        leaving = sorted(name for name in owners if name and ctx.state.node(name).left is not None)
        return f"{', '.join(leaving)} is also leaving and needs its vote" if leaving else ""

    def began_within(self, limit_ms: int) -> bool:
        """True if the shutdown began less than `limit_ms` ago."""
        return bool(self.how) and self._age_ms() < limit_ms

    def _age_ms(self) -> int:
        return 0 if self._since_ns is None else (self.ctx.now_ns - self._since_ns) // MS

    def _was_aborted(self) -> bool:
        if self._done_ns is None and not self.why_shutdown_waits():
            self._done_ns = self.ctx.now_ns
        return self._done_ns is not None and self.ctx.now_ns - self._done_ns > SHUTDOWN_ABORTED_MS * MS

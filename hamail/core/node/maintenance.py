"""Keeps hamail out of the way while an administrator works by hand: in maintenance, and after a manual takeover."""

from msgspec.structs import replace

from hamail.core.decide.cluster_facts import Facts
from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.base import GroupName, NodeName
from hamail.core.model.manual_takeover import TakeoverRecord, groups_taken_over, taken_over_by
from hamail.core.model.reason import Reason, reason
from hamail.core.model.state import Phase
from hamail.core.node.engine_interfaces import EngineContext, LocalMachine
from hamail.core.node.restored_node import RestoredCopyGuard
from hamail.core.quorum import lease
from hamail.core.quorum.lease import MS

RETRY_MS = 1000


class MaintenanceSwitch:
    """Suspends the executor's dead-man's switch when maintenance begins, and resumes it when maintenance ends.

    Each change is then acknowledged in the log.
    """

    def __init__(self, ctx: EngineContext, host: LocalMachine) -> None:
        self.ctx = ctx
        self.host = host
        self.suspended = False  # True once the executor has confirmed that its dead-man's switch is suspended.
        self._asked_ns: int | None = None
        self._ended_ns: int | None = None

    def on_reconnected(self, suspended: bool) -> None:
        self.suspended = suspended
        self._asked_ns = None

    def step(self, *, departing: bool) -> None:
        self._update_executor(departing)
        self.acknowledge()

    def _update_executor(self, departing: bool) -> None:
        """Suspend or resume the executor's dead-man's switch, which stops groups whose lease runs out.

        Before resuming, wait a limited time for the running groups to get valid leases. Otherwise the switch would stop
        them at once.
        """
        ctx = self.ctx
        # Take the executor out of maintenance if this machine is shutting down, because the executor must then be able
        # to stop its groups.
        on = ctx.state.maintenance.on and not departing
        if on or not self.suspended:
            self._ended_ns = None
        elif self._ended_ns is None:
            self._ended_ns = ctx.now_ns
        if on == self.suspended or (self._asked_ns is not None and ctx.now_ns - self._asked_ns < RETRY_MS * MS):
            return
        waited = self._ended_ns is not None and ctx.now_ns - self._ended_ns > ctx.timings.lease_ms * MS
        leases = self.host.leases
        alive = all(name in leases and lease.is_lease_valid(leases[name], ctx.now_ns) for name in self.host.held)
        if on or alive or waited:
            self._asked_ns = ctx.now_ns
            self.host.ask_executor(a.SetMaintenanceMode(id=self.host.next_id(), on=on))

    def acknowledge(self) -> None:
        m, me = self.ctx.state.maintenance, self.ctx.me
        missing = me not in m.acknowledged if m.on else me in m.suspended
        done = self.host.witness or (self.host.connected and self.suspended == m.on)
        if not m.on and not self.host.joined:
            # Do not acknowledge the end of maintenance until this node has rejoined. A previous executor may have left
            # services running without a lease deadline.
            done = False
        if missing and done:
            ack = c.AckMaintenance(at_ms=self.ctx.at_ms, node=me, on=m.on, since=m.since)
            self.ctx.propose(f"maintenance {m.since}", ack)


class ManualTakeover:
    """Keeps the cluster from acting on groups that an administrator has taken over by hand on this node (ADR 52).

    The heartbeats report the takeover at once. So the coordinator leaves these groups alone even before the log has
    recorded the takeover.
    """

    def __init__(self, ctx: EngineContext, restoration: RestoredCopyGuard) -> None:
        self.ctx = ctx
        self._restoration = restoration
        self.groups: dict[GroupName, TakeoverRecord] = {}
        # True at the start of a manual takeover, until it is known which replicas will be promoted.
        self.starting = False

    @property
    def why_unready(self) -> Reason | None:
        groups = tuple(name for name, taken in sorted(self.groups.items()) if not taken.overruled)
        return reason("unready.taken_over", groups=groups, rejoining=self.ctx.rejoining) if self.groups else None

    def _competing_node(self, name: GroupName) -> NodeName | None:
        """Return the other node that the log records as running the group, through a manual takeover or normally."""
        g = self.ctx.state.group(name)
        node = taken_over_by(g) or g.owner
        return None if node == self.ctx.me else node

    def runs_elsewhere(self, name: GroupName) -> bool:
        """True if another node runs the group, although the manual takeover assumed that node to be off."""
        g, rival = self.ctx.state.group(name), self._competing_node(name)
        if not self.ctx.caught_up or rival is None:
            return False
        heard = self.ctx.facts().node(rival)
        serves = g.phase is Phase.ACTIVE and name in (heard.holds or ())
        return heard.alive and (serves or name in groups_taken_over(heard.cause))

    def _takeover_record(self, name: GroupName) -> TakeoverRecord:
        """Return the record of the manual takeover, with each replica that was restored from a backup marked as
        promoted by force.

        The mark is added here rather than at the takeover, because a restore can be detected only once other nodes are
        back.
        """
        taken = self.groups[name]
        forced = (r for r in taken.promoted if r in taken.forced or self._restoration.is_restored_and_tracked(name, r))
        return replace(taken, forced=tuple(forced))

    def is_recorded(self, name: GroupName) -> bool:
        state, me, taken = self.ctx.state, self.ctx.me, self._takeover_record(name)
        g = state.group(name)
        own = {r: copies[me] for r, copies in g.copies.items() if r in taken.promoted and me in copies}
        if taken.overruled or name not in state.spec.groups:
            return all(copy.diverged and not copy.seed for copy in own.values())
        copies_recorded = all(
            copy.current and copy.primary and (copy.forced or r not in taken.forced) for r, copy in own.items()
        )
        return taken_over_by(g) == me and g.target == me and copies_recorded

    def step(self) -> None:
        ctx = self.ctx
        for name in sorted(self.groups):
            if self.starting or self.is_recorded(name):
                continue
            g, rival, taken = ctx.state.group(name), self._competing_node(name), self._takeover_record(name)
            if taken.overruled or rival is None or ctx.facts().node(rival).suspected:
                report = c.ReportTakeover(at_ms=ctx.at_ms, group=name, node=ctx.me, expected_epoch=g.epoch, taken=taken)
                ctx.propose(f"took over {name} {g.epoch}", report)


def disturbs_takeover(facts: Facts, command: c.AnyCommand) -> bool:
    """True if this decision of the coordinator would interfere with a manual takeover that a node reports."""
    fenced = command.target if isinstance(command, c.OrderFence) else None
    for name, node in facts.nodes.items():
        groups = () if node.suspected else groups_taken_over(node.cause)
        if groups and (name == fenced or getattr(command, "group", None) in groups):
            return True
    return False

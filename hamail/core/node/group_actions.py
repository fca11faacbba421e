"""Decides which groups this node starts, stops or repairs next.

An assignment in the Raft log is not enough to start a group, because this node's view of the log may be outdated. Each
assignment has a number, the epoch. A start also needs a valid lease from a majority for that epoch. A group that runs
here under any other epoch is stopped.
"""

from msgspec import Struct

from hamail.core.model.base import Epoch, GroupName, NodeName
from hamail.core.model.cluster_spec import GroupSpec, Timings
from hamail.core.model.executor_messages import GroupStatus
from hamail.core.model.reason import Reason, Text, reason
from hamail.core.model.resource_kinds import has_mail_server
from hamail.core.model.state import ClusterState, GroupState, Phase
from hamail.core.quorum import lease
from hamail.core.quorum.lease import MS, OwnerLease
from hamail.core.state.proof_of_stop import HELD_PHASES

# How many lease periods a node tries to get a lease for a newly assigned group before it gives the group up.
LEASELESS_PERIODS_MAX = 3


class StartStep(Struct, frozen=True):
    """The decision to start a group on this node."""

    group: GroupName
    epoch: Epoch


class StopStep(Struct, frozen=True):
    """The decision to stop a group on this node."""

    group: GroupName
    epoch: Epoch
    why: Text


def owned_groups(state: ClusterState, me: NodeName) -> tuple[GroupName, ...]:
    """Return the groups that the log assigns to this node. Each of them needs a lease."""
    return tuple(
        name
        for name in sorted(state.spec.groups)
        if state.group(name).owner == me and state.group(name).phase in HELD_PHASES
    )


def due_steps(
    state: ClusterState,
    me: NodeName,
    held: dict[GroupName, GroupStatus],
    leases: dict[GroupName, OwnerLease],
    now_ns: int,
    t: Timings,
) -> tuple[StartStep | StopStep, ...]:
    """Return the starts and stops that are due. Groups without a mail server start last.

    Call this only when the node has caught up with the log and is connected to its executor.
    """
    steps: list[StartStep | StopStep] = []
    for name in sorted({*state.spec.groups, *held}):
        step = _group_step(state, me, name, held.get(name), leases.get(name), now_ns, t)
        if step is not None:
            steps.append(step)
    return tuple(
        sorted(steps, key=lambda s: isinstance(s, StartStep) and not has_mail_server(state.spec.groups[s.group]))
    )


def _group_step(
    state: ClusterState,
    me: NodeName,
    name: GroupName,
    held: GroupStatus | None,
    owner_lease: OwnerLease | None,
    now_ns: int,
    t: Timings,
) -> StartStep | StopStep | None:
    """Return the start or stop that is due for one group, or None.

    `held` is the executor's status of the group, or None if the executor does not run it.
    """
    group_state = state.group(name)
    if held is not None:
        return _keep_or_stop(group_state, me, name, held)
    if group_state.owner != me or (state.maintenance.on and group_state.phase is not Phase.STOPPING):
        return None
    if group_state.phase is Phase.STOPPING:
        return StopStep(name, group_state.epoch, group_state.sentence)
    # In any phase but STARTING, the log records the group as running here, although the executor is not running it. So
    # request a stop, which verifies that the group is down and reports that to the log.
    if group_state.phase is not Phase.STARTING:
        return StopStep(name, group_state.epoch, reason("stop.not_running", group=name))
    if owner_lease is None or owner_lease.epoch != group_state.epoch:
        return None
    if has_enough_lease(owner_lease, now_ns, t):
        return StartStep(name, group_state.epoch)
    if (
        not lease.is_lease_valid(owner_lease, now_ns)
        and now_ns - owner_lease.since_ns > LEASELESS_PERIODS_MAX * t.lease_ms * MS
    ):
        return StopStep(name, group_state.epoch, reason("stop.no_lease", node=me, group=name))
    return None


def _keep_or_stop(group_state: GroupState, me: NodeName, name: GroupName, held: GroupStatus) -> StopStep | None:
    """Return a stop for a group that the executor runs, if the log stops it or has reassigned it, or else None."""
    if held.state == "stopping":
        return None
    # The group is still this node's. A failed stop counts here even if it is from an earlier epoch. `stuck` means that
    # the log has recorded the failed stop.
    if group_state.owner == me and (group_state.epoch == held.epoch or held.state == "stop_failed"):
        if held.state == "stop_failed" and not (group_state.stuck and group_state.phase is Phase.STOPPING):
            return None  # Do not retry the failed stop until an administrator has acted.
        return StopStep(name, group_state.epoch, group_state.sentence) if group_state.phase is Phase.STOPPING else None
    if held.state == "stop_failed":
        return None
    return StopStep(
        name,
        held.epoch,
        reason("stop.old_epoch", old_epoch=held.epoch, group=name, owner=group_state.owner, epoch=group_state.epoch),
    )


def incoming_groups(state: ClusterState, me: NodeName) -> tuple[GroupName, ...]:
    """Return the groups that are being taken from another node and may be assigned to this node."""
    leaving = (Phase.FENCING, Phase.WAITING, Phase.STOPPING)
    return tuple(
        name
        for name, spec in sorted(state.spec.groups.items())
        if me in spec.nodes and state.group(name).phase in leaving and state.group(name).owner != me
    )


def has_enough_lease(ownership: OwnerLease, now_ns: int, timings: Timings) -> bool:
    """True if enough of the lease is left to start the group: over half of the time before an emergency stop would
    begin. A shorter remainder suggests that renewals are failing.
    """
    # The emergency stop begins `stop_budget_ms` before the end. So the limit is that budget plus half of the rest.
    return ownership.until_ns - now_ns > (timings.lease_ms + timings.stop_budget_ms) * MS // 2


def deadlines(ownership: OwnerLease, timings: Timings) -> tuple[int, int]:
    """Return the (soft, hard) deadlines for a lease.

    An emergency stop begins at the soft deadline and must be complete by the hard deadline.
    """
    return ownership.until_ns - timings.stop_budget_ms * MS, ownership.until_ns + timings.overrun_ms * MS


def due_renewals(leases: dict[GroupName, OwnerLease], now_ns: int, timings: Timings) -> tuple[GroupName, ...]:
    """Return the groups whose next lease request is due."""
    due = [name for name, owner_lease in leases.items() if lease.is_request_due(owner_lease, now_ns, timings)]
    return tuple(sorted(due)) if due else ()


class RepairDecision(Struct, frozen=True):
    """What to do about a failed resource: restart it here, or let the group move."""

    move: bool
    why: Reason


def decide_repair(spec: GroupSpec, recent: int, fatal: bool, elsewhere: bool) -> RepairDecision:
    """Decide whether to restart a failed resource here or to move its group.

    `recent` is the number of local restarts within the configured time window. `elsewhere` is true if another node
    could take the group.
    """
    if fatal and elsewhere:
        return RepairDecision(True, reason("repair.fatal"))
    if recent >= spec.restarts and elsewhere:
        return RepairDecision(True, reason("repair.limit_reached", restarts=recent, window_ms=spec.restarts_window_ms))
    if recent >= spec.restarts or fatal:
        return RepairDecision(False, reason("repair.stays"))
    return RepairDecision(False, reason("repair.restart", count=recent + 1, limit=spec.restarts))

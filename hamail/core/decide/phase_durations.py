"""The usual duration and the time limit of each phase of a move.

The usual duration is the median of this cluster's recent moves, which the replicated history keeps.

A move takes a group from its owner (the active node) to another node. Its record has a timestamp, in `Move.stamps`, for
each milestone that it has reached, and a phase is the time between two milestones.
"""

from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice

from msgspec import Struct

from hamail import registry
from hamail.core.model.base import Evidence, GroupName, Milestone, NodeName
from hamail.core.model.cluster_spec import ClusterSpec, FenceDeviceSpec, GroupSpec, RequiredProof, ResourceSpec, Timings
from hamail.core.model.fence_kinds import finds_vm_on_any_host
from hamail.core.model.preflight import PhaseBudget
from hamail.core.model.reason import reason_code
from hamail.core.model.state import ClusterState, Move, Trigger
from hamail.core.state.proof_of_stop import why_lease_expiry_is_no_proof
from hamail.core.timing import stretched_ms

MOVES_SAMPLED = 10  # The number of recent moves from which a phase's median duration is computed.
# The causes of a move in which the owner does not stop the group itself.
OWNER_LOST_TRIGGERS = (Trigger.NODE_LOST, Trigger.NODE_STUCK, Trigger.FENCE_REQUESTED, Trigger.FAILOVER)
# The milestones of a group's start on its new node.
START_STAMPS = (Milestone.STORAGE, Milestone.SERVICES, Milestone.ADDRESS, Milestone.ANSWERED)

PhaseMeasure = Callable[[Move], int | None]  # Returns how long a phase of the move took, or None if that is unknown.


class UsualDuration(Struct, frozen=True, kw_only=True):
    ms: int | None = None  # The phase's usual duration, or None if no move has been recorded yet.
    seen: int = 0  # The number of moves from which the median was computed.


def usual_detect_time(state: ClusterState, group: GroupName) -> UsualDuration:
    """Return the usual time from the owner's last heartbeat until it is declared lost.

    A wait that a fence device has ended is left out, because the device does not notice every loss.
    """

    def took(move: Move) -> int | None:
        is_full_wait = move.trigger is Trigger.NODE_LOST and reason_code(move.reason) != "move.owner_off"
        return move.silent_ms if is_full_wait and move.silent_ms else None

    return _median_duration(state, group, took)


def usual_fence_time(state: ClusterState, group: GroupName) -> UsualDuration:
    return _median_duration(state, group, lambda move: _time_to_prove_off_ms(move, Evidence.FENCED, Milestone.FENCED))


def usual_wait_time(state: ClusterState, group: GroupName) -> UsualDuration:
    """Return how long a failover without fencing usually waits for lease expiry and any required watchdog reset."""
    return _median_duration(state, group, lambda move: _time_to_prove_off_ms(move, Evidence.EXPIRED, Milestone.GRANTED))


def usual_stop_time(state: ClusterState, group: GroupName) -> UsualDuration:
    return _median_duration(
        state, group, lambda move: _span_ms(move.stamps.get(Milestone.DECIDED), move.stamps.get(Milestone.STOPPED))
    )


def usual_grant_time(state: ClusterState, group: GroupName) -> UsualDuration:
    """Return the usual time from the proof that the owner is off until the group is assigned to the next node."""

    def took(move: Move) -> int | None:
        # Skip a move that needed more than one start attempt, because the failed attempts would inflate the time.
        if move.earlier:
            return None
        proven = [
            move.stamps[milestone] for milestone in (Milestone.STOPPED, Milestone.FENCED) if milestone in move.stamps
        ]
        return _span_ms(max(proven, default=None), move.stamps.get(Milestone.GRANTED))

    return _median_duration(state, group, took)


def usual_start_time(state: ClusterState, group: GroupName) -> UsualDuration:
    """Return the usual time from assigning the group to a node until the first client is answered.

    For a move without that timestamp, measure until all resources are up.
    """
    return _median_duration(state, group, _start_ms)


def start_breakdown_ms(state: ClusterState, group: GroupName) -> dict[str, int]:
    """Return how long each part of a typical recent start took. That is the start with the median duration."""
    usual_ms = usual_start_time(state, group).ms
    typical = next(
        (move for move in _finished_moves(state, group) if usual_ms is not None and _start_ms(move) == usual_ms), None
    )
    durations_ms = (
        {} if typical is None else {milestone.value: _start_part_ms(typical, milestone) for milestone in START_STAMPS}
    )
    return {part: ms for part, ms in durations_ms.items() if ms is not None}


def _finished_moves(state: ClusterState, group: GroupName) -> Iterator[Move]:
    """Return the group's successful moves, newest first."""
    return (move for move in reversed(state.moves) if move.group == group and move.result == "done")


def _median_duration(state: ClusterState, group: GroupName, took: PhaseMeasure) -> UsualDuration:
    spans = list(
        islice((ms for move in _finished_moves(state, group) if (ms := took(move)) is not None), MOVES_SAMPLED)
    )
    return UsualDuration(ms=sorted(spans)[(len(spans) - 1) // 2], seen=len(spans)) if spans else UsualDuration()


def _start_ms(move: Move) -> int | None:
    return _span_ms(
        move.stamps.get(Milestone.GRANTED), move.stamps.get(Milestone.ANSWERED) or move.stamps.get(Milestone.DONE)
    )


def _time_to_prove_off_ms(move: Move, evidence: Evidence, end: Milestone) -> int | None:
    """Return the time from the owner's loss until the milestone `end`, if the move relied on this kind of proof."""
    if move.evidence is not evidence or move.trigger not in OWNER_LOST_TRIGGERS or move.earlier:
        return None
    return _span_ms(move.stamps.get(Milestone.DETECTED, move.stamps.get(Milestone.DECIDED)), move.stamps.get(end))


def _start_part_ms(move: Move, part: Milestone) -> int | None:
    """Return the time from the previous milestone of the group's start until the milestone `part`, or None."""
    begin, end = move.stamps.get(Milestone.GRANTED), move.stamps.get(part)
    if begin is None or end is None:
        return None
    before = [
        ms
        for milestone in START_STAMPS
        if (ms := move.stamps.get(milestone)) is not None and milestone is not part and begin <= ms <= end
    ]
    return _span_ms(max(before, default=begin), end)


def _span_ms(begin: int | None, end: int | None) -> int | None:
    """Return the duration, or None if a time is missing or if clock skew between two nodes makes it negative."""
    return None if begin is None or end is None or end < begin else end - begin


def start_timeout_ms(resource: ResourceSpec, detection_ms: int = 0) -> int | None:
    """Return the resource's configured start time-out.

    If none is configured, return the default for hamail's own agents and None for third-party agents.
    """
    service = registry.BY_AGENT.get(resource.agent)
    return resource.start_timeout_ms or (
        stretched_ms(service.start_timeout_s * 1000, detection_ms) if service else None
    )


def stop_timeout_ms(resource: ResourceSpec, detection_ms: int = 0) -> int | None:
    service = registry.BY_AGENT.get(resource.agent)
    return resource.stop_timeout_ms or (stretched_ms(service.stop_timeout_s * 1000, detection_ms) if service else None)


# Extra time, on top of the fence device's time-outs, before an unanswered fence request is given up.
FENCE_GRACE_MS = 5000
# The number of engine ticks needed to act on missing heartbeats: one to notice, one to report and one to decide.
TICKS_TO_REPORT = 3


def stop_budget(state: ClusterState, group: GroupName) -> PhaseBudget:
    return _phase_budget("stop", usual_stop_time(state, group), stop_limit_ms(state, group))


def start_budget(state: ClusterState, group: GroupName) -> PhaseBudget:
    return _phase_budget("start", usual_start_time(state, group), start_limit_ms(state, group))


def fence_and_expiry_budgets(
    state: ClusterState, group: GroupName, owner: NodeName, timings: Timings
) -> tuple[PhaseBudget, ...]:
    """Return the time budget for each way to prove that the owner is off: a fence, or the expiry of its lease."""
    budgets = []
    if state.spec.fence_devices_for(owner):
        budgets.append(_phase_budget("fence", usual_fence_time(state, group), fence_limit_ms(state.spec, owner)))
    requires = state.spec.groups[group].requires
    if not why_lease_expiry_is_no_proof(requires, state.group(group), state.node(owner), state.maintenance):
        wait_ms = wait_limit_ms(state, group, timings)
        budgets.append(PhaseBudget(phase="wait", usual_ms=wait_ms, limit_ms=wait_ms))
    return tuple(budgets)


def _phase_budget(name: str, took: UsualDuration, limit_ms: int | None) -> PhaseBudget:
    return PhaseBudget(phase=name, usual_ms=took.ms, seen=took.seen, limit_ms=limit_ms)


def detect_limit_ms(timings: Timings) -> int:
    """Return the longest time from an owner's death until all nodes have reported its missing heartbeats."""
    return timings.detection_ms + timings.heartbeat_ms + TICKS_TO_REPORT * timings.tick_ms


def fence_order_limit_ms(device: FenceDeviceSpec | None) -> int:
    """Return the time after which an unanswered fence request is given up.

    Each step of the fence gets the device's full time-out. There are normally two steps: cut the power, and confirm
    that the node is off. A machine that may be suspended needs three steps, because it is switched off, on and off
    again.
    """
    if device is None:
        return FENCE_GRACE_MS
    return (3 if finds_vm_on_any_host(device.agent) else 2) * device.timeout_ms + FENCE_GRACE_MS


def fence_limit_ms(spec: ClusterSpec, target: NodeName) -> int:
    """Return the time limit for one round of fence attempts: every device, from every node that may run it."""
    return sum(
        fence_order_limit_ms(device) * len(spec.fence_executors(device, target))
        for device in spec.fence_devices_for(target)
    )


def wait_limit_ms(state: ClusterState, group: GroupName, timings: Timings) -> int:
    return timings.watchdog_wait_ms if state.spec.groups[group].requires is RequiredProof.WATCHDOG else timings.wait_ms


def stop_limit_ms(state: ClusterState, group: GroupName) -> int | None:
    return longest_chain_ms(state.spec.groups[group], partial(stop_timeout_ms, detection_ms=state.spec.detection_ms))


def start_limit_ms(state: ClusterState, group: GroupName) -> int | None:
    return longest_chain_ms(state.spec.groups[group], partial(start_timeout_ms, detection_ms=state.spec.detection_ms))


def longest_chain_ms(group: GroupSpec, timeout_ms: Callable[[ResourceSpec], int | None]) -> int | None:
    """Return the sum of the time-outs along the longest chain of dependent resources, or None if any is unknown."""
    timeouts_ms = [timeout_ms(resource) for resource in group.resources]
    if None in timeouts_ms:
        return None
    chain_ms: dict[str, int] = {}
    # One pass per resource is enough, because no dependency chain is longer than the number of resources.
    for _round in group.resources:
        for resource in group.resources:
            chain_ms[resource.name] = (timeout_ms(resource) or 0) + max(
                (chain_ms.get(dependency, 0) for dependency in resource.after), default=0
            )
    return max(chain_ms.values(), default=0)

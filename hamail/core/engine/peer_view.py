"""Builds this node's view of its peers from their heartbeats, for decisions and for display.

The peers are the other nodes of the cluster. If the link to one of them is broken, the coordinator (the leader of the
Raft log) relays that peer's condition in its own heartbeats.
"""

from collections.abc import Callable
from typing import Any

from hamail.core.model.base import Epoch, GroupName, LogIndex, NodeName
from hamail.core.model.peer_messages import NodeCondition
from hamail.core.model.plan import NodeFacts
from hamail.core.model.reason import Reason, reason, truncate_reason
from hamail.core.model.resource_reports import mail_outside_storage
from hamail.core.model.state import Phase
from hamail.core.model.thresholds import Reachability
from hamail.core.node.engine_interfaces import EngineContext
from hamail.core.orders import scheduled_moves
from hamail.core.orders.maintenance_end_preview import ResourceStates
from hamail.core.quorum import failure_detector
from hamail.core.quorum.cluster_clock import ClusterClock
from hamail.core.quorum.lease import MS
from hamail.core.state import decision_record
from hamail.core.wording import render_reason

# The length limit for a problem description from a peer's heartbeat, because log commands of limited size carry it.
DETAIL_CHARS_MAX = 500
NEVER_HEARD = reason("unready.never_heard")
FOUNDING_MARGIN_MS = 5000  # This allows for a difference between this node's clock and that of the first coordinator.


def _why_not_heard(ctx: EngineContext, name: NodeName) -> Reason:
    """Return why a node has sent no heartbeat yet.

    The log has no record of a witness's join. A witness has not joined if it has been silent since the cluster began.
    """
    oldest_config = ctx.state.revisions[0] if ctx.state.revisions else ctx.state.config
    node = ctx.state.spec.nodes.get(name)
    listening_since_ms = ctx.at_ms - failure_detector.total_silence_ms(ctx.members, name, ctx.now_ns)
    # A node that replays an old log has an old time too, until it has caught up.
    knows_founding = ctx.caught_up and oldest_config.revision == 1
    founded_by_ms = oldest_config.applied_at_ms + FOUNDING_MARGIN_MS
    has_always_been_silent = knows_founding and listening_since_ms <= founded_by_ms
    if node is not None and node.witness and has_always_been_silent:
        return reason("unready.joining", node=name)
    return NEVER_HEARD


def _relayed_condition(ctx: EngineContext, name: NodeName) -> NodeCondition | None:
    """Return what another peer has passed on about a node that this one does not hear, or None.

    A coordinator relies only on what it hears itself, because a node that it cannot reach gets no orders.
    """
    if ctx.leading:
        return None
    for other, peer in ctx.members.peers.items():
        if other in ctx.missed_nodes() or peer.heartbeat is None:
            continue
        if name in peer.heartbeat.relayed:
            return peer.heartbeat.relayed[name]
    return None


def peer_facts(ctx: EngineContext, clocks: ClusterClock, name: NodeName) -> NodeFacts:
    """Return what this node knows about a peer. Its condition is from its last heartbeat, or from a relayed one."""
    peer = ctx.members.peers[name]
    alive = peer.heartbeat is not None and name not in ctx.missed_nodes()
    relayed = None if alive else _relayed_condition(ctx, name)
    beat = relayed or peer.heartbeat
    accusers = failure_detector.accusers(ctx.members, name, ctx.now_ns, ctx.timings)
    if beat:
        detail = decision_record.ellipsize(beat.detail, DETAIL_CHARS_MAX)
        cause = beat.cause and truncate_reason(beat.cause, DETAIL_CHARS_MAX)
    else:
        detail = render_reason(NEVER_HEARD)
        cause = _why_not_heard(ctx, name)
    is_excused = ctx.now_ns < peer.excused_until_ns
    return NodeFacts(
        alive=alive,
        is_relayed=relayed is not None,
        suspected=failure_detector.is_majority(ctx.members, accusers),
        accusers=accusers,
        silent_ms=failure_detector.total_silence_ms(ctx.members, name, ctx.now_ns),
        found_off_by=failure_detector.found_off_by(ctx.members, name, accusers),
        ready=beat is not None and beat.ready,
        detail=detail,
        cause=cause,
        watchdog_armed=beat is not None and beat.watchdog_armed,
        fence_ready=beat.fence_ready if beat else {},
        restarting=is_excused or bool(relayed and relayed.restarting_ms),
        clock_ms=clocks.ahead_ms(name),
        holds=tuple(sorted(beat.resources)) if beat else None,
        spare=beat.spare if beat else {},
        spare_faults=beat.spare_faults if beat else {},
        unlinked=beat.unlinked if beat else {},
        flaws=beat.flaws if beat else {},
        differences=beat.differences if beat else {},
        proofs=beat.proofs if beat else {},
        unable=beat.unable if beat else (),
        disks=beat.disks if beat else {},
        copies=beat.copies if beat else {},
        outside=mail_outside_storage(beat.troubles) if beat and beat.troubles else {},
        troubles=beat.troubles if beat else {},
        clients=beat.clients if beat else {},
        gateway=beat.gateway if beat else Reachability.UNKNOWN,
        first_network=beat.first_network if beat else Reachability.UNKNOWN,
    )


def reported_resource_states(ctx: EngineContext, own: ResourceStates) -> ResourceStates:
    """Return the states of each group's resources, as its owner last reported them."""
    states: ResourceStates = {}
    for name in ctx.state.spec.groups:
        owner = ctx.state.group(name).owner
        if owner == ctx.me:
            states[name] = own.get(name, {})
        elif owner is not None:
            peer = ctx.members.peers.get(owner)
            if peer and peer.heartbeat is not None:
                states[name] = peer.heartbeat.resources.get(name, {})
    return states


def utc_only_offset_s(zone: str, _at_ms: int) -> int | None:
    """Return the UTC offset 0 for the zone "UTC", and None (unknown) for any other zone."""
    return 0 if zone == "UTC" else None


class FailbackTimers:
    """Measures how long each node has been ready to take a group back (a failback).

    It also looks up the time zones of the time windows in which failbacks are allowed.

    Every node keeps these timers, so a new coordinator need not restart them and `hamailctl why` works on any node.
    """

    def __init__(self, ctx: EngineContext) -> None:
        self.ctx = ctx
        # This returns a time zone's UTC offset. The default knows only UTC, so the engine's caller replaces it.
        self.utc_offset_s: Callable[[str, int], int | None] = utc_only_offset_s
        # When each timer began. The key is (group, its epoch, node, log index of the node's last join or fence).
        self._ready_since_ns: dict[tuple[GroupName, Epoch, NodeName, LogIndex], int] = {}
        self._offsets_s: dict[str, int] = {}

    def step(self) -> None:
        """Update how long each node has been ready to take each group back.

        A timer starts again when the group moves or the node restarts. This runs at each full tick of the engine.
        """
        ctx = self.ctx
        state = ctx.state
        failbacks = {name: preference for name, preference in state.spec.placement.items() if preference.failback}
        if not failbacks:
            self._ready_since_ns = {}
            return
        facts = ctx.facts()
        ready = []
        for name in failbacks:
            group = state.group(name)
            if group.phase is not Phase.ACTIVE:
                continue
            for node in state.spec.groups[name].nodes:
                if node != group.owner and not scheduled_moves.why_unready_for_failback(state, facts, name, node):
                    ready.append((name, group.epoch, node, state.node(node).incarnation_index))
        self._ready_since_ns = {key: self._ready_since_ns.get(key, ctx.now_ns) for key in ready}
        zones = {window.zone for preference in failbacks.values() for window in preference.windows}
        offsets_s = {zone: self.utc_offset_s(zone, ctx.at_ms) for zone in zones}
        self._offsets_s = {zone: offset_s for zone, offset_s in offsets_s.items() if offset_s is not None}

    def facts(self) -> dict[str, Any]:
        """Return the fields of `Facts` that concern failbacks."""
        state = self.ctx.state
        now_ns = self.ctx.now_ns
        steady_ms = {
            (name, node): (now_ns - since_ns) // MS
            for (name, epoch, node, incarnation), since_ns in self._ready_since_ns.items()
            if (epoch, incarnation) == (state.group(name).epoch, state.node(node).incarnation_index)
        }
        return {"steady_ms": steady_ms, "utc_offsets_s": self._offsets_s}

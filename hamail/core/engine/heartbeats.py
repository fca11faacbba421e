"""Composes this node's heartbeats and decides when to send them.

A heartbeat is the periodic message that shows the other nodes that this one is alive. It also carries this node's
condition, such as its readiness and the state of its resources, from which the others decide where groups run.
"""

from msgspec.structs import replace

from hamail.core.engine import upgrade_compatibility
from hamail.core.engine.local_node import LocalNode
from hamail.core.model.base import NodeName
from hamail.core.model.cluster_spec import Timings
from hamail.core.model.peer_messages import Heartbeat, NodeCondition
from hamail.core.node.engine_interfaces import EngineContext, Send
from hamail.core.quorum import failure_detector
from hamail.core.quorum.lease import MS
from hamail.core.timing import STRETCH_ABOVE_MS

# The Raft leader sends its heartbeat this much earlier than the followers do. Each follower can then send its own
# heartbeat together with its Raft reply.
LEADER_EARLY_MS = 3


class HeartbeatSender:
    """Sends this node's heartbeats to its peers: periodically, and at once after an important change."""

    def __init__(self, ctx: EngineContext, local: LocalNode, version: str) -> None:
        self.ctx = ctx
        self._local = local
        self._version = version
        self.due_ns = 0  # When the next heartbeat is due.
        self.away_until_ns = 0  # The time by which hamaild has promised its peers to be back from a restart.
        self._sent_ns = 0
        self._sequence = 0
        # The peers whose heartbeats were overdue when this node last sent its own heartbeat.
        self._missed: frozenset[NodeName] = frozenset()
        # The fields of the last heartbeat, such as readiness, whose change triggers a new heartbeat at once.
        self._urgent_content: object = None
        self._content: Heartbeat | None = None

    @property
    def timings(self) -> Timings:
        """The timings by which this node wakes up and sends its heartbeats and Raft's messages."""
        return failure_detector.sending_timings(self.ctx.members, self.ctx.timings)

    def step(self, wall_ms: int, *, force: bool = False) -> None:
        """Send a heartbeat if one is due, a peer has just become unreachable, or a field such as readiness changed."""
        ctx = self.ctx
        if ctx.fatal_problem:
            return
        self._content = beat = self._compose()
        health = (beat.ready, beat.detail, beat.disks, beat.gateway, beat.first_network)
        # Test results are urgent, because a switchover tests its target and then reads the target's last heartbeat.
        self_test = (beat.spare, beat.unlinked, beat.flaws, beat.differences, beat.proofs)
        urgent = (health, self_test, beat.resources, beat.troubles, beat.clients, _copy_roles(beat))
        due_ns = min(self.due_ns, self._sent_ns + self.timings.heartbeat_ms * MS)
        if force or ctx.now_ns >= due_ns or ctx.missed_nodes() - self._missed or urgent != self._urgent_content:
            self._urgent_content = urgent
            self.send_now(wall_ms)

    def send_now(self, wall_ms: int) -> None:
        """Resend the heartbeat that the last `step` composed, with up-to-date times."""
        assert self._content is not None
        ctx, now_ns = self.ctx, self.ctx.now_ns
        self._sent_ns, self._missed = now_ns, ctx.missed_nodes()
        self.due_ns = (
            now_ns
            + (failure_detector.heartbeat_interval_ms(self.timings) - (LEADER_EARLY_MS if ctx.leading else 0)) * MS
        )
        self._sequence += 1
        beat = replace(
            self._content,
            sequence=self._sequence,
            silent_ms=failure_detector.silences_to_report(ctx.members, self._missed, now_ns, ctx.timings),
            restarting_ms=max(0, self.away_until_ns - now_ns) // MS,
            at_ms=wall_ms,
            served_ms=dict(self._local.served.at_ms),
        )
        for name in ctx.members.peers:
            ctx.emit(Send(name, beat))

    def send_early(self) -> None:
        """Make the next heartbeat due now if half the interval has passed, to save a separate wake-up later."""
        # This tests whether now is at or past the midpoint between the last heartbeat and the next.
        if self._sent_ns + self.due_ns <= 2 * self.ctx.now_ns:
            self.due_ns = self.ctx.now_ns

    def _compose(self) -> Heartbeat:
        own_facts = self._local.own_facts()
        detection_ms = self.ctx.timings.detection_ms
        return Heartbeat(
            sequence=0,
            incarnation=self._local.incarnation,
            silent_ms={},
            applied=self.ctx.state.applied,
            ready=own_facts.ready,
            fence_ready=own_facts.fence_ready,
            stalled_ms=self.ctx.stalled_ms,
            stretched_for_ms=detection_ms if detection_ms > STRETCH_ABOVE_MS else 0,
            version=self._local.older_version or self._version,
            edition=upgrade_compatibility.edition_of_version(self._local.older_version),
            detail=own_facts.detail,
            cause=own_facts.cause,
            watchdog_armed=own_facts.watchdog_armed,
            resources=self._local.resources(),
            troubles=self._local.troubles.by_group(),
            spare=own_facts.spare,
            spare_faults=own_facts.spare_faults,
            unable=own_facts.unable,
            unlinked=own_facts.unlinked,
            flaws=own_facts.flaws,
            differences=own_facts.differences,
            proofs=own_facts.proofs,
            machine=self._local.preparation.spare.machine,
            disks=own_facts.disks,
            copies=own_facts.copies,
            clients=own_facts.clients,
            gateway=own_facts.gateway,
            first_network=own_facts.first_network,
            relayed=self._conditions_to_relay(),
            found_off={name: peer.found_off for name, peer in self.ctx.members.peers.items() if peer.found_off},
        )

    def _conditions_to_relay(self) -> dict[NodeName, NodeCondition]:
        """Return the last reports of the nodes that some peer does not hear, for the coordinator to pass on.

        An active node decides about its own failures, so a broken link must not hide a spare from it.
        """
        ctx = self.ctx
        if not ctx.leading:
            return {}
        missed = ctx.missed_nodes()
        heard = {
            name: peer.heartbeat for name, peer in ctx.members.peers.items() if peer.heartbeat and name not in missed
        }
        unheard = {name for beat in heard.values() for name in failure_detector.nodes_unheard_by(beat, ctx.timings)}
        return {name: beat.condition() for name, beat in heard.items() if name in unheard}


def _copy_roles(beat: Heartbeat) -> list[object]:
    """Return the parts of the replicas' reports whose change is worth an immediate heartbeat."""
    return [
        (report.role, report.data, report.run, report.waiting)
        for reports in beat.copies.values()
        for report in reports.values()
    ]


def has_same_content(before: Heartbeat, beat: Heartbeat) -> bool:
    """True if the two heartbeats differ only in their times and sequence numbers."""
    return beat == replace(
        before, sequence=beat.sequence, silent_ms=beat.silent_ms, at_ms=beat.at_ms, served_ms=beat.served_ms
    )

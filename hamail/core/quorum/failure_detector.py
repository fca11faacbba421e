"""The failure detector, which decides from heartbeats alone which nodes are alive and which links are broken.

If one node's view were enough, a single bad link could get a healthy server fenced. So each heartbeat reports the time
since its sender last received a heartbeat from each other node. A voter *misses* a node once that time reaches the
setting `detection`. A node is *suspected* only when a majority of all voters miss it. One bad link between two nodes
therefore causes no failover while a third node reaches both.

A node that was itself stalled waits longer before it misses its peers. A node that had lost contact with the majority
also waits longer, because the fault may have been in its own link, or in all links. The wait is shorter for a node
that a fence device has reported as off (`core/node/early_checks.py`).
"""

from collections.abc import Collection
from itertools import combinations

import msgspec
from msgspec import Struct

from hamail.core.model.base import DeviceName, NodeName
from hamail.core.model.cluster_spec import Timings
from hamail.core.model.peer_messages import FoundOff, Heartbeat
from hamail.core.timing import STRETCH_ABOVE_MS, derive, round_up_to_ticks, stretched_ms

MS = 1_000_000  # Nanoseconds per millisecond.
# This node counts as cut off once it has had no heartbeats from a majority for this many heartbeat intervals.
CUT_OFF_HEARTBEATS = 3
# If more time than this passes between two timer ticks, this process was stalled, and incoming messages may have queued
# up.
STALL_MS = 1000
NOBODY: frozenset[NodeName] = frozenset()


class PeerLiveness(Struct, frozen=True, kw_only=True):
    """What this node knows about another node from its heartbeats."""

    # When the peer's time without heartbeats began: at its last heartbeat, or at a later `reset_silence`.
    heard_ns: int
    spoke_ns: int  # When the last heartbeat arrived. Unlike `heard_ns`, this time is not changed by `reset_silence`.
    heartbeat: Heartbeat | None = None  # None if no heartbeat has arrived yet.
    # When the peer probably sent its last heartbeat. This is well before the arrival if this node was stalled.
    sent_ns: int = 0
    # Until this time the peer does not count as lost, because its hamaild is restarting or has crashed.
    excused_until_ns: int = 0
    # Until this time the peer does not count as lost, because its link may still be recovering from a network outage.
    awaited_until_ns: int = 0
    deaf_ns: int = 0  # How long this node was itself cut off from the majority since the peer's last heartbeat.
    # The arrival time of the last heartbeat before the peer's hamaild crashed; 0 if no crash is known.
    crashed_ns: int = 0
    found_off: FoundOff | None = None  # The peer's next heartbeat removes this report.


class Membership(Struct, frozen=True, kw_only=True):
    """The state of the failure detector on the node `me`. The functions of this module take it as `members`."""

    me: NodeName
    began_ns: int  # When the failure detector started.
    ticked_ns: int  # When `tick` last ran.
    peers: dict[NodeName, PeerLiveness]
    voters: frozenset[NodeName]  # The nodes that vote. A newly added node sends heartbeats before it gets a vote.

    @property
    def majority(self) -> int:
        return len(self.voters) // 2 + 1


def initial_membership(me: NodeName, voters: tuple[NodeName, ...], now_ns: int) -> Membership:
    peers = {name: PeerLiveness(heard_ns=now_ns, spoke_ns=now_ns) for name in voters if name != me}
    return Membership(me=me, began_ns=now_ns, ticked_ns=now_ns, peers=peers, voters=frozenset(voters))


def update_nodes(
    members: Membership,
    nodes: Collection[NodeName],
    voters: Collection[NodeName],
    replaced: Collection[NodeName],
    now_ns: int,
) -> Membership:
    """Switch the failure detector to a new set of nodes.

    The record of a node in `replaced` is reset, because the recorded heartbeats came from the machine that it replaces.
    """
    new_peer = PeerLiveness(heard_ns=now_ns, spoke_ns=now_ns)
    peers = {
        name: new_peer if name in replaced else members.peers.get(name, new_peer)
        for name in sorted(nodes)
        if name != members.me
    }
    return msgspec.structs.replace(members, peers=peers, voters=frozenset(voters))


def record_heartbeat(members: Membership, sender: NodeName, beat: Heartbeat, now_ns: int) -> Membership:
    """Record a heartbeat. Heartbeats from nodes that are not in the cluster are ignored."""
    if sender not in members.peers:
        return members
    before = members.peers[sender]
    sent_ns = _estimate_sent_ns(members, before, beat, now_ns)
    peer = PeerLiveness(
        heard_ns=now_ns,
        spoke_ns=now_ns,
        heartbeat=beat,
        sent_ns=sent_ns,
        excused_until_ns=sent_ns + beat.restarting_ms * MS if beat.restarting_ms else 0,
        crashed_ns=before.crashed_ns,
    )
    return msgspec.structs.replace(members, peers={**members.peers, sender: peer})


def _estimate_sent_ns(m: Membership, before: PeerLiveness, beat: Heartbeat, now_ns: int) -> int:
    """Estimate when a heartbeat was sent, using the sender's clock. The heartbeat may have waited in a queue while this
    process was stalled.

    In doubt, the heartbeat counts as sent just now. That gives a restarting sender more time rather than less.
    """
    last = before.heartbeat
    if now_ns - m.ticked_ns <= STALL_MS * MS or last is None or not 0 < last.at_ms <= beat.at_ms:
        return now_ns
    return min(now_ns, max(m.ticked_ns, before.sent_ns + (beat.at_ms - last.at_ms) * MS))


def was_long_silent(members: Membership, sender: NodeName, now_ns: int, timings: Timings) -> bool:
    """True if `sender` has sent no heartbeats for several intervals.

    Its new heartbeat may then restore this node's contact with a majority.
    """
    return now_ns >= long_silence_ns(members.peers[sender], timings)


def long_silence_ns(peer: PeerLiveness, timings: Timings) -> int:
    """Return when the peer will have sent no heartbeats for several intervals."""
    return peer.spoke_ns + CUT_OFF_HEARTBEATS * timings.heartbeat_ms * MS


def record_found_off(members: Membership, node: NodeName, found: FoundOff) -> Membership:
    """Stop waiting for a node that is off, unless the report does not follow the node's last heartbeat."""
    peer = members.peers.get(node)
    if peer is None or peer.heartbeat is None or peer.heartbeat.at_ms != found.last_beat_ms or peer.found_off == found:
        return members
    peer = msgspec.structs.replace(peer, found_off=found)
    return msgspec.structs.replace(members, peers={**members.peers, node: peer})


def found_off_by(members: Membership, node: NodeName, accusing: tuple[NodeName, ...]) -> DeviceName:
    """Return the device because of whose report one of these nodes misses `node`, or ""."""
    beats = (members.peers[name].heartbeat for name in accusing if name != members.me)
    reports = (members.peers[node].found_off, *(beat.found_off.get(node) for beat in beats if beat is not None))
    return next((report.device for report in reports if report is not None), "")


def extend_timeouts_after_outage(before: Membership, m: Membership, now_ns: int, t: Timings) -> Membership:
    """Give peers that still send no heartbeats more time, if this node has just regained contact with a majority.

    `before` and `m` are the states before and after the heartbeat that restored the majority. After a network outage,
    links come back one after the other. So a peer that was healthy until the outage gets as much extra time as the
    outage took. Flapping links cannot extend this forever, because the peer's silence between the outages still adds
    up.
    """
    back_ns = _majority_last_heard_ns(m)
    # How long this process was stalled. `tick` already gives peers that much extra time, so do not count it twice.
    stalled_ns = _stalled_ns(m, now_ns, t)
    # How long this node has heard no majority, which is the length of the outage.
    deaf_ns = back_ns - _majority_last_heard_ns(before) - stalled_ns
    if deaf_ns < CUT_OFF_HEARTBEATS * t.heartbeat_ms * MS:
        return m

    def awaited(peer: PeerLiveness) -> PeerLiveness:
        if peer.heartbeat is None or peer.spoke_ns >= back_ns:
            return peer
        peer = msgspec.structs.replace(peer, deaf_ns=peer.deaf_ns + deaf_ns)
        # The part of `detection` that the peer has left, if its silence during outages is not counted.
        left_ns = t.detection_ms * MS - (now_ns - peer.heard_ns - peer.deaf_ns)
        if left_ns <= 0:
            # The peer gets no extra time, because it has been silent for too long even without counting the outage.
            return peer
        return msgspec.structs.replace(peer, awaited_until_ns=now_ns + min(max(deaf_ns, left_ns), t.settle_ms * MS))

    return msgspec.structs.replace(m, peers={name: awaited(peer) for name, peer in m.peers.items()})


def _majority_last_heard_ns(m: Membership) -> int:
    """Return the last time at which this node had heartbeats from enough other voters to form a majority."""
    spoke_ns = sorted([peer.spoke_ns for name, peer in m.peers.items() if name in m.voters], reverse=True)
    return spoke_ns[m.majority - (m.me in m.voters) - 1]


def allow_time_for_daemon_restart(members: Membership, node: NodeName, timings: Timings) -> Membership:
    """Give a node more time before it counts as lost, because it refuses connections.

    A refused connection shows that the machine is running, so systemd will restart hamaild. The node may send no
    heartbeats for `restart_grace_ms` after its last one. This is not allowed twice within a short time, because a
    hamaild that keeps crashing serves nobody. A node that already counts as lost gets no extra time, because its
    machine is probably booting.
    """
    peer = members.peers.get(node)
    if peer is None:
        return members
    crashed_recently = peer.crashed_ns and peer.spoke_ns - peer.crashed_ns < timings.settle_ms * MS
    # True if this process was stalled, so a heartbeat from the peer may still be unread.
    catching_up = peer.spoke_ns - members.ticked_ns > stretched_ms(STALL_MS, timings.detection_ms) * MS
    if (
        peer.heartbeat is None
        or crashed_recently
        or catching_up
        or has_heartbeat_timed_out(members, node, members.ticked_ns, timings)
    ):
        return members
    until_ns = max(peer.excused_until_ns, peer.sent_ns + timings.restart_grace_ms * MS)
    peer = msgspec.structs.replace(peer, excused_until_ns=until_ns, crashed_ns=peer.spoke_ns)
    return msgspec.structs.replace(members, peers={**members.peers, node: peer})


def reset_silence(members: Membership, now_ns: int) -> Membership:
    """Restart every peer's heartbeat timeout, so that an earlier, permitted gap cannot make a peer count as lost."""
    peers = {
        name: msgspec.structs.replace(peer, heard_ns=max(peer.heard_ns, now_ns)) for name, peer in members.peers.items()
    }
    return msgspec.structs.replace(members, peers=peers)


def allow_for_shorter_detection(members: Membership, before: Timings, now_ns: int, timings: Timings) -> Membership:
    """Give peers time to adjust when the failure detection time (`detection`) is shortened.

    The peers may still send heartbeats at the old, slower rate. So each peer is judged by the old detection time until
    its next heartbeat arrives.
    """
    if timings.detection_ms >= before.detection_ms:
        return members
    until_ns = now_ns + before.detection_ms * MS
    peers = {
        name: msgspec.structs.replace(peer, excused_until_ns=max(peer.excused_until_ns, until_ns))
        for name, peer in members.peers.items()
    }
    return msgspec.structs.replace(members, peers=peers)


def sending_timings(members: Membership, timings: Timings) -> Timings:
    """Return the timings with intervals that are short enough for every peer.

    A peer expects messages sooner if it has not yet applied a longer `detection`, or if its version stretches no times.
    The limits for the messages that this node receives stay as they are.
    """
    if timings.detection_ms <= STRETCH_ABOVE_MS:
        return timings
    announced = [peer.heartbeat.stretched_for_ms for peer in members.peers.values() if peer.heartbeat is not None]
    shortest_ms = max(min(announced, default=timings.detection_ms), STRETCH_ABOVE_MS)
    if shortest_ms >= timings.detection_ms:
        return timings
    quick = derive(shortest_ms, 0)
    return msgspec.structs.replace(
        timings, heartbeat_ms=quick.heartbeat_ms, tick_ms=quick.tick_ms, raft_append_ms=quick.raft_append_ms
    )


def heartbeat_interval_ms(timings: Timings) -> int:
    """Return the time between two heartbeats, which is also the longest time that the engine sleeps."""
    return round_up_to_ticks(timings.heartbeat_ms, timings)


def _stalled_ns(members: Membership, now_ns: int, timings: Timings) -> int:
    """Return how long this process was stalled since the last tick.

    If the tick is late, the planned sleep counts too, because the stall may have begun during that sleep.
    """
    gap_ns = now_ns - members.ticked_ns
    return (
        max(0, gap_ns - 4 * timings.tick_ms * MS)
        if gap_ns > (heartbeat_interval_ms(timings) + timings.tick_ms) * MS
        else 0
    )


def tick(members: Membership, now_ns: int, timings: Timings) -> Membership:
    """Advance the failure detector to `now_ns`.

    If this process was stalled, that time is not counted as time without heartbeats from the other nodes.
    """
    stalled_ns = _stalled_ns(members, now_ns, timings)
    members = msgspec.structs.replace(members, ticked_ns=now_ns)
    if stalled_ns <= 0:
        return members

    def later(at_ns: int) -> int:
        return min(now_ns, at_ns + stalled_ns)

    peers = {
        name: msgspec.structs.replace(peer, heard_ns=later(peer.heard_ns), spoke_ns=later(peer.spoke_ns))
        for name, peer in members.peers.items()
    }
    return msgspec.structs.replace(members, peers=peers)


def silent_ms(members: Membership, node: NodeName, now_ns: int) -> int:
    """Return how long `node` has sent no heartbeats, counted at most from the last `reset_silence`."""
    return 0 if node == members.me else max(0, now_ns - members.peers[node].heard_ns) // MS


def total_silence_ms(members: Membership, node: NodeName, now_ns: int) -> int:
    """Return the time since the last heartbeat from `node`, ignoring `reset_silence`, for display and outage times."""
    return 0 if node == members.me else max(0, now_ns - members.peers[node].spoke_ns) // MS


def has_heartbeat_timed_out(members: Membership, node: NodeName, now_ns: int, timings: Timings) -> bool:
    """True if `node` has sent no heartbeat for too long.

    For its first heartbeat, the limit is the longer `settle_ms`.
    """
    return node != members.me and now_ns >= _heartbeat_deadline_ns(members.peers[node], timings)


def _heartbeat_deadline_ns(peer: PeerLiveness, timings: Timings) -> int:
    limit_ms = timings.detection_ms if peer.heartbeat is not None else max(timings.settle_ms, timings.detection_ms)
    if peer.found_off is not None:
        limit_ms = CUT_OFF_HEARTBEATS * timings.heartbeat_ms
    return max(peer.excused_until_ns, peer.heard_ns + limit_ms * MS)


def next_deadline_ns(members: Membership, now_ns: int, latest_ns: int, timings: Timings) -> int:
    """Return when the next peer's heartbeat timeout expires, or `latest_ns` if that is earlier."""
    for peer in members.peers.values():
        if now_ns < (missed_ns := _heartbeat_deadline_ns(peer, timings)) < latest_ns:
            latest_ns = missed_ns
        if now_ns < peer.awaited_until_ns < latest_ns:
            latest_ns = peer.awaited_until_ns
    return latest_ns


def silences_to_report(
    members: Membership, missing: frozenset[NodeName], now_ns: int, timings: Timings
) -> dict[NodeName, int]:
    """Return the time since each peer's last heartbeat, for this node to report in its own heartbeat.

    Receivers count a peer as missing if its time reaches the failure detection time. So the times are adjusted: those
    of the peers in `missing` reach that limit, and all other times stay below it.
    """
    reported = {}
    for name, peer in members.peers.items():
        # A node that has just started must not seem to have heard a peer that is off.
        ms = (
            silent_ms(members, name, now_ns)
            if peer.heartbeat is not None
            else max(silent_ms(members, name, now_ns), timings.detection_ms)
        )
        reported[name] = max(ms, timings.detection_ms) if name in missing else min(ms, timings.detection_ms - 1)
    return reported


def nodes_unheard_by(beat: Heartbeat, timings: Timings) -> list[NodeName]:
    """Return the nodes whose heartbeats no longer reach the sender of `beat`. All hamail versions use this rule."""
    return [name for name, ms in beat.silent_ms.items() if ms >= timings.detection_ms]


def silent_nodes(members: Membership, now_ns: int, timings: Timings) -> frozenset[NodeName]:
    """Return the nodes from which this node has had no heartbeat for too long."""
    silent = [name for name in members.peers if has_heartbeat_timed_out(members, name, now_ns, timings)]
    return frozenset(silent) if silent else NOBODY


def accusers(members: Membership, node: NodeName, now_ns: int, timings: Timings) -> tuple[NodeName, ...]:
    """Return the voters, among this node and its reachable peers, that no longer receive heartbeats from `node`."""
    result = [members.me] if has_heartbeat_timed_out(members, node, now_ns, timings) else []
    if node != members.me and now_ns < max(members.peers[node].excused_until_ns, members.peers[node].awaited_until_ns):
        return ()
    for name, peer in members.peers.items():
        if name == node or peer.heartbeat is None or has_heartbeat_timed_out(members, name, now_ns, timings):
            continue
        if node in nodes_unheard_by(peer.heartbeat, timings):
            result.append(name)
    return tuple(sorted(members.voters.intersection(result)))


def is_majority(members: Membership, accusing: tuple[NodeName, ...]) -> bool:
    return len(accusing) >= members.majority


def hears_majority(members: Membership, missing: frozenset[NodeName]) -> bool:
    """True if this node and its peers form a majority without the peers in `missing`, whose heartbeats have stopped."""
    heard = [name for name, peer in members.peers.items() if name not in missing and peer.heartbeat is not None]
    return len(members.voters.intersection([members.me, *heard])) >= members.majority


def broken_links(members: Membership, now_ns: int, timings: Timings) -> tuple[tuple[NodeName, NodeName], ...]:
    """Return the pairs of running nodes in which at least one node receives no heartbeats from the other.

    The result is for display only. A dead node must not look like a broken link, so a node counts as running only if
    some node has had a recent heartbeat from it. A peer's report of missing heartbeats counts only once they have been
    missing for `settle_ms`, because that peer may have just started.
    """
    heard_peers = {
        name
        for name, p in members.peers.items()
        if p.heartbeat is not None and not has_heartbeat_timed_out(members, name, now_ns, timings)
    }
    fresh_ms, lasting_ms = timings.detection_ms * 2 // 3, max(timings.settle_ms, timings.detection_ms)

    def told_ms(by: NodeName, of: NodeName) -> int | None:
        peer = members.peers[by]
        silent_ms = peer.heartbeat.silent_ms.get(of) if peer.heartbeat is not None else None
        return None if silent_ms is None else silent_ms + (now_ns - peer.heard_ns) // MS

    def lives(node: NodeName) -> bool:
        if node == members.me or node in heard_peers:
            return True
        reported = (told_ms(by, node) for by in heard_peers)
        return any(ms is not None and ms < fresh_ms for ms in reported)

    def misses(one: NodeName, other: NodeName) -> bool:
        if one == members.me:
            return has_heartbeat_timed_out(members, other, now_ns, timings)
        return one in heard_peers and (told_ms(one, other) or 0) >= lasting_ms

    running_nodes = [
        name for name in sorted({members.me, *members.peers}) if lives(name) and not _is_excused(members, name, now_ns)
    ]
    return tuple((a, b) for a, b in combinations(running_nodes, 2) if misses(a, b) or misses(b, a))


def _is_excused(members: Membership, node: NodeName, now_ns: int) -> bool:
    return node != members.me and now_ns < members.peers[node].excused_until_ns

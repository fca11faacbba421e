"""The lease protocol, which lets a group's owner run only while a majority of the voters keeps confirming it.

An owner that is cut off cannot learn from the log that its group has moved, so two nodes could be active. To prevent
that, the owner keeps asking every voter, itself included, to promise that it will support no other owner. A promise
lasts for `wait_ms` after the voter receives the request. The lease lasts for the shorter time `lease_ms` after the
owner *sent* the newest request that a majority has answered. An answer to a later request counts for the earlier
requests too, and a slow answer still counts after the next request was sent.

To move a group without a fence, the coordinator asks the voters whether their promises have expired. A voter writes its
yes to disk before it answers, and never renews that lease again. Any majority that renews a lease shares a voter with
any majority that declares it expired. So no renewal can succeed afterwards, whichever node is the Raft leader.

Times are CLOCK_BOOTTIME nanoseconds of the machine that counts them. Clocks of different machines are never compared.
"""

import msgspec
from msgspec import Struct

from hamail.core.model.base import Epoch, GroupName, NodeName
from hamail.core.model.cluster_spec import Timings
from hamail.core.model.peer_messages import LeaseAnswer, LeaseRequest, ReleaseAnswer, ReleaseRequest
from hamail.core.model.state import ClusterState
from hamail.core.state.proof_of_stop import HELD_PHASES, lease_expiry_proves_stop
from hamail.core.timing import QUICK_RENEWALS, derive, round_up_to_ticks

MS = 1_000_000  # Nanoseconds per millisecond.
RENEWALS_PER_LEASE = 8
# The owner remembers this many of its lease requests. They span a whole lease, even with `quick_failover`.
REQUESTS_KEPT = 2 * QUICK_RENEWALS
# The initial interval at which a new owner repeats its request until it has a lease. The interval is short, because
# a voter may miss the first request, or may not be able to confirm it yet.
FIRST_RETRY_MS = 50
WAIT_MS_MAX = 600_000  # An owner's request cannot lengthen a voter's promise beyond this.


class SentRequest(Struct, frozen=True):
    """A lease request that the owner has sent."""

    nonce: int  # The time just before the request was sent. It also serves as the request's id.
    lease_ms: int  # The length of the lease that this request asks for.


class OwnerLease(Struct, frozen=True, kw_only=True):
    """The owner's record of its lease on one group. The record starts empty each time the node is given the group."""

    group: GroupName
    epoch: Epoch  # The number of this assignment of the group to this node.
    since_ns: int = 0  # When this node began to request the lease.
    tries: int = 0  # The number of requests sent so far.
    asked: tuple[SentRequest, ...] = ()  # The recent requests, newest last.
    # For each voter, the sending time (nonce) of the newest lease request that the voter has confirmed.
    promised: dict[NodeName, int] = {}
    # When the owner sent the newest request that a majority has confirmed, directly or by confirming a later one.
    upheld_ns: int = -1
    until_ns: int = 0  # When the lease ends; 0 if there is no lease yet.


def is_request_due(lease: OwnerLease, now_ns: int, timings: Timings) -> bool:
    return not lease.asked or now_ns - lease.asked[-1].nonce >= request_interval_ms(lease, timings) * MS


def next_request_ns(o: OwnerLease, t: Timings) -> int:
    """Return when the engine must wake up to send the next request."""
    return o.asked[-1].nonce + round_up_to_ticks(request_interval_ms(o, t), t) * MS if o.asked else 0


def request_interval_ms(o: OwnerLease, t: Timings) -> int:
    """Return the time between the newest request and the next one."""
    # Renew sooner if the last request was for a shorter lease than is configured now. That happens just after the
    # setting `detection` was raised.
    renew_ms = min(t.renew_ms, o.asked[-1].lease_ms // RENEWALS_PER_LEASE)
    # Until there is a lease, the interval starts at `FIRST_RETRY_MS` and doubles with each request.
    return renew_ms if o.until_ns else min(renew_ms, FIRST_RETRY_MS << min(o.tries - 1, 8))


def next_request(lease: OwnerLease, now_ns: int, timings: Timings) -> tuple[OwnerLease, LeaseRequest]:
    """Create the next lease request. `now_ns` becomes the request's id (nonce), and must be read before the request is
    sent.

    A voter's promise always begins after the time in the nonce, even if an earlier hamaild process of this boot sent
    the request. So the owner can safely count its lease from that time.
    """
    asked = (*lease.asked, SentRequest(now_ns, timings.lease_ms))[-REQUESTS_KEPT:]
    lease = msgspec.structs.replace(lease, tries=lease.tries + 1, asked=asked)
    return lease, LeaseRequest(group=lease.group, epoch=lease.epoch, nonce=now_ns, wait_ms=timings.wait_ms)


def record_promise(
    lease: OwnerLease, voter: NodeName, answer: LeaseAnswer, majority: int, timings: Timings
) -> OwnerLease:
    """Record a voter's confirmation, and extend the lease if a majority has now confirmed a newer request.

    A confirmation of a later request also counts for earlier requests, because the voter's promise then begins later.
    These requests may ask for different lease lengths if the setting `detection` changed between them, so the shortest
    length is used.
    """
    if (
        answer.epoch != lease.epoch
        or not answer.promised
        or answer.nonce not in {request.nonce for request in lease.asked}
    ):
        return lease
    promised = {**lease.promised, voter: max(answer.nonce, lease.promised.get(voter, -1))}
    lease = msgspec.structs.replace(lease, promised=promised)
    # With the newest nonce first, a majority has confirmed the one at position `majority`, or a later one.
    upheld_ns = sorted(promised.values(), reverse=True)[majority - 1] if len(promised) >= majority else -1
    leases_ms = [request.lease_ms for request in lease.asked if request.nonce >= upheld_ns]
    # Do not extend the lease if the majority has confirmed nothing newer, or only a request that is no longer kept.
    if upheld_ns <= lease.upheld_ns or upheld_ns < lease.asked[0].nonce:
        return lease
    until_ns = max(lease.until_ns, upheld_ns + min(*leases_ms, timings.lease_ms) * MS)
    return msgspec.structs.replace(lease, upheld_ns=upheld_ns, until_ns=until_ns)


def is_lease_valid(lease: OwnerLease, now_ns: int) -> bool:
    return now_ns < lease.until_ns


class Voter(Struct, frozen=True, kw_only=True):
    """A voter's side of all leases. `promises` is kept only in memory, and `revoked_epochs` on disk."""

    started_ns: int
    # True once the voter has caught up after its start, by applying a log entry that was committed after that start.
    past_barrier: bool = False
    # For each group, the epoch (period of ownership) whose lease this voter last confirmed, and the time at which that
    # promise ends.
    promises: dict[GroupName, tuple[Epoch, int]] = {}
    # For each group, the newest epoch (period of ownership) whose lease this voter has declared expired. The voter
    # confirms no more leases for that epoch or an older one.
    revoked_epochs: dict[GroupName, Epoch] = {}


def answer_lease_request(
    voter: Voter, state: ClusterState, sender: NodeName, request: LeaseRequest, now_ns: int, t: Timings
) -> tuple[Voter, LeaseAnswer]:
    """Answer a lease request: promise to support no other owner for a time, or refuse with a reason."""

    def no(why: str) -> tuple[Voter, LeaseAnswer]:
        return voter, LeaseAnswer(
            group=request.group, epoch=request.epoch, nonce=request.nonce, promised=False, why=why
        )

    group = state.group(request.group)
    if not voter.past_barrier:
        return no("this voter has just started and does not know yet what was decided while it was down")
    if group.epoch != request.epoch or group.owner != sender:
        return no(f"epoch {request.epoch} of {request.group} is not {sender}'s here (the epoch is {group.epoch})")
    if group.phase not in HELD_PHASES:
        return no(f"{request.group} is being taken from {sender} ({group.phase})")
    if voter.revoked_epochs.get(request.group, 0) >= request.epoch:
        return no(f"this voter has declared epoch {request.epoch} of {request.group} to be over")
    wait_ms = max(t.wait_ms, min(request.wait_ms, WAIT_MS_MAX))
    until_ns = max(now_ns + wait_ms * MS, _promised_until(voter, request.group, request.epoch))
    promises = {**voter.promises, request.group: (request.epoch, until_ns)}
    answer = LeaseAnswer(group=request.group, epoch=request.epoch, nonce=request.nonce, promised=True)
    return msgspec.structs.replace(voter, promises=promises), answer


def _promised_until(voter: Voter, group: GroupName, epoch: Epoch) -> int:
    promised_epoch, until_ns = voter.promises.get(group, (0, 0))
    return until_ns if promised_epoch == epoch else 0


def longest_promise_ms(state: ClusterState, timings: Timings) -> int:
    """Return the longest time that a voter's promise, and so a lease, can last under any configuration so far."""
    detection_ms = max(state.detection_ms_max, state.spec.detection_ms)
    return max(timings.wait_ms, derive(detection_ms, 0, short_lease=state.short_leases_only).wait_ms)


def answer_release_request(
    voter: Voter, state: ClusterState, request: ReleaseRequest, now_ns: int, hold_ms: int
) -> tuple[Voter, ReleaseAnswer]:
    """Answer whether this voter's promise to the group's owner has expired. `hold_ms` is the longest time that any
    promise can last.

    After a yes, the voter must never renew that owner's lease. So the caller must write `revoked_epochs` to disk before
    it sends the answer.
    """

    def no(remaining_ns: int) -> tuple[Voter, ReleaseAnswer]:
        remaining_ms = max(1, -(-remaining_ns // MS))
        return voter, ReleaseAnswer(group=request.group, epoch=request.epoch, yes=False, remaining_ms=remaining_ms)

    group = state.group(request.group)
    if not voter.past_barrier or group.epoch != request.epoch or not lease_expiry_proves_stop(state, request.group):
        return no(hold_ms * MS)
    # A restarted voter has forgotten its promises. So it waits for the longest possible promise (`hold_ms`), counted
    # from its own start.
    hold_ns = voter.started_ns + hold_ms * MS - now_ns
    promise_ns = _promised_until(voter, request.group, request.epoch) - now_ns
    if max(hold_ns, promise_ns) > 0:
        return no(max(hold_ns, promise_ns))
    revoked_epochs = {
        **voter.revoked_epochs,
        request.group: max(request.epoch, voter.revoked_epochs.get(request.group, 0)),
    }
    answer = ReleaseAnswer(group=request.group, epoch=request.epoch, yes=True)
    return msgspec.structs.replace(voter, revoked_epochs=revoked_epochs), answer

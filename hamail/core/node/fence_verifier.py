"""Holds back the result of a fence until the heartbeats of its target confirm or refute it (ADR 22).

To "fence" a node is to switch it off through a device, so that another node can safely take over. A miswired device may
report success while the node keeps running. So the node that ran the fence waits until no node receives the target's
heartbeats any more. If they go on, it reports the fence as failed.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from msgspec import Struct
from msgspec.structs import replace

from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.base import DeviceName, LogIndex, NodeName
from hamail.core.model.fence_kinds import switches_power
from hamail.core.model.peer_messages import Heartbeat
from hamail.core.model.state import FenceOrder
from hamail.core.node.engine_interfaces import EngineContext
from hamail.core.node.fence_crosscheck import last_heard_boot
from hamail.core.quorum import failure_detector
from hamail.core.quorum.lease import MS

SILENT_BEATS = 3  # A fenced node counts as having stopped its heartbeats once this many in a row are missing.
# A fenced node that keeps sending heartbeats for this many heartbeat intervals counts as still running.
STILL_RUNNING_BEATS = 12


class PeerReport(Struct, frozen=True):
    """A peer's report that it still receives heartbeats from a fenced node."""

    sequence: int  # The sequence number of the peer's heartbeat. A repeated heartbeat (ADR 73) is no new report.
    heard_ns: int  # When the peer last heard the fenced node.


@dataclass
class UnverifiedFence:
    """A fence that has begun, and whose target has not yet been seen to stop its heartbeats."""

    order: FenceOrder  # The verdict on the device is needed even if the coordinator gives up on this order meanwhile.
    result: a.FenceResult | None = None  # None until the device reports success.
    checked_ns: int = 0  # When `listened_ns` was last updated.
    # How long the target has been heard since the fence, not counting pauses of this process or of its peers.
    listened_ns: int = 0
    still_running: bool = False  # True once the target has been heard for so long that the fence counts as failed.
    reports: dict[NodeName, PeerReport] = field(default_factory=dict)  # The peers that still hear the target.
    # The target's last heartbeat before a time in which no node was known to hear it.
    before_gap: Heartbeat | None = None
    has_new_daemon: bool = False  # True if the target's hamaild has restarted in such a gap.


class FenceVerifier:
    """Verifies that a fenced node's heartbeats have stopped before the fence is reported to the log.

    There is no delay if the heartbeats had already stopped. Otherwise the verifier waits briefly, because heartbeats
    may still be in transit. It also consults the other nodes, which may receive heartbeats that this node does not.
    If such a node stalls, its last report neither proves nor refutes the fence, so the verifier waits for the next one.
    """

    def __init__(
        self,
        ctx: EngineContext,
        tell: Callable[[a.FenceResult], None],
        give_back: Callable[[LogIndex, NodeName, DeviceName], None],
    ) -> None:
        """`tell` reports a verified result to the log. `give_back` restores the power after a failed fence."""
        self.ctx = ctx
        self._report_result = tell
        self._restore_power = give_back
        self._open: dict[LogIndex, UnverifiedFence] = {}  # The fences being verified, by their order's id.

    def watch(self, order: FenceOrder) -> None:
        """Begin to collect the peers' reports, because a peer may stall while the device is still at work."""
        if order.target in self.ctx.members.peers and _power_devices(self.ctx, order):
            self._update_reports(self._open.setdefault(order.id, UnverifiedFence(order)))

    def verify(self, order: FenceOrder, result: a.FenceResult) -> None:
        """Begin to verify a fence that its device has reported as successful."""
        self.watch(order)  # An earlier hamaild may have begun this fence.
        if fence := self._open.get(order.id):
            fence.result = result
            fence.checked_ns = self.ctx.now_ns
        else:
            # Report the result without verification. This fence cuts only storage or network access, so the target may
            # rightly keep sending heartbeats.
            self._report_result(result)

    @property
    def busy(self) -> bool:
        """True while a fence is waiting for its target's heartbeats to stop."""
        return bool(self._open)

    def step(self) -> None:
        """Report each fence that is now confirmed or refuted, and forget those that no longer matter."""
        for order_id, fence in list(self._open.items()):
            if fence.order.target not in self.ctx.members.peers:
                del self._open[order_id]  # The target has been removed from the cluster.
                continue
            self._update_reports(fence)
            is_open = self.ctx.state.node(fence.order.target).fence == fence.order
            if fence.result is None:
                if not is_open:
                    del self._open[order_id]
            elif verified_result := self._verified_result(fence, fence.result):
                del self._open[order_id]
                if is_open:
                    self._report_result(verified_result)

    def _verified_result(self, fence: UnverifiedFence, result: a.FenceResult) -> a.FenceResult | None:
        """Return the result to report for the fence, or None while it is undecided."""
        ctx = self.ctx
        node = ctx.state.node(result.target)
        if not fence.still_running:
            # Accept the fence if the target's heartbeats have stopped, or if the target has restarted since then.
            if self._has_fallen_silent(fence) or self._has_rebooted_in_gap(fence) or node.joined_at > result.order:
                return result
            self._listen(fence)
            if fence.listened_ns < STILL_RUNNING_BEATS * ctx.timings.heartbeat_ms * MS:
                return None
            fence.still_running = True
        # The fence has failed. The log can record the device as faulty unless the target was last heard in another
        # boot than the one that the log knows.
        recordable = last_heard_boot(ctx, result.target) in ("", node.boot_token)
        if recordable and self._report_wrong_devices(fence.order, node.boot_token):
            # Delay the result until the log records the fence device as faulty. Otherwise the coordinator would try the
            # same device again.
            return None
        self._restore_power(result.order, result.target, fence.order.device)
        return replace(result, ok=False, detail=f"{result.detail}, but {result.target} is still responding")

    def _update_reports(self, fence: UnverifiedFence) -> None:
        """Keep each peer's report until the peer withdraws it, or until this node hears a majority without it.

        A peer that was already lost before the fence has nothing to report about it.
        """
        ctx = self.ctx
        target = fence.order.target
        missed = ctx.missed_nodes()
        has_majority = failure_detector.hears_majority(ctx.members, missed | {target})
        reports = {}
        for name, peer in ctx.members.peers.items():
            beat = peer.heartbeat
            if beat is None or name == target or (name in missed and has_majority):
                continue
            previous_report = fence.reports.get(name)
            silent_ms = beat.silent_ms.get(target)
            if previous_report is not None and previous_report.sequence == beat.sequence:
                reports[name] = previous_report
            elif name not in missed and silent_ms is not None and silent_ms < _enough_silence_ms(ctx):
                reports[name] = PeerReport(beat.sequence, peer.spoke_ns - silent_ms * MS)
        fence.reports = reports

    def _has_fallen_silent(self, fence: UnverifiedFence) -> bool:
        return not fence.reports and is_silent(self.ctx, fence.order.target)

    def _has_rebooted_in_gap(self, fence: UnverifiedFence) -> bool:
        """True if the target was switched on again while the verifier waited for a stalled peer."""
        target = fence.order.target
        beat = self.ctx.members.peers[target].heartbeat
        if fence.before_gap is None or beat is None or beat.incarnation is None:
            return False
        earlier_incarnation = fence.before_gap.incarnation
        fenced_boots = (
            self.ctx.state.node(target).boot_token,
            earlier_incarnation.boot_token if earlier_incarnation is not None else "",
        )
        return beat.incarnation.boot_token not in fenced_boots

    def _listen(self, fence: UnverifiedFence) -> None:
        """Add up the time in which the target is heard.

        A new hamaild on the target does not count until its executor has said whether the machine has rebooted.
        """
        ctx = self.ctx
        target = fence.order.target
        beat = ctx.members.peers[target].heartbeat
        if beat is not None and fence.before_gap is not None and beat.sequence < fence.before_gap.sequence:
            fence.has_new_daemon = True
        if not self._was_just_heard(fence):
            fence.before_gap = beat
        elif last_heard_boot(ctx, target) or not fence.has_new_daemon:
            fence.listened_ns += min(ctx.now_ns - fence.checked_ns, 4 * ctx.timings.tick_ms * MS)
        fence.checked_ns = ctx.now_ns

    def _was_just_heard(self, fence: UnverifiedFence) -> bool:
        ctx = self.ctx
        silences_ms = [(ctx.now_ns - report.heard_ns) // MS for report in fence.reports.values()]
        silences_ms.append(failure_detector.total_silence_ms(ctx.members, fence.order.target, ctx.now_ns))
        return min(silences_ms) < _enough_silence_ms(ctx)

    def _report_wrong_devices(self, order: FenceOrder, boot: str) -> bool:
        """Report each fence device that showed a running node as off.

        Return True while any report is not yet in the log.
        """
        ctx = self.ctx
        spec = ctx.state.spec
        target = order.target
        pending = False
        for device in _power_devices(ctx, order):
            recorded = ctx.state.node(target).said.get(device)
            may_report = ctx.me in spec.fence_executors(spec.fencing[device], target)
            if may_report and (recorded is None or not recorded.ran_on):
                pending = True
                command = c.FenceDeviceReported(
                    at_ms=ctx.at_ms, node=ctx.me, device=device, target=target, on=False, life=boot, fence=order.id
                )
                ctx.propose(f"{target} outlives {device} {order.id}", command)
        return pending


def _enough_silence_ms(ctx: EngineContext) -> int:
    return SILENT_BEATS * ctx.timings.heartbeat_ms


def is_silent(ctx: EngineContext, node: NodeName) -> bool:
    """True if no reachable node, including this one, has received a heartbeat from `node` for several intervals."""
    enough_ms = _enough_silence_ms(ctx)
    if failure_detector.total_silence_ms(ctx.members, node, ctx.now_ns) < enough_ms:
        return False
    others = (
        peer.heartbeat for name, peer in ctx.members.peers.items() if name != node and name not in ctx.missed_nodes()
    )
    return all(beat is None or beat.silent_ms.get(node, enough_ms) >= enough_ms for beat in others)


def _power_devices(ctx: EngineContext, order: FenceOrder) -> tuple[DeviceName, ...]:
    """Return the devices of this fence that switch power.

    Devices that cut only storage or network access are omitted, because they leave the target running.
    """
    spec = ctx.state.spec
    device = spec.fencing.get(order.device)
    if device is None or order.target not in device.targets:
        return ()
    return tuple(d.name for d in spec.paired_devices(device, order.target) if switches_power(d.agent))

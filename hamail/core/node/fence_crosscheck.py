"""Checks what fence devices report against the heartbeats of their targets.

A device may be wired or configured wrongly, and report "off" while the node keeps running. A failover based on that
report would leave two active nodes. So a device counts as wrong about a node that still responds, whatever the cause.

A check takes time, during which the node may really be switched off, or go off and come back. So a device counts as
wrong only if the node sends heartbeats from the same boot both before the check and long enough after it. That also
applies to a machine that was only suspended. A restart of the executor is not a new boot, so it does not show that the
node was ever off. Fields named `life` contain a boot identifier.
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
from hamail.core.model.state import Phase
from hamail.core.node.engine_interfaces import EngineContext, LocalMachine
from hamail.core.quorum import failure_detector
from hamail.core.quorum.lease import MS
from hamail.core.state import proof_of_stop


class OffClaim(Struct, frozen=True):
    """A fence device's report that a node is off. `life` is the boot identifier from the node's last heartbeat."""

    life: str
    told_ns: int  # When this node learnt of the device's report.
    # The sequence number of the node's last heartbeat, recorded once delayed heartbeats have had time to arrive. A
    # later heartbeat proves that the node is still running.
    heard: int | None = None


def last_heard_boot(ctx: EngineContext, node: NodeName) -> str:
    """Return the boot identifier from the node's last heartbeat, or "" if it is unknown."""
    peer = ctx.members.peers.get(node)
    beat = peer.heartbeat if peer is not None else None
    return beat.incarnation.boot_token if beat is not None and beat.incarnation is not None else ""


def check_off_claim(ctx: EngineContext, node: NodeName, claim: OffClaim) -> tuple[OffClaim, bool | None]:
    """Compare a fence device's report that `node` is off with the node's heartbeats.

    Return the updated `claim` and a verdict: True if the device is wrong, False if it is right, and None if it is too
    early to decide. A node that comes back with a new boot identifier was really off. Heartbeats that arrive just after
    the report prove nothing, because they may have been sent before the power cut.
    """
    boot = last_heard_boot(ctx, node)
    if not boot or ctx.now_ns - claim.told_ns < ctx.timings.detection_ms * MS:
        return claim, None
    if boot != claim.life:
        return claim, False
    beat = ctx.members.peers[node].heartbeat
    assert beat is not None
    if claim.heard is None:
        return replace(claim, heard=beat.sequence), None
    return claim, True if beat.sequence != claim.heard else None


class FenceSurvivorDetector:
    """Finds nodes that still respond after they were fenced. The coordinator runs this, and checks itself too."""

    def __init__(self, ctx: EngineContext, host: LocalMachine) -> None:
        self.ctx = ctx
        self._host = host
        self._claims: dict[NodeName, OffClaim] = {}

    def step(self) -> tuple[NodeName, ...]:
        """Return the fenced nodes that still send heartbeats without a reboot, unless the log already records that."""
        ctx, found = self.ctx, []
        for name, known in ctx.state.nodes.items():
            cut = known.cut
            recorded = cut is None or (known.refuted is not None and known.refuted.since > cut.since)
            if cut is None or recorded or not cut.life or name not in (ctx.me, *ctx.members.peers):
                self._claims.pop(name, None)
                continue
            claim = self._claims.get(name)
            if claim is None or claim.life != cut.life:
                claim = OffClaim(cut.life, ctx.now_ns)
            self._claims[name], wrong = check_off_claim(ctx, name, claim)
            if wrong or (name == ctx.me and self._has_this_node_survived(claim)):
                found.append(name)
        return tuple(found)

    def _has_this_node_survived(self, claim: OffClaim) -> bool:
        own = self._host.incarnation
        is_due = self.ctx.now_ns - claim.told_ns >= self.ctx.timings.detection_ms * MS
        return is_due and own is not None and own.boot_token == claim.life


class DeviceReport(Struct, frozen=True, kw_only=True):
    """The power state that a fence device has reported for a running node. `life` is that node's boot identifier."""

    on: bool
    life: str
    plugs: tuple[str, ...] = ()  # The plugs that are reported as off.


class DeviceCrosscheck:
    """Compares the power state from each periodic check of a fence device with the target's heartbeats.

    Records in the log whether the device was right.
    """

    def __init__(self, ctx: EngineContext) -> None:
        self.ctx = ctx
        # The (fence device, node) pairs with a false "off" report in the log, as last seen by `devices_to_recheck`.
        self._wrong_devices: set[tuple[DeviceName, NodeName]] = set()
        # For each fence device, the boot identifier of each target that was sending heartbeats when its check began.
        self._heard_at_request: dict[DeviceName, dict[NodeName, str]] = {}
        # For each fence device, the targets without heartbeats when its check began, whose state cannot be verified.
        self._silent_at_request: dict[DeviceName, frozenset[NodeName]] = {}
        # For each fence device, the (active node, epoch) pairs of all running groups when the device's check began.
        self._owners_at_request: dict[DeviceName, set[tuple[NodeName, int]]] = {}
        self._claims: dict[tuple[DeviceName, NodeName], OffClaim] = {}
        # The plugs that each device reported as off.
        self._off_plugs: dict[tuple[DeviceName, NodeName], tuple[str, ...]] = {}
        self._unreported: dict[tuple[DeviceName, NodeName], DeviceReport] = {}

    def reconfigure(self) -> None:
        """Discard all running device checks, because their results would describe the old configuration."""
        self._heard_at_request.clear()
        self._silent_at_request.clear()
        self._owners_at_request.clear()
        self._claims.clear()
        self._unreported.clear()

    def on_check_requested(self, device: DeviceName, targets: tuple[NodeName, ...]) -> None:
        """Remember which targets are sending heartbeats, just before the executor asks the fence device for their power
        state.
        """
        heard = {n: boot for n in targets if (boot := self._boot_id_if_reachable(n))}
        self._heard_at_request[device] = heard
        self._silent_at_request[device] = frozenset(targets) - heard.keys()
        self._owners_at_request[device] = self._active_owners()

    def _active_owners(self) -> set[tuple[NodeName, int]]:
        return {(g.owner, g.epoch) for g in self.ctx.state.groups.values() if g.owner and g.phase is Phase.ACTIVE}

    def _boot_id_if_reachable(self, node: NodeName) -> str:
        return "" if node in self.ctx.missed_nodes() else last_heard_boot(self.ctx, node)

    def devices_to_recheck(self) -> frozenset[DeviceName]:
        """Return the fence devices to check again now.

        A device's report that a node is off is trusted only if the device has once reported that node as on. So a
        device is checked again when a node comes up that the device has not yet reported as on. It is also checked
        again after an administrator runs `fence trust`.
        """
        nodes = self.ctx.state.node
        late = frozenset(
            d
            for d, ns in self._silent_at_request.items()
            if any(d not in nodes(n).said and self._boot_id_if_reachable(n) for n in ns)
        )
        for device in late:
            del self._silent_at_request[device]
        before = self._wrong_devices
        self._wrong_devices = {
            (d, n) for n, known in self.ctx.state.nodes.items() for d, x in known.said.items() if not x.on
        }
        return late | {d for d, n in before if d not in nodes(n).said}

    def on_check_result(self, n: a.FenceChecked) -> None:
        serving = {node for node, _ in self._owners_at_request.pop(n.device, set()) & self._active_owners()}
        power = switches_power(self.ctx.state.spec.fencing[n.device].agent)
        for target, boot in self._heard_at_request.pop(n.device, {}).items():
            if target not in n.off:
                continue  # The device gave no answer for this target.
            key = (n.device, target)
            if n.off[target] and not power and target not in serving:
                continue  # This device cuts only storage access, so "off" can be right for a running node.
            if n.off[target]:
                self._off_plugs[key] = n.off[target]
                self._claims.setdefault(key, OffClaim(boot, self.ctx.now_ns))
            else:
                self._claims.pop(key, None)
                self._unreported[key] = DeviceReport(on=True, life=boot)

    def has_reported_on(self, device: DeviceName, target: NodeName) -> bool:
        """True if the fence device has reported the running target as powered on, so that a later "off" can be trusted.

        The oldest log format (edition 0, hamail 0.1.0) cannot record such reports. With that format, a device is
        trusted until this node sees it report a running node as off.
        """
        report = self.ctx.state.node(target).said.get(device) or self._unreported.get((device, target))
        return not self.ctx.state.edition if report is None else report.on

    @property
    def busy(self) -> bool:
        """True while a device's answer is still being checked or reported."""
        return bool(self._claims or (self._unreported and self.ctx.state.edition))

    def step(self) -> None:
        self._verify_off_reports()
        ctx = self.ctx
        for (device, target), report in list(self._unreported.items()):
            recorded = ctx.state.node(target).said.get(device)
            settled = proof_of_stop.needs_manual_trust(
                ctx.state.spec, ctx.state.node(target), ctx.state.spec.fencing[device], target
            )
            if recorded is not None and (settled or (recorded.on, recorded.plugs) == (report.on, report.plugs)):
                del self._unreported[device, target]
                continue
            command = c.FenceDeviceReported(
                at_ms=ctx.at_ms,
                node=ctx.me,
                device=device,
                target=target,
                on=report.on,
                life=report.life,
                plugs=report.plugs,
            )
            ctx.propose(f"{device} says {report.on} of {target} {' '.join(report.plugs)}".rstrip(), command)

    def _verify_off_reports(self) -> None:
        """Mark a fence device as wrong if a node that it reported as off still sends heartbeats without a reboot."""
        for key, claim in list(self._claims.items()):
            self._claims[key], wrong = check_off_claim(self.ctx, key[1], claim)
            if wrong is not None:
                del self._claims[key]
            if wrong:
                self._unreported[key] = DeviceReport(on=False, life=claim.life, plugs=self._off_plugs[key])


SILENT_BEATS = 3  # A fenced node counts as having stopped its heartbeats once this many in a row are missing.
# A fenced node that keeps sending heartbeats for this many heartbeat intervals counts as still running.
STILL_RUNNING_BEATS = 12


class PeerReport(Struct, frozen=True):
    """A peer's report that it still receives heartbeats from a fenced node."""

    sequence: int  # The sequence number of the peer's heartbeat. A repeated heartbeat (ADR 73) is no new report.
    heard_ns: int  # When the peer last heard the fenced node.


@dataclass
class UnverifiedFence:
    """A fence that the device reports as successful, but whose target has not yet been seen to stop its heartbeats."""

    result: a.FenceResult
    checked_ns: int
    # How long the target has been heard since the fence, not counting pauses of this process or of its peers.
    listened_ns: int = 0
    still_running: bool = False
    reports: dict[NodeName, PeerReport] = field(default_factory=dict)
    # The target's last heartbeat before a time in which no node was known to hear it.
    before_gap: Heartbeat | None = None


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
        self.ctx = ctx
        self._report_result = tell
        self._restore_power = give_back  # A callback that restores power to a node that survived its fence.
        self._open: dict[LogIndex, UnverifiedFence] = {}

    def verify(self, n: a.FenceResult) -> None:
        if _cuts_power(self.ctx, n.order, n.target):
            self._open[n.order] = UnverifiedFence(n, self.ctx.now_ns)
        else:
            # Report the result without verification. This fence cuts only storage or network access, so the target may
            # rightly keep sending heartbeats.
            self._report_result(n)

    @property
    def busy(self) -> bool:
        """True while a fence is waiting for its target's heartbeats to stop."""
        return bool(self._open)

    def step(self) -> None:
        for order, found in list(self._open.items()):
            if found.result.target not in self.ctx.members.peers:
                del self._open[order]  # The target has been removed from the cluster.
                continue
            judged = self._verified_result(found)
            if judged is not None:
                del self._open[order]
                self._report_result(judged)

    def _verified_result(self, found: UnverifiedFence) -> a.FenceResult | None:
        """Return the result to report for the fence, or None while it is undecided."""
        ctx, n = self.ctx, found.result
        node = ctx.state.node(n.target)
        if not found.still_running:
            self._update_reports(found)
            # Accept the fence if the target's heartbeats have stopped, or if the target has restarted since then.
            if self._has_fallen_silent(found) or self._has_rebooted_in_gap(found) or node.joined_at > n.order:
                return n
            if not self._was_just_heard(found):
                found.before_gap = ctx.members.peers[n.target].heartbeat
            elif not self._is_boot_unknown(found):
                found.listened_ns += min(ctx.now_ns - found.checked_ns, 4 * ctx.timings.tick_ms * MS)
            found.checked_ns = ctx.now_ns
            if found.listened_ns < STILL_RUNNING_BEATS * ctx.timings.heartbeat_ms * MS:
                return None
            found.still_running = True
        recordable = ctx.state.edition and last_heard_boot(ctx, n.target) in ("", node.boot_token)
        if recordable and self._report_wrong_devices(n, node.boot_token):
            # Delay the result until the log records the fence device as faulty. Otherwise the coordinator would try the
            # same device again.
            return None
        if node.fence is not None and node.fence.id == n.order:
            self._restore_power(n.order, n.target, node.fence.device)
        return replace(n, ok=False, detail=f"{n.detail}, but {n.target} is still responding")

    def _update_reports(self, found: UnverifiedFence) -> None:
        """Keep each peer's report until the peer withdraws it, or until this node hears a majority without it.

        A peer that was already lost before the fence has nothing to report about it.
        """
        ctx = self.ctx
        target = found.result.target
        missed = ctx.missed_nodes()
        has_majority = failure_detector.hears_majority(ctx.members, missed | {target})
        reports = {}
        for name, peer in ctx.members.peers.items():
            beat = peer.heartbeat
            if beat is None or name == target or (name in missed and has_majority):
                continue
            before = found.reports.get(name)
            silent_ms = beat.silent_ms.get(target)
            if before is not None and before.sequence == beat.sequence:
                reports[name] = before
            elif name not in missed and silent_ms is not None and silent_ms < _enough_silence_ms(ctx):
                reports[name] = PeerReport(beat.sequence, peer.spoke_ns - silent_ms * MS)
        found.reports = reports

    def _has_fallen_silent(self, found: UnverifiedFence) -> bool:
        return not found.reports and is_silent(self.ctx, found.result.target)

    def _has_rebooted_in_gap(self, found: UnverifiedFence) -> bool:
        """True if the target was switched on again while the verifier waited for a stalled peer."""
        target = found.result.target
        beat = self.ctx.members.peers[target].heartbeat
        if found.before_gap is None or beat is None or beat.incarnation is None:
            return False
        known = found.before_gap.incarnation
        fenced_boots = (self.ctx.state.node(target).boot_token, known.boot_token if known is not None else "")
        return beat.incarnation.boot_token not in fenced_boots

    def _is_boot_unknown(self, found: UnverifiedFence) -> bool:
        """True if the target has a new hamaild, whose executor has not yet said whether the machine has rebooted."""
        beat = self.ctx.members.peers[found.result.target].heartbeat
        if found.before_gap is None or beat is None:
            return False
        return beat.incarnation is None and beat.sequence < found.before_gap.sequence

    def _was_just_heard(self, found: UnverifiedFence) -> bool:
        ctx = self.ctx
        silences_ms = [(ctx.now_ns - report.heard_ns) // MS for report in found.reports.values()]
        silences_ms.append(failure_detector.total_silence_ms(ctx.members, found.result.target, ctx.now_ns))
        return min(silences_ms) < _enough_silence_ms(ctx)

    def _report_wrong_devices(self, n: a.FenceResult, boot: str) -> bool:
        """Report each fence device that showed a running node as off.

        Return True while any report is not yet in the log.
        """
        ctx, pending = self.ctx, False
        for device in _power_devices(ctx, n.order, n.target):
            recorded = ctx.state.node(n.target).said.get(device)
            if recorded is None or not recorded.ran_on:
                pending = True
                command = c.FenceDeviceReported(
                    at_ms=ctx.at_ms, node=ctx.me, device=device, target=n.target, on=False, life=boot, fence=n.order
                )
                ctx.propose(f"{n.target} outlives {device} {n.order}", command)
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


def _cuts_power(ctx: EngineContext, order: LogIndex, target: NodeName) -> bool:
    return target in ctx.members.peers and bool(_power_devices(ctx, order, target))


def _power_devices(ctx: EngineContext, order: LogIndex, target: NodeName) -> tuple[DeviceName, ...]:
    """Return the devices of the fence in progress that switch power.

    Devices that cut only storage or network access are omitted, because they leave the target running.
    """
    fence, spec = ctx.state.node(target).fence, ctx.state.spec
    device = spec.fencing.get(fence.device) if fence is not None and fence.id == order else None
    return (
        tuple(d.name for d in spec.paired_devices(device, target) if switches_power(d.agent))
        if device is not None
        else ()
    )

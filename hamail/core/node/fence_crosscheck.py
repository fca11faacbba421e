"""Checks what fence devices report against the heartbeats of their targets.

A device may be wired or configured wrongly, and report "off" while the node keeps running. A failover based on that
report would leave two active nodes. So a device counts as wrong about a node that still responds, whatever the cause.

A check takes time, during which the node may really be switched off, or go off and come back. So a device counts as
wrong only if the node sends heartbeats from the same boot both before the check and long enough after it. That also
applies to a machine that was only suspended. A restart of the executor is not a new boot, so it does not show that the
node was ever off. Fields named `life` contain a boot identifier.
"""

from msgspec import Struct
from msgspec.structs import replace

from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.base import DeviceName, NodeName
from hamail.core.model.fence_kinds import switches_power
from hamail.core.model.state import Phase
from hamail.core.node.engine_interfaces import EngineContext, LocalMachine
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
        ctx, survivors = self.ctx, []
        for name, node_state in ctx.state.nodes.items():
            last_fence = node_state.cut
            recorded = last_fence is None or (
                node_state.refuted is not None and node_state.refuted.since > last_fence.since
            )
            if last_fence is None or recorded or not last_fence.life or name not in (ctx.me, *ctx.members.peers):
                self._claims.pop(name, None)
                continue
            claim = self._claims.get(name)
            if claim is None or claim.life != last_fence.life:
                claim = OffClaim(last_fence.life, ctx.now_ns)
            self._claims[name], wrong = check_off_claim(ctx, name, claim)
            if wrong or (name == ctx.me and self._has_this_node_survived(claim)):
                survivors.append(name)
        return tuple(survivors)

    def _has_this_node_survived(self, claim: OffClaim) -> bool:
        """True if this node still runs in the fenced boot, one detection time after learning of the fence."""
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

    Records in the log whether the device was right. A node's state keeps these records in its field `said`.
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
        self._claims: dict[tuple[DeviceName, NodeName], OffClaim] = {}  # The "off" reports that are being verified.
        # The plugs that each device reported as off.
        self._off_plugs: dict[tuple[DeviceName, NodeName], tuple[str, ...]] = {}
        self._unreported: dict[tuple[DeviceName, NodeName], DeviceReport] = {}  # Verified reports, not yet in the log.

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
        boot_ids = {target: boot for target in targets if (boot := self._boot_id_if_reachable(target))}
        self._heard_at_request[device] = boot_ids
        self._silent_at_request[device] = frozenset(targets) - boot_ids.keys()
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
        node_state_of = self.ctx.state.node
        with_returned_target = frozenset(
            name
            for name, silent_targets in self._silent_at_request.items()
            if any(name not in node_state_of(node).said and self._boot_id_if_reachable(node) for node in silent_targets)
        )
        for device in with_returned_target:
            del self._silent_at_request[device]
        previously_wrong = self._wrong_devices
        self._wrong_devices = {
            (name, node)
            for node, node_state in self.ctx.state.nodes.items()
            for name, report in node_state.said.items()
            if not report.on
        }
        return with_returned_target | {name for name, node in previously_wrong if name not in node_state_of(node).said}

    def on_check_result(self, result: a.FenceChecked) -> None:
        """Store each "on" of the device for the log, and each "off" for comparison with the heartbeats."""
        active_nodes = {node for node, _ in self._owners_at_request.pop(result.device, set()) & self._active_owners()}
        cuts_power = switches_power(self.ctx.state.spec.fencing[result.device].agent)
        for target, boot in self._heard_at_request.pop(result.device, {}).items():
            if target not in result.off:
                continue  # The device gave no answer for this target.
            key = (result.device, target)
            if result.off[target] and not cuts_power and target not in active_nodes:
                continue  # This device cuts only storage access, so "off" can be right for a running node.
            if result.off[target]:
                self._off_plugs[key] = result.off[target]
                self._claims.setdefault(key, OffClaim(boot, self.ctx.now_ns))
            else:
                self._claims.pop(key, None)
                self._unreported[key] = DeviceReport(on=True, life=boot)

    def has_reported_on(self, device: DeviceName, target: NodeName) -> bool:
        """True if the fence device has reported the running target as powered on, so a later "off" can be trusted."""
        report = self.ctx.state.node(target).said.get(device) or self._unreported.get((device, target))
        return report is not None and report.on

    @property
    def busy(self) -> bool:
        """True while a device's answer is still being checked or reported."""
        return bool(self._claims or self._unreported)

    def step(self) -> None:
        """Verify the pending "off" reports, and propose each report that the log does not contain yet."""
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

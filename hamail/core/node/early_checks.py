"""Asks a fence device whether a silent owner is off, so that a failover need not wait for the whole `detection`.

That wait exists because a silent machine may only be paused. A machine that is off is not paused, so a sure "off" ends
the wait. It proves nothing else: a majority must still miss the owner, and the usual fence follows.
"""

from msgspec import Struct

from hamail.core.model import executor_messages as a
from hamail.core.model import fence_kinds
from hamail.core.model.base import DeviceName, NodeName
from hamail.core.model.cluster_spec import FenceDeviceSpec
from hamail.core.model.peer_messages import FoundOff
from hamail.core.model.state import ClusterState
from hamail.core.node import power_requests
from hamail.core.node.engine_interfaces import EngineContext, LocalMachine
from hamail.core.node.fence_crosscheck import last_heard_boot
from hamail.core.quorum import failure_detector
from hamail.core.quorum.lease import MS
from hamail.core.state import proof_of_stop

PAUSE_MS = 10_000  # The least time between two early checks of a device, however often the heartbeats fail.
# A check must be expected to end this long before the fence could begin, because many devices allow only one session.
CLEARANCE_MS = 1000


def device_to_ask(state: ClusterState, target: NodeName) -> FenceDeviceSpec | None:
    """Return the device whose "off" can only mean that this very machine has no power, or None.

    Only a fence test shows that a plug belongs to the target. Without it, another machine might have been switched off
    just when the target was paused.
    """
    spec = state.spec
    for device in proof_of_stop.trusted_devices(spec, state.node, target):
        kind = fence_kinds.device_kind(device, spec.nodes[target])
        if (
            fence_kinds.switches_power(device.agent)
            and len(spec.paired_devices(device, target)) == 1
            and proof_of_stop.has_passed_fence_test(state, device, target)
            and not fence_kinds.unresolved_state_when_off(
                device.agent, kind, vouched=device.never_suspended, only_fences=False
            )
        ):
            return device
    return None


class EarlyCheck(Struct, frozen=True):
    """A question to a device that has not been answered yet."""

    request: int
    target: NodeName
    last_beat_ms: int  # The `at_ms` of the target's last heartbeat before the question.


class EarlyChecker:
    """Asks about silent owners, and passes each sure "off" to the failure detector."""

    def __init__(self, ctx: EngineContext, host: LocalMachine) -> None:
        self.ctx = ctx
        self.host = host
        self._open: dict[DeviceName, EarlyCheck] = {}
        self._paused_until_ns: dict[DeviceName, int] = {}
        self._took_ms: dict[DeviceName, int] = {}  # How long each device's last check took, if it succeeded.
        # For each device and node, the boot in which the device last reported the node as on; "" after an "off".
        self._seen_on: dict[tuple[DeviceName, NodeName], str] = {}

    def next_check_ns(self, latest_ns: int) -> int:
        """Return when the next peer will have been silent for long enough, or `latest_ns` if that is earlier."""
        ctx = self.ctx
        if self._took_ms and ctx.timings.detection_ms > CLEARANCE_MS:
            for peer in ctx.members.peers.values():
                if ctx.now_ns < (due_ns := failure_detector.long_silence_ns(peer, ctx.timings)) < latest_ns:
                    latest_ns = due_ns
        return latest_ns

    def step(self) -> None:
        """Ask about each silent owner, unless this node's own link may be the cause of the silence."""
        ctx = self.ctx
        members = ctx.members
        silent = [
            name for name in members.peers if failure_detector.was_long_silent(members, name, ctx.now_ns, ctx.timings)
        ]
        if not silent or not self.host.connected or not ctx.caught_up:
            return
        if failure_detector.hears_majority(members, frozenset(silent)):
            owners = {group.owner for group in ctx.state.groups.values() if group.phase in proof_of_stop.HELD_PHASES}
            for name in silent:
                if name in owners:
                    self._ask_about(name, silent)

    def _ask_about(self, target: NodeName, silent: list[NodeName]) -> None:
        ctx = self.ctx
        peer = ctx.members.peers[target]
        device = device_to_ask(ctx.state, target)
        if device is None or peer.heartbeat is None or ctx.now_ns < peer.excused_until_ns:
            return
        boot = last_heard_boot(ctx, target)
        if not boot or self._seen_on.get((device.name, target)) != boot:
            return  # Only a change from on to off counts, because the machine may have been moved to another plug.
        asker = next((name for name in ctx.state.spec.fence_executors(device, target) if name not in silent), None)
        if asker != ctx.me or not self._can_answer_in_time(device.name, target):
            return
        request = power_requests.device_check_request(self.host.next_id(), device, [target])
        self._open[device.name] = EarlyCheck(request.id, target, peer.heartbeat.at_ms)
        self._paused_until_ns[device.name] = ctx.now_ns + PAUSE_MS * MS
        self.host.ask_executor(request)

    def _can_answer_in_time(self, device: DeviceName, target: NodeName) -> bool:
        """True if the device is free, and even a check of twice its last duration would not delay a fence."""
        ctx = self.ctx
        if device in self._open or device not in self._took_ms or ctx.now_ns < self._paused_until_ns.get(device, 0):
            return False
        left_ms = ctx.timings.detection_ms - failure_detector.total_silence_ms(ctx.members, target, ctx.now_ns)
        return 2 * self._took_ms[device] + CLEARANCE_MS <= left_ms

    def on_check_result(self, result: a.FenceChecked) -> bool:
        """Take note of any check of a device. Return True if it was an early one.

        The result of a check that was already running does not count, because it may be older than the last heartbeat.
        """
        ctx = self.ctx
        if result.ok and result.id > 0:
            self._took_ms[result.device] = result.took_ms
            for target, plugs in result.off.items():
                self._seen_on[result.device, target] = "" if plugs else last_heard_boot(ctx, target)
        else:
            self._took_ms.pop(result.device, None)
        check = self._open.pop(result.device, None)
        if check is None or check.request != result.id:
            return False
        device = device_to_ask(ctx.state, check.target) if check.target in ctx.state.spec.nodes else None
        off_plugs = set(result.off.get(check.target, ())) if result.ok else set()
        if device is not None and device.name == result.device and off_plugs >= set(device.plugs(check.target)):
            found = FoundOff(device.name, check.last_beat_ms)
            ctx.members = failure_detector.record_found_off(ctx.members, check.target, found)
        return True

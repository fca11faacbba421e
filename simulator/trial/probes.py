"""A probe tests the forecast: it lets a damaged cluster settle, asks what one more fault would do, and injects it.

Dead nodes, cut links, broken devices, maintenance, bans and outdated copies all remain. Only faults that no node can
know of are repaired first, such as an agent that will lie or a device that will cut the wrong node.
"""

import random
from collections.abc import Callable, Iterator
from functools import partial

from hamail.core.decide import coordinator
from hamail.core.decide.failover_blockers import RISKY_FAILOVER_DELAY_MS
from hamail.core.forecast.hypotheses import Hypothesis, HypothesisKind
from hamail.core.model.base import NodeName
from hamail.core.model.state import Phase
from hamail.core.node.spare_readiness import TEST_INTERVAL_MS
from hamail.core.timing import stretched_ms
from simulator.checked_world import CheckedWorld
from simulator.checkers import forecast, liveness
from simulator.faults.clocks import RATE_PPM_MAX
from simulator.faults.commands import switchover
from simulator.faults.disks import reset_disk_speed
from simulator.infrastructure.fence_device import DeviceMode
from simulator.node.machine import Machine
from simulator.node.watchdog import WatchdogMode

QUIET_MS = 12_000  # The cluster has settled when its groups and nodes have not changed for this long.
TRIES = 4  # A probe waits for at most this many quiet periods.
VISIBLE_MODES = (DeviceMode.WORKS, DeviceMode.FAILS, DeviceMode.SILENT)


def probe(world: CheckedWorld, seeds: tuple[int, ...], *, healthy: bool = False) -> Iterator[str]:
    """Yield the fault and its result for each forecast that came true. Raises Violation for one that did not."""
    if not seeds:
        return
    world.remark("what is broken stays broken")
    returns_ms = {name: machine.returns_ms for name, machine in world.machines.items()}
    _repair_hidden_faults(world)
    if not healthy:
        # Every spare and every fence device is tested again meanwhile.
        world.run_ms(stretched_ms(TEST_INTERVAL_MS, world.state.spec.detection_ms) - QUIET_MS // 2)
    for seed in seeds:
        rng = random.Random(seed)  # noqa: S311 - reproducible on purpose
        if not _settles(world) or not (informed := _well_informed(world)):
            break
        yield from one_fault(world, rng.choice(informed), _draw(world, rng))
    for name, machine in world.machines.items():
        machine.returns_ms = returns_ms[name]


def one_fault(world: CheckedWorld, node: NodeName, fault: Hypothesis) -> Iterator[str]:
    """Ask `node` what the fault would lead to, inject the fault, compare the result, and undo the fault."""
    wait_ms = RISKY_FAILOVER_DELAY_MS + max(liveness.takeover_ms(world, name) for name in world.state.spec.groups)
    ends_ms = (coordinator.next_setting_expiry_ms(world.state), *(move.due_ms for move in world.state.scheduled))
    if any(end_ms is not None and end_ms < world.wall_ms + 2 * wait_ms for end_ms in ends_ms):
        return  # A timed setting or a scheduled move would interfere.
    promises = forecast.predictions(world, node, fault)
    if not promises:
        return
    wait_ms += max(promise.forecast.outage_ms or 0 for promise in promises)
    world.remark(f"{node} is asked about {fault}, which now happens")
    undo = _inject(world, fault)
    if all(promise.forecast.after for promise in promises):  # The forecast must come true, and then stay true.
        world.run_ms(2 * world.state.spec.detection_ms)
        world.run_until(lambda: not any(promise.broken(world) for promise in promises), wait_ms)
        world.run_ms(QUIET_MS + world.state.spec.detection_ms)
    else:
        world.run_ms(wait_ms)
    for promise in promises:
        if wrong := promise.broken(world):
            world.checker.found("O4", promise.view.name, f"before {fault}, on {node}: {wrong}")
        yield f"{fault.suppose}: {promise.forecast.service}"
    world.checker.check()
    world.remark(f"{fault} is over")
    undo()


def _draw(world: CheckedWorld, rng: random.Random) -> Hypothesis:
    spec = world.state.spec
    group = rng.choice(sorted(spec.groups))
    owner = world.state.group(group).owner or min(spec.nodes)
    other = rng.choice(sorted(spec.nodes.keys() - {owner}))
    node = rng.choice((owner, owner, owner, other))
    spares = [name for name in spec.groups[group].nodes if name != owner] or [owner]
    resource = rng.choice([r.name for r in spec.groups[group].resources if r.replication is None])
    faults = {
        Hypothesis(suppose=HypothesisKind.NODE_DOWN, node=node): 4,
        Hypothesis(suppose=HypothesisKind.NODE_CUT_OFF, node=node): 3,
        Hypothesis(suppose=HypothesisKind.LINK_DOWN, node=owner, other=other): 1,
        Hypothesis(suppose=HypothesisKind.RESOURCE_FAILED, group=group, resource=resource): 2,
        Hypothesis(suppose=HypothesisKind.SWITCHOVER, group=group, node=rng.choice(spares)): 1,
    }
    return rng.choices(list(faults), list(faults.values()))[0]


def _inject(world: CheckedWorld, fault: Hypothesis) -> Callable[[], None]:
    """Inject the fault, and return a function that undoes it."""
    match fault.suppose:
        case HypothesisKind.NODE_DOWN:
            machine = world.machines[fault.node]
            machine.power_off()
            world.network.first_cut.add(fault.node)  # The node must stay away even if a fence device switches it on.
            world.network.second_cut.add(fault.node)
            return partial(_bring_back, world, machine)
        case HypothesisKind.NODE_CUT_OFF:
            world.network.first_cut.add(fault.node)
            return partial(_bring_back, world, world.machines[fault.node])
        case HypothesisKind.LINK_DOWN:
            world.network.cut(fault.node, fault.other)
            return partial(world.network.reconnect, fault.node, fault.other)
        case HypothesisKind.RESOURCE_FAILED:
            machine = world.machines[world.state.group(fault.group).owner or ""]
            assert machine.executor is not None
            machine.start_fails.add(fault.resource)
            machine.executor.crash_resource(fault.group, fault.resource)
            return partial(_fail_only_as_reported, machine)
        case _:
            switchover(world, fault.group, fault.node, actor="root")  # A failback respects only a person's choice.
            return lambda: None


def _bring_back(world: CheckedWorld, machine: Machine) -> None:
    world.network.first_cut.discard(machine.name)
    world.network.second_cut.discard(machine.name)
    machine.power_on()


def _fail_only_as_reported(machine: Machine) -> None:
    machine.start_fails = set(machine.spare_faults)


def _repair_hidden_faults(world: CheckedWorld) -> None:
    network = world.network
    world.failpoints.clear()
    world.log.late_share = 0.0
    for faults in (network.slow_ms, network.jitter_ms, network.loss, network.flap_ms):
        faults.clear()
    world.switch.cut_off.clear()
    world.switch.drops_announcements = False
    for device in world.devices.values():
        device.takes_ms, device.mode = 200, device.mode if device.mode in VISIBLE_MODES else DeviceMode.WORKS
    for lun in world.luns.values():
        for affected_nodes in (lun.cut_off, lun.hung, lun.mounted_read_only):
            affected_nodes.clear()
    for machine in world.machines.values():
        machine.returns_ms = None
        if machine.shutting_down or not machine.powered:
            machine.power_off()
        _fail_only_as_reported(machine)
        machine.stop_fails, machine.watchdog.mode = False, WatchdogMode.WORKS
        machine.start_ms = min(machine.start_ms, 300.0)
        machine.agents.heal()
        reset_disk_speed(world, machine)
        machine.set_rate(max(-RATE_PPM_MAX, min(RATE_PPM_MAX, machine.clock.rate_ppm)))


def _settles(world: CheckedWorld) -> bool:
    for _ in range(TRIES):
        before = world.state.groups, world.state.nodes
        world.run_ms(max(QUIET_MS, 2 * world.state.spec.detection_ms))
        settled = all(g.phase in (Phase.ACTIVE, Phase.IDLE) for g in world.state.groups.values())
        if settled and (world.state.groups, world.state.nodes) == before:
            return True
    return False


def _well_informed(world: CheckedWorld) -> list[NodeName]:
    """Return the nodes that follow the log and hear every node that the others hear."""
    found = []
    for name in world.members.nodes:
        machine = world.machines[name]
        if machine.votes and machine.daemon is not None and machine.daemon.engine.state.applied == world.state.applied:
            heard = machine.daemon.engine.facts().nodes.values()
            found += [name] if all(node.alive != node.suspected for node in heard) else []
    return sorted(found) if world.log.leader else []

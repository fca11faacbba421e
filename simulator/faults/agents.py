"""These faults affect services, and the agents that start, stop and monitor them."""

from functools import partial

from hamail.core.model.base import GroupName, NodeName, ResourceName
from simulator.context import Hazard
from simulator.faults.catalogue import FENCE_OR_WATCHDOG, Catalogue, Draw, FaultRandom, Parameters
from simulator.faults.commands import switchover
from simulator.faults.injection import later, machine
from simulator.node.agents import AgentFault
from simulator.world import World

agents = Catalogue()
RESOURCES = ("store", "postfix", "dovecot", "address")


def _draw_crash(rand: FaultRandom) -> Parameters:
    return {
        "group": rand.choice(*rand.groups),
        "resource": rand.choice(*RESOURCES),
        "times": rand.choice(1, 1, 4),
        "apart_ms": rand.choice(300, 3000),
    }


@agents.kind(32, 48, draw=_draw_crash)
def crash_service(world: World, group: GroupName, resource: ResourceName, times: int, apart_ms: float) -> None:
    """Crash a resource on the owner. To hamail, a monitor's false alarm looks the same."""

    def crash() -> None:
        executor = machine(world, "owner").executor
        if executor is not None:
            executor.crash_resource(group, resource)

    for number in range(times):
        later(world, number * apart_ms, crash)


@agents.kind(
    26,
    31,
    draw=lambda rand: {"node": rand.mail_node(), "resource": rand.choice(*RESOURCES), "for_ms": rand.duration_ms()},
)
def failing_start(world: World, node: NodeName, resource: ResourceName, for_ms: float) -> None:
    m = machine(world, node)
    world.remark(f"{resource} cannot start on {m.name}")
    m.start_fails.add(resource)
    later(world, for_ms, partial(m.start_fails.discard, resource))


@agents.kind(
    60,
    draw=lambda rand: {"node": rand.mail_node(), "resource": rand.choice(*RESOURCES), "for_ms": 3 * rand.duration_ms()},
)
def unfit_node(world: World, node: NodeName, resource: ResourceName, for_ms: float) -> None:
    """Make a resource fail to start on the node, and let the node's spare check report that."""
    failing_start(world, node, resource, for_ms)
    wrong_test(world, node, resource, for_ms)


@agents.kind(
    60,
    draw=lambda rand: {"node": rand.mail_node(), "resource": rand.choice(*RESOURCES), "for_ms": 3 * rand.duration_ms()},
)
def wrong_test(world: World, node: NodeName, resource: ResourceName, for_ms: float) -> None:
    """Make the spare check report a fault on a node that may be healthy."""
    m = machine(world, node)
    world.remark(f"a test of {m.name} finds fault with {resource}")
    m.spare_faults[resource] = "its configuration is wrong"

    def repair() -> None:
        m.spare_faults.pop(resource, None)

    later(world, for_ms, repair)


@agents.kind(61, draw=lambda rand: {"resource": rand.choice("postfix", "dovecot"), "for_ms": 3 * rand.duration_ms()})
def starts_nowhere(world: World, resource: ResourceName, for_ms: float) -> None:
    """Make a service fail to start on every node, as after a bad rollout. A running instance keeps running."""
    for name, m in world.machines.items():
        if not m.witness:
            failing_start(world, name, resource, for_ms)


@agents.kind(
    62,
    draw=lambda rand: {
        "node": rand.mail_node(),
        "resource": rand.choice(*RESOURCES[1:3]),
        "for_ms": 3 * rand.duration_ms(),
    },
)
def busy_service(world: World, node: NodeName, resource: ResourceName, for_ms: float) -> None:
    """Make a running service report trouble, such as slow greetings, a hanging milter or a full mail store."""
    _break_agent(world, node, resource, AgentFault.DEGRADED, for_ms)


def _draw_restarted(rand: FaultRandom) -> Parameters:
    return {
        "group": rand.choice(*rand.groups),
        "resource": rand.choice("postfix", "dovecot"),
        "away_ms": rand.choice(50, 800, 6000),
    }


@agents.kind(63, draw=_draw_restarted, planned=True)
def restarted_by_others(world: World, group: GroupName, resource: ResourceName, away_ms: float) -> None:
    """Restart a service through systemd, as a package upgrade or a certificate hook does."""
    executor = machine(world, "owner").executor
    if executor is not None:
        world.remark(f"{resource} of {group} is restarted through systemd")
        executor.restart_externally(group, resource, away_ms)


@agents.kind(
    29, 30, draw=lambda rand: {"node": rand.mail_node(), "for_ms": rand.duration_ms()}, survived=FENCE_OR_WATCHDOG
)
def failing_stop(world: World, node: NodeName, for_ms: float) -> None:
    """Make all stops fail on the node, as a busy file system does."""
    m = machine(world, node)
    world.remark(f"stops fail on {m.name}")
    m.stop_fails = True
    later(world, for_ms, partial(setattr, m, "stop_fails", False))


@agents.kind(29, draw=lambda rand: {"node": rand.mail_node()}, survived=FENCE_OR_WATCHDOG)
def failing_stop_in_a_move(world: World, node: NodeName) -> None:
    """Begin a switchover whose stop fails."""

    failing_stop(world, "owner", 4000)
    switchover(world, next(iter(sorted(world.groups))), "standby")


@agents.kind(
    26,
    draw=lambda rand: {"node": rand.mail_node(), "start_ms": rand.choice(20, 800, 3000), "for_ms": rand.duration_ms()},
)
def slow_starts(world: World, node: NodeName, start_ms: float, for_ms: float) -> None:
    m = machine(world, node)
    usual, m.start_ms = m.start_ms, start_ms
    later(world, for_ms, partial(setattr, m, "start_ms", min(usual, 300.0)))


LYING = (
    AgentFault.START_EMPTY,
    AgentFault.START_FALSE_FAILURE,
    AgentFault.UNKNOWN_EXIT,
    AgentFault.FALSE_ALARM,
    AgentFault.MISSES_FAILURE,
    AgentFault.STOP_LIES,
)
HANGING = (
    AgentFault.START_HANGS,
    AgentFault.START_SLOW,
    AgentFault.START_FAILS,
    AgentFault.WRONG_DEVICE,
    AgentFault.STOP_FALSE_FAILURE,
)
UNSTOPPABLE = (AgentFault.STOP_HANGS, AgentFault.STOP_FAILS, AgentFault.UNKILLABLE)


def _draw_agent(*faults: AgentFault) -> Draw:
    def draw(rand: FaultRandom) -> Parameters:
        return {
            "node": rand.mail_node(),
            "resource": rand.choice(*RESOURCES),
            "fault": str(rand.choice(*faults)),
            "for_ms": 2 * rand.duration_ms(),
        }

    return draw


def _break_agent(world: World, node: NodeName, resource: ResourceName, fault: str, for_ms: float) -> None:
    m = machine(world, node)
    world.remark(f"agent of {resource} on {m.name}: {fault}")
    m.agents.add(resource, AgentFault(fault))
    later(world, for_ms, lambda: m.agents.faults.get(resource, set()).discard(AgentFault(fault)))


@agents.kind(27, 32, draw=_draw_agent(*LYING))
def lying_agent(world: World, node: NodeName, resource: ResourceName, fault: str, for_ms: float) -> None:
    """Make an agent report something other than what it did."""
    if AgentFault(fault) is AgentFault.MISSES_FAILURE:
        world.hazards.add(Hazard.MONITOR_LIES)
    _break_agent(world, node, resource, fault, for_ms)


@agents.kind(26, draw=_draw_agent(*HANGING))
def hanging_agent(world: World, node: NodeName, resource: ResourceName, fault: str, for_ms: float) -> None:
    _break_agent(world, node, resource, fault, for_ms)


@agents.kind(29, 30, draw=_draw_agent(*UNSTOPPABLE), survived=FENCE_OR_WATCHDOG)
def staying_service(world: World, node: NodeName, resource: ResourceName, fault: str, for_ms: float) -> None:
    """Make a resource impossible to stop, or stoppable only by force."""
    _break_agent(world, node, resource, fault, for_ms)

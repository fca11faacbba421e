"""In these faults, administrators run commands at bad moments. They only confirm that a node is off if it is."""

from hamail.core.model import log_commands as c
from hamail.core.model.base import GroupName, NodeName
from simulator.faults.catalogue import FENCE_ONLY, Catalogue, FaultRandom, Parameters
from simulator.faults.injection import later, machine, resolve_node, send
from simulator.faults.power import power_cut
from simulator.world import World

operators = Catalogue()


@operators.kind(
    41,
    draw=lambda rand: {"group": rand.choice(*rand.groups), "to": rand.choice(*rand.mail, "standby", "standby")},
    planned=True,
)
def switchover(world: World, group: GroupName, to: NodeName, actor: str = "hamail") -> None:
    epoch, target = world.state.group(group).epoch, resolve_node(world, to)
    send(world, c.RequestSwitchover(at_ms=world.wall_ms, group=group, target=target, expected_epoch=epoch, actor=actor))


def _draw_standby(rand: FaultRandom) -> Parameters:
    return {"node": rand.choice(*rand.mail), "for_ms": rand.duration_ms()}


@operators.kind(41, draw=_draw_standby, planned=True)
def standby(world: World, node: NodeName, for_ms: float) -> None:
    send(world, c.SetStandby(at_ms=world.wall_ms, node=node, standby=True))

    def back() -> None:
        send(world, c.SetStandby(at_ms=world.wall_ms, node=node, standby=False))

    later(world, for_ms, back)


@operators.kind(51, draw=lambda rand: {"for_ms": rand.duration_ms()}, planned=True)
def maintenance(world: World, for_ms: float) -> None:
    send(world, c.SetMaintenance(at_ms=world.wall_ms, on=True))

    def over() -> None:
        send(world, c.SetMaintenance(at_ms=world.wall_ms, on=False))

    later(world, for_ms, over)


@operators.kind(51, draw=lambda rand: {"group": rand.choice(*rand.groups)}, planned=True)
def clear(world: World, group: GroupName) -> None:
    send(world, c.ClearFailures(at_ms=world.wall_ms, group=group))


@operators.kind(35, draw=lambda rand: {"node": rand.mail_node()})
def fence_by_hand(world: World, node: NodeName) -> None:
    """Run `hamailctl fence`, even against a healthy node."""
    send(world, c.RequestFence(at_ms=world.wall_ms, target=resolve_node(world, node)))


@operators.kind(35, draw=lambda rand: {"node": rand.mail_node()}, survived=FENCE_ONLY)
def switched_on_by_hand(world: World, node: NodeName) -> None:
    """Run `hamailctl fence on`, even for a node that is being fenced."""
    send(world, c.RequestPowerOn(at_ms=world.wall_ms, target=resolve_node(world, node), actor="a person"))


@operators.kind(3, draw=lambda rand: {"node": rand.mail_node(), "back_ms": rand.downtime_ms() + 2000})
def switched_off_and_confirmed(world: World, node: NodeName, back_ms: float) -> None:

    name = resolve_node(world, node)
    power_cut(world, name, back_ms)
    life = world.state.node(name).incarnation_index
    send(world, c.FenceConfirmed(at_ms=world.wall_ms, target=name, life=life))


def _draw_by_hand(rand: FaultRandom) -> Parameters:
    return {
        "node": rand.mail_node(),
        "group": rand.choice(*rand.groups),
        "resource": rand.choice("store", "postfix", "dovecot", "address"),
    }


@operators.kind(52, draw=_draw_by_hand, survived=())
def started_by_hand(world: World, node: NodeName, group: GroupName, resource: str) -> None:
    """Start a resource by hand where it must not run. hamail can only remove it again."""
    m = machine(world, node)
    if m.powered and resource not in m.running.get(group, ()):
        world.remark(f"somebody starts {resource} of {group} on {m.name} by hand")
        m.start_by_hand(group, resource)


# In these faults, administrators fail over, restart, schedule or cancel for a single group, at bad moments.

orders = Catalogue()

AGAIN_MS = 300.0  # An impatient administrator repeats a command after this time.


@orders.kind(
    35, draw=lambda rand: {"group": rand.choice(*rand.groups), "to": rand.choice(*rand.mail, "standby", "standby")}
)
def failover_by_hand(world: World, group: GroupName, to: NodeName) -> None:
    """Force a failover, even if the owner is healthy. The log accepts that, because only hamailctl checks it."""
    epoch = world.state.group(group).epoch
    send(
        world, c.RequestFailover(at_ms=world.wall_ms, group=group, target=resolve_node(world, to), expected_epoch=epoch)
    )


def _draw_restart(rand: FaultRandom) -> Parameters:
    return {
        "group": rand.choice(*rand.groups),
        "resource": rand.choice("", "store", "postfix", "dovecot", "address"),
        "times": rand.choice(1, 3),
    }


@orders.kind(32, 42, draw=_draw_restart, planned=True)
def restart_in_place(world: World, group: GroupName, resource: str, times: int) -> None:
    def order() -> None:
        epoch = world.state.group(group).epoch
        send(world, c.RequestRestart(at_ms=world.wall_ms, group=group, resource=resource, expected_epoch=epoch))

    for n in range(times):
        later(world, n * AGAIN_MS, order)


def _draw_scheduled(rand: FaultRandom) -> Parameters:
    return {
        "group": rand.choice(*rand.groups),
        "to": rand.choice(*rand.mail, None),
        "in_ms": rand.duration_ms(),
        "cancelled": rand.chance(0.3),
    }


@orders.kind(41, draw=_draw_scheduled, planned=True)
def scheduled_move(world: World, group: GroupName, to: NodeName | None, in_ms: int, cancelled: bool) -> None:
    due_ms = world.wall_ms + max(1, in_ms)
    send(world, c.ScheduleSwitchover(at_ms=world.wall_ms, group=group, target=to, due_ms=due_ms))

    def cancel() -> None:
        known = [s.id for s in world.state.scheduled if s.group == group]
        if known:
            send(world, c.CancelMove(at_ms=world.wall_ms, order=known[-1]))

    if cancelled:
        later(world, in_ms / 2, cancel)


def _draw_cancelled(rand: FaultRandom) -> Parameters:
    return {
        "group": rand.choice(*rand.groups),
        "to": rand.choice(*rand.mail, "standby", "standby"),
        "after_ms": rand.choice(0, 50, 150, 300, 600),
    }


@orders.kind(41, draw=_draw_cancelled, planned=True)
def move_turned_back(world: World, group: GroupName, to: NodeName, after_ms: float) -> None:
    epoch = world.state.group(group).epoch
    send(
        world,
        c.RequestSwitchover(at_ms=world.wall_ms, group=group, target=resolve_node(world, to), expected_epoch=epoch),
    )

    def cancel() -> None:
        move = world.state.group(group).move
        if move:
            send(world, c.CancelMove(at_ms=world.wall_ms, order=move))

    later(world, after_ms, cancel)


# These faults set and lift bans, quarantine, and standby or maintenance with a time limit.

policies = Catalogue()


def _draw_ban(rand: FaultRandom) -> Parameters:
    return {
        "group": rand.choice(*rand.groups),
        "node": rand.mail_node(),
        "for_ms": rand.duration_ms(),
        "lifted": rand.chance(0.2),
    }


@policies.kind(41, draw=_draw_ban, planned=True)
def ban(world: World, group: GroupName, node: NodeName, for_ms: int, lifted: bool) -> None:
    """Ban the group from a node, which may be its owner. If all its nodes are banned, it waits for a ban to end."""
    name, at_ms = resolve_node(world, node), world.wall_ms
    send(world, c.SetBan(at_ms=at_ms, group=group, node=name, until_ms=at_ms + for_ms))
    if lifted:
        lift = c.Unban(at_ms=at_ms, group=group, node=name)
        later(world, for_ms / 2, lambda: send(world, lift))


@policies.kind(41, draw=lambda rand: {"node": rand.mail_node()}, planned=True)
def quarantine(world: World, node: NodeName) -> None:
    """Lift a quarantine at a bad moment. The cluster imposes it automatically on a node that returns too often."""
    send(world, c.ClearQuarantine(at_ms=world.wall_ms, node=resolve_node(world, node)))


@policies.kind(41, draw=lambda rand: {"node": rand.choice(*rand.mail), "for_ms": rand.duration_ms()}, planned=True)
def standby_for_a_while(world: World, node: NodeName, for_ms: int) -> None:
    at_ms = world.wall_ms
    send(world, c.SetStandby(at_ms=at_ms, node=node, standby=True, until_ms=at_ms + for_ms))


@policies.kind(51, draw=lambda rand: {"group": rand.choice(*rand.groups), "for_ms": rand.duration_ms()}, planned=True)
def group_maintenance(world: World, group: GroupName, for_ms: int) -> None:
    at_ms = world.wall_ms
    send(world, c.SetScopedMaintenance(at_ms=at_ms, on=True, group=group, until_ms=at_ms + for_ms))


@policies.kind(51, draw=lambda rand: {"node": rand.mail_node(), "for_ms": rand.duration_ms()}, planned=True)
def node_maintenance(world: World, node: NodeName, for_ms: int) -> None:
    at_ms = world.wall_ms
    send(world, c.SetScopedMaintenance(at_ms=at_ms, on=True, node=resolve_node(world, node), until_ms=at_ms + for_ms))


@policies.kind(51, draw=lambda rand: {"for_ms": rand.duration_ms()}, planned=True)
def maintenance_for_a_while(world: World, for_ms: int) -> None:
    at_ms = world.wall_ms
    send(world, c.SetMaintenance(at_ms=at_ms, on=True, until_ms=at_ms + for_ms))

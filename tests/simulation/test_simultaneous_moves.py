"""Groups that leave a node at the same moment keep their rules of placement."""

from functools import partial

import pytest
from msgspec.structs import replace

from hamail.core.model import log_commands as c
from hamail.core.model.cluster_spec import Placement
from hamail.core.model.thresholds import GatewaySpec
from simulator.checkers.liveness import served
from simulator.faults.clients import clients_shut_out
from simulator.faults.commands import switchover
from simulator.faults.disks import disk_nearly_full
from simulator.faults.uplinks import first_network_cut, gateway_lost
from simulator.trial.settings import Settings

GROUPS = ("lists", "mail")
SERVERS = ("n1", "n2", "n3")
FAULT_MS = 200_000


def place_mail(world, rule):
    spec = replace(world.state.spec, placement={"mail": rule})
    world.order(c.ApplyConfig(at_ms=world.wall_ms, spec=spec, source="", expected_revision=world.state.config.revision))
    world.run_ms(20_000)


def scheduled_moves(world):
    due_ms = world.wall_ms + 5000
    for group in GROUPS:
        world.order(c.ScheduleSwitchover(at_ms=world.wall_ms, group=group, target=None, due_ms=due_ms, actor="anna"))


CAUSES = {
    fault.__name__: partial(fault, node="n1", for_ms=FAULT_MS)
    for fault in (first_network_cut, gateway_lost, disk_nearly_full, clients_shut_out)
}
CAUSES["scheduled_moves"] = scheduled_moves
CAUSES["power_cut"] = lambda world: world.power_off("n1")


@pytest.mark.slow
@pytest.mark.parametrize("rule", [Placement(avoid=("lists",)), Placement(spread=True)], ids=["avoid", "spread"])
@pytest.mark.parametrize("cause", CAUSES)
def test_two_groups_go_to_different_nodes(cause, rule):
    world = Settings(seed=1, mail=SERVERS, witnesses=(), groups=GROUPS, second=SERVERS, gateway=GatewaySpec()).world()

    def places():
        return {world.active_on(group) for group in GROUPS}

    world.start_all()
    assert world.run_until(lambda: places() == {"n1"}, 10_000)
    place_mail(world, rule)
    assert places() == {"n1"}

    CAUSES[cause](world)
    assert world.run_until(lambda: places() <= {"n2", "n3"}, FAULT_MS), world.recent()
    assert places() == {"n2", "n3"}


@pytest.mark.slow
def test_a_node_is_not_free_until_an_incompatible_group_has_left_it():
    world = Settings(seed=1, mail=(*SERVERS, "n4"), witnesses=(), groups=GROUPS).world()
    world.start_all()
    assert world.run_until(lambda: served(world, "mail"), 10_000)
    switchover(world, "mail", "n2", actor="anna")
    assert world.run_until(lambda: world.active_on("mail") == "n2", 10_000)
    place_mail(world, Placement(never_with=("lists",)))
    scheduled_moves(world)
    world.run_ms(15_000)
    assert {world.active_on(group) for group in GROUPS} == {"n3", "n4"}

"""Stops, changes to resources and failbacks in the middle of faults."""

from itertools import product

import pytest

from hamail.core.engine.engine import FEW_GROUPS
from hamail.core.engine.local_node import LocalNode
from hamail.core.model import log_commands as c
from hamail.core.model.cluster_spec import RequiredProof
from hamail.core.quorum import lease
from simulator.checked_world import CheckedWorld
from simulator.spec import cluster, without_resource
from simulator.trial.draw import focused
from simulator.trial.run import run
from simulator.trial.settings import Settings

ORDERS = ("stop_for_a_while", "change_resource", "change_resource", "change_placement")
FAULTS = (
    ("power_cut", "isolate", "switchover"),
    ("kill_daemon", "kill_executor", "restart_in_place"),
    ("maintenance", "group_maintenance", "failing_stop_in_a_move"),
    ("crash_service", "starts_nowhere", "pause_node"),
)


def trial(seed: int) -> None:
    three = seed % 5 == 4
    settings = Settings(
        seed=seed,
        requires=RequiredProof.WATCHDOG if seed % 7 == 6 else RequiredProof.FENCING,
        mail=("n1", "n2", "n3") if three else ("n1", "n2"),
        witnesses=() if three else ("n3",),
        groups=("lists", "mail") if three or seed % 3 == 2 else ("mail",),
    )
    run(focused(settings, ORDERS + FAULTS[seed % len(FAULTS)], faults=16))


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 8))])
def test_orders_and_faults(seed: int) -> None:
    trial(seed)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 4))])
def test_faults_with_so_many_groups_that_events_wait_for_the_tick(seed: int) -> None:
    names = (*(f"extra{number}" for number in range(FEW_GROUPS)), "mail")
    run(focused(Settings(seed=seed, groups=names), FAULTS[seed], faults=4))


@pytest.mark.slow
def test_a_failover_of_many_groups_begins_with_mail_and_looks_at_them_rarely(monkeypatch: pytest.MonkeyPatch) -> None:
    others = tuple(f"extra{number:02}" for number in range(40))
    spec = cluster(groups=(*others, "mail"))
    for name, resource in product(others, ("address", "postfix", "dovecot")):
        spec = without_resource(spec, name, resource)
    world = CheckedWorld(spec)
    world.start_all()
    assert world.run_until(lambda: all(world.active_on(name) == "n1" for name in spec.groups), 20_000)
    world.run_ms(10_000)
    looks, step, before = [], LocalNode.step, len(world.log.entries)
    monkeypatch.setattr(LocalNode, "step", lambda node: (looks.append(node.ctx.me), step(node)))
    world.power_off("n1")
    assert world.run_until(lambda: all(world.active_on(name) == "n2" for name in spec.groups), 20_000)
    assert next(entry.group for entry in world.log.entries[before:] if isinstance(entry, c.Grant)) == "mail"
    assert looks.count("n2") < len(others)


def test_many_leases_are_renewed_together_although_they_began_apart() -> None:
    names = (*(f"extra{number}" for number in range(FEW_GROUPS)), "mail")
    world = CheckedWorld(cluster(groups=names))
    world.start_all()
    assert world.run_until(lambda: all(world.active_on(name) == "n1" for name in names), 20_000)
    engine = world.machines["n1"].daemon.engine
    leases = engine.local.leases
    leases["mail"], _ = lease.next_request(leases["mail"], engine.now_ns + 100 * lease.MS, engine.timings)
    world.run_ms(engine.timings.lease_ms)
    assert len({held.asked[-1].nonce for held in engine.local.leases.values()}) == 1

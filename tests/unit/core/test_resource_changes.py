"""Which changes to a running group are made at once, and which wait for somebody to agree."""

import random

import pytest
from msgspec.structs import replace

from hamail.core import ordering
from hamail.core.orders import config_effects
from hamail.core.state import resource_changes as plan
from hamail.model.spec import ResourceSpec
from simulator.spec import cluster, with_resource, without_resource
from tests.unit.core.states import active


def resource(name, agent, *after, **parameters):
    return ResourceSpec(name=name, agent=f"hamail:{agent}", after=after, parameters=parameters)


STORE = resource("store", "filesystem", device="/dev/a")
POSTFIX = resource("postfix", "postfix", "store")
VIP = resource("vip", "vip", "postfix", address="192.0.2.1/24")
RUNNING = (STORE, POSTFIX, VIP)


def at_once(*wanted):
    return {r.name: r for r in plan.reachable(RUNNING, wanted, ())}


def test_an_addition_and_a_further_address_interrupt_nothing():
    wanted = (
        STORE,
        POSTFIX,
        replace(VIP, parameters={"address": "192.0.2.2/24, 192.0.2.1/24"}),
        resource("x", "systemd"),
    )
    assert plan.reachable(RUNNING, wanted, ()) == wanted
    assert not plan.to_stop(RUNNING, wanted, ())


@pytest.mark.parametrize(
    "parameters", [{"address": "192.0.2.1/25"}, {"address": "192.0.2.1/24 ::2/64", "interface": "b"}]
)
def test_any_other_change_to_an_address_needs_a_restart(parameters):
    assert at_once(STORE, POSTFIX, replace(VIP, parameters=parameters))["vip"] == VIP


def test_a_renamed_resource_is_not_started_beside_its_old_self():
    wanted = (STORE, POSTFIX, replace(VIP, name="address"))
    assert set(at_once(*wanted)) == {"store", "postfix", "vip"}
    assert plan.reachable(RUNNING, wanted, ["vip"]) == wanted


def test_storage_is_not_mounted_under_a_running_service():
    wanted = (STORE, resource("spool", "filesystem", device="/dev/b"), replace(POSTFIX, after=("store", "spool")), VIP)
    assert "spool" not in at_once(*wanted)
    assert plan.to_stop(RUNNING, plan.reachable(RUNNING, wanted, ["postfix"]), ()) == {"postfix"}


def test_nothing_new_starts_on_storage_that_is_about_to_change():
    assert "x" not in at_once(
        replace(STORE, parameters={"device": "/dev/b"}), POSTFIX, VIP, resource("x", "systemd", "store")
    )


def test_what_was_removed_is_still_stopped_in_its_old_order():
    assert at_once(replace(POSTFIX, after=()), VIP)["postfix"].after == ("store",)


def some_group(rng):
    names = rng.sample("abcdef", rng.randint(1, 6))
    return tuple(
        resource(
            name,
            rng.choice(("filesystem", "systemd", "systemd", "vip")),
            *rng.sample(names[:place], rng.randint(0, min(2, place))),
            address=rng.choice(("1", "1", "1 2")),
        )
        for place, name in enumerate(names)
    )


def test_whatever_changes_the_result_has_an_order_and_interrupts_only_what_was_agreed():
    rng = random.Random(1)
    for _ in range(400):
        running, wanted = some_group(rng), some_group(rng)
        agreed = [name for name in plan.compare(running, wanted).interrupting if rng.random() < 0.5]
        target = plan.reachable(running, wanted, agreed)
        ordering.waves(target)
        assert set(plan.compare(running, target).interrupting) <= set(agreed), (running, wanted, agreed)
        assert plan.reachable(running, wanted, plan.compare(running, wanted).interrupting) == wanted


def test_an_address_cannot_go_to_another_group_while_its_old_one_runs():
    spec = with_resource(cluster(groups=("lists", "mail")), "mail", VIP)
    moved = with_resource(without_resource(spec, "mail", "vip"), "lists", VIP)
    (why,) = config_effects.refusals(active(spec), moved)
    assert (why.code, why.values["thing"]) == ("refused.still_in_use", "192.0.2.1")

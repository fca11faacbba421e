"""A UPS shuts the nodes down one after another. Afterwards, either mail server and the witness must start mail."""

from itertools import permutations

import pytest

from hamail.core.model.resource_reports import Link, Peer
from simulator.infrastructure.replicated_storage import Store
from simulator.scenario.script import Script

START = """
cluster nodes=n1,n2 witness=n3 copies={copies} requires=copies devices=0 detection=2s
start
run until mail active on n1
wait 2s
"""
ORDERS = [",".join(order) for order in permutations(("n1", "n2", "n3"))]


def shut_down(copies: str, order: str, gap: str) -> Script:
    script = Script()
    script.run(START.format(copies=copies))
    script.run(f"\nwait {gap}\n".join(f"poweroff of {node}" for node in order.split(",")))
    assert script.world.run_until(lambda: not any(m.powered for m in script.world.machines.values()), 10_000)
    return script


def current_copies(script: Script) -> set[str]:
    (copies,) = script.world.state.group("mail").copies.values()
    return {node for node, copy in copies.items() if copy.current}


@pytest.mark.slow
@pytest.mark.parametrize("gap", ["0ms", "300ms", "8s"])
@pytest.mark.parametrize("order", ORDERS)
def test_the_mail_server_that_began_its_shutdown_first_can_start_mail(order: str, gap: str) -> None:
    script = shut_down("disk", order, gap)
    assert current_copies(script) == {"n1", "n2"}
    first = min(("n1", "n2"), key=order.index)
    script.run(f"start {first},n3\nexpect mail active on {first} within 30s\nexpect writes to mail in 2000ms")


@pytest.mark.slow
@pytest.mark.parametrize(("order", "gap"), [("n2,n3,n1", "8s"), ("n1,n2,n3", "0ms"), ("n1,n2,n3", "300ms")])
def test_a_database_stays_current_too(order: str, gap: str) -> None:
    script = shut_down("database", order, gap)
    assert current_copies(script) == {"n1", "n2"}
    first = min(("n1", "n2"), key=order.index)
    script.run(f"start {first},n3\nexpect mail active on {first} within 30s")


@pytest.mark.slow
def test_the_spare_waits_for_a_slow_stop() -> None:
    script = Script()
    script.run(START.format(copies="disk"))
    script.world.machines["n1"].stop_ms = 4000
    script.run("poweroff of n2\nwait 18s\npoweroff of n1\nexpect n1 is off within 30s\nexpect n2 is off within 2s")
    assert current_copies(script) == {"n1", "n2"}


@pytest.mark.slow
@pytest.mark.parametrize(("how", "limit_ms"), [("poweroff", 23_000), ("reboot", 3000)])
@pytest.mark.parametrize("copies", ["disk", "database", "relay"])
def test_no_write_waits_for_a_spare_that_is_shut_down_alone(copies: str, how: str, limit_ms: int) -> None:
    script = Script()
    script.run(START.format(copies=copies) + f"{how} of n2")
    world = script.world
    (store,) = world.stores_of("mail")
    assert not world.run_until(lambda: store.waits("n1"), limit_ms)
    assert not world.machines["n2"].powered
    assert current_copies(script) == {"n1"}
    script.run("expect writes to mail in 600ms")


def test_writes_go_on_at_once_if_the_waiting_spare_loses_its_power() -> None:
    script = Script()
    script.run(START.format(copies="disk") + "poweroff of n2\nwait 5s\ncut n2\nwait 600ms")
    assert current_copies(script) == {"n1"}
    script.run("expect writes to mail in 600ms")


def test_a_waiting_spare_that_has_missed_a_write_is_marked_as_old(monkeypatch: pytest.MonkeyPatch) -> None:
    script = Script()
    script.run(START.format(copies="database") + "poweroff of n2\nwait 2s")
    assert current_copies(script) == {"n1", "n2"}
    monkeypatch.setattr(Store, "_peer", lambda *_: Peer(link=Link.LEFT_BEHIND))
    script.run("wait 600ms")
    assert current_copies(script) == {"n1"}

"""A crash in the middle of a drain may leave its expiring rules on the spare, but never on the active node."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from tests.cluster.drain.support import holds_connections, open_smtp, switch
from tests.cluster.world import PATIENT_DETECTION, World
from tests.lab.cluster import WITNESS
from tests.lab.senders import send, undelivered

DETECTION = PATIENT_DETECTION


def deliver_one_mail(world: World) -> None:
    assert not holds_connections(world, world.active)
    attempt = send(world.lab, (world.lab.addresses.vip, 25), 0)
    assert not attempt.error
    world.until(lambda: not undelivered(world.lab, world.active, [attempt]), 60, "the mail is delivered")


@pytest.mark.parametrize("unit", ["hamaild", "hamail-executor", "hamail-agents"])
def test_both_nodes_accept_mail_after_a_daemon_was_killed_during_the_drain(world: World, unit: str) -> None:
    former = world.active
    daemon = world.main_pid(former, unit)
    assert daemon
    with ThreadPoolExecutor() as pool, closing(open_smtp(world)) as smtp:
        # The drain waits for this unfinished mail.
        smtp.helo()
        smtp.mail("a@client.test")
        smtp.rcpt("once@example.test")
        command = pool.submit(world.ctl, WITNESS, "switchover mail --yes --force", code=None)
        world.until(lambda: holds_connections(world, former), 20, "the drain has begun")
        world.nodes[former].run(f"kill -9 {daemon}")
    command.result()
    world.wait_healthy(60)
    if unit == "hamaild":
        # The new hamaild does not know exactly until when mail was served, so the history may show a longer outage.
        world.partial.add(world.moves()[0]["id"])
    deliver_one_mail(world)
    switch(world)
    deliver_one_mail(world)

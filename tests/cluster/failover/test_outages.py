"""`history` tells outages as long as clients have seen them, also when nobody was left to note the beginning."""

import json
import time

import pytest

from hamail.core.model.base import Milestone
from tests.cluster.world import World
from tests.lab.cluster import MAIL_NODES, NODES, WITNESS
from tests.lab.instruments import SERVICES, other
from tests.lab.probe import outage

LEASE_S = 5.0  # with detection = 1s
SLACK_MS = 1500  # as in `timed`
# A hundred clients a second would swamp a Postfix that has just started on a busy machine. The first of them is
# greeted at once, and the next ones, including hamail's own probe, only a second later.
PROBE_EVERY_MS = 200
SAVED_MS = 10_000  # a cluster that was off as a whole knows the last moment of service from its disks, to this


def told_ms(world: World) -> float:
    """The outage of the newest move, as an operator reads it."""
    moves = json.loads(world.ctl(WITNESS, "history --json").stdout)["moves"]
    return float(moves[-1]["outage_ms"])


@pytest.mark.parametrize(
    ("lost", "dark_s", "more_ms"),  # beside the time of a boot
    [(MAIL_NODES, 2.0, 0), ((WITNESS, "standby"), LEASE_S + 1.0, 0), (NODES, 2.0, SAVED_MS)],
    ids=["both-servers", "majority", "everything"],
)
def test_history_agrees_with_clients(world: World, lost: tuple[str, ...], dark_s: float, more_ms: int) -> None:
    standby, epoch = other(world.active), world.epoch()
    lost = tuple(standby if name == "standby" else name for name in lost)
    if lost == tuple(NODES):
        time.sleep(SAVED_MS / 1000)  # it has served for a while
    with world.probing("history", PROBE_EVERY_MS) as probe:
        fault_ns = time.monotonic_ns()
        for name in lost:
            world.lab.cut(name)
        time.sleep(dark_s)
        for name in lost:
            world.lab.on(name)
        world.until(lambda: world.group(WITNESS).get("epoch", 0) > epoch and world.active, 30, "served again")
        world.until(lambda: Milestone.ANSWERED in world.moves()[-1]["stamps"], 30, "the first answer is recorded")
        time.sleep(1.0)
        attempts = probe.stop()
    outages = [outage(attempts, service, fault_ns) for service in SERVICES]
    seen = max(outages, key=lambda each: each.ms)  # `history` waits for both services
    seen_ms = seen.ms
    # The senders that have waited may keep Postfix busy after its first greeting. hamail's probe then waits with them.
    steady_ms = max(seen_ms, (max(attempt.done for attempt in attempts if not attempt.ok) - seen.start) / 1e6)
    told = told_ms(world)
    print(f"without {', '.join(lost)}: history {told:.0f} ms, clients {seen_ms:.0f} to {steady_ms:.0f} ms")
    assert seen_ms - SLACK_MS <= told <= steady_ms + SLACK_MS + more_ms, world.moves()[-1]

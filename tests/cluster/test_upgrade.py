"""What an upgrade and a change of the timings cost while mail flows."""

import json
import re
import time
from collections.abc import Iterator
from typing import Any

import pytest

from hamail import __version__
from hamail.model.edition import EDITION
from tests.cluster.conftest import BARE_NAME, SAY, missing
from tests.cluster.world import BUILD, HEALTHY_S, World
from tests.lab.cluster import MAIL_NODES, NODES, WITNESS
from tests.lab.instruments import other
from tests.lab.lab import Missing
from tests.lab.probe import outage
from tests.released.lab import COMMIT, NEW_PACKAGE, OLD_HAMAILCTL, ReleasedLab, in_history

PAUSE_S = 15.0  # one stop and one start, on a machine that is busy with much else
WATCHED_S = 8.0  # longer than a lease of the default settings
STORED_MOVE, STORED_MOVE_DUE_S = 23, 1_800_414_000  # scheduled in the data of 0.1.0; dropped once it is overdue
QUESTIONS = (
    "status",
    "history",
    "events",
    "why mail",
    "why 12",
    "scheduled",
    "incident show 19",
    "config history",
    "timing",
    "metrics",
    "plan --if node-down=n1",
    "audit verify",
)


def test_executor_upgraded_in_maintenance(world: World) -> None:
    """Nothing stops while maintenance is on; when it ends, the group is stopped and started once, and nobody fenced."""
    active, epoch = world.active, world.epoch()
    generations = {node: world.nodes[node].generation for node in MAIL_NODES}
    world.ctl(active, "maintenance on --reason upgrade")
    world.until(lambda: active in world.status()["maintenance"]["acknowledged"], 10, "the active node knows")
    before = world.main_pid(active, "hamail-executor")
    world.nodes[active].run("systemctl restart hamail-executor", timeout_s=60)
    assert world.main_pid(active, "hamail-executor") != before
    world.never(lambda: not world.holds(active), WATCHED_S, "stopped in spite of maintenance")
    assert not world.holds(other(active))
    assert world.epoch() == epoch
    world.ctl(other(active), "maintenance off --yes")
    world.until(lambda: world.active and world.epoch() > epoch, PAUSE_S, "the new executor has the group")
    world.wait_healthy(30)
    assert generations == {node: world.nodes[node].generation for node in generations}, "somebody was fenced"
    assert len(world.moves()) == 1, world.told()


def test_detection_changed_under_load(world: World) -> None:
    """Longer, then short again: leases and promises of both lengths live side by side, and clients notice nothing."""
    active, epoch, source = world.active, world.epoch(), world.source()
    generations = {node: world.nodes[node].generation for node in MAIL_NODES}
    with world.probing("detection") as probe:
        began_ns = time.monotonic_ns()
        for detection in ("4s", "2s"):
            changed, count = re.subn(r"(?m)^detection *=.*$", f'detection = "{detection}"', source)
            assert count == 1, source
            world.apply(changed, active)
            time.sleep(WATCHED_S)
        world.apply(source, other(active))
        time.sleep(WATCHED_S)
        attempts = probe.stop()
    failed = [a for a in attempts if not a.ok]
    assert not failed, f"clients have seen {len(failed)} failures, the first: {failed[0]}"
    assert outage(attempts, "smtp", began_ns).ms < 1000
    assert (world.active, world.epoch()) == (active, epoch)
    assert not world.moves()
    assert generations == {node: world.nodes[node].generation for node in generations}, "somebody was fenced"


def old_ctl(world: World, node: str, words: str) -> str:
    return world.nodes[node].run(f"{OLD_HAMAILCTL} {words}", timeout_s=120).stdout


@pytest.fixture
def released() -> Iterator[World]:
    """hamail 0.1.0 serves mail, with the data that it had stored."""
    if not in_history():
        pytest.skip(f"this checkout does not have the commit {COMMIT}, from which hamail 0.1.0 is built")
    world = World(ReleasedLab(BARE_NAME, **SAY))
    try:
        world.start()
        yield world
    except Missing as error:
        missing(error)
    finally:
        try:
            if world.nodes:  # the mail programs have logged each of the probe's many connections
                world.save_logs(BUILD / "cluster-logs" / "upgrade.txt", mail=False)
        finally:
            world.stop()
            world.lab.down()


def stored(world: World, node: str) -> dict[str, Any]:
    """What the cluster remembers, as the old hamailctl shows it."""
    asked = {"revisions": "config history", "scheduled": "scheduled", "incidents": "incident list", "moves": "history"}
    return {key: json.loads(old_ctl(world, node, f"{words} --json"))[key] for key, words in asked.items()}


def assert_all_report(world: World, node: str) -> None:
    """What `doctor` and the checks before a move rely on."""
    answer = world.client(node).reports()
    assert not answer.silent
    assert [name for name in MAIL_NODES if answer.reports[name].machine is None] == []


@pytest.mark.alone
def test_upgrade_from_0_1_0_node_by_node(released: World) -> None:
    world, active, epoch = released, released.active, released.epoch()
    generations = {node: world.nodes[node].generation for node in NODES}
    executor = world.main_pid(active, "hamail-executor")
    assert {view["version"] for view in world.status()["nodes"]} == {"0.1.0"}
    old_ctl(world, active, "switchover mail --in 24h --yes --reason tomorrow")
    before, events = stored(world, active), [(e["index"], e["kind"]) for e in world.events()]
    assert "second revision" in str(before["revisions"]) and "released incident" in str(before["incidents"])
    assert "released data" in str(before["moves"])
    assert STORED_MOVE in [move["id"] for move in before["scheduled"]] or time.time() > STORED_MOVE_DUE_S

    with world.probing("upgrade") as probe:
        for node in (WITNESS, other(active), active):
            assert world.client(WITNESS).situation().state.edition == 0
            done = world.nodes[node].run(f"dpkg --force-unsafe-io -i {NEW_PACKAGE}", timeout_s=180)
            world.wait_healthy(HEALTHY_S)
        world.until(lambda: world.client(active).situation().state.edition == EDITION, HEALTHY_S, "the new edition")
        assert {view["version"] for view in world.status()["nodes"]} == {__version__}
        assert_all_report(world, active)
        assert [(e["index"], e["kind"]) for e in world.events()][: len(events)] == events
        time.sleep(WATCHED_S)  # the old executor monitors with the new agents
        attempts = probe.stop()
    assert attempts and [a for a in attempts if not a.ok] == []
    assert (world.active, world.epoch(), world.main_pid(active, "hamail-executor")) == (active, epoch, executor)
    for node in NODES:
        assert stored(world, node) == before

    added = "10.88.1.177/24"  # the old executor leaves that for the next start
    world.apply(world.source().replace("10.88.1.100/24", f"10.88.1.100/24 {added}"))
    assert "older version" in " ".join(world.ctl(WITNESS, "why mail").stdout.split())
    assert added not in world.nodes[active].run("ip -o addr").stdout and world.epoch() == epoch

    assert f"hamailctl standby {active}" in done.stderr
    old_ctl(world, active, f"standby {active} --yes --reason upgrade")
    world.until_active(other(active), HEALTHY_S)
    world.nodes[active].run("systemctl restart hamail-executor", timeout_s=60)
    old_ctl(world, active, f"unstandby {active}")
    world.wait_healthy(HEALTHY_S)
    old_ctl(world, active, f"switchover mail --to {active} --yes --force --reason back")
    world.wait_healthy(HEALTHY_S)
    assert world.active == active and added in world.nodes[active].run("ip -o addr").stdout
    for words in QUESTIONS:
        assert old_ctl(world, active, words)
    doctor = world.nodes[active].run(f"{OLD_HAMAILCTL} doctor --only fence", check=False, timeout_s=120)
    assert "pdu" in doctor.stdout and not any(
        w in doctor.stdout + doctor.stderr for w in ("makes no sense", "cannot understand")
    )

    assert generations == {node: world.nodes[node].generation for node in NODES}, "a node was fenced"
    world.check_evidence(0)
    verdict = world.verdict()
    assert verdict.passed and verdict.acknowledged, verdict
    print(f"{len(attempts)} connections, none failed; {verdict.acknowledged} messages acknowledged, none lost")

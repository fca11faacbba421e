"""Mail comes back after an interrupted `takeover --end`, and after two nodes were reset at once. It takes one lab."""

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.cluster.conftest import BARE_NAME, SAY, missing
from tests.cluster.interrupting import hang_up, hold_up, mail_flows, start_command, until_no_work_is_left
from tests.cluster.world import REFUSED, World
from tests.lab import mail
from tests.lab.cluster import NODES, WITNESS
from tests.lab.instruments import other
from tests.lab.lab import Lab, Missing

HEALTHY_S = 120
UNMOUNTED = "! grep -q ' /srv/mail ' /proc/mounts"


@pytest.fixture(scope="module")
def shared_lab() -> Iterator[World]:
    world = World(Lab(BARE_NAME, **SAY))
    try:
        world.lab.down()
        world.start(detection="5s")
        yield world
        world.wait_healthy(HEALTHY_S)
        server = world.nodes[world.active]
        verdict = mail.verdict(world.load, world.load.stop(), lambda script: server.run(script).stdout, 150)
        assert verdict.passed, verdict
        assert not world.evidence().overlaps()
    except Missing as error:
        missing(error)
    finally:
        world.stop()
        world.lab.down()


@pytest.fixture
def pair(shared_lab: World) -> Iterator[World]:
    shared_lab.wait_healthy(HEALTHY_S)
    mail_flows(shared_lab)
    yield shared_lab
    shared_lab.wait_healthy(HEALTHY_S)
    mail_flows(shared_lab)


def first_advice(world: World, node: str) -> str:
    """Return the arguments of the first command that `status` advises."""
    screen = " ".join(world.ctl(node, "status", code=None).stdout.split())
    found = re.search(r"hamailctl ((?:[a-z]+ )+--[a-z]+|[a-z]+)", screen)
    return found[1] if found else ""


def take_over(world: World) -> str:
    """Take over on the spare, bring the others back, and return the server that runs mail by hand."""
    lost = world.active
    server = other(lost)
    world.lab.cut(WITNESS)
    world.lab.cut(lost)
    world.until(lambda: f"no-majority {server}" in world.alerts(server), 60, "it is alone")
    world.ctl(server, f"takeover --i-know-it-is-off {lost} --yes", timeout_s=120)
    mail_flows(world)
    world.lab.all_on()
    world.until(lambda: all((world.status(node) or {}).get("quorum") for node in NODES), 120, "all are back")
    return server


def reset_both(world: World, nodes: tuple[str, str]) -> list[int]:
    with ThreadPoolExecutor() as pool:
        return list(pool.map(lambda node: world.ctl(node, "node reset --yes", None, 180).returncode, nodes))


def test_of_two_resets_at_once_one_is_refused(pair: World) -> None:
    active = pair.active
    epoch = pair.epoch()
    for node in (other(active), WITNESS):
        hold_up(pair.nodes[node], "hamaild.service", "ExecStartPre", seconds=3)
    assert sorted(reset_both(pair, (other(active), WITNESS))) == [0, REFUSED]
    for node in (other(active), WITNESS):
        pair.nodes[node].run("rm /run/systemd/system/hamaild.service.d/slow.conf && systemctl daemon-reload")
    pair.wait_healthy(HEALTHY_S)
    assert (pair.active, pair.epoch()) == (active, epoch)


def test_two_empty_nodes_adopt_the_log_by_the_advice_of_status(pair: World) -> None:
    survivor = pair.active
    spare = other(survivor)
    epoch = pair.epoch()
    history = pair.ask("events?after=0", survivor)["events"]
    for node in (spare, WITNESS):
        pair.nodes[node].run("systemctl stop hamaild", timeout_s=120)
    assert reset_both(pair, (spare, WITNESS)) == [0, 0]
    pair.until(lambda: not pair.holds(survivor), 90, "mail stops without a majority")
    for node in NODES:
        pair.until(lambda node=node: first_advice(pair, node) == "node reset --adopt", 30, f"{node} has the advice")
        print(pair.ctl(node, "status", code=None).stdout)
    pair.ctl(survivor, f"takeover --i-know-it-is-off {spare} --dry-run")
    pair.ctl(WITNESS, "node reset --adopt --yes", REFUSED)
    print(pair.ctl(spare, "node reset --adopt --yes", timeout_s=180).stdout)
    pair.wait_healthy(HEALTHY_S)
    assert pair.epoch() > epoch
    assert pair.ask("events?after=0", WITNESS)["events"][: len(history)] == history


def test_the_end_of_a_takeover_outlives_its_session(pair: World) -> None:
    name = take_over(pair)
    server = pair.nodes[name]
    address = pair.lab.addresses.vip
    hold_up(server, "hamail-executor.service", "ExecStartPre", seconds=3)
    output = hang_up(server, "takeover --end --yes", UNMOUNTED, f"SSH_CONNECTION='192.0.2.9 40000 {address} 22'")
    assert address in output, "it has warned of the cut"
    until_no_work_is_left(pair, name)
    assert pair.active == name


def test_after_a_power_cut_the_first_advice_ends_the_takeover(pair: World) -> None:
    name = take_over(pair)
    hold_up(pair.nodes[name], "hamail-executor.service", "ExecStartPre", seconds=50)
    start_command(pair.nodes[name], "takeover --end --yes", until=UNMOUNTED)
    pair.lab.cut(name)
    pair.lab.on(name)
    pair.until(lambda: (pair.status(name) or {}).get("quorum"), 120, "it is back")
    for node in NODES:
        pair.until(lambda node=node: first_advice(pair, node) == "takeover --end", 30, f"{node} has the advice")
    print(pair.ctl(name, "status", code=None).stdout)
    pair.ctl(name, "takeover --end --yes", timeout_s=180)
    assert pair.active == name and not pair.status(name)["unfinished"]

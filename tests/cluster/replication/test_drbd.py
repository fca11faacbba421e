"""Mail on DRBD, under the real hamail: no acknowledged mail is lost, and an old copy is never served."""

import os
from collections.abc import Iterator

import pytest

from tests.cluster.conftest import BARE_NAME, SAY, missing
from tests.cluster.reasons import find
from tests.cluster.world import BUILD, World
from tests.lab import drbd
from tests.lab.cluster import MAIL_NODES, WITNESS
from tests.lab.instruments import other
from tests.lab.lab import Lab, LabError, Missing
from tests.lab.pdu import Mode

PATIENCE_S = 120.0  # DRBD runs on emulated processors
DETECTION = os.environ.get("HAMAIL_DRBD_DETECTION", "3s")  # an emergency stop must fit into 1.25 times that
ROUNDS = int(os.environ.get("HAMAIL_ROUNDS", "1"))
WRITE = "echo {0} | dd of=/srv/mail/{0} conv=fsync status=none && sync /srv/mail"


@pytest.fixture(scope="module")
def cluster() -> Iterator[World]:
    world = World(Lab(f"{BARE_NAME[:-1]}1", **SAY))
    try:
        world.start(storage="drbd", detection=DETECTION)
        yield world
    except Missing as error:
        missing(error)
    finally:
        world.stop()
        world.lab.down()


@pytest.fixture
def pair(cluster: World, request: pytest.FixtureRequest) -> Iterator[World]:
    """Both copies are current before and after a test, and never were two nodes active."""
    cluster.begin()
    yield cluster
    try:
        cluster.lab.restore()
        cluster.wait_healthy(PATIENCE_S)
        cluster.check_evidence(cluster.began_ns)
        assert drbd.state(cluster.nodes[cluster.active]) == "Connected Primary/Secondary UpToDate/UpToDate"
    except LabError as error:
        error.add_note("\n".join([cluster.story(), *(drbd.story(cluster.nodes[name]) for name in MAIL_NODES)]))
        raise
    finally:
        cluster.save_logs(BUILD / "cluster-logs" / f"{request.node.name}.txt", mail=False)


def current(world: World, node: str, by: str = "") -> bool:
    return next(copy["current"] for copy in world.group(by)["copies"] if copy["node"] == node)


def mail_flows(world: World) -> None:
    before = world.load.progress().acknowledged
    world.until(lambda: world.load.progress().acknowledged > before + 2, PATIENCE_S, "mail is accepted")


def test_switchover_and_back_keep_both_copies_current(pair: World) -> None:
    active = pair.active
    lives = [node.generation for node in pair.nodes.values()]
    for target in (other(active), active):
        mail_flows(pair)
        pair.ctl(active, f"switchover mail --to {target} --yes", timeout_s=PATIENCE_S)
        assert drbd.state(pair.nodes[target]) == "Connected Primary/Secondary UpToDate/UpToDate"
        assert not pair.holds(other(target))
    assert not pair.recorded("event.copy_old")
    assert lives == [node.generation for node in pair.nodes.values()], "nobody was fenced"


def test_without_its_link_the_primary_writes_again_only_after_the_entry_in_the_log(pair: World) -> None:
    active, epoch = pair.active, pair.epoch()
    pair.lab.switch.cut_replication()
    pair.nodes[active].run(WRITE.format("alone"), timeout_s=PATIENCE_S)
    assert not current(pair, other(active), by=active), "acknowledged while the log called the other copy current"
    assert find(pair.refusal(active, "switchover mail --yes"), "veto.copy_old", resource="disk")
    mail_flows(pair)
    assert (pair.active, pair.epoch()) == (active, epoch)


def test_power_cuts_of_the_primary_under_load(pair: World) -> None:
    """The last test of this file looks for every mail."""
    for turn in range(ROUNDS):
        mail_flows(pair)
        lost = pair.active
        pair.lab.cut(lost)
        pair.until(lambda: pair.group(WITNESS)["owner"] != lost, PATIENCE_S, "the takeover")
        pair.lab.on(lost)
        pair.until(lambda: not pair.unhealthy(), PATIENCE_S, "both copies are current")
        assert pair.active == other(lost)
        print(f"power cut {turn + 1}: {pair.load.progress().acknowledged} mails acknowledged", flush=True)


def test_a_power_cut_moves_mail_and_the_old_copy_alone_is_never_promoted(pair: World) -> None:
    first, second = pair.active, other(pair.active)
    mail_flows(pair)
    pair.lab.cut(first)
    pair.until_active(second, PATIENCE_S)
    mail_flows(pair)
    pair.lab.cut(second)
    pair.lab.on(first)
    seeking = ("WFConnection Secondary/", "Connecting Secondary/")  # in the words of DRBD 8.4 and 9
    pair.until(lambda: drbd.state(pair.nodes[first]).startswith(seeking), PATIENCE_S, "the old copy runs")
    assert drbd.state(pair.nodes[first]).endswith("Consistent/DUnknown"), "DRBD does not know that it is old"
    pair.until(lambda: "only-old-copy mail" in pair.alerts(WITNESS), PATIENCE_S, "the alert")
    pair.never(lambda: pair.holds(first), 3, "an old copy is served")
    assert "role( Secondary -> Primary )" not in drbd.run(pair.nodes[first], "dmesg")
    (candidate,) = (c for c in pair.group(WITNESS)["candidates"] if c["node"] == first)
    assert find(candidate, "veto.copy_old", resource="disk")
    pair.lab.on(second)
    pair.until_active(second, PATIENCE_S)


@pytest.mark.parametrize("role", ["spare", "active"])
def test_after_a_shutdown_of_the_site_the_server_that_began_first_starts_mail(pair: World, role: str) -> None:
    first = pair.active if role == "active" else other(pair.active)
    last = other(first)
    mail_flows(pair)
    pair.nodes[first].run("systemctl poweroff", check=False)
    pair.until(lambda: pair.view(first, by=WITNESS)["left"], PATIENCE_S, "its shutdown is recorded")
    pair.until_active(last, PATIENCE_S)
    pair.nodes[last].run(WRITE.format(role), timeout_s=PATIENCE_S)
    for name in (last, WITNESS):
        pair.nodes[name].run("systemctl poweroff", check=False)
    pair.until(lambda: not any(node.powered for node in pair.nodes.values()), PATIENCE_S, "all are off")
    for name in (WITNESS, first):
        pair.lab.on(name)
    pair.until_active(first, PATIENCE_S)
    assert pair.nodes[first].run(f"cat /srv/mail/{role}").stdout == f"{role}\n"


@pytest.mark.parametrize("turn", range(ROUNDS))
def test_a_frozen_owner_without_a_majority_lets_go_by_itself(pair: World, turn: int) -> None:
    active, standby = pair.active, other(pair.active)
    node, generation = pair.nodes[active], pair.nodes[active].generation
    mail_flows(pair)
    pair.lab.pdu_mode = Mode.FAIL  # nobody else can end it; its clients still reach it
    pair.lab.partition(active, [standby, WITNESS])
    assert node.run(WRITE.format("unsafe"), check=False, timeout_s=PATIENCE_S).returncode, "acknowledged"
    pair.until(lambda: pair.group(active).get("held") is False, PATIENCE_S, "it verifies its stop")
    assert node.generation == generation, "its watchdog has reset it"
    assert not pair.holds(active) and "Primary/" not in drbd.state(node)
    since_detach = drbd.run(node, "dmesg").rpartition("disk( UpToDate -> ")[2]
    assert "new current UUID" not in since_detach, "DRBD will take that for a split brain"
    pair.lab.pdu_mode = Mode.OK
    pair.until_active(standby, PATIENCE_S)
    mail_flows(pair)


def test_mail_leaves_a_primary_that_has_lost_its_disk(pair: World) -> None:
    active = pair.active
    drbd.lose_disk(pair.nodes[active])
    pair.nodes[active].run(WRITE.format("diskless"), timeout_s=PATIENCE_S)
    pair.until_active(other(active), PATIENCE_S)
    assert pair.nodes[other(active)].run("cat /srv/mail/diskless").stdout == "diskless\n"
    assert not current(pair, active)
    pair.nodes[active].run("drbdadm attach r0")


def test_no_acknowledged_mail_was_lost(pair: World) -> None:
    verdict = pair.verdict()
    print(f"{verdict.acknowledged} mails acknowledged")
    assert verdict.acknowledged and verdict.passed, verdict

"""The far copy of a mail server in containers, from a bare machine to the way home. The tests build on each other."""

from collections.abc import Iterator

import pytest

from tests.cluster.conftest import NAME, SAY, missing
from tests.cluster.containers.far_stack_kit import COMMAND_S, FAR, LabWithFarServer, Sites
from tests.cluster.containers.stack_kit import Stack
from tests.cluster.single import kit
from tests.lab import containers
from tests.lab.clients import ok
from tests.lab.containers import LEDGER, SEVERAL
from tests.lab.lab import Missing
from tests.lab.waiting import until

pytestmark = [pytest.mark.debian(13), pytest.mark.xdist_group("containers, a far copy")]


@pytest.fixture(scope="module")
def sites() -> Iterator[Sites]:
    lab = LabWithFarServer(f"{NAME[:7]}c", **SAY)
    lab.far_disk = "/data"
    try:
        try:
            containers.up(lab, SEVERAL)
        except Missing as error:
            missing(error)
        lab.nodes["n1"].run(kit.INIT, timeout_s=COMMAND_S)
        kit.allow_ssh(lab, FAR)
        sites = Sites(Stack(lab, SEVERAL), lab.addresses.v4("n1"))
        sites.on_main(f"far add {sites.away} --yes")
        yield sites
    finally:
        lab.down()


def power_cycle_far_server(sites: Sites) -> None:
    sites.lab.cut(FAR)
    sites.lab.on(FAR)


def test_a_deleted_mail_comes_back_from_the_history(sites: Sites) -> None:
    sites.assert_has(sites.home, [sites.send(sites.home)])
    sites.wait_until_current()
    with sites.stack.client(sites.home).imap(LEDGER) as imap:
        ok(imap.select("INBOX"))
        ok(imap.store("1:*", "+FLAGS", r"(\Deleted)"))
        ok(imap.expunge())
    sites.on_main(f"restore {LEDGER} --since '1 hour ago' --in-place --yes")
    sites.assert_has(sites.home, sites.ledger)


def test_a_copy_keeps_no_container_and_notices_a_missing_image(sites: Sites) -> None:
    sites.far.run(f"docker run -d --name {SEVERAL.imap} {containers.IMAGE} busybox sleep 1d")
    until(lambda: not sites.far_containers(), "the container is removed")
    sites.far.run("docker rmi --force $(docker images -q | sort -u)")
    assert sites.main.run("hamailctl drill far-takeover --yes", timeout_s=COMMAND_S, check=False).returncode
    sites.on_main(f"far add {sites.away} --yes")
    sites.on_main("drill far-takeover --yes")


def test_a_lost_site_is_taken_over_and_gets_all_mail_back(sites: Sites) -> None:
    with sites.stack.senders(sites.home) as attempts:
        sites.wait_until_current()
        arrived = sites.arrivals(sites.home)
        copied = [attempt for attempt in (*sites.ledger, *attempts) if attempt.id in arrived]
        sites.wait_until_current()
        sites.lab.isolate(FAR)
        uncopied = sites.send(sites.home)
        sites.assert_has(sites.home, [uncopied])
        known_uid = max(sites.arrivals(sites.home)[uncopied.id])
        sites.lab.cut("n1")
    sites.ledger += attempts
    sites.lab.heal()
    sites.on_far("far takeover --at-once --yes")
    sites.assert_has(sites.away, copied)

    power_cycle_far_server(sites)
    new = sites.send(sites.away)
    sites.assert_has(sites.away, [new])
    assert min(sites.arrivals(sites.away)[new.id]) > known_uid

    sites.lab.on("n1")
    sites.wait_until_closed()
    until(lambda: not sites.main.run("hamailctl far merge --dry-run", check=False).returncode, "the stack is up")
    assert not sites.accepts_mail(sites.home)
    sites.on_main("far merge --yes")
    sites.assert_has(sites.home, sites.ledger)
    assert sites.arrivals(sites.home)[new.id][0] > known_uid
    assert not sites.far_containers()
    assert not sites.accepts_mail(sites.away)
    sites.wait_until_current()


def test_a_planned_takeover_and_its_merge_survive_a_power_cut_and_a_kill(sites: Sites) -> None:
    before = [sites.send(sites.home)]
    with sites.far.popen(["hamailctl", "far", "takeover", "--yes"]):
        until(sites.far_containers, "the takeover creates the containers", COMMAND_S / 3)
        power_cycle_far_server(sites)
    sites.assert_has(sites.away, [*before, sites.send(sites.away)])
    until(lambda: not sites.facts()["takeover_unfinished"], "the takeover is finished", COMMAND_S / 3)
    until(lambda: containers.DEFERRED in dict(containers.waiting(sites.far, SEVERAL)), "the queue has moved")

    with sites.main.popen(["hamailctl", "far", "merge", "--yes"]):
        until((sites.far.root / "var/lib/hamail-far/closed").exists, "the far server closes", COMMAND_S / 3)
        sites.lab.cut("n1")
    sites.assert_has(sites.away, [sites.send(sites.away)])
    sites.lab.on("n1")
    sites.wait_until_closed()
    until(lambda: not sites.main.run("hamailctl far merge --dry-run", check=False).returncode, "the stack is up")
    sites.on_main("far merge --yes")
    sites.assert_has(sites.home, sites.ledger)
    assert containers.DEFERRED in dict(containers.waiting(sites.main, SEVERAL))


def test_the_removal_leaves_a_server_that_runs_nothing(sites: Sites) -> None:
    sites.wait_until_current()
    sites.on_main("far remove --yes")
    assert not sites.far_containers()
    assert not (sites.far.root / "var/lib/hamail-far").exists()
    sites.assert_has(sites.home, [sites.send(sites.home)])

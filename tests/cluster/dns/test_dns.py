"""A name in the DNS follows the group in a real cluster. Its trouble raises alerts, and mail keeps running."""

import time

import pytest

from hamail.monitoring.status_summary import Level
from tests.cluster.world import World
from tests.lab.cluster import MAIL_NODES, WITNESS
from tests.lab.instruments import other
from tests.lab.names import CREDENTIALS, NAME, RESOURCE, TTL_S, NameServers

ELSEWHERE = "address-elsewhere"


@pytest.fixture
def names(world: World) -> NameServers:
    names = NameServers(world.lab.switch, world.lab.folder)
    if not names.folder.exists():
        names.up()
        source = world.source()
        for node in MAIL_NODES:
            table = f"[nodes.{node}]\n"
            source = source.replace(table, f'{table}public_address = "{" ".join(sorted(public(names, node)))}"\n')
        names.install(world.nodes["n1"].root)
        world.nodes["n1"].run(["sh", "-c", "cat >/tmp/new.toml"], input=source + RESOURCE)
        refusal = world.ctl("n1", "config check /tmp/new.toml", code=None)
        assert refusal.returncode and CREDENTIALS in refusal.stdout + refusal.stderr  # n2 lacks the file.
        names.install(world.nodes["n2"].root)
        world.apply(source + RESOURCE)
        settle(world, names)
    return names


def public(names: NameServers, node: str) -> set[str]:
    return {names.v4(node), names.v6(node)}


def settle(world: World, names: NameServers) -> None:
    names.until_points_at(public(names, world.active))
    world.until(lambda: world.group()["resources"].get("name") == "up", 30, "the agent sees that all servers agree")


def switch(world: World, options: str = "") -> None:
    target = other(world.active)
    world.ctl(WITNESS, f"switchover mail --yes {options}")
    world.until_active(target)


@pytest.mark.parametrize("how", ["switchover", "power cut"])
def test_the_name_follows_without_an_alert(world: World, names: NameServers, how: str) -> None:
    former, target = world.active, other(world.active)
    names.until_points_at(public(names, former), "cache")
    if how == "switchover":
        world.ctl(WITNESS, "switchover mail --yes --force --no-wait")
    else:
        world.lab.cut(former)
    world.until_active(target, 30)
    began_s = time.monotonic()

    def agree() -> bool:
        is_good = world.summary(target).headlines[0].level is Level.GOOD
        right = all(names.addresses(NAME, host) == public(names, target) for host in ("ns1", "ns2"))
        assert right or not is_good
        assert not world.alerts(target) & {f"{ELSEWHERE} mail", "service-degraded mail"}
        return right and world.group(target)["resources"]["name"] == "up"

    agreed_s = world.until(agree, 30, "all servers agree")
    names.until_points_at(public(names, target), "cache")
    print(f"\n{how}: from the start of the group, all agree after {agreed_s:.1f} s, and the cache after", end=" ")
    print(f"{time.monotonic() - began_s:.1f} s with a TTL of {TTL_S} s")
    assert names.guard()["epoch"] == str(world.epoch()) and not world.recorded("trouble.degraded", resource="name")


def test_a_dead_primary_raises_alerts_and_holds_up_no_failover(world: World, names: NameServers) -> None:
    former, target = world.active, other(world.active)
    world.lab.switch.isolate("ns1")
    world.client(WITNESS).reports()  # The spare tests itself now, instead of within a minute.
    world.until(lambda: names.v4("ns1") in world.alert("spare-flawed").get("text", ""), 30, "the spare warns")
    assert world.refusal(WITNESS, "switchover mail --yes")
    world.lab.cut(former)
    world.until_active(target, 30)
    epoch, acknowledged = world.epoch(), world.load.progress().acknowledged
    world.until(lambda: world.alert(ELSEWHERE, target), 60, "the alert")
    print(world.ctl(target, "status", code=1).stdout)
    assert names.v4("ns1") in world.alert(ELSEWHERE, target)["text"]
    assert world.load.progress().acknowledged > acknowledged
    world.lab.restore()
    settle(world, names)
    world.until(lambda: not world.alert(ELSEWHERE) and not world.alert("spare-flawed"), 60, "the alerts end")
    assert world.epoch() == epoch and not world.failures()


def test_a_person_takes_the_name_from_another_cluster(world: World, names: NameServers) -> None:
    names.add(f"_hamail.{NAME}", "TXT", '"cluster=old group=mail epoch=3"')
    switch(world, "--force")
    world.until(lambda: "cluster old" in world.alert(ELSEWHERE).get("text", ""), 30, "the alert")
    assert names.addresses() == public(names, other(world.active))
    assert list(world.ctl_json(other(world.active), "claim-name mail --yes")["claimed"]) == [NAME]
    settle(world, names)
    world.until(lambda: not world.alert(ELSEWHERE), 10, "the alert ends")


def test_a_new_public_address_needs_no_restart(world: World, names: NameServers) -> None:
    source, node, epoch = world.source(), world.active, world.epoch()
    world.apply(source.replace(f"{names.v4(node)} {names.v6(node)}", names.v4(node)))
    names.until_points_at({names.v4(node)})
    assert world.epoch() == epoch and not world.failures()


def test_doctor_compares_the_credentials(world: World, names: NameServers) -> None:
    def verdicts() -> set[str]:
        lines = world.ctl_json("n1", "doctor --only dns", code=None, timeout_s=120)["lines"]
        return {line["verdict"] for line in lines if line["check"] == "dns-credentials"}

    assert verdicts() == {"ok"}
    world.nodes["n2"].run(f"echo algorithm = hmac-sha512 >>{CREDENTIALS}")
    world.until(lambda: verdicts() == {"warn"}, 60, "doctor warns")
    names.install(world.nodes["n2"].root)

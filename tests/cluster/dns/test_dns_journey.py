"""A name follows a switchover and a power cut on real name servers, and is taken back from another cluster."""

import time

import pytest

from hamail.monitoring.status_summary import Level
from tests.cluster.dns.support import ELSEWHERE, public, settle, switch
from tests.cluster.world import PATIENT_DETECTION, World
from tests.lab.cluster import WITNESS
from tests.lab.instruments import other
from tests.lab.names import NAME, TTL_S, NameServers

pytestmark = pytest.mark.debian(13)

DETECTION = PATIENT_DETECTION


def test_a_person_takes_the_name_from_another_cluster(world: World, names: NameServers) -> None:
    names.add(f"_hamail.{NAME}", "TXT", '"cluster=old group=mail epoch=3"')
    switch(world, "--force")
    world.until(lambda: "cluster old" in world.alert(ELSEWHERE).get("text", ""), 30, "the alert")
    assert names.addresses() == public(names, other(world.active))
    assert list(world.ctl_json(other(world.active), "claim-name mail --yes")["claimed"]) == [NAME]
    settle(world, names)
    world.until(lambda: not world.alert(ELSEWHERE), 10, "the alert ends")


@pytest.mark.parametrize("how", ["switchover", "power cut"])
def test_the_name_follows_without_an_alert(world: World, names: NameServers, how: str) -> None:
    former, target = world.active, other(world.active)
    names.until_points_at(public(names, former), "cache")
    if how == "switchover":
        world.ctl(WITNESS, "switchover mail --yes --force --no-wait")
    else:
        world.lab.cut(former)
    world.until_active(target, 60)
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

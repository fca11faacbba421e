"""A name in the DNS in a real cluster. Its trouble raises alerts, and mail keeps running."""

from tests.cluster.dns.support import ELSEWHERE, settle
from tests.cluster.world import PATIENT_DETECTION, World
from tests.lab.cluster import NODES, WITNESS
from tests.lab.instruments import other
from tests.lab.names import CREDENTIALS, NameServers

DETECTION = PATIENT_DETECTION


def test_a_dead_primary_raises_alerts_and_holds_up_no_failover(world: World, names: NameServers) -> None:
    former, target = world.active, other(world.active)
    # The secondary still reaches it. After a failed refresh, BIND may ignore its primary for ten minutes.
    world.lab.partition("ns1", NODES)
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

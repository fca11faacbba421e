"""Thresholds, the lost gateway and the end of the remedies on real nodes. The witness is asked, since it may notify."""

import re
from collections.abc import Iterator
from contextlib import contextmanager

from tests.cluster.reasons import mentions
from tests.cluster.world import PATIENT_DETECTION, World
from tests.lab.cluster import MAIL_NODES, WITNESS
from tests.lab.instruments import other

DETECTION = PATIENT_DETECTION
FILL = "/srv/mail/fill"
DUE = "rm -f /run/hamail-executor/reading.*.queue /run/hamail-executor/reading.*.certificate"  # as minutes later
TLS = "/etc/ssl/expiring"


@contextmanager
def configured(world: World, more: str = "", group: str = "") -> Iterator[None]:
    before = world.source()
    world.apply(before.replace("[groups.mail]\n", f"[groups.mail]\n{group}\n") + more)
    try:
        yield
    finally:
        world.lab.heal()
        world.apply(before)


def alerts(world: World) -> dict[str, dict]:
    return {alert["name"]: alert for alert in world.ask("status", WITNESS)["alerts"]}


def metric(world: World, name: str) -> float:
    text = world.ctl(WITNESS, "metrics").stdout
    return min(float(value) for value in re.findall(rf"(?m)^hamail_{name}\{{.*\}} (\S+)$", text))


def fill(world: World, free_percent: int) -> int:
    """Returns the bytes that are left, by df."""
    space = "df -B1 --output=size,avail /srv/mail | tail -n 1"
    node = world.nodes[world.active]
    size, free = map(int, node.run(space).stdout.split())
    node.run(f"fallocate -l {free - size * free_percent // 100} {FILL}{free_percent}")
    return int(node.run(space).stdout.split()[1])


def test_a_filling_store_a_growing_queue_and_an_expiring_certificate(world: World) -> None:
    node, epoch = world.nodes[world.active], world.epoch()
    limits = """
[thresholds]
storage_free = { warning = "60%", critical = "40%" }
queue_deferred = { warning = 20, for = "0s" }
"""
    postconf = node.run("cat /etc/postfix/main.cf").stdout
    try:
        with configured(world, limits):
            fill(world, 50)
            node.run(f"openssl req -x509 -newkey rsa:2048 -nodes -days 10 -subj /CN=x -keyout {TLS}.key -out {TLS}.pem")
            node.run(f"postconf smtpd_tls_cert_file={TLS}.pem smtpd_tls_key_file={TLS}.key defer_transports=smtp")
            node.run("postconf default_transport=smtp smtpd_tls_security_level=may && postfix reload")
            node.run("for n in $(seq 25); do echo x | sendmail -f '' nobody@elsewhere.invalid; done", timeout_s=120)
            world.until(lambda: node.run("postqueue -j").stdout.count('"deferred"') >= 25, 60, "Postfix defers them")
            node.run(DUE)
            wanted = {"storage-low", "queue-backlog", "mail-certificate-expires"}
            world.until(lambda: set(alerts(world)) == wanted, 60, "three causes, three alerts")
            found = alerts(world)
            print(world.ctl(WITNESS, "status").stdout, world.ctl(WITNESS, "readings").stdout)
            assert mentions(node.name, "9 d", f"{TLS}.pem")(found["mail-certificate-expires"]["text"])
            assert metric(world, "queue_deferred_messages") == node.run("postqueue -j").stdout.count('"deferred"')
            assert metric(world, "queue_oldest_seconds") > 0

            free = fill(world, 30)
            node.run("postsuper -d ALL deferred")
            node.run(["sh", "-c", "cat >/etc/postfix/main.cf"], input=postconf)
            node.run(DUE)
            severities = lambda: {name: alert["severity"] for name, alert in alerts(world).items()}  # noqa: E731
            world.until(lambda: severities() == {"storage-low": "critical"}, 60, "one is worse, two are over")
            assert abs(metric(world, "storage_free_bytes") - free) < free / 10  # mail keeps coming
            world.ctl(WITNESS, "status", code=1)
            assert world.epoch() == epoch and not world.failures(), "none of this has a remedy"
    finally:
        node.run(["sh", "-c", "cat >/etc/postfix/main.cf"], input=postconf)
        node.run(f"rm -f {FILL}* {TLS}.*; postfix reload; {DUE}")
    world.until(lambda: not alerts(world), 60, "all is over")


def test_the_group_moves_only_if_the_active_node_alone_has_lost_its_gateway(world: World) -> None:
    first, router = world.active, world.lab.addresses.v4("client")
    second, boot = other(first), world.nodes[first].init()
    for name in MAIL_NODES:
        world.nodes[name].run(f"ip route add default via {router}")
    try:
        with configured(world, '\n[gateway]\nping = "default"\nlost_after = "5s"\n'):
            heard = lambda: world.client(WITNESS).situation().heard  # noqa: E731
            world.until(lambda: all(heard()[n].gateway == "reached" for n in MAIL_NODES), 60, "both reach it")
            world.lab.switch.isolate("client")
            world.until(lambda: world.explains("gateway.lost_too", WITNESS, node=second), 30, "both have lost it")
            world.until(lambda: alerts(world).get("gateway-lost", {}).get("severity") == "critical", 10, "the alert")
            assert not world.moves()

            world.lab.heal()
            world.lab.switch.partition([first], ["client"])
            world.until_active(second, 60)
            assert [(move["trigger"], move["evidence"]) for move in world.moves()] == [("gateway lost", "released")]
            assert world.nodes[first].init() == boot and not world.holds(first), "it has stopped, and was not fenced"
            assert world.explains("gateway.lost", node=first, target=second)

            def only_the_first_is_named() -> bool:
                text = world.alert("gateway-lost", WITNESS).get("text", "")
                return (
                    set(alerts(world)) == {"gateway-lost"} and first in text and router in text and second not in text
                )

            world.until(only_the_first_is_named, 30, "one alert")
            with world.probing("gateway"):
                pass  # the client is served again
    finally:
        for name in MAIL_NODES:
            world.nodes[name].run("ip route del default")
    world.until(lambda: not alerts(world), 30, "all is over")


def test_hamail_stops_trying_and_goes_on_when_told(world: World) -> None:
    node = world.nodes[world.active]
    starts = lambda: len(world.logged(node.name, "hamaild", "warning", "postfix", "mail"))  # noqa: E731
    world.ctl(node.name, f"standby {other(node.name)} --yes")
    try:
        with configured(world, group='give_up_after = "10s"'):
            node.run(
                "echo 'inet_protocols = ipv8' >>/etc/postfix/main.cf; kill -9 $(cat /srv/mail/queue/pid/master.pid)"
            )
            world.until(lambda: "gave-up" in alerts(world), 60, "it stops trying")
            assert "ipv8" in alerts(world)["gave-up"]["text"] and world.explains("chain.gave_up", WITNESS)
            tries = starts()
            assert tries, "each failed start is logged"
            node.run("sed -i /ipv8/d /etc/postfix/main.cf")
            world.never(lambda: starts() != tries, 7, "it has tried again")
            world.ctl(WITNESS, "clear mail")
            world.until(lambda: world.group()["resources"]["postfix"] == "up", 30, "Postfix is back")
            assert node.run("pgrep -x master").stdout and "gave-up" not in alerts(world)
    finally:
        node.run("sed -i /ipv8/d /etc/postfix/main.cf")
        world.ctl(node.name, f"unstandby {other(node.name)}")

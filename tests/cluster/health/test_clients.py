"""Faults that shut out clients while all services run: firewalls, and a certificate that does not match its key."""

import re
import time
from ipaddress import ip_address

from tests.cluster.health.clients_kit import NEW_PAIR, NOT_SERVED, RELOAD, TLS, clients, firewall, world
from tests.cluster.reasons import mentions
from tests.cluster.world import PATIENT_DETECTION, World
from tests.lab.cluster import MAIL_NODES, WITNESS
from tests.lab.instruments import other

__all__ = ["world"]  # The tests use these fixtures.

DETECTION = PATIENT_DETECTION
PORTS = "25, 143, 465, 587, 993"
# These phrases make fail2ban ban a client, in the aggressive modes of its filters for Postfix and Dovecot.
BANNED_FOR = re.compile(
    r"lost connection after|PREGREET|HANGUP|reject:|improper command|too many errors|auth=0/|rate limit exceeded|"
    r"no auth attempts|auth failed|before auth was ready|didn't finish|tried to use (disabled|disallowed)|during TLS"
)


def assert_no_ban(world: World) -> None:
    own = [
        ip_address(address(name))
        for name in (*MAIL_NODES, WITNESS)
        for address in (world.lab.addresses.v4, world.lab.addresses.v6)
    ]
    logs = "".join(world.nodes[name].run("journalctl --facility=mail -o cat").stdout for name in MAIL_NODES)
    lines = [line for line in logs.splitlines() if any(f"[{a}]" in line or f"rip={a}," in line for a in own)]
    print(*sorted({re.sub(r"session=\S+", "", line) for line in lines}), sep="\n")
    assert any("starttls=1" in line for line in lines) and any("imap-login" in line for line in lines)
    assert not [line for line in lines if BANNED_FOR.search(line)]


def page_availability_percent(world: World) -> float:
    """Return the highest availability that the status page shows."""
    page = world.ctl(WITNESS, "status --html -", code=None).stdout
    section = page[page.index('id="availability"') :]
    return max(map(float, re.findall(r">([\d.]+) %<", section)))


def test_checks_cause_no_ban_and_a_witness_that_is_shut_out_is_only_a_warning(world: World) -> None:
    node, addresses = world.nodes[world.active], world.lab.addresses
    with firewall(world, node.name, f"ip saddr {addresses.v4(WITNESS)} tcp dport {{ {PORTS} }} drop"):
        node.run("systemctl restart dovecot; postconf -MX smtps/inet; postfix reload")
        world.never(lambda: world.alert(NOT_SERVED, WITNESS) or world.moves(), 55, "all clients are served")
        world.until(lambda: world.alert("ports-restricted", WITNESS), 35, "the warning")
        print(world.ctl(WITNESS, "status", code=None).stdout)
        world.ctl(WITNESS, "clear mail")
        world.until(lambda: not world.alert("ports-restricted", WITNESS), 20, "no warning")
    node.run("postconf -M 'smtps/inet=smtps inet n - n - - smtpd -o smtpd_tls_wrappermode=yes'; postfix reload")
    assert_no_ban(world)


def test_a_listener_that_is_removed_on_both_nodes_is_critical_until_clear(world: World) -> None:
    nodes, active = [world.nodes[name] for name in MAIL_NODES], world.nodes[world.active]
    started_s = world.client(WITNESS).history().moves[0].started_at_ms / 1000
    for node in nodes:
        node.run("cp /etc/postfix/master.cf /root/master.cf; postconf -M# smtp/inet")
    active.run("postfix reload")
    try:
        print("alert after", world.until(lambda: world.alert(NOT_SERVED, WITNESS), 90, "the alert"))
        print(world.ctl(WITNESS, "status", code=1).stdout)
        assert [(outage["missing"], outage["ports"]) for outage in clients(world)["outages"]] == [(True, [25])]
        print(world.ctl(WITNESS, "plan", code=6).stdout)
        world.never(world.moves, 30, "the spare has the same settings")
        world.ctl(WITNESS, "clear mail")
        world.until_recorded("clients.served", 30)
        assert not world.alert(NOT_SERVED, WITNESS)
        assert page_availability_percent(world) <= 100 * (1 - 30 / (time.time() - started_s))
    finally:
        for node in nodes:
            node.run("cp /root/master.cf /etc/postfix/master.cf")
        active.run("postfix reload")


def test_a_firewall_on_the_active_node_is_critical_and_moves_the_group(world: World) -> None:
    first, boot = world.active, world.nodes[world.active].init()
    with firewall(world, first, f"tcp dport {{ {PORTS} }} drop"):
        print("alert after", world.until(lambda: world.alert(NOT_SERVED, WITNESS), 90, "the alert"))
        print(world.ctl(WITNESS, "status", code=1).stdout, world.why(WITNESS))
        print("moved after", world.until_active(other(first), 60))
        world.until_recorded("clients.served", 30)
        assert [(move["trigger"], move["evidence"]) for move in world.moves()] == [("service failed", "released")]
        assert world.nodes[first].init() == boot
        world.until(lambda: world.alert("spare-ports-closed", WITNESS), 60, "the former node is no good spare")
        print(world.ctl(WITNESS, "status").stdout, world.ctl(WITNESS, "history").stdout)
    assert world.group()["unserved"][-1][1]


def test_a_firewall_on_the_spare_stops_a_switchover_and_a_forced_one_goes_back(world: World) -> None:
    first = world.active
    world.until(lambda: not world.alert("spare-ports-closed", WITNESS), 40, "the spare is open")
    with firewall(world, other(first), "tcp dport { 143, 993 } reject"):
        (cause,) = [c for c in world.refusal(first, "switchover mail --yes") if c["code"] == "clients.closed"]
        assert mentions("143", "993")(cause["values"]["ports"])
        result = world.ctl(first, "switchover mail --yes --force", code=1, timeout_s=120)
        print(result.stdout, result.stderr, world.ctl(WITNESS, "history").stdout)
        assert world.active == first
        assert [move["result"] for move in world.moves()] == ["rolled back", "done"]
        world.until_recorded("clients.served", 30)


def test_half_a_renewal_of_the_certificate_moves_the_group(world: World) -> None:
    node = world.nodes[world.active]
    node.run(f"cp {TLS}.pem {TLS}.old; {NEW_PAIR.format('/tmp/new')}; cp /tmp/new.pem {TLS}.pem; {RELOAD}")
    try:
        print("alert after", world.until(lambda: world.alert(NOT_SERVED, WITNESS), 120, "the alert"))
        print(world.ctl(WITNESS, "status", code=1).stdout)
        assert "tls" in {outage["kind"] for outage in clients(world)["outages"]}
        world.until_active(other(node.name), 60)
        world.until_recorded("clients.served", 30)
    finally:
        node.run(f"mv {TLS}.old {TLS}.pem")


def test_a_forced_switchover_to_a_node_whose_filter_is_dead_goes_back(world: World) -> None:
    first, spare = world.active, world.nodes[other(world.active)]
    spare.run("postconf smtpd_milters=inet:127.0.0.1:8891")
    try:
        result = world.ctl(first, "switchover mail --yes --force", code=1, timeout_s=120)
        print(result.stdout, result.stderr)
        assert "8891" in result.stderr and world.active == first
        assert [move["result"] for move in world.moves()] == ["rolled back", "done"]
    finally:
        spare.run("postconf -X smtpd_milters")

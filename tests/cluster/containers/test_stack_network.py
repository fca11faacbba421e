"""Who reaches a stack whose Docker has no proxy, and that no stranger can relay through it unnoticed."""

import json
from collections.abc import Iterator
from contextlib import suppress

import pytest

from hamail.core.model.state import Severity
from tests.cluster.containers import stack_kit
from tests.cluster.containers.stack_kit import Stack
from tests.lab import containers
from tests.lab.cluster import MAIL_NODES
from tests.lab.containers import IMAGE
from tests.lab.instruments import other
from tests.lab.waiting import until
from tests.profiles import administrator
from tests.profiles.administrator import ask, run

pytestmark = [pytest.mark.debian(13), pytest.mark.xdist_group("containers, network")]
SETTINGS = "/etc/docker/daemon.json"
MASQUERADING = "POSTROUTING ! -o lo -j MASQUERADE"


@pytest.fixture(scope="module")
def stack() -> Iterator[Stack]:
    with stack_kit.pair(containers.SEVERAL) as pair:
        yield pair


def on_active(stack: Stack, command: str) -> str:
    return stack.lab.run(stack.lab.active(), command, timeout_s=120).stdout


def relay_alerts(stack: Stack) -> list[Severity]:
    return [alert.severity for alert in administrator.witness(stack.lab).status().alerts if alert.name == "open-relay"]


def assert_no_relay(stack: Stack) -> None:
    addresses = stack.lab.addresses
    for host in (addresses.v6(stack.lab.active()), addresses.vip):
        with suppress(OSError):  # Without its rules, Docker leaves a sender waiting.
            assert not stack.relays_for_stranger(host), host


def test_the_machine_and_the_containers_reach_the_published_ports(stack: Stack) -> None:
    vip = stack.lab.addresses.vip
    for container in (stack.layout.smtp, stack.layout.imap):
        assert on_active(stack, f"docker exec {container} socat -T5 -u TCP:{vip}:25,readbytes=3 -") == "220"
    on_active(stack, f"docker run -d --rm --name local -p 127.0.0.1:7654:6379 {IMAGE} redis-server")
    until(
        lambda: on_active(stack, "bash -c 'exec 3<>/dev/tcp/127.0.0.1/7654; echo PING >&3; head -1 <&3' || :"), "Redis"
    )
    assert stack.lab.run("n3", f"bash -c ': </dev/tcp/{vip}/7654'", check=False).returncode
    on_active(stack, "docker rm -f local")


def test_masquerading_opens_no_relay(stack: Stack) -> None:
    on_active(stack, f"iptables --table nat --insert {MASQUERADING}")
    assert not stack.relays_for_stranger(stack.lab.addresses.vip)
    stack.wait_for_mail()
    on_active(stack, f"iptables --table nat --delete {MASQUERADING}")


def test_only_trust_in_strangers_is_an_open_relay(stack: Stack) -> None:
    def trust(networks: str) -> None:
        on_active(stack, f"docker exec {stack.layout.smtp} sh -c 'postconf mynetworks={networks} && postfix reload'")

    def verdicts() -> list[str]:
        lines = ask(stack.lab, "n1", "doctor --no-dns --all")["lines"]
        return [line["verdict"] for line in lines if line["check"] == "containers-relay"]

    trust("0.0.0.0/0")
    on_active(stack, "rm -f /run/hamail-agents/containers-relay")  # This saves the wait for the next test.
    until(lambda: relay_alerts(stack) == [Severity.CRITICAL], "the open relay is reported")
    assert verdicts() == ["fail"]
    trust(f"172.22.1.0/24,{stack.lab.addresses.v4('n2')},{stack.lab.addresses.v4('n3')}")
    until(lambda: not relay_alerts(stack), "the alert ends")
    assert verdicts() == ["ok"]


def test_an_older_pair_stays_guarded_until_docker_runs_without_its_proxy(stack: Stack) -> None:
    lab = stack.lab
    active = lab.active()
    run(lab, active, "hamailctl maintenance on --yes")
    settings = json.loads(on_active(stack, f"cat {SETTINGS}"))
    del settings["userland-proxy"]
    for node in MAIL_NODES:
        lab.nodes[node].run(f"cat >{SETTINGS}", input=json.dumps(settings, indent=2))
    lab.run(active, "systemctl restart docker", timeout_s=120)
    stack.wait_for_mail()
    run(lab, active, "hamailctl maintenance off --yes")
    until(lambda: "userland-proxy" in lab.run(active, f"cat {SETTINGS}").stdout, "the setting is added")
    until(lambda: not stack.relays_for_stranger(lab.addresses.v6(active)), "the guard refuses strangers")
    lab.run(active, "pgrep -x docker-proxy")
    administrator.wait_for_status(lab, active)

    run(lab, active, "hamailctl switchover mail --yes")
    administrator.wait_for_status(lab, other(active))
    assert lab.run(other(active), "pgrep -x docker-proxy", check=False).returncode
    assert not lab.run(active, "ip link show type bridge").stdout


def test_a_flush_in_maintenance_opens_no_relay_and_mail_comes_back_afterwards(stack: Stack) -> None:
    lab = stack.lab
    active = lab.active()
    run(lab, active, "hamailctl maintenance on --yes")
    lab.run(active, "nft flush ruleset")
    assert_no_relay(stack)
    run(lab, active, "hamailctl maintenance off --yes")
    stack.wait_for_mail()
    assert lab.active() == active
    assert_no_relay(stack)

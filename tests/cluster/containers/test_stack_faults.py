"""What hamail reports about a stack, what it leaves alone, and how it runs the suite's own backup."""

import time
from collections.abc import Callable, Iterator

import pytest

from tests.cluster.containers import stack_kit
from tests.cluster.containers.stack_kit import Stack
from tests.lab import containers
from tests.lab.containers import IMAGE, PROJECT
from tests.lab.waiting import until
from tests.profiles import administrator
from tests.profiles.administrator import ask, run

pytestmark = pytest.mark.debian(13)
OUTAGE = "clients-not-served"


@pytest.fixture(scope="module")
def stack() -> Iterator[Stack]:
    with stack_kit.pair(containers.SEVERAL) as pair:
        yield pair


def alerts(stack: Stack) -> dict[str, str]:
    return {alert.name: alert.text for alert in administrator.witness(stack.lab).status().alerts}


def compose(stack: Stack, words: str) -> None:
    stack.lab.run(stack.lab.active(), f"cd {PROJECT} && docker compose {words}", timeout_s=120)


def history(stack: Stack) -> tuple[int, list[int], str]:
    """Return what a move, a fence or a restart of Docker would change."""
    lab = stack.lab
    docker = lab.run(lab.active(), "systemctl show --value --property=MainPID docker").stdout
    return len(administrator.witness(lab).state().moves), [node.generation for node in lab.nodes.values()], docker


def wait_for_alert(what: str, is_raised: Callable[[], object]) -> None:
    began_s = time.monotonic()
    until(is_raised, f"an alert names {what}")
    print(f"ALERT {what}: {time.monotonic() - began_s:.0f} s")


def wait_until_well(stack: Stack) -> None:
    administrator.wait_for_status(stack.lab, stack.lab.active())
    stack.wait_for_mail()


def test_doctor_looks_inside_and_the_spare_is_tested(stack: Stack) -> None:
    lab = stack.lab
    lines = ask(lab, "n1", "doctor --no-dns --all")["lines"]
    failures = [line for line in lines if line["verdict"] == "fail" and line["check"] != administrator.SPEED_CHECK]
    assert not failures
    assert [line["verdict"] for line in lines if line["check"] == "containers-relay"] == ["ok"]
    assert not [line for line in lines if line["check"].startswith(administrator.SET_UP_BY_INIT)]
    assert ask(lab, "n3", "test spare")["verdict"] == "passed"
    assert ask(lab, "n1", "sync machine --dry-run")["spares"] == {"n2": []}
    assert not {"sync", "twin"} & set(ask(lab, "n1", "protect --list")["open"])
    run(lab, "n2", "hamailctl test mail")
    run(lab, "n1", "hamailctl status; hamailctl doctor --no-dns")


@pytest.mark.parametrize("service", ["smtp", "imap"])
def test_a_stopped_container_is_an_outage(stack: Stack, service: str) -> None:
    before = history(stack)
    compose(stack, f"stop watchdog {service}")
    wait_for_alert(f"the stopped {service}", lambda: OUTAGE in alerts(stack))
    run(stack.lab, "n1", "hamailctl status || true")
    compose(stack, "start")
    wait_until_well(stack)
    assert history(stack) == before


@pytest.mark.parametrize(
    ("override", "place"),
    [
        ('smtp: {volumes: ["/var/spool/own:/var/spool/postfix"]}', "/var/spool/own"),
        ('imap: {volumes: ["/var/lib/boxes:/var/mail"]}', "/var/lib/boxes"),
        ('smtp: {volumes: !override ["./conf:/conf:ro"]}', "/var/spool/postfix"),
    ],
    ids=["queue on the node", "mailboxes on the node", "queue in the container"],
)
def test_mail_outside_the_storage_is_reported(stack: Stack, override: str, place: str) -> None:
    node = stack.lab.nodes[stack.lab.active()]
    node.run("cat >/root/override.yaml", input=f"services:\n  {override}\n")
    compose(stack, "-f compose.yaml -f /root/override.yaml up -d")
    wait_for_alert(place, lambda: place in " ".join(alerts(stack).values()))
    run(stack.lab, "n1", "hamailctl status || true")
    compose(stack, "up -d")
    node.run("rm -rf /root/override.yaml /var/spool/own /var/lib/boxes")
    wait_until_well(stack)


def test_an_update_causes_no_move_and_no_fence(stack: Stack) -> None:
    lab = stack.lab
    before = history(stack)
    with stack.senders() as attempts:
        lab.run("n1", f"docker run --name next --network none {IMAGE} touch /updated && docker commit next {IMAGE}")
        compose(stack, "down")
        until(lambda: OUTAGE in alerts(stack), "the outage is reported")
        lab.run("n1", "docker rm next")
        compose(stack, "up -d")
        wait_until_well(stack)
    assert history(stack) == before
    stack.assert_delivered("n1", attempts)
    for source, target in (("n1", "n2"), ("n2", "n1")):
        run(lab, source, "hamailctl switchover mail --yes")
        lab.run(target, ["docker", "exec", stack.layout.smtp, "test", "-e", "/updated"])
        wait_until_well(stack)


def test_the_rules_come_back_after_a_firewall_has_removed_them(stack: Stack) -> None:
    lab = stack.lab
    lab.run(lab.active(), "nft delete table inet hamail_containers_mail")
    until(lambda: "hamail_containers" in lab.run(lab.active(), "nft list tables").stdout, "the rules are back")
    assert stack.outgoing_address() == lab.addresses.vip


@pytest.mark.parametrize("reload", ["nft flush ruleset", "iptables --table nat --flush"])
def test_mail_comes_back_after_a_firewall_has_removed_dockers_rules(stack: Stack, reload: str) -> None:
    lab = stack.lab
    active = lab.active()
    before = history(stack)
    lab.run(active, reload)
    until(lambda: history(stack) != before, "Docker is restarted")
    until(lambda: "--dport 25 " in lab.run(active, "iptables --table nat --list-rules").stdout, "the rules are back")
    wait_until_well(stack)
    assert lab.active() == active
    assert not stack.relays_for_stranger(lab.addresses.vip)
    assert stack.outgoing_address() == lab.addresses.vip
    run(lab, active, "hamailctl clear mail --yes")


def test_the_command_of_the_suite_can_be_the_backup(stack: Stack) -> None:
    lab = stack.lab

    def is_open() -> bool:
        return "backups" in ask(lab, "n1", "protect --list")["open"]

    for node in ("n1", "n2"):
        lab.run(node, "mkdir -p /mnt/backup")
    run(lab, "n1", "hamailctl backup setup --yes --command true --destination /mnt/backup")
    until(lambda: "job-failed" in alerts(stack), "the empty backup is reported")
    assert is_open()
    command = f"docker run --rm --network none -v /mnt/backup:/backup {IMAGE} cp /etc/passwd /backup/made"
    run(lab, "n1", f"hamailctl backup setup --yes --command '{command}' --destination /mnt/backup")
    until(lambda: not is_open() and not alerts(stack), "the backup has succeeded")
    lab.run("n1", "test -e /mnt/backup/made")
    lab.run("n2", "test ! -e /mnt/backup/made && grep -q /mnt/backup /usr/local/sbin/mail-stack-backup")
    run(lab, "n1", "hamailctl switchover mail --yes")

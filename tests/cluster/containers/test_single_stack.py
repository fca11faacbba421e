"""A single server with its mail in containers, beside another container. The tests build on each other."""

import json
from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.cluster.containers import stack_kit
from tests.cluster.containers.stack_kit import Stack
from tests.cluster.single import kit
from tests.lab import containers, senders
from tests.lab.containers import IMAGE, OWNER, TEST_ACCOUNT
from tests.lab.node import Node
from tests.lab.profile import PASSWORD
from tests.lab.waiting import until
from tests.manual.terminal import Terminal
from tests.profiles import administrator

pytestmark = [pytest.mark.debian(13), pytest.mark.xdist_group("containers, a single server")]

OTHER = "web"  # This container is no part of the mail server.
IDLE = "mail-idle-1"  # This one is a part, but the administrator has stopped it.
SERVERS = {containers.SEVERAL.smtp, containers.SEVERAL.imap}
HAMAIL = "hamaild hamail-executor"
DOCKERS_SET_UP = """
find /etc/docker /etc/systemd/system -path '*docker*' -printf '%p %l %T@\n' | sort
systemctl cat docker.service docker.socket
systemctl show --property=MainPID,UnitFileState docker.service
stat --format='%N %i' /data/docker /opt/mail
nft --stateless list ruleset
"""


@pytest.fixture(scope="module")
def stack() -> Iterator[Stack]:
    with stack_kit.single_server(containers.SEVERAL) as stack:
        yield stack


@pytest.fixture(scope="module")
def server(stack: Stack) -> Node:
    return stack.lab.nodes["n1"]


def inspect(server: Node, template: str) -> dict[str, str]:
    lines = server.run(f"docker inspect --format '{{{{.Name}}}} {template}' $(docker ps -aq)").stdout.splitlines()
    return dict(line.removeprefix("/").split() for line in lines)


def processes(server: Node) -> dict[str, str]:
    return {name: pid for name, pid in inspect(server, "{{.State.Pid}}").items() if pid != "0"}


def policies(server: Node) -> dict[str, str]:
    return inspect(server, "{{.HostConfig.RestartPolicy.Name}}")


def alerts(server: Node) -> list[dict]:
    return administrator.unexpected_alerts(kit.status(server))


def reboot(server: Node) -> None:
    boot = server.generation
    server.run("systemctl reboot", check=False)
    until(lambda: server.generation != boot, "the server has rebooted")
    server.wait_booted()


def wait_for_mail(stack: Stack) -> None:
    until(lambda: not senders.send(stack.lab, (stack.lab.addresses.v4("n1"), 25), 0).error, "a mail is accepted")


def test_init_leaves_docker_as_it_is(server: Node) -> None:
    sleeper = f"--init --restart unless-stopped {IMAGE} busybox sleep 1d"
    server.run(f"docker run -d --name {OTHER} --health-cmd 'exit 1' --health-interval 3s --health-retries 1 {sleeper}")
    server.run(f"docker run -d --name {IDLE} -l com.docker.compose.project=mail {sleeper}; docker stop {IDLE}")
    before = server.run(DOCKERS_SET_UP).stdout, processes(server), policies(server)
    answers = iter(("y", TEST_ACCOUNT, "", "a wrong password", "y", "", "", PASSWORD, "y"))
    with closing(Terminal(server, kit.INIT.removesuffix("--yes"), {})) as terminal:
        assert terminal.follow(lambda _question: next(answers), kit.COMMAND_S) == 0, terminal.lines
    assert json.loads(server.run("hamailctl test mail --json").stdout)["result"] == "passed"
    assert (server.run(DOCKERS_SET_UP).stdout, processes(server), policies(server)) == before


def test_a_relay_through_dockers_proxy_is_reported_until_it_is_closed(stack: Stack, server: Node) -> None:
    assert stack.relays_for_stranger(stack.lab.addresses.v6("n1"))
    until(lambda: [alert["name"] for alert in alerts(server)] == ["open-relay"], lambda: f"only that: {alerts(server)}")
    only_ipv4 = r"""sed -i -E 's/"(25|587):/"0.0.0.0:\1:/g' compose.yaml && docker compose up -d"""
    server.run(f"cd {containers.PROJECT} && {only_ipv4}", timeout_s=kit.COMMAND_S)
    until(lambda: not alerts(server), lambda: f"these alerts end: {alerts(server)}")
    assert not stack.relays_for_stranger(stack.lab.addresses.v6("n1"))


def test_a_restart_concerns_only_the_containers_that_serve_mail(stack: Stack, server: Node) -> None:
    before = processes(server)
    server.run("hamailctl restart --yes", timeout_s=kit.COMMAND_S)
    wait_for_mail(stack)
    after = processes(server)
    assert after.keys() == before.keys()
    assert {name for name in after if after[name] != before[name]} >= SERVERS
    assert all(after[name] == before[name] for name in (OTHER, "mail-accounts-1"))


def test_a_stopped_docker_is_reported_and_stays_stopped(server: Node) -> None:
    server.run("systemctl stop docker.service")
    until(lambda: any(alert["severity"] == "critical" for alert in alerts(server)), "the outage is reported")
    assert server.run("systemctl is-active docker.service", check=False).returncode
    server.run("systemctl start docker.service")
    until(lambda: not alerts(server), lambda: f"these alerts end: {alerts(server)}")


def test_a_hold_lasts_over_a_reboot_without_hamail(stack: Stack, server: Node) -> None:
    running, before = processes(server), policies(server)
    # A mark that cannot be read counts as that of an unfinished restore.
    server.run(f"echo damaged >/.hamail-hold; systemctl restart {HAMAIL}")
    until(lambda: processes(server) == {OTHER: running[OTHER]}, "only the other container runs")
    server.run(f"systemctl disable {HAMAIL}; systemctl kill --signal=KILL {HAMAIL}")
    reboot(server)
    assert processes(server).keys() == {OTHER}
    server.run(f"systemctl enable --now {HAMAIL}")
    kit.wait_until_watched(server)
    assert processes(server).keys() == {OTHER}
    server.run("rm /.hamail-hold")
    wait_for_mail(stack)
    until(lambda: processes(server).keys() == running.keys(), "the same containers run again")
    assert policies(server) == before


def test_mail_needs_no_hamail(stack: Stack, server: Node) -> None:
    running = processes(server)
    server.run(f"systemctl kill --signal=KILL {HAMAIL}")
    kit.wait_until_watched(server)
    server.run(f"systemctl disable --now {HAMAIL}")
    assert processes(server) == running
    reboot(server)
    wait_for_mail(stack)
    running = processes(server)
    server.run(f"systemctl enable --now {HAMAIL}")
    kit.wait_until_watched(server)
    assert processes(server) == running


def test_dissolve_lets_stopped_containers_start_at_boot_again(server: Node) -> None:
    before = policies(server)
    server.run("hamailctl stop mail --yes && hamailctl dissolve --yes", timeout_s=kit.COMMAND_S)
    assert processes(server).keys() == {OTHER}
    assert policies(server) == before


def test_the_growth_into_a_pair(stack: Stack, server: Node) -> None:
    server.run(f"cd {containers.PROJECT} && docker compose start")
    wait_for_mail(stack)
    server.run(kit.INIT, timeout_s=kit.COMMAND_S)
    server.run(f"docker rm -f {OTHER} {IDLE}")
    old_mail = stack.client(stack.lab.addresses.v4("n1")).folders(OWNER)
    server.run("hamailctl config show | sed '/^parameters = { ports/s/ }$/, watchdog_s = 77 }/' >/root/new.toml")
    server.run("hamailctl config apply /root/new.toml --yes")
    stack.make_pair()
    administrator.run(stack.lab, "n1", "hamailctl switchover --yes")
    stack.wait_for_mail()
    assert stack.client().folders(OWNER) == old_mail
    assert "watchdog_s = 77" in stack.lab.run("n2", "hamailctl config show").stdout

"""hamail is never the reason why a single server is down. The tests build on each other."""

from collections.abc import Iterator

import pytest
import tomlkit

from tests.cluster import package
from tests.cluster.single import kit
from tests.lab.clients import Client
from tests.lab.lab import Lab
from tests.lab.node import Node
from tests.lab.waiting import until

# The lease lasts a few times `detection`. A short one lets the tests outlast it.
INIT = "hamailctl init --single --detection 1s --yes"
BEYOND_THE_LEASE = 40  # So many mails take longer than a lease.
UNITS = "hamaild hamail-executor hamail-agents"
MASTERS = "cat /run/dovecot/master.pid /var/spool/postfix/pid/master.pid"
PUBLIC_PORTS = r"ss -Hltun | awk '{print $5}' | grep -v '^127\.' | sort"
# What changes on any running server is left out. So are the folders of the package, which hold no file afterwards.
FILES = r"""
find / -xdev \( -path /home -o -path /var/spool -o -path /var/log -o -path /var/tmp -o -path /tmp \
    -o -path /var/lib/systemd -o -path /var/lib/postfix -o -path /var/lib/dovecot -o -name __pycache__ \) -prune \
    -o \( ! -type d -o -name '.hamail*' \) -print | sort
find /etc -type f -exec sha256sum {} + | sort
"""
JOURNAL = "/var/lib/hamail/log/journal"
LIMIT = "[thresholds]\nqueue_length = { warning = 777 }\n"


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with kit.ordinary_server() as lab:
        yield lab


@pytest.fixture
def server(lab: Lab) -> Node:
    return lab.nodes["n1"]


@pytest.fixture
def client(lab: Lab) -> Client:
    return kit.client_of(lab)


def undisturbed(server: Node, client: Client, name: str, script: str, mails: int = 5) -> None:
    """Run a script under traffic. No client may notice it, and the mail servers must not be restarted."""
    masters = server.run(MASTERS).stdout
    with kit.Traffic(client, name) as traffic:
        traffic.wait_for_more()
        server.run(f"set -e; {script}", timeout_s=kit.COMMAND_S)
        traffic.wait_for_more(mails)
    assert traffic.failures == []
    assert server.run(MASTERS).stdout == masters
    until(lambda: not traffic.missing_at(client), "every acknowledged mail has arrived")


def reboot(server: Node) -> None:
    generation = server.generation
    server.run("systemctl reboot", check=False)
    until(lambda: server.generation > generation, "the server boots again")
    server.wait_booted()


def expect_mail_after_a_reboot(server: Node, client: Client, name: str) -> None:
    reboot(server)
    kit.deliver(client, f"after-{name}")


def test_init_and_dissolve_leave_the_server_as_it_was(server: Node, client: Client) -> None:
    files = server.run(FILES).stdout
    ports = server.run(PUBLIC_PORTS).stdout
    undisturbed(server, client, "init", f"{INIT}; hamailctl pki renew --force")
    kit.wait_until_watched(server)
    assert server.run(PUBLIC_PORTS).stdout == ports
    until(lambda: server.run("ls /.hamail-*", check=False).stdout, "hamail has a record on the disk")

    undisturbed(server, client, "dissolve", "hamailctl dissolve --yes")
    assert set(server.run(FILES).stdout.splitlines()) ^ set(files.splitlines()) == set()
    assert server.run("pgrep -f '/usr/lib/hamai[l]'", check=False).stdout == ""
    expect_mail_after_a_reboot(server, client, "dissolve")


def test_an_init_that_is_killed_can_be_repeated(server: Node, client: Client) -> None:
    killed = f"{INIT} & until test -e /etc/hamail/node.toml; do sleep 0.01; done; kill -KILL $!"
    undisturbed(server, client, "killed-init", f"{killed}; {INIT}; {INIT}")
    kit.wait_until_watched(server)
    assert kit.status(server)["unfinished"] == []


@pytest.mark.parametrize("unit", ["hamaild", "hamail-executor"])
def test_a_stopped_process(server: Node, client: Client, unit: str) -> None:
    undisturbed(server, client, f"stopped-{unit}", f"systemctl stop {unit}", BEYOND_THE_LEASE)
    assert server.run("hamailctl status --nagios", check=False).returncode != 0
    undisturbed(server, client, f"started-{unit}", f"systemctl start {unit}")
    kit.wait_until_watched(server)


def test_killed_processes(server: Node, client: Client) -> None:
    kills = f"for unit in {UNITS} '{UNITS}'; do systemctl kill --signal=KILL $unit || true; sleep 2; done"
    undisturbed(server, client, "killed", kills)
    kit.wait_until_watched(server)
    expect_mail_after_a_reboot(server, client, "killed")
    kit.wait_until_watched(server)


@pytest.mark.parametrize("unit", ["hamaild", "hamail-executor"])
def test_a_frozen_process(server: Node, client: Client, unit: str) -> None:
    undisturbed(server, client, f"frozen-{unit}", f"systemctl kill --signal=STOP {unit}", BEYOND_THE_LEASE)
    undisturbed(server, client, f"thawed-{unit}", f"systemctl kill --signal=CONT {unit}")
    kit.wait_until_watched(server)


def test_a_reboot_with_frozen_processes(server: Node, client: Client) -> None:
    server.run(f"systemctl kill --signal=STOP {UNITS}")
    expect_mail_after_a_reboot(server, client, "frozen")
    kit.wait_until_watched(server)


def test_a_dovecot_that_could_not_start_again_is_left_running(server: Node, client: Client) -> None:
    masters = server.run(MASTERS).stdout
    server.run("echo 'no such { setting' >/etc/dovecot/conf.d/99-broken.conf; systemctl restart hamail-executor")
    kit.wait_until_watched(server)
    assert server.run("hamailctl doctor --no-dns", check=False, timeout_s=kit.COMMAND_S).returncode != 0
    with kit.Traffic(client, "broken-dovecot") as traffic:
        traffic.wait_for_more(BEYOND_THE_LEASE)
    assert server.run(MASTERS).stdout == masters
    server.run("rm /etc/dovecot/conf.d/99-broken.conf")
    kit.deliver(client, "dovecot-is-repaired")


def test_a_changed_resource_is_not_restarted_unless_that_is_ordered(server: Node, client: Client) -> None:
    config = tomlkit.parse(server.run("hamailctl config show").stdout)
    config["groups"]["mail"]["resources"]["dovecot"]["parameters"] = {"greeting_timeout": 7}
    server.run("cat >/root/new.toml", input=tomlkit.dumps(config))
    undisturbed(server, client, "changed", "hamailctl config apply --yes --interrupt /root/new.toml")
    master = server.run("cat /run/dovecot/master.pid").stdout
    server.run("hamailctl restart mail dovecot --yes", timeout_s=kit.COMMAND_S)
    assert server.run("cat /run/dovecot/master.pid").stdout != master


def test_a_broken_configuration(server: Node, client: Client) -> None:
    broken = "cd /etc/hamail; cp -a cluster.toml node.toml /root; echo '[' | tee -a cluster.toml node.toml"
    undisturbed(server, client, "broken", f"{broken}; systemctl restart hamaild hamail-executor || true")
    expect_mail_after_a_reboot(server, client, "broken")
    repair = "mv /root/cluster.toml /root/node.toml /etc/hamail; systemctl restart hamail-executor hamaild"
    undisturbed(server, client, "repaired", repair)
    kit.wait_until_watched(server)


def test_a_damaged_journal_costs_neither_mail_nor_the_configuration(server: Node, client: Client) -> None:
    server.run("hamailctl config show >/root/new.toml; cat >>/root/new.toml", input=LIMIT)
    server.run("hamailctl config apply --yes /root/new.toml")
    until(lambda: server.run("grep -rl 777 /var/lib/hamail/*.toml", check=False).stdout, "the change has been saved")
    damage = f"dd if=/dev/urandom of={JOURNAL} bs=1 seek=100 count=300 conv=notrunc"
    undisturbed(server, client, "damaged", f"systemctl stop hamaild; {damage}; systemctl start hamaild")
    expect_mail_after_a_reboot(server, client, "damaged")
    assert server.run("hamailctl status --nagios", check=False).returncode != 0

    undisturbed(server, client, "reset", "hamailctl node reset --yes")
    kit.wait_until_watched(server)
    assert LIMIT in server.run("hamailctl config show").stdout


def test_an_ordered_stop_lasts_over_a_reboot(server: Node, client: Client) -> None:
    server.run("hamailctl stop mail --yes")
    reboot(server)
    until(lambda: any(node["joined"] for node in kit.status(server).get("nodes", ())), "hamail is up")
    assert server.run("pgrep -x 'dovecot|master'", check=False).stdout == ""
    server.run("hamailctl start mail --yes", timeout_s=kit.COMMAND_S)
    kit.deliver(client, "started-again")


def test_an_upgrade_and_the_removal(server: Node, client: Client) -> None:
    executor = server.run("systemctl show --property=MainPID hamail-executor").stdout
    undisturbed(server, client, "upgrade", f"dpkg -i {package.make_later(server)}")
    kit.wait_until_watched(server)
    assert server.run("systemctl show --property=MainPID hamail-executor").stdout != executor

    undisturbed(server, client, "removal", "dpkg --remove hamail", BEYOND_THE_LEASE)
    expect_mail_after_a_reboot(server, client, "removal")

"""Further Postfix instances: those that hamail moves, one that it must leave alone, and the one for system mail."""

import re
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.mail_archives import fetched, reinstall
from tests.cluster.world import BUILD, PATIENT_DETECTION, World
from tests.lab import debian
from tests.lab.instruments import other

DETECTION = PATIENT_DETECTION
PAGE = Path(__file__).parents[3] / "docs/07-what-moves.md"
PAIR = ("n1", "n2")
WAIT_S = 60.0
INSTANCES = """set -e
instance() {
    mkdir $1
    cp /usr/share/postfix/master.cf.dist $1/master.cf
    printf '%s\\n' compatibility_level=3.6 myhostname=$2.lab queue_directory=$3/queue-$2 \\
        data_directory=/var/lib/postfix-$2 master_service_disable=inet multi_instance_name=postfix-$2 \\
        multi_instance_enable=yes smtp_tls_CApath=/etc/ssl/certs >$1/main.cf
    if [ $3 != /srv/mail ] || mountpoint -q $3; then mkdir $3/queue-$2; fi
    install -d -o postfix -m 700 /var/lib/postfix-$2
}
instance /etc/postfix-out out /srv/mail
instance /etc/postfix-local local /var/spool
instance /etc/oddmail odd /srv/mail
postconf -e multi_instance_enable=yes 'multi_instance_directories=/etc/postfix-out /etc/postfix-local' \\
    'multi_instance_wrapper=${command_directory}/postmulti -p --'
systemctl daemon-reload
"""
RESOURCE = """
[groups.mail.resources.{}]
agent = "hamail:postfix"
parameters = {{ config_dir = "{}" }}
after = ["storage"]
"""


def unit_of(instance: str) -> str:
    return f"postfix@postfix-{instance}" if debian.chosen() == debian.BOOKWORM else f"postfix@{instance}"


@pytest.fixture(autouse=True)
def with_local_instances(world: World) -> Iterator[None]:
    """The recorder takes a local Postfix for the group's, so here storage, address and Dovecot show who is active."""
    began_ns = time.monotonic_ns()
    for name in PAIR:
        world.nodes[name].run("cp -p /etc/postfix/main.cf /root/main.cf.before")
    yield
    for name in PAIR:
        world.nodes[name].run(f"systemctl stop {unit_of('local')} hamail-system-mail", check=False)
        world.nodes[name].run("cp -p /root/main.cf.before /etc/postfix/main.cf; systemctl daemon-reload")
        world.nodes[name].run("rm -rf /etc/postfix-out /etc/postfix-local /etc/oddmail")
    world.nodes[world.active].run("systemctl reload postfix")
    world.until(lambda: world.holders() == {world.active}, WAIT_S, "nothing left on the spare")
    evidence = world.evidence()
    assert not [name for name in evidence.components() if name != "postfix" and evidence.overlap_ms(name, began_ns)]
    world.forgiven.append((began_ns, evidence.until))
    world.begin()  # the usual checks apply from here on


def switch(world: World) -> None:
    world.wait_healthy(WAIT_S)
    world.ctl(world.active, f"switchover mail --to {other(world.active)} --yes --reason test")
    world.wait_healthy(WAIT_S)


def masters(world: World, node: str) -> dict[str, str]:
    """The pid of each, by the name of its queue directory."""
    look = "for pid in $(pgrep -P 1 -x master); do echo $(basename $(readlink /proc/$pid/cwd)) $pid; done"
    return dict(line.split() for line in world.nodes[node].run(look).stdout.splitlines())


def test_instances_move_with_the_group_and_a_local_one_stays(world: World) -> None:
    source, first, second = world.source(), other(world.active), world.active
    for name in PAIR:
        world.nodes[name].run(INSTANCES, timeout_s=WAIT_S)
    world.nodes[first].run(f"systemctl start {unit_of('local')}", timeout_s=WAIT_S)
    local = {"queue-local": masters(world, first)["queue-local"]}
    moved = {"queue", "queue-out", "queue-odd"}
    world.apply(source + RESOURCE.format("out", "/etc/postfix-out") + RESOURCE.format("odd", "/etc/oddmail"))
    try:
        assert set(masters(world, second)) == moved
        switch(world)
        assert set(masters(world, first)) == moved | set(local)
        switch(world)
        world.nodes[first].run(f"systemctl start postfix {unit_of('out')}")
        assert masters(world, first) == local
        running = masters(world, second)
        assert set(running) == moved
        node = world.nodes[second]
        node.run(f"systemctl reload postfix && systemctl status postfix && systemctl status {unit_of('out')}")
        node.run(f"grep 'NoNewPrivs:.0' /proc/{running['queue-odd']}/status")
        node.run("cmp /etc/hosts /srv/mail/queue-out/etc/hosts")
        world.ctl(second, "restart mail postfix --yes --reason test")
        world.wait_healthy(WAIT_S)
        assert masters(world, second)["queue-out"] == running["queue-out"]
    finally:
        world.apply(source)
        switch(world)


def test_system_mail_as_the_manual_describes_it(world: World) -> None:
    section = PAGE.read_text().partition("### System mail")[2].partition("\n## ")[0]
    enable, send, disable = re.findall(r"^n2# (.*)", section, re.MULTILINE)

    def arrives(node: str, user: str, total: int) -> None:
        world.nodes[node].run(["runuser", "-u", user, "--", "sh", "-c", send])
        count = "grep -rl --exclude='dovecot*' 'test from the spare' /srv/mail/box/root* | wc -l"
        world.until(lambda: int(world.nodes[world.active].run(count).stdout) == total, WAIT_S, f"mail from {node}")

    first, second = world.active, other(world.active)
    spare = world.nodes[second]
    assert "chdir" in spare.run(send, check=False).stderr
    for name in PAIR:
        world.nodes[name].run("postconf -e myorigin=example.test alias_database=hash:/etc/aliases")
        world.nodes[name].run(enable, timeout_s=WAIT_S)
    arrives(second, "nobody", 1)
    assert spare.run("postconf -c /etc/hamail-system-mail -h maximal_queue_lifetime").stdout.strip() == "100d"
    done = reinstall(spare, fetched(BUILD))
    assert not done.returncode, done.stdout + done.stderr
    spare.run("rm -f /etc/aliases.db && newaliases && test -f /etc/aliases.db && mailq")
    arrives(second, "root", 2)
    switch(world)
    arrives(first, "root", 3)
    arrives(second, "nobody", 4)
    for name in PAIR:
        world.nodes[name].run(disable, timeout_s=WAIT_S)
        assert "sbin/sendmail" not in world.nodes[name].run("dpkg --verify postfix; dpkg-divert --list").stdout

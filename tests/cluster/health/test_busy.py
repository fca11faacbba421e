"""Services that are busy, or wait for others, are not dead: nothing is restarted, nothing moves, and the cause is told.

With HAMAIL_LONG=1 in full length: 100 s of slow clients, ten minutes with a full store.
"""

import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from subprocess import PIPE

import pytest

from tests.cluster.world import BUILD, MASTER_PID, PATIENT_DETECTION, World
from tests.lab.cluster import MAIL_NODES
from tests.lab.instruments import PROBE_EVERY_MS, netns
from tests.lab.probe import Probe, outage

DETECTION = PATIENT_DETECTION
LONG = os.environ.get("HAMAIL_LONG") == "1"
WAVE_S, FULL_S = (100.0, 600.0) if LONG else (12.0, 3.0)
CLIENTS, PAUSE_S = 250, 8.0
TOLD_S = 90.0
OVER_S = 60.0  # until the deeper checks have found it well again
IMAP_MS = 1000.0
HUNG_MILTER = """
import socket
server, kept = socket.create_server(("127.0.0.1", 11332)), []
while True:
    kept.append(server.accept())
"""
ONE_LOGIN = """
cd /etc/dovecot && cp -p dovecot.conf /root/before
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=mail -keyout /run/k.pem -out /run/c.pem
case $(dovecot --version) in
2.3.*) printf 'ssl_cert = </run/c.pem\nssl_key = </run/k.pem\n' ;;
*) printf 'ssl_server_cert_file = /run/c.pem\nssl_server_key_file = /run/k.pem\n' ;;
esac >>dovecot.conf
printf 'ssl = yes\nservice imap-login {\nprocess_limit = 1\nclient_limit = 1\n}\n' >>dovecot.conf
doveadm reload
"""
# An encrypted session keeps its login process. A client that has not logged in would be thrown out for the next one.
SESSION = """
import contextlib, imaplib, pathlib, time
while True:
    with contextlib.suppress(OSError, imaplib.IMAP4.error):
        link = imaplib.IMAP4_SSL("127.0.0.1")
        link.login("joe", "any")
        pathlib.Path("/run/logged-in").touch()
        link.readline()
    time.sleep(0.1)
"""


@contextmanager
def left_alone(world: World, name: str, *, imap_served: bool = True) -> Iterator[str]:
    """Gives the active node. Postfix, Dovecot and the group go on there as if nothing had happened."""
    active, epoch, node = world.active, world.epoch(), world.nodes[world.active]
    masters = f"cat {MASTER_PID} /run/dovecot/master.pid"
    before = node.run(masters).stdout
    services = {"imap": (world.lab.addresses.vip, 143)}
    with Probe(netns(world.lab, "client"), services, BUILD / f"cluster-probe-{name}.txt", PROBE_EVERY_MS) as probe:
        assert not imap_served or probe.wait_until_up(("imap",), OVER_S)
        fault_ns = time.monotonic_ns()
        yield active
        attempts = probe.stop()
    if imap_served:
        out = outage(attempts, "imap", fault_ns)
        print(f"{name}: IMAP was out for {out.ms:.0f} ms")
        assert out.ms < IMAP_MS
    assert node.run(masters).stdout == before, f"restarted: {world.story()}"
    assert (world.active, world.epoch()) == (active, epoch) and not world.moves(), world.story()
    assert not world.recorded("event.restarted")
    world.until(lambda: not world.unhealthy(), OVER_S, "it is over")


def text_of(world: World, name: str) -> str:
    return " ".join(a["text"] for a in (world.status() or {"alerts": ()})["alerts"] if a["name"] == name)


def degraded(world: World, cause: str, data: str = "") -> bool:
    """Whether an alert reports a trouble with this cause (see hamail.ocf.trouble) that names the data."""
    troubles = world.group().get("troubles", {}).values()
    alert = text_of(world, "service-degraded") + text_of(world, "clients-not-served")
    return bool(alert) and data in alert and any(t["cause"] == cause and data in t["text"] for t in troubles)


def test_more_slow_clients_than_postfix_has_processes(world: World) -> None:
    """The wave goes on until the cause is told, because a single monitor may be lucky and get its greeting in time."""
    script = Path(__file__).parents[1] / "slow_clients.py"
    words = [sys.executable, str(script), world.lab.addresses.vip, str(CLIENTS), str(WAVE_S), str(PAUSE_S)]
    wave = world.lab.enter("client", words)
    with left_alone(world, "wave"), subprocess.Popen(wave, stdin=PIPE, stdout=PIPE, text=True) as clients:
        took_s = world.until(lambda: degraded(world, "busy"), TOLD_S, "the cause is told")
        said, _ = clients.communicate(timeout=WAVE_S + 4 * PAUSE_S)
        print(f"told after {took_s:.0f} s; {said.strip()}")
        served, cut, refused = map(int, re.findall(r"=(\d+)", said))
        assert served > 0 and cut == refused == 0, said


def test_full_mail_store(world: World) -> None:
    with left_alone(world, "full") as active:
        node = world.nodes[active]
        node.run("runuser -u mail -- dd if=/dev/zero of=/srv/mail/box/fill bs=1M", check=False, timeout_s=60)
        try:
            took_s = world.until(lambda: text_of(world, "storage-full"), TOLD_S, "it is told")
            print(f"told after {took_s:.0f} s: {text_of(world, 'storage-full')}")
            time.sleep(FULL_S)
        finally:
            node.run("rm /srv/mail/box/fill")


def test_full_disk_of_the_active_server(world: World) -> None:
    """Its own, not that with the mail: whoever wants to write a temporary file cannot."""
    with left_alone(world, "disk") as active:
        node = world.nodes[active]
        small = "mount -t tmpfs -o size=64k none {0} && dd if=/dev/zero of={0}/fill 2>/dev/null"
        node.run(f"{small.format('/tmp')}; {small.format('/var/tmp')}", check=False)
        try:
            took_s = world.until(lambda: degraded(world, "disk-full"), TOLD_S, "the cause is told")
            print(f"told after {took_s:.0f} s: {text_of(world, 'service-degraded')}")
            time.sleep(FULL_S)
        finally:
            node.run("umount -l /tmp; umount -l /var/tmp")


def test_hanging_milter(world: World) -> None:
    """The spare needs the milter too, so a move would not help."""
    with left_alone(world, "milter") as active:
        node = world.nodes[active]
        both = [world.nodes[name] for name in MAIL_NODES]
        node.run(["systemd-run", "-q", "--unit=hung-milter", "python3", "-c", HUNG_MILTER])
        for each in both:
            each.run("cp -p /etc/postfix/main.cf /root/main.cf; postconf -e smtpd_milters=inet:127.0.0.1:11332")
        node.run("postfix reload")
        try:
            took_s = world.until(lambda: degraded(world, "milter", "11332"), TOLD_S, "the cause is told")
            print(f"told after {took_s:.0f} s: {text_of(world, 'clients-not-served')}")
        finally:
            node.run("mv /root/main.cf /etc/postfix/main.cf; postfix reload; systemctl stop hung-milter")
            world.until(lambda: not world.group().get("troubles"), OVER_S, "mail is accepted again")
            for each in both:
                each.run("[ ! -e /root/main.cf ] || mv /root/main.cf /etc/postfix/main.cf")


@pytest.mark.parametrize(
    ("file", "line", "cause", "server"),
    [
        ("/etc/postfix/main.cf", "virtual_alias_maps = tcp:127.0.0.1:9", "database", "tcp:127.0.0.1:9"),
        ("/etc/resolv.conf", "nameserver 127.0.0.1", "resolver", "127.0.0.1"),
    ],
    ids=["database", "name server"],
)
def test_a_server_that_postfix_asks_is_unreachable(world: World, file: str, line: str, cause: str, server: str) -> None:
    with left_alone(world, "unreachable") as active:
        node = world.nodes[active]
        node.run(f"cp {file} /root/before && (grep -v ^nameserver /root/before; echo '{line}') >{file}")
        try:
            node.run("postfix reload")
            world.until(lambda: degraded(world, cause, server), TOLD_S, "the cause is told")
        finally:
            node.run(f"cat /root/before >{file}; postfix reload")


def test_all_login_processes_of_dovecot_are_taken(world: World) -> None:
    node = world.nodes[world.active]
    node.run(ONE_LOGIN)
    node.run(["systemd-run", "-q", "--unit=imap-session", "python3", "-c", SESSION])
    world.until(lambda: not node.run("rm /run/logged-in", check=False).returncode, 30, "a user is logged in")
    with left_alone(world, "logins", imap_served=False):
        try:
            world.until(lambda: degraded(world, "logins-used-up", "imap-login"), TOLD_S, "the cause is told")
        finally:
            node.run("systemctl stop imap-session; mv /root/before /etc/dovecot/dovecot.conf; doveadm reload")

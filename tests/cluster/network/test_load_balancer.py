"""The samples in etc/haproxy and the guide to load balancers, with Debian's HAProxy on the nodes."""

import csv
import http.client
import imaplib
import os
import random
import re
import smtplib
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from ipaddress import ip_address

import pytest

from tests import ROOT
from tests.cluster.conftest import SAY, missing
from tests.cluster.network.load_balancer_kit import adapt, adapted
from tests.cluster.world import BUILD, World
from tests.harness.labs import NAME
from tests.lab import lun, mail
from tests.lab.cluster import MAIL_NODES, WITNESS
from tests.lab.instruments import netns, other
from tests.lab.kernel import in_netns
from tests.lab.lab import Lab, Missing

SECTIONS = {
    "docs/06-addresses-and-sites.md": "Load balancers",
    "docs/reference/addresses.md": "Several groups with their own domains",
}
GUIDE = "\n".join(
    (ROOT / page).read_text().partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    for page, heading in SECTIONS.items()
)
SAMPLES = "/usr/share/hamail/samples/haproxy"
ROUNDS = int(os.environ.get("HAMAIL_ROUNDS", "4"))
WAIT_S = 45.0
RATE = 10  # mails a second
PAUSE_S = 0.04  # between the commands of a sender


def blocks(lab: Lab, language: str) -> list[str]:
    return re.findall(rf"(?ms)^```{language}\n(.*?)^```$", adapted(lab, GUIDE))


@pytest.fixture(scope="module")
def pair() -> Iterator[World]:
    """Both mail servers are set up with the guide's own commands."""
    world = World(lab := Lab(f"{NAME[:6]}b", **SAY))
    try:
        lab.up(detection="4s", packages=["haproxy"], volatile=True)
        world.nodes = lab.nodes
        world.wait_healthy(WAIT_S)
        copy, load, postfix, health = (block.replace("n1# ", "") for block in blocks(lab, "console"))
        for node in MAIL_NODES:
            lab.run(node, ["sh", "-ec", copy])
            adapt(lab, node, "/etc/haproxy/haproxy.cfg", "/etc/every-node.nft")
            lab.run(node, ["sh", "-ec", load])
            lab.run(node, health.splitlines()[0].replace(lab.addresses.v4("n1"), lab.addresses.v4(node)))
        for node in MAIL_NODES:
            lab.run(node, postfix.replace(" n - y ", " n - n "), check=node == world.active)  # the lab has no chroot
        yield world
    except Missing as error:
        missing(error)
    finally:
        if world.nodes:
            world.save_logs(BUILD / "cluster-logs/load-balancer.txt", mail=False)
        lab.down()


def smtp(lab: Lab, host: str, port: int = 25, source: str = "client", timeout_s: float = WAIT_S) -> smtplib.SMTP:
    with in_netns(netns(lab, source)):
        return smtplib.SMTP(host, port, "client.test", timeout=timeout_s)


def health(lab: Lab, node: str, path: str = "/active/mail") -> int:
    with closing(http.client.HTTPConnection(lab.addresses.v4(node), 7463, timeout=WAIT_S)) as link:
        with in_netns(netns(lab, "client")):
            link.connect()
        link.request("GET", path)
        return link.getresponse().status


def accepted_from(world: World) -> set[str]:
    """The client addresses in Postfix's log, for all mail that it has accepted."""
    log = "".join(world.lab.run(node, "journalctl -q -o cat -t postfix/smtpd").stdout for node in MAIL_NODES)
    return set(re.findall(r"client=\S*\[(.*?)\]", log)) - {"127.0.0.1"}  # hamail's own check


def switch(world: World, group: str = "mail") -> None:
    world.ctl(WITNESS, f"switchover {group} --yes --force", timeout_s=WAIT_S)


@contextmanager
def sending(world: World, *nodes: str) -> Iterator[list[Future[str]]]:
    """Senders try each mail once, at these nodes in turn. None may fail, and every mail must arrive."""
    lab, mails, done = world.lab, list[Future[str]](), threading.Event()

    def send(number: int) -> str:
        name, recipient = f"{time.monotonic_ns()}.{number}@{mail.DOMAIN}", mail.MAILBOXES[number % len(mail.MAILBOXES)]
        with smtp(lab, lab.addresses.v4(nodes[number % len(nodes)])) as talk:
            text = mail.compose(name, recipient, random.Random(number))[0]
            for step in (
                talk.ehlo,
                lambda: talk.mail(mail.SENDER),
                lambda: talk.rcpt(recipient),
                lambda: talk.data(text),
            ):
                time.sleep(PAUSE_S)
                assert (reply := step())[0] == 250, reply
        return name

    def keep_sending() -> None:
        began_s = time.monotonic()
        while not done.wait(began_s + len(mails) / RATE - time.monotonic()):
            mails.append(pool.submit(send, len(mails)))

    with ThreadPoolExecutor(RATE * int(WAIT_S)) as pool:
        pacer = pool.submit(keep_sending)
        try:
            yield mails
        finally:
            done.set()
            pacer.result()
    failed = [repr(one.exception()) for one in mails if one.exception()]
    waiting = {one.result() for one in mails if not one.exception()}
    print(f"{len(mails)} mails through {' and '.join(nodes)}, {len(failed)} failed: {set(failed)}")

    def all_arrived() -> bool:
        lab.run(world.active, "postqueue -f")
        found = mail.read_all(netns(lab, "client"), lab.addresses.vip, lab.folder / "found")
        return waiting <= {one.message_id for one in found}

    world.until(all_arrived, WAIT_S, "every acknowledged mail is in its mailbox")
    assert waiting and not failed


def await_mail(world: World, mails: list[Future[str]]) -> None:
    """Wait until mail flows again: a second's worth of new mails has ended, and all before them."""
    count = len(mails) + RATE
    world.until(lambda: len(mails) >= count and all(one.done() for one in mails[:count]), WAIT_S, "mail flows")


def test_postfix_sees_the_client_and_only_nodes_may_name_one(pair: World) -> None:
    lab, addresses = pair.lab, pair.lab.addresses
    for host in (addresses.vip, *map(addresses.v4, MAIL_NODES), *map(addresses.v6, MAIL_NODES)):
        with smtp(lab, host) as talk:
            talk.sendmail("a@client.test", "anna@example.test", "Subject: hello\r\n\r\n")
            talk.mail("a@client.test")
            # The lab's client is in mynetworks, which must count for nothing on the port for proxies.
            assert (talk.rcpt("b@elsewhere.test")[0] == 250) == (host == addresses.vip)
    clients = {addresses.v4("client"), str(ip_address(addresses.v6("client")))}
    pair.until(lambda: len(accepted_from(pair)) >= len(clients), WAIT_S, "Postfix has logged the mails")
    assert accepted_from(pair) == clients
    for host in (addresses.vip, addresses.vip6, addresses.v4(pair.active)):
        with in_netns(netns(lab, "client")), pytest.raises(TimeoutError):
            socket.create_connection((host, 2526), 0.5)


def test_hamail_accepts_the_arrangement(pair: World) -> None:
    pair.until(pair.spares_fit, WAIT_S, "the spare finds its ports free")
    pair.ctl(WITNESS, "switchover mail --yes", timeout_s=WAIT_S)
    pair.until(lambda: (pair.group(pair.active)["clients"] or {}).get("state") == "served", WAIT_S, "ports work")
    assert not pair.alerts(WITNESS)
    pair.ctl(WITNESS, "doctor", timeout_s=WAIT_S)


def servers_up(world: World) -> set[str]:
    """The nodes that pass the checks of the witness's HAProxy."""
    with socket.socket(socket.AF_UNIX) as link, link.makefile() as answer:
        link.connect(f"/proc/{world.nodes[WITNESS].init()}/root/run/haproxy.stats")
        link.sendall(b"show stat\n")
        return {row["svname"] for row in csv.DictReader(answer) if row["check_code"] == "200"}


def test_an_external_balancer_follows_the_health_check(pair: World) -> None:
    lab, first = pair.lab, pair.active
    statistics = r"printf 'global\n stats socket /run/haproxy.stats\n'"
    lab.run(WITNESS, f"({statistics}; cat {SAMPLES}/external.cfg) >/etc/haproxy/haproxy.cfg")
    adapt(lab, WITNESS, "/etc/haproxy/haproxy.cfg")
    assert (health(lab, first), health(lab, other(first)), health(lab, first, "/")) == (200, 503, 404)
    lab.run(WITNESS, "systemctl restart haproxy")
    pair.until(lambda: servers_up(pair) == {first}, WAIT_S, "HAProxy finds the active node")
    with sending(pair, WITNESS) as mails:
        await_mail(pair, mails)
        switch(pair)
        assert health(lab, first) == 503
        pair.until(lambda: servers_up(pair) == {other(first)}, WAIT_S, "HAProxy follows the move")
        await_mail(pair, mails)
    lab.run(other(first), "systemctl kill -s STOP hamaild")
    try:
        assert health(lab, other(first)) == 503
    finally:
        lab.run(other(first), "systemctl kill -s CONT hamaild")
    lab.run(WITNESS, "systemctl stop haproxy")
    pair.wait_healthy(WAIT_S)


def test_no_sender_notices_a_switchover(pair: World) -> None:
    with sending(pair, *MAIL_NODES) as mails:
        await_mail(pair, mails)
        for number in range(1, ROUNDS + 1):
            before = pair.active
            switch(pair)
            pair.until_active(other(before), WAIT_S)
            await_mail(pair, mails)
            if number % 10 == 0:
                failed = sum(bool(one.done() and one.exception()) for one in mails)
                print(f"{number} switchovers, {failed} of {len(mails)} mails failed")
    assert accepted_from(pair) - {str(ip_address(pair.lab.addresses.v6("client")))} == {pair.lab.addresses.v4("client")}


SECOND_GROUP = r"""
cp -a /etc/postfix /etc/postfix-net; cp -a /etc/dovecot /etc/dovecot-net
sed -i -E '/^2526 /d; s/^smtp( +inet)/2625\1/' /etc/postfix-net/master.cf
sed -i -E '/^(myhostname|mydestination|virtual_mailbox_domains|queue_directory|data_directory) /d' \
    /etc/postfix-net/main.cf
sed -i s,/srv/mail,/srv/net, /etc/dovecot-net/dovecot.conf
echo '2624 inet n - n - - smtpd' >>/etc/postfix/master.cf
mkdir -p /srv/net /dev/mapper; install -d -o postfix -m 700 /var/lib/postfix-net
"""


@pytest.fixture
def two_groups(pair: World) -> Iterator[World]:
    lab = pair.lab
    lun.create(disk := lab.folder / "net.img", None, mmp=False)
    second, first = (text.replace("example.org", "example.test") for text in blocks(lab, "ini"))
    files = {
        "/etc/postfix-net/main.cf": second,
        "/etc/postfix/main.cf": first,
        "/etc/dovecot-net/dovecot.conf": blocks(lab, "dovecot")[0],
        "/etc/systemd/system/dovecot-net.service": blocks(lab, "systemd")[0],
        "/etc/group-net.nft": blocks(lab, "nft")[0],
    }
    try:
        for node in MAIL_NODES:
            lab.run(node, ["sh", "-ec", SECOND_GROUP])
            for file, text in files.items():
                lab.nodes[node].run(f"cat >>{file}", input=text)
            device = os.stat(lun.attach(disk)).st_rdev
            lab.run(node, f"mknod /dev/mapper/net b {os.major(device)} {os.minor(device)}")
            lab.run(node, "nft -f /etc/group-net.nft && systemctl daemon-reload")
        folders = "mkdir /srv/net/queue && postfix -c /etc/postfix-net check && install -d -o mail -g mail /srv/net/box"
        lab.run("n2", f"mount /dev/mapper/net /srv/net && {folders} && umount /srv/net")
        lab.run(pair.active, "systemctl reload postfix")
        if pair.active != "n1":
            switch(pair)
        pair.apply(pair.source() + blocks(lab, "toml")[0])
        yield pair
    finally:
        lun.detach(disk)


def test_two_groups_are_each_others_spare(two_groups: World) -> None:
    world, lab = two_groups, two_groups.lab
    places = {"example.test": lab.addresses.vip, "example.net": adapted(lab, "10.0.0.101")}

    def count(domain: str, user: str) -> int:
        with in_netns(netns(lab, "client")):
            imap = imaplib.IMAP4(places[domain], timeout=WAIT_S)
        with imap:
            imap.login(f"{user}@{domain}", "any")
            return int(imap.select()[1][0])

    def serve(total: int, **owners: str) -> None:
        """Each address takes mail for both domains from the trusted client, and it arrives in the right group."""
        for group, node in owners.items():
            world.until(lambda g=group, n=node: health(lab, n, f"/active/{g}") == 200, WAIT_S, f"{group} on {node}")
        for host in places.values():
            with smtp(lab, host) as talk:
                assert not talk.sendmail("a@client.test", [f"both@{domain}" for domain in places], "Subject: x\r\n\r\n")
        world.until(lambda: [count(domain, "both") for domain in places] == [total] * 2, WAIT_S, "all mail arrives")

    serve(2, mail="n1", net="n2")
    assert health(lab, "n1", "/active/net") == health(lab, "n2") == 503
    world.until(world.spares_fit, WAIT_S, "each node passes its test as the spare of the other group")
    world.ctl(WITNESS, "switchover mail --yes", timeout_s=WAIT_S)
    serve(4, mail="n2", net="n2")
    switch(world, "net")
    serve(6, mail="n2", net="n1")
    world.ctl(WITNESS, "doctor", timeout_s=WAIT_S)
    lab.cut("n2")
    serve(8, mail="n1", net="n1")

"""A single server and its far server never serve users at the same time, and a planned takeover misses no mail.

The tests build on each other.
"""

import itertools
import time
from collections.abc import Iterator
from dataclasses import replace

import pytest

from tests.cluster.far_copy.far_copy_kit import command
from tests.cluster.far_copy.handover_kit import Commuter, answers, never_answering
from tests.cluster.single import kit
from tests.lab import ordinary
from tests.lab.clients import Client, message
from tests.lab.instruments import netns
from tests.lab.lab import Lab
from tests.lab.profile import address
from tests.lab.waiting import until

PROFILE = replace(kit.SYSTEM_USERS, packages=(*kit.SYSTEM_USERS.packages, "openssh-server"))
USER = PROFILE.users[0]
PORTS = (25, 110, 143, 587, 993, 995)
QUEUE = [(ordinary.DEFERRED, "deferred"), (ordinary.HELD, "hold")]
NUMBERS = itertools.count()


class Servers:
    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.main = lab.nodes["n1"]
        self.far = lab.nodes["n2"]
        self.home = lab.addresses.v4("n1")
        self.away = lab.addresses.v4("n2")

    def send(self, host: str) -> str:
        subject = f"m{next(NUMBERS)}"
        text = message("friend@client.lab", address(USER), subject)
        Client(netns(self.lab, "client"), host, PROFILE).send(25, "friend@client.lab", address(USER), text)
        return subject

    def read(self, host: str) -> list[str]:
        return kit.subjects(Client(netns(self.lab, "client"), host, PROFILE), USER)

    def user(self) -> Commuter:
        return Commuter(self.lab, PROFILE.imap, self.send, self.read)

    def facts(self) -> dict:
        return next((job["far"] for job in kit.status(self.main).get("jobs", ()) if job["far"]), {})

    def alerts(self) -> set[str]:
        return {alert["name"] for alert in kit.status(self.main).get("alerts", ())}

    def wait_until_copied(self) -> None:
        now_ms = time.time() * 1000
        until(lambda: self.facts().get("good_ms", 0) > now_ms, lambda: f"all is copied: {self.facts()}")

    def wait_for_ports(self, *, are_open: bool) -> None:
        until(lambda: all(answers(self.lab, self.home, port) == are_open for port in (25, 143)), f"open: {are_open}")

    def wait_until_status_shows_closed_ports(self) -> None:
        kit.wait_until_watched(self.main)
        until(lambda: self.facts().get("ports_closed") and "far-copy-active" in self.alerts(), "status says so")

    def lets_webmail_in(self) -> bool:
        connect = "runuser -u www-data -- timeout 3 bash -c ': </dev/tcp/127.0.0.1/143'"
        return self.main.run(connect, check=False).returncode == 0

    def switch_main_on(self) -> None:
        self.lab.on("n1")
        running = "ss -Hltn 'sport = 25' | grep -q . && ss -Hltn 'sport = 143' | grep -q ."
        until(lambda: self.main.run(running, check=False).returncode == 0, "Postfix and Dovecot listen")
        print(self.main.run("journalctl -qb -o short-precise -u hamail-far-question").stdout)

    def switch_main_off(self) -> None:
        self.main.run("sync")
        self.lab.cut("n1")


@pytest.fixture(scope="module")
def servers() -> Iterator[Servers]:
    with kit.single_server(PROFILE, bare=False) as lab:
        kit.allow_ssh(lab, "n2")
        made = Servers(lab)
        try:
            command(made.main, f"far add {made.away} --yes")
            made.wait_until_copied()
            yield made
        finally:
            for node in (node for node in (made.main, made.far) if node.powered):
                print(node.run("journalctl -q -n 20 -u 'hamail-job-*' -u 'hamail-far-*'", check=False).stdout)


def test_the_main_server_serves_again_if_a_planned_takeover_is_killed(servers: Servers) -> None:
    far = servers.far
    user = servers.user()
    with user.using(servers.home, servers.away):
        user.wait_until_served_by(servers.home)
        pid = far.run("hamailctl far takeover --yes >/root/takeover.log 2>&1 & echo $!").stdout.strip()
        until((far.root / "var/lib/hamail-far/handover").exists, lambda: far.run("cat /root/takeover.log").stdout)
        worker = far.run(f"cat /proc/{pid}/task/{pid}/children").stdout.strip()
        far.run(f"kill -STOP {worker}")
        until(lambda: {queue for _, queue in ordinary.waiting(servers.main, PROFILE)} == {"hold"}, "the queue is held")
        servers.wait_for_ports(are_open=False)
        far.run(f"kill -KILL {worker}")
        user.wait_until_served_by(servers.home)
    assert user.journey() == [servers.home]
    until(lambda: ordinary.waiting(servers.main, PROFILE) == QUEUE, "the queue is as it was")


def test_a_planned_takeover_and_its_merge_never_show_a_user_less_mail(servers: Servers) -> None:
    home, away = servers.home, servers.away
    user = servers.user()
    with user.using(home, away):
        user.wait_until_served_by(home)
        servers.main.run(f"runuser -u {PROFILE.users[-1]} -- sh -c 'echo {USER} >~/.forward'")
        command(servers.far, "far takeover --yes")
        assert servers.far.run(f"cat ~{PROFILE.users[-1]}/.forward").stdout.strip() == USER
        until(lambda: ordinary.waiting(servers.far, PROFILE) == QUEUE, "the queue has moved")
        assert not ordinary.waiting(servers.main, PROFILE)
        with never_answering(servers.lab, home, PORTS):
            user.wait_until_served_by(away)
            servers.switch_main_off()
            servers.switch_main_on()
            servers.wait_until_status_shows_closed_ports()
            command(servers.main, "status", 1)
            assert not servers.lets_webmail_in()
        command(servers.main, "far merge --yes")
        user.wait_until_served_by(home)
    assert user.journey() == [home, away, home] and servers.lets_webmail_in()
    until(lambda: set(servers.read(home)) >= user.accepted_by.keys(), "the last mails are delivered")
    subjects = servers.read(home)
    assert all(subjects.count(subject) == 1 for subject in user.accepted_by)
    until(lambda: ordinary.waiting(servers.main, PROFILE) == QUEUE, "the queue is at home")
    assert not kit.status(servers.main)["groups"][0]["failures"]
    servers.wait_until_copied()


def test_a_server_that_returns_stays_closed_even_if_hamail_is_broken(servers: Servers) -> None:
    home, away = servers.home, servers.away
    before, after = servers.user(), servers.user()
    servers.main.run("systemctl mask hamaild hamail-executor; cd /etc/hamail; cp -p node.toml /root; echo [ >node.toml")
    servers.main.run("sync")
    with before.using(home):
        before.wait_until_served_by(home)
        servers.lab.cut("n1")
    command(servers.far, "far takeover --yes")
    with after.using(away):
        with never_answering(servers.lab, home, PORTS):
            after.wait_until_served_by(away)
            servers.switch_main_on()
            servers.main.run("cp -p /root/node.toml /etc/hamail; systemctl unmask hamaild hamail-executor")
            servers.main.run("systemctl start hamail-executor hamaild")
            servers.wait_until_status_shows_closed_ports()
        command(servers.main, "far merge --yes")
    acknowledged = {*before.accepted_by, *after.accepted_by}
    until(lambda: set(servers.read(home)) >= acknowledged, "all acknowledged mail is at home")
    servers.wait_until_copied()


def test_a_server_that_was_cut_off_closes_and_serves_after_a_boot_without_an_answer(servers: Servers) -> None:
    lab = servers.lab
    lab.partition("n2", ["n1"])
    command(servers.far, "far takeover --yes --at-once")
    assert answers(lab, servers.home, 25)
    lab.heal()
    servers.wait_for_ports(are_open=False)
    lab.cut("n2")
    servers.switch_main_off()
    servers.switch_main_on()
    subject = servers.send(servers.home)
    until(lambda: subject in servers.read(servers.home), "it serves")
    lab.on("n2")
    servers.wait_for_ports(are_open=False)


def test_ending_the_far_copy_or_removing_hamail_opens_the_ports(servers: Servers) -> None:
    servers.wait_until_status_shows_closed_ports()
    servers.lab.cut("n2")
    command(servers.main, "far remove --yes")
    assert answers(servers.lab, servers.home, 25)
    servers.lab.on("n2")
    until(lambda: answers(servers.lab, servers.away, 22), "n2 is back")
    command(servers.main, f"far add {servers.away} --yes")
    servers.wait_for_ports(are_open=False)
    servers.main.run("dpkg --remove hamail", timeout_s=kit.COMMAND_S)
    assert answers(servers.lab, servers.home, 25)
    servers.switch_main_off()
    servers.switch_main_on()
    assert servers.read(servers.home)

"""A far copy, four takeovers and four merges.

The first takeover is planned, and a user works throughout. In the next two, each command loses its terminal or its
machine while mail is stopped. In the last, the main site is lost and returns, and meanwhile files are lost on the far
server.
"""

import json
import shlex
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from hamail.disaster_recovery.far_copy import holds
from tests.cluster.far_copy.far_copy_kit import BOX, Sites, command, two_sites
from tests.cluster.far_copy.far_journey_kit import (
    FEW_USERS,
    assert_all_mail,
    assert_merged,
    assert_taken_over,
    delete_as_client,
    send_to_all,
)
from tests.cluster.far_copy.handover_kit import Commuter, never_answering
from tests.lab.node import Node
from tests.lab.waiting import until
from tests.profiles.administrator import witness

pytestmark = pytest.mark.debian(13)

OUTAGE_S = 60  # Within this time, ports that are closed by accident would raise an alert.
FAR_STATE = "var/lib/hamail-far"
# While this file is there, Dovecot's unit on the far server does not finish stopping. Both commands stop it once the
# server is closed, so each interruption comes at that very point, however fast the machine is.
PAUSE = "/run/pause"
PAUSING_UNIT = f"""[Service]
ExecStopPost=/bin/sh -c 'while [ -e {PAUSE} ]; do touch {PAUSE}d; sleep 0.1; done'
TimeoutStopSec=300
"""


@pytest.fixture(scope="module")
def sites() -> Iterator[Sites]:
    with two_sites("j", "5s", delay_ms=0) as made:
        yield made


@contextmanager
def paused_in(sites: Sites, node: Node, words: str) -> Iterator[str]:
    """Start a command in a session of its own. Yield its process number once the far server serves no new mail."""
    sites.far.run(f"rm -f {PAUSE}d; touch {PAUSE}")
    pid = node.run(f"setsid hamailctl {words} --yes </dev/null >/root/command.log 2>&1 & echo $!").stdout.strip()

    def has_paused() -> bool:
        assert node.run(f"kill -0 {pid}", check=False).returncode == 0, node.run("cat /root/command.log").stdout
        return sites.far.run(f"test -e {PAUSE}d", check=False).returncode == 0

    until(has_paused, f"{words} has closed the far server")
    assert (sites.far.root / FAR_STATE / "closed").exists() and not sites.is_open(25)
    yield pid
    if sites.far.powered:
        sites.far.run(f"rm -f {PAUSE}")


def hang_up(node: Node, pid: str) -> None:
    node.run(["bash", "-c", f"kill -HUP -- -{pid}"])
    until(lambda: node.run(f"kill -0 {pid}", check=False).returncode, "the command has ended")


def test_the_mail_is_copied(sites: Sites) -> None:
    send_to_all(sites, sites.main_address)
    command(sites.active, f"far add {sites.far_address} --yes")
    sites.until_copied()
    assert sites.on_far_disk({}) == sites.acknowledged.keys()
    assert sites.active.run("grep -ls 'fanotify sdev' /proc/[0-9]*/fdinfo/*", check=False).stdout, "nothing is watched"
    drop_in = "/etc/systemd/system/dovecot.service.d/pause.conf"
    sites.far.run(f"cat >{drop_in}; sync {drop_in} $(dirname {drop_in}); systemctl daemon-reload", input=PAUSING_UNIT)


def test_a_planned_takeover_a_switchover_and_the_merge_never_show_a_user_less_mail(sites: Sites) -> None:
    lab, main, far, name = sites.lab, sites.main_address, sites.far_address, FEW_USERS[0]
    user = Commuter(lab, 143, lambda host: sites.send(host, name), lambda host: sites.read(host, name))
    sites.active.run(f"echo Subject: stuck | sendmail 'nobody@[{lab.addresses.v4('pdu')}]'")
    until(lambda: '"deferred"' in sites.active.run("postqueue -j").stdout, "the mail is deferred")
    with user.using(main, far):
        user.wait_until_served_by(main)
        command(sites.far, "far takeover --yes")
        assert "nobody@" in sites.far.run("postqueue -j").stdout and not sites.active.run("postqueue -j").stdout
        with never_answering(lab, main, (25, 143)):
            user.wait_until_served_by(far)
            until(lambda: sites.facts().ports_closed, "status knows of the closed ports")
            command(sites.active, "status", 1)
            first = sites.active
            command(first, "switchover mail --yes --force")
            assert "hamail_far" not in first.run("nft list tables").stdout
            time.sleep(OUTAGE_S)
            assert sites.active is not first and "clients-not-served" not in sites.alerts()
            assert not witness(lab).status().groups[0].failures
        command(sites.active, "far merge --yes")
        user.wait_until_served_by(main)
    assert user.journey() == [main, far, main]
    assert sites.active.run("postqueue -j").stdout.count('"nobody@') == 1
    sites.active.run("postsuper -d ALL deferred")
    # A site may have taken a mail whose acknowledgement it could no longer send.
    for subject in set(sites.read(main, name)) - sites.acknowledged.keys():
        sites.acknowledged[subject] = name, time.time()
    assert_merged(sites)


def test_a_takeover_goes_on_after_a_hang_up(sites: Sites) -> None:
    with paused_in(sites, sites.far, "far takeover") as pid:
        hang_up(sites.far, pid)
    assert_taken_over(sites)


def test_a_merge_goes_on_after_a_hang_up_and_brings_the_queue_home(sites: Sites) -> None:
    sites.far.run(f"echo Subject: waits | sendmail 'somebody@[{sites.lab.addresses.v4('pdu')}]'")
    until(lambda: '"deferred"' in sites.far.run("postqueue -j").stdout, "the mail is deferred")
    with paused_in(sites, sites.active, "far merge") as pid:
        hang_up(sites.active, pid)
    assert_merged(sites)
    queued = [json.loads(line) for line in sites.active.run("postqueue -j").stdout.splitlines()]
    assert [mail["queue_name"] != "hold" for mail in queued if "somebody@" in str(mail)] == [True]


def test_a_takeover_is_finished_after_a_power_cut(sites: Sites) -> None:
    with paused_in(sites, sites.far, "far takeover"):
        sites.lab.cut("n4")
    sites.lab.on("n4")
    assert_taken_over(sites)


def test_after_a_power_cut_in_a_merge_the_far_server_reopens_and_status_leads_home(sites: Sites) -> None:
    first = sites.active
    with paused_in(sites, first, "far merge"):
        until(lambda: sites.facts().merge_unfinished, "the merge is reported")
        sites.lab.cut(first.name)
    until((sites.far.root / FAR_STATE / "serving").exists, "the silence is noticed")
    until(lambda: sites.is_open(25) and sites.is_open(143), "it serves again")
    assert sites.names.addresses() == {sites.far_address}
    send_to_all(sites, sites.far_address)

    def first_advice() -> dict | None:
        status = json.loads(sites.lab.nodes["n3"].run("hamailctl status --json", check=False).stdout)
        waiting = [work for work in status["unfinished"][:1] if work["node"] and not work["running"]]
        return waiting[0] if waiting and status["groups"][0]["phase"] == "active" else None

    advice = until(first_advice, "status names the merge")
    assert not sites.main_site_answers()
    program, *words = shlex.split(advice["command"])
    assert program == "hamailctl"
    command(sites.lab.nodes[advice["node"]], f"{shlex.join(words)} --yes")
    assert_merged(sites)


def test_a_lost_site_returns_and_gets_only_the_deletion_that_a_client_has_made(sites: Sites) -> None:
    lab = sites.lab
    user = FEW_USERS[0]
    *lost, deleted, _last = (sites.send(sites.main_address, user) for _ in range(4))
    assert_all_mail(sites, sites.main_address)
    sites.until_copied()
    for name in ("n1", "n2", "n3"):
        if lab.nodes[name].powered:
            lab.cut(name)
    command(sites.far, "far takeover --yes")
    for subject in lost:
        sites.far.run(f"rm $(grep -lE '^Subject: {subject}\\s*$' {BOX}/{user}/[nc][eu][wr]/*)")
    # A mail that is deleted in the same step of the history as a loss would come back with the lost ones.
    find_hold = f"grep -rqF '{holds.LOST_ON_FAR_SERVER}' /srv/mail/.hamail-history"
    until(lambda: sites.far.run(find_hold, check=False).returncode == 0, "the loss is noticed")
    with sites.sending(FEW_USERS, 3, sites.far_address):
        assert not set(lost) & set(sites.read(sites.far_address, user))
        delete_as_client(sites, sites.far_address, user, deleted)
        with never_answering(lab, sites.main_address, (25, 143)):
            lab.all_on()
            until(lambda: lab.status("n3") and witness(lab).status().groups, "the witness knows the group")
            until(lambda: witness(lab).status().groups[0].phase == "active" and sites.facts().ports_closed, "closed")
        assert "far-copy-active" in sites.alerts()
        plan = json.loads(sites.active.run("hamailctl far merge --dry-run --json").stdout)["mails"]
        assert (plan["deleted"], plan["added_there"]) == (1, len(lost)) and plan["added"] > 0
        with sites.sending(FEW_USERS, 3, sites.active):
            command(sites.active, "far merge --yes")
    acknowledgement = sites.acknowledged.pop(deleted)
    assert_merged(sites)
    command(sites.active, f"restore {user} --since 1d --in-place --yes")
    sites.acknowledged[deleted] = acknowledgement
    assert_all_mail(sites, sites.main_address)

"""A far copy on a fourth machine, 80 ms away. The tests build on each other.

HAMAIL_FAR_USERS sets the number of active users, and HAMAIL_FAR_IDLE adds users who get no further mail.
"""

import json
import os
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.cluster.far_copy.far_copy_kit import ACCESS, BOX, REFUSED, USERS, Sites, command, two_sites
from tests.cluster.far_copy.handover_kit import never_answering
from tests.lab import cluster
from tests.lab.waiting import until
from tests.profiles.administrator import witness

IDLE = int(os.environ.get("HAMAIL_FAR_IDLE", "0"))
LOAD_S, ROUND_S = (90, 20) if len(USERS) > 100 else (20, 5)  # Each active user gets a mail in each round.


@pytest.fixture(scope="module")
def sites() -> Iterator[Sites]:
    with two_sites("f", "3s", delay_ms=160) as made:
        yield made


def test_a_node_and_a_server_with_other_mail_are_refused(sites: Sites) -> None:
    assert sites.active.name == "n1"
    command(sites.active, f"far add {sites.lab.addresses.v4('n1')} --yes", REFUSED)
    sites.far.run("mkdir -p /home/ann/Maildir/cur; echo Subject: x >/home/ann/Maildir/cur/1")
    command(sites.active, f"far add {sites.far_address} --yes", REFUSED)
    sites.far.run("test ! -e /var/lib/hamail-far; rm -r /home/ann")


def test_one_command_sets_it_up_and_the_far_server_serves_nobody(sites: Sites) -> None:
    for user in USERS:
        sites.send(sites.main_address, user)
    until(lambda: not sites.active.run("postqueue -j").stdout, "the queue is empty")
    sites.active.run(f"cd {BOX}; for n in $(seq {IDLE}); do cp -a {USERS[0]} idle$n@example.test; done", timeout_s=300)
    sites.active.run("postconf message_size_limit=7654321")
    began_s = time.time()
    command(sites.active, f"far add {sites.far_address} --yes")
    while IDLE and not sites.facts().good_ms:
        assert time.time() - began_s < IDLE
        time.sleep(5)
    sites.until_copied()
    print(f"the first copy of {sites.facts().users} users took {time.time() - began_s:.0f} s")
    assert sites.on_far_disk({}) == sites.acknowledged.keys()
    assert sites.far.run("postconf -h message_size_limit").stdout.strip() == "7654321"
    sites.far.run("systemctl restart dovecot; systemctl start postfix")
    assert not sites.is_open(25) and not sites.is_open(143)
    command(sites.active, "copies")
    command(sites.far, "copies")


def test_the_shown_lag_is_never_less_than_the_true_one(sites: Sites) -> None:
    sites.until_copied()
    seen, true_s, shown_s, end_s, before = {}, [], [], time.time() + LOAD_S, sites.facts().syncs
    sent = len(sites.acknowledged)
    with sites.sending(USERS, ROUND_S, sites.main_address):
        while time.time() < end_s:
            good_s, now_s, mails = sites.facts().good_ms / 1000, time.time(), dict(sites.acknowledged)
            there = sites.on_far_disk(seen)
            oldest_s = min((at for subject, (_, at) in mails.items() if subject not in there), default=now_s)
            assert good_s <= oldest_s
            true_s.append(now_s - oldest_s)
            shown_s.append(now_s - good_s)
            time.sleep(1)
    sites.until_copied()
    assert sites.on_far_disk(seen) == sites.acknowledged.keys()
    sent, syncs = len(sites.acknowledged) - sent, sites.facts().syncs - before
    print(f"{len(USERS)} of {sites.facts().users} users, {sent} mails, {syncs} syncs, load {os.getloadavg()[0]:.0f}:")
    print(f"the true lag was at most {max(true_s):.1f} s, and the shown one {max(shown_s):.1f} s")
    assert syncs <= 3 * sent, "idle users are not synced"


def test_a_power_cut_of_the_far_server_under_traffic_loses_nothing_that_was_reported(sites: Sites) -> None:
    with sites.sending(USERS, ROUND_S, sites.main_address):
        sites.until_copied()
        good_s = sites.facts().good_ms / 1000
        sites.lab.partition("n4", ["n1", "n2", "n3"])
        sites.lab.cut("n4")
        sites.lab.on("n4")
        until(lambda: sites.far.run("systemctl is-active hamail-far-history", check=False).returncode == 0, "booted")
        kept = sites.in_far_history()
        assert {subject for subject, (_, at_s) in dict(sites.acknowledged).items() if at_s < good_s} <= kept
        sites.lab.heal()
    sites.until_copied()
    until(lambda: sites.on_far_disk({}) == sites.acknowledged.keys(), "all mail is copied")


def test_a_mail_that_was_deleted_between_backups_is_restored(sites: Sites) -> None:
    subject = sites.send(sites.main_address, USERS[2])
    sites.until_copied()
    sites.active.run(f"doveadm expunge -u {USERS[2]} mailbox INBOX subject {subject}")
    until(lambda: subject not in sites.on_far_disk({}), "the deletion is copied")
    assert not witness(sites.lab).status().losses
    command(sites.active, f"restore {USERS[2]} --since 1h --in-place --yes")
    assert sites.read(sites.main_address, USERS[2]).count(subject) == 1
    until(lambda: subject in sites.on_far_disk({}), "it is copied again")


def test_a_lost_file_is_copied_again_and_one_that_the_main_site_loses_raises_an_alert(sites: Sites) -> None:
    lost_there, lost_here = (sites.send(sites.main_address, user) for user in USERS[:2])
    until(lambda: sites.on_far_disk({}) >= {lost_there, lost_here}, "both are copied")
    sites.until_copied()
    sites.far.run(f"rm $(grep -rlw 'Subject: {lost_there}' {BOX}/{USERS[0]}/[nc][eu][wr])")
    sites.active.run(f"rm $(grep -rlw 'Subject: {lost_here}' {BOX}/{USERS[1]}/[nc][eu][wr])")
    until(lambda: witness(sites.lab).status().losses, "the loss is reported")
    (report,) = witness(sites.lab).status().losses
    assert [(loss.user, loss.mails) for loss in report.users] == [(USERS[1], 1)]
    assert "mail-lost" in {alert.name for alert in witness(sites.lab).status().alerts}
    command(sites.active, f"{report.users[0].command.removeprefix('hamailctl ')} --yes")
    sites.active.run(f"grep -rqw 'Subject: {lost_here}' {BOX}/{USERS[1]}")
    until(lambda: not witness(sites.lab).status().losses, "the alert has ended")
    until(lambda: sites.on_far_disk({}) >= sites.acknowledged.keys(), "both files have returned")
    sites.until_copied()


def test_copying_goes_on_after_a_failover_in_the_main_site(sites: Sites) -> None:
    sites.lab.cut("n1")
    until(lambda: sites.active.name == "n2" and sites.active.run("postfix status", check=False).returncode == 0, "n2")
    until(lambda: witness(sites.lab).status().groups[0].phase == "active", "mail is active")
    subject = sites.send(sites.main_address, "new@example.test")
    del sites.acknowledged[subject]
    sites.until_copied()
    sites.far.run(f"grep -rq 'Subject: {subject}' {BOX}/new@example.test")
    sites.active.run("postconf message_size_limit=7777777")
    command(sites.active, "sync --force --yes")  # The far server has a change of n1, which n2 has never seen.
    assert sites.far.run("postconf -h message_size_limit").stdout.strip() == "7777777"


def test_loss_takeover_and_return_keep_every_mail_once_and_reuse_no_uid(sites: Sites) -> None:
    lab, main, far = sites.lab, sites.main_address, sites.far_address
    sites.until_copied()
    lab.partition("n4", ["n1", "n2", "n3"])
    stranded = [sites.send(main, user) for user in USERS]
    until(lambda: sites.read_all(main).keys() >= {*stranded}, "the clients have seen it")
    sites.active.run("postconf defer_transports=lmtp; postfix reload; sleep 3")
    stranded.append(sites.send(main, USERS[0]))
    sites.active.run("postconf -X defer_transports; sync")
    for name in (name for name in cluster.NODES if lab.nodes[name].powered):
        lab.cut(name)
    lab.heal()

    known = json.loads(command(sites.far, "far takeover --dry-run --json"))["far"]
    assert 0 < known["good_ms"] / 1000 <= sites.acknowledged[stranded[0]][1] and not sites.is_open(25)
    command(sites.far, "far takeover --yes")
    assert sites.names.addresses() == {far}
    lab.cut("n4")
    lab.on("n4")
    until(lambda: sites.is_open(25) and sites.is_open(143), "n4 serves after a reboot")
    with ThreadPoolExecutor(8) as pool:
        new = list(pool.map(lambda user: sites.send(far, user), USERS))
    until(lambda: sites.read_all(far).keys() == sites.acknowledged.keys() - {*stranded}, "the new mail is there")
    sites.far.run(f"echo Subject: waits | sendmail 'somebody@[{lab.addresses.v4('pdu')}]'")

    with never_answering(lab, main, (25, 143)):
        lab.all_on()
        until(lambda: lab.status("n3") and "far-copy-active" in sites.alerts(), "the main site knows of the takeover")
        until(lambda: witness(lab).status().groups[0].phase == "active", "mail is active")
    command(sites.active, "status", 1)
    assert sites.names.addresses() == {far} and not sites.on_far_disk({}) & {*stranded}
    command(sites.lab.nodes["n3"], f"dissolve --keep {sites.active.name} --yes", REFUSED)
    merging = sites.active.run("hamailctl far merge --yes >/dev/null 2>&1 & echo $!").stdout.strip()
    until(lambda: not sites.is_open(25), "the merge has closed the far server")
    sites.active.run(f"kill -KILL $(cat /proc/{merging}/task/{merging}/children)")  # This is its worker.
    until((sites.far.root / "var/lib/hamail-far/serving").exists, "it has reopened")
    until(lambda: sites.is_open(25) and sites.is_open(143), "it serves again")
    assert not sites.main_site_answers()
    with sites.sending(USERS[:12], 5, sites.active, far):
        began_s = time.time()
        command(sites.active, "far merge --yes")
        print(f"the merge took {time.time() - began_s:.0f} s")
    assert sites.names.addresses() == {lab.addresses.v4(sites.active.name)}
    assert not sites.is_open(25) and not sites.is_open(143)
    until(lambda: sites.read_all(main).keys() >= {*sites.acknowledged, *new}, "all mail is at home")
    assert set(sites.read_all(main).values()) == {1}
    assert "somebody@" in sites.active.run("postqueue -j").stdout
    sites.until_copied()
    assert sites.in_far_history() >= sites.acknowledged.keys()
    until(lambda: sites.on_far_disk({}) >= sites.acknowledged.keys(), "the far inboxes have all mail")
    until(lambda: not sites.alerts() & {"far-copy-active", "far-copy-behind", "address-elsewhere"}, "no alert is left")
    print(f"{len(sites.acknowledged)} mails were acknowledged, {len(stranded)} of them just before the loss")


def test_an_emptied_far_store_is_noticed_and_filled_again(sites: Sites) -> None:
    sites.far.run("find /srv/mail -mindepth 1 -delete")
    until(lambda: sites.facts().error and not sites.facts().good_ms, "the copier has noticed it")
    command(sites.far, "far takeover --yes", REFUSED)
    sites.active.run(ACCESS)
    command(sites.active, f"far add {sites.far_address} --yes")
    sites.until_copied()
    assert sites.on_far_disk({}) >= sites.acknowledged.keys() <= sites.read_all(sites.main_address).keys()


def test_removing_it_leaves_the_mail_and_no_access(sites: Sites) -> None:
    command(sites.active, "far remove --yes")
    until(lambda: not witness(sites.lab).status().jobs, "the resource is gone")
    sites.far.run("! grep hamail-far /root/.ssh/authorized_keys && test ! -e /var/lib/hamail-far")
    assert sites.on_far_disk({}) and not sites.is_open(25) and not sites.is_open(143)

"""No sender notices a planned move. HAMAIL_ROUNDS sets the number of switchovers under load."""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from statistics import median

from tests.cluster.drain.support import holds_connections, open_smtp, switch
from tests.cluster.world import PATIENT_DETECTION, World
from tests.lab.cluster import WITNESS
from tests.lab.probe import outage
from tests.lab.senders import send, senders, undelivered

DETECTION = PATIENT_DETECTION
ROUNDS = int(os.environ.get("HAMAIL_ROUNDS", "3"))
DRAIN = '\n[groups.mail.resources.drain]\nagent = "hamail:drain"\nafter = ["vip"]\n'
PATIENT_DRAIN = DRAIN + 'parameters = { wait_s = 600 }\nstop_timeout = "11m"\n'
# A real Postfix sends a mail every 0.6 s, and keeps one connection for all of them.
START_RELAY = """set -e
echo 'compatibility_level = 3.6' > /etc/postfix/main.cf
postconf -e myhostname=relay.test mydestination= alias_maps= inet_interfaces=loopback-only 'relayhost=[{address}]'
postconf -e smtp_connection_cache_destinations=static:all smtp_connection_reuse_time_limit=1h
postconf -e maillog_file=/var/log/relay.log
postconf -F '*/*/chroot=n'
systemd-run --unit relay --service-type forking postfix start
mail='seq 200 | /usr/sbin/sendmail -f a@client.test relayed@example.test'
systemd-run --unit relayed-mail sh -c "while sleep 0.6; do $mail; done"
"""


def test_a_sender_that_postscreen_keeps_waiting_is_served(world: World) -> None:
    node = world.nodes[world.active]
    node.run("cp /etc/postfix/master.cf /root; postconf -Me 'smtp/inet=smtp inet n - n - 1 postscreen'")
    node.run("postconf -Me 'smtpd/pass=smtpd pass - - n - - smtpd'; postconf postscreen_access_list=")
    world.ctl(WITNESS, "restart mail postfix --yes")
    try:
        with ThreadPoolExecutor() as pool:
            sender = pool.submit(send, world.lab, (world.lab.addresses.vip, 25), 0.3)
            switch(world)
            assert not sender.result().error
    finally:
        node.run("cp /root/master.cf /etc/postfix; postconf -X postscreen_access_list")


def test_no_sender_notices_switchovers(world: World) -> None:
    addresses = world.lab.addresses
    with senders(world.lab, (addresses.vip, 25), (addresses.vip6, 25)) as attempts:
        for _ in range(ROUNDS):
            seen = len(attempts)
            world.until(lambda seen=seen: len(attempts) >= seen + 10, 30, "mail flows")
            switch(world)
    failed = [one for one in attempts if one.error]
    print(f"{ROUNDS} moves: {len(failed)} of {len(attempts)} failed, up to {max(a.took_s for a in attempts):.1f} s")
    assert not failed and not world.failures()
    world.until(lambda: not undelivered(world.lab, world.active, attempts), 60, "all acknowledged mail is delivered")


def test_an_idle_smtp_connection_is_not_waited_for(world: World) -> None:
    source = world.source()
    world.apply(source.replace(DRAIN, PATIENT_DRAIN), interrupt=True)
    with closing(open_smtp(world)) as smtp:
        smtp.helo()
        switch(world)
    world.apply(source, interrupt=True)


def test_a_relay_that_keeps_its_connection_is_not_waited_for_and_defers_nothing(world: World) -> None:
    source = world.source()
    world.apply(source.replace(DRAIN, PATIENT_DRAIN), interrupt=True)
    relay = world.nodes[WITNESS]
    relay.run(START_RELAY.format(address=world.lab.addresses.vip))

    def logged(pattern: str) -> int:
        return relay.run("cat /var/log/relay.log").stdout.count(pattern)

    try:
        for _ in range(ROUNDS):
            seen = logged("conn_use=")
            world.until(lambda seen=seen: logged("conn_use=") > seen + 2, 30, "the relay reuses its connection")
            switch(world)
    finally:
        relay.run("systemctl stop relayed-mail")
    world.until(lambda: not relay.run("postqueue -j").stdout, 60, "the relay has sent all its mail")
    relay.run("systemctl stop relay")
    assert logged("status=") == logged("status=sent")
    world.apply(source, interrupt=True)


def test_a_mail_that_a_before_queue_filter_is_reading_is_answered(world: World) -> None:
    source = world.source()
    world.apply(source.replace(DRAIN, PATIENT_DRAIN), interrupt=True)
    node = world.nodes[world.active]
    node.run("systemd-run --unit slow-filter smtp-sink -u nobody -W .:10 127.0.0.1:10025 10")
    node.run("postconf -Me '2525/inet=2525 inet n - n - - smtpd -o smtpd_proxy_filter=127.0.0.1:10025'")
    world.ctl(WITNESS, "restart mail postfix --yes")
    text = b"Subject: filtered\r\n\r\n" + b"text\r\n" * 1000
    envelope = b"MAIL FROM:<a@client.test>\r\nRCPT TO:<once@example.test>\r\n"
    try:
        with ThreadPoolExecutor() as pool, closing(open_smtp(world, 2525)) as smtp:
            smtp.ehlo()
            smtp.send(envelope + b"BDAT %d LAST\r\n" % len(text) + text)
            moved = pool.submit(switch, world)
            assert [smtp.getreply()[0] for _ in range(3)] == [250] * 3
        moved.result()
    finally:
        node.run("postconf -MX 2525/inet; systemctl stop slow-filter")
    world.apply(source, interrupt=True)


def test_a_long_queue_is_not_flushed(world: World) -> None:
    former = world.nodes[world.active]
    former.run("postconf -e defer_transports=lmtp in_flow_delay=0; postfix reload")
    former.run("smtp-source -d -s 10 -m 1001 -f a@example.test -t backlog@example.test 127.0.0.1:25", timeout_s=120)
    count = "find /srv/mail/queue/deferred -type f | wc -l"
    world.until(lambda: int(former.run(count).stdout) > 1000, 30, "all mail is deferred")
    former.run("postconf -X defer_transports in_flow_delay")
    switch(world)
    active = world.nodes[world.active]
    attempt = send(world.lab, (world.lab.addresses.vip, 25), 0.1)
    world.until(lambda: not undelivered(world.lab, world.active, [attempt]), 20, "a new mail is delivered")
    assert int(active.run(count).stdout) > 1000
    # Mail from the lab's other clients was deferred too, and must still arrive.
    active.run("grep -rl backlog@example.test /srv/mail/queue/deferred | xargs basename -a | postsuper -d - deferred")
    active.run("postqueue -f")


def test_removing_and_adding_the_drain_interrupts_nothing(world: World) -> None:
    source, epoch = world.source(), world.epoch()
    with closing(open_smtp(world)) as smtp:
        world.apply(source.replace(DRAIN, "").replace('["dovecot", "postfix"]', '["dovecot"]'), interrupt=True)
        world.apply(source)
        assert smtp.noop()[0] == 250
    assert world.epoch() == epoch and not world.failures() and not holds_connections(world, world.active)


def test_print_the_cost_of_the_drain(world: World) -> None:
    source = world.source()
    sources = {"without": source.replace(DRAIN, "").replace('["dovecot", "postfix"]', '["dovecot"]'), "with": source}
    found = {name: [] for name in sources}
    for name in [*sources] * 2:
        world.apply(sources[name], interrupt=True)
        for _ in range(max(1, ROUNDS // 12)):
            with world.probing("drain") as probe:
                began_ns = time.monotonic_ns()
                switch(world)
                assert probe.wait_until_up(("smtp", "imap"), 20)
            stamps = world.moves()[-1]["stamps"]
            gaps = (outage(probe.attempts(), service, began_ns).ms for service in ("smtp", "imap"))
            found[name].append((stamps["done"] - stamps["decided"], *gaps))
    for name, rows in found.items():
        print(
            f"{name} the drain, median ms of the move, without SMTP, without IMAP:",
            *map(median, zip(*rows, strict=True)),
        )

"""A real Postfix that sends to two equal MX hosts defers nothing in a planned move. HAMAIL_ROUNDS sets their number."""

import os
import re
import smtplib
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from tests.cluster.databases import PATIENCE_S
from tests.cluster.two_sites import TwoSites, two_sites
from tests.lab.cluster import MAIL_NODES, WITNESS
from tests.lab.instruments import netns, other
from tests.lab.kernel import in_netns

ROUNDS = int(os.environ.get("HAMAIL_ROUNDS", "2"))
INTERVAL_S = 0.4
# Postfix treats the addresses of one name as it treats MX hosts with equal preference. All its limits are the defaults.
SENDER = """
printf '%s mx.lab\\n' {} >>/etc/hosts; echo multi on >/etc/host.conf
postconf myhostname=sender.lab virtual_mailbox_domains= queue_directory=/var/spool/postfix relayhost=[mx.lab] \
    smtp_host_lookup=native smtp_dns_support_level=disabled maillog_file=/var/log/sender.log
postfix start
"""


@contextmanager
def sending(pair: TwoSites) -> Iterator[list[str]]:
    """Hand mail to the sending Postfix, which runs on the witness."""
    sent, done = [], threading.Event()

    def send() -> None:
        with in_netns(netns(pair.lab, WITNESS)), smtplib.SMTP("127.0.0.1", 25, "client.test", PATIENCE_S) as smtp:
            while not done.wait(INTERVAL_S):
                name = f"{len(sent)}@mx"
                smtp.sendmail("a@client.test", "mx@example.test", f"Message-ID: <{name}>\r\n\r\ntext\r\n")
                sent.append(name)

    (thread := threading.Thread(target=send)).start()
    try:
        yield sent
    finally:
        done.set()
        thread.join()


def test_no_mail_is_deferred_in_switchovers_and_in_standby() -> None:
    with two_sites() as pair:
        sender = pair.nodes[WITNESS]
        sender.run(SENDER.format(" ".join(map(pair.lab.addresses.v4, MAIL_NODES))))

        def logged(pattern: str) -> list[str]:
            return re.findall(pattern, sender.run("cat /var/log/sender.log").stdout)

        with sending(pair) as sent:
            for turn in range(ROUNDS):
                former, seen = pair.active, len(sent)
                pair.patiently(lambda seen=seen: len(logged("status=")) >= seen + 5, "mail flows")
                order = f"standby {former}" if turn % 2 else "switchover mail"
                pair.ctl(former, f"{order} --yes --force", timeout_s=PATIENCE_S)
                pair.until_active(other(former), PATIENCE_S)
                if turn % 2:
                    pair.ctl(former, f"unstandby {former}")
                pair.until_whole()
        pair.patiently(lambda: len(logged("status=")) >= len(sent), "the sender has tried every mail")
        deferred, delays = logged(".*status=(?!sent).*"), [float(delay) for delay in logged(r" delay=([\d.]+)")]
        print(f"{ROUNDS} moves: {len(deferred)} of {len(sent)} mails deferred; the slowest took {max(delays)} s")
        assert not deferred, "\n".join([pair.story(), *logged(".*smtp.*(?:connect|status).*")])
        assert len(set(logged(r"relay=mx.lab\[(.*?)\]"))) == len(MAIL_NODES)

        def delivered() -> list[str]:
            return pair.nodes[pair.active].run("grep -rhoa '[0-9]*@mx' /srv/mail/box/mx*/new").stdout.split()

        pair.patiently(lambda: set(sent) <= set(delivered()), "all mail is in the mailbox")
        print(f"{len(delivered()) - len(sent)} mails were delivered twice")
        assert not any("hamail_drain" in pair.nodes[name].run("nft list tables").stdout for name in MAIL_NODES)

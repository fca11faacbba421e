"""The parts of the bench that need a large server: a million mails, and a thousand IMAP clients.

Each boots a lab of its own, and runs only where it is named (`make bench PARTS=mails,clients`).
"""

import time
from functools import partial
from statistics import median

from tests.lab import bench_costs, cluster, imap_crowd, instruments, moves
from tests.lab.bench_clients import PATIENCE_S, Figures, until
from tests.lab.bench_costs import Meter, switch
from tests.lab.lab import LabError

USERS = 1000
MAILS_EACH = 1000
QUEUED = 20_000
LUN_BYTES = 24 << 30  # The image is sparse. Its size gives the file system enough inodes.
FILL_S = 1800

FILL_MAILBOXES = f"""
import os
os.setgid(8), os.setuid(8)
for user in range({USERS}):
    for part in ("tmp", "new", "cur"):
        os.makedirs(f"/srv/mail/box/user{{user}}@example.test/{{part}}")
    os.chdir(f"/srv/mail/box/user{{user}}@example.test/cur")
    for number in range({MAILS_EACH}):
        with open(f"{{1700000000 + number}}.M{{user}}.mail,S=18:2,S", "w") as mail:
            mail.write("Subject: old\\n\\ntext")
"""
# Mail for far.test cannot be delivered, as when a large provider is unreachable.
DEFER = "postconf -e relay_domains=far.test 'transport_maps=inline:{far.test=relay:[127.0.0.1]:9}' in_flow_delay=0"
FILL_QUEUE = f"smtp-source -d -s 20 -m {QUEUED} -l 2000 -f a@example.test -t b@far.test 127.0.0.1:25"
COUNT_QUEUE = "cd /srv/mail/queue; find incoming active deferred -type f | wc -l"
MANY_SESSIONS = """
default_client_limit = 5000
default_process_limit = 2500
service imap {
  process_limit = 2500
}
"""


def mails(meter: Meter) -> Figures:
    """Outages and idle costs with a million mails on the disk and 20,000 in the queue."""
    lab = meter.lab
    lab.up(lun_bytes=LUN_BYTES, volatile=False)
    active = lab.wait_healthy(PATIENCE_S)
    for node in cluster.MAIL_NODES:
        lab.run(node, DEFER)
    lab.run(active, "postfix reload")
    lab.run(active, FILL_QUEUE, timeout_s=FILL_S)
    lab.run(active, ["python3", "-c", FILL_MAILBOXES], timeout_s=FILL_S)
    lab.run(active, "sync -f /srv/mail", timeout_s=FILL_S)
    yield from bench_costs.idle(meter)
    yield from bench_costs.cuts(meter)
    yield from bench_costs.switchovers(meter)
    active = lab.wait_healthy(PATIENCE_S)
    try:  # A mail that Postfix moves during the count is missed or counted twice.
        until(lambda: int(lab.run(active, COUNT_QUEUE).stdout) == QUEUED, f"the queue has its {QUEUED} mails")
    finally:
        yield "mails in the queue afterwards", int(lab.run(active, COUNT_QUEUE).stdout)


def clients(meter: Meter) -> Figures:
    """Outages with a thousand IMAP clients in IDLE, and the time until all of them have their INBOX open again."""
    lab = meter.lab
    lab.up(lun_bytes=LUN_BYTES, volatile=False)
    for node in cluster.MAIL_NODES:
        lab.nodes[node].run("cat >>/etc/dovecot/dovecot.conf", input=MANY_SESSIONS)
    switch(lab, lab.wait_healthy(PATIENCE_S))
    path = meter.build / "imap-crowd.txt"
    with imap_crowd.Crowd(instruments.netns(lab, "client"), lab.addresses.vip, USERS, path) as crowd:
        all_back_ns = partial(crowd.all_ns, imap_crowd.Event.IDLE)
        until(lambda: all_back_ns(0), "all clients have logged in")
        yield from bench_costs.idle(meter)
        for what, fault in (("power cut", lab.cut), ("switchover", partial(switch, lab))):
            runs = []
            for _ in range(meter.runs):
                lab.restore()
                active, before = lab.wait_healthy(PATIENCE_S), moves.latest(lab)
                began_ns = time.monotonic_ns()
                smtp_ms, imap_ms = meter.outage(partial(fault, active))
                until(partial(all_back_ns, began_ns), "all clients are back")
                runs.append((smtp_ms, imap_ms, (all_back_ns(began_ns) - began_ns) / 1e6))
                if len(made := moves.since(lab, before)) != 1:
                    raise LabError(f"a {what} has caused {len(made)} moves")
            for name, values in zip(("SMTP outage", "IMAP outage", "all clients back"), zip(*runs), strict=True):
                yield f"{what}, {name}, ms", median(values)


PARTS = {"mails": mails, "clients": clients}

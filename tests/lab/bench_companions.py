"""The part of the bench that times switchovers with rspamd, Redis, LDAP and webmail, and without them.

`init` sets up both pairs. The part runs only where it is named (`make bench PARTS=companions`).
"""

import time
from functools import partial

from tests.cluster.mail_services.whole_server import DISK_BYTES
from tests.lab import instruments, ordinary, profile
from tests.lab.bench_clients import REST_S, Figures
from tests.lab.bench_costs import Meter, switch
from tests.lab.bench_results import outage
from tests.profiles import administrator

PROBE_EVERY_MS = 100  # With Debian's settings, Dovecot starts a process for each connection.
SERVERS = {"without other services": "maildir", "with other services": "webmail"}


def companions(meter: Meter) -> Figures:
    for label, name in SERVERS.items():
        yield from _switchovers(meter, label, profile.load(name))


def _switchovers(meter: Meter, label: str, server: profile.Profile) -> Figures:
    lab = meter.lab
    furnish = partial(ordinary.furnish, lab, profile=server)
    lab.up(hamail=False, furnish=furnish, profile=server, lun_bytes=DISK_BYTES, volatile=False)
    lab.run("n1", "mkfs.ext4 -q -F -i 4096 /dev/lun")
    ordinary.wait_for_filters(lab.nodes["n1"], server)
    administrator.make_pair(lab, server, options=["--detection", "5s", "--service", "all"])

    for _ in range(meter.runs):
        active = lab.active()
        administrator.wait_for_status(lab, active)
        time.sleep(REST_S)
        outages_ms = meter.outage(partial(switch, lab, active), PROBE_EVERY_MS)
        for service, gap_ms in zip(instruments.SERVICES, outages_ms, strict=True):
            yield outage(f"switchover {label}", service), gap_ms


PARTS = {"companions": companions}

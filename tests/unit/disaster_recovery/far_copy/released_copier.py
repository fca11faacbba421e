"""Copies a room's mail once, and prints the facts. `test_released_far_server.py` runs this with the source of 0.5.0.

The arguments are the mount point and the far server. The input is the cluster's configuration.
"""

import os
import sys
from pathlib import Path

import msgspec

from hamail.admin.mail_store.store import Store
from hamail.config.cluster import parse_cluster
from hamail.disaster_recovery.far_copy import account_refresh, changes, copier, link
from hamail.disaster_recovery.far_copy.readiness.periodic_test import RegularTest
from hamail.system.errors import HamailError


def copy(mount, server):
    source = sys.stdin.read()
    spec = parse_cluster(source, "cluster.toml")
    store = Store(cluster=spec.name, group=spec.groups["mail"], mounts=(Path(mount),), source=source)
    changes.FRESH_NS = 0  # The test does not change a mailbox while it is being copied.
    account_refresh.run_accounts = lambda _: ""
    RegularTest.advance = lambda *_: None
    released = copier.Copier(store, server, 2)
    try:
        with link.connect(store, server) as session:
            released.connect(session)
            return released.settle(session)
    except HamailError as error:
        return copier.facts_after_error(released.facts, error)


if __name__ == "__main__":
    print(msgspec.json.encode(copy(*sys.argv[1:])).decode(), flush=True)
    os._exit(0)  # Its threads would wait for their sessions.

"""Reads the lease renewals that the executor records for a group with `requires = "copies"`.

The previously active node of such a group is not switched off, so it may wake up and compete for the floating address.
The clock of a paused machine stands still, and its lease then seems to be valid. Only a new renewal shows that a node
still has the group.

A lease is the time-limited permission, given by a majority of the nodes, to run a group.
"""

import time

from hamail.core.model.resource_reports import LEASE_FILE_PREFIX, LeaseTerms
from hamail.ocf import unit_inhibit
from hamail.ocf.agent import Call
from hamail.system.processes import boottime_s
from hamail.system.stored_records import HintRecord

POLL_S = 0.02
RESERVE_S = 2.0  # The part of the action's time that a wait leaves unused.
NOT_RENEWED = "this node cannot renew its lease, and may have been replaced"

_LEASE = HintRecord(LeaseTerms)


def terms(call: Call) -> LeaseTerms | None:
    """Return the terms of the latest renewal, or None if the group does not rely on its copies."""
    lease_terms = _LEASE.read(unit_inhibit.FOLDER / f"{LEASE_FILE_PREFIX}{call.meta('hamail_group')}")
    return lease_terms if lease_terms and lease_terms.epoch == call.epoch else None


def is_peer_absent(call: Call) -> bool:
    """True if the previously active node has not rejoined yet."""
    lease_terms = terms(call)
    return lease_terms is not None and bool(lease_terms.absent)


def absent_macs(call: Call) -> set[bytes]:
    """Return the MAC addresses of the former owner, for as long as it has not rejoined."""
    lease_terms = terms(call)
    if not lease_terms:
        return set()
    return {bytes.fromhex(mac) for macs in lease_terms.absent.values() for mac in macs}


def wait_for_renewal(call: Call, limit_s: float = 0.0) -> bool:
    """Wait for a renewal that hamaild requests from now on. Return False if none comes in time.

    The limit is `limit_s`, or else the action's remaining time. A group without recorded renewals gives True at once.
    """
    began_s = boottime_s()
    limit_s = limit_s or call.remaining_s(RESERVE_S)
    while (lease_terms := terms(call)) is not None and lease_terms.requested_ns / 1e9 <= began_s:
        if boottime_s() - began_s >= limit_s:
            return False
        time.sleep(POLL_S)
    return True

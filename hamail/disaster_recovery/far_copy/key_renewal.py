"""Replaces the cluster's key for the far server after a node was revoked, replaced or removed.

The key lies on the storage, so every machine that has run the group may have a copy of it.
"""

import os
import sys
from pathlib import Path

from hamail.admin import revoked_nodes
from hamail.admin.mail_store.store import Store
from hamail.admin.ssh import keys
from hamail.admin.ssh.session import Session, SessionRequest
from hamail.api.client import ControlClient, ControlError
from hamail.disaster_recovery.far_copy import link
from hamail.disaster_recovery.far_copy.enrolment import KEY_COMMENT, KEY_PATTERN
from hamail.disaster_recovery.far_copy.protocol import SHORT_BYTES
from hamail.disaster_recovery.far_copy.state import FarState
from hamail.system.disk import RealDisk
from hamail.system.errors import SetupError
from hamail.system.host import Host
from hamail.system.processes import boottime_s

# The far server accepts exactly these public keys from now on.
ACCEPT_KEYS = SessionRequest[[list[str]], None]("accept_keys", answer_bytes_max=SHORT_BYTES)
CHECK_S = 60.0  # How often the copier checks for a revocation.
NEXT_KEY = "key.next"  # The file of the new key until it replaces the old one.


def accept_keys(state: FarState, public_keys: list[str]) -> None:
    """Answer the request on the far server. Each key can only run the gate."""
    if len(public_keys) not in (1, 2):
        raise SetupError("the cluster has one key, or two while it replaces that")
    lines = [keys.authorized_line(key, command=f"sh {state.folder}/gate", comment=KEY_COMMENT) for key in public_keys]
    keys.replace_lines(state.machine.path(keys.AUTHORIZED_KEYS), KEY_PATTERN, "\n".join(lines))


def last_revocation(cluster: ControlClient) -> int:
    """Return the Unix time of the latest revocation of any node, or 0 if there was none."""
    state = cluster.state()
    return max(revoked_nodes.known_revocations(Host(), state.spec.name, state.roster.retired).values(), default=0)


def key_to_enrol(store: Store, revocation: int) -> str:
    """Return the public key for `far add`. A key that is older than the revocation is dropped first."""
    key = link.own_folder(store) / link.KEY
    if revoked_nodes.is_older(key, revocation):
        key.unlink()
    public_key = keys.ensure_key(key)
    if revoked_nodes.is_older(key, revocation):
        revoked_nodes.mark_as_newer(key, revocation)
    return public_key


def renew_key(key: Path, session: Session, revocation: int) -> None:
    """Replace the key with a new one, here and on the far server.

    The far server accepts the stored key at every moment. After an interruption, that key still looks old, so the
    renewal is repeated.
    """
    next_key = key.with_name(NEXT_KEY)
    next_key.unlink(missing_ok=True)
    public_key = keys.ensure_key(next_key)
    os.utime(next_key, (0, 0))  # The new key counts as outdated until the last line marks it as newer.
    session.ask(ACCEPT_KEYS, [keys.ensure_key(key), public_key])
    next_key.replace(key)
    RealDisk().sync_directory(key.parent)
    session.ask(ACCEPT_KEYS, [public_key])
    revoked_nodes.mark_as_newer(key, revocation)


class KeyWatch:
    """Renews the key when it is older than the last revocation. The copier has one for each session."""

    def __init__(self, store: Store, cluster: ControlClient) -> None:
        self._key = link.folder_path(store) / link.KEY
        self._cluster = cluster
        self._due_s = 0.0

    def advance(self, session: Session) -> None:
        if boottime_s() < self._due_s:
            return
        self._due_s = boottime_s() + CHECK_S
        try:
            revocation = last_revocation(self._cluster)
        except ControlError:
            return  # Mail is copied even while hamaild restarts.
        if not revoked_nodes.is_older(self._key, revocation):
            return
        renew_key(self._key, session, revocation)
        sys.stderr.write("The key for the far server was replaced, because a former node may have had it.\n")

"""Sets up and removes the trust between mail servers, and names the files and units that belong to sync.

Two servers exchange introductions, which hold a node's names, its key for sync and its host key. Only root hands an
introduction over.
"""

import re
import shutil
import socket
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hamail.admin.revoked_nodes import NO_REVOCATIONS, Revocations, is_older, mark_as_newer
from hamail.admin.ssh import keys
from hamail.core.model.base import NAME_PATTERN
from hamail.entry_points import EntryPoint
from hamail.services.base.setup_host import Machine
from hamail.services.shared_settings import shared_files
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import SetupError
from hamail.system.programs import read_head

STATE = Path("/var/lib/hamail-sync")
JOURNAL = STATE / "unfinished.json"
REVOKED_KEYS = STATE / "revoked_keys"  # The keys of other servers that are never trusted again.
KNOWN_HOSTS = shared_files.KNOWN_HOSTS
RUN = Path("/run/hamail-sync")
PENDING = Path("/run/hamail-executor/sync-pending")  # If this file stays, hamaild warns that automatic sync fails.
HOOK = "/etc/letsencrypt/renewal-hooks/deploy/hamail-sync"
TIMER = "hamail-sync.timer"
SERVICE = "hamail-sync.service"
FINISH = "hamail-sync-finish.service"
HOOK_SCRIPT = """#!/bin/sh
# Written by `hamailctl sync enable`. It hands a renewed certificate to the other mail servers.
[ -x /usr/bin/hamailctl ] || exit 0
systemctl try-reload-or-restart postfix dovecot
exec /usr/bin/hamailctl sync --from-here --only "$RENEWED_LINEAGE" --force --yes
"""
INTRODUCTION_PREFIX = "hamail-sync:"
JOIN_COMMENT = "hamail-join:"  # It marks the key of a join token in authorized_keys. That key can set up sync.
# The forced command of a key has this variable if the node's name had been revoked before the key was trusted.
SINCE = "HAMAIL_SYNC_SINCE"
_KEY = "[A-Za-z0-9+/]{68}"  # A public Ed25519 key in Base64.
# Matches "hamail-sync:NODE:HOSTNAME:KEY:HOST_KEY".
_INTRODUCTION = re.compile(
    rf"{INTRODUCTION_PREFIX}(?P<node>{NAME_PATTERN}):(?P<hostname>[\w.-]+):(?P<key>{_KEY}):(?P<host_key>{_KEY})"
)
# Matches a line that `trust` has written to authorized_keys, which ends with "ssh-ed25519 KEY hamail-sync:NODE".
_TRUSTED_KEY = re.compile(
    rf"(?m)^(?!#).*?(?:{SINCE}=(?P<since>\d+) .*)?ssh-ed25519 (?P<key>\S+) hamail-sync:(?P<node>\S+)$"
)


class TrustedKey(NamedTuple):
    """Another node's key for sync, as authorized_keys has it."""

    key: str
    since: int  # The number of the node's last revocation before the key was trusted, or 0 if none is noted.


class Introduction(NamedTuple):
    """The name and the keys with which a server introduces itself to another for sync.

    Both keys are public Ed25519 keys, without the name of their type.
    """

    node: str
    hostname: str
    key: str
    host_key: str

    def __str__(self) -> str:
        return INTRODUCTION_PREFIX + ":".join(self)


def find_introduction(text: str) -> Introduction | None:
    match = _INTRODUCTION.search(text)
    return Introduction(**match.groupdict()) if match else None


def state_folder(machine: Machine) -> Path:
    return machine.path(str(STATE))


def host_key(machine: Machine) -> str:
    """Return this machine's public SSH host key. Raises SetupError if the machine has no SSH server."""
    words = read_head(machine.path(str(keys.HOST_KEY))).split()
    if len(words) < 2:
        hint = "Install it: apt install openssh-server"
        raise SetupError(f"sync needs SSH, and the host key {keys.HOST_KEY}", hint)
    return words[1]


def own_introduction(machine: Machine, node: str, revocations: Revocations = NO_REVOCATIONS) -> Introduction:
    """Return this node's introduction. A key for sync is made, unless one is newer than the node's last revocation."""
    folder = state_folder(machine)
    folder.mkdir(0o700, exist_ok=True)
    revocation = revocations.get(node, 0)
    if is_older(folder / "key", revocation):
        (folder / "key").unlink()
    public_key = keys.ensure_key(folder / "key")
    # The key is new now. If it still looks older than the revocation, this node's clock is behind.
    if is_older(folder / "key", revocation):
        mark_as_newer(folder / "key", revocation)
    # Sync's history of changes identifies this installation by a checksum of key.pub, so a correct file is left alone.
    if not read_head(folder / "key.pub").startswith(public_key):
        write_atomically(RealDisk(), folder / "key.pub", f"{public_key}\n".encode())
    return Introduction(node, socket.gethostname(), public_key.split()[1], host_key(machine))


def trusted_keys(machine: Machine) -> dict[str, TrustedKey]:
    lines = _TRUSTED_KEY.finditer(read_head(machine.path(keys.AUTHORIZED_KEYS)))
    return {line["node"]: TrustedKey(line["key"], int(line["since"] or 0)) for line in lines}


def has_host_key_of(machine: Machine, node: str) -> bool:
    return f"hamail-{node} " in read_head(state_folder(machine) / KNOWN_HOSTS.name)


def end_revoked_trust(machine: Machine, revocations: Revocations) -> None:
    """Remove the keys that were trusted before their nodes were revoked. Raises SetupError if one has to stay."""
    for node, trusted in trusted_keys(machine).items():
        revocation = revocations.get(node, 0)
        if trusted.since >= revocation:
            continue  # The node was never revoked, or this key was trusted afterwards.
        # Older versions of hamail noted no number, even for a key that they trusted after a revocation. But they wrote
        # known_hosts at the same time, so the key stays if that file is newer than the revocation.
        known_hosts = state_folder(machine) / KNOWN_HOSTS.name
        if not trusted.since and known_hosts.exists() and not is_older(known_hosts, revocation):
            continue
        with suppress(OSError):  # A full disk must not keep the key in place.
            keys.replace_lines(machine.path(str(REVOKED_KEYS)), f"^{re.escape(trusted.key)}$", trusted.key)
        try:
            keys.replace_lines(machine.path(keys.AUTHORIZED_KEYS), f" hamail-sync:{re.escape(node)}$")
        except OSError as error:
            problem = f"the key of the revoked {node} cannot be removed from {keys.AUTHORIZED_KEYS}: {error.strerror}"
            raise SetupError(problem, f"Remove the line that ends with hamail-sync:{node}") from None


def _require_new_key(machine: Machine, other: Introduction, revocations: Revocations) -> None:
    """Raise SetupError if a machine had this key when it was revoked."""
    end_revoked_trust(machine, revocations)
    if other.key in read_head(machine.path(str(REVOKED_KEYS))).split():
        raise SetupError(
            f"{other.node} still has the key for sync from before its revocation",
            f"Run hamailctl sync disable on {other.node}, and then repeat this command",
        )


def trust(machine: Machine, other: Introduction, revocations: Revocations = NO_REVOCATIONS) -> None:
    """Let another node sync with this one. Its earlier key is replaced, and so is an earlier name of its key."""
    _require_new_key(machine, other, revocations)
    machine.systemd.enable(FINISH)  # It must be there before the first file can arrive.
    forced_command = " ".join(EntryPoint.PEER.installed(other.node))
    if other.node in revocations:
        forced_command = f"env {SINCE}={revocations[other.node]} {forced_command}"
    comment = f"hamail-sync:{other.node}"
    line = keys.authorized_line(f"ssh-ed25519 {other.key}", command=forced_command, comment=comment)
    keys.replace_lines(machine.path(keys.AUTHORIZED_KEYS), rf" {re.escape(other.key)} | {re.escape(comment)}$", line)
    alias = f"hamail-{other.node}"
    line = f"{alias} ssh-ed25519 {other.host_key} {other.hostname}"
    keys.replace_lines(state_folder(machine) / KNOWN_HOSTS.name, f"^{re.escape(alias)} ", line)


def set_triggers(machine: Machine, *, automatic: bool) -> None:
    """Install certbot's hook, and turn automatic sync on or off."""
    hook = machine.path(HOOK)
    hook.parent.mkdir(parents=True, exist_ok=True)
    write_atomically(RealDisk(), hook, HOOK_SCRIPT.encode(), mode=0o755)
    if automatic:
        machine.systemd.enable(TIMER, now=True)
    else:
        machine.systemd.disable(TIMER, now=True)
    machine.systemd.stop(SERVICE)
    for file in (PENDING, RUN / "turns"):  # If the timer is on, it now starts a new attempt.
        machine.path(str(file)).unlink(missing_ok=True)


def disable(machine: Machine) -> None:
    """Remove everything that `sync enable` has set up. The backups stay. This can be repeated after an interruption."""
    keys.replace_lines(machine.path(keys.AUTHORIZED_KEYS), rf" {JOIN_COMMENT}\w+$")
    folder = state_folder(machine)
    if not folder.exists():
        return
    keys.replace_lines(machine.path(keys.AUTHORIZED_KEYS), r" hamail-sync:\S+$")
    machine.systemd.disable(TIMER, FINISH, now=True)
    machine.systemd.stop(SERVICE)
    machine.systemd.start(FINISH)  # Otherwise half of an interrupted sync would stay in place.
    for file in (HOOK, str(PENDING)):
        machine.path(file).unlink(missing_ok=True)
    shutil.rmtree(folder)

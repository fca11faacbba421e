"""Computes fingerprints of this node's keys and secrets, so that they can be compared without being revealed.

This runs every few minutes, so it imports very little.
"""

import hashlib
import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import msgspec

from hamail.core.model.protection import Fingerprints, SecretFacts
from hamail.services.backup import secret_format
from hamail.system.programs import is_installed, read_head
from hamail.system.stored_records import HintRecord


def collect(notify_files: Iterable[Path], root: Path = Path("/")) -> SecretFacts:
    """Return the fingerprints that this node reports. `notify_files` are the secrets of notification channels."""
    return SecretFacts(
        machine=_digest("hamail", read_head(root / "etc/machine-id")),
        sync_keys=_own_sync_keys(root),
        sync_trusts=_trusted_sync_keys(root),
        syncs_automatically=(root / "etc/systemd/system/timers.target.wants/hamail-sync.timer").is_symlink(),
        has_restic=is_installed("restic"),
        backups=_backup_secrets(root),
        # Use the modification time, because a digest of the content would help to guess a weak password.
        notify={str(file): f"{file.stat().st_mtime_ns:x}" for file in notify_files if file.exists()},
        needs_ca=(root / "etc/hamail/pki/node.pem").exists() and not (root / "etc/hamail/pki/node.key").exists(),
        ca=of_ca(root / "var/lib/hamail-issuer"),
    )


def _digest(*parts: str) -> str:
    return hashlib.sha256("\n".join(parts).encode()).hexdigest()[:16]


def _own_sync_keys(root: Path) -> str:
    """Return one fingerprint of this node's sync key and SSH host key, or "" if it has no sync key."""
    # A key file has "TYPE KEY COMMENT". These slices hold the key, or nothing if the file is missing.
    key = read_head(root / "var/lib/hamail-sync/key.pub").split()[1:2]
    host_key = read_head(root / "etc/ssh/ssh_host_ed25519_key.pub").split()[1:2]
    return _digest(*key, *host_key) if (root / "var/lib/hamail-sync/key").exists() else ""


def _trusted_sync_keys(root: Path) -> Fingerprints:
    """Return the same fingerprint for each node whose sync key and host key this machine accepts."""
    known_hosts = read_head(root / "var/lib/hamail-sync/known_hosts")
    # A line looks like "hamail-NODE ssh-ed25519 KEY".
    host_keys = dict(re.findall(r"(?m)^hamail-(\S+) ssh-ed25519 (\S+)", known_hosts))
    authorized_keys = read_head(root / "root/.ssh/authorized_keys")
    # A line ends with "ssh-ed25519 KEY hamail-sync:NODE".
    accepted = re.findall(r"(?m)^[^#\n]* ssh-ed25519 (\S+) hamail-sync:(\S+)$", authorized_keys)
    return {node: _digest(key, host_keys[node]) for key, node in accepted if node in host_keys}


def _backup_secrets(root: Path) -> Fingerprints:
    digests = {}
    for file in sorted((root / "etc/hamail/secrets").glob("backup*")):
        if not file.suffix:  # The others are drafts and replaced secrets.
            with suppress(secret_format.BadSecret):
                digests[file.name] = secret_format.digest_of(secret_format.read(file))
    return digests


class _CaState(msgspec.Struct):
    """The parts of `hamail.pki.ca_store.CaState` whose change makes a saved copy outdated. A renewal does not."""

    certifies: str  # The folder of the CA that issues certificates.
    trusted: list[str]  # The folders of all trusted CAs.
    statement: str = ""  # The signed list of revocations.


_CA_STATE = HintRecord(_CaState)


def of_ca(folder: Path) -> str:
    """Return a fingerprint of the CA in the folder, or "" if there is none."""
    state = _CA_STATE.decode(read_head(folder / "state.json").encode())
    if state is None:
        return ""
    certificates = [read_head(folder / name / "ca.pem") for name in state.trusted]
    return _digest(state.certifies, state.statement, *certificates)

"""Stores the cluster's CA in a folder: its keys, which CA is in use, and the certificates that the nodes have.

Replacing the CA at once would lock out the nodes that do not trust the new one yet. So it is replaced in phases, and
the next phase begins only when every node has completed the previous one:

- settled: There is one CA. All nodes trust it and have a certificate from it.
- introducing: The nodes learn to trust a second CA as well. The first still issues the certificates.
- changing: The second CA issues the certificates. Both are trusted until every node has one from the second.
"""

import contextlib
import shutil
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from enum import StrEnum
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from msgspec import Struct
from msgspec.structs import replace

from hamail.core.model.base import NodeName, serial_issue_number
from hamail.pki.authority import (
    AUTHORITY_DAYS,
    CA_CERTIFICATE,
    SECRET_MODE,
    Authority,
    PkiError,
    create_authority,
    load_authority,
    load_certificate,
    make_folder,
    public_pem,
    read,
    sign_node_certificate,
    write,
)
from hamail.pki.revocations import NODES_MAX, sign_statement
from hamail.system.disk import DiskFile, RealDisk
from hamail.system.stored_records import EssentialRecord, UnusableRecord

STATE_FILE = "state.json"
# This file is locked during changes, because both the issuer service and root's commands write the CA's state.
LOCK_FILE = "lock"
LOCK_TRIES = 50
LOCK_PAUSE_S = 0.1


class CertificateHistory(Struct, frozen=True, kw_only=True):
    """The serials of a node's two latest certificates, in hexadecimal.

    Older certificates are refused, because only an impostor or a node restored from a backup would present them. The
    `newest` certificate may get lost on its way to the node, so the previous certificate (`before`) stays valid until
    the node has presented `newest`.
    """

    newest: str = ""
    before: str = ""
    # When the newest certificate was issued, in ISO 8601. This and the following fields are only for display.
    issued_at: str = ""
    # When a client first presented a certificate that had already been replaced, or "" if none has.
    misused_at: str = ""
    misused_from: str = ""

    def accepts(self, serial: int) -> bool:
        """True if the certificate with this serial has not been replaced. An empty history accepts any certificate.

        A certificate that is newer than `newest` is accepted too, because such a certificate shows that this history
        was restored from an older backup.
        """
        if not self.newest:
            return True
        if _hex_serial(serial) in (self.newest, self.before):
            return True
        return serial_issue_number(serial) > serial_issue_number(int(self.newest, 16))

    def after_presented(self, serial: int) -> "CertificateHistory":
        """Return the history after the node has presented an accepted certificate."""
        if _hex_serial(serial) == self.before:  # The node has not received `newest`, so both stay valid.
            return self
        if _hex_serial(serial) == self.newest:  # The node has `newest`, so `before` is refused from now on.
            return self if not self.before else replace(self, before="")
        # The history is empty or outdated, so it begins again with this certificate.
        return CertificateHistory(newest=_hex_serial(serial))

    def after_issued(self, serial: int, at: str) -> "CertificateHistory":
        """Return the history after a new certificate is issued to the node, or to a machine that replaces it."""
        return CertificateHistory(newest=_hex_serial(serial), before=self.before or self.newest, issued_at=at)

    def after_misuse(self, at: str, host: str) -> "CertificateHistory":
        """Return the history after `host` has presented a replaced certificate. Only the first case is kept."""
        return self if self.misused_at else replace(self, misused_at=at, misused_from=host)


def _hex_serial(serial: int) -> str:
    return f"{serial:x}"


class CertificateStatus(StrEnum):
    """The issuer's verdict on a correctly signed node certificate."""

    GOOD = "good"
    OLD = "old"  # A newer certificate has replaced this certificate.
    REVOKED = "revoked"


class RotationPhase(StrEnum):
    """The phases of replacing the CA, which the module's docstring describes."""

    SETTLED = "settled"
    INTRODUCING = "introducing"
    CHANGING = "changing"


class NodeCertificateReport(Struct, frozen=True, kw_only=True):
    """What a node reported about its certificates when it last contacted the issuer. CAs are given as fingerprints."""

    trusts: tuple[str, ...] = ()
    certified_by: str = ""
    expires: str = ""  # When the node's certificate expires, in ISO 8601, for display.
    at: str = ""  # When the node sent this report, in ISO 8601, for display.


class Revocation(Struct, frozen=True, kw_only=True):
    """Revokes a node's certificates whose sequence number is less than `below`. The other fields are for display."""

    below: int
    reason: str
    at: str


class CaState(Struct, frozen=True, kw_only=True):
    """The content of state.json. Each CA has its own folder, numbered 1, 2, ... in the order of creation."""

    cluster: str
    phase: RotationPhase = RotationPhase.SETTLED
    certifies: str = "1"  # The folder of the CA that issues certificates.
    trusted: tuple[str, ...] = ("1",)  # The folders of all trusted CAs, oldest first.
    made: int = 1  # The number of CAs that have been created so far.
    joined: tuple[NodeName, ...] = ()  # The nodes that have completed their set-up.
    holdings: dict[NodeName, NodeCertificateReport] = {}  # Each node's latest report.
    # The two latest certificates of each node. A node has no entry if its certificate was issued before hamail began to
    # keep these records.
    lines: dict[NodeName, CertificateHistory] = {}
    issued: int = 0  # The highest sequence number given to a certificate; see `core.model.base.serial_issue_number`.
    revoked: dict[NodeName, Revocation] = {}
    # The revocations in `revoked` as a text that the issuing CA has signed. This text is distributed to the nodes.
    statement: str = ""


_STATE = EssentialRecord(CaState, "Put back the folder of the CA from a copy", indented=True)


def fingerprint(certificate: x509.Certificate) -> str:
    return certificate.fingerprint(hashes.SHA256()).hex()


class CaStore:
    """The folder that holds the cluster's CA. Every method may raise PkiError, and has then changed nothing."""

    def __init__(self, folder: Path, wall: Callable[[], datetime] = lambda: datetime.now(UTC)) -> None:
        self.folder = folder
        self._wall = wall

    def create(self, cluster: str, *, days: int = AUTHORITY_DAYS) -> None:
        if self.exists:
            raise PkiError(f"{self.folder}: already contains a CA")
        make_folder(self.folder)
        create_authority(self.folder / "1", cluster, days=days)
        self._save(CaState(cluster=cluster))

    @property
    def exists(self) -> bool:
        return (self.folder / STATE_FILE).exists()

    @property
    def state(self) -> CaState:
        try:
            return _STATE.decode(read(self.folder / STATE_FILE), self.folder / STATE_FILE)
        except UnusableRecord as error:
            raise PkiError(error.reason, error.hint) from error

    def authority(self) -> Authority:
        """Return the CA that currently issues certificates."""
        return load_authority(self.folder / self.state.certifies)

    def trusted_certificates(self) -> tuple[x509.Certificate, ...]:
        return tuple(self._certificate(name) for name in self.state.trusted)

    def bundle(self) -> str:
        """Return the content of a node's `ca.pem`: all trusted CAs as PEM, followed by the revocation statement."""
        return (
            "".join(public_pem(certificate).decode() for certificate in self.trusted_certificates())
            + self.state.statement
        )

    def record_joined(self, node: NodeName) -> None:
        with self._locked_state() as state:
            if node not in state.joined:
                self._save(replace(state, joined=(*state.joined, node)))

    def record_report(self, node: NodeName, holding: NodeCertificateReport) -> None:
        with self._locked_state() as state:
            self._save(replace(state, holdings={**state.holdings, node: holding}))

    def certify(self, node: NodeName, key: ec.EllipticCurvePublicKey, *, days: int) -> x509.Certificate:
        """Issue and record a new certificate for the node.

        The previous one stays valid if the node never gets this one.
        """
        with self._locked_state() as state:
            now = self._wall()
            # The sequence number is at least the Unix time, so that a CA restored from a backup does not reuse numbers.
            number = max(state.issued + 1, int(now.timestamp()))
            certificate = sign_node_certificate(self.authority(), node, key, days=days, number=number)
            history = state.lines.get(node, CertificateHistory()).after_issued(
                certificate.serial_number, now.isoformat(timespec="seconds")
            )
            self._save(replace(state, lines={**state.lines, node: history}, issued=number))
            return certificate

    def record_presented(self, node: NodeName, serial: int, host: str) -> CertificateStatus:
        """Record that a client at `host` has authenticated with this certificate of the node, and return its status."""
        with self._locked_state() as state:
            first_valid_number = state.revoked[node].below if node in state.revoked else 0
            if serial_issue_number(serial) < first_valid_number:
                return CertificateStatus.REVOKED
            history = state.lines.get(node, CertificateHistory())
            is_accepted = history.accepts(serial)
            if is_accepted:
                updated = history.after_presented(serial)
            else:
                updated = history.after_misuse(self._wall().isoformat(timespec="seconds"), host)
            if updated != history:
                self._save(replace(state, lines={**state.lines, node: updated}))
            return CertificateStatus.GOOD if is_accepted else CertificateStatus.OLD

    def revoke(self, node: NodeName, reason: str, *, at_least: int = 0) -> Revocation:
        """Revoke all certificates issued to the node so far, and drop their record. Later certificates are valid."""
        with self._locked_state() as state:
            if node not in state.revoked and len(state.revoked) >= NODES_MAX:
                raise PkiError(f"{NODES_MAX} nodes are already revoked, more than a cluster has")
            now = self._wall()
            # Compute the sequence number below which all certificates are revoked. It must exceed the current Unix
            # time, because certificates that were issued by hand use the Unix time as their sequence number.
            below = max(state.issued, int(now.timestamp()), at_least) + 1
            revocation = Revocation(below=below, reason=reason, at=now.isoformat(timespec="seconds"))
            lines = {name: line for name, line in state.lines.items() if name != node}
            revoked = {**state.revoked, node: revocation}
            self._save(self._with_signed_revocations(replace(state, revoked=revoked, lines=lines, issued=below)))
            return revocation

    def begin_rotation(self, *, days: int = AUTHORITY_DAYS) -> None:
        """Start replacing the CA by creating a new CA. From now on, the nodes must trust both CAs."""
        with self._locked_state() as state:
            if state.phase is not RotationPhase.SETTLED:
                raise PkiError(f"the CA is already being replaced ({state.phase}); see: hamailctl pki status")
            name = str(state.made + 1)
            # Remove any folder that an interrupted CA replacement has left.
            shutil.rmtree(self.folder / name, ignore_errors=True)
            create_authority(self.folder / name, state.cluster, days=days)
            trusted = (*state.trusted, name)
            self._save(replace(state, phase=RotationPhase.INTRODUCING, trusted=trusted, made=state.made + 1))

    def advance_rotation(self, nodes: tuple[NodeName, ...]) -> str:
        """Enter the next phase of a CA replacement if all `nodes` are ready.

        Return a message that describes the new phase, or "" if the phase has not changed.
        """
        with self._locked_state() as state:
            if state.phase is RotationPhase.SETTLED or self.waiting_for(nodes):
                return ""
            newest = state.trusted[-1]
            if state.phase is RotationPhase.INTRODUCING:
                self._save(
                    self._with_signed_revocations(replace(state, phase=RotationPhase.CHANGING, certifies=newest))
                )
                return "every node trusts the new CA, which issues all certificates from now on"
            self._save(self._with_signed_revocations(replace(state, phase=RotationPhase.SETTLED, trusted=(newest,))))
            for old in state.trusted[:-1]:
                shutil.rmtree(self.folder / old, ignore_errors=True)
            return "every node has a certificate from the new CA: the old one is no longer trusted, and its key is gone"

    def waiting_for(self, nodes: tuple[NodeName, ...]) -> tuple[NodeName, ...]:
        """Return the nodes that the current phase of a CA replacement still waits for. Revoked nodes are left out."""
        state = self.state
        if state.phase is RotationPhase.SETTLED:
            return ()
        nodes = tuple(node for node in nodes if node not in state.revoked or node in state.lines)
        newest = fingerprint(self._certificate(state.trusted[-1]))
        holdings = {node: state.holdings.get(node, NodeCertificateReport()) for node in nodes}
        if state.phase is RotationPhase.INTRODUCING:
            return tuple(node for node, holding in holdings.items() if newest not in holding.trusts)
        return tuple(node for node, holding in holdings.items() if holding.certified_by != newest)

    def _with_signed_revocations(self, state: CaState) -> CaState:
        """Return the state with its revocations newly signed by the issuing CA, which all nodes trust."""
        if not state.revoked:
            return state
        authority = load_authority(self.folder / state.certifies)
        below = {node: revocation.below for node, revocation in state.revoked.items()}
        return replace(state, statement=sign_statement(authority, below))

    def _certificate(self, name: str) -> x509.Certificate:
        return load_certificate(self.folder / name / CA_CERTIFICATE)

    @contextlib.contextmanager
    def _locked_state(self) -> Iterator[CaState]:
        """Lock the state against other processes, and yield its current content."""
        try:
            lock = self._lock()
        except OSError as error:
            raise PkiError(f"{self.folder / LOCK_FILE}: cannot be locked: {error.strerror}") from error
        try:
            yield self.state
        finally:
            lock.close()

    def _lock(self) -> DiskFile:
        for _ in range(LOCK_TRIES):
            with contextlib.suppress(BlockingIOError):
                return RealDisk().lock(self.folder / LOCK_FILE)
            time.sleep(LOCK_PAUSE_S)
        raise OSError(0, "another process has held it for too long")

    def _save(self, state: CaState) -> None:
        write(self.folder / STATE_FILE, _STATE.encode(state), SECRET_MODE)

"""Switches the links to this node's renewed certificates, tracks when certificates expire, and enforces revocations.

A revocation is also called a "statement". It is a text that the certificate authority (CA) has signed, and that names
the lowest certificate number that is still valid for a node.
"""

import asyncio
import ssl
from collections import deque
from collections.abc import Callable, Mapping
from pathlib import Path

import structlog

from hamail.core.model.base import NodeName
from hamail.core.model.peer_messages import AnyMessage, RevocationMessage
from hamail.daemon.transport.certificates import FILE_BYTES_MAX, CertificateError, CertificateFiles, NodeIdentity
from hamail.daemon.transport.transport import LinkStatus, Transport
from hamail.pki.revocation_verifier import (
    BEGIN,
    REVOCATIONS_FILE,
    STATEMENT_BYTES_MAX,
    STATEMENTS_MAX,
    VerifiedStatements,
    merge_revocations,
    verify,
)
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.tasks import BackgroundLoop, wait_for_event

CHECK_INTERVAL_S = 2.0

log = structlog.get_logger("hamail")
FileStamps = tuple[tuple[int, int, int], ...]  # The inode, modification time and size of each file.


class CertificateWatch(BackgroundLoop):
    """Reloads this node's TLS certificates when they change, in a thread so that a slow disk cannot delay leases."""

    def __init__(self, transport: Transport, files: CertificateFiles, look_s: float = CHECK_INTERVAL_S) -> None:
        self._transport = transport
        self._files = files
        self._interval_s = look_s
        super().__init__("certificate watch")
        # Record the certificate files' inodes, times and sizes before the transport first reads the files, so that no
        # later change is missed.
        self._last_stamps = self._file_stamps()
        # The identity in the certificate that this node currently uses. None until the transport has started.
        self.own: NodeIdentity | None = None

    def expiries(self) -> dict[NodeName, int]:
        """Return when the certificates of this node and of its connected peers expire, as Unix time in ms."""
        links: Mapping[NodeName, LinkStatus] = self._transport.links()
        expiry_dates = {name: link.certificate_expires for name, link in links.items()}
        if self.own is not None:
            expiry_dates[self.own.node] = self.own.expires
        return {node: ssl.cert_time_to_seconds(expires) * 1000 for node, expires in expiry_dates.items() if expires}

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(self._interval_s)
            stamps = await asyncio.to_thread(self._file_stamps)
            if stamps == self._last_stamps:
                continue
            self._last_stamps = stamps
            try:
                contexts = await asyncio.to_thread(self._transport.load_certificates)
            except (CertificateError, OSError) as error:
                log.warning("the new certificates cannot be used, keeping the old ones", reason=str(error))
                continue
            self._transport.use_certificates(contexts)
            self.own = contexts.own
            log.info("certificates renewed", expires=contexts.own.expires)

    def _file_stamps(self) -> FileStamps:
        stamps = []
        for path in (self._files.authority, self._files.certificate, self._files.key):
            try:
                status = path.stat()
            except OSError:
                stamps.append((0, 0, 0))
            else:
                stamps.append((status.st_ino, status.st_mtime_ns, status.st_size))
        return tuple(stamps)


# Certificate revocations are read from `ca.pem` or received from a peer. This node enforces each revocation and
# forwards it to its peers.
#
# A revocation is trusted because the CA has signed it, no matter which node sends it. So running nodes learn of a
# revocation within seconds, and a node that was off learns of it from any peer. Hours later, the certificate renewal
# job, which runs as root, adds the revocation to `ca.pem`.


class RevocationWatch(BackgroundLoop):
    """Verifies certificate revocations, enforces them on this node, saves them and forwards them to the peers."""

    def __init__(
        self,
        cluster: str,
        files: CertificateFiles,
        state_dir: Path,
        *,
        revoke: Callable[[Mapping[NodeName, int]], None],
        links: Callable[[], Mapping[NodeName, LinkStatus]],
        send: Callable[[NodeName, AnyMessage], bool],
        look_s: float = CHECK_INTERVAL_S,
    ) -> None:
        self._cluster = cluster
        self._files = files
        self._saved_path = state_dir / REVOCATIONS_FILE
        self._revoke = revoke
        self._links = links
        self._send = send
        self._interval_s = look_s
        self._authorities = ""  # The text of `ca.pem` against which revocations are verified.
        self._last_ca_text = ""  # The content of `ca.pem` at the last check, even if it was damaged.
        self._statements: VerifiedStatements = {}
        # The revocations received from each peer that are not verified yet. Each peer has its own bounded queue, so
        # that a flood from one peer cannot push out another peer's revocations.
        self._received: dict[NodeName, deque[str]] = {}
        self._statement_arrived = asyncio.Event()
        # For each peer: the time at which the current connection was made, and the revocations already sent over that
        # connection.
        self._sent: dict[NodeName, tuple[int, tuple[str, ...]]] = {}
        self._saved = ""  # The text of the file at `_saved_path`.
        super().__init__("revocation watch")
        self.revoked_below: dict[NodeName, int] = {}  # The lowest certificate number that is valid for each node.

    def load(self) -> None:
        """Load the stored revocations before any link is made. Raises OSError."""
        self._authorities = self._last_ca_text = _read_text_or_empty(self._files.authority)
        self._saved = _read_text_or_empty(self._saved_path)
        if texts := [text for text in (self._authorities, self._saved) if BEGIN in text]:
            self._apply_statements(verify(texts, self._cluster, self._authorities) or {})

    def on_peer_statement(self, sender: NodeName, message: RevocationMessage) -> None:
        """Queue a certificate revocation from a peer. It takes effect only after its CA signature has been verified."""
        if message.statement not in self._statements and len(message.statement) <= STATEMENT_BYTES_MAX:
            self._received.setdefault(sender, deque(maxlen=STATEMENTS_MAX)).append(message.statement)
            self._statement_arrived.set()

    def _apply_statements(self, statements: VerifiedStatements) -> None:
        self._statements = _without_redundant_revocations(self._statements | statements)
        below = merge_revocations((self.revoked_below, *self._statements.values()))
        if below == self.revoked_below:
            return
        for node in sorted(below):
            if below[node] != self.revoked_below.get(node):
                log.warning("the certificates of a node are revoked", node=node, below=below[node])
        self.revoked_below = below
        # Forward the revocations before closing the revoked node's connections, so that the revoked node learns of them
        # too.
        self._send_to_peers()
        self._revoke(below)

    async def _run(self) -> None:
        while True:
            self._statement_arrived.clear()
            try:
                await self._check_file()
                await self._verify_received()
            # The check may fail temporarily, for example during a package upgrade. The loop tries again.
            except OSError as error:
                log.warning("checking revocations failed, trying again", reason=str(error))
            self._send_to_peers()
            await self._save()
            await wait_for_event(self._statement_arrived, self._interval_s)

    async def _check_file(self) -> None:
        text = await asyncio.to_thread(_read_text_or_empty, self._files.authority)
        if text == self._last_ca_text:
            return
        statements = await asyncio.to_thread(verify, [*self._statements, text], self._cluster, text)
        self._last_ca_text = text
        # `statements` is None if `ca.pem` is damaged. The known revocations then stay in force.
        if statements is not None:
            # Stop forwarding revocations that no CA in the new `ca.pem` has signed, because peers could not verify
            # them. This node itself still enforces those revocations.
            self._authorities = text
            self._statements = {}
            self._apply_statements(statements)

    async def _verify_received(self) -> None:
        texts = [text for waiting in self._received.values() for text in waiting]
        if not texts:
            return
        statements = await asyncio.to_thread(verify, texts, self._cluster, self._authorities)
        for sender, waiting in self._received.items():
            self._received[sender] = deque((text for text in waiting if text not in texts), STATEMENTS_MAX)
        if statements:
            self._apply_statements(statements)
        else:
            # Pause, so that a flood of invalid revocations cannot keep a CPU busy.
            await asyncio.sleep(self._interval_s)

    def _send_to_peers(self) -> None:
        """Send the known revocations to each peer that has not received them over its current link."""
        statements = tuple(self._statements)
        for peer, link in self._links().items():
            delivery = (link.since_ns, statements)
            if not statements or not link.up or self._sent.get(peer) == delivery:
                continue
            if all([self._send(peer, RevocationMessage(statement=statement)) for statement in statements]):
                self._sent[peer] = delivery

    async def _save(self) -> None:
        text = "".join(self._statements)
        if text == self._saved:
            return
        try:
            await asyncio.to_thread(write_atomically, RealDisk(), self._saved_path, text.encode())
            self._saved = text
        except OSError as error:
            log.warning(
                "the list of revoked certificates cannot be saved", path=str(self._saved_path), reason=error.strerror
            )


def _without_redundant_revocations(known: Mapping[str, dict[NodeName, int]]) -> dict[str, dict[NodeName, int]]:
    """Return the signed revocations, oldest first, omitting any whose certificates another revocation all covers."""
    kept: dict[str, dict[NodeName, int]] = {}
    for text, below in known.items():
        if not any(_covers(other, below) for other in kept.values()):
            kept = {kept_text: kept_below for kept_text, kept_below in kept.items() if not _covers(below, kept_below)}
            kept[text] = below
    return dict(list(kept.items())[-STATEMENTS_MAX:])


def _covers(one: Mapping[NodeName, int], other: Mapping[NodeName, int]) -> bool:
    """True if the revocation `one` revokes every certificate that `other` revokes."""
    return all(one.get(node, 0) >= number for node, number in other.items())


def _read_text_or_empty(path: Path) -> str:
    try:
        with path.open(errors="replace") as file:
            return file.read(FILE_BYTES_MAX)
    except OSError:
        return ""

"""Carries messages between the hamaild processes of one cluster over mutual TLS 1.3. Certificates identify the nodes.

Messages from one node to another may be lost, but they never arrive twice or out of order. There are two exceptions
to the order: later messages can overtake a large one that `PartSender` splits, and a heartbeat from a signal handler
overtakes an open batch.

Each node connects to every other node, and sends only on the connections that it has opened itself. A network path has
at most one connection in each direction. When a connection is replaced, the old connection is closed before any message
from the new connection is delivered. If two nodes both have a second address, they have two paths, and send every
message on both paths (ADR 43).
"""

import asyncio
import itertools
import secrets
import ssl
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial

import structlog
from msgspec import Struct

from hamail.core.model.base import NodeName
from hamail.core.model.peer_messages import AnyMessage, Heartbeat
from hamail.daemon.transport import frames as transport_frames
from hamail.daemon.transport.certificates import (
    CertificateError,
    CertificateFiles,
    NodeIdentity,
    client_context,
    own_identity,
    peer_identity,
    revocation_message,
    server_context,
)
from hamail.daemon.transport.dialer import REASON_BYTES_MAX, REFUSED, REPEAT_LOG_NS, WELCOME, Dialer
from hamail.daemon.transport.frames import DuplicateFilter, FrameError, FramePart, FrameReader, SequenceHeader, encode
from hamail.daemon.transport.listener import Listener
from hamail.daemon.transport.sockets import Address, RateLimitedLog, address_family
from hamail.daemon.transport.tls_connection import TlsConnection

# The interval between checks for stalled connections. It is slightly longer than the usual heartbeat interval, so that
# the check can usually run along with a heartbeat instead of waking the process again.
SWEEP_S = 0.21
_NO_ADDRESSES: Mapping[NodeName, Address] = {}
_WILDCARDS = ("0.0.0.0", "::")  # noqa: S104 - Nothing binds to these.


class LinkStatus(Struct, frozen=True, kw_only=True):
    """The state of the connections to one peer. Counts begin at this process's start. Times are CLOCK_BOOTTIME ns."""

    up: bool  # True if this node can send to the peer.
    why: str  # Either "connected", or the reason why the link is down.
    since_ns: int  # When `up` last changed.
    sent: int  # The number of messages sent to the peer.
    queued_bytes: int
    hears: bool  # True if the peer has a connection to this node.
    hears_since_ns: int
    received: int
    last_heard_ns: int  # When data last arrived from the peer, or 0 if none has arrived yet.
    # When the peer's certificate expires, in OpenSSL's date format. Empty until the peer has connected.
    certificate_expires: str = ""
    revoked: bool = False  # True if the link is down because the peer's certificate is revoked.
    # True if a node's address has changed, but a connection still uses the old address because the new address does not
    # work yet.
    outdated: bool = False
    # The name of the broken network ("first" or "second") if exactly one of the two to the peer is down, or else "".
    dead_path: str = ""
    routes: tuple[tuple[Address, str | None], ...] = ()  # The remote and the local address of each path that is up.


# The indexes of the two network paths between a pair of nodes. FIRST connects the nodes' main addresses, and SECOND
# connects their optional second addresses.
FIRST = 0
SECOND = 1
PATH_NAMES = {FIRST: "first", SECOND: "second"}


class IncomingConnection:
    """A connection that a peer has opened to this node. Messages flow only from the peer to this node."""

    def __init__(self, channel: TlsConnection, found: NodeIdentity, accepted: int) -> None:
        self.channel = channel
        self.identity = found
        self.accepted = accepted  # The serial number of this connection. Newer connections have higher numbers.
        self.reader = FrameReader()
        self.incarnation = ""  # The random id of the peer's process, or "" if its messages are not numbered.
        self.number = 0  # The sequence number of the next message.


class PeerConnections:
    """All connections with one peer. Each network path has one outgoing and one incoming connection."""

    def __init__(self, incarnation: str) -> None:
        """`incarnation` is a random id sent with the sequence numbers, so that the peer can detect a restart."""
        self.dialers: dict[int, Dialer] = {}  # The outgoing connections, by path (FIRST or SECOND).
        # The connections from the peer, keyed by the local IP address on which each was accepted.
        self.incoming: dict[str, IncomingConnection] = {}
        self.filter = DuplicateFilter()
        self.bulk = transport_frames.PartSender(self.send, self._backlog_bytes)  # It sends large messages in parts.
        self.parts = transport_frames.PartAssembler()
        self.identity: NodeIdentity | None = None
        self.hears_since_ns = 0
        self.received = 0
        self.last_heard_ns = 0
        self._incarnation = incarnation
        self._uses_numbering = False
        self._sent = 0  # The number of messages sent, which is also the next sequence number.
        self._is_sending = False

    @property
    def up(self) -> bool:
        return any(dialer.up for dialer in self.dialers.values())

    def _backlog_bytes(self) -> int | None:
        """Return the undelivered bytes on the least busy network path to the peer, or None if no path is up."""
        return min((dialer.backlog_bytes for dialer in self.dialers.values() if dialer.up), default=None)

    def send(self, frames: list[bytes]) -> bool:
        """Send the frames on every path that is up. Return False if no path accepted them."""
        return self._send_alone(frames, Dialer.send)

    def send_from_signal_handler(self, frame: bytes) -> None:
        """Send the frame, unless the signal has interrupted another send, which may have taken its sequence number."""
        if not self._is_sending:
            self._send_alone([frame], Dialer.send_from_signal_handler)

    def _send_alone(self, frames: list[bytes], send: Callable[[Dialer, list[bytes]], bool]) -> bool:
        """Send the frames, and keep a signal handler from sending meanwhile."""
        self._is_sending = True
        try:
            return self._send_numbered(frames, send)
        finally:
            self._is_sending = False

    def _send_numbered(self, frames: list[bytes], send: Callable[[Dialer, list[bytes]], bool]) -> bool:
        # Messages get sequence numbers once the peer has a second network path. The numbering stays on even if that
        # path is removed, because duplicates may still be in flight.
        self._uses_numbering = self._uses_numbering or SECOND in self.dialers
        count = len(frames)
        if self._uses_numbering:
            frames = [encode(SequenceHeader(life=self._incarnation, number=self._sent)), *frames]
        accepted_by_path = [send(dialer, frames) for dialer in list(self.dialers.values())]
        if any(accepted_by_path):
            self._sent += count
        return any(accepted_by_path)

    def close(self, why: str) -> None:
        for dialer in self.dialers.values():
            dialer.stop()
        for incoming in list(self.incoming.values()):
            incoming.channel.close(why)

    def status(self) -> LinkStatus:
        dialer = next((path_dialer for path_dialer in self.dialers.values() if path_dialer.up), self.dialers[FIRST])
        down_paths = [PATH_NAMES[path] for path, path_dialer in self.dialers.items() if not path_dialer.up]
        return LinkStatus(
            up=dialer.up,
            why=dialer.why,
            revoked=dialer.revoked,
            since_ns=dialer.since_ns,
            sent=self._sent,
            queued_bytes=dialer.queued_bytes,
            hears=bool(self.incoming),
            hears_since_ns=self.hears_since_ns,
            received=self.received,
            last_heard_ns=self.last_heard_ns,
            certificate_expires=self.identity.expires if self.identity is not None else "",
            outdated=any(path_dialer.outdated for path_dialer in self.dialers.values()),
            routes=tuple(
                (path_dialer.address, path_dialer.source) for path_dialer in self.dialers.values() if path_dialer.up
            ),
            dead_path=down_paths[0] if dialer.up and down_paths else "",
        )


class TlsContexts(Struct, frozen=True):
    """This node's identity and the TLS contexts that were built from its certificate files."""

    own: NodeIdentity
    server: ssl.SSLContext
    client: ssl.SSLContext


class Transport:
    """Manages the links to all peers, and runs its callbacks in the event loop.

    `on_message` must not block. If it raises, the link is closed and the loop's exception handler gets the exception.
    `on_link(peer, up, why)` reports when sending becomes possible or impossible, and is never called from `send`.
    `on_refused(peer)` reports that the peer's machine is up, but that nothing listens on its port.
    `on_new_connection()` reports each new outgoing connection, on any path. Earlier messages may have been lost.
    """

    def __init__(
        self,
        *,
        me: NodeName,
        cluster: str,
        peers: Mapping[NodeName, Address],
        bind: Address,
        certificates: CertificateFiles,
        on_message: Callable[[NodeName, AnyMessage], None],
        on_link: Callable[[NodeName, bool, str], None],
        now_ns: Callable[[], int],
        on_refused: Callable[[NodeName], None] = lambda _: None,
        on_new_connection: Callable[[], None] = lambda: None,
        second_bind: Address | None = None,
        seconds: Mapping[NodeName, Address] = _NO_ADDRESSES,
    ) -> None:
        """`peers` has the addresses of the other nodes, and `bind` is the address that this node listens on.

        Outgoing connections also use `bind` as their source, unless it is a wildcard. On the optional second network,
        `second_bind` is this node's address and `seconds` has the peers' addresses. Raises ValueError if an address is
        a host name instead of an IP address.
        """
        _require_numeric(bind, second_bind, *peers.values(), *seconds.values())
        self._me = me
        self._cluster = cluster
        self._addresses = {FIRST: dict(peers), SECOND: dict(seconds)}
        self._binds = _addresses_by_path(bind, second_bind)
        self._certificates = certificates
        self._on_message = on_message
        self._on_link = on_link
        self._on_refused = on_refused
        self._on_new_connection = on_new_connection
        self._now_ns = now_ns
        self._log = structlog.get_logger("hamail.transport")
        self._unknown_hosts_log = RateLimitedLog()
        # Log lines about peers have their own rate limit, so that unknown hosts cannot crowd them out.
        self._peers_log = RateLimitedLog()
        self._peers: dict[NodeName, PeerConnections] = {}
        self._revoked_below: dict[NodeName, int] = {}  # The lowest certificate number that is valid for each node.
        self._revoked_logged_ns: dict[NodeName, int] = {}
        self._listeners: dict[Address, Listener] = {}
        self._accepted = itertools.count(1)
        self._tls: TlsContexts | None = None
        self._sweeper: asyncio.TimerHandle | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._batch: dict[PeerConnections, list[bytes]] | None = None
        self.address = bind

    async def start(self) -> NodeIdentity:
        """Start listening and connecting to the peers. Return the identity in this node's certificate.

        Raises CertificateError or OSError with a message that names the faulty file or address. After such an error,
        nothing is left running.
        """
        self._tls = self.load_certificates()
        self._loop = asyncio.get_running_loop()
        # If this node has two networks, allow binding to addresses that the machine does not have at the moment. The
        # node can then start even with one interface unplugged.
        self._listen(self._binds, early=self._binds.values() if SECOND in self._binds else ())
        self._update_dialers()
        self._sweeper = self._loop.call_later(SWEEP_S, self._sweep)
        return self._tls.own

    def set_peers(self, peers: Mapping[NodeName, Address], seconds: Mapping[NodeName, Address] = _NO_ADDRESSES) -> None:
        """Set the peers' addresses. A connection to an old address stays in use until the new one is ready."""
        _require_numeric(*peers.values(), *seconds.values())
        self._addresses = {FIRST: dict(peers), SECOND: dict(seconds)}
        if self._listeners:
            self._update_dialers()

    def rebind(self, bind: Address, second: Address | None = None) -> None:
        """Change this node's addresses. Raises OSError, and changes nothing, if it cannot listen on the new `bind`."""
        _require_numeric(bind, second)
        binds = _addresses_by_path(bind, second)
        if self._listeners:
            self._listen(binds, early=[second] if second else ())
        self._binds = binds
        if self._listeners:
            self._update_dialers()

    def _listen(self, binds: dict[int, Address], early: Collection[Address]) -> None:
        """Open a listener for each of these addresses and close all others. If one cannot be opened, change nothing.

        A wildcard as the first address also covers a second address of the same family. The addresses in `early` need
        not exist on the machine yet.
        """
        assert self._loop is not None
        assert self._tls is not None
        first = binds[FIRST]
        is_wildcard = first[0] in _WILDCARDS
        wanted_addresses = [
            candidate
            for candidate in binds.values()
            if candidate == first or not (is_wildcard and address_family(candidate[0]) == address_family(first[0]))
        ]
        opened: dict[Address, tuple[Listener, Address]] = {}
        with ExitStack() as undo:
            for address in (candidate for candidate in wanted_addresses if candidate not in self._listeners):
                listener = Listener(
                    self._loop,
                    address,
                    self._tls.server,
                    members=frozenset(),
                    on_ready=self._admit,
                    now_ns=self._now_ns,
                    log=self._unknown_hosts_log,
                )
                opened[address] = listener, listener.open(early=address in early)
                undo.callback(listener.close)
            undo.pop_all()
        for address in self._listeners.keys() - set(wanted_addresses):
            self._listeners.pop(address).close()
        self._listeners |= {address: listener for address, (listener, _) in opened.items()}
        if first in opened:
            self.address = opened[first][1]

    def _update_dialers(self) -> None:
        """Create, update and remove the peers and their dialers to match the current addresses."""
        names = self._addresses[FIRST].keys() - {self._me}
        for name in self._peers.keys() - names:
            self._peers.pop(name).close(f"{name} is no longer in the cluster")
        hosts = frozenset(
            address[0] for by_node in self._addresses.values() for name, address in by_node.items() if name in names
        )
        for listener in self._listeners.values():
            listener.node_addresses = hosts
        for name in sorted(names):
            peer = self._peers.setdefault(name, PeerConnections(secrets.token_hex(8)))
            for path, addresses in self._addresses.items():
                if name in addresses and path in self._binds:
                    self._dial_path(name, peer, path)
                elif path in peer.dialers:
                    peer.dialers.pop(path).stop()

    def _dial_path(self, name: NodeName, peer: PeerConnections, path: int) -> None:
        assert self._loop is not None
        assert self._tls is not None
        address = self._addresses[path][name]
        host = self._binds[path][0]
        source = None if host in _WILDCARDS else host
        if path in peer.dialers:
            peer.dialers[path].set_addresses(address, source)
            return
        peer.dialers[path] = Dialer(
            self._loop,
            name,
            address,
            self._tls.client,
            cluster=self._cluster,
            source=source,
            revoked=self._is_revoked,
            on_link=partial(self._on_path_changed, peer, path),
            on_refused=partial(self._on_path_refused, peer, path),
            now_ns=self._now_ns,
            log=self._peers_log,
        )
        peer.dialers[path].start()

    def _dialers(self) -> list[Dialer]:
        return [dialer for peer in self._peers.values() for dialer in peer.dialers.values()]

    def _verified_identity(self) -> NodeIdentity:
        own = own_identity(self._certificates)
        if (own.cluster, own.node) != (self._cluster, self._me):
            raise CertificateError(
                f"{self._certificates.certificate}: is for node {own.node} of cluster {own.cluster}, "
                f"but this is node {self._me} of cluster {self._cluster}"
            )
        return own

    def load_certificates(self) -> TlsContexts:
        """Read the certificate files and test that they work. This may run in a thread. Raises CertificateError."""
        return TlsContexts(
            self._verified_identity(), server_context(self._certificates), client_context(self._certificates)
        )

    def use_certificates(self, tls: TlsContexts) -> None:
        """Switch to new certificates. Each connection stays in use until its replacement is ready."""
        self._tls = tls
        for listener in self._listeners.values():
            listener.use_tls_context(tls.server)
        for dialer in self._dialers():
            dialer.use_tls_context(tls.client)

    def revoke(self, below: Mapping[NodeName, int]) -> None:
        """Close connections that use a revoked certificate, and refuse such connections from now on.

        `below` maps each node to its lowest certificate number that is still valid.
        """
        self._revoked_below = dict(below)
        for dialer in self._dialers():
            dialer.check_revocations()
        for name, peer in self._peers.items():
            for incoming in list(peer.incoming.values()):
                if self._is_revoked(incoming.identity):
                    incoming.channel.close(revocation_message(name))

    def _is_revoked(self, identity: NodeIdentity) -> bool:
        return identity.number < self._revoked_below.get(identity.node, 0)

    async def stop(self) -> None:
        """Close all connections. Data that the kernel has accepted is still sent, but no more callbacks are called."""
        if self._sweeper is not None:
            self._sweeper.cancel()
        self._loop = None
        for peer in self._peers.values():
            peer.close("stopping")
        for listener in self._listeners.values():
            listener.close()
        self._peers.clear()
        self._listeners.clear()

    def send(self, peer: NodeName, message: AnyMessage) -> bool:
        """Send a message to a peer without blocking.

        False means that the message was certainly not sent. True does not guarantee that it arrives.
        """
        connections = self._peers.get(peer)
        if connections is None or not connections.up:
            return False
        try:
            frame = encode(message)
        except FrameError as error:
            self._log.error("message not sent", peer=peer, reason=str(error))
            return False
        if len(frame) > transport_frames.PART_BYTES and isinstance(message, transport_frames.SPLITTABLE_MESSAGES):
            return connections.bulk.add(frame)
        if self._batch is None:
            return connections.send([frame])
        self._batch.setdefault(connections, []).append(frame)
        return True

    def send_from_signal_handler(self, peer: NodeName, message: Heartbeat) -> None:
        """Send a heartbeat ahead of an open batch, or drop it. This may interrupt any code of the event loop."""
        connections = self._peers.get(peer)
        if connections is not None:
            with suppress(FrameError):  # `send` has already logged that this heartbeat is too large.
                connections.send_from_signal_handler(encode(message))

    @contextmanager
    def batch(self) -> Iterator[None]:
        """Collect the messages sent inside the `with` block, and write them in one call per peer when the block ends.

        Each peer then wakes up only once. These blocks must not be nested.
        """
        self._batch = {}
        try:
            yield
        finally:
            batch = self._batch
            self._batch = None
            if batch and self._sweeper and self._loop and self._sweeper.when() - self._loop.time() < SWEEP_S / 4:
                self._sweeper.cancel()
                # Check for stalled connections slightly early, to save the process a separate wake-up.
                self._sweep()
            for peer, frames in batch.items():
                peer.send(frames)

    def links(self) -> dict[NodeName, LinkStatus]:
        return {name: peer.status() for name, peer in self._peers.items()}

    def _sweep(self) -> None:
        """Close expired handshakes and check each link for a stall, then schedule the next check."""
        if self._loop is None:
            return
        self._sweeper = self._loop.call_later(SWEEP_S, self._sweep)
        now_ns = self._now_ns()
        for listener in self._listeners.values():
            listener.close_expired_handshakes(now_ns)
        for dialer in self._dialers():
            dialer.check_stall(now_ns)

    def _on_path_changed(self, peer: PeerConnections, path: int, name: NodeName, up: bool, why: str) -> None:
        """Report that a network path to a peer has come up or gone down.

        If no other path is up, also schedule `on_link`. That call is deferred because this method may run inside
        `send`, whose caller does not expect a callback.
        """
        if self._loop is None:
            return
        if up:
            self._on_new_connection()
        if any(dialer.up for other, dialer in peer.dialers.items() if other != path):
            self._log.info("path up" if up else "path down", peer=name, second=path == SECOND, reason=why)
            return
        self._log.info("link up" if up else "link down", peer=name, reason=why)
        self._loop.call_soon(self._report_link, name, up, why)

    def _on_path_refused(self, peer: PeerConnections, path: int, name: NodeName) -> None:
        """Call `on_refused` after a peer refused a connection, unless its hamaild is reachable at another address."""
        if not any(
            dialer.outdated or (dialer.up and other_path != path) for other_path, dialer in peer.dialers.items()
        ):
            self._on_refused(name)

    def _report_link(self, peer: NodeName, up: bool, why: str) -> None:
        if self._loop is not None:
            self._on_link(peer, up, why)

    def _admit(self, channel: TlsConnection, host: str) -> None:
        """Accept or refuse a connection by the name in its certificate. TLS has already verified the CA's signature."""
        try:
            identity = peer_identity(channel.tls)
        except CertificateError as error:
            self._refuse(channel, host, str(error))
            return
        if identity.cluster != self._cluster:
            self._refuse(channel, host, f"certificate is for cluster {identity.cluster}, this is {self._cluster}")
        elif identity.node == self._me:
            self._refuse(channel, host, f"certificate is for {self._me}, which is this node")
        elif identity.node not in self._peers:
            self._refuse(channel, host, f"{identity.node} is not in the cluster")
        elif self._is_revoked(identity):
            self._refuse_revoked(channel, host, identity.node)
        else:
            self._accept_connection(channel, host, identity)

    def _refuse(self, channel: TlsConnection, host: str, why: str) -> None:
        channel.write(REFUSED + why.encode()[: REASON_BYTES_MAX - 1])
        channel.close(why)

    def _refuse_revoked(self, channel: TlsConnection, host: str, peer: NodeName) -> None:
        """Refuse a peer whose certificate is revoked. Log this only occasionally, because the peer keeps retrying."""
        now_ns = self._now_ns()
        if now_ns - self._revoked_logged_ns.get(peer, -REPEAT_LOG_NS) < REPEAT_LOG_NS:
            channel.on_closed = None
        else:
            self._revoked_logged_ns[peer] = now_ns
        self._refuse(channel, host, revocation_message(peer))

    def _accept_connection(self, channel: TlsConnection, host: str, identity: NodeIdentity) -> None:
        peer = self._peers[identity.node]
        local_host = channel.tls.getsockname()[0]
        # Send WELCOME on the new connection before closing the old one, so that the peer is never without a link.
        welcomed = channel.write(WELCOME)
        if not welcomed:
            return
        if local_host in peer.incoming:
            # Close the old connection before reading from the new one, so that their messages cannot interleave.
            peer.incoming[local_host].channel.close(f"superseded by a new connection from {host}")
        incoming = peer.incoming[local_host] = IncomingConnection(channel, identity, next(self._accepted))
        peer.identity = identity
        peer.hears_since_ns = self._now_ns()
        channel.on_data = partial(self._receive, peer, incoming)
        channel.on_closed = partial(self._on_incoming_closed, peer, local_host, host)
        for dialer in list(peer.dialers.values()):
            dialer.on_peer_connected()

    def _receive(self, peer: PeerConnections, incoming: IncomingConnection, _: TlsConnection, data: bytes) -> None:
        incoming.reader.feed(data)
        peer.last_heard_ns = self._now_ns()
        with self.batch():
            self._deliver(peer, incoming)

    def _deliver(self, peer: PeerConnections, incoming: IncomingConnection) -> None:
        channel = incoming.channel
        while not channel.closed:
            try:
                message = _next_message(peer, incoming)
            except FrameError as error:
                channel.close(str(error))
                return
            if message is None:
                return
            peer.received += 1
            try:
                self._on_message(incoming.identity.node, message)
            except BaseException:
                # Close the connection if the message handler raises. Otherwise the remaining buffered messages would be
                # stuck until more data arrives.
                channel.close("the receiver failed")
                raise

    def _on_incoming_closed(
        self, peer: PeerConnections, local_host: str, host: str, _: TlsConnection, why: str
    ) -> None:
        incoming = peer.incoming.pop(local_host)
        if self._loop is None:
            return
        reason = f"{why}, in the middle of a frame" if incoming.reader.buffered_bytes else why
        name = incoming.identity.node
        self._peers_log.warning(self._now_ns(), "connection from peer closed", peer=name, host=host, reason=reason)


def _next_message(peer: PeerConnections, incoming: IncomingConnection) -> AnyMessage | None:
    """Return the next message to deliver, or None if more bytes are needed. Raises FrameError."""
    while (message := incoming.reader.next_message()) is not None:
        if isinstance(message, SequenceHeader):
            incoming.incarnation = message.life
            incoming.number = message.number
            continue
        incoming.number += 1
        if not peer.filter.should_deliver(incoming.accepted, incoming.incarnation, incoming.number - 1):
            continue
        whole = peer.parts.add(message) if isinstance(message, FramePart) else message
        if whole is not None:
            return whole
    return None


def _require_numeric(*addresses: Address | None) -> None:
    for host, _ in filter(None, addresses):
        address_family(host)


def _addresses_by_path(first: Address, second: Address | None) -> dict[int, Address]:
    return {FIRST: first} if second is None else {FIRST: first, SECOND: second}

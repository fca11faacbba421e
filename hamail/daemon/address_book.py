"""Keeps the addresses of the cluster's nodes, and tests new addresses before a node switches to them.

Address changes are recorded in the Raft log, but hamaild needs the addresses before it can join that log. hamaild
cannot write cluster.toml, so it saves the changes in nodes.json, the address book. A later edit of cluster.toml
overrides nodes.json, so that an administrator can reconnect a node that no longer reaches its peers.
"""

import asyncio
import errno
import socket
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

import structlog
from msgspec import Struct
from msgspec.structs import replace

from hamail.config.cluster import load_cluster
from hamail.config.node_settings import NodeConfig
from hamail.config.problem import ConfigError
from hamail.core.engine.engine import Engine
from hamail.core.model.base import LogIndex, NodeName
from hamail.core.model.cluster_spec import ClusterSpec, NodeSpec
from hamail.core.model.state import ClusterState
from hamail.daemon.transport.sockets import address_family
from hamail.daemon.transport.transport import Transport
from hamail.system.stored_records import HintRecord
from hamail.system.tasks import BackgroundLoop

FILE = "nodes.json"
# A node that was removed from the cluster stays connected for this long, so that it learns of its removal.
REMOVED_NODE_GRACE_S = 2.0
RETRY_S = 2.0  # The pause before a failed save, or a failed attempt to listen on a new address, is repeated.

log = structlog.get_logger("hamail")


class SavedAddresses(Struct, frozen=True, kw_only=True):
    """The content of nodes.json."""

    nodes: dict[NodeName, NodeSpec]
    # A copy of each node's entry in cluster.toml, used to detect later edits of that file. The copy is taken when
    # hamaild starts, and again when the Raft log changes the node's address.
    configured: dict[NodeName, NodeSpec]
    index: LogIndex = 0  # The Raft index of the newest node change that this file includes.
    # For each removed or replaced node, the lowest certificate number that is still accepted. The old machine's
    # certificates have lower numbers, so that machine cannot reconnect.
    retired: dict[NodeName, int] = {}


_BOOK = HintRecord(SavedAddresses)


def load(state_dir: Path, configured: dict[NodeName, NodeSpec]) -> SavedAddresses:
    """Read nodes.json. Nodes whose address was edited in cluster.toml (`configured`) since then keep that address."""
    path = state_dir / FILE
    problem = "the saved list of nodes cannot be read; using cluster.toml"
    book = _BOOK.read(path, lambda why: log.warning(problem, path=str(path), reason=why))
    if book is None:
        return SavedAddresses(nodes=configured, configured=configured)
    edited = {
        name: node for name, node in configured.items() if _endpoint(node) != _endpoint(book.configured.get(name))
    }
    return replace(book, nodes=book.nodes | edited, configured=configured)


def spec_with_saved_addresses(spec: ClusterSpec, book: SavedAddresses, me: NodeName) -> ClusterSpec:
    """Return `spec` with the saved node addresses. If this node (`me`) was removed, the result lists no other node."""
    return replace(spec, nodes=book.nodes if me in book.nodes else {me: spec.nodes[me]})


def with_log_changes(book: SavedAddresses, state: ClusterState, *, caught_up: bool) -> SavedAddresses:
    """Return the saved node addresses, updated with the node changes in the Raft log.

    A node that has not caught up with the log may be replaying old changes that were undone later. So until this node
    has caught up, new peers are added, but no peer is changed or removed.
    """
    roster = state.roster  # The log's record of when each node was last added, changed or removed.
    nodes = state.spec.nodes
    changed_nodes = {name for name, index in roster.changed.items() if index > book.index}
    retired = book.retired | {name: number for name, number in roster.retired.items() if name in changed_nodes}
    if not caught_up:
        logged_nodes = {name: nodes[name] for name in changed_nodes & nodes.keys()}
        return replace(book, nodes=logged_nodes | book.nodes, retired=retired)
    if not roster.changed:
        return book
    # A node with a new change gets its address from the log. Every other node keeps its saved address.
    updated_nodes = {
        name: node if name in changed_nodes else book.nodes.get(name, node) for name, node in nodes.items()
    }
    return replace(book, nodes=updated_nodes, index=max(roster.changed.values()), retired=retired)


def with_file_overrides_cleared(
    book: SavedAddresses, before: SavedAddresses, in_file: Mapping[NodeName, NodeSpec]
) -> SavedAddresses:
    """Return the saved addresses, changed so that addresses just received from the Raft log win over cluster.toml.

    A cluster.toml entry overrides a saved address only if the entry differs from its copy in `configured`. So this
    function refreshes that copy for each node whose address has changed.
    """
    moved = (name for name in in_file if _endpoint(book.nodes.get(name)) != _endpoint(before.nodes.get(name)))
    return replace(book, configured=book.configured | {name: in_file[name] for name in moved})


def _nodes_in_cluster_toml(path: Path) -> Mapping[NodeName, NodeSpec]:
    try:
        return load_cluster(path)[0].nodes
    except ConfigError:
        return {}  # Ignore an invalid cluster.toml, because hamaild would refuse to start with it anyway.


def _endpoint(node: NodeSpec | None) -> tuple[str, int, str | None] | None:
    return None if node is None else (node.address, node.port, node.optional_second_address)


class AddressBook(BackgroundLoop):
    """Applies node changes from the Raft log to the network connections, and saves the new addresses to disk."""

    def __init__(self, book: SavedAddresses, node: NodeConfig, engine: Engine, transport: Transport) -> None:
        self._book = book
        self._saved = book  # The version that is on disk.
        self._path = node.state_dir / FILE
        self._cluster_file = node.cluster_file
        self._engine = engine
        self._transport = transport
        self._bind_address = node.bind_address
        self._last_progress: object = None  # What `apply_log_changes` has last seen of the log.
        self._leaving: dict[NodeName, NodeSpec] = {}  # Removed nodes that are still connected.
        self._revoked: Mapping[NodeName, int] = {}  # The argument of the last call of `revoke`.
        self._bound = _endpoint(book.nodes.get(engine.me))  # The addresses and port on which this node listens.
        self._changed = asyncio.Event()
        super().__init__("address book")
        # No revocation is known yet, but the removed machines must be rejected from the start.
        self.revoke({})

    def revoke(self, below: Mapping[NodeName, int]) -> None:
        """Make the transport reject revoked certificates, and the certificates of removed machines.

        `below` maps each node to its lowest certificate number that is still valid.
        """
        self._revoked = below
        retired = self._book.retired
        leaving = self._leaving.keys()
        # A removed node that is still connected keeps its certificate until it has learnt of its removal.
        retired_below = {
            name: max(number, below.get(name, 0)) for name, number in retired.items() if name not in leaving
        }
        self._transport.revoke({**below, **retired_below})

    def apply_log_changes(self) -> None:
        """Update the connections if the log has changed a node, and let the background task save the result."""
        engine = self._engine
        progress = (engine.state.roster.changed, engine.caught_up)
        if progress == self._last_progress:
            return
        self._last_progress = progress
        before = self._book
        self._book = with_log_changes(self._book, engine.state, caught_up=engine.caught_up)
        if self._book != before:
            self._leaving |= {name: node for name, node in before.nodes.items() if name not in self._book.nodes}
            self._leaving = {name: node for name, node in self._leaving.items() if name not in self._book.nodes}
            self._update_transport()
            self._changed.set()
        if not engine.caught_up:
            return
        for name in engine.state.roster.changed:
            used = _endpoint(self._book.nodes.get(name))
            logged = _endpoint(engine.state.spec.nodes.get(name))
            if used != logged:
                log.warning("an edit of cluster.toml overrules a node's address", node=name, used=used, cluster=logged)

    def _update_transport(self) -> None:
        """Give the transport the peers' addresses, and move this node's listener if its address has changed."""
        me = self._engine.me
        nodes = self._leaving | self._book.nodes
        others = {name: node for name, node in nodes.items() if name != me and me in nodes}
        self._transport.set_peers(
            {name: (node.address, node.port) for name, node in others.items()},
            {
                name: (node.optional_second_address, node.port)
                for name, node in others.items()
                if node.optional_second_address
            },
        )
        self.revoke(self._revoked)
        own = self._book.nodes.get(me)
        if own is None or _endpoint(own) == self._bound:
            return
        try:
            second = (own.optional_second_address, own.port) if own.optional_second_address else None
            self._transport.rebind((self._bind_address or own.address, own.port), second)
            self._bound = _endpoint(own)
        except OSError as error:
            log.warning("this node cannot listen on its new address yet", address=own.address, reason=str(error))

    async def _run(self) -> None:
        """After each change, save the addresses, disconnect removed nodes after a delay, and retry failures."""
        while True:
            await self._changed.wait()
            self._changed.clear()
            await self._save()
            if leaving := set(self._leaving):
                await asyncio.sleep(REMOVED_NODE_GRACE_S)
                self._leaving = {name: node for name, node in self._leaving.items() if name not in leaving}
                self._update_transport()
            own = self._book.nodes.get(self._engine.me)
            if self._has_unsaved_changes or (own is not None and _endpoint(own) != self._bound):
                await asyncio.sleep(RETRY_S)
                self._update_transport()
                self._changed.set()

    @property
    def _has_unsaved_changes(self) -> bool:
        return self._engine.caught_up and self._book != self._saved

    async def _save(self) -> None:
        if not self._has_unsaved_changes:
            return
        in_file = await asyncio.to_thread(_nodes_in_cluster_toml, self._cluster_file)
        book = self._book = with_file_overrides_cleared(self._book, self._saved, in_file)
        try:
            await asyncio.to_thread(_BOOK.write, self._path, book)
            self._saved = book
        except OSError as error:
            log.warning("the list of nodes cannot be saved", path=str(self._path), reason=error.strerror)


# The functions below test whether the nodes would still reach each other after an address change. These functions
# block, so call them in a thread.

# The timeout for a test connection. It is longer than Linux's neighbour discovery, which can take 3 s and fails every
# connection attempt made during that time.
CONNECT_TIMEOUT_S = 3.5


def address_change_problems(old: NodeSpec, new: NodeSpec, own: NodeSpec, peers: Iterable[NodeSpec] = ()) -> list[str]:
    """Return the problems that this node (`own`) would have if a node's addresses changed from `old` to `new`.

    `peers` are the other nodes that are online.
    """
    new_endpoints = {(address, new.port) for address in (new.address, new.optional_second_address) if address}
    new_endpoints -= {(address, old.port) for address in (old.address, old.optional_second_address)}
    problems = []
    for address, port in sorted(new_endpoints):
        if new.name == own.name:
            problems.append(_listen_problem(address, port, used=port == old.port))
            continue
        source = own.address if address == new.address else own.optional_second_address
        if source:
            problems.append(_connect_problem(address, port, source, listens=False))
    if new.name == own.name and not any(problems):
        problems.append(_outgoing_connection_problem(old, new, peers))
    return [why for why in problems if why]


def _outgoing_connection_problem(old: NodeSpec, new: NodeSpec, peers: Iterable[NodeSpec]) -> str:
    """Try to connect to each peer from this node's new address, which a packet filter may block.

    Return "" if all peers are reachable. Stop at the first error and return it, because each failure takes seconds.
    """
    for peer in peers:
        if new.address != old.address and (why := _connect_problem(peer.address, peer.port, new.address, listens=True)):
            return why
    return ""


def _listen_problem(address: str, port: int, *, used: bool) -> str:
    """Return why this node cannot listen on the address and port, or "" if it can.

    Set `used` if hamaild itself may be listening on the port. "Address in use" is then not an error.
    """
    try:
        with socket.socket(address_family(address)) as trial:
            trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            trial.bind((address, port))
    except OSError as error:
        if error.errno == errno.EADDRNOTAVAIL:
            return f"the machine does not have the address {address}; add it there, next to the old one"
        if error.errno != errno.EADDRINUSE or not used:
            return f"it cannot listen on {address}, port {port}: {error.strerror}"
    return ""


def _connect_problem(address: str, port: int, source: str, *, listens: bool) -> str:
    """Try a TCP connection from `source`. Return the error message, or "" if the address is reachable.

    Set `listens` to False if nothing listens on the address yet. A refused connection then counts as reachable, because
    a packet filter would usually drop the connection silently.
    """
    try:
        with socket.socket(address_family(address)) as trial:
            # Ignore a failure to bind the source address, because behind NAT the configured address is not local.
            with suppress(OSError):
                trial.bind((source, 0))
            trial.settimeout(CONNECT_TIMEOUT_S)
            trial.connect((address, port))
    except OSError as error:
        if listens or not isinstance(error, ConnectionRefusedError):
            why = error.strerror or "no answer"
            return f"it cannot reach {address}, port {port} from {source} ({why}); check routes and packet filters"
    return ""

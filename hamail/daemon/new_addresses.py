"""Before a running node is renumbered: would the nodes still reach each other? Blocks: call it in a thread."""

import errno
import socket
from collections.abc import Iterable
from contextlib import suppress

from hamail.model.spec import NodeSpec
from hamail.transport.sockets import family

CONNECT_TIMEOUT_S = 3.5  # Linux looks for a neighbour for 3 s; a try during that time would share its failure


def problems(old: NodeSpec, new: NodeSpec, own: NodeSpec, peers: Iterable[NodeSpec] = ()) -> list[str]:
    """As the node `own` sees it. `peers`: the others that it hears."""
    places = {(address, new.port) for address in (new.address, new.second) if address}
    places -= {(address, old.port) for address in (old.address, old.second)}
    found = []
    for address, port in sorted(places):
        if new.name == own.name:
            found.append(_cannot_listen(address, port, used=port == old.port))
        elif source := own.address if address == new.address else own.second:
            found.append(_cannot_reach(address, port, source, listens=False))
    if new.name == own.name and not any(found):
        found.append(_cannot_call(old, new, peers))
    return [why for why in found if why]


def _cannot_call(old: NodeSpec, new: NodeSpec, peers: Iterable[NodeSpec]) -> str:
    """A packet filter may admit only the addresses that it knows. One failure is enough: each takes seconds."""
    for peer in peers:
        if new.address != old.address and (why := _cannot_reach(peer.address, peer.port, new.address, listens=True)):
            return why
    return ""


def _cannot_listen(address: str, port: int, *, used: bool) -> str:
    """`used`: hamaild has this port already, perhaps on all addresses."""
    try:
        with socket.socket(family(address)) as trial:
            trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            trial.bind((address, port))
    except OSError as error:
        if error.errno == errno.EADDRNOTAVAIL:
            return f"the machine does not have the address {address}; add it there, next to the old one"
        if error.errno != errno.EADDRINUSE or not used:
            return f"it cannot listen on {address}, port {port}: {error.strerror}"
    return ""


def _cannot_reach(address: str, port: int, source: str, *, listens: bool) -> str:
    """Where nobody listens yet, a refusal is the right answer. A packet filter usually gives none."""
    try:
        with socket.socket(family(address)) as trial:
            with suppress(OSError):  # behind address translation a node does not have its own address
                trial.bind((source, 0))
            trial.settimeout(CONNECT_TIMEOUT_S)
            trial.connect((address, port))
    except OSError as error:
        if listens or not isinstance(error, ConnectionRefusedError):
            why = error.strerror or "no answer"
            return f"it cannot reach {address}, port {port} from {source} ({why}); check routes and packet filters"
    return ""

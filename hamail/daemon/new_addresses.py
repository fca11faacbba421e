"""Before a running node is renumbered: would the nodes still reach each other? Blocks: call it in a thread."""

import errno
import socket

from hamail.model.ids import NodeName
from hamail.model.spec import NodeSpec
from hamail.transport.sockets import family

CONNECT_TIMEOUT_S = 3.5  # Linux looks for a neighbour for 3 s; a try during that time would share its failure


def problems(me: NodeName, old: NodeSpec, new: NodeSpec, own: NodeSpec) -> list[str]:
    """As `me`, whose entry is `own`, sees it."""
    places = {(address, new.port) for address in (new.address, new.second) if address}
    places -= {(address, old.port) for address in (old.address, old.second)}
    found = []
    for address, port in sorted(places):
        if new.name == me:
            found.append(_cannot_listen(address, port, used=port == old.port))
        elif address == new.address or own.second:  # only nodes with a second address use that of another
            found.append(_cannot_reach(address, port))
    return [why for why in found if why]


def _cannot_listen(address: str, port: int, *, used: bool) -> str:
    """`used`: hamaild has this port already, perhaps on all addresses."""
    try:
        with socket.socket(family(address)) as trial:
            trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            trial.bind((address, port))
    except OSError as error:
        if error.errno == errno.EADDRNOTAVAIL:
            return f"the machine does not have the address {address}; add it there, and keep the old one until this is done"
        if error.errno != errno.EADDRINUSE or not used:
            return f"it cannot listen on {address}, port {port}: {error.strerror}"
    return ""


def _cannot_reach(address: str, port: int) -> str:
    """Nobody listens there yet, so a refusal is the right answer. A packet filter usually gives none."""
    try:
        socket.create_connection((address, port), CONNECT_TIMEOUT_S).close()
    except ConnectionRefusedError:
        pass
    except OSError as error:
        why = error.strerror or "no answer"
        return f"it cannot reach {address}, port {port} ({why}); check the route and the packet filters"
    return ""

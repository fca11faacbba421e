"""Ask hamaild for the names of nodes, groups and resources, which the shell's completion offers.

This reads only a few fields of the status, so that a press of Tab need not load the API's client and the core's model.
"""

from contextlib import closing
from pathlib import Path

import msgspec
from msgspec import Struct

from hamail.api.address import PREFIX
from hamail.api.http_exchange import HttpExchange
from hamail.system.patience import stretched_s


class NodeNames(Struct, frozen=True, kw_only=True):
    name: str
    witness: bool
    fence_devices: dict[str, str]


class GroupNames(Struct, frozen=True, kw_only=True):
    name: str
    owner: str | None
    nodes: tuple[str, ...]
    resources: dict[str, str]


class ClusterNames(Struct, frozen=True, kw_only=True):
    nodes: tuple[NodeNames, ...]
    groups: tuple[GroupNames, ...]


def fetch_names(socket: str, timeout_ms: int) -> ClusterNames | None:
    """Return the cluster's names, or None if hamaild does not answer with its status."""
    try:
        with closing(HttpExchange(Path(socket), stretched_s(timeout_ms / 1000))) as exchange:
            exchange.connect()
            exchange.send("GET", f"{PREFIX}/status", b"")
            _, answer = exchange.receive()
        return msgspec.json.decode(answer, type=ClusterNames)
    except (OSError, msgspec.DecodeError, UnicodeDecodeError):
        return None

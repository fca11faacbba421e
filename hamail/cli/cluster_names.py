"""Ask hamaild for the names of nodes, groups and resources, which the shell's completion offers.

This picks a few fields from the status, so that a press of Tab loads neither the API's client, nor the core's model,
nor msgspec.
"""

import json
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from hamail.api.address import PREFIX
from hamail.api.http_exchange import HttpExchange
from hamail.system.patience import stretched_s


class NodeNames(NamedTuple):
    name: str
    witness: bool
    fence_devices: dict[str, str]


class GroupNames(NamedTuple):
    name: str
    owner: str | None
    nodes: list[str]
    resources: dict[str, str]


class ClusterNames(NamedTuple):
    nodes: list[NodeNames]
    groups: list[GroupNames]


def fetch_names(socket: str, timeout_ms: int) -> ClusterNames | None:
    """Return the cluster's names, or None if hamaild does not answer with its status."""
    try:
        with closing(HttpExchange(Path(socket), stretched_s(timeout_ms / 1000))) as exchange:
            exchange.connect()
            exchange.send("GET", f"{PREFIX}/status", b"")
            _, answer = exchange.receive()
        status = json.loads(answer)
        nodes = [NodeNames(node["name"], node["witness"], node["fence_devices"]) for node in status["nodes"]]
        groups = [
            GroupNames(group["name"], group["owner"], group["nodes"], group["resources"]) for group in status["groups"]
        ]
        return ClusterNames(nodes, groups)
    except (OSError, ValueError, KeyError, TypeError):
        return None

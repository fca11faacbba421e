"""The program of hamail-tunnel.service, which keeps this node's list of the tunnel's machines up to date.

It runs only while a node's key is missing or a node is silent, and asks the issuer for newer keys meanwhile. hamaild is
not trusted: its list of nodes can end a key, but only the issuer can supply one.
"""

import contextlib
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path

from msgspec import Struct

from hamail.admin.node_provisioning import ETC, STATE
from hamail.admin.tunnel import wireguard
from hamail.config.cluster import load_cluster
from hamail.config.node_settings import load_node
from hamail.core.model.base import NodeName
from hamail.core.model.cluster_spec import NodeSpec
from hamail.pki.enrolment.client import CertificateAndKey, IssuerError, find_issuer
from hamail.pki.enrolment.messages import DEFAULT_PORT, GetTunnel, TunnelPeers
from hamail.pki.enrolment.tunnel_peers import Tunnel
from hamail.services.base.setup_host import Machine
from hamail.system import service_files
from hamail.system.errors import HamailError
from hamail.system.memory_footprint import forbid_core_dumps
from hamail.system.stored_records import HintRecord

# The unit starts this program if a list has changed since the time of this file.
SETTLED_FILE = Path("/run/hamail-tunnel/settled")
AWAITING_PAUSE_S = 2.0  # The pause while a machine is about to join.
SILENT_PAUSE_S = 10.0  # The pause while a node is silent, which usually means that it is off.


class Members(Struct, frozen=True, kw_only=True):
    """The cluster's nodes, as hamaild saves them in nodes.json once they have changed."""

    nodes: dict[NodeName, NodeSpec]
    retired: dict[NodeName, int] = {}

    def retirements(self) -> dict[NodeName, int]:
        """Return up to which number each name's keys have ended. All keys of a removed node have."""
        return {name: number if name in self.nodes else sys.maxsize for name, number in self.retired.items()}


_MEMBERS = HintRecord(Members)


def refresh(machine: Machine, me: NodeName, members: Members, fetch: Callable[[Tunnel], Tunnel]) -> float | None:
    """Update the list once. Return the pause before the next time, or None if nothing is left to wait for."""
    saved = wireguard.saved_tunnel(machine)
    if saved is None or me not in members.nodes:
        return None
    tunnel = saved
    with contextlib.suppress(IssuerError):  # The node with the CA may be off, which `status` reports.
        tunnel = saved.merged_with(fetch(saved))
    tunnel = tunnel.without_retired(members.retirements()).with_peer(me, saved.peers[me])
    if tunnel != saved:
        wireguard.change_peers(machine, tunnel, me)
    expected = {name for name, node in members.nodes.items() if tunnel.contains(node.address)}
    if expected - tunnel.with_keys().keys():
        return AWAITING_PAUSE_S
    return SILENT_PAUSE_S if wireguard.silent_peers(machine, tunnel, me) else None


def _fetch(tunnel: Tunnel, cluster: str, me: NodeName) -> Tunnel:
    """Ask the issuer for its list, through the tunnel. Raises IssuerError or OSError."""
    peers = [tunnel.peers[me], *(peer for name, peer in tunnel.with_keys().items() if name != me)]
    addresses = [(peer.address, DEFAULT_PORT) for peer in peers]
    pair = CertificateAndKey(ETC / "pki/node.pem")
    issuer = find_issuer(addresses, cluster, (ETC / "pki/ca.pem").read_text(), pair)
    return issuer(GetTunnel(), TunnelPeers).tunnel


def _refresh_this_node() -> float | None:
    me = load_node(ETC / "node.toml").node
    spec, _ = load_cluster(ETC / "cluster.toml")
    members = _MEMBERS.decode(service_files.read(STATE / "nodes.json").text.encode()) or Members(nodes=spec.nodes)
    return refresh(Machine(), me, members, lambda tunnel: _fetch(tunnel, spec.name, me))


def main() -> None:
    forbid_core_dumps()
    SETTLED_FILE.unlink(missing_ok=True)
    while True:
        began_s = time.time() - 1  # The times of files are coarser than the clock.
        try:
            pause_s = _refresh_this_node()
        except (HamailError, OSError) as error:
            sys.exit(f"The tunnel's keys cannot be updated: {error}")
        if pause_s is None:
            break
        time.sleep(pause_s)
    SETTLED_FILE.touch()
    os.utime(SETTLED_FILE, (began_s, began_s))


if __name__ == "__main__":
    main()

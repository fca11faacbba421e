"""The list of the machines in hamail's WireGuard tunnel, with their public keys (ADR 92).

Each node has a copy. Only the issuer adds a key, for the holder of a join token. When two copies meet, the newer entry
of each node wins, so a CA that was restored from a backup cannot bring an old key back.
"""

from collections.abc import Mapping
from ipaddress import IPv4Network
from pathlib import Path
from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace

from hamail.config.toml_reader import parse_ip
from hamail.core.model.base import NAME_PATTERN, NodeName
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.system.stored_records import EssentialRecord

PEERS_FILE = "tunnel/peers.json"  # This node's copy, in the folder of cluster.toml.
ARRIVALS_FILE = "tunnel-arrivals.json"  # The issuer's copy, in the folder of the CA.

# These values come from another machine, and go into a file in which a further line could run a command as root.
PublicKey = Annotated[str, Meta(pattern=r"\A[A-Za-z0-9+/]{43}=\Z")]
Address = Annotated[str, Meta(pattern=r"\A[0-9a-fA-F.:]{2,45}\Z")]
Name = Annotated[str, Meta(pattern=rf"\A(?:{NAME_PATTERN})\Z")]


class Peer(Struct, frozen=True, kw_only=True):
    """A machine in the tunnel."""

    address: Address  # Its address in the tunnel, which cluster.toml has too.
    endpoint: Address  # Its real address.
    key: PublicKey | None = None  # None until it joins.
    since: int = 0  # When it got this key, in the numbers of revocations, which are roughly the Unix time.


class Tunnel(Struct, frozen=True, kw_only=True):
    """The tunnel's network and its machines."""

    network: Annotated[str, Meta(pattern=r"\A[0-9.]{7,15}/[0-9]{1,2}\Z")]
    peers: dict[Name, Peer]

    def contains(self, address: str) -> bool:
        ip = parse_ip(address)
        return ip is not None and ip in IPv4Network(self.network)

    def with_peer(self, name: NodeName, peer: Peer) -> "Tunnel":
        return replace(self, peers=self.peers | {name: peer})

    def merged_with(self, other: "Tunnel") -> "Tunnel":
        """Return this list with the newer entries of the other one."""
        newer = {
            name: peer
            for name, peer in other.peers.items()
            if self.contains(peer.address) and (name not in self.peers or peer.since > self.peers[name].since)
        }
        return replace(self, peers=self.peers | newer)

    def without_retired(self, retired: Mapping[NodeName, int]) -> "Tunnel":
        """Leave out the machines that got their key before their name was taken from them."""
        kept = {name: peer for name, peer in self.peers.items() if peer.since > retired.get(name, -1)}
        return replace(self, peers=kept)

    def with_keys(self) -> dict[NodeName, Peer]:
        """Return the machines that have a key. One that has tried to join under two names counts under the later."""
        by_age = sorted(self.peers.items(), key=lambda entry: entry[1].since)
        return dict({peer.key: (name, peer) for name, peer in by_age if peer.key}.values())

    def address_of(self, endpoint: str) -> str:
        """Return the address in the tunnel for a real address. Any other address is returned as it is."""
        found = (peer for peer in reversed(self.with_keys().values()) if peer.endpoint == endpoint)
        return next((peer.address for peer in found), endpoint)


PEERS = EssentialRecord(Tunnel, "Copy it from another node", mode=0o644)


def with_real_addresses(spec: ClusterSpec, tunnel: Tunnel | None) -> ClusterSpec:
    """Return the configuration with the addresses at which the nodes can be reached without the tunnel."""
    peers = tunnel.peers if tunnel else {}
    nodes = {
        name: replace(node, address=peers[name].endpoint)
        for name, node in spec.nodes.items()
        if name in peers and peers[name].address == node.address
    }
    return replace(spec, nodes=spec.nodes | nodes)


def load(path: Path) -> Tunnel | None:
    """Return the saved list, or None if there is no tunnel. Raises SetupError or OSError."""
    return PEERS.read(path)


def save(path: Path, tunnel: Tunnel) -> None:
    path.parent.mkdir(0o750, exist_ok=True)
    PEERS.write(path, tunnel)

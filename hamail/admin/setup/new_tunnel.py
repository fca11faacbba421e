"""The part of `hamailctl init` that plans the WireGuard tunnel, and brings up the first node's end of it."""

import time
from ipaddress import IPv4Network

from msgspec.structs import replace

from hamail.admin.procedure.model import Step
from hamail.admin.setup.answers import Answers
from hamail.admin.tunnel import wireguard
from hamail.core.model.base import NodeName
from hamail.pki.enrolment.tunnel_peers import Peer, Tunnel
from hamail.services.base.setup_host import Machine
from hamail.services.drbd.checks import unencrypted_path
from hamail.system.errors import SetupError

DEFAULT_NETWORK = "10.74.60.0/24"
PREFIX_MAX = 28  # This leaves room for further nodes.


def parse_network(text: str) -> IPv4Network:
    try:
        network = IPv4Network(text)
    except ValueError:
        network = None
    if network is None or not network.is_private or network.is_loopback or network.prefixlen > PREFIX_MAX:
        raise SetupError(f"{text!r} is not a private IPv4 network with 16 addresses or more, such as {DEFAULT_NETWORK}")
    return network


def plan(answers: Answers, machine: Machine) -> Tunnel | None:
    """Return the tunnel, if it was asked for or DRBD would otherwise cross a public network unencrypted."""
    is_needed = answers.drbd and unencrypted_path(machine, answers.nodes.values(), machine.interfaces)
    if not (answers.tunnel or answers.tunnel_network or is_needed):
        return None
    network = parse_network(answers.tunnel_network or DEFAULT_NETWORK)
    endpoints = answers.nodes | answers.witness
    peers = {
        name: Peer(address=str(address), endpoint=endpoint)
        for (name, endpoint), address in zip(sorted(endpoints.items()), network.hosts(), strict=False)
    }
    tunnel = Tunnel(network=str(network), peers=peers)
    for name, endpoint in endpoints.items():
        if tunnel.contains(endpoint):
            hint = "Give the machines' real addresses, or choose another network with --tunnel-network"
            raise SetupError(f"{name} has an address in the tunnel's network {network}; nothing was changed", hint)
    wireguard.require_possible(machine, tunnel)
    return tunnel


def with_tunnel_addresses(answers: Answers, tunnel: Tunnel) -> Answers:
    return replace(
        answers,
        nodes={name: tunnel.peers[name].address for name in answers.nodes},
        witness={name: tunnel.peers[name].address for name in answers.witness},
    )


def describe(tunnel: Tunnel) -> str:
    addresses = ", ".join(f"{name} gets {peer.address}" for name, peer in tunnel.peers.items())
    return (
        f"\nA WireGuard tunnel will connect the machines: {addresses}.\n"
        f"  Open UDP port {wireguard.PORT} between them, and allow all traffic on the interface {wireguard.INTERFACE}."
    )


def step_for_init(machine: Machine, me: NodeName) -> Step:
    """Return the step that starts the tunnel, if `init` has written a list of its machines."""

    def start() -> None:
        tunnel = wireguard.saved_tunnel(machine)
        if tunnel is None:
            return
        wireguard.install_tools(machine)
        own = replace(tunnel.peers[me], key=wireguard.public_key(machine), since=int(time.time()))
        wireguard.start(machine, tunnel.with_peer(me, own), me)

    return Step("Setting up the network", start)

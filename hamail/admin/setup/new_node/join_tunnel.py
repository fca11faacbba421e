"""The first part of `hamailctl join` in a cluster with hamail's WireGuard tunnel.

The machine enters the tunnel before it uses up its token. So a closed port costs no token, and the rest of the join,
including the build of a server, is the same as in a private network.
"""

import socket
from dataclasses import dataclass

from hamail.admin.procedure.model import Console
from hamail.admin.setup.join import JoinSession
from hamail.admin.tunnel import wireguard
from hamail.core.model.base import NodeName
from hamail.pki.enrolment.tokens import Token
from hamail.pki.enrolment.tunnel_peers import Tunnel
from hamail.services.base.setup_host import Machine
from hamail.system.errors import SetupError
from hamail.system.patience import stretched_s
from hamail.system.waiting import wait_until

HANDSHAKE_S = 60.0  # Each node's timer must fire, and its program must fetch the new key.
CONNECT_S = 5.0
POLL_S = 0.5


@dataclass(frozen=True, kw_only=True)
class TunnelEntry:
    """Brings a joining machine into the tunnel. The methods raise SetupError or OSError."""

    machine: Machine
    console: Console
    session: JoinSession
    token: Token
    offered: Tunnel  # The issuer's list before this machine enters.
    me: NodeName

    @property
    def is_done(self) -> bool:
        """True if an earlier run has entered the tunnel, and the node with the issuer answers through it."""
        saved = wireguard.saved_tunnel(self.machine)
        own = self.offered.with_keys().get(self.me)
        if saved is None or own is None or saved.peers.get(self.me) != own:
            return False
        return self.machine.is_unit_enabled(wireguard.UNIT) and self._reaches_issuer()

    def check_and_show(self) -> None:
        wireguard.require_possible(self.machine, self.offered)
        self.console.say(
            f"It first enters the cluster's WireGuard tunnel, as {wireguard.INTERFACE} on UDP port {wireguard.PORT}. "
            "The rest of the plan follows then."
        )

    def enter(self) -> None:
        wireguard.install_tools(self.machine)
        tunnel = self.session.enter_tunnel(self.me, wireguard.public_key(self.machine))
        wireguard.start(self.machine, tunnel, self.me)
        wait_until(lambda: not wireguard.silent_peers(self.machine, tunnel, self.me), stretched_s(HANDSHAKE_S), POLL_S)
        for name in wireguard.silent_peers(self.machine, tunnel, self.me):
            endpoint = tunnel.peers[name].endpoint
            problem = f"{name} ({endpoint}) does not answer in the tunnel"
            advice = f"Open UDP port {wireguard.PORT} between the machines, also in the hosting provider's firewall"
            if endpoint == self.token.host:
                raise SetupError(problem, f"{advice}. Then repeat this command; the token is still valid")
            self.console.warn(f"{problem}. Is it running? {advice}")
        if not self._reaches_issuer():
            raise SetupError(
                f"the tunnel is up, but a firewall keeps this machine from reaching {self.token.host} through it",
                f"Allow all traffic on the interface {wireguard.INTERFACE} on each node. Then repeat this command",
            )

    def _reaches_issuer(self) -> bool:
        address = (self.offered.address_of(self.token.host), self.token.port)
        try:
            socket.create_connection(address, stretched_s(CONNECT_S)).close()
        except OSError:
            return False
        return True

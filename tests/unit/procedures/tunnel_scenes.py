"""`init` and `join` with hamail's WireGuard tunnel. The scenes play `wg` and its unit."""

import ipaddress
import re
import time

from msgspec.structs import replace

from hamail.admin.setup.new_node import join_tunnel
from hamail.admin.tunnel import wireguard
from hamail.pki.enrolment import tunnel_peers
from hamail.pki.enrolment.tunnel_peers import Peer, Tunnel
from hamail.system.programs import Result
from tests.unit.procedures.setup_scenes import ANSWERS, CLUSTER, FirstServer, Witness

FIRST_KEY = "1" * 43 + "="
TUNNEL = Tunnel(
    network="10.74.60.0/24",
    peers={
        "n1": Peer(address="10.74.60.1", endpoint="127.0.0.1", key=FIRST_KEY, since=100),
        "n2": Peer(address="10.74.60.2", endpoint="10.0.0.12"),
        "n3": Peer(address="10.74.60.3", endpoint="10.0.0.13"),
    },
)


class PlayedWireGuard:
    """Answers a machine's calls of `wg` and for the tunnel's units. All peers answer while `is_port_open`."""

    def __init__(self, machine):
        self.machine = machine
        self.is_port_open = True
        self.running = set()
        self.at_boot = set()
        self._run_others = machine.run
        machine.run = self.run
        machine.programs |= {"wg-quick", "wireguard-go"}

    @property
    def config(self):
        return self.machine.path(wireguard.CONFIG_FILE).read_text()

    @property
    def peer_keys(self):
        return re.findall(r"PublicKey = (\S+)", self.config)

    def run(self, words):
        units = {wireguard.UNIT, wireguard.REFRESH_TIMER}.intersection(words)
        if words[0] == "wg":
            at_s = int(time.time()) if self.is_port_open else 0
            return Result("wg", 0, "".join(f"{key}\t{at_s}\n" for key in self.peer_keys).encode())
        if not units:
            return self._run_others(words)
        match words[1]:
            case "is-enabled":
                return Result("systemctl", int(not units <= self.at_boot))
            case "disable":
                self.running -= units
                self.at_boot -= units
            case "enable":
                self.running |= units
                self.at_boot |= units
            case "restart" | "reload-or-restart":
                self.running |= units
        return Result("systemctl", 0)

    def assert_is_up(self, address):
        assert self.running == self.at_boot == {wireguard.UNIT, wireguard.REFRESH_TIMER}
        assert f"Address = {address}/24" in self.config
        for file in (wireguard.KEY_FILE, wireguard.CONFIG_FILE):
            assert self.machine.path(file).stat().st_mode & 0o777 == 0o600


class FirstServerWithATunnel(FirstServer):
    def __init__(self, folder, patch):
        super().__init__(folder, patch)
        self.wireguard = PlayedWireGuard(self.machine)
        self.dialogue.answers = replace(ANSWERS, tunnel=True)

    def verify(self):
        super().verify()
        self.wireguard.assert_is_up("10.74.60.1")
        assert wireguard.saved_tunnel(self.machine).peers["n1"].key == wireguard.public_key(self.machine)
        assert "10.0.0.12" not in (self.layout.etc / "cluster.toml").read_text()


class WitnessInATunnel(Witness):
    def __init__(self, folder, patch):
        super().__init__(folder, patch)
        self.wireguard = PlayedWireGuard(self.machine)
        self.machine.here = {"eth0": (ipaddress.ip_interface("10.0.0.13/24"),)}
        self.room.cluster_file.write_text(
            re.sub(r'"10\.0\.0\.1(\d)"', r'"10.74.60.\1"', CLUSTER) + 'network_check = "off"\n'
        )
        tunnel_peers.save(self.room.folder / tunnel_peers.PEERS_FILE, TUNNEL)
        patch.setattr(join_tunnel, "HANDSHAKE_S", 0)
        patch.setattr(join_tunnel.TunnelEntry, "_reaches_issuer", lambda _: wireguard.UNIT in self.wireguard.running)

    def snapshot(self):
        """The private key stays after a refusal, because the other nodes may already know its public half."""
        files, *units = super().snapshot()
        kept = {name: content for name, content in files.items() if "hamail0.key" not in str(name)}
        return kept, units, set(self.wireguard.at_boot)

    def verify(self):
        super().verify()
        self.wireguard.assert_is_up("10.74.60.3")
        assert self.wireguard.peer_keys == [FIRST_KEY]
        arrivals = tunnel_peers.load(self.room.keep.folder / tunnel_peers.ARRIVALS_FILE)
        assert arrivals.peers["n3"].key == wireguard.public_key(self.machine)

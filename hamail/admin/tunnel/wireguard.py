"""This machine's end of the tunnel: its key, its file for wg-quick, and its units.

wg-quick brings the tunnel up at boot, so it does not depend on hamail. The functions raise SetupError or OSError.
"""

import base64
import time
from ipaddress import IPv4Network

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from hamail.admin import node_provisioning
from hamail.core.model.base import NodeName
from hamail.core.model.cluster_spec import TUNNEL_INTERFACE
from hamail.pki.enrolment import tunnel_peers
from hamail.pki.enrolment.tunnel_peers import Tunnel
from hamail.services.base.file_transaction import remove
from hamail.services.base.setup_host import Machine
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import SetupError
from hamail.system.packages import apt

INTERFACE = TUNNEL_INTERFACE
PORT = 7460  # UDP. It is not WireGuard's usual one, which another tunnel may use.
UNIT = f"wg-quick@{INTERFACE}.service"
REFRESH_TIMER = "hamail-tunnel.timer"
REFRESH_SERVICE = "hamail-tunnel.service"
KEY_FILE = f"/etc/wireguard/{INTERFACE}.key"
CONFIG_FILE = f"/etc/wireguard/{INTERFACE}.conf"
PEERS_FILE = f"{node_provisioning.ETC}/{tunnel_peers.PEERS_FILE}"
SILENT_S = 180  # WireGuard renews a working connection every two minutes. hamail-tunnel.service has this number too.
HEAD = """\
# Written by hamail, which overwrites it when a node joins or leaves.

[Interface]
Address = {address}/{prefix}
ListenPort = {port}
PrivateKey = {key}
"""
PEER = """
# {name}
[Peer]
PublicKey = {key}
Endpoint = {host}:{port}
AllowedIPs = {address}/32
PersistentKeepalive = 25
"""


def saved_tunnel(machine: Machine) -> Tunnel | None:
    return tunnel_peers.load(machine.path(PEERS_FILE))


def require_possible(machine: Machine, tunnel: Tunnel) -> None:
    """Refuse if this machine cannot run WireGuard, or already uses the tunnel's network."""
    has_module = (
        machine.path("/sys/module/wireguard").exists() or not machine.run(["modprobe", "--dry-run", "wireguard"]).code
    )
    if not has_module and not any(map(machine.has_program, ("wireguard-go", "wireguard"))):
        raise SetupError(
            "this machine's kernel has no WireGuard; nothing was changed",
            "Install Debian's kernel, such as linux-image-amd64, and reboot. After an upgrade, the reboot is enough",
        )
    network = IPv4Network(tunnel.network)
    for name, addresses in machine.interfaces.items():
        if name != INTERFACE and any(own.version == 4 and network.overlaps(own.network) for own in addresses):
            raise SetupError(
                f"{name} already uses addresses of the tunnel's network {network}; nothing was changed",
                "init takes another network with --tunnel-network",
            )


def public_key(machine: Machine) -> str:
    """Return this machine's public key. The first call makes the private key."""
    file = machine.path(KEY_FILE)
    if not file.exists():
        new_key = X25519PrivateKey.generate().private_bytes(Encoding.Raw, PrivateFormat.Raw, NoEncryption())
        file.parent.mkdir(0o700, parents=True, exist_ok=True)
        write_atomically(RealDisk(), file, base64.b64encode(new_key) + b"\n")
    try:
        key = X25519PrivateKey.from_private_bytes(base64.b64decode(file.read_bytes()))
    except ValueError:
        raise SetupError(f"{KEY_FILE} is not a key", "Remove it") from None
    return base64.b64encode(key.public_key().public_bytes(Encoding.Raw, PublicFormat.Raw)).decode()


def install_tools(machine: Machine) -> None:
    if not machine.has_program("wg-quick"):
        apt.install_packages(["wireguard-tools"])


def start(machine: Machine, tunnel: Tunnel, me: NodeName) -> None:
    """Bring the tunnel up, now and at every boot."""
    tunnel_peers.save(machine.path(PEERS_FILE), tunnel)
    _write_config(machine, tunnel, me)
    has_address = tunnel.peers[me].address in machine.addresses()  # A reload changes only the peers.
    started = (machine.systemd.reload_or_restart if has_address else machine.systemd.restart)(UNIT, check=False)
    if started.code:
        raise SetupError("the WireGuard tunnel does not start", f"See: journalctl -u {UNIT}")
    machine.systemd.enable(UNIT, REFRESH_TIMER, now=True)
    node_provisioning.flush(machine.path("/etc"))


def change_peers(machine: Machine, tunnel: Tunnel, me: NodeName) -> None:
    """Give the running tunnel a new list. That does not interrupt the connections to the machines that stay."""
    _write_config(machine, tunnel, me)
    machine.systemd.reload_if_running(UNIT)
    tunnel_peers.save(machine.path(PEERS_FILE), tunnel)  # This is last, so that an interrupted change is repeated.


def _write_config(machine: Machine, tunnel: Tunnel, me: NodeName) -> None:
    text = HEAD.format(
        address=tunnel.peers[me].address,
        prefix=IPv4Network(tunnel.network).prefixlen,
        port=PORT,
        key=machine.path(KEY_FILE).read_text().strip(),
    )
    for name, peer in tunnel.with_keys().items():
        if name != me:
            host = f"[{peer.endpoint}]" if ":" in peer.endpoint else peer.endpoint
            text += PEER.format(name=name, key=peer.key, host=host, port=PORT, address=peer.address)
    write_atomically(RealDisk(), machine.path(CONFIG_FILE), text.encode())


def silent_peers(machine: Machine, tunnel: Tunnel, me: NodeName) -> list[NodeName]:
    """Return the machines with a key to which there is no connection."""
    lines = machine.run(["wg", "show", INTERFACE, "latest-handshakes"]).stdout.splitlines()
    heard = {key for key, at_s in map(str.split, lines) if int(at_s) > time.time() - SILENT_S}
    return [name for name, peer in tunnel.with_keys().items() if name != me and peer.key not in heard]


def stop(machine: Machine) -> None:
    """Take the tunnel down permanently, if there is one. The key stays."""
    folder = machine.path(PEERS_FILE).parent  # It is the first thing to be made, and the last to go.
    if not folder.exists():
        return
    machine.systemd.disable(REFRESH_TIMER, REFRESH_SERVICE, now=True, check=False)
    machine.systemd.disable(UNIT, now=True, check=False)
    remove(machine.path(CONFIG_FILE))
    remove(folder)


def erase(machine: Machine) -> None:
    stop(machine)
    remove(machine.path(KEY_FILE))

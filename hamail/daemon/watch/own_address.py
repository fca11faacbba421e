"""Chooses the address at which a single server checks its own ports.

The loopback address would not do: a service that listens only there would pass, and one that listens only on the
server's real address would fail. The addresses come from /proc, because hamaild does not load psutil.
"""

import re
from collections import Counter
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path

from hamail.daemon.watch.public_ports import PROC_NET, read_listeners
from hamail.monitoring.probe.connection import PROTOCOLS
from hamail.system.programs import read_head

LOOPBACK = "127.0.0.1"
MAIL_PORTS = frozenset(protocol.port for protocol in PROTOCOLS.values())


def choose(present: str, folder: Path = PROC_NET) -> str:
    """Return the machine's address with the most mail ports. Among equals, the `present` choice stays."""
    addresses = sorted(_addresses(folder), key=lambda address: address != present)
    port_counts = Counter(address for address, port in read_listeners(addresses, folder) if port in MAIL_PORTS)
    return max(addresses, key=port_counts.__getitem__, default=LOOPBACK)


def _addresses(folder: Path) -> list[str]:
    """Return the addresses that other machines could reach, with IPv4 and then public addresses first."""
    ipv4 = re.findall(r"([\d.]+)\n(?:\s+/.*\n)*?\s+/32 host LOCAL", read_head(folder / "fib_trie"))
    ipv6 = re.findall(r"(?m)^[0-9a-f]{32}", read_head(folder / "if_inet6"))
    found: list[IPv4Address | IPv6Address] = [*map(IPv4Address, dict.fromkeys(ipv4))]
    found += [IPv6Address(int(digits, 16)) for digits in ipv6]
    usable = (ip for ip in found if not (ip.is_loopback or ip.is_link_local))
    return [str(ip) for ip in sorted(usable, key=lambda ip: (ip.version, not ip.is_global))]

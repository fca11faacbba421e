"""Which of a group's ports this machine can probe."""

import ipaddress
import socket
from collections.abc import Iterable

from msgspec.structs import replace

from hamail.model.ports import Port
from hamail.probe.connection import comes_from
from hamail.probe.services import KINDS, Service

UNTRUSTED = "accepts only its proxy: this machine is not in Dovecot's haproxy_trusted_networks"


def usable(ports: Iterable[Port]) -> Port | None:
    """The first one that would answer this machine."""
    return next((p for p in ports if not p.proxy or p.trusted is None or comes_from(p.address, p.trusted)), None)


def through(target: str, ports: list[Port]) -> Port | None:
    """A target other than the floating address is a router or the proxy, which adds the header itself."""
    try:
        known = {ipaddress.ip_address(found[4][0]) for found in socket.getaddrinfo(target, None)}
    except (OSError, ValueError):
        known = set()  # the probe will report it
    if direct := [port for port in ports if port.address and ipaddress.ip_address(port.address) in known]:
        return usable(direct)
    best = ports[0]
    return replace(best, proxy=False, number=KINDS[best.service].port) if best.proxy else best


def service(port: Port, host: str = "") -> Service:
    return Service(port.service, host or port.address, port.number, port.proxy)

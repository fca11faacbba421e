"""Connects to a service, with HAProxy's header and TLS where it needs them. Raises OSError."""

import asyncio
import contextlib
import ipaddress
import socket
import ssl
from collections.abc import Sequence

from hamail.probe.services import GREETING_BYTES_MAX, Service

# For asking whether somebody serves. Code that sends a password checks the certificate.
UNCHECKED = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
UNCHECKED.check_hostname = False
UNCHECKED.verify_mode = ssl.CERT_NONE


async def streams(service: Service) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    if service.is_path:
        return await asyncio.open_unix_connection(service.host, limit=GREETING_BYTES_MAX)
    at_once = UNCHECKED if service.kind.tls and not service.proxy else None
    reader, writer = await asyncio.open_connection(service.host, service.port, ssl=at_once, limit=GREETING_BYTES_MAX)
    try:
        if service.proxy:
            writer.write(_header(writer.get_extra_info("socket")))
            if service.kind.tls:
                await writer.start_tls(UNCHECKED)
    except BaseException:
        writer.close()
        raise
    return reader, writer


def connect(service: Service, timeout_s: float, context: ssl.SSLContext, name: str) -> socket.socket:
    """Blocks. `name`: what the certificate must name, if `context` checks that."""
    wire = socket.create_connection((service.host, service.port), timeout_s)
    try:
        if service.proxy:
            wire.sendall(_header(wire))
        return context.wrap_socket(wire, server_hostname=name) if service.kind.tls else wire
    except BaseException:
        wire.close()
        raise


def comes_from(address: str, networks: Sequence[str]) -> bool:
    """Would a connection from this machine to `address` come from one of these networks? Sends nothing."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    for network in networks:
        with contextlib.suppress(OSError, ValueError), socket.socket(family, socket.SOCK_DGRAM) as wire:
            wire.connect((address, 1))
            if ipaddress.ip_address(wire.getsockname()[0]) in ipaddress.ip_network(network, strict=False):
                return True
    return False


def _header(wire: socket.socket) -> bytes:
    client, server = wire.getsockname(), wire.getpeername()
    family = "TCP6" if wire.family == socket.AF_INET6 else "TCP4"
    return f"PROXY {family} {client[0]} {server[0]} {client[1]} {server[1]}\r\n".encode()

"""Tells the clients of the former active node that their connections are gone.

A reset counts only with the right sequence number, which this node does not know. So it sends each client a "prompt":
a packet that does not fit the connection. The client answers with an acknowledgement, which has that number.

Rules in nftables turn the answer into a reset, before the host's firewall or Docker can drop it. They spare a
connection from the moment at which its client opens it again, or shows with a reset that it has forgotten it.
"""

import socket
import struct
from collections.abc import Collection, Iterable
from contextlib import suppress
from itertools import groupby

from hamail.ocf.agent import Call
from hamail.services.drain import firewall, tools
from hamail.services.drain.connections import Ends, Finder, as_text, ends_of

TELLING_S = 600  # The prompts are repeated for this long, because a hosting provider may route the address late.
# A router with Linux's NAT drops an ACK with wrong numbers, but passes SYN with ACK on. Others may do the opposite.
PROMPT_FLAGS = (0x12, 0x10)
IS_PROMPT = "tcp sequence 0 tcp ackseq 0"
LOAD_S = 30.0  # nft needs seconds for a very long list.
_SO_SNDBUFFORCE = 32
SEND_BUFFER_BYTES = 1 << 26  # Packets for neighbours that are switched off stay in the buffer for seconds.


def _element(ends: Ends) -> str:
    return f"{as_text(ends.server)} . {ends.server_port} . {as_text(ends.client)} . {ends.client_port}"


def _elements(table: str, name: str, connections: Iterable[Ends]) -> str:
    """Return the script that adds the connections to the sets with this name, of which each IP version has one."""
    script = ""
    for version, group in groupby(connections, lambda ends: ends.version):
        listed = ", ".join(map(_element, group))
        script += f"add element inet {table} {name}{version} {{ {listed} }}\n"
    return script


def _rules(table: str, count: int) -> tuple[str, str]:
    """Return the script that watches for connections to spare, and the one that resets the others."""
    watching = f"""table inet {table} {{
        chain arriving {{ type filter hook prerouting priority -350; }}
        chain outward {{ type filter hook output priority -350; }}\n}}\n"""
    resetting = ""
    for version, ip in firewall.FAMILIES.items():
        key = f"type ipv{version}_addr . inet_service . ipv{version}_addr . inet_service"
        former, spared = f"former{version}", f"spared{version}"
        inward = f"{ip} daddr . tcp dport . {ip} saddr . tcp sport"
        outward = f"{ip} saddr . tcp sport . {ip} daddr . tcp dport"
        arriving, leaving = f"add rule inet {table} arriving", f"add rule inet {table} outward"
        watching += f"""add set inet {table} {former} {{ {key}; timeout {TELLING_S}s; }}
            add set inet {table} {spared} {{ {key}; flags dynamic; size {2 * count}; }}
            {arriving} tcp flags & (syn | rst) != 0 {inward} @{former} add @{spared} {{ {inward} }}\n"""
        # Without `notrack`, a firewall could drop the prompt or the reset as invalid.
        resetting += f"""{arriving} tcp flags & (syn | rst) == 0 {inward} @{former} {inward} != @{spared} \
                reject with tcp reset
            {leaving} {IS_PROMPT} {outward} @{spared} drop
            {leaving} {outward} @{former} {outward} != @{spared} notrack\n"""
    return watching, resetting


def prepare(call: Call, finder: Finder, connections: Collection[bytes]) -> list[Ends]:
    """Load the rules, and return what to prompt. Without the rules, a healthy connection only ignores its prompt."""
    table = firewall.table_of_former_clients(call)
    former = {connection: ends_of(connection) for connection in sorted(connections, key=lambda one: one[4:])}
    watching, resetting = _rules(table, len(former))
    with tools.errors_in_journal("a firewall may keep idle clients from noticing the move"):
        firewall.load(table, watching + _elements(table, "former", former.values()), LOAD_S)
        # The rules notice every connection that is opened from now on, and this finds those that were opened before.
        in_use = [former[connection] for connection in finder.in_use() if connection in former]
        tools.run_program("nft", "-f", "-", text=_elements(table, "spared", in_use) + resetting, limit_s=LOAD_S)
    return list(former.values())


def _packet(ends: Ends, flags: int) -> bytes:
    header = struct.pack("!HHIIBBH", ends.server_port, ends.client_port, 0, 0, 0x50, flags, 1024)
    # TCP's checksum adds up words of 16 bits with their carries, which is the same as a remainder of 0xFFFF.
    checksum = -(int.from_bytes(ends.server + ends.client + header) + socket.IPPROTO_TCP + 20) % 0xFFFF
    return header + struct.pack("!HH", checksum, 0)


def prompt(connections: Iterable[Ends]) -> None:
    """Send the prompts. Errors are normal: an address may not be here yet, and the rules drop needless prompts."""
    for server, group in groupby(connections, lambda ends: ends.server):
        family = socket.AF_INET if len(server) == 4 else socket.AF_INET6
        with suppress(OSError), socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_TCP) as raw:
            raw.bind((as_text(server), 0))
            with suppress(PermissionError):  # A node that is a container may not exceed the host's limit.
                raw.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, SEND_BUFFER_BYTES)
            for ends in group:
                with suppress(OSError):
                    for flags in PROMPT_FLAGS:
                        raw.sendto(_packet(ends, flags), socket.MSG_DONTWAIT, (as_text(ends.client), 0))

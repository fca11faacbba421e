"""Holds new connections with nftables, by dropping their SYN. The sender's kernel then repeats the SYN."""

from collections.abc import Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address

from hamail.ocf.agent import Call
from hamail.ocf.saved_state import delete_note, read_note, write_note
from hamail.services.drain import tools
from hamail.services.drain.sockets import TcpSocket

SMTP_PORT = 25
FAMILIES = {4: "ip", 6: "ip6"}
LOOPBACK = {4: "127.0.0.0/8", 6: "::1"}


def table_name(call: Call) -> str:
    """Return the name of the group's nftables table, which is also that of its notes."""
    return f"hamail_drain_{call.meta('hamail_group')}"


def _held_note(call: Call) -> str:
    """This note exists while the table may exist."""
    return f"{table_name(call)}.held"


def _destination(address: IPv4Address | IPv6Address) -> str:
    """Return nftables' match for packets to this address. The wildcard address means all but loopback."""
    family = FAMILIES[address.version]
    if address.is_unspecified:
        return f"{family} daddr != {LOOPBACK[address.version]}"
    return f"{family} daddr {address}"


def hold(call: Call, listeners: Sequence[TcpSocket], addresses: Sequence[str], seconds: int) -> None:
    """Hold new connections to these listeners, and to all ports of these addresses."""
    matches = [f"{_destination(listener.address)} tcp dport {listener.port}" for listener in listeners]
    matches += [_destination(ip_address(address)) for address in addresses]
    _drop_syns(call, matches, seconds)


def hold_smtp(call: Call, exceptions: Sequence[IPv4Address | IPv6Address], seconds: int) -> None:
    """Hold new SMTP connections to all addresses of this node but `exceptions`."""
    matches = []
    for version, family in FAMILIES.items():
        others = "".join(f"{family} daddr != {address} " for address in exceptions if address.version == version)
        # Connections from this node pass, because the start of Postfix is verified with one.
        matches.append(f"iif != lo meta nfproto ipv{version} {others}tcp dport {SMTP_PORT}")
    _drop_syns(call, matches, seconds)


def _drop_syns(call: Call, matches: Sequence[str], seconds: int) -> None:
    """Hold the new connections that match, in place of those held so far.

    The rules apply only while the set `held` has its element, which the kernel removes after `seconds`.
    """
    # The set comes last in each rule, because Debian 13's nft refuses a TCP match after it.
    rules = "".join(f"{match} tcp flags & (syn | ack) == syn meta l4proto @held drop\n" for match in matches)
    script = f"""table inet {table_name(call)} {{
        set held {{ type inet_proto; flags timeout; elements = {{ tcp timeout {seconds}s }}; }}
        chain inward {{ type filter hook input priority -300; policy accept;\n{rules} }}\n}}\n"""
    with tools.errors_as_warnings(call, "new connections are not held during the move"):
        tools.require_nft()
        if read_note(_held_note(call)):
            script = _removal(call) + script
        write_note(_held_note(call))
        tools.run_program("nft", "-f", "-", text=script)


def _removal(call: Call) -> str:
    """Return a script that removes the table. It creates the table first, so that it also works if there is none."""
    return f"table inet {table_name(call)} {{}}\ndelete table inet {table_name(call)}\n"


def release(call: Call) -> None:
    """Let new connections in again."""
    if not read_note(_held_note(call)):
        return
    with tools.errors_as_warnings(call, "new connections are held until the rules expire"):
        tools.run_program("nft", "-f", "-", text=_removal(call))
        delete_note(_held_note(call))

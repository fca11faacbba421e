"""Makes new connections wait during a move, with nftables rules that drop their SYN or the kernel's refusal of it.

Such a connection is "held": the sender's kernel repeats the SYN until a server accepts it.
"""

from collections.abc import Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address

from hamail.core.model.group_parts import includes_stack
from hamail.ocf.agent import Call
from hamail.ocf.saved_state import delete_note, read_note, write_note
from hamail.services.base.tcp_sockets import TcpSocket
from hamail.services.drain import tools

SMTP_PORT = 25
FAMILIES = {4: "ip", 6: "ip6"}  # The name of each IP version in nftables.
CHAINS = {"input": "inward", "output": "outward", "prerouting": "arriving"}  # The name of hamail's chain for each hook.
LOOPBACK = {4: "127.0.0.0/8", 6: "::1"}
SYN = "tcp flags & (syn | ack) == syn"  # Matches the first packet of a connection.
TO_THIS_NODE = "fib daddr type local"  # Leaves out the connections that containers make to other servers.


def has_stack(call: Call) -> bool:
    """True if the group's mail server runs in containers."""
    return includes_stack(call.meta("hamail_resources").split())


def table_name(call: Call) -> str:
    """Return the name of the group's nftables table, which is also that of its notes."""
    return f"hamail_drain_{call.meta('hamail_group')}"


def _table_of_start(call: Call) -> str:
    """Return the name of the nftables table that holds connections while the group starts."""
    return f"hamail_start_{call.meta('hamail_group')}"


def table_of_former_clients(call: Call) -> str:
    """Return the name of the nftables table that resets the connections of the former active node."""
    return f"hamail_former_{call.meta('hamail_group')}"


def _held_note(table: str) -> str:
    """Return the name of the note that exists while the table may exist."""
    return f"{table}.held"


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


def hold_local_ports(call: Call, ports: Sequence[int], addresses: Sequence[str], seconds: int) -> None:
    """Hold new connections from other machines to these ports, and to all ports of these addresses."""
    matches = [f"tcp dport {port}" for port in ports]
    matches += [_destination(ip_address(address)) for address in addresses]
    _drop_syns(call, [f"iif != lo {match}" for match in matches], seconds)


def hold_until_greeting(call: Call, ports: Sequence[int], seconds: int) -> None:
    """Hold new connections to these ports of a stack that is starting, in place of all earlier holds of the start."""
    syns = [f"iif != lo {TO_THIS_NODE} tcp dport {port} {SYN}" for port in ports]
    _drop(call, _table_of_start(call), "prerouting", syns, seconds)


def hold_smtp(call: Call, exceptions: Sequence[IPv4Address | IPv6Address], seconds: int) -> None:
    """Hold new SMTP connections to all addresses of this node but `exceptions`."""
    matches = []
    for version, family in FAMILIES.items():
        others = "".join(f"{family} daddr != {address} " for address in exceptions if address.version == version)
        # Connections from this node pass, because the start of Postfix is verified with one.
        matches.append(f"iif != lo meta nfproto ipv{version} {others}tcp dport {SMTP_PORT}")
    _drop_syns(call, matches, seconds)


def hold_until_served(call: Call, addresses: Sequence[str], seconds: int) -> None:
    """Hold new connections to each port of these addresses until a service listens there.

    The kernel refuses a connection with a reset whose sequence number is 0. No other packet is dropped.
    """
    if has_stack(call):
        # A SYN that arrives before Docker's rules would stay without NAT, and reach the mail server through a proxy.
        syns = [f"iif != lo {_destination(ip_address(address))} {SYN}" for address in addresses]
        _drop(call, _table_of_start(call), "prerouting", syns, seconds)
        return
    refusal = "tcp flags & (rst | ack) == rst | ack tcp sequence 0"
    matches = [
        f"oif != lo {FAMILIES[address.version]} saddr {address} {refusal}" for address in map(ip_address, addresses)
    ]
    _drop(call, _table_of_start(call), "output", matches, seconds)


def _drop_syns(call: Call, matches: Sequence[str], seconds: int) -> None:
    if has_stack(call):  # What Docker forwards to a container never passes the hook `input`.
        _drop(call, table_name(call), "prerouting", [f"{TO_THIS_NODE} {match} {SYN}" for match in matches], seconds)
    else:
        _drop(call, table_name(call), "input", [f"{match} {SYN}" for match in matches], seconds)


def _drop(call: Call, table: str, hook: str, matches: Sequence[str], seconds: int) -> None:
    """Drop the packets that match, in place of those that the table has dropped so far.

    The rules apply only while the set `held` has its element, which the kernel removes after `seconds`.
    """
    # The set comes last in each rule, because Debian 13's nft refuses a TCP match after it.
    rules = "".join(f"{match} meta l4proto @held drop\n" for match in matches)
    script = f"""table inet {table} {{
        set held {{ type inet_proto; flags timeout; elements = {{ tcp timeout {seconds}s }}; }}
        chain {CHAINS[hook]} {{ type filter hook {hook} priority -300; policy accept;\n{rules} }}\n}}\n"""
    with tools.errors_as_warnings(call, "new connections are not held during the move"):
        load(table, script)


def load(table: str, script: str, limit_s: float = tools.PROGRAM_S) -> None:
    """Run a script that creates this table, in place of any earlier one. Raises Failure or OSError."""
    tools.require_nft()
    if read_note(_held_note(table)):
        script = _removal(table) + script
    write_note(_held_note(table))
    tools.run_program("nft", "-f", "-", text=script, limit_s=limit_s)


def _removal(table: str) -> str:
    """Return a script that removes the table. It creates the table first, so that it also works if there is none."""
    return f"table inet {table} {{}}\ndelete table inet {table}\n"


def release(call: Call) -> None:
    """Let new connections in again."""
    _remove(call, table_name(call))


def end_hold_until_served(call: Call) -> None:
    _remove(call, _table_of_start(call))


def forget_former_clients(call: Call) -> None:
    _remove(call, table_of_former_clients(call), "the former clients' addresses stay in the firewall")


def _remove(call: Call, table: str, consequence: str = "new connections are held until the rules expire") -> None:
    if not read_note(_held_note(table)):
        return
    with tools.errors_as_warnings(call, consequence):
        tools.run_program("nft", "-f", "-", text=_removal(table))
        delete_note(_held_note(table))

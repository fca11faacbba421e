"""The network around a stack: what Docker leaves behind, and hamail's own rules while the stack runs.

Functions raise Failure.
"""

import json
import re
import shutil
from collections.abc import Sequence
from ipaddress import ip_address
from pathlib import Path

from hamail.ocf.agent import Call
from hamail.ocf.codes import Code, Failure
from hamail.ocf.commands import require_program, run
from hamail.services.containers import forwarding
from hamail.services.docker import mail_ports
from hamail.system.programs import SYSTEM_PATH

PROGRAM_S = 5.0
PROGRAMS = ("ip", "nft")
INTERFACES = Path("/sys/class/net")
_BRIDGE_OF_DOCKER = re.compile(r"docker0|br-[0-9a-f]{12}")
FAMILIES = {4: "ip", 6: "ip6"}  # The name of each IP version in nftables.


def _run(program: str, *arguments: str, text: str = "") -> str:
    result = run([require_program(program), *arguments], PROGRAM_S, text.encode())
    if result.code:
        first_line = result.stderr.partition("\n")[0]
        raise Failure(Code.GENERIC, f"{program} {' '.join(arguments)}: {first_line}")
    return result.stdout


def remove_old_bridges() -> None:
    """Delete the bridges of an earlier dockerd. One with the subnet of a newer network would take its route."""
    for interface in INTERFACES.iterdir():
        if _BRIDGE_OF_DOCKER.fullmatch(interface.name):
            _run("ip", "link", "delete", interface.name)


def remove_forwarding() -> None:
    """Delete Docker's rules for the published ports, which stay behind when dockerd is killed."""
    for program in filter(None, (shutil.which(name, path=SYSTEM_PATH) for name in ("iptables", "ip6tables"))):
        run([program, "--wait", "1", "--table", "nat", "--flush", "DOCKER"], PROGRAM_S)  # The chain may be missing.


def _table(call: Call) -> str:
    return f"hamail_containers_{call.meta('hamail_group')}"


def _removal(call: Call) -> str:
    """Return a script that removes the table. It creates the table first, so that it also works if there is none."""
    return f"table inet {_table(call)} {{}}\ndelete table inet {_table(call)}\n"


def _outward_interfaces(floating: Sequence[str]) -> str:
    """Return the interfaces of the default routes and of the floating addresses, as a set of nftables, or ""."""
    names = set[str]()
    for version in ("-4", "-6"):
        routes = json.loads(_run("ip", "-json", version, "route", "show", "default") or "[]")
        names.update(hop["dev"] for route in routes for hop in route.get("nexthops", [route]) if "dev" in hop)
    for interface in json.loads(_run("ip", "-json", "address", "show")):
        if any(address.get("local") in floating for address in interface.get("addr_info", ())):
            names.add(interface["ifname"])
    return f"{{ {', '.join(map(json.dumps, sorted(names - {'lo'})))} }}" if names - {"lo"} else ""


def add_rules(call: Call) -> None:
    """Send the containers' traffic from the floating address, and keep outside senders away from Docker's proxy.

    Docker forwards most senders with NAT, and those never pass the hook `input`. The others would reach the mail
    server from the address of Docker's bridge, which it usually trusts, and could then relay.
    """
    floating = call.meta("hamail_addresses").split()
    outward = _outward_interfaces(floating)
    smtp_ports = [number for number in mail_ports.parse(call.text("ports")) if number in mail_ports.SENDING]
    refusal = f"tcp dport {{ {', '.join(map(str, smtp_ports))} }} reject with tcp reset"
    guard_rules = []
    if smtp_ports:
        guard_rules += [f"iifname {outward} {refusal}"] if outward else []
        guard_rules += ["iif lo accept", 'meta iifkind "bridge" accept', refusal]
    source_rules = []
    if outward and call.flag("send_from_floating"):
        first_of_version = {address.version: address for address in map(ip_address, reversed(floating))}
        from_container = f'meta iifkind "bridge" iifname != {outward} oifname {outward}'
        for version, address in first_of_version.items():
            source_rules.append(f"meta nfproto ipv{version} {from_container} snat {FAMILIES[version]} to {address}")
    lines = [
        f"table inet {_table(call)} {{",
        "chain relay_guard { type filter hook input priority -10; policy accept;",
        *guard_rules,
        "}",
        # Docker's own rule, which uses the node's address, has the priority 100.
        "chain source_address { type nat hook postrouting priority 99; policy accept;",
        *source_rules,
        "}",
        "}\n",
    ]
    _run("nft", "-f", "-", text=_removal(call) + "\n".join(lines))


def keep_rules(call: Call) -> None:
    """Restore hamail's rules if they are gone, and raise Failure if Docker's are. Docker is known to run."""
    if not _has_rules(call):
        add_rules(call)
        call.warn("something has removed hamail's rules for the containers, so they were added again")
    forwarding.require_rules()


def forget() -> None:
    forwarding.forget()


def _has_rules(call: Call) -> bool:
    """False if the rules are gone, as after the reload of a firewall."""
    return not run([require_program("nft"), "list", "table", "inet", _table(call)], PROGRAM_S).code


def remove_rules(call: Call) -> None:
    _run("nft", "-f", "-", text=_removal(call))

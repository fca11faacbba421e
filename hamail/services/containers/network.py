"""The network around a stack: what Docker leaves behind, and hamail's own rules while the stack runs.

Functions raise Failure.
"""

import json
import shutil
from collections.abc import Sequence
from ipaddress import ip_address
from pathlib import Path

from hamail.ocf import systemd_units
from hamail.ocf.agent import Call
from hamail.ocf.codes import Code, Failure
from hamail.ocf.commands import require_program, run
from hamail.services.containers import forwarding
from hamail.services.docker import engine, mail_ports, settings
from hamail.system import processes
from hamail.system.host import Host
from hamail.system.programs import SYSTEM_PATH

PROGRAM_S = 5.0
PROGRAMS = ("ip", "nft")
INTERFACES = Path("/sys/class/net")
FIRST = -199  # The earliest priority of a chain for NAT. Docker's own rules have 100.
_GUARD = "relay_guard"
FAMILIES = {4: "ip", 6: "ip6"}  # The name of each IP version in nftables.


def _run(program: str, *arguments: str, text: str = "") -> str:
    result = run([require_program(program), *arguments], PROGRAM_S, text.encode())
    if result.code:
        first_line = result.stderr.partition("\n")[0]
        raise Failure(Code.GENERIC, f"{program} {' '.join(arguments)}: {first_line}")
    return result.stdout


def remove_old_bridges() -> None:
    """Delete the bridges of an earlier dockerd. One with the subnet of a newer network would take its route."""
    for name in engine.bridges_among(Host(), (interface.name for interface in INTERFACES.iterdir())):
        is_shared = any(not port.name.startswith("veth") for port in (INTERFACES / name).glob("brif/*"))
        if not is_shared:  # The administrator may have connected the bridge to a real network.
            _run("ip", "link", "delete", name)


def remove_forwarding() -> None:
    """Delete Docker's rules for the published ports, which stay behind when dockerd is killed."""
    for program in filter(None, (shutil.which(name, path=SYSTEM_PATH) for name in ("iptables", "ip6tables"))):
        run([program, "--wait", "1", "--table", "nat", "--flush", "DOCKER"], PROGRAM_S)  # The chain may be missing.


def _table(group: str) -> str:
    return f"hamail_containers_{group}"


def removal_script(table: str) -> str:
    """Return a script that removes the table. It creates the table first, so that it also works if there is none."""
    return f"table inet {table} {{}}\ndelete table inet {table}\n"


def table_script(table: str, lines: Sequence[str]) -> str:
    return removal_script(table) + "\n".join([f"table inet {table} {{", *lines, "}\n"])


def nat_chain(name: str, priority: int, rules: Sequence[str]) -> list[str]:
    return [f"chain {name} {{ type nat hook postrouting priority {priority}; policy accept;", *rules, "}"]


def load(script: str) -> None:
    _run("nft", "-f", "-", text=script)


def own_addresses() -> list[str]:
    """Return the addresses at which other machines can reach this one."""
    interfaces = {one["ifname"]: one for one in json.loads(_run("ip", "-json", "address", "show", "up")) if one}
    names = interfaces.keys() - engine.bridges_among(Host(), interfaces)
    entries = (entry for name in sorted(names) for entry in interfaces[name].get("addr_info", ()))
    return [entry["local"] for entry in entries if entry.get("scope") == "global"]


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


def rules_script(group: str, floating: Sequence[str], *, send_from_floating: bool) -> str:
    """Return the script that keeps the senders' addresses, and sends the containers' mail from the floating address."""
    outward = _outward_interfaces(floating)
    smtp = f"tcp dport {{ {', '.join(map(str, mail_ports.SENDING))} }}"
    sender_rules, source_rules = [], []
    # Only the first matching rule for NAT counts, so no masquerading can give a sender the bridge's trusted address.
    for version, family in FAMILIES.items():
        to_container = f'meta nfproto ipv{version} ct status dnat meta oifkind "bridge" {smtp}'
        sender_rules += [f"iifname {outward} {to_container} snat {family} to {family} saddr"] if outward else []
    if outward and send_from_floating:
        first_of_version = {address.version: address for address in map(ip_address, reversed(floating))}
        from_container = f'meta iifkind "bridge" iifname != {outward} oifname {outward}'
        for version, address in first_of_version.items():
            source_rules.append(f"meta nfproto ipv{version} {from_container} snat {FAMILIES[version]} to {address}")
    lines = [*nat_chain("sender_address", FIRST, sender_rules), *nat_chain("source_address", 99, source_rules)]
    if has_proxy():  # Senders whom NAT forwards never pass the hook `input`.
        refusal = f"{smtp} reject with tcp reset"
        lines += [f"chain {_GUARD} {{ type filter hook input priority -10; policy accept;"]
        lines += [f"iifname {outward} {refusal}"] if outward else []
        lines += ["iif lo accept", 'meta iifkind "bridge" accept', refusal, "}"]
    return table_script(_table(group), lines)


def has_proxy() -> bool:
    """True while Docker runs with its proxy, as it does on a pair of hamail 0.5.0 until its next start."""
    return any(processes.name_of(pid) == "docker-proxy" for pid in processes.all_pids())


def add_rules(call: Call) -> None:
    _switch_proxy_off(call)
    floating = call.meta("hamail_addresses").split()
    load(rules_script(call.meta("hamail_group"), floating, send_from_floating=call.flag("send_from_floating")))


def _switch_proxy_off(call: Call) -> None:
    """Let Docker's next start be without its proxy. If that is impossible, the guard stays in use."""
    host = Host()
    try:
        if engine.read_settings(host).get(settings.PROXY) is not False:
            command = systemd_units.systemctl(["show", "--property=ExecStart", engine.SERVICE], PROGRAM_S).stdout
            if command and not settings.PROXY_OPTION.search(settings.options_of(host, command)):
                settings.switch_proxy_off(host)
    except OSError as error:
        call.warn(f"Docker's proxy cannot be switched off in {engine.SETTINGS}: {error.strerror}")


def keep_rules(call: Call) -> None:
    """Restore hamail's rules if any are gone, and raise Failure if Docker's are. Docker is known to run."""
    _switch_proxy_off(call)
    loaded = _loaded_rules(call)
    if "sender_address" not in loaded or (_GUARD not in loaded and has_proxy()):
        add_rules(call)
    if not loaded:
        call.warn("something has removed hamail's rules for the containers, so they were added again")
    forwarding.require_rules()


def is_guarded(call: Call) -> bool:
    return _GUARD in _loaded_rules(call)


def _loaded_rules(call: Call) -> str:
    """Return "" if the rules are gone, as after the reload of a firewall."""
    nft = shutil.which("nft", path=SYSTEM_PATH)
    return run([nft, "list", "table", "inet", _table(call.meta("hamail_group"))], PROGRAM_S).stdout if nft else ""


def forget() -> None:
    forwarding.forget()


def remove_rules(call: Call) -> None:
    """Remove hamail's rules and Docker's bridges after Docker has stopped."""
    load(removal_script(_table(call.meta("hamail_group"))))
    remove_old_bridges()

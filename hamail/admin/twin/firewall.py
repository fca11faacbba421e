"""Copies the firewall of the active node (the "original") to a new server, or to a spare on request (ADR 78).

With the two servers' addresses exchanged, the rules admit the same clients as on the original. They are loaded on
trial: the original "knocks", which means that it tries to connect to the ports that the cluster needs. If one of them
has become unreachable, the old rules are restored.
"""

import re
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor  # noqa: TID251 - There is no event loop, and every result is read.
from contextlib import ExitStack, contextmanager, suppress
from ipaddress import ip_address

import psutil

from hamail.admin.sync import files
from hamail.admin.twin import software
from hamail.admin.twin.messages import Network
from hamail.core.model.client_access import DATABASE_PORTS, MACHINE_PORTS
from hamail.services.base.setup_host import Machine
from hamail.services.docker import engine
from hamail.system.errors import SetupError
from hamail.system.systemd import transient
from hamail.system.text.shell import shell_words

NAME = "firewall"  # The name of the firewall in the list of differences.
# For each supported firewall, the shell command that removes its rules and so opens all ports. Other firewalls are not
# copied, because some close all ports when they stop.
COMMAND_TO_OPEN_PORTS = {
    "nftables.service": "systemctl stop nftables",
    "ufw.service": "systemctl stop ufw",
    "netfilter-persistent.service": "systemctl stop netfilter-persistent; netfilter-persistent flush",
}
TRIAL = "hamail-firewall-trial"  # The temporary systemd timer that turns the firewall off if a trial hangs.
TRIAL_S = 60  # The time after which that timer fires.
KNOCK_S = 3.0  # The time limit for one test connection.
PORTS_MAX = 32
_COMMENT = re.compile(r"(?m)#.*")
_END_OF_CONTAINER = re.compile(r"veth[0-9a-f]{7}")
# Matches what Docker writes again at each start, in the output of nft: its chains, its rules for its bridges, and the
# policy for forwarding. The chain DOCKER-USER is the administrator's.
_RULES_OF_DOCKER = re.compile(
    r"(?m)^\tchain DOCKER(?!-USER)\S* \{\n(\t\t.*\n)*"
    rf"|^.*(\"({engine.BRIDGE})\"|hook forward .*policy drop).*\n"
)

Knock = Callable[[list[int]], list[int]]  # It returns those of the ports to which the original can connect.


def describe_network(machine: Machine) -> Network:
    """Describe the machine's network without that of Docker, which comes and goes with the containers."""
    interfaces = machine.interfaces
    of_docker = engine.bridges_among(machine, interfaces).union(filter(_END_OF_CONTAINER.fullmatch, interfaces))
    addresses_of_docker = {str(entry.ip) for name in of_docker for entry in interfaces[name]}
    names = set(interfaces) - {"lo", *of_docker}
    settings = machine.run(["sshd", "-T"]).stdout
    return Network(
        interfaces=sorted(names),
        addresses=[address for address in machine.addresses() if address not in addresses_of_docker],
        ssh_ports=sorted(map(int, re.findall(r"(?m)^port (\d+)", settings))),
    )


def why_not_copied(machine: Machine, units: list[str]) -> str:
    """Return why the original's firewall cannot be copied, or "" if it can. `units` are those that load it."""
    if not units:
        return "the active node has none"
    if unknown := sorted(set(units) - COMMAND_TO_OPEN_PORTS.keys()):
        return f"hamail cannot try the rules of {unknown[0]} safely"
    if others := sorted(set(software.firewall_units(machine)).difference(units)):
        return f"the spare uses {others[0]}"
    return ""


def require_fitting_rules(rules: str, theirs: Network, ours: Network, known_addresses: Iterable[str]) -> None:
    """Raise SetupError if the rules depend on something in which the machines differ."""
    if theirs.ssh_ports != ours.ssh_ports:
        raise SetupError(f"SSH has the ports {ours.ssh_ports} here, and {theirs.ssh_ports} on the other server")
    if len(ours.interfaces) > len(theirs.interfaces):
        further = ", ".join(sorted(set(ours.interfaces).difference(theirs.interfaces)))
        raise SetupError(f"the rules were not written for {further}, over which you may reach this server")
    foreign = {*theirs.interfaces, *theirs.addresses} - {*ours.interfaces, *known_addresses}
    for name in sorted(foreign):
        whole_name = rf"(?<![\w.]){re.escape(name)}(?![\w.])"  # So eth1 does not match in eth10.
        if re.search(whole_name, _COMMENT.sub("", rules)):
            raise SetupError(f"the rules name {name}, which only the other server has")


def exchanged(counterparts: Mapping[str, str]) -> dict[str, str]:
    """Return the mapping of addresses in both directions, so that it swaps the two servers' addresses."""
    return {ours: theirs for theirs, ours in counterparts.items()} | dict(counterparts)


def knock_on(address: str, ports: list[int]) -> list[int]:
    """Return the ports at `address` that accept a connection. The original runs this against the spare."""

    def accepts(port: int) -> bool:
        with suppress(OSError):
            socket.create_connection((address, port), KNOCK_S).close()
            return True
        return False

    ports = ports[:PORTS_MAX]
    with ThreadPoolExecutor(PORTS_MAX) as pool:
        return [port for port, is_open in zip(ports, pool.map(accepts, ports), strict=True) if is_open]


@contextmanager
def listening_on(ports: Iterable[int]) -> Iterator[None]:
    """Listen on those of the ports that are free while the block runs.

    DRBD does not listen while it is connected, and a closed port would look like one that the rules reject.
    """
    has_ipv4_and_ipv6 = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if has_ipv4_and_ipv6 else socket.AF_INET
    with ExitStack() as listeners:
        for port in ports:
            with suppress(OSError):  # A service listens there already.
                listeners.enter_context(
                    socket.create_server(("", port), family=family, dualstack_ipv6=has_ipv4_and_ipv6)
                )
        yield


def _needed_ports(own_ports: Iterable[int]) -> list[int]:
    """Return the ports of SSH and the cluster, which a new server does not use yet, and the other ones in use."""
    known = {*MACHINE_PORTS, *DATABASE_PORTS}
    used = set(own_ports)
    for connection in psutil.net_connections("tcp"):
        for end in (connection.laddr, connection.raddr):
            if end and end.port in known and not ip_address(end.ip).is_loopback:
                used.add(end.port)
    return sorted(used)


class Trial:
    """A trial of new firewall rules, which are taken back if they lock the cluster out."""

    def __init__(self, machine: Machine, units: list[str], knock: Knock) -> None:
        self._machine = machine
        self._units = units
        self._knock = knock
        self._open_ports_script = "; ".join(COMMAND_TO_OPEN_PORTS[unit] for unit in units)

    @contextmanager
    def of_new_files(self, old: files.Entries, own_ports: Iterable[int]) -> Iterator[None]:
        """Load the rules that the block writes. After a failure, the `old` files and their rules are back."""
        self._require_no_other_rules()
        reached = self._reached(_needed_ports(own_ports))  # The ports to which the original can connect now.
        if not reached:
            raise SetupError("the other server reaches no port here, so the rules cannot be tried")
        active = list(filter(self._machine.is_unit_active, self._units))
        # Start the timer that opens all ports if this trial hangs.
        self._open_unless_cancelled()
        try:
            yield
            self._machine.systemd.restart(*self._units)
            self._require_reached(reached)
            self._machine.systemd.enable(*self._units)
        except BaseException:
            self._take_back(old, active)
            raise
        finally:
            self._machine.systemd.stop(f"{TRIAL}.timer", check=False)

    def _open_unless_cancelled(self) -> None:
        """Start a timer that turns the firewall off, so that the administrator gets back in if the trial is killed."""
        script = f"{self._open_ports_script}; systemctl disable {shell_words(*self._units)}"
        self._machine.run_checked(*transient.timer(TRIAL_S, "1", ["sh", "-c", script], unit=TRIAL))

    def _reached(self, ports: list[int]) -> list[int]:
        with listening_on(ports):
            return self._knock(ports)

    def _require_reached(self, ports: list[int]) -> None:
        if closed := sorted(set(ports).difference(self._reached(ports))):
            raise SetupError(f"the rules would close port {closed[0]} to the other server. Open it in its rules first")

    def _require_no_other_rules(self) -> None:
        """Refuse if another program has loaded packet filter rules.

        Loading a firewall removes all other rules, and nothing could bring those back.
        """
        if self._machine.is_unit_active("docker.service"):
            raise SetupError("it would remove the rules of Docker")
        if not any(map(self._machine.is_unit_active, self._units)):
            rules = self._machine.run(["nft", "list", "ruleset"]).stdout
            for table in re.split(r"(?m)^table ", rules)[1:]:
                name = table.partition(" {")[0]
                lasting = _RULES_OF_DOCKER.sub("", table) if "chain DOCKER" in rules else table
                if not re.search("hamail|f2b", name) and re.search(r"\b(drop|reject|masquerade|[sd]nat)\b", lasting):
                    raise SetupError(f"it would remove the table {name}, which something else has loaded")

    def _take_back(self, old: files.Entries, active: list[str]) -> None:
        self._machine.run(["sh", "-c", self._open_ports_script])
        files.put_in_place(files.write_drafts(old))
        if active:
            self._machine.systemd.restart(*active, check=False)

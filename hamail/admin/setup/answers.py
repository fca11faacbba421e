"""Hold, parse and validate the answers to `hamailctl init`, which come from prompts or from the command line."""

import ipaddress
import os
from collections.abc import Collection, Sequence
from pathlib import PurePath

from msgspec import Struct

from hamail.admin.local_databases import Database
from hamail.admin.setup.probe_account import ProbeAccount
from hamail.config.machine_checks import describe_networks
from hamail.config.node_settings import ALLOWED_MOUNTS
from hamail.config.rules.addresses import Interface, public_address_problem, standard_addresses, unusable_reason
from hamail.config.sites import are_apart
from hamail.config.toml_reader import parse_ip
from hamail.core.model.base import DeviceName, NodeName
from hamail.core.model.fence_kinds import KINDS
from hamail.services.base.setup_host import KERNEL_DEVICE_NAMES, STABLE_FOLDERS, SYSTEM_MOUNTS, Machine
from hamail.services.companions.model import Companion
from hamail.services.drbd import setup
from hamail.services.filesystem.setup import CandidateDisk
from hamail.system.errors import SetupError
from hamail.system.text.names import looks_secret, name_problem, suggest_name
from hamail.system.text.shell import shell_words

SECRETS = "/etc/hamail/secrets"
FENCE_EXAMPLE = (
    '--fence "pdu fence_apc n1=1,3 n2=2,4 ip=10.0.0.250 ssh=true username=hamail password=@/root/pdu.password"'
)


class FenceAnswers(Struct, frozen=True, kw_only=True):
    """A fence device as the administrator described it to `hamailctl init`.

    A secret parameter, such as a password, can be given in two ways. `secrets` maps the parameter to a file that
    contains the secret, and `typed` maps the parameter to the secret itself. In both cases, init stores the secret in a
    file of its own in /etc/hamail/secrets.
    """

    name: DeviceName
    agent: str
    targets: dict[NodeName, tuple[str, ...]]  # For each node, all plugs that supply it with power.
    parameters: dict[str, str]
    secrets: dict[str, str] = {}
    typed: dict[str, str] = {}
    together: str = ""  # Devices with the same value must all switch off before a node counts as off.
    never_suspended: bool = False  # True if nobody suspends the virtual machines that the device controls.
    kind: str = ""  # Such as "power-strip" or "hypervisor", or "" if hamail should tell that from the agent.

    def __repr__(self) -> str:
        return f"Fence({self.name})"

    def secret_file(self, parameter: str) -> str:
        """Return the path at which a secret is stored. The device's first secret gets the plain name of the device."""
        first = next(iter((*self.secrets, *self.typed)))
        return f"{SECRETS}/{self.name}" if parameter == first else f"{SECRETS}/{self.name}.{parameter}"


class ProviderAnswers(Struct, frozen=True, kw_only=True):
    """How the agent hamail:vip moves the floating address through a hosting provider's API."""

    parameters: dict[str, str]
    secret: str = ""  # The text for the credentials file, or "" if the administrator has written that.

    def __repr__(self) -> str:
        return f"Provider({self.parameters})"


class Answers(Struct, frozen=True, kw_only=True):
    """Everything that `hamailctl init` needs to know to write the first cluster.toml."""

    cluster: str
    nodes: dict[NodeName, str]  # Maps each mail server's name to its address.
    witness: dict[NodeName, str]  # Maps the name of the single witness to its address.
    vips: tuple[str, ...]  # The floating addresses.
    sites: dict[NodeName, str] = {}
    public: dict[NodeName, str] = {}  # Each node's `public_address`.
    # The network interface for the floating addresses. If it is empty, each node uses its interface in the floating
    # address's network.
    interface: str = ""
    device: str
    mount: str
    fstype: str
    fences: tuple[FenceAnswers, ...] = ()
    watchdog: str = ""
    detection_ms: int = 0  # 0 lets `init` choose a value that suits the machines.
    virtual: bool = False
    hoster: str = ""  # The hosting provider of the virtual machine; see `hamail.services.base.network_settings`.
    unsafe_reason: str = ""  # The reason that was given with --no-fencing.
    instances: tuple[str, ...] = ()  # The configuration folders of additional Postfix instances.
    drbd: bool = False  # If True, `device` is this server's own disk, which DRBD mirrors.
    meta_device: str = ""
    tunnel: bool = False  # True to connect the nodes by WireGuard even if their addresses are private.
    tunnel_network: str = ""
    drbd_resource: str = ""
    drbd_device: str = ""
    databases: tuple[Database, ...] = ()
    companions: tuple[Companion, ...] = ()  # The other services that move with the mail.
    provider: ProviderAnswers | None = None
    probe: ProbeAccount | None = None
    stack_ports: tuple[int, ...] = ()  # The mail ports of a mail server in containers. `init` finds them itself.

    @property
    def relies_on_copies(self) -> bool:
        """True if the group gets `requires = "copies"`. With `--no-fencing`, a failover waits for a person instead."""
        return self.drbd and not self.unsafe_reason

    @property
    def spans_sites(self) -> bool:
        return are_apart([self.sites.get(name, "") for name in self.nodes], bool(self.vips))


def parse_name_and_address(text: str, option: str) -> tuple[str, str]:
    """Parse a value such as "n1=10.0.0.11" into a name and an address. Raises SetupError."""
    name, equals, value = text.partition("=")
    if not equals or not name.strip() or not value.strip():
        raise SetupError(f"{option} {text!r} is not of the form NAME=ADDRESS", f"Example: {option} n1=10.0.0.11")
    return name.strip(), value.strip()


def parse_fence_option(text: str, nodes: dict[NodeName, str]) -> FenceAnswers:
    """Parse the value of --fence. Raises SetupError.

    Its form is "NAME AGENT node=plug,plug ... parameter=value ... password=@FILE [together=NAME]".
    """
    words = text.split()
    if len(words) < 2 or any("=" in word for word in words[:2]):
        raise SetupError("--fence begins with a name for the device and its fence agent", f"Example: {FENCE_EXAMPLE}")
    targets: dict[NodeName, tuple[str, ...]] = {}
    parameters: dict[str, str] = {}
    secrets: dict[str, str] = {}
    for word in words[2:]:
        key, equals, value = word.partition("=")
        if not equals or not value:
            raise SetupError(f"--fence {words[0]}: {key!r} has no value", f"Example: {FENCE_EXAMPLE}")
        if key in nodes:
            targets[key] = (*targets.get(key, ()), *(plug for plug in value.split(",") if plug))
        elif suggest_name(key) in nodes:
            raise SetupError(f"--fence {words[0]}: there is no node {key!r}; use {suggest_name(key)!r}")
        elif value.startswith("@"):
            secrets[key] = value[1:]
        elif looks_secret(key):
            raise SetupError(
                f"--fence {words[0]}: {key} is a secret, and all users of this machine see command lines",
                f"Put it into a file that only root can read, and write {key}=@FILE",
            )
        else:
            parameters[key] = value
    if not targets:
        raise SetupError(
            f"--fence {words[0]} names no node that it switches",
            f"Give the plug of each node. Example: {FENCE_EXAMPLE}",
        )
    if why := name_problem(words[0]):
        raise SetupError(f"--fence: {why}")
    together = parameters.pop("together", "")
    # "kind" can be hamail's setting for the type of fence device, or a parameter of the fence agent. Treat it as
    # hamail's setting only if its value is in KINDS.
    kind = parameters.pop("kind") if parameters.get("kind") in KINDS else ""
    never_suspended = parameters.pop("never_suspended", "").lower() in ("1", "true", "yes")
    return FenceAnswers(
        name=words[0],
        agent=words[1],
        targets=targets,
        parameters=parameters,
        secrets=secrets,
        together=together,
        never_suspended=never_suspended,
        kind=kind,
    )


# Each function below validates one answer to `hamailctl init`, and raises SetupError if the answer is invalid.


class CorrectableAnswer(SetupError):
    """An invalid answer with a suggested correction, which becomes the repeated prompt's default."""

    def __init__(self, reason: str, better: str, hint: str = "") -> None:
        super().__init__(reason, hint)
        self.suggestion = better


def validate_name(text: str) -> str:
    if why := name_problem(text):
        raise CorrectableAnswer(why, suggest_name(text))
    return text


def parse_public_address(text: str) -> str:
    text = standard_addresses(text)
    if why := public_address_problem(text):
        raise SetupError(why)
    return text


def values_by_node(option: str, texts: Sequence[str], nodes: Collection[NodeName], me: NodeName) -> dict[NodeName, str]:
    """Sort the values of a repeated option by node. Each is NODE=VALUE, or only VALUE for this machine (`me`)."""
    values: dict[NodeName, str] = {}
    for text in texts:
        name, equals, value = (part.strip() for part in text.rpartition("="))
        if not equals:
            name = me
        if not value or name not in nodes:
            raise SetupError(f"{option} {text!r} is not NODE=VALUE with one of the nodes {', '.join(nodes)}")
        values[name] = f"{values.get(name, '')} {value}".lstrip()
    return values


def parse_choice(text: str, choices: tuple[str, ...]) -> str:
    """Return the choice that begins with `text`. Raises SetupError unless exactly one does."""
    matches = [choice for choice in choices if choice.startswith(text.lower())]
    if len(matches) != 1:
        raise SetupError(f"answer {' or '.join(choices)}")
    return matches[0]


def validate_node(called: str, address: str, known: dict[str, str]) -> tuple[str, str]:
    if why := name_problem(called):
        raise CorrectableAnswer(why, f"{suggest_name(called)}={address}" if suggest_name(called) else "")
    address = str(parse_ip(address) or address)
    if called in known or address in known.values():
        raise SetupError(f"{called if called in known else address} is already used for another node")
    return called, address


def parse_node(text: str, known: dict[str, str], machine: Machine) -> tuple[str, str]:
    """Parse a node such as "n2=10.0.0.12", "n2 10.0.0.12" or a bare address. The first must be this machine."""
    number = len(known) + 1
    own_addresses = machine.addresses()
    name, equals, address = (part.strip() for part in text.partition("="))
    if not equals:
        words = text.split()
        name, address = words if len(words) == 2 else (f"n{number}", text)
        if parse_ip(name) and not parse_ip(address):  # This is the order of /etc/hosts.
            name, address = address, name
    ip = parse_ip(address)
    if ip is None:
        raise SetupError(f"{address!r} is not an IP address", f"Example: n{number}=10.0.0.1{number}")
    if ip.is_loopback or ip.is_multicast or ip.is_unspecified:
        raise SetupError(f"the other nodes cannot reach a machine at {ip}")
    node = validate_node(name, address, known)
    if not known and str(ip) not in own_addresses:
        raise SetupError(f"{ip} is not an address of this machine, which has {', '.join(own_addresses) or 'none'}")
    if str(ip) in own_addresses and set(known.values()) & set(own_addresses):
        raise SetupError(f"{ip} is another address of this machine")
    return node


def parse_floating_addresses(text: str, nodes: dict[str, str], interface: str, machine: Machine) -> tuple[str, ...]:
    """Parse a list of floating addresses, and check that this machine has an interface in the network of each.

    If `interface` is set, the networks are not checked here, but later when cluster.toml is validated.
    """
    words = text.replace(",", " ").split() or [text]
    addresses = [_parse_address(word) for word in words]
    node_by_ip = {ip: name for name, address in nodes.items() if (ip := parse_ip(address)) is not None}
    for word, address in zip(words, addresses, strict=True):
        if address.ip in node_by_ip:
            raise SetupError(
                f"{address.ip} is the address of {node_by_ip[address.ip]} itself",
                "Choose a free one. If clients should keep using this one, first give the server a new address",
            )
        if not interface and not ("/" in word and machine.interface_for(address)):
            containing_networks = [
                entry.network for own in machine.interfaces.values() for entry in own if address.ip in entry.network
            ]
            corrected = (
                f"{address.ip}/{containing_networks[0].prefixlen}" if other == word else other for other in words
            )
            why = (
                f"no interface of this machine is in the network of {word}" if "/" in word else f"{word} has no prefix"
            )
            hint = f"This machine has {describe_networks(machine.interfaces)}"
            raise CorrectableAnswer(why, " ".join(corrected) if containing_networks else "", hint)
        if why := unusable_reason(address, {}):
            raise SetupError(why)
    if not interface and len({machine.interface_for(address) for address in addresses}) > 1:
        raise SetupError(
            "these addresses belong on different interfaces", "Give one now; add the others with hamailctl config edit"
        )
    return tuple(words)


def _parse_address(word: str) -> Interface:
    try:
        return ipaddress.ip_interface(word)
    except ValueError as error:
        raise SetupError(f"{word!r} is not an IP address", "Example: 10.0.0.100/24") from error


def parse_device(text: str, listed: Sequence[CandidateDisk], machine: Machine, own: bool = False) -> str:
    """Return the path of the disk that the administrator has chosen, either by its path or by its number in `listed`.

    `own` is True for a local disk that DRBD will mirror, and False for a shared disk.
    """
    text = {str(number): disk.name for number, disk in enumerate(listed, 1)}.get(text, text)
    if ":/" in text or text.startswith("//"):
        raise SetupError("NFS and SMB shares are not supported", "Both servers need the same disk, over iSCSI or SAS")
    if not text.startswith("/"):
        raise SetupError(f"{text!r} is neither a number from the list nor a path like /dev/disk/by-uuid/...")
    if (mount_point := machine.mount_point_of(text)) in SYSTEM_MOUNTS:
        raise SetupError(f"{text} is mounted at {mount_point}, which this machine needs for itself")
    try:
        if own:
            setup.require_stable_name(machine, text)
        else:
            machine.require_device(text)
    except SetupError as error:
        names = machine.stable_names(text, setup.HARDWARE_BASED_NAMES if own else STABLE_FOLDERS)
        suggestion = names[0] if names and (own or KERNEL_DEVICE_NAMES.fullmatch(text)) else ""
        raise CorrectableAnswer(error.reason, suggestion, error.hint) from None
    if not own and not machine.fstype(text):
        hint = f"If nothing on it is needed, run this in another terminal: mkfs.ext4 {shell_words(text)}"
        raise CorrectableAnswer(f"{text} has no file system", text, hint)
    return text


def parse_mount_point(text: str, disk: str, machine: Machine) -> str:
    if not text.startswith("/"):
        raise SetupError(f"{text!r} is not an absolute path")
    path = os.path.normpath(text)
    machine.require_mount_point(disk, path)
    if not any(PurePath(path).is_relative_to(folder) for folder in ALLOWED_MOUNTS):
        raise SetupError(f"hamail is not allowed to mount anything at {path}", "Choose a folder in /srv, /mnt or /data")
    return path

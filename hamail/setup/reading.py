"""Checks each answer to `hamailctl init` separately. Every function raises SetupError for one that cannot be right."""

import ipaddress
import os
from collections.abc import Sequence
from pathlib import PurePath

from hamail.config.allow import MOUNTS
from hamail.config.local import networks_of
from hamail.config.rules.addresses import Interface, unusable
from hamail.config.rules.cluster import numeric
from hamail.setup.disks import Disk
from hamail.setup.machine import KERNEL_NAMES, SYSTEM_MOUNTS, Machine
from hamail.setup.mirrored import disk as own_disk
from hamail.setup.problem import SetupError
from hamail.text.names import suggest, wrong_name


class NearMiss(SetupError):
    """`better` is what was probably meant; a dialogue offers it as the next answer."""

    def __init__(self, reason: str, better: str, hint: str = "") -> None:
        super().__init__(reason, hint)
        self.better = better


def name(text: str) -> str:
    if why := wrong_name(text):
        raise NearMiss(why, suggest(text))
    return text


def one_of(text: str, choices: tuple[str, ...]) -> str:
    """The beginning of a word is enough."""
    found = [choice for choice in choices if choice.startswith(text.lower())]
    if len(found) != 1:
        raise SetupError(f"answer {' or '.join(choices)}")
    return found[0]


def node(called: str, address: str, known: dict[str, str]) -> tuple[str, str]:
    if why := wrong_name(called):
        raise NearMiss(why, f"{suggest(called)}={address}" if suggest(called) else "")
    address = str(numeric(address) or address)
    if called in known or address in known.values():
        raise SetupError(f"{called if called in known else address} is already used for another node")
    return called, address


def typed_node(text: str, known: dict[str, str], machine: Machine) -> tuple[str, str]:
    """ "n2=10.0.0.12"; an address alone gets a name. The first one is this machine."""
    number, here = len(known) + 1, machine.addresses()
    called, equals, address = (part.strip() for part in text.partition("="))
    if not equals:
        called, address = f"n{number}", text
    ip = numeric(address)
    if ip is None:
        raise SetupError(f"{address!r} is not an IP address", f"Example: n{number}=10.0.0.1{number}")
    if ip.is_loopback or ip.is_multicast or ip.is_unspecified:
        raise SetupError(f"the other nodes cannot reach a machine at {ip}")
    found = node(called, address, known)
    if not known and str(ip) not in here:
        raise SetupError(f"{ip} is not an address of this machine, which has {', '.join(here) or 'none'}")
    if str(ip) in here and set(known.values()) & set(here):
        raise SetupError(f"{ip} is another address of this machine")
    return found


def floating(text: str, nodes: dict[str, str], interface: str, machine: Machine) -> tuple[str, ...]:
    """One or more addresses. With `interface`, their networks are left to the configuration's own checks."""
    words = text.replace(",", " ").split() or [text]
    addresses = [_address(word) for word in words]
    taken = {ip: called for called, address in nodes.items() if (ip := numeric(address)) is not None}
    for word, address in zip(words, addresses, strict=True):
        if address.ip in taken:
            raise SetupError(
                f"{address.ip} is the address of {taken[address.ip]} itself",
                "Choose a free one. If clients should keep using this one, first give the server a new address",
            )
        if not interface and not ("/" in word and machine.interface_for(address)):
            around = [i.network for own in machine.interfaces.values() for i in own if address.ip in i.network]
            fixed = (f"{address.ip}/{around[0].prefixlen}" if other == word else other for other in words)
            why = (
                f"no interface of this machine is in the network of {word}" if "/" in word else f"{word} has no prefix"
            )
            hint = f"This machine has {networks_of(machine.interfaces)}"
            raise NearMiss(why, " ".join(fixed) if around else "", hint)
        if why := unusable(address, {}):
            raise SetupError(why)
    if not interface and len({machine.interface_for(address) for address in addresses}) > 1:
        raise SetupError(
            "these addresses belong on different interfaces", "Give one now; add the others with hamailctl config edit"
        )
    return tuple(words)


def _address(word: str) -> Interface:
    try:
        return ipaddress.ip_interface(word)
    except ValueError as error:
        raise SetupError(f"{word!r} is not an IP address", "Example: 10.0.0.100/24") from error


def device(text: str, listed: Sequence[Disk], machine: Machine, own: bool = False) -> str:
    """A path, or the number of a disk in the list. `own`: DRBD is to mirror it."""
    text = {str(number): disk.name for number, disk in enumerate(listed, 1)}.get(text, text)
    if ":/" in text or text.startswith("//"):
        raise SetupError("NFS and SMB shares are not supported", "Both servers need the same disk, over iSCSI or SAS")
    if not text.startswith("/"):
        raise SetupError(f"{text!r} is neither a number from the list nor a path like /dev/disk/by-uuid/...")
    if (at := machine.mounted_at(text)) in SYSTEM_MOUNTS:
        raise SetupError(f"{text} is mounted at {at}, which this machine needs for itself")
    if own:
        reason, hint = own_disk.name_trouble(machine, text)
        if reason:
            raise NearMiss(reason, next(iter(own_disk.names(machine, text)), ""), hint)
        return text
    reason, hint = machine.device_trouble(text)
    if reason:
        stable = machine.stable_names(text) if KERNEL_NAMES.fullmatch(text) else []
        raise NearMiss(reason, stable[0] if stable else "", hint)
    if not machine.fstype(text):
        hint = f"If nothing on it is needed, run this in another terminal: mkfs.ext4 {text}"
        raise NearMiss(f"{text} has no file system", text, hint)
    return text


def mount(text: str, disk: str, machine: Machine) -> str:
    if not text.startswith("/"):
        raise SetupError(f"{text!r} is not an absolute path")
    path = os.path.normpath(text)
    reason, hint = machine.mount_trouble(disk, path)
    if reason:
        raise SetupError(reason, hint)
    if not any(PurePath(path).is_relative_to(folder) for folder in MOUNTS):
        raise SetupError(f"hamail is not allowed to mount anything at {path}", "Choose a folder in /srv, /mnt or /data")
    return path

"""Keeps floating addresses on a server that runs without hamail: after `dissolve`, or after a failed `init`."""

import ipaddress
from collections.abc import Iterable

from hamail.core.model.cluster_spec import ResourceSpec
from hamail.services.base.setup_host import Machine
from hamail.system.errors import SetupError
from hamail.system.text.shell import shell_words


def present_floating_addresses(machine: Machine, vips: Iterable[str]) -> dict[str, str]:
    """Map each floating address that this server has now to its interface.

    Stopping hamail removes these addresses, so the caller needs the result to add them again.
    """
    floating = {ipaddress.ip_interface(vip).ip for vip in vips}
    return {
        str(address): name
        for name, addresses in machine.interfaces.items()
        for address in addresses
        if address.ip in floating
    }


def restore_addresses(machine: Machine, addresses: dict[str, str]) -> None:
    for address, interface in addresses.items():
        machine.run_checked(*_add_address_command(address, interface))


def boot_commands(resource: ResourceSpec, machine: Machine) -> list[str]:
    """Return the `ip` commands that add the resource's floating addresses to the interfaces that have them now.

    The commands are meant to run at boot. Raises SetupError if this server lacks one of the addresses.
    """
    commands = []
    for address in map(ipaddress.ip_interface, resource.parameters["address"].replace(",", " ").split()):
        interface = next(iter(present_floating_addresses(machine, [str(address)]).values()), None)
        if interface is None:
            raise SetupError(f"the address {address} is not on this server", "See hamailctl status")
        # preferred_lft 0 keeps an IPv6 address from being the source of outgoing traffic.
        flags = " preferred_lft 0" if address.version == 6 else ""
        commands.append(shell_words(*_add_address_command(str(address), interface)) + flags)
    return commands


def _add_address_command(address: str, interface: str) -> list[str]:
    flags = ["nodad"] if ":" in address else []
    return ["ip", "address", "replace", address, "dev", interface.partition(":")[0], *flags]

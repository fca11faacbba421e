"""Reads this machine's network interfaces in a child process, so that hamaild need not keep psutil in memory."""

import ipaddress
import sys

import msgspec

from hamail.config import machine_checks
from hamail.entry_points import EntryPoint
from hamail.system import memory_footprint


def local_interfaces() -> machine_checks.Interfaces:
    """Return the addresses of each interface. This call blocks. Raises OSError."""
    answer = memory_footprint.run_in_child(EntryPoint.INTERFACES)
    addresses_by_name = msgspec.json.decode(answer, type=dict[str, list[str]])
    return {name: tuple(map(ipaddress.ip_interface, addresses)) for name, addresses in addresses_by_name.items()}


if __name__ == "__main__":
    sys.stdout.buffer.write(msgspec.json.encode(machine_checks.local_interfaces(), enc_hook=str))

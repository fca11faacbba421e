"""Watches, without asking hamail, which machine is DRBD's primary and which has the floating address.

Each kernel prints DRBD's changes of role on its console. A machine has the address if it answers ARP for it.
"""

import re
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from tests.machines import qemu
from tests.machines.machine import POWER_ON, Machine
from tests.machines.rack import BRIDGE, CLIENT, CLIENT_MAC, FLOATING, Rack

INTERVAL_S = 0.25
ETH_P_ARP = 0x0806
ARP_HEAD = bytes.fromhex("0806 0001 0800 06 04")
REQUEST = b"\0\1"
REPLY = b"\0\2"
ROLE_CHANGE = re.compile(rf"\brole\( \w+ -> (\w+) \)|{re.escape(POWER_ON)}")


def mac_bytes(mac: str) -> bytes:
    return bytes.fromhex(mac.replace(":", ""))


def is_primary_after(console: str, was_primary: bool) -> bool:
    changes = ROLE_CHANGE.findall(console)
    return changes[-1] == "Primary" if changes else was_primary


class Role:
    """Follows one machine's console."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._offset = 0
        self._is_primary = False

    def is_primary(self) -> bool:
        is_on = self._machine.is_on  # first, so that the console of a machine that is on has its latest power-on
        with self._machine.console.open("rb") as console:
            console.seek(self._offset)
            lines = console.read().rpartition(b"\n")[0]
        self._offset += len(lines)
        self._is_primary = is_primary_after(lines.decode(errors="replace"), self._is_primary)
        return is_on and self._is_primary


class Observer:
    """`primaries` and `holders` list the machines in the order in which they had the role and the address.

    Two machines that have the address at once both answer each request, so they alternate in `holders`.
    """

    def __init__(self, rack: Rack) -> None:
        self._roles = {name: Role(machine) for name, machine in rack.nodes.items()}
        self._names = {mac_bytes(qemu.mac(name)): name for name in rack.nodes}
        self.primaries: list[str] = []
        self.holders: list[str] = []
        self.had_two_primaries = False

    @contextmanager
    def watching(self) -> Iterator[None]:
        ended = threading.Event()
        with socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.htons(ETH_P_ARP)) as wire:
            wire.bind((BRIDGE, ETH_P_ARP))
            thread = threading.Thread(target=self._watch, args=(wire, ended))
            thread.start()
            try:
                yield
            finally:
                ended.set()
                thread.join()
            self._read(wire)

    def _watch(self, wire: socket.socket, ended: threading.Event) -> None:
        own = mac_bytes(CLIENT_MAC)
        addresses = own + socket.inet_aton(CLIENT) + bytes(6) + socket.inet_aton(FLOATING)
        while not ended.wait(INTERVAL_S):
            wire.send(b"\xff" * 6 + own + ARP_HEAD + REQUEST + addresses)
            self._read(wire)

    def _read(self, wire: socket.socket) -> None:
        with suppress(BlockingIOError):
            while frame := wire.recv(128):
                if frame[20:22] == REPLY and frame[28:32] == socket.inet_aton(FLOATING):
                    _note(self.holders, self._names[frame[6:12]])
        self.read_roles()

    def read_roles(self) -> None:
        primaries = self._current_primaries()
        # The role may have moved between the readings of two consoles. A second reading then finds only one primary.
        if len(primaries) > 1:
            primaries = self._current_primaries()
        if len(primaries) > 1:
            self.had_two_primaries = True
        for name in primaries:
            _note(self.primaries, name)

    def _current_primaries(self) -> list[str]:
        return [name for name, role in self._roles.items() if role.is_primary()]

    def problems(self, expected: list[str]) -> list[str]:
        """`expected` has the machines that should have been active, in their order."""
        found = ["Two machines were DRBD's primary at once."] if self.had_two_primaries else []
        for what, seen in (("DRBD's primary role", self.primaries), ("The floating address", self.holders)):
            if seen != expected:
                found.append(f"{what} was on {seen[:10]} in turn, and should have been on {expected}.")
        return found


def _note(order: list[str], name: str) -> None:
    if order[-1:] != [name]:
        order.append(name)

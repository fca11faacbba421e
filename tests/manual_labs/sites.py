"""Three machines, 20 ms apart, with two empty disks and two public addresses, for chapter 6."""

from collections.abc import Iterator
from contextlib import contextmanager

from tests.lab.lab import Lab
from tests.manual_labs import rented

# The public addresses are not those over which the nodes talk, so that a firewall can tell them apart.
PUBLIC = {"n1": "192.0.2.10", "n2": "198.51.100.10"}


@contextmanager
def up(lab: Lab) -> Iterator[None]:
    options = {"storage": "drbd-empty", "lun_bytes": rented.DISK_BYTES, "volatile": True}
    lab.up(hamail=False, furnish=rented.remove_configuration, **options)
    separate(lab, 20)
    yield


def separate(lab: Lab, round_trip_ms: int) -> None:
    """Put a distance between the machines, and give each mail server a public address that the others can reach."""
    for name, node in lab.nodes.items():
        for owner, at in PUBLIC.items():
            route = f"route add {at} via {lab.addresses.v4(owner)}"
            node.run(f"ip address add {at}/32 dev eth0" if owner == name else f"ip {route}")
    lab.delay(round_trip_ms)

"""Voters, timings and the addresses of nodes."""

import ipaddress

from hamail.config.problem import Problems
from hamail.core import timing
from hamail.model.spec import ClusterSpec
from hamail.wording import say

VOTERS_MIN = 3
VOTERS_MAX = 7

IPAddress = ipaddress.IPv4Address | ipaddress.IPv6Address


def voters(spec: ClusterSpec, problems: Problems) -> None:
    count = len(spec.nodes)
    if not count:
        return
    if count < VOTERS_MIN:
        problems.add(
            ("nodes",),
            f"{count} {'node' if count == 1 else 'nodes'}: the loss of one would leave no majority; "
            "add a witness (a small third machine that only votes)",
        )
    elif count > VOTERS_MAX:
        problems.add(("nodes",), f"{count} nodes: at most {VOTERS_MAX}, as every decision waits for a majority of them")


def timings(spec: ClusterSpec, problems: Problems) -> None:
    for key, reason in timing.problems(spec.detection_ms, spec.watchdog_timeout_s).items():
        problems.add(("cluster", key), say(reason))


def node_addresses(spec: ClusterSpec, problems: Problems) -> None:
    seen: dict[IPAddress, str] = {}
    for name, key, text in _addresses(spec):
        path = ("nodes", name, key)
        address = numeric(text)
        if address is None:
            problems.add(path, f"{text!r} is not a numeric IP address; a cluster must not wait for name servers")
        elif address.is_unspecified or address.is_multicast:
            problems.add(path, f"{text} is not the address of one machine")
        elif address in seen:
            problems.add(path, f"{text} is also the address of {seen[address]}")
        else:
            seen[address] = name
    seconds = {name: a for name, node in sorted(spec.nodes.items()) if (a := numeric(node.second or ""))}
    first = next(iter(seconds), "")
    for name, address in seconds.items():
        if address.version != seconds[first].version:
            why = f"is an IPv{address.version} address, but that of {first} is not: they could not reach each other"
            problems.add(("nodes", name, "second_address"), why)


def _addresses(spec: ClusterSpec) -> list[tuple[str, str, str]]:
    """Node, key and address."""
    both = ((name, (("address", n.address), ("second_address", n.second))) for name, n in sorted(spec.nodes.items()))
    return [(name, key, text) for name, pairs in both for key, text in pairs if text]


def numeric(text: str) -> IPAddress | None:
    """Also normalises: two ways to write one IPv6 address compare equal."""
    try:
        return ipaddress.ip_address(text)
    except ValueError:
        return None


def known_addresses(spec: ClusterSpec) -> dict[IPAddress, str]:
    """Address -> node."""
    found = {numeric(text): name for name, _, text in _addresses(spec)}
    return {address: name for address, name in found.items() if address is not None}

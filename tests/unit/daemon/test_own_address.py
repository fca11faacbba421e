"""A single server checks its ports at the address that its clients use."""

import ipaddress
import sys

import pytest

from hamail.daemon.watch.own_address import LOOPBACK, choose

PUBLIC, PRIVATE = "100.42.0.4", "10.0.0.4"


def proc(folder, addresses, listeners):
    routes = [f"   |-- {address}\n      /32 host LOCAL\n" for address in (LOOPBACK, *addresses)]
    routes.append("   |-- 10.0.0.255\n      /32 link BROADCAST\n   |-- 127.0.0.0\n      /8 host LOCAL\n")
    (folder / "fib_trie").write_text("Main:\n" + "".join(routes))
    lines = ["heading"]
    for address, port in listeners:
        number = int.from_bytes(ipaddress.IPv4Address(address).packed, sys.byteorder)
        lines.append(f"0: {number:08X}:{port:04X} 00000000:0000 0A 00000000:00000000")
    (folder / "tcp").write_text("\n".join(lines))
    return folder


@pytest.mark.parametrize(
    ("present", "addresses", "listeners", "chosen"),
    [
        (LOOPBACK, [PRIVATE, PUBLIC], [("0.0.0.0", 25)], PUBLIC),
        (LOOPBACK, [PRIVATE, PUBLIC], [(PRIVATE, 25), (PUBLIC, 443)], PRIVATE),
        (LOOPBACK, [PRIVATE], [(LOOPBACK, 25), (LOOPBACK, 143)], PRIVATE),
        (PRIVATE, [PRIVATE, PUBLIC], [], PRIVATE),
        (PRIVATE, [PUBLIC], [("0.0.0.0", 25)], PUBLIC),
        (PRIVATE, [], [("0.0.0.0", 25)], LOOPBACK),
    ],
)
def test_the_choice_follows_the_listeners(tmp_path, present, addresses, listeners, chosen):
    assert choose(present, proc(tmp_path, addresses, listeners)) == chosen

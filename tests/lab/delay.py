"""Distance for the lab's switch. Not every kernel has netem, so this program holds the frames back.

The switch redirects what it would send through a port to a tap device (`Switch.redirect`). The program reads it there,
and later sends it through the real port, past the redirection.
"""

import collections
import fcntl
import os
import random
import select
import socket
import struct
import time
from collections.abc import Sequence
from contextlib import suppress

TUNSETIFF, TAP_WITHOUT_HEADER = 0x400454CA, 0x1002
SOL_PACKET, PACKET_QDISC_BYPASS = 263, 20
FRAME_BYTES_MAX = 65_536


def tap_of(port: str) -> str:
    return f"w{port}"


def _open_tap(port: str) -> int:
    tap = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH", tap_of(port).encode(), TAP_WITHOUT_HEADER))
    return tap


def serve(ports: Sequence[str], one_way_s: float, loss_percent: float) -> None:
    """Delay the frames to these ports for ever. The taps go with the process."""
    taps = {_open_tap(port): port for port in ports}
    wire = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    wire.setsockopt(SOL_PACKET, PACKET_QDISC_BYPASS, 1)
    under_way: collections.deque[tuple[float, str, bytes]] = collections.deque()
    print("listening", flush=True)
    while True:
        wait_s = max(0.0, under_way[0][0] - time.monotonic()) if under_way else None
        for tap in select.select(list(taps), [], [], wait_s)[0]:
            with suppress(BlockingIOError):
                while frame := os.read(tap, FRAME_BYTES_MAX):
                    if random.random() * 100 >= loss_percent:
                        under_way.append((time.monotonic() + one_way_s, taps[tap], frame))
        while under_way and under_way[0][0] <= time.monotonic():
            _, port, frame = under_way.popleft()
            with suppress(OSError):  # The host is off or unplugged.
                wire.sendto(frame, (port, 0))

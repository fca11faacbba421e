"""Many IMAP clients, each with its own user. They wait in IDLE, and reconnect as soon as their connection is gone.

A server that has lost its power says nothing. So the clients send TCP keepalives every second, which the next active
node answers with a reset. Each login that has reached IDLE is one line in the output: the user's number and the time.
"""

import argparse
import asyncio
import random
import resource
import signal
import socket
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import TextIO

from tests.lab import kernel
from tests.lab.background import Background

CONNECT_S = 1.0
LOGIN_S = 60.0
RETRY_S = 0.5


class Crowd(Background):
    def __init__(self, netns: str, host: str, users: int, path: Path) -> None:
        self.users = users
        super().__init__("IMAP crowd", "tests.lab.imap_crowd", [netns, host, str(users), str(path.absolute())], path)

    def all_back_ns(self, since_ns: int) -> int:
        """Return by when every client had logged in after `since_ns`, or 0 if one has not."""
        self.require_sound()
        logins = [tuple(map(int, line.split())) for line in self.path.read_text().split("\n")[:-1]]
        first = {user: at_ns for user, at_ns in reversed(logins) if at_ns > since_ns}
        return max(first.values()) if len(first) == self.users else 0


async def session(host: str, user: int, out: TextIO) -> None:
    reader, writer = await asyncio.wait_for(asyncio.open_connection(host, 143), CONNECT_S)
    try:
        link = writer.get_extra_info("socket")
        link.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL):
            link.setsockopt(socket.IPPROTO_TCP, option, 1)
        async with asyncio.timeout(LOGIN_S):
            await reader.readuntil(b"\n")
            writer.write(b"a LOGIN user%d@example.test secret\r\nb SELECT INBOX\r\nc IDLE\r\n" % user)
            while not (line := await reader.readuntil(b"\n")).startswith(b"+"):
                if line[:4] in (b"a NO", b"b NO"):
                    return
        print(user, time.monotonic_ns(), file=out, flush=True)
        while await reader.read(4096):
            pass
    finally:
        writer.close()


async def client(host: str, user: int, out: TextIO) -> None:
    while True:
        with suppress(OSError, EOFError):
            await session(host, user, out)
        await asyncio.sleep(random.uniform(0, RETRY_S))


async def crowd(host: str, users: int, out: TextIO) -> None:
    await asyncio.gather(*(client(host, user, out) for user in range(users)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name, kind in (("netns", str), ("host", str), ("users", int), ("out", Path)):
        parser.add_argument(name, type=kind)
    options = parser.parse_args()
    kernel.die_with_parent()
    kernel.enter_netns(options.netns)
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with options.out.open("w") as out:
        asyncio.run(crowd(options.host, options.users, out))


if __name__ == "__main__":
    main()

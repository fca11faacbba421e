"""IMAP clients, each with its own user. They wait in IDLE, and reconnect once their connection is reset or closed.

Like many real mail programs, they send no keepalives, so they do not notice a server that has lost its power. Each line
of the output has a user's number, an event and its time.
"""

import argparse
import asyncio
import math
import random
import re
import resource
import signal
import sys
import time
from contextlib import closing, suppress
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import TextIO

from tests.lab import kernel
from tests.lab.background import Background

LOGIN_S = 60.0
RETRY_S = 0.5
EXISTS = re.compile(rb"\* (\d+) EXISTS")


class Event(StrEnum):
    IDLE = "idle"  # The client has logged in, and waits.
    LOST = "lost"  # It has noticed the end of a connection in which it waited.
    MAIL = "mail"  # Its INBOX has more mails than it knew of.


def address(user: int) -> str:
    return f"user{user}@example.test"


class Crowd(Background):
    """It has started once the first client waits in IDLE."""

    def __init__(self, netns: str, host: str, users: int, path: Path) -> None:
        self.users = users
        super().__init__("IMAP crowd", "tests.lab.imap_crowd", [netns, host, str(users), str(path.absolute())], path)

    def all_ns(self, event: Event, since_ns: int) -> int:
        """Return by when every client had had the event after `since_ns`, or 0 if one has not."""
        self.require_sound()
        lines = [line.split() for line in self.path.read_text().split("\n")[:-1]]
        first = {user: int(at_ns) for user, kind, at_ns in reversed(lines) if kind == event and int(at_ns) > since_ns}
        return max(first.values()) if len(first) == self.users else 0


@dataclass
class Client:
    host: str
    user: int
    out: TextIO
    mails: float = math.inf  # No mail is new at the first login.

    async def run(self) -> None:
        while True:
            try:
                await self.session()
            except (OSError, EOFError):
                await asyncio.sleep(random.uniform(0, RETRY_S))

    async def session(self) -> None:
        """Return when an idle connection has ended. Raises OSError or EOFError if the client cannot log in."""
        reader, writer = await asyncio.open_connection(self.host, 143)
        with closing(writer):
            async with asyncio.timeout(LOGIN_S):
                await self._line(reader)
                writer.write(f"a LOGIN {address(self.user)} secret\r\nb SELECT INBOX\r\nc IDLE\r\n".encode())
                while not (line := await self._line(reader)).startswith(b"+"):
                    if line[:4] in (b"a NO", b"b NO"):
                        raise ConnectionRefusedError(line)
            self._note(Event.IDLE)
            with suppress(OSError, EOFError):
                while True:
                    await self._line(reader)
            self._note(Event.LOST)

    async def _line(self, reader: asyncio.StreamReader) -> bytes:
        line = await reader.readuntil(b"\n")
        if exists := EXISTS.match(line):
            if int(exists[1]) > self.mails:
                self._note(Event.MAIL)
            self.mails = int(exists[1])
        return line

    def _note(self, event: Event) -> None:
        print(self.user, event, time.monotonic_ns(), file=self.out, flush=True)


async def crowd(host: str, users: int, out: TextIO) -> None:
    await asyncio.gather(*(Client(host, user, out).run() for user in range(users)))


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

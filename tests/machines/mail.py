"""A client that sends mail by SMTP, notes what became of each, and later looks for all of it by IMAP."""

import asyncio
import hashlib
import random
import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from tests.lab import oracle
from tests.lab.clients import Client, ok
from tests.lab.mail import MESSAGE_ID, compose, deliver
from tests.lab.oracle import Found, Outcome, Sent
from tests.lab.profile import address
from tests.machines.image import PROFILE
from tests.machines.rack import FLOATING

USER = "bob"
REPLY_S = 30
RETRY_S = 1


class MailClient:
    """The notes are in a file, so that a run that continues also finds the mail of the earlier steps."""

    def __init__(self, namespace: str, notes: Path) -> None:
        self._reader = Client(f"/run/netns/{namespace}", FLOATING, PROFILE)
        self._notes = notes
        self._lock = threading.Lock()
        self.acknowledged_at: list[float] = []

    def send(self, host: str = FLOATING) -> bool:
        """Try one new mail once. True if the server has acknowledged it."""
        message_id = f"{uuid.uuid4().hex}@client.test"
        message, sha256 = compose(message_id, address(USER), random.Random())
        outcome, _ = asyncio.run(deliver(host, PROFILE.smtp, address(USER), message, REPLY_S))
        with self._lock, self._notes.open("ab") as notes:
            notes.write(msgspec.json.encode(Sent(message_id, sha256, outcome)) + b"\n")
            if outcome is Outcome.OK:
                self.acknowledged_at.append(time.monotonic())
        return outcome is Outcome.OK

    @contextmanager
    def sending(self, senders: int, pause_s: float) -> Iterator[None]:
        ended = threading.Event()

        def keep_sending() -> None:
            while not ended.wait(pause_s if self.send() else RETRY_S):
                pass

        threads = [threading.Thread(target=keep_sending, daemon=True) for _ in range(senders)]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            ended.set()
        for thread in threads:
            thread.join()

    def judge(self) -> oracle.Verdict:
        """Compare the mailbox with the notes. Raises OSError or IMAP4.error."""
        with self._reader.imap(USER) as imap:
            count = int(ok(imap.select("INBOX", readonly=True))[0])
            parts = ok(imap.fetch("1:*", "(BODY.PEEK[])")) if count else []
        found = [_identify(part[1]) for part in parts if isinstance(part, tuple)]
        sent = [msgspec.json.decode(line, type=Sent) for line in self._notes.read_bytes().splitlines()]
        return oracle.judge(sent, found)


def _identify(message: bytes) -> Found:
    head, _, body = message.partition(b"\r\n\r\n")
    return Found(b"".join(MESSAGE_ID.findall(head)).decode(), hashlib.sha256(body).hexdigest())

"""Slow SMTP senders that try each mail once, as a mail server does before it defers the mail."""

import itertools
import smtplib
import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass

from tests.lab.instruments import netns
from tests.lab.kernel import in_netns
from tests.lab.lab import Lab

PATIENCE_S = 60


@dataclass(frozen=True)
class Attempt:
    target: tuple[str, int]
    id: str
    error: str  # Empty if the mail was acknowledged.
    took_s: float


def send(lab: Lab, target: tuple[str, int], think_s: float, to: str = "once@example.test") -> Attempt:
    """Send one mail from the client, with a pause before each command."""
    name, began_s, error = f"{uuid.uuid4().hex}@once", time.monotonic(), ""
    steps = ("EHLO client.test", "MAIL FROM:<a@client.test>", f"RCPT TO:<{to}>", "DATA")
    try:
        with in_netns(netns(lab, "client")):
            smtp = smtplib.SMTP(*target, "client.test", PATIENCE_S)
        with closing(smtp):
            for line in (*steps, f"Message-ID: <{name}>\r\n\r\ntext\r\n."):
                time.sleep(think_s)
                smtp.send(f"{line}\r\n")
                if (reply := smtp.getreply())[0] != (354 if line == "DATA" else 250):
                    raise smtplib.SMTPResponseException(*reply)
    except OSError as failure:
        error = repr(failure)
    return Attempt(target, name, error, time.monotonic() - began_s)


@contextmanager
def senders(lab: Lab, *targets: tuple[str, int], rate: float = 10, think_s: float = 0.04) -> Iterator[list[Attempt]]:
    """Begin `rate` mails a second, to the targets in turn. The list has all attempts once the block has ended."""
    attempts: list[Attempt] = []
    threads, done = [], threading.Event()

    def begin() -> None:
        began_s = time.monotonic()
        for number, target in enumerate(itertools.cycle(targets)):
            if done.wait(began_s + number / rate - time.monotonic()):
                return
            threads.append(threading.Thread(target=lambda to=target: attempts.append(send(lab, to, think_s))))
            threads[-1].start()

    (pacer := threading.Thread(target=begin)).start()
    try:
        yield attempts
    finally:
        done.set()
        pacer.join()
        for thread in threads:
            thread.join()


def undelivered(lab: Lab, node: str, attempts: list[Attempt]) -> set[str]:
    """Return the acknowledged mails that are not in the mailbox on this node."""
    found = lab.run(node, "grep -rhoa '[0-9a-f]*@once' /srv/mail/box/once*", check=False).stdout.split()
    return {one.id for one in attempts if not one.error} - set(found)

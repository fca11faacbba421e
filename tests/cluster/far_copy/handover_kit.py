"""Clients that use whichever of two sites answers, for the tests of a planned takeover and of a returning site."""

import imaplib
import smtplib
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial

from tests.lab.instruments import netns
from tests.lab.kernel import in_netns
from tests.lab.lab import Lab
from tests.lab.waiting import until

PAUSE_S = 0.3


def answers(lab: Lab, host: str, port: int, limit_s: float = 2.0) -> bool:
    with in_netns(netns(lab, "client")), socket.socket() as client:
        client.settimeout(limit_s)
        return client.connect_ex((host, port)) == 0


@contextmanager
def repeating(*rounds: Callable[[], object]) -> Iterator[None]:
    """Call each function again and again during the block. A failed assertion is raised at its end."""
    ends = threading.Event()

    def repeat(one_round: Callable[[], object]) -> None:
        while not ends.wait(PAUSE_S):
            one_round()

    with ThreadPoolExecutor(len(rounds)) as pool:
        futures = [pool.submit(repeat, one_round) for one_round in rounds]
        try:
            yield
        finally:
            ends.set()
            for future in futures:  # Such a failure is also the likely cause of one in the block.
                future.result()


@contextmanager
def never_answering(lab: Lab, host: str, ports: Sequence[int]) -> Iterator[None]:
    def knock(port: int) -> None:
        assert not answers(lab, host, port, PAUSE_S), f"port {port} of {host} was open"

    with repeating(*(partial(knock, port) for port in ports)):
        yield


class Commuter:
    """One user, who gets mail at both sites and logs in at both, and who must never miss a mail.

    A login must show all that any earlier login has shown, and all that the other site has acknowledged.
    """

    def __init__(
        self, lab: Lab, imap_port: int, send: Callable[[str], str], read: Callable[[str], Sequence[str]]
    ) -> None:
        self._lab = lab
        self._imap_port = imap_port
        self._send = send
        self._read = read
        self.accepted_by: dict[str, str] = {}  # For each subject, the address that has acknowledged it.
        self.logins: list[tuple[float, str]] = []  # When each successful one ended, and where.
        self._seen: set[str] = set()

    def _send_to(self, host: str) -> None:
        if not answers(self._lab, host, 25, PAUSE_S):
            return
        try:
            self.accepted_by[self._send(host)] = host
        except smtplib.SMTPRecipientsRefused as refusal:
            assert all(code < 500 for code, _ in refusal.recipients.values()), f"a bounce: {refusal}"
        except smtplib.SMTPResponseException as refusal:
            assert refusal.smtp_code < 500, f"a bounce: {refusal}"
        except OSError:
            pass

    def _log_in_at(self, host: str) -> None:
        if not answers(self._lab, host, self._imap_port, PAUSE_S):
            return
        expected = self._seen | {subject for subject, site in dict(self.accepted_by).items() if site != host}
        with suppress(OSError, imaplib.IMAP4.error):
            found = set(self._read(host))
            assert expected <= found, f"{host} has served a mailbox without {sorted(expected - found)}"
            self._seen = self._seen | found.intersection(dict(self.accepted_by))  # Test mails of hamail come and go.
            self.logins.append((time.monotonic(), host))

    @contextmanager
    def using(self, *hosts: str) -> Iterator[None]:
        with repeating(*(partial(use, host) for host in hosts for use in (self._send_to, self._log_in_at))):
            yield

    def wait_until_served_by(self, host: str) -> None:
        mails = len(self.accepted_by)
        logins = len(self.logins)

        def is_served() -> bool:
            new_mails = list(self.accepted_by.values())[mails:]
            return new_mails.count(host) >= 3 and host in (site for _, site in self.logins[logins:])

        until(is_served, f"{host} is in use")

    def journey(self) -> list[str]:
        """Return the sites in the order in which they have served logins, and print the pauses between them."""
        sites = [self.logins[0][1]]
        for (last_s, last), (next_s, site) in zip(self.logins, self.logins[1:], strict=False):
            if site != last:
                sites.append(site)
                print(f"no login succeeded for {next_s - last_s:.0f} s, on the way from {last} to {site}")
        return sites

"""A pair in two sites: real DRBD over a distance, the witness in a third site, and no floating address or fence."""

import asyncio
import re
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from tests.cluster.conftest import NAME, SAY, missing
from tests.cluster.unfenced import FOR_EVER_S, HASTY_S, Clients, Unfenced
from tests.lab.cluster import MAIL_NODES
from tests.lab.lab import Lab, Missing
from tests.lab.names import AUTHORITATIVE, CREDENTIALS, RESOURCE, NameServers
from tests.lab.node import Node

SITES = {"n1": "berlin", "n2": "munich", "n3": "paris"}
ROUND_TRIP_MS = 30


class TwoSites(Unfenced):
    """Call `record` if a test needs the kernel's evidence.

    `edit` may change cluster.toml before the first boot. `fenced` keeps the fence device. `dns` adds name servers, and
    a name that follows the group.
    """

    def __init__(self, lab: Lab, edit: Callable[[str], str] = str, fenced: bool = False, dns: bool = False) -> None:
        super().__init__(lab, None)
        self.edit, self.keeps_fence_device, self.dns = edit, fenced, dns
        self.names: NameServers | None = None
        self._furnishing = threading.Lock()

    def start(self, round_trip_ms: float = ROUND_TRIP_MS, loss_percent: float = 0) -> None:
        self.boot()
        self.lab.delay(round_trip_ms, loss_percent)

    def _furnish(self, node: Node) -> None:
        super()._furnish(node)
        file, addresses = node.root / "etc/hamail/cluster.toml", self.lab.addresses
        text = re.sub(r"\[groups\.mail\.resources\.vip\].*?\n\n", "", file.read_text(), flags=re.DOTALL)
        text = text.replace('after = ["vip"]', 'after = ["dovecot", "postfix"]')
        for name, site in SITES.items():
            public = f'public_address = "{addresses.v4(name)} {addresses.v6(name)}"\n' * (name in MAIL_NODES)
            text = text.replace(f"[nodes.{name}]\n", f'[nodes.{name}]\nsite = "{site}"\n{public}')
        file.write_text(self.edit(text + RESOURCE * self.dns))
        if self.dns:
            with self._furnishing:
                self.names = self.names or NameServers(self.lab.switch, self.lab.folder).up()
            self.names.install(node.root)
            if node.name not in MAIL_NODES:
                (node.root / CREDENTIALS.lstrip("/")).unlink()

    def points_at(self, node: str, *hosts: str) -> bool:
        """True if these name servers, by default both authoritative ones, give exactly this node's addresses."""
        public = {self.lab.addresses.v4(node), self.lab.addresses.v6(node)}
        return all(self.names.addresses(host=host) == public for host in hosts or AUTHORITATIVE)

    def acknowledged(self, node: str, since_ns: int) -> list[int]:
        """Return when this node acknowledged each mail that was sent to it after that time."""
        host = self.lab.addresses.v4(node)
        return [write.acknowledged_ns for write in self.writes if write.host == host and write.begun_ns > since_ns]

    def until_served(self, node: str) -> None:
        since_ns = time.monotonic_ns()
        self.patiently(lambda: self.acknowledged(node, since_ns), f"{node} accepts mail")


@contextmanager
def two_sites(round_trip_ms: float = ROUND_TRIP_MS, loss_percent: float = 0, **options: Any) -> Iterator[TwoSites]:
    """Boot the lab, and remove it afterwards. The test is skipped if the machine cannot host it."""
    pair = TwoSites(Lab(f"{NAME[:7]}s", **SAY), **options)
    try:
        pair.start(round_trip_ms, loss_percent)
        yield pair
    except Missing as error:
        missing(error)
    finally:
        pair.stop()
        pair.lab.down()


class MxSenders(Clients):
    """Senders on the Internet, who find both mail servers in the MX records. Each turn, they try both."""

    def __init__(self, pair: TwoSites, mailbox: str, interval_s: float = 0.5, wait_s: float = HASTY_S) -> None:
        super().__init__(pair, MAIL_NODES[0], mailbox)
        self.interval_s, self.wait_s = interval_s, wait_s

    async def _send_all(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            while not self._ended.is_set():
                for name in MAIL_NODES:
                    tasks.create_task(self._mail(self.pair.lab.addresses.v4(name), self.wait_s))
                await asyncio.sleep(self.interval_s)


class LocalSenders(Clients):
    """Senders inside a node's site, who still reach it when the site is cut off. One of them never gives up."""

    def __init__(self, pair: TwoSites, node: str, mailbox: str) -> None:
        super().__init__(pair, node, mailbox)
        self.place = node

    async def _send_all(self) -> None:
        tasks = [asyncio.create_task(self._repeat(self._mail, self.own, wait_s)) for wait_s in (HASTY_S, FOR_EVER_S)]
        await asyncio.to_thread(self._ended.wait)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)

"""A lab with a mail server in containers, and a bare machine that becomes its far server."""

import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from tests.cluster.containers.stack_kit import Stack
from tests.lab import senders
from tests.lab.clients import ok
from tests.lab.containers import LEDGER
from tests.lab.lab import NEWCOMER, Lab
from tests.lab.node import Node
from tests.lab.senders import Attempt
from tests.lab.waiting import until

FAR = NEWCOMER
COMMAND_S = 600


class LabWithFarServer(Lab):
    """The far server has a disk at `far_disk`, because Docker's layers cannot stand on a node's own overlay."""

    far_disk = "/srv/mail"

    def up(self, **options: Any) -> None:
        def furnish(node: Node) -> None:
            options["furnish"](node)
            if node.name == FAR:
                (node.folder / "data").mkdir()
                with (node.folder / "options").open("a") as file:
                    file.write(f"\n--bind={node.folder}/data:{self.far_disk}")

        super().up(**options | {"furnish": furnish, "newcomer": True, "bare": (*options["bare"], FAR)})


@dataclass
class Sites:
    """Both sites, and the ledger of the mails that either has acknowledged. `home` is the main site's address."""

    stack: Stack
    home: str
    ledger: list[Attempt] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.lab = self.stack.lab
        self.main = self.lab.nodes["n1"]
        self.far = self.lab.nodes[FAR]
        self.away = self.lab.addresses.v4(FAR)

    def on_main(self, words: str, *, check: bool = True) -> str:
        return self.main.run(f"exec 2>&1; hamailctl {words}", timeout_s=COMMAND_S, check=check).stdout

    def on_far(self, words: str) -> str:
        return self.far.run(f"exec 2>&1; hamailctl {words}", timeout_s=COMMAND_S).stdout

    def facts(self) -> dict[str, Any]:
        status = json.loads(self.main.run("hamailctl status --json", check=False).stdout or "{}")
        return next((job["far"] for job in status.get("jobs", ()) if job.get("far")), {})

    def wait_until_current(self) -> None:
        """Wait until the far server has all mail that has been acknowledged so far, and has passed a test."""
        now_ms = int(self.main.run("date +%s%3N").stdout)

        def is_current() -> bool:
            facts = self.facts()
            is_well = facts.get("tested_ms") and not any(map(facts.get, ("unfit", "error", "lacking", "taken_over")))
            return bool(is_well and facts["good_ms"] > now_ms)

        until(is_current, lambda: f"all mail has arrived there: {self.facts()}", COMMAND_S / 3)

    def wait_until_closed(self) -> None:
        until(lambda: "CLOSED" in self.on_main("copies", check=False), "the ports at home close", COMMAND_S / 3)

    def accepts_mail(self, host: str) -> bool:
        attempt = senders.send(self.lab, (host, 25), 0)
        self.ledger.append(attempt)
        return not attempt.error

    def send(self, host: str) -> Attempt:
        until(lambda: self.accepts_mail(host), f"{host} accepts mail", COMMAND_S / 3)
        return self.ledger[-1]

    def arrivals(self, host: str) -> dict[str, list[int]]:
        """Return the UIDs that each mail of the ledger has at one site."""
        with self.stack.client(host).imap(LEDGER) as imap:
            has_mail = int(ok(imap.select("INBOX", readonly=True))[0])
            fetched = ok(imap.fetch("1:*", "(UID BODY.PEEK[HEADER.FIELDS (MESSAGE-ID)])")) if has_mail else []
        found: dict[str, list[int]] = {}
        for head, text in (part for part in fetched if isinstance(part, tuple)):
            uid = int(head.split(b"UID ")[1].split()[0])
            found.setdefault(text.decode().partition("<")[2].partition(">")[0], []).append(uid)
        return found

    def assert_has(self, host: str, attempts: Sequence[Attempt]) -> None:
        """Wait until each acknowledged mail can be read at one site."""
        wanted = {attempt.id for attempt in attempts if not attempt.error}
        assert wanted

        def is_all_there() -> bool:
            with suppress(ConnectionRefusedError):  # After a boot, Dovecot may start later than Postfix.
                if wanted <= self.arrivals(host).keys():
                    return True
            node = self.far if host == self.away else self.main
            node.run(["docker", "exec", self.stack.layout.smtp, "postqueue", "-f"])
            return False

        until(is_all_there, lambda: f"these mails arrive: {wanted - self.arrivals(host).keys()}")

    def far_containers(self) -> list[str]:
        return self.far.run("docker ps --all --format '{{.Names}}' | grep -v hamail", check=False).stdout.split()

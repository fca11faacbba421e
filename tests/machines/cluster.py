"""What a step can ask of the running cluster, and wait for."""

import imaplib
import re
import time
from collections.abc import Callable

from hamail.api.client import ControlClient, ControlError
from tests.machines.machine import Failure, Machine
from tests.machines.mail import MailClient
from tests.machines.observer import Role
from tests.machines.rack import Rack

PATIENCE_S = 900
POLL_S = 5
STATUS_TIMEOUT_MS = 60_000
IN_SYNC = re.compile(r"cs:Connected ro:Secondary/Primary ds:UpToDate/UpToDate")


class Cluster:
    def __init__(self, rack: Rack) -> None:
        self.rack = rack
        self.mail = MailClient(rack.namespace, rack.folder / "sent")

    def wait(self, what: str, obstacle: Callable[[], str], poll_s: float = POLL_S) -> None:
        """Wait until `obstacle` returns "". A machine that resets itself meanwhile ends the run."""
        self.rack.say(f"Waiting until {what}.")
        deadline_s = time.monotonic() + PATIENCE_S
        while why := obstacle():
            self.require_no_reset()
            if time.monotonic() > deadline_s:
                raise Failure(f"Waited {PATIENCE_S} s in vain until {what}: {why}")
            time.sleep(poll_s)

    def require_no_reset(self) -> None:
        for machine in self.rack.nodes.values():
            if machine.must_run and not machine.is_on:
                raise Failure(f"{machine.name} has reset itself:\n{machine.last_boot_on_console()[-1500:]}")

    def active_and_spare(self) -> tuple[Machine, Machine]:
        first = self.rack.nodes["n1"]
        second = self.rack.nodes["n2"]
        return (first, second) if Role(first).is_primary() else (second, first)

    def wait_for_reset(self, machine: Machine) -> None:
        self.wait(f"{machine.name} resets", lambda: "It still runs." if machine.is_on else "", poll_s=0.2)

    def wait_for_mail_on(self, machine: Machine) -> None:
        def obstacle() -> str:
            if not Role(machine).is_primary():
                return "It is not DRBD's primary."
            return "" if self.mail.send() else "No mail is acknowledged."

        self.wait(f"{machine.name} accepts mail", obstacle)

    def wait_for_spare(self, spare: Machine) -> None:
        def obstacle() -> str:
            drbd = spare.run("cat /proc/drbd", check=False).stdout
            if not IN_SYNC.search(drbd):
                return f"DRBD reports: {drbd}"
            try:
                (group,) = ControlClient(spare.daemon_socket, STATUS_TIMEOUT_MS).status().groups
            except (ControlError, ValueError) as error:
                return str(error)
            is_current = all(copy.current for copy in group.copies)
            is_ready = group.successors == (spare.name,) and not group.no_failover
            has_doubt = any(candidate.doubt for candidate in group.candidates)
            return "" if is_current and is_ready and not has_doubt else str(group)

        self.wait(f"{spare.name} is the spare, with a current copy", obstacle)

    def wait_for_all_mail(self) -> int:
        """Return the number of acknowledged mails, when all of them have left the queue and can be read."""
        acknowledged = 0

        def obstacle() -> str:
            nonlocal acknowledged
            try:
                verdict = self.mail.judge()
            except (OSError, imaplib.IMAP4.error) as error:
                return f"IMAP fails: {error}"
            acknowledged = verdict.acknowledged
            return "" if verdict.passed else f"Lost: {verdict.lost}. Damaged: {verdict.corrupt + verdict.phantom}."

        self.wait("IMAP shows all that SMTP has acknowledged", obstacle, poll_s=10)
        return acknowledged

"""Measures what clients get when mail moves to the spare, in the same way for every cluster manager.

New clients connect all the time, and wait while their kernel repeats the SYN. One mail program waits in IDLE, and a
mail is sent to it as soon as the spare greets.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from tests.lab import imap_crowd, instruments, probe, senders, waiting
from tests.lab.bench_results import MoreThan, longest_answered_wait, longest_wait, new_mail, noticed, outage, refused
from tests.lab.imap_crowd import Event
from tests.lab.lab import Lab, LabError
from tests.lab.probe import NS_PER_MS, Attempt

PATIENCE_S = 120.0
STEADY_NS = 1_000_000_000  # so long without a failed connection counts as back
REST_S = 2.0  # The nodes share two cores, so the end of one node's boot would slow the next move.
NEW_CLIENT_LIMIT_MS = 15_000  # Linux repeats a SYN after 7 and 11 s, and next after 19 s.
IDLE_LIMIT_MS = 10_000  # This counts from the spare's first greeting.

Figures = Iterator[tuple[str, float]]  # The name with its unit, and a value. A name comes once for each run.

until = partial(waiting.until, limit_s=PATIENCE_S)


@dataclass(frozen=True)
class Seen:
    """What the clients saw of one move. Times are nanoseconds of CLOCK_MONOTONIC."""

    began_ns: int
    returned_ns: int  # when the command or the power cut had ended
    attempts: Sequence[Attempt]
    lost_ns: int  # when the idle client noticed that its connection was gone, or 0
    mail_ns: int  # when it had the new mail, or 0

    def outages(self) -> dict[str, probe.Outage]:
        return {service: probe.outage(self.attempts, service, self.began_ns) for service in instruments.SERVICES}

    def figures(self, what: str) -> Figures:
        outages = self.outages()
        later = [one for one in self.attempts if one.done > self.began_ns]
        for service, gap in outages.items():
            yield outage(what, service), gap.ms
            failed = [one for one in later if one.service == service and not one.ok]
            yield refused(what, service), sum(one.why != probe.TIMEOUT for one in failed)
        waits_ms = [(one.done - one.started) / NS_PER_MS for one in later if one.why != probe.TIMEOUT]
        yield longest_wait(what), max(waits_ms) if len(waits_ms) == len(later) else MoreThan(NEW_CLIENT_LIMIT_MS)
        yield longest_answered_wait(what), max(waits_ms)
        greeted_ns = min(gap.end for gap in outages.values())
        gave_up = MoreThan(IDLE_LIMIT_MS)
        yield noticed(what), (self.lost_ns - greeted_ns) / NS_PER_MS if self.lost_ns else gave_up
        yield new_mail(what), (self.mail_ns - self.began_ns) / NS_PER_MS if self.mail_ns else gave_up


def move(lab: Lab, folder: Path, active: str, fault: Callable[[str], object], probe_ms: float) -> Seen:
    """Apply the fault to the active node, and return once every client is served or has given up."""
    netns = instruments.netns(lab, "client")
    with imap_crowd.Crowd(netns, lab.addresses.vip, 1, folder / "idle-client.txt") as idler:
        time.sleep(REST_S)
        with instruments.probe(lab, folder / "probe-move.txt", probe_ms, NEW_CLIENT_LIMIT_MS) as watch:
            require_up(watch)
            began_ns = time.monotonic_ns()
            with ThreadPoolExecutor(1) as pool:
                mailed = pool.submit(_mail_through_the_spare, lab, watch, _mailboxes(lab, instruments.other(active)))
                fault(active)
                returned_ns = time.monotonic_ns()
            back_ns = mailed.result()
            until(lambda: steady(watch, max(back_ns, returned_ns)), "the services are back")
            attempts = watch.stop()
        left_s = IDLE_LIMIT_MS / 1000 - (time.monotonic_ns() - back_ns) / 1e9
        with suppress(LabError):
            waiting.until(lambda: idler.all_ns(Event.MAIL, back_ns), "the idle client has the mail", left_s)
        lost_ns = idler.all_ns(Event.LOST, began_ns)
        return Seen(began_ns, returned_ns, attempts, lost_ns, idler.all_ns(Event.MAIL, back_ns))


def _mailboxes(lab: Lab, node: str) -> Path:
    """Return a path on the host that exists while the node has the disk."""
    return Path(f"/proc/{lab.nodes[node].init()}/root/srv/mail/box")


def _mail_through_the_spare(lab: Lab, watch: probe.Probe, mailboxes: Path) -> int:
    """Send a mail to the idle client once the spare serves, and return when the sending began."""
    until(mailboxes.exists, "the spare has the disk")
    mounted_ns = time.monotonic_ns()

    def greeting() -> set[str]:
        return {one.service for one in watch.attempts() if one.ok and one.done > mounted_ns}

    until(lambda: greeting() == set(instruments.SERVICES), "the spare greets")
    back_ns = time.monotonic_ns()
    if error := senders.send(lab, (lab.addresses.vip, 25), think_s=0, to=imap_crowd.address(0)).error:
        raise LabError(f"the spare accepts no mail: {error}")
    return back_ns


def require_up(watch: probe.Probe) -> None:
    if not watch.wait_until_up(instruments.SERVICES, PATIENCE_S):
        raise LabError("the services do not answer before the fault")


def steady(watch: probe.Probe, since: int) -> bool:
    """Have both services answered every connection for a while, after `since`?"""
    begin = time.monotonic_ns() - STEADY_NS
    latest = [a for a in watch.attempts() if a.done > begin]
    return begin > since and {a.service for a in latest} == set(instruments.SERVICES) and all(a.ok for a in latest)

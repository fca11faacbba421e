"""Compares the outage of a stack's switchover with its own down and up: python -m tests.cluster.containers.bench."""

import os
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from tests.cluster.containers import stack_kit
from tests.cluster.containers.stack_kit import Stack
from tests.lab import containers, debian, instruments, probe, senders
from tests.lab.instruments import other
from tests.lab.waiting import until
from tests.profiles import administrator

RUNS = 5
REST_S = 4.0  # The probe watches this long before and after each action.


def outage_s(stack: Stack, host: str, action: Callable[[], object]) -> float:
    """Return for how long the slower one of SMTP and IMAP did not greet a new client."""
    targets = {"smtp": (host, 25), "imap": (host, 143)}
    client = instruments.netns(stack.lab, "client")
    with tempfile.TemporaryDirectory() as folder, probe.Probe(client, targets, Path(folder, "probe"), 100) as watch:
        time.sleep(REST_S)
        began_ns = time.monotonic_ns()
        action()
        until(lambda: not senders.send(stack.lab, (host, 25), 0).error, "a mail is accepted")
        time.sleep(REST_S)
        attempts = watch.stop()
    return max(probe.outage(attempts, service, began_ns).ms for service in targets) / 1000


def measure(layout: containers.Layout) -> None:
    with stack_kit.single_server(layout) as stack:
        lab = stack.lab

        def restart() -> None:
            lab.run("n1", f"cd {containers.PROJECT} && docker compose down && docker compose up -d", timeout_s=120)

        def switch_over() -> None:
            active = lab.active()
            lab.run(active, "hamailctl switchover mail --yes", timeout_s=120)
            administrator.wait_for_status(lab, other(active))

        own = [outage_s(stack, lab.addresses.v4("n1"), restart) for _ in range(RUNS)]
        stack.make_pair()
        moves = [outage_s(stack, lab.addresses.vip, switch_over) for _ in range(RUNS)]
    for what, times_s in (("down and up", own), ("switchover", moves)):
        print(f"{layout.name}, {what}: median {statistics.median(times_s):.2f} s, at most {max(times_s):.2f} s")


if __name__ == "__main__":
    os.environ[debian.VARIABLE] = debian.BY_NUMBER[13].suite
    for each_layout in containers.LAYOUTS.values():
        measure(each_layout)

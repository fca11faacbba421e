"""Waits for a service that was restarted or stopped through systemd, outside hamail."""

import asyncio
import time
from collections.abc import Callable

from hamail.executor import units

TOLD_AFTER_S = 2.0  # a shorter restart is told once it is over
STOPPED_S = 30.0  # how long it may stay stopped after a clean stop by a certificate hook, an administrator
UPGRADED_S = 3.0  # the same once a package manager is done: it has left it stopped
WORK_S = 600.0  # the same while a package manager works, or systemd has a job for it
PAUSE_S = 0.05  # between checks; doubled up to the next one
PAUSE_S_MAX = 1.0

BEING_RESTARTED = "it is being stopped or restarted through systemd, not by hamail"
STOPPED = "it was stopped through systemd, not by hamail, which starts it if nobody else does within {seconds:.0f} s"
UPGRADED = "it was stopped while packages are being upgraded; if the upgrade leaves it stopped, hamail starts it"


async def end(names: tuple[str, ...], tell: Callable[[str], None]) -> str:
    """Returns "" once all of these units are active again, else why that is not waited for any longer.

    `tell` gets a message when it takes long, and whenever that changes.
    """
    began_s = idle_s = time.monotonic()
    pause_s, told, patience_s = PAUSE_S, "", STOPPED_S
    while True:
        found, now_s = await units.look(names), time.monotonic()
        if found and all(unit.active == "active" and not unit.job for unit in found):
            return ""
        working = not found or any(unit.job or unit.active not in ("active", "inactive", "failed") for unit in found)
        upgrading = units.packages_change()
        if working or upgrading:
            idle_s, patience_s = now_s, UPGRADED_S if upgrading else patience_s
        if now_s - began_s >= WORK_S:
            return f"{_named(names)} was stopped or restarted outside hamail, unfinished after {WORK_S / 60:.0f} min"
        if now_s == idle_s:
            words = UPGRADED if upgrading and not working else BEING_RESTARTED
        elif any(unit.active == "failed" for unit in found):
            return f"{_named(names)} was restarted outside hamail, and the restart failed"
        elif now_s - idle_s >= patience_s:
            return f"{_named(names)} was stopped outside hamail, and nobody has started it again"
        else:
            words = STOPPED.format(seconds=STOPPED_S)
        if words != told and now_s - began_s >= TOLD_AFTER_S:
            told = words
            tell(words)
        await asyncio.sleep(pause_s)
        pause_s = min(PAUSE_S_MAX, 2 * pause_s)


def _named(names: tuple[str, ...]) -> str:
    return " and ".join(names)

"""Detects that a service was stopped or restarted through systemd by someone else, and waits for it to return.

Package upgrades, certificate hooks, administrators and systemd itself all restart services. That is not a failure.
"""

import asyncio
import re
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from msgspec import Struct

from hamail.system.packages import package_manager
from hamail.system.systemd import bus

BOOTED = Path("/run/systemd/system")  # This folder exists only if the machine runs systemd.
# Matches the name of a systemd service, such as "postfix@-.service".
NAME = re.compile(r"[A-Za-z0-9:_.\\@][A-Za-z0-9:_.\\@-]{0,240}\.service")
# The properties that show when a unit left the active state, when its main process ended, and when it was down.
_TIMES = ("ActiveExitTimestampMonotonic", "ExecMainExitTimestampMonotonic", "InactiveEnterTimestampMonotonic")
_STATE = ("Job", "ActiveState", "MainPID", "Result", "InactiveExitTimestampMonotonic", *_TIMES)
ANSWER_S = 1.0
_FINAL_TARGETS = ("shutdown.target", "rescue.target", "emergency.target")


class UnitStatus(Struct, frozen=True, kw_only=True):
    """The state of a systemd unit."""

    job: int  # The id of the unit's pending systemd job, or 0 if there is none.
    active: str  # The unit's ActiveState, such as "active" or "failed".
    main_pid: int  # The pid of the unit's main process, or 0 if systemd does not know it.
    stopped: bool = False  # True if the unit is down because someone stopped it.
    start_began_s: float = 0.0  # When systemd last began to start the unit (CLOCK_MONOTONIC).


def service_units(cgroups: Iterable[str]) -> tuple[str, ...]:
    """Return the systemd services among these cgroup names. Without systemd, the result is empty."""
    names = (cgroup.rpartition("/")[2] for cgroup in cgroups)
    return tuple(name for name in names if NAME.fullmatch(name)) if BOOTED.is_dir() else ()


async def _read(units: Iterable[str], names: tuple[str, ...]) -> list[dict[str, Any]]:
    return await asyncio.to_thread(lambda: [bus.unit_properties(unit, names, ANSWER_S) for unit in units])


async def query_units(names: tuple[str, ...]) -> tuple[UnitStatus, ...]:
    """Return the current state of the units, or an empty tuple if systemd does not answer in time."""
    try:
        replies = await _read(names, _STATE)
    except bus.SystemdError:
        return ()
    return tuple(
        UnitStatus(
            job=properties["Job"][0],
            active=str(properties["ActiveState"]),
            main_pid=int(properties["MainPID"]),
            stopped=_was_stopped_on_request(properties),
            start_began_s=int(properties["InactiveExitTimestampMonotonic"]) / 1e6,
        )
        for properties in replies
    )


def _was_stopped_on_request(properties: dict[str, Any]) -> bool:
    """True if the unit is down because someone stopped it, and not because it crashed.

    A unit that is stopped on request leaves the active state before its processes exit. In a crash, the order is
    reversed. Timestamps of 0 also count as a requested stop, because systemd soon forgets a cleanly stopped unit that
    no other unit refers to.
    """
    if properties["ActiveState"] != "inactive" or properties["Result"] != "success":
        return False
    left_active, main_ended, all_ended = (int(properties[name]) for name in _TIMES)
    # `main_ended` is 0 if systemd has not recorded the end of a main process.
    return left_active == 0 or left_active < (main_ended or all_ended)


async def is_restarted_externally(names: tuple[str, ...], ended_pid: int) -> bool:
    """True if someone is restarting one of the units, or has already restarted or stopped it.

    Call this as soon as a monitor fails or the process `ended_pid` exits. At that moment systemd has not yet queued its
    own restart after a crash, so any pending systemd job must come from someone else.
    """
    for unit in await query_units(names):
        if unit.job:
            return True
        has_new_process = unit.active == "active" and unit.main_pid not in (0, ended_pid)
        if ended_pid and (unit.stopped or has_new_process):
            return True
    return False


async def are_stopped_on_request(names: tuple[str, ...]) -> bool:
    """True if all the units are down because someone stopped them."""
    states = await query_units(names)
    return bool(states) and all(unit.stopped for unit in states)


async def is_machine_going_down() -> bool:
    """True if systemd is on its way to a shutdown, a reboot or a rescue shell, for which it stops all services."""
    try:
        replies = await _read(_FINAL_TARGETS, ("Job", "ActiveState"))
    except bus.SystemdError:
        return False
    return any(target["Job"][0] or target["ActiveState"] == "active" for target in replies)


async def was_started_since(names: tuple[str, ...], since_s: float) -> bool:
    """True if systemd has begun to start one of the units after `since_s` (CLOCK_MONOTONIC)."""
    return any(unit.start_began_s > since_s for unit in await query_units(names))


async def was_auto_restarted(names: tuple[str, ...]) -> bool:
    """True if systemd has automatically restarted one of the units. A manual stop resets the counter used here."""
    try:
        replies = await _read(names, ("NRestarts", "ActiveState", "Result"))
    except bus.SystemdError:
        return False
    return any(
        unit["NRestarts"] and (unit["ActiveState"] == "active" or unit["Result"] != "success") for unit in replies
    )


# A service restart that lasts this long is reported as in progress. A shorter restart is reported only afterwards.
REPORT_AFTER_S = 2.0
STOPPED_WAIT_S = 30.0  # How long a stopped service stays down if its agent cannot tell who has stopped it.
AFTER_UPGRADE_WAIT_S = 3.0  # How long a service may stay down after a package manager has finished.
BUSY_WAIT_S = 600.0  # How long a service may stay down while a package manager runs or systemd has a job for it.
PAUSE_S = 0.05  # The first pause between queries of the units' state. The pause doubles up to PAUSE_S_MAX.
PAUSE_S_MAX = 1.0

BEING_RESTARTED = "it is being stopped or restarted through systemd, not by hamail"
UPGRADED = "it was stopped while packages are being upgraded; if the upgrade leaves it stopped, hamail starts it"


async def wait_for_restart(
    names: tuple[str, ...], report: Callable[[str], None], patience_s: float, *, is_upgrade: bool
) -> str:
    """Wait until all the units are active again. Return "", or the reason for giving up.

    `report` receives a status message if the wait takes long, and again whenever that message changes. The units may
    stay down for `patience_s`. With `is_upgrade`, they may also stay down while a package manager runs.
    """
    began_s = last_busy_s = time.monotonic()
    unit_names = " and ".join(names)
    pause_s = PAUSE_S
    reported = ""
    while True:
        units = await query_units(names)
        now_s = time.monotonic()
        if units and all(unit.active == "active" and not unit.job for unit in units):
            return ""
        # `units` is empty if systemd has not answered in time, which counts as busy too.
        is_systemd_busy = not units or any(
            unit.job or unit.active not in ("active", "inactive", "failed") for unit in units
        )
        upgrading = is_upgrade and package_manager.is_package_manager_running()
        if is_systemd_busy or upgrading:
            last_busy_s = now_s
            patience_s = AFTER_UPGRADE_WAIT_S if upgrading else patience_s
        if now_s - began_s >= BUSY_WAIT_S:
            return f"{unit_names} was stopped or restarted outside hamail, unfinished after {BUSY_WAIT_S / 60:.0f} min"
        is_busy_now = now_s == last_busy_s
        if is_busy_now:
            message = UPGRADED if upgrading and not is_systemd_busy else BEING_RESTARTED
        elif any(unit.active == "failed" for unit in units):
            return f"{unit_names} was restarted outside hamail, and the restart failed"
        elif now_s - last_busy_s >= patience_s:
            return f"{unit_names} was stopped outside hamail, and nobody has started it again"
        else:
            message = BEING_RESTARTED
        if message != reported and now_s - began_s >= REPORT_AFTER_S:
            reported = message
            report(message)
        await asyncio.sleep(pause_s)
        pause_s = min(PAUSE_S_MAX, 2 * pause_s)

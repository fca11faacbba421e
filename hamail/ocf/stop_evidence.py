"""The action `check-stop`, with which the executor asks whether somebody has stopped a service on purpose.

The action succeeds if so, and the service then stays stopped. Any other result leads to a repair. The executor names
the service's systemd units, and the time at which its last main process started. Older evidence does not count.
"""

import json
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Any, NamedTuple

from hamail.ocf import commands, systemd_units
from hamail.ocf.agent import Action, Call
from hamail.ocf.codes import CHECK_STOP, Code, Failure
from hamail.system.systemd import journal

JOURNAL_S = 3.0
JOURNAL_LINES = 20
# A unit that stops this close to hamail's own stop of a unit that it needs was taken down with that unit.
STOPPED_TOGETHER_S = 5.0
CRASHES = frozenset({"signal", "core-dump", "oom-kill", "watchdog"})  # The values of a unit's Result that mean a crash.
_DEPENDENCY_PROPERTIES = ("Requires", "BindsTo", "PartOf")  # The unit properties that name the units which it needs.
# The timestamps of a unit, in the order of the time fields of LastRun.
_TIMES = ("InactiveExit", "ActiveExit", "ExecMainExit", "InactiveEnter")


class LastRun(NamedTuple):
    """What systemd remembers of a unit's last run. The times are those of CLOCK_MONOTONIC, or 0."""

    state: str  # ActiveState, such as "inactive".
    result: str  # Such as "success" or "signal".
    needs: list[str]  # The units that this one depends on.
    start_began_s: float
    stop_began_s: float
    main_ended_s: float  # When the main process exited.
    all_ended_s: float  # When the unit became inactive.

    def has_failed_since(self, since_s: float) -> bool:
        """True if the unit has crashed, or an attempt to start it has failed.

        If any of its processes is killed for lack of memory, systemd stops the rest with the service's own command.
        It may not know the main process, as with Postfix on Debian 12.
        """
        crashed = self.result in CRASHES and max(self.stop_began_s, self.main_ended_s) > since_s
        return crashed or (self.state == "failed" and self.start_began_s > since_s)

    def looks_stopped_since(self, since_s: float) -> bool:
        """True if the unit's timestamps show a requested, clean stop after `since_s`.

        On request, a unit leaves the active state before its processes exit. In a crash, the order is reversed.
        """
        is_clean = (self.state, self.result) == ("inactive", "success")
        return is_clean and since_s < self.stop_began_s < (self.main_ended_s or self.all_ended_s)


def actions(by_own_command: Callable[[Call], bool] = lambda _call: False) -> dict[str, Action]:
    """Return the entry for `Agent.more`. `by_own_command` recognises a stop that has bypassed systemd."""

    def check_stop(call: Call) -> Code:
        since_s = running_since_s(call)
        runs = {unit: read_last_run(unit) for unit in call.meta("hamail_units").split()}
        if any(_was_stopped_through_systemd(unit, run, since_s) for unit, run in runs.items()):
            return Code.SUCCESS
        has_failed = any(run.has_failed_since(since_s) for run in runs.values())
        return Code.SUCCESS if not has_failed and by_own_command(call) else Code.GENERIC

    return {CHECK_STOP: Action(run=check_stop, timeout_s=10, is_for_hamail_only=True)}


def running_since_s(call: Call) -> float:
    """Return when the service's last main process started (CLOCK_MONOTONIC), or 0 if it has none."""
    return float(call.meta("hamail_running_since") or 0)


def read_last_run(unit: str) -> LastRun:
    times = [f"{name}TimestampMonotonic" for name in _TIMES]
    values = systemd_units.properties(unit, "ActiveState", "Result", *_DEPENDENCY_PROPERTIES, *times)
    needs = [other for name in _DEPENDENCY_PROPERTIES for other in values.get(name, ())]
    times_s = (values.get(name, 0) / 1e6 for name in times)
    return LastRun(values.get("ActiveState", ""), values.get("Result", ""), needs, *times_s)


def _was_stopped_through_systemd(unit: str, run: LastRun, since_s: float) -> bool:
    """True if somebody has asked systemd to stop the unit, and it did not just follow a unit that hamail stopped.

    The journal is read, because only it distinguishes a requested stop from an exit for certain, and because systemd
    soon forgets an inactive unit.
    """
    # A failure counts as a crash only if the main process ended first. Otherwise it happened during a stop.
    has_crashed = run.has_failed_since(since_s) and run.stop_began_s >= run.main_ended_s
    if run.state == "active" or has_crashed:
        return False  # This is certain without the journal, so the repair of a crash need not wait for it.
    jobs = read_journal(since_s, "_PID=1", f"UNIT={unit}", "JOB_TYPE=start", "JOB_TYPE=stop", "JOB_TYPE=restart")
    # `times_s` gets the times of the stop. The newest job decides, and one stop has up to two entries: its beginning
    # and its end. If the journal has no job at all, the unit's own timestamps decide.
    if jobs and jobs[0]["JOB_TYPE"] == "stop":
        times_s = [_time_of(job) for job in jobs[:2] if job["JOB_TYPE"] == "stop"]
    elif not jobs and run.looks_stopped_since(since_s):
        times_s = [run.stop_began_s]
    else:
        return False
    # If hamail stopped a unit that this one needs at about that time, this unit has only followed it.
    own_stops_s = [systemd_units.last_own_stop_s(other) for other in run.needs]
    for own_stop_s in filter(None, own_stops_s):
        if any(abs(own_stop_s - at_s) < STOPPED_TOGETHER_S for at_s in times_s):
            return False
    return True


def read_journal(since_s: float, *matches: str) -> list[dict[str, Any]]:
    """Return the latest matching entries that are newer than `since_s` (CLOCK_MONOTONIC), the newest first."""
    with suppress(Failure):
        _sync_journal()
    argv = journal.of_this_boot(JOURNAL_LINES, matches)
    try:
        lines = commands.run(argv, JOURNAL_S).stdout.splitlines()
    except Failure:
        return []
    entries = (json.loads(line) for line in lines if line.startswith("{"))
    return [entry for entry in entries if _time_of(entry) > since_s]


@cache
def _sync_journal() -> None:
    """Make journald store its pending lines. Once is enough, because each action has a process of its own."""
    commands.run(list(journal.SYNC), JOURNAL_S)


def _time_of(entry: dict[str, Any]) -> float:
    return int(entry["__MONOTONIC_TIMESTAMP"]) / 1e6

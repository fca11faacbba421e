"""Gives the start of a systemd unit more time while the machine is overloaded and the unit's processes are at work."""

from collections.abc import Callable

from hamail.ocf import systemd_units, unresponsive
from hamail.ocf.agent import Call
from hamail.ocf.codes import Code, Failure
from hamail.system.patience import STAT_PROCESSOR_TIMES
from hamail.system.processes import boottime_s, stat_fields

START_MAX_S = 600.0  # After this time, a start is no longer extended.
RESERVE_SHARE = 0.25  # This share of the time limit is kept for looking at the unit and reporting its progress.
PROGRESS = "it is starting slowly, because this machine is overloaded"


def start_patiently(call: Call, unit: str, start: Callable[[float], None]) -> None:
    """Call `start(seconds)`, and again after each timeout in which the unit has made progress. Raises Failure.

    systemd goes on with the start when the wait for it times out, so the next call only waits for the same job.
    """
    end_s = boottime_s() + START_MAX_S
    limit_s = call.timeout_ms / 1000
    ticks_by_pid: dict[int, int] = {}  # The processor time of each of the unit's processes at the last timeout.

    def renew_limit() -> None:
        """Reset the action's timeout if half of it is used up and the machine is short of processor time."""
        if call.remaining_s(0) < limit_s / 2 and unresponsive.is_short_of_processor():
            call.progress(PROGRESS)

    renew_limit()
    while True:
        try:
            start(call.remaining_s(RESERVE_SHARE * limit_s))
            break
        except Failure as failure:
            if failure.code is not Code.UNKNOWN:  # A timeout has the code UNKNOWN.
                raise
            processes = systemd_units.query_state(unit).processes()
            previous_ticks = ticks_by_pid
            ticks_by_pid = {process.pid: processor_ticks(process.pid) for process in processes}
            is_overloaded = (
                unresponsive.is_short_of_processor() or unresponsive.find_overload(processes) != unresponsive.NO_CAUSE
            )
            has_worked = ticks_by_pid != previous_ticks
            # hamail's executor sets hamail_progress to say that a report of progress resets the time limit.
            may_extend = boottime_s() <= end_s and call.meta("hamail_progress")
            if not (has_worked and is_overloaded and may_extend):
                start(call.remaining_s())  # The start gets no more time, so wait once more for the time that is left.
                break
            call.progress(PROGRESS)
    renew_limit()


def processor_ticks(pid: int) -> int:
    """Return the processor time that a process has used, in clock ticks, or 0 if it is gone."""
    return sum(map(int, (stat_fields(pid) or [])[STAT_PROCESSOR_TIMES]))

"""Adapts time limits to slow or busy machines, so that slowness is not mistaken for a failure.

This applies only to limits on which no safety rule depends. They are extended in two ways:

Overtime: the time in which a program waits for a processor does not count against its limit. So a hang is noticed
without delay on an idle machine, and a busy or small machine gets the time that it needs. A process that only passes
the result on waits for as long as the process that it has asked is alive.

Stretching: limits are written for usual machines. A long failure detection time (the setting `detection`) shows that a
cluster has slower ones. hamaild then publishes a factor, and `stretched_s` multiplies a limit by it. Call that function
where the waiting is done, so that no limit is stretched twice. The functions of `hamail.system` that run a program or
wait for something already do.
"""

import math
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from hamail.system.disk import RealDisk, write_atomically
from hamail.system.processes import PROC, STAT_STATE, read_proc_text, stat_fields

HANG_S = 30.0  # The limit for the inspection of a machine, which takes about a second.
OVERTIME_S_MAX = 120.0
MEASURE_EVERY_S = 0.25
MEASURED_LATE_S = 2 * MEASURE_EVERY_S  # A longer gap between measurements means that the measurer was held up.
# A check of a machine passes through several processes, and each waits a little longer than the one that it has asked.
CHECK_S = HANG_S + OVERTIME_S_MAX  # The longest check itself, with its overtime.
EXECUTOR_ANSWER_S = CHECK_S + 20  # hamaild waits for its executor.
NODE_ANSWER_S = EXECUTOR_ANSWER_S + 20  # hamaild waits for another node.
REQUEST_S = NODE_ANSWER_S + 20  # The control API waits for hamaild's answer.
CLIENT_S = REQUEST_S + 20  # hamailctl waits for the control API.

# The executor sets this variable for an agent's action that gets overtime.
OVERTIME_VARIABLE = "OCF_RESKEY_CRM_meta_hamail_overtime"
ACTION_LIMIT_VARIABLE = "OCF_RESKEY_CRM_meta_timeout"
# The fields of /proc/<pid>/stat with the processor time of a process, and of the children that it has waited for.
STAT_PROCESSOR_TIMES = slice(11, 15)
TICKS_PER_S = os.sysconf("SC_CLK_TCK")

FACTOR_FILE = Path("/run/hamail/stretch")
FACTOR_MAX = 6.0  # The factor of the longest `detection`. Root reads the file, but the unprivileged hamaild writes it.
FACTOR_BYTES_MAX = 32


class ExactLimit(float):
    """A limit in seconds that is never stretched, for example because an administrator has chosen it."""


class _ThisProcess:
    assumed_factor = 1.0  # It applies while hamaild has published no factor.
    action_left_s: Callable[[], float] | None = None  # See `within_action`.


_this_process = _ThisProcess()


def publish_factor(run_dir: Path, factor: float) -> bool:
    """Write the factor for all of hamail's programs on this node, and return whether that has worked."""
    try:
        write_atomically(RealDisk(), run_dir / FACTOR_FILE.name, f"{factor}\n".encode(), mode=0o644, durable=False)
    except OSError:
        return False
    return True


def assume_factor(factor: float) -> None:
    """Use this factor until hamaild has published one. This is for the set-up of a node."""
    _this_process.assumed_factor = factor


def current_factor() -> float:
    """Return the factor that hamaild has published, or the assumed one if the file is missing or invalid."""
    try:
        # With these flags, neither a link nor a FIFO in the file's place does any harm.
        descriptor = os.open(FACTOR_FILE, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            factor = float(os.read(descriptor, FACTOR_BYTES_MAX))
        finally:
            os.close(descriptor)
    except (OSError, ValueError):
        return _this_process.assumed_factor
    return factor if 1 <= factor <= FACTOR_MAX else _this_process.assumed_factor


@contextmanager
def within_action(left_s: Callable[[], float]) -> Iterator[None]:
    """Let no limit grow beyond half of the time that an agent's action has left, so that the agent can still react."""
    outer = _this_process.action_left_s
    _this_process.action_left_s = left_s
    try:
        yield
    finally:
        _this_process.action_left_s = outer


def stretched_s(limit_s: float) -> float:
    """Return a limit that is long enough for this cluster's machines. It is never shorter than `limit_s`."""
    factor = current_factor()
    if factor == 1 or isinstance(limit_s, ExactLimit):
        return limit_s
    left_s = _this_process.action_left_s
    room_s = math.inf if left_s is None else left_s() / 2
    return max(limit_s, round(min(limit_s * factor, room_s), 2))


def stretched_limit_ms(limit_ms: int) -> int:
    return round(stretched_s(limit_ms / 1000) * 1000)


def may_grant_overtime() -> bool:
    """False in an agent's action that has a firm limit, because the agent must answer before that limit."""
    return OVERTIME_VARIABLE in os.environ or ACTION_LIMIT_VARIABLE not in os.environ


class Overtime:
    """Estimates how long a new process and its descendants have waited for a processor.

    That is the time in which one of them was ready to run, less the processor time that they have received.
    If the measuring process is itself held up, they probably are as well, so that delay counts too.
    """

    def __init__(self) -> None:
        self.seconds = 0.0
        self._ready_s = 0.0  # The total time in which one of the processes was ready to run.
        self._measured_s = time.monotonic()  # When `measure` was last called.

    def measure(self, pid: int) -> None:
        """Update `seconds`. Call this several times a second."""
        now_s = time.monotonic()
        family = [fields for member in _family(pid) if (fields := stat_fields(member))]
        passed_s = now_s - self._measured_s
        if any(fields[STAT_STATE] == "R" for fields in family):  # "R" means running or ready to run.
            self._ready_s += passed_s
        else:
            self._ready_s += max(0.0, passed_s - MEASURED_LATE_S)
        self._measured_s = now_s
        ticks = sum(int(field) for fields in family for field in fields[STAT_PROCESSOR_TIMES])
        waited_s = self._ready_s - ticks / TICKS_PER_S
        self.seconds = min(max(0.0, waited_s), OVERTIME_S_MAX)

    def shows_starvation(self, limit_s: float) -> bool:
        """True if the wait for a processor has doubled this time limit, or has used up all overtime."""
        return self.seconds >= min(limit_s, OVERTIME_S_MAX)


def _family(pid: int) -> Iterator[int]:
    yield pid
    with suppress(OSError):  # The process has ended.
        for child in read_proc_text(f"{PROC}/{pid}/task/{pid}/children").split():
            yield from _family(int(child))

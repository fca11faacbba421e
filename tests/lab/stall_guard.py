"""Takes the real-time priority from a thread while that priority keeps it stuck.

A look at /proc can spin in the kernel until a dying process has finished removing its entry there. If the looking
thread has real-time priority and has displaced that process, the spin lasts until the kernel throttles it after 0.95 s.
"""

import os
import threading
import time

STUCK_S = 0.06
POLL_S = 0.02


class StallGuard:
    """Guards the thread that creates it, which must then call `note_progress` more often than every STUCK_S."""

    def __init__(self) -> None:
        self._thread_id = threading.get_native_id()
        self._progress_s = time.monotonic()
        if os.sched_getscheduler(0) == os.SCHED_RR:
            threading.Thread(target=self._guard, daemon=True).start()

    def note_progress(self) -> None:
        self._progress_s = time.monotonic()

    def _is_stuck(self) -> bool:
        return time.monotonic() - self._progress_s > STUCK_S

    def _guard(self) -> None:
        priority = os.sched_getparam(self._thread_id)
        os.sched_setparam(0, os.sched_param(priority.sched_priority + 1))
        while True:
            time.sleep(POLL_S)
            if self._is_stuck():
                os.sched_setscheduler(self._thread_id, os.SCHED_OTHER, os.sched_param(0))
                time.sleep(POLL_S)
                os.sched_setscheduler(self._thread_id, os.SCHED_RR, priority)

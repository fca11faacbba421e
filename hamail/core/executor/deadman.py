"""The dead-man's switch: a group whose deadline is not extended in time is stopped, whatever hamaild does.

Past the soft deadline the group is stopped at once. Not verified stopped by the hard deadline: the watchdog is not fed
any more, and the machine resets. Deadlines are CLOCK_BOOTTIME nanoseconds.

Normally that is final. But a machine that was paused could not stop anything, and is still healthy. So if no other node
relies on the deadline, it is excused: once the group is verified stopped, the watchdog is fed again. That does not
happen earlier, so a machine on which the stop hangs is reset as soon as it would be otherwise.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace

NS_PER_S = 1_000_000_000
AHEAD_MAX_NS = 3600 * NS_PER_S  # a deadline further away than any lease is a mistake, not a lease
LOOK_NS = NS_PER_S // 10  # while a group is being stopped, so that a pause in the middle of that is noticed
WOKEN_NS = 3 * NS_PER_S  # for a stop, at least: a machine that has just woken is slow, and nobody waits for it
STOOD_STILL_NS = NS_PER_S // 5  # a check that is later than this shows that the machine was paused


@dataclass(frozen=True)
class Deadline:
    epoch: int
    soft_ns: int
    hard_ns: int  # from then on the watchdog is not fed while anything of the group is held
    patient: bool = False  # no other node starts it because time has passed
    excused: bool = False  # this node was paused when it should have stopped the group
    soft_passed: bool = False
    hard_passed: bool = False

    def stop_until_ns(self, now_ns: int) -> int:
        """What a stop that begins now may take into account."""
        return now_ns + max(self.hard_ns - self.soft_ns, WOKEN_NS) if self.excused else self.hard_ns


class Deadman:
    """Pure bookkeeping: the owner calls `check` at `next_ns` or earlier, with the clock's time."""

    def __init__(
        self, soft_passed: Callable[[str, Deadline], None], hard_passed: Callable[[str, Deadline], None]
    ) -> None:
        self._soft_passed = soft_passed
        self._hard_passed = hard_passed
        self._deadlines: dict[str, Deadline] = {}
        self._suspended = False
        self._looked_ns = 0

    def arm(self, group: str, epoch: int, soft_ns: int, hard_ns: int, now_ns: int, *, patient: bool = False) -> str:
        """Watch over a group from now on. Returns why not, "" when armed.

        `patient`: other nodes start it only after a fence or a verified stop, however much time has passed.
        """
        refused = _implausible(soft_ns, hard_ns, now_ns)
        if not refused:
            self._deadlines[group] = Deadline(epoch, soft_ns, hard_ns, patient)
        return refused

    def extend(self, group: str, epoch: int, soft_ns: int, hard_ns: int, now_ns: int) -> str:
        """Extend both deadlines.

        Returns why not, or "". Works only for the held epoch, only forward and only in time.
        """
        held = self._deadlines.get(group)
        if held is None:
            return f"group {group} is not held here"
        if held.epoch != epoch:
            return f"group {group} is held under epoch {held.epoch}, not {epoch}"
        if held.soft_passed:
            return f"the deadline of group {group} has passed: it is being stopped"
        if not self._suspended and now_ns >= held.soft_ns:
            return f"the deadline of group {group} has just passed"
        if soft_ns < held.soft_ns or hard_ns < held.hard_ns:
            return f"deadlines of group {group} can only move forward"
        refused = _implausible(soft_ns, hard_ns, now_ns)
        if not refused:
            self._deadlines[group] = replace(held, soft_ns=soft_ns, hard_ns=hard_ns)
        return refused

    def disarm(self, group: str) -> None:
        """The group is verified stopped: nothing to watch over any more."""
        self._deadlines.pop(group, None)

    def suspend(self, on: bool) -> None:
        """Maintenance: no deadline passes. Afterwards those that have run out meanwhile pass at once."""
        self._suspended = on

    def get(self, group: str) -> Deadline | None:
        return self._deadlines.get(group)

    def check(self, now_ns: int) -> None:
        """Act on every deadline that has passed."""
        if self._suspended:
            return
        due_ns = self.next_ns()
        stood_still = due_ns is not None and now_ns - due_ns > STOOD_STILL_NS
        self._looked_ns = now_ns
        for group, held in list(self._deadlines.items()):
            now_held = held
            if stood_still and held.patient and now_ns >= held.soft_ns and not held.hard_passed:
                now_held = self._deadlines[group] = replace(held, excused=True)
            if now_ns >= held.soft_ns and not held.soft_passed:
                now_held = self._deadlines[group] = replace(now_held, soft_passed=True)
                self._soft_passed(group, now_held)
            if _missed(now_held, now_ns) and not held.hard_passed and group in self._deadlines:
                now_held = self._deadlines[group] = replace(now_held, hard_passed=True)
                self._hard_passed(group, now_held)

    def overdue(self, now_ns: int) -> list[str]:
        """Groups past their hard deadline. The watchdog's feeder uses this as a second, independent check."""
        if self._suspended:
            return []
        return [group for group, held in self._deadlines.items() if _missed(held, now_ns)]

    def next_ns(self) -> int | None:
        """When to check next; None while nothing can pass."""
        if self._suspended:
            return None
        times = [d.soft_ns for d in self._deadlines.values() if not d.soft_passed]
        open_ = [d for d in self._deadlines.values() if not d.hard_passed and not d.excused]
        times += [d.hard_ns for d in open_]
        times += [self._looked_ns + LOOK_NS for d in open_ if d.soft_passed and d.patient]
        return min(times, default=None)

    def last_ns(self) -> int | None:
        """The time from which the watchdog must not be fed; None while there is no group, or in maintenance."""
        return None if self._suspended else min((d.hard_ns for d in self._deadlines.values()), default=None)


def _missed(held: Deadline, now_ns: int) -> bool:
    return now_ns >= held.hard_ns and not held.excused


def _implausible(soft_ns: int, hard_ns: int, now_ns: int) -> str:
    if soft_ns > hard_ns:
        return "the soft deadline lies after the hard one"
    if soft_ns <= now_ns:
        return f"the deadline passed {(now_ns - soft_ns) / NS_PER_S:.3f} s ago"
    if hard_ns - now_ns > AHEAD_MAX_NS:
        return f"the deadline lies more than {AHEAD_MAX_NS // NS_PER_S} s ahead"
    return ""

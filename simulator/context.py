"""Holds the little that all parts of a simulated cluster share: time, the seed, and the record of events.

No part knows the world that contains it, or the checkers that watch it. A part reports what it does through a `Signal`.
"""

from collections.abc import Callable
from enum import StrEnum
from typing import Generic, ParamSpec

from hamail.core.model.base import NodeName
from hamail.core.model.cluster_spec import ClusterSpec
from simulator.event_queue import MS, EventQueue
from simulator.trace import Trace

P = ParamSpec("P")
WALL_START_MS = 1_767_261_600_000  # This is 2026-01-01 10:00:00 UTC.
NOTES_KEPT = 200


class Signal(Generic[P]):
    """A signal calls its listeners immediately, in the order in which they were connected."""

    def __init__(self) -> None:
        self._listeners: list[Callable[P, None]] = []

    def connect(self, listener: Callable[P, None]) -> None:
        self._listeners.append(listener)

    def emit(self, *args: P.args, **kwargs: P.kwargs) -> None:
        for listener in self._listeners:
            listener(*args, **kwargs)


class Hazard(StrEnum):
    FENCE_LIES = "a fence device reported a running, unreachable node as off"
    FENCE_WRONG = "a fence device switched off the wrong node, while its target was reachable"
    FENCE_LATE = "a fence device cut the power after its agent had timed out"
    FALSE_CONFIRMATION = "an administrator confirmed that a running node was off"
    BY_HAND = "someone started a resource by hand"
    PAUSED_GUEST = "a virtual machine was paused together with its clocks and its watchdog"
    WATCHDOG_BROKEN = "an armed watchdog fired late or not at all"
    UNSTOPPABLE = "a resource could not be stopped, or no executor was running to stop it"
    SLOW_STOP = "a stop exceeded the stop budget, so an unmount was still in progress"
    STOPPED_NODE = "a whole node was paused while its clock kept running"
    WILD_CLOCK = "a clock drifted more than the timings allow for"
    FORKED_LOG = "the replicated log broke its guarantees"
    MONITOR_LIES = "a monitor reported a failed resource as healthy"


class Context:
    """What all parts of a simulated cluster share.

    Each part derives its own random numbers from `seed`, so that a draw in one part does not shift the others.
    """

    def __init__(self, spec: ClusterSpec, seed: int, first_edition: int, first_release: str, *, traced: bool) -> None:
        self.spec = spec  # This is the initial configuration, and it includes machines that are not nodes yet.
        self.seed = seed
        self.first_edition = first_edition
        self.first_release = first_release  # All machines begin with this release; "" stands for this version.
        self.event_queue = EventQueue()
        self.trace = Trace() if traced else None
        self.hazards: set[Hazard] = set()  # These hazards have taken effect so far.
        self.faults_ended = False  # Once this is set, the pending steps of all faults are skipped.
        self.remarks: list[tuple[int, str]] = []  # Remarks record what the simulator did; notes come from hamaild.
        self._notes: list[tuple[int, NodeName, str, str]] = []

    @property
    def now_ns(self) -> int:
        return self.event_queue.now_ns

    @property
    def wall_ms(self) -> int:
        return WALL_START_MS + self.event_queue.now_ns // MS

    def note(self, node: NodeName, level: str, text: str) -> None:
        if self.trace is not None:
            self.trace.add(self.now_ns, node, level, text)
        self._notes.append((self.now_ns, node, level, text))
        del self._notes[:-NOTES_KEPT]

    def remark(self, text: str) -> None:
        if self.trace is not None:
            self.trace.add(self.now_ns, text)
        self.remarks.append((self.now_ns, text))

    def recent(self) -> str:
        """Return the latest notes and remarks, for the message of a failed check."""
        notes = [(at, f"{node} {level}: {text}") for at, node, level, text in self._notes]
        latest = sorted([*notes, *((at, f"-- {text}") for at, text in self.remarks)], key=lambda x: x[0])[-60:]
        return "\n".join(f"  {at / 1e9:9.3f} s  {text}" for at, text in latest)

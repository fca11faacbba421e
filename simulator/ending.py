"""A simulated machine is shut down cleanly: hamaild is told, and the power goes when nothing holds it up any more."""

from collections.abc import Callable
from typing import TYPE_CHECKING

from simulator.agenda import MS

if TYPE_CHECKING:
    from simulator.machine import Machine
    from simulator.script import Script

LOOK_MS = 20
LIMIT_MS = 60_000  # then the system goes down anyway: the executor stops what is left


def shut_down(machine: "Machine", how: str, gone: Callable[[], None] = lambda: None) -> None:
    """`gone` is called when its power is off."""
    end_ns = machine.world.now_ns + LIMIT_MS * MS
    machine.ending = True

    def look() -> None:
        daemon = machine.daemon
        if daemon is not None and daemon.alive and not daemon.hung:
            daemon.engine.local.departing.begin(how)
            daemon.stir()
            if daemon.engine.local.departing.holds_up() and machine.world.now_ns < end_ns:
                machine.after_ms(LOOK_MS, look)
                return
        machine.world.checker.departures.ends(machine, overdue=machine.world.now_ns >= end_ns)
        machine.world.power_off(machine.name)
        gone()

    machine.after_ms(0, look)


class EndingLines:
    def __init__(self, script: "Script") -> None:
        self._s = script
        self.commands: tuple[tuple[str, Callable[..., None]], ...] = (
            (r"the state disk of (\S+) is (nearly full|free again)", self._fill),
            (r"(reboot|poweroff) of (\S+)(?:, back after (\S+))?", self._shut_down),
        )

    def _fill(self, node: str, how: str) -> None:
        self._s.world.machines[node].crowd(how == "nearly full")

    def _shut_down(self, how: str, node: str, back: str | None) -> None:
        from simulator.script import duration_ms

        machine = self._s.world.machines[node]

        def gone() -> None:
            if back is not None:
                machine.world.agenda.after_ms(duration_ms(back), machine.power_on)

        shut_down(machine, how, gone)

"""A time limit does not count the time in which a program waits for a processor."""

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest

from hamail.executor.runner.overtime import granting_overtime
from hamail.system import patience, programs
from hamail.system.patience import Overtime
from tests.unit.system.patience_kit import held_up, starved

__all__ = ["held_up", "starved"]  # The tests use these fixtures.


class Kernel:
    """A /proc in which the process 10 sleeps until its child 11 has ended."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._folder = folder
        self._now_s = 0.0
        monkeypatch.setattr("hamail.system.processes.PROC", folder)
        monkeypatch.setattr(patience, "PROC", folder)
        monkeypatch.setattr(patience, "time", SimpleNamespace(monotonic=lambda: self._now_s))
        self.overtime = Overtime()

    def pass_time(self, seconds: float, *, child_state: str, child_used_s: float, measurements: int = 40) -> float:
        self._write(10, "S", used_s=0, children="11 ")
        self._write(11, child_state, child_used_s, children="")
        for _ in range(measurements):
            self._now_s += seconds / measurements
            self.overtime.measure(10)
        return self.overtime.seconds

    def _write(self, pid: int, state: str, used_s: float, children: str) -> None:
        task = self._folder / f"{pid}/task/{pid}"
        task.mkdir(parents=True, exist_ok=True)
        (task / "children").write_text(children)
        ticks = round(used_s * patience.TICKS_PER_S)
        (self._folder / f"{pid}/stat").write_text(f"{pid} (a b) {state} {'7 ' * 10}{ticks} 0 0 0 20 0")


@pytest.fixture
def kernel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Kernel:
    return Kernel(tmp_path, monkeypatch)


def test_a_tenth_of_a_core_earns_nine_tenths_of_the_time(kernel: Kernel) -> None:
    assert kernel.pass_time(10, child_state="R", child_used_s=1) == 9


@pytest.mark.parametrize(("state", "used_s"), [("S", 0), ("D", 0), ("T", 0), ("R", 10)])
def test_a_hang_or_an_endless_loop_earns_nothing(kernel: Kernel, state: str, used_s: float) -> None:
    assert kernel.pass_time(10, child_state=state, child_used_s=used_s) == 0


def test_a_delay_of_the_measuring_process_counts_although_the_child_has_just_begun_to_write(kernel: Kernel) -> None:
    assert kernel.pass_time(10, child_state="D", child_used_s=0, measurements=1) > 9


@pytest.mark.parametrize(
    ("waited_s", "limit_s", "is_starved"), [(19, 20, False), (20, 20, True), (100, 600, False), (200, 600, True)]
)
def test_when_a_program_counts_as_starved(kernel: Kernel, waited_s: float, limit_s: float, is_starved: bool) -> None:
    kernel.pass_time(waited_s, child_state="R", child_used_s=0, measurements=1)
    assert kernel.overtime.shows_starvation(limit_s) == is_starved


def test_overtime_has_an_end(kernel: Kernel) -> None:
    assert kernel.pass_time(3600, child_state="R", child_used_s=1) == patience.OVERTIME_S_MAX


def test_a_starved_program_outlives_its_limit(starved: None) -> None:
    assert programs.run(["sleep", "0.5"], 0.2).code == 0


def test_a_delay_within_a_measurement_does_not_end_a_program(held_up: None) -> None:
    assert programs.run(["sleep", "1.2"], 0.5).code == 0


@pytest.mark.slow
def test_an_agent_keeps_its_limits_unless_the_executor_grants_overtime(starved: None, monkeypatch) -> None:
    monkeypatch.setenv(patience.ACTION_LIMIT_VARIABLE, "20000")
    with pytest.raises(programs.TimedOut):
        programs.run(["sleep", "30"], 0.2)
    monkeypatch.setenv(patience.OVERTIME_VARIABLE, "1")
    assert programs.run(["sleep", "0.5"], 0.2).code == 0


@pytest.mark.slow
async def test_a_limit_of_asyncio_is_postponed_as_well(starved: None) -> None:
    async with asyncio.timeout(0.6) as limit:
        with granting_overtime(limit, lambda: 1):
            await asyncio.sleep(1)
    assert not limit.expired()


@pytest.mark.slow
async def test_a_delay_within_a_measurement_does_not_end_a_limit_of_asyncio(held_up: None) -> None:
    async with asyncio.timeout(0.5) as limit:
        with granting_overtime(limit, lambda: 1):
            await asyncio.sleep(1.2)
    assert not limit.expired()


def test_timeouts_are_found_at_any_depth() -> None:
    with pytest.raises(programs.TimedOut) as caught:
        programs.run(["sleep", "30"], 0.05)
    facts = {"postfix": {"problem": caught.value.reason, "lines": 3}, "problems": ("something else",)}
    assert programs.timeouts_in(facts) == [caught.value.reason]

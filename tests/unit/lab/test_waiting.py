"""A waiting test looks less often as the wait grows, and never gives up before its limit."""

import pytest

from tests.lab import waiting


class Clock:
    def __init__(self) -> None:
        self.now_s = 0.0
        self.used_s = 0.0

    def monotonic(self) -> float:
        return self.now_s

    def thread_time(self) -> float:
        return self.used_s

    def sleep(self, seconds: float) -> None:
        self.now_s += seconds


def times_of_looks(monkeypatch: pytest.MonkeyPatch, limit_s: float, cost_s: float = 0.0) -> list[float]:
    clock = Clock()
    monkeypatch.setattr(waiting, "time", clock)
    times = []
    for _ in waiting.looks(limit_s):
        times.append(clock.now_s)
        clock.used_s += cost_s
    return times


def test_the_first_look_is_at_once_and_the_last_at_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    times = times_of_looks(monkeypatch, 60)
    assert times[:2] == [0, waiting.SHORTEST_PAUSE_S]
    assert times[-1] == pytest.approx(60)
    assert 60 / waiting.USUAL_PAUSE_S < len(times) < 300


def test_a_limit_of_zero_allows_one_look(monkeypatch: pytest.MonkeyPatch) -> None:
    assert times_of_looks(monkeypatch, 0) == [0]


def test_an_expensive_look_is_repeated_once_a_second(monkeypatch: pytest.MonkeyPatch) -> None:
    assert times_of_looks(monkeypatch, 3, cost_s=0.5) == [0, 1, 2, 3]

"""What others do with a unit: how systemd is asked, and for how long is waited for them."""

import pytest

from hamail.executor.resources import external_restart
from hamail.executor.resources.external_restart import UnitStatus
from hamail.system.packages import package_manager
from hamail.system.systemd import bus
from tests.unit.executor.process_clock import virtual_clock  # noqa: F401

UP = UnitStatus(job=0, active="active", main_pid=8)
GONE = UnitStatus(job=0, active="inactive", main_pid=0)
STOPPED = UnitStatus(job=0, active="inactive", main_pid=0, stopped=True)
FAILED = UnitStatus(job=0, active="failed", main_pid=0)
BUSY = UnitStatus(job=7, active="deactivating", main_pid=0)


async def test_without_systemd_there_is_no_answer(tmp_path, monkeypatch):
    monkeypatch.setattr(bus, "SOCKET", tmp_path / "private")
    assert await external_restart.query_units(("a.service",)) == ()


@pytest.mark.parametrize(
    ("seen", "gone", "expected"),
    [
        (BUSY, 8, True),
        (UP, 8, False),  # systemd has not noticed yet, or does not mind
        (UP, 9, True),  # another process is its main one by now
        (UnitStatus(job=0, active="active", main_pid=0), 8, False),
        (GONE, 8, False),
        (STOPPED, 8, True),
        (STOPPED, 0, False),
        (FAILED, 8, False),
        (UP, 0, False),  # its monitor has failed, and nobody does anything about it
        (BUSY, 0, True),
    ],
)
async def test_who_is_at_work(monkeypatch, seen, gone, expected):
    async def look(_names):
        return (seen,)

    monkeypatch.setattr(external_restart, "query_units", look)
    assert await external_restart.is_restarted_externally(("a.service",), gone) == expected


@pytest.mark.parametrize(
    ("active", "result", "left", "main_ended", "all_ended", "stopped"),
    [
        ("inactive", "success", 500, 900, 950, True),  # it was told to, and so its main process has ended
        ("inactive", "success", 950, 900, 950, False),  # its main process has ended by itself, though well
        ("inactive", "success", 500, 0, 950, True),  # systemd does not know its main process, as with Postfix
        ("inactive", "success", 950, 0, 950, False),  # all of it was killed
        ("inactive", "success", 0, 0, 0, True),  # forgotten, as it has ended well
        ("failed", "signal", 500, 900, 950, False),
        ("active", "success", 500, 900, 950, False),  # from its last stop
    ],
)
async def test_a_stop_is_told_from_a_crash(monkeypatch, active, result, left, main_ended, all_ended, stopped):
    told = {
        "Job": (0, "/"),
        "ActiveState": active,
        "MainPID": 0,
        "Result": result,
        "ActiveExitTimestampMonotonic": left,
        "ExecMainExitTimestampMonotonic": main_ended,
        "InactiveEnterTimestampMonotonic": all_ended,
    }

    def properties(_unit, names, _seconds):
        return {name: told.get(name, 0) for name in names}

    monkeypatch.setattr(bus, "unit_properties", properties)
    assert [unit.stopped for unit in await external_restart.query_units(("a.service",))] == [stopped]


@pytest.fixture
def sees(monkeypatch):
    """Shows these states, one after the other, the last for ever. Time goes by at once."""
    clock = [0.0]

    def begin(*states, upgrading=()):
        looks = [-1]

        async def look(_names):
            looks[0] += 1
            return tuple(unit for unit in (states[min(looks[0], len(states) - 1)],) if unit is not None)

        async def sleep(seconds):
            clock[0] += seconds

        monkeypatch.setattr(external_restart, "query_units", look)
        monkeypatch.setattr(package_manager, "is_package_manager_running", lambda: looks[0] in upgrading)
        monkeypatch.setattr(external_restart.asyncio, "sleep", sleep)
        monkeypatch.setattr(external_restart.time, "monotonic", lambda: clock[0])

    begin.clock = clock
    return begin


@pytest.mark.parametrize(
    ("states", "upgrading", "data", "seconds"),
    [
        ((BUSY, UP), (), None, 0.1),
        ((BUSY, GONE, GONE, GONE, UP), (), None, 1),
        ((BUSY, FAILED), (), ("a.service",), 0.2),
        ((BUSY, GONE), (), ("a.service",), 32),
        ((BUSY, GONE), range(20), ("a.service",), 20),
        ((BUSY, FAILED, FAILED, UP), range(3), None, 1),
        ((BUSY,), (), ("a.service", "10"), 602),
        ((None,), (), ("a.service", "10"), 602),
    ],
)
async def test_how_long_others_are_waited_for(sees, states, upgrading, data, seconds, expect_message):
    sees(*states, upgrading=upgrading)
    told: list[str] = []
    patience_s = external_restart.STOPPED_WAIT_S
    why = await external_restart.wait_for_restart(("a.service",), told.append, patience_s, is_upgrade=True)
    assert bool(why) == (data is not None)
    if why:
        expect_message(why, *data)
    assert sees.clock[0] <= seconds
    assert bool(told) == (sees.clock[0] >= external_restart.REPORT_AFTER_S)

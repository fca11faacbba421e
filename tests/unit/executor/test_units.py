"""What others do with a unit: how systemd is asked, and for how long is waited for them."""

import asyncio
import struct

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


VARIANT = b"\x08\x01g\0\x01v\0"  # The header field which says that the body is one value of any type.


def message(kind: int, body: bytes, fields: bytes = VARIANT) -> bytes:
    return (
        struct.pack("<cBBBIII", b"l", kind, 0, 1, len(body), 1, len(fields)) + fields + bytes(-len(fields) % 8) + body
    )


TEXT = message(2, b"\x01s\0\0" + struct.pack("<I", 6) + b"active\0")


@pytest.fixture
async def says(tmp_path, monkeypatch):
    """Has systemd answer with these bytes."""
    servers = []

    async def begin(answer: bytes) -> None:
        async def serve(reader, writer):
            await reader.readuntil(b"BEGIN\r\n")
            writer.write(answer)
            writer.write_eof()
            await reader.read()
            writer.close()

        servers.append(await asyncio.start_unix_server(serve, tmp_path / "private"))
        monkeypatch.setattr(bus, "SOCKET", tmp_path / "private")

    yield begin
    for server in servers:
        server.close()


async def test_signals_are_no_answers(says):
    await says(b"OK 12\r\n" + message(4, b"\x01u\0\0" + struct.pack("<I", 7)) + TEXT)
    assert await bus.unit_properties("a.service", ["ActiveState"]) == {"ActiveState": "active"}


@pytest.mark.parametrize(
    "answer",
    [
        b"REJECTED EXTERNAL\r\n",
        b"OK 12\r\n",
        b"OK 12\r\n" + message(3, b"", b""),
        b"OK 12\r\n" + message(2, b"", b""),
        b"OK 12\r\n" + message(2, b"1234", b"12345678"),
        b"OK 12\r\n" + message(2, b"\x01b\0\0" + struct.pack("<I", 1)),
        b"OK 12\r\n" + message(2, b"\x01s\0\0"),
        b"OK 12\r\n" + struct.pack("<cBBBIII", b"l", 2, 0, 1, 1 << 30, 1, 0),
        b"x" * (1 << 17),
    ],
)
async def test_what_is_no_answer_is_none(says, answer):
    await says(answer)
    with pytest.raises(bus.SystemdError):
        await bus.unit_properties("a.service", ["ActiveState"])
    assert await external_restart.query_units(
        ("a.service",)
    ) == () and not await external_restart.is_restarted_externally(("a.service",), 8)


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
        "Job": 0,
        "ActiveState": active,
        "MainPID": 0,
        "Result": result,
        "ActiveExitTimestampMonotonic": left,
        "ExecMainExitTimestampMonotonic": main_ended,
        "InactiveEnterTimestampMonotonic": all_ended,
    }

    async def properties(_unit, names):
        return {name: told.get(name, 0) for name in names}

    monkeypatch.setattr(bus, "unit_properties", properties)
    assert [unit.stopped for unit in await external_restart.query_units(("a.service",))] == [stopped]


async def test_an_answer_that_trickles_in_does_not_extend_the_time_limit(tmp_path, monkeypatch):
    async def trickle(_reader, writer):
        writer.write(b"OK 12\r\n")
        for byte in TEXT:
            await asyncio.sleep(bus.TIMEOUT_S / 4)
            writer.write(bytes([byte]))

    monkeypatch.setattr(bus, "SOCKET", tmp_path / "private")
    async with await asyncio.start_unix_server(trickle, bus.SOCKET):
        with pytest.raises(bus.SystemdError) as failure:
            await bus.unit_properties("a.service", ["ActiveState"])
    assert isinstance(failure.value.__cause__, TimeoutError)


async def test_moments_are_longer_numbers(says):
    moment = 1_777_929_875_000_000
    await says(b"OK 12\r\n" + message(2, b"\x01t\0\0\0\0\0\0" + struct.pack("<Q", moment)))
    name = "ActiveExitTimestampMonotonic"
    assert await bus.unit_properties("a.service", [name]) == {name: moment}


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

"""A check that waits for a processor counts neither as late nor as stuck."""

import asyncio
import os
from types import SimpleNamespace

import pytest

from hamail.core.model.executor_messages import FactsGathered
from hamail.executor import inspection, spare_test
from hamail.executor.allowlist import ALLOW_ALL
from hamail.executor.runner.job_runner import kill_process_set
from hamail.system.patience import OVERTIME_VARIABLE
from tests.unit.executor.gather_kit import told
from tests.unit.executor.spare_kit import META, checked
from tests.unit.executor.world import root_folder, world, write_agent
from tests.unit.system.patience_kit import starved

__all__ = ["starved"]  # The tests use these fixtures.

pytestmark = pytest.mark.usefixtures("starved")

SLOW_AGENT = f"""#!/bin/sh
if [ "$1" = meta-data ]; then echo '{META.format(name="slow")}'; exit 0; fi
sleep 1
test -n "${OVERTIME_VARIABLE}"
"""
EMPTY_FACTS = r"\200"  # An empty map in msgpack.


@pytest.mark.slow
async def test_the_inspection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inspection, "TIMEOUT_S", 0.5)
    notices: list[FactsGathered] = []
    gatherer = inspection.FactGatherer(ALLOW_ALL, notices.append, ("sh", "-c", f"sleep 1; printf '{EMPTY_FACTS}'"))
    gatherer.begin([])
    assert (await told(gatherer, notices)).facts is not None


@pytest.mark.slow
@pytest.mark.root
async def test_the_test_of_a_spare(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spare_test, "ACTION_TIMEOUT_MS", 500)
    with root_folder() as folder:
        write_agent(folder / "agents", "other", "slow", SLOW_AGENT)
        async with world(folder) as machine:
            group = machine.group(machine.resource("smtp", "other:slow"))
            assert await checked(machine, group, proposed=True) == {"mail": []}


@pytest.mark.parametrize(("state", "is_stuck"), [("R", False), ("Z", False), ("D", True)])
async def test_a_killed_check_is_stuck_only_if_it_is_blocked(monkeypatch, state, is_stuck) -> None:
    monkeypatch.setattr("hamail.system.processes.stat_fields", lambda _pid: [state])
    survivors = SimpleNamespace(signal=lambda _number: None, pids=lambda: [os.getpid()])
    assert bool(await kill_process_set(survivors, wait_ms=0)) == is_stuck


async def test_a_killed_check_that_has_just_ended_is_not_stuck() -> None:
    ended = await asyncio.create_subprocess_exec("true")
    await ended.wait()
    listed = SimpleNamespace(signal=lambda _number: None, pids=lambda: [ended.pid])
    assert await kill_process_set(listed, wait_ms=0) == ()


async def test_a_killed_check_is_stuck_if_any_of_its_threads_is_blocked(monkeypatch) -> None:
    monkeypatch.setattr("hamail.system.processes.stat_fields", lambda pid: ["Z" if pid == os.getpid() else "D"])
    survivors = SimpleNamespace(signal=lambda _number: None, pids=lambda: [os.getpid()])
    await asyncio.to_thread(lambda: None)  # The loop keeps this second thread.
    assert await kill_process_set(survivors, wait_ms=0)

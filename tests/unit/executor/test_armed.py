"""A fence agent that is started in advance acts only on its order, and behaves like any other from then on."""

import asyncio
import os
import signal
import sys

import pytest

from hamail.executor.fencing import jobs as fence_jobs
from hamail.executor.runner.job_runner import JobRunner
from hamail.executor.runner.process_sets import ProcessSets, is_zombie
from tests.unit.executor.world import PATIENCE_S

pytestmark = pytest.mark.root

# Without an action, it acts too, as a careless agent might.
AGENT = """#!{python} -S
import os, sys, time
with open("{folder}/started", "a") as file:
    file.write(f"{{os.getpid()}}\\n")
action = dict(line.strip().split("=") for line in sys.stdin).get("action", "reboot")
if action != "metadata":
    with open("{folder}/acted", "a") as file:
        file.write(f"{{os.getpid()}} {{action}}\\n")
time.sleep(600 * (action == "hang"))
print(os.getpid())
"""
LIMIT_MS = int(PATIENCE_S * 1000)


class Room:
    def __init__(self, folder, runner):
        self.folder = folder
        self.path = folder / "fence_x"
        self.path.write_text(AGENT.format(python=sys.executable, folder=folder))
        self.path.chmod(0o755)
        self.jobs = fence_jobs.FenceJobs(runner, ProcessSets(None, "", f"test-{os.getpid()}"), "fence")

    def lines(self, name):
        file = self.folder / name
        return file.read_text().splitlines() if file.exists() else []

    async def run(self, order, limit_ms=LIMIT_MS):
        return await self.jobs.run_agent(self.path, b"action=" + order, limit_ms)

    async def arm(self):
        """Return the pids of the armed agents."""
        await self.run(b"status")
        for _ in range(3):
            self.jobs.arm([self.path.name])
        await until(lambda: len(self.lines("started")) == 3)
        await asyncio.sleep(0)
        return [int(pid) for pid in self.lines("started")[1:]]


async def until(condition):
    async with asyncio.timeout(PATIENCE_S):
        while not condition():
            await asyncio.sleep(0.01)


@pytest.fixture
async def room(folder, monkeypatch):
    monkeypatch.setattr(fence_jobs, "ARMED_MS", LIMIT_MS)
    runner = JobRunner.fork((folder,))
    runner.attach()
    yield Room(folder, runner)
    runner.close()


async def test_the_two_runs_of_a_fence_use_the_armed_agents(room):
    armed = await room.arm()
    assert len(room.lines("acted")) == 1
    pids = [int((await room.run(order)).stdout) for order in (b"off", b"status", b"on")]
    assert sorted(pids[:2]) == sorted(armed)
    assert room.lines("acted")[1:] == [f"{pids[0]} off", f"{pids[1]} status", f"{pids[2]} on"]


async def test_an_agent_without_an_order_ends_without_acting(room, monkeypatch):
    monkeypatch.setattr(fence_jobs, "ARMED_MS", 1000)
    armed = await room.arm()
    await until(lambda: all(map(is_zombie, armed)))
    assert (await room.run(b"off")).exit_code == 0
    assert [line.split()[1:] for line in room.lines("acted")] == [["status"], ["off"]]


async def test_a_fence_does_without_armed_agents_that_have_died(room):
    armed = await room.arm()
    for pid in armed:
        os.killpg(pid, signal.SIGKILL)
    await until(lambda: all(map(is_zombie, armed)))
    assert (await room.run(b"off")).exit_code == 0


async def test_the_time_limit_is_that_of_the_order(room):
    armed = await room.arm()
    result = await room.run(b"hang", 300)
    assert result.exit_code is None
    assert "300 ms" in result.why
    assert sum(map(is_zombie, armed)) == 1


async def test_an_input_that_ends_without_an_order_is_harmless(room):
    armed = await room.arm()
    for _, order in list(room.jobs._armed._waiting.values()):
        assert order.give(b"", LIMIT_MS)
    await until(lambda: all(map(is_zombie, armed)))
    assert len(room.lines("acted")) == 1


async def test_a_wrapper_is_not_armed(room):
    real = room.path.rename(room.folder / "real")
    room.path.write_text(f"#!/bin/sh\nexec flock {room.folder}/lock {real}\n")
    room.path.chmod(0o755)
    await room.run(b"status")
    room.jobs.arm([room.path.name])
    await asyncio.sleep(0)
    assert not room.jobs._armed._waiting


async def test_an_agent_that_has_never_run_is_not_armed(room):
    room.jobs.arm([room.path.name])
    await room.run(b"status")
    assert len(room.lines("started")) == 1

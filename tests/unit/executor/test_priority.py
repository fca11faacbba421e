"""Recurring monitors and crowds of agents yield to hamail's daemons, but never to the mail services."""

import asyncio
import os
from contextlib import contextmanager

import pytest

from hamail.core.model.executor_messages import GroupDown, GroupUp, StopGroup
from hamail.executor.runner.job_runner import CROWD_JOBS
from tests.unit.executor.world import world, write_agent

pytestmark = pytest.mark.privileged

AGENT = """\
#!/bin/sh
case $1 in
meta-data)
    echo '<resource-agent name="noting"><parameters><parameter name="state"/></parameters></resource-agent>'
    exit;;
start) touch "$OCF_RESKEY_state";;
stop) rm -f "$OCF_RESKEY_state";;
monitor) [ -e "$OCF_RESKEY_state" ] || exit 7;;
esac
nice >"$OCF_RESKEY_state.$1"
"""


@contextmanager
def running_with(nice_value):
    before = os.getpriority(os.PRIO_PROCESS, 0)
    os.setpriority(os.PRIO_PROCESS, 0, nice_value)
    try:
        yield
    finally:
        os.setpriority(os.PRIO_PROCESS, 0, before)


@pytest.mark.parametrize(
    ("executor", "monitor"), [(-15, -5), (0, 0)], ids=["as installed", "without a raised priority"]
)
async def test_a_monitor_yields_and_a_stop_keeps_the_priority_of_the_executor(folder, executor, monitor):
    write_agent(folder / "agents", "heartbeat", "noting", AGENT)
    with running_with(executor):
        async with world(folder) as w:
            group = w.group(w.resource("smtp", "heartbeat:noting"))
            assert (await w.clean(group)).ok
            assert w.start(group) == ""
            await w.wait_for(GroupUp)
            await w.driven("smtp").monitor_once()
            assert int((folder / "smtp.state.monitor").read_text()) == monitor
            assert w.ask(StopGroup, group="mail", epoch=1, why="test") == ""
            await w.wait_for(GroupDown)
    assert int((folder / "smtp.state.stop").read_text()) == executor


@pytest.mark.parametrize(("budget_ms", "nice_values"), [(None, {-15, 0}), (30_000, {-15})], ids=["planned", "forced"])
async def test_agents_in_a_crowd_yield_unless_they_must_meet_a_deadline(folder, budget_ms, nice_values):
    write_agent(folder / "agents", "heartbeat", "noting", AGENT)
    names = [f"service{number}" for number in range(CROWD_JOBS + 1)]
    with running_with(-15):
        async with world(folder) as w:
            group = w.group(*(w.resource(name, "heartbeat:noting") for name in names))
            assert (await w.clean(group)).ok
            assert w.start(group) == ""
            await w.wait_for(GroupUp)
            await asyncio.gather(*(w.driven(name).stop(budget_ms) for name in names))
            assert {int((folder / f"{name}.state.stop").read_text()) for name in names} == nice_values

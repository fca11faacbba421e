"""Whatever is wrong with a job, its group starts and stops, and a spare stays fit."""

from dataclasses import replace

import pytest

from hamail.core.model.cluster_spec import ResourceSpec
from hamail.core.model.executor_messages import CheckSpare, GroupDown, GroupUp, ResourceFailed, SpareChecked, StopGroup
from hamail.executor.allowlist import ALLOW_ALL
from tests.unit.executor.process_clock import virtual_clock  # noqa: F401
from tests.unit.executor.world import world, write_agent

pytestmark = pytest.mark.root


@pytest.mark.parametrize("allowed", ["purge", "purge.service"])
def test_a_job_runs_only_an_allowed_unit(allowed):
    def refusal(unit):
        job = ResourceSpec(name="job", agent="hamail:job", parameters={"unit": unit})
        return replace(ALLOW_ALL, units=(allowed,)).refuse_by_names(job)

    assert [bool(refusal(unit)) for unit in ("purge", "purge.service", "other", "auto")] == [False, False, True, True]


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["missing", "start-6", "stop-77"])
async def test_a_broken_job_does_not_hold_up_its_group(folder, mode):
    if mode != "missing":
        write_agent(folder / "agents", "hamail", "job")
    async with world(folder) as w:
        job = w.resource("purge", "hamail:job", critical=False, after=("imap",), mode=mode)
        await w.clean(group := w.group(w.resource("imap"), job))
        assert w.start(group) == ""
        await w.wait_for(GroupUp)
        assert any(isinstance(notice, ResourceFailed) for notice in w.notices) == (mode != "stop-77")
        assert w.ask(StopGroup, group="mail", epoch=1, why="test") == ""
        await w.wait_for(GroupDown)


@pytest.mark.parametrize("proposed", [False, True])
async def test_a_broken_job_counts_only_against_a_new_configuration(folder, proposed):
    async with world(folder) as w:
        group = w.group(w.resource("purge", "hamail:job", critical=False))
        assert w.ask(CheckSpare, groups=(group,), proposed=proposed) == ""
        checked = await w.wait_for(SpareChecked)
        assert any(fault.resource == "purge" for fault in checked.faults["mail"]) == proposed
        assert not checked.flaws["mail"]

"""The spare of a stack is compared and rehearses, like any other."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from hamail.core.model.cluster_spec import ResourceSpec
from hamail.core.model.rehearsals import ExaminationRequest, Finding, Verdict
from hamail.core.model.state import Phase
from hamail.daemon.watch import rehearsals
from hamail.daemon.watch.differences import DifferenceWatch
from hamail.daemon.watch.rehearsal_schedule import DAY_MS, Schedule

STACK = ResourceSpec(name="stack", agent="hamail:containers", parameters={"ports": "25"})


@pytest.fixture
def watch(tmp_path, monkeypatch):
    monkeypatch.setattr(rehearsals, "maintenance_reason", lambda *_: None)
    monkeypatch.setattr(rehearsals.open_steps, "unsynced_pairs", lambda _: [])
    group = Mock(nodes=("n1", "n2"), resources=(STACK,))
    group.name = "mail"
    watch = object.__new__(rehearsals.RehearsalWatch)
    watch._engine = Mock(me="n2")
    watch._engine.state.spec.groups = {"mail": group}
    watch._engine.state.events = ()
    watch._engine.state.group.return_value = Mock(owner="n1", phase=Phase.ACTIVE, since_ms=0)
    watch._shell = Mock(time_ms=lambda: DAY_MS)
    watch._tester = Mock(machine="a", results={"mail": ""}, flaws={}, unlinked={})
    watch._schedule = Schedule()
    watch._requests = 0
    watch._must_give_way = lambda: False
    watch._checksum_of = lambda _: "b"
    return watch


def test_both_examinations_are_run(watch, monkeypatch):
    monkeypatch.setattr(rehearsals.placement, "why_ineligible", lambda *_: None)
    assert watch._spare_groups() == ["mail"]
    assert watch._is_possible("compare", "mail")
    assert watch._is_possible("rehearse", "mail")


@pytest.mark.parametrize(("is_compared", "examined"), [(False, ["compare", "rehearse"]), (True, ["rehearse"])])
def test_a_spare_is_compared_before_its_first_rehearsal(watch, is_compared, examined):
    watch._subject = lambda *_: "a"
    watch._examine = AsyncMock(return_value=Finding(verdict=Verdict.PASSED))
    if is_compared:
        watch._schedule.note("compare", "mail", "a", Finding(verdict=Verdict.PASSED, at_ms=DAY_MS), is_wanted=False)
    asyncio.run(watch._examine_if_spare(ExaminationRequest(group="mail")))
    assert [call.args[0] for call in watch._examine.await_args_list] == examined


def test_the_digests_of_the_stacks_agent_are_compared(watch, tmp_path):
    (tmp_path / "digests.mail.stack").write_text('{"digests": {"/etc/docker/daemon.json": "aaaa"}}')
    differences = object.__new__(DifferenceWatch)
    differences._engine = watch._engine
    differences._folder = tmp_path
    assert differences._read("mail") == {"stack": {"/etc/docker/daemon.json": "aaaa"}}

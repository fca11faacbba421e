"""What an administrator gets from a whole hamaild whose log has an edition that is only replayed."""

import asyncio

import pytest
from msgspec.structs import replace

from hamail.api.client import ControlClient, ControlError
from hamail.core.model import log_commands as c
from hamail.core.model.base import OLDEST_EDITION
from hamail.core.wording import render_reason
from hamail.monitoring.status_summary import Level, summarize
from tests.unit.daemon.world import World


@pytest.mark.slow
async def test_status_is_critical_and_commands_are_refused(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    await world.until_whole()
    monkeypatch.setattr("hamail.core.engine.upgrade_compatibility.due_adoption", lambda *_: None)
    daemon = world.daemons["n3"]
    daemon.engine.restore(replace(daemon.engine.state, edition=OLDEST_EDITION - 1))
    assert not daemon.engine.caught_up
    client = ControlClient(world.root / "n3" / "control.sock")

    status = await asyncio.to_thread(client.status)
    assert status.own_node.cause.code == "unready.old_log"
    assert {line.level for line in summarize(status).headlines} == {Level.CRITICAL}

    with pytest.raises(ControlError) as refused:
        await asyncio.to_thread(client.post, "maintenance", {"on": True, "reason": "test"}, dict)
    assert render_reason(status.own_node.cause) in str(refused.value)
    outcomes = []
    daemon.shell.propose(c.Annotate(at_ms=0, event="node", sentence="test"), outcomes.append)
    assert [why.code for outcome in outcomes for why in outcome.reasons] == ["unready.old_log"]

"""An administrator waits for the checks before a switchover, so both nodes make them at the same time."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from hamail.api.server import previews
from hamail.core.model.node_report import NodeReport
from hamail.core.orders import preflight
from tests.steady import PATIENCE_S
from tests.unit.core.facts import T, facts_with_fencing
from tests.unit.core.states import active


async def test_the_active_node_and_the_target_are_checked_side_by_side():
    both, state = asyncio.Barrier(2), active()

    async def check(*_):
        await both.wait()

    backend = SimpleNamespace(
        state=lambda: state,
        preflight=lambda ask, report=None: preflight.check_command(state, facts_with_fencing(), T, ask, report),
        node_report=check,
        refresh_troubles=check,
    )
    request = SimpleNamespace(query={}, match_info={"order": "switchover", "subject": "mail"})
    async with asyncio.timeout(PATIENCE_S):
        assert (await previews.PreviewHandlers(backend).preflight(request)).status == 200


@pytest.mark.parametrize(("order", "is_awaited"), [("switchover", True), ("failover", False)])
async def test_only_a_switchover_waits_for_a_slow_target(order, is_awaited, monkeypatch):
    monkeypatch.setattr(previews, "FAILOVER_REPORT_S", 0.01)
    state, reports = active(), []

    async def slow_report(_node, _incoming):
        await asyncio.sleep(0.1)
        return NodeReport(at_ms=1)

    def check(_ask, report=None):
        reports.append(report)
        return preflight.check_switchover(state, facts_with_fencing(), T, "mail", None)

    backend = SimpleNamespace(
        state=lambda: state, preflight=check, node_report=slow_report, refresh_troubles=AsyncMock()
    )
    request = SimpleNamespace(query={}, match_info={"order": order, "subject": "mail"})
    await previews.PreviewHandlers(backend).preflight(request)
    assert len(reports) == 2 and (reports[-1] is not None) == is_awaited

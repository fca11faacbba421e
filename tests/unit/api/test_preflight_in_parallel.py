"""An administrator waits for the checks before a switchover, so both nodes make them at the same time."""

import asyncio
from types import SimpleNamespace

from hamail.api.server import previews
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

"""Faults for practice in the executor: only where root allows them, once per order, undone by a timer."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from hamail.core.model.cluster_spec import ResourceSpec
from hamail.core.model.drills import Fault
from hamail.core.model.executor_messages import (
    FaultResult,
    GroupUp,
    InjectFault,
    ResourceFailed,
    SetMaintenanceMode,
    SwitchPowerForDrill,
    UndoFault,
)
from hamail.core.model.group_parts import DRILL_AGENT
from hamail.executor.allowlist import ALLOW_ALL, DRILLS_FORBIDDEN, Policy
from tests.unit.executor.process_clock import virtual_clock  # noqa: F401
from tests.unit.executor.world import META, World, root_folder, world, write_agent

DRILL = '''#!/usr/bin/env python3
import os, sys

META = """{meta}"""


def main(argv, environ):
    if argv[1] == "meta-data":
        print(META)
        return 0
    with open("{mark}", "a") as mark:
        fault, seconds = environ.get("OCF_RESKEY_fault"), environ.get("OCF_RESKEY_seconds")
        mark.write(f"{{argv[1]}} {{fault}} {{seconds}}\\n")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv, os.environ))
'''


@pytest.fixture
async def w() -> AsyncIterator[World]:
    with root_folder() as folder:
        text = DRILL.format(meta=META.format(name="drill"), mark=folder / "mark")
        write_agent(folder / "agents", "hamail", "drill", text)
        async with world(folder) as w:
            group = w.group(w.resource("a"), w.resource("b"))
            await w.clean(group)
            w.start(group, epoch=3)
            await w.wait_for(GroupUp)
            yield w


def ask(w: World, fault: Fault = Fault.SERVICE_KILL, number: int = 7, **given: object) -> str:
    fields = {"order": number, "fault": fault, "group": "mail", "epoch": 3, "duration_ms": 1000, **given}
    return w.ask(InjectFault, **fields)


def marks(w: World) -> list[str]:
    file = w.folder / "mark"
    return file.read_text().splitlines() if file.exists() else []


async def test_a_service_is_killed_and_what_follows_is_what_follows_a_crash(w: World) -> None:
    assert ask(w, resource="a") == ""
    assert (await w.wait_for(FaultResult)).result == "done"
    assert (await w.wait_for(ResourceFailed)).resource == "a"


async def test_a_rehearsal_kills_nothing(w: World) -> None:
    assert ask(w, rehearse=True) == ""
    assert (await w.wait_for(FaultResult)).result == "done"
    await asyncio.sleep(0.1)
    assert not [n for n in w.notices if isinstance(n, ResourceFailed)]
    assert ask(w) == "", "a rehearsal does not use the order up"


async def test_each_order_is_carried_out_once(w: World, expect_message) -> None:
    assert ask(w, resource="a") == ""
    expect_message(ask(w, resource="b"))
    expect_message(ask(w, resource="b", number=6))
    assert w.pid("b")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("given", "data"),
    [
        ({"epoch": 2}, ("2",)),
        ({"group": "other"}, ()),
        ({"duration_ms": 10}, ()),
        ({"duration_ms": 10**9}, ()),
        ({"resource": "nosuch"}, ("nosuch",)),
        ({"fault": Fault.STORAGE_LOSS}, ("0",)),
        ({"fault": Fault.POWER_OFF}, ()),
    ],
)
async def test_what_is_refused(w: World, given: dict[str, object], data, expect_message) -> None:
    expect_message(ask(w, **given), *data)
    assert marks(w) == []


@pytest.mark.slow
async def test_nothing_in_maintenance(w: World, expect_message) -> None:
    w.ask(SetMaintenanceMode, on=True)
    expect_message(ask(w))
    w.ask(SetMaintenanceMode, on=False)


@pytest.mark.slow
async def test_the_network_comes_back_by_the_timer(w: World, expect_message) -> None:
    assert ask(w, Fault.NETWORK_LOSS) == ""
    await w.wait_for(FaultResult, lambda n: n.result == "done")
    expect_message(ask(w, number=8))
    await w.wait_for(FaultResult, lambda n: n.result == "undone")
    assert marks(w) == ["start network-loss 1", "stop network-loss 1"]


@pytest.mark.slow
async def test_the_network_comes_back_at_once_when_told(w: World) -> None:
    assert ask(w, Fault.NETWORK_LOSS, duration_ms=100_000) == ""
    await w.wait_for(FaultResult, lambda n: n.result == "done")
    assert w.ask(UndoFault) == ""
    await w.wait_for(FaultResult, lambda n: n.result == "undone")
    assert w.ask(UndoFault) == "", "nothing is left to be undone"


async def test_without_root_s_word_nothing_is_done(w: World) -> None:
    """The default: a hostile hamaild cannot have this node break its own services."""
    w.executor._drills._policy = Policy(agents=("hamail:*",), mounts=(), units=(), secrets=(), fence_parameters=())
    for fault in Fault:
        assert ask(w, fault, number=20) == DRILLS_FORBIDDEN
        assert ask(w, fault, number=20, rehearse=True) == DRILLS_FORBIDDEN
    fields = {"device": "pdu", "agent": "fence_x", "target": "n2", "plug": "2", "parameters": {}, "secret_files": {}}
    for on in (True, False):
        assert w.ask(SwitchPowerForDrill, order=21, on=on, timeout_ms=1000, **fields) == DRILLS_FORBIDDEN
    assert marks(w) == []
    assert not [n for n in w.notices if isinstance(n, FaultResult)]


def test_the_fault_is_no_resource(tmp_path: Path, expect_message) -> None:
    spec = ResourceSpec(name="x", agent=DRILL_AGENT)
    expect_message(ALLOW_ALL.refuse_resource(spec))
    bound = Policy(agents=("hamail:*",), mounts=(), units=(), secrets=(), fence_parameters=())
    expect_message(bound.refuse_agent(DRILL_AGENT), "drills =")
    assert ALLOW_ALL.refuse_agent(DRILL_AGENT) == ""


async def test_without_a_group_only_the_network_can_be_lost(w: World) -> None:
    assert ask(w, group="") and ask(w, Fault.STORAGE_LOSS, group="") and ask(w, Fault.NETWORK_LOSS, group="other")
    assert ask(w, Fault.NETWORK_LOSS, group="") == ""
    assert (await w.wait_for(FaultResult)).result == "done"
    assert marks(w) == ["start network-loss 1"]

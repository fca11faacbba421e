"""The files of a cluster of 0.1.0, opened by three whole hamailds of this version: all is as it was, and stays so."""

import asyncio
import tarfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from hamail.audit.reading import verify
from hamail.config.load import load_cluster, load_node
from hamail.model import actions as a
from hamail.model.edition import EDITION
from hamail.model.state import Incarnation, Phase
from hamail.pki.authority import create_authority, issue
from tests import ROOT
from tests.steady import SteadyClock, reserve_port
from tests.unit.daemon.world import PlayedExecutor, World, keep_time

DATA = ROOT / "tests" / "released" / "0.1.0-nodes.tar.xz"
BOOT = "9daed0af-0c7c-40ec-b01b-d6fe1b651e21"
EXECUTORS = {"n1": "523728ac9efa409caeb0377b13d7598b", "n2": "51b6d6779df34da5bf6edbca60d248ee"}
LOG = 28  # its last entry


@pytest.fixture
async def upgraded(tmp_path: Path, steady_clock: SteadyClock, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[World]:
    """In maintenance; n2 has mail, and its executor and that of n1 live on."""
    with tarfile.open(DATA) as data:
        data.extractall(tmp_path, filter="data")
    spec, _ = load_cluster(tmp_path / "n1" / "cluster.toml")
    keep_time(steady_clock, monkeypatch)
    here = {name: replace(node, address="127.0.0.1", port=reserve_port()) for name, node in spec.nodes.items()}
    world = World(tmp_path, replace(spec, nodes=here))
    create_authority(tmp_path / "ca", spec.name)
    for name in spec.nodes:
        issue(tmp_path / "ca", spec.name, name, tmp_path / "pki" / name)
    for name, life in EXECUTORS.items():
        executor = world.executors[name] = PlayedExecutor(name, tmp_path / name / "executor.sock", world)
        executor.incarnation, executor.clean = Incarnation(boot_id=BOOT, executor_id=life), True
        await executor.start()
    resources = {r.name: "up" for r in spec.groups["mail"].resources}
    world.executors["n2"].held["mail"] = a.GroupStatus(epoch=14, state="up", resources=resources)
    for name in spec.nodes:
        await world.boot(name)
    yield world
    for daemon in world.daemons.values():
        await daemon.stop()
    for executor in world.executors.values():
        assert executor.server is not None
        executor.server.close()


async def test_a_cluster_goes_on_where_it_was(upgraded: World) -> None:
    engines = {name: daemon.engine for name, daemon in upgraded.daemons.items()}
    await upgraded.until(lambda: all(e.state.edition == EDITION for e in engines.values()))
    await asyncio.sleep(1.0)
    for engine in engines.values():
        state = engine.state
        assert not engine.problem and state.applied > LOG
        mail = state.group("mail")
        assert (mail.owner, mail.phase, mail.epoch) == ("n2", Phase.ACTIVE, 14)
        assert state.maintenance.on and state.maintenance.since == 25
        assert state.config.revision == 2 and "[groups.mail]" in state.config.source
        assert [(i.id, i.closed_ms) for i in state.incidents] == [(19, 0)]
        assert [s.id for s in state.scheduled] == [23]
        assert {name: node.joined_at for name, node in state.nodes.items()} == {"n1": 8, "n2": 7}
    assert upgraded.executors["n2"].held and not upgraded.executors["n1"].held
    assert not upgraded.active, "nothing was started"


def test_configuration_and_audit_trail_are_read(tmp_path: Path) -> None:
    with tarfile.open(DATA) as data:
        data.extractall(tmp_path, filter="data")
    for name in ("n1", "n2", "n3"):
        node = load_node(tmp_path / name / "node.toml")
        spec, _ = load_cluster(tmp_path / name / "cluster.toml")
        assert node.node == name
        assert spec.name == "lab" and set(spec.fencing) == {"pdu"}
        last = verify(tmp_path / name / "audit.jsonl")
        assert last is not None and last.index == LOG

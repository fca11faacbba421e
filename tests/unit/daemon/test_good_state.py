"""The record of the last good state between real hamailds. The root service behind them is played."""

import asyncio
import json
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import jsonschema
import msgspec
import pytest
from click.testing import CliRunner

from hamail import __version__
from hamail.cli.main import cli
from hamail.core.model.good_state import OPEN, SIGNED_BY, Feature, GoodState, GoodStateRequest, Sighting, Survey
from hamail.core.model.group_parts import GroupParts, MailServer
from hamail.daemon.peer_rpc import PeerUnavailable
from hamail.daemon.watch import good_records
from hamail.daemon.watch.good_records import GoodRecords
from hamail.daemon.watch.good_state import GoodStateWatch
from hamail.monitoring.good_state import ledger
from tests.unit.core.states import active
from tests.unit.daemon.world import World
from tools.schemas import schema

PLACE = "mail:587:example.org"
RECORD = GoodState(group="mail", node="n1", features=(Feature(place="port:443", trait=OPEN, since_ms=1),))


@pytest.fixture
def saving_at_once(monkeypatch):
    monkeypatch.setattr(good_records, "run_in_thread", lambda _name, job: job())


def test_a_record_survives_a_restart_and_a_node_that_has_lost_its_own(tmp_path, saving_at_once):
    records = GoodRecords(tmp_path, lambda: None)
    records.change(RECORD)
    records.change(ledger.ignoring(records.of("mail"), "port:8080"))
    records.learn([GoodState(group="mail", node="n2", revision=1)], ["mail"])
    kept = GoodRecords(tmp_path, lambda: None).of("mail")
    assert (kept.features, kept.ignored) == (RECORD.features, ("port:8080",))


def test_the_ports_that_0_5_0_has_remembered_are_still_expected(tmp_path, saving_at_once):
    (tmp_path / "other-ports").write_text('{"expected": {"mail": [443, 8080]}, "given_up": {"mail": [8080]}}')
    record = GoodRecords(tmp_path, lambda: None).of("mail")
    assert (record.expected_of_spare(), record.ignored) == ({"port:443": [OPEN]}, ("port:8080",))


@pytest.mark.parametrize(
    ("heartbeat", "is_asked"),
    [(None, False), (SimpleNamespace(version="0.5.0"), False), (SimpleNamespace(version=__version__), True)],
)
async def test_only_a_node_that_is_known_to_keep_a_record_is_asked(tmp_path, heartbeat, is_asked):
    members = SimpleNamespace(peers={"n1": SimpleNamespace(heartbeat=heartbeat)})
    engine = SimpleNamespace(me="n3", state=active(), spec=active().spec, members=members)
    rpc = Mock(ask=AsyncMock(side_effect=PeerUnavailable("n1", "it is off")))
    watch = GoodStateWatch(SimpleNamespace(engine=engine), rpc, GoodRecords(tmp_path, lambda: None), tmp_path)
    assert (await watch._answer(GoodStateRequest(group="mail"))).refusal
    assert rpc.ask.called == is_asked


@pytest.mark.slow
async def test_every_node_alerts_of_a_loss_until_it_is_accepted_on_any_of_them(world: World, monkeypatch):
    traits = [SIGNED_BY + "example.org"]

    async def run(node, *words):
        line = ["--socket", str(world.root / node / "control.sock"), "good-state", *words]
        return await asyncio.to_thread(CliRunner().invoke, cli, line)

    async def serve(reader, writer):
        await reader.readline()
        writer.write(msgspec.json.encode(Survey(sightings=(Sighting(place=PLACE, traits=tuple(traits)),))) + b"\n")
        writer.close()

    def alerting():
        statuses = {name: daemon.control.changes.status() for name, daemon in world.daemons.items()}
        return {name for name, status in statuses.items() if "signature-lost" in [a.name for a in status.alerts]}

    await world.until(lambda: all(world.on("n1", name) for name in world.daemons))
    await world.until(lambda: world.daemons["n3"].engine.members.peers["n1"].heartbeat is not None)
    monkeypatch.setattr(GroupParts, "postfix", [MailServer(resource=None, program="postfix", config="/etc/postfix")])
    monkeypatch.setattr(ledger, "STABLE_AFTER_MS", dict.fromkeys(ledger.STABLE_AFTER_MS, 0))
    monkeypatch.setattr(ledger, "LOST_AFTER_MS", dict.fromkeys(ledger.LOST_AFTER_MS, 0))
    monkeypatch.setattr(ledger, "UPGRADE_MS", 0)
    async with await asyncio.start_unix_server(serve, world.root / "n1" / "mailtest.sock"):
        for node in ("n1", "n3"):
            assert (await run(node, "--check")).exit_code == 0
        traits.clear()
        done = await run("n2", "--check", "--json")
        body, _ = json.JSONDecoder().raw_decode(done.output, done.output.index('{\n  "schema"'))
        jsonschema.validate(body, schema("good-state"))
        assert done.exit_code == 1
        await world.until(lambda: alerting() == set(world.daemons))
        assert (await run("n3", "--accept", "--only", "port:1")).exit_code == 3
        assert (await run("n3", "--accept", "--ignore", PLACE)).exit_code == 2
        assert (await run("n3")).exit_code == 1
        assert (await run("n3", "--accept")).exit_code == 0
        await world.until(lambda: not alerting())

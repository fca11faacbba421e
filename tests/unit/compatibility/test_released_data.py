"""The stored data of each release's cluster, opened by this version: all is as that cluster reported it.

The data has moves, bans and certificates that expire, so these tests take place at the time when it was saved.
"""

import asyncio
import json
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from hamail.config.cluster import load_cluster
from hamail.config.node_settings import load_node
from hamail.core.model import executor_messages as a
from hamail.core.model.base import EDITION, Incarnation
from hamail.core.model.state import ClusterState
from hamail.core.state.apply import apply, empty_state
from hamail.core.wording import with_sentences
from hamail.daemon import address_book, notifier, state_files
from hamail.daemon.consensus.codec import NO_OP, decode_command
from hamail.daemon.consensus.journal import Journal
from hamail.daemon.mail_checks import MailBannerProber
from hamail.daemon.watch.clients import ClientWatch
from hamail.monitoring.audit_trail import verify
from hamail.pki.authority import create_authority, describe, issue
from tests.released.releases import RELEASES, Release
from tests.steady import SteadyClock, reserve_port
from tests.unit.compatibility.released_data_kit import differences
from tests.unit.daemon.world import NODES, PlayedExecutor, World, keep_time

pytestmark = pytest.mark.parametrize("release", RELEASES, ids=str)

NOT_IN_A_SITUATION = {"revisions", "events", "requests"}
# The fields of a status that follow from the stored data, and not from the machines or the moment.
IN_STATUS = {
    "nodes": "name witness joined standby fence cut power_on quarantine",
    "groups": "name phase owner epoch since_ms trigger actor requires addresses moved_from nodes stopped",
}


@pytest.fixture
def data(release: Release, tmp_path: Path) -> Path:
    release.unpack(tmp_path / "data")
    return tmp_path / "data"


def as_json(value: Any) -> Any:
    """As the control API sends it."""
    return json.loads(msgspec.json.encode(with_sentences(value)))


def replayed(data: Path, node: str, up_to: int) -> ClusterState:
    journal = Journal(data / node / "state/log", "lab", node)
    try:
        assert not journal.dropped_torn_tail
        snapshot, entries = journal.snapshot, journal[:]
    finally:
        journal._destroy()
    state = msgspec.msgpack.decode(snapshot.data, type=ClusterState) if snapshot else empty_state(edition=0)
    for command, index, _term in entries:
        if state.applied < index <= up_to and command != NO_OP:
            state, _ = apply(state, index, decode_command(command).command)
    return state


def test_no_private_key_or_secret_is_stored(release: Release, data: Path) -> None:
    files = [file for file in data.rglob("*") if file.is_file()]
    assert files and [f for f in files if f.parent.name == "secrets" or b"PRIVATE KEY" in f.read_bytes()] == []


@pytest.mark.slow
@pytest.mark.parametrize("node", NODES)
def test_each_journal_leads_to_the_reported_state(release: Release, data: Path, node: str) -> None:
    reported = release.reported("situation")["state"]
    state = replayed(data, node, reported["applied"])
    reported["config"].pop("source")
    assert differences({k: v for k, v in reported.items() if k not in NOT_IN_A_SITUATION}, as_json(state)) == []

    state = replayed(data, node, release.stored.last_entry)
    assert (state.applied, state.edition) == (release.stored.last_entry, release.edition)
    assert state.maintenance.on and state.maintenance.since == release.stored.maintenance_since
    assert len(state.events) == release.stored.events
    revisions = [each.revision for each in (*state.revisions, state.config)]
    assert revisions == [*range(1, reported["config"]["revision"] + 1)]
    assert "[groups.mail]" in state.config.source


@pytest.mark.slow
@pytest.mark.parametrize("node", NODES)
def test_the_other_files_of_each_node_are_read(release: Release, data: Path, node: str) -> None:
    etc, state_dir = data / node / "etc", data / node / "state"
    reported, status = release.reported("situation")["state"], release.reported("status")
    assert load_node(etc / "node.toml").node == node
    spec, _ = load_cluster(etc / "cluster.toml")
    assert (spec.name, set(spec.fencing)) == (status["cluster"], set(reported["spec"]["fencing"]))

    book = address_book.load(state_dir, spec.nodes)  # it knows the changes that cluster.toml has not followed
    assert differences(reported["spec"]["nodes"], as_json(book.nodes)) == [] and set(book.nodes) == set(NODES)
    assert book.retired == reported.get("roster", {}).get("retired", {})

    known = reported["audit"].get(node, {})
    last = verify(state_dir / "audit.jsonl", known.get("sequence", 0), known.get("digest", ""))
    trail = [json.loads(line) for line in (state_dir / "audit.jsonl").read_bytes().splitlines()]
    assert last is not None and last.digest == trail[-1]["digest"]
    assert max(entry["index"] for entry in trail) == release.stored.last_entry

    (view,) = (view for view in status["nodes"] if view["name"] == node)
    assert describe(etc / "pki/node.pem").expires_at.timestamp() * 1000 == view["certificate_expires_ms"]

    saved = notifier.load_saved_state(state_dir / "notifications")
    assert set(saved.spec.channels) == set(reported["spec"].get("notify", {}).get("channels", ()))
    waiting = [channel for entry in saved.ledger.outbox.values() for channel in entry.waiting]
    assert set(waiting) == set(release.stored.waiting)
    for channel in status.get("notify", {}).get("channels", ()):
        assert waiting.count(channel["name"]) == channel["waiting"]
    if (state_dir / "served").exists():
        assert set(state_files.load_last_served(state_dir / "served")) == set(reported["groups"])


@pytest.fixture
async def upgraded(
    release: Release, data: Path, tmp_path: Path, steady_clock: SteadyClock, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[World]:
    """Three whole hamailds on the loopback interface. The executors have lived on, and hold what they held."""
    keep_time(steady_clock, monkeypatch)
    steady_clock.set_wall_ms(release.reported("status")["at_ms"] + 60_000)
    for prober in (MailBannerProber, ClientWatch):  # They would connect to the stored floating addresses.
        monkeypatch.setattr(prober, "start", lambda _: None)
    spec, _ = load_cluster(data / "n1/etc/cluster.toml")
    here = {
        name: replace(
            node, address="127.0.0.1", port=reserve_port(), second_address=node.second_address and "127.0.0.2"
        )
        for name, node in spec.nodes.items()
    }
    world = World(tmp_path, replace(spec, nodes=here))
    create_authority(tmp_path / "ca", spec.name)
    for name in NODES:
        shutil.copytree(data / name / "state", tmp_path / name)
        issue(tmp_path / "ca", spec.name, name, tmp_path / "pki" / name)
        with (tmp_path / "pki" / name / "ca.pem").open("a") as trusted:  # the former CA has signed the revocations
            trusted.write((data / name / "etc/pki/ca.pem").read_text())
    reported = release.reported("situation")["state"]
    for name, node in reported["nodes"].items():
        if spec.nodes[name].witness:
            continue
        executor = world.executors[name] = PlayedExecutor(name, tmp_path / name / "executor.sock", world)
        executor.incarnation, executor.clean = Incarnation(**node["incarnation"]), True
        await executor.start()
    for name, group in reported["groups"].items():
        if group["owner"]:
            resources = {r.name: "up" for r in spec.groups[name].resources}
            held = a.GroupStatus(epoch=group["epoch"], state="up", resources=resources)
            world.executors[group["owner"]].held[name] = held
    for name in NODES:
        await world.boot(name)
    yield world
    for daemon in world.daemons.values():
        await daemon.stop()
    for executor in world.executors.values():
        executor.server.close()


@pytest.mark.slow
async def test_a_cluster_goes_on_where_it_was(release: Release, upgraded: World) -> None:
    held = {name: dict(executor.held) for name, executor in upgraded.executors.items()}
    daemons, stored = upgraded.daemons.values(), release.stored
    await upgraded.until(lambda: all(d.engine.caught_up and d.engine.state.edition == EDITION for d in daemons))
    await asyncio.sleep(1.0)
    then = release.reported("status")
    expected = {key: then[key] for key in ("cluster", "quorum", "config_revision", "scheduled", "incidents")}
    for kind, fields in IN_STATUS.items():
        expected[kind] = [{field: view[field] for field in fields.split() if field in view} for view in then[kind]]
    for view, reported in zip(expected["groups"], then["groups"], strict=True):
        view["policy"] = {key: reported["policy"][key] for key in ("bans", "failovers")}
    expected["maintenance"] = {"on": True, "since": stored.maintenance_since}
    situation = release.reported("situation")["state"]
    for daemon in daemons:
        assert not daemon.engine.fatal_problem and daemon.engine.state.applied >= stored.last_entry
        assert differences(expected, as_json(daemon.backend.status())) == []
        kept = {key: situation[key] for key in ("spec", "groups", "moves")}
        assert differences(kept, as_json(daemon.engine.state)) == []
        assert {name: (node.joined_at, [*node.returns]) for name, node in daemon.engine.state.nodes.items()} == {
            name: (node["joined_at"], node["returns"]) for name, node in situation["nodes"].items()
        }
        assert set(daemon.revocations.revoked_below) == set(stored.revoked)
    assert {name: executor.held for name, executor in upgraded.executors.items()} == held
    assert not upgraded.active, "nothing was started"

"""Under an edition older than the newest release's, a node does nothing but adopt a newer one (ADR 27)."""

import ast
from pathlib import Path

import pytest
from msgspec.structs import replace

import hamail
from hamail.core.engine import upgrade_compatibility
from hamail.core.engine.engine import Engine
from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.base import EDITION, OLDEST_EDITION, OLDEST_RELEASE, RELEASES
from hamail.core.model.peer_messages import Heartbeat, LeaseAnswer, LeaseRequest
from hamail.core.node.engine_interfaces import AskExecutor, Propose, Send
from hamail.core.quorum import failure_detector
from hamail.core.state.apply import empty_state
from simulator.faults.versions import upgrade_node
from simulator.trial.settings import Settings
from tests.released.releases import NEWEST
from tests.unit.core.bench import Bench

NODES = ("n1", "n2", "n3")
OLD_EDITIONS = pytest.mark.parametrize("edition", range(OLDEST_EDITION))
BEAT = Heartbeat(sequence=1, incarnation=None, silent_ms={}, applied=0, ready=True, version=NEWEST.version)
# The files outside core/state that may read an attribute called `edition`.
READERS = {
    "core/engine/upgrade_compatibility.py",  # the gate
    "core/engine/engine.py",  # It names the proposal of an adoption.
    "daemon/protocol_versions.py",  # It records the edition for the package's hooks.
    "disaster_recovery/backup/repositories/repository.py",  # A backup's manifest has editions of its own.
}


def test_this_code_runs_beside_the_newest_release_only() -> None:
    assert (NEWEST.version, NEWEST.edition) == (OLDEST_RELEASE, OLDEST_EDITION)


def test_only_the_rules_of_the_log_and_the_gate_read_the_edition() -> None:
    package = Path(hamail.__file__).parent
    readers = set()
    for file in package.rglob("*.py"):
        text = file.read_text()
        parts = ast.walk(ast.parse(text)) if ".edition" in text else ()
        if any(isinstance(part, ast.Attribute) and part.attr == "edition" for part in parts):
            readers.add(str(file.relative_to(package)))
    assert {name for name in readers if not name.startswith("core/state/")} == READERS


def old_cluster(edition: int):
    """Return a world whose log has the edition, and whose nodes all report the release that introduced it."""
    world = Settings(seed=1, levels=1, edition=edition, release=RELEASES[edition]).world()
    for machine in world.machines.values():
        machine.returns_ms = None
    world.start_all()
    assert world.run_until(lambda: world.state.config.revision, 10_000)
    world.run_ms(1000)
    return world


def upgrade(world, *nodes: str) -> None:
    for node in nodes:
        upgrade_node(world, node, 300)
        world.run_ms(2000)


def engine_of(world, node: str) -> Engine:
    return world.machines[node].daemon.engine


def is_an_action(effect: object) -> bool:
    match effect:
        case AskExecutor(request=a.Hello()) | Propose(command=c.Barrier()):
            return False  # A restarted node does not know the edition yet.
        case AskExecutor() | Propose() | Send(message=LeaseRequest() | LeaseAnswer(promised=True)):
            return True
    return False


@OLD_EDITIONS
def test_nothing_is_done_until_the_last_node_that_is_online_is_upgraded(edition: int) -> None:
    world = old_cluster(edition)
    effects = []
    world.failpoints.append(lambda _, effect: effects.append(effect))
    upgrade(world, "n1", "n3")
    world.run_ms(5000)
    assert effects
    assert list(filter(is_an_action, effects)) == []
    assert world.state.edition == edition
    assert engine_of(world, "n1").local.why_unready().code == "unready.old_log"
    assert engine_of(world, "n1").facts().node("n2").cause.code == "unready.too_old"
    upgrade(world, "n2")
    assert world.run_until(lambda: world.active_on("mail"), 20_000), world.recent()
    assert world.state.edition == EDITION


@OLD_EDITIONS
def test_a_dead_node_does_not_keep_the_gate_closed(edition: int) -> None:
    world = old_cluster(edition)
    world.power_off("n3")
    upgrade(world, "n1", "n2")
    assert world.run_until(lambda: world.active_on("mail"), 60_000), world.recent()
    assert world.state.edition == OLDEST_EDITION


def test_an_upgrade_of_all_nodes_in_maintenance_leaves_the_group_running(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as released:
        released.setattr(upgrade_compatibility, "OLDEST_EDITION", 3)
        released.setattr(upgrade_compatibility, "OLDEST_RELEASE", RELEASES[3])
        world = old_cluster(3)
        assert world.run_until(lambda: world.active_on("mail") == "n1", 10_000)
        assert world.order(c.SetMaintenance(at_ms=0, on=True)).accepted
        world.run_ms(3000)
        before = world.state
        for node in NODES:
            world.machines[node].end_daemon()
    for node in NODES:
        world.machines[node].start_daemon()
    world.run_ms(30_000)
    assert (world.state.edition, world.active_on("mail")) == (3, "n1")
    upgrade(world, *NODES)
    assert world.run_until(lambda: all(engine_of(world, node).caught_up for node in NODES), 10_000)
    assert world.order(c.SetMaintenance(at_ms=0, on=False)).accepted
    world.run_ms(20_000)
    assert (world.state.edition, world.active_on("mail")) == (EDITION, "n1")
    assert world.state.group("mail").epoch == before.group("mail").epoch


@pytest.mark.parametrize(
    ("in_force", "known", "missed", "installed", "adopted"),
    [
        (4, (5, 5), (), "", 5),
        (4, (4, 5), (), "", None),
        (4, (5,), (), "", None),  # n3 has not been heard yet.
        (4, (5, 5), ("n3",), "", None),
        (4, (5, 5), (), "0.5.0", None),
        (3, (5, 5), ("n3",), "", 4),
        (3, (5, 5), (), "0.4.0", None),
        (0, (1, 1), (), "", 4),  # These are the heartbeats of 0.5.0 under edition 0.
    ],
)
def test_a_later_edition_waits_for_every_node(in_force, known, missed, installed, adopted) -> None:
    members = failure_detector.initial_membership("n1", NODES, 0)
    for node, edition in zip(("n2", "n3"), known, strict=False):
        members = failure_detector.record_heartbeat(members, node, replace(BEAT, edition=edition), 0)
    adoption = upgrade_compatibility.due_adoption(empty_state(in_force), members, 0, installed, frozenset(missed))
    assert (adoption and adoption.edition) == adopted


def test_an_executor_that_is_too_old_makes_its_node_unready() -> None:
    bench = Bench().joined()
    local = bench.e.local
    welcome = a.Welcome(incarnation=local.incarnation, groups={}, watchdog=local.watchdog, clean=True)
    bench.e.on_executor_lost(bench.e.now_ns, 0)
    bench.notice(welcome)
    assert not local.connected
    assert local.why_unready().code == "unready.executor_too_old"

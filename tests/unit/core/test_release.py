"""Asking the voters for their promises, and whether those have run out."""

import pytest

from hamail.core.model import log_commands as c
from hamail.core.model.base import Evidence
from hamail.core.model.cluster_spec import RequiredProof
from hamail.core.model.peer_messages import LeaseAnswer, LeaseRequest
from hamail.core.node.engine_interfaces import SaveRevokedEpochs
from simulator.checked_world import CheckedWorld
from simulator.spec import cluster
from tests.unit.core.bench import MS, Bench, n2_joins


def test_who_has_said_yes_is_not_asked_again():
    """A yes holds for good, and each one is an fsync in the event loop of the voter."""
    spec = cluster(requires=RequiredProof.WATCHDOG, levels=0)
    world = CheckedWorld(spec, seed=1, watchdogs=frozenset({"n1", "n2"}))
    saved: list[str] = []
    world.failpoints.append(
        lambda m, effect: isinstance(effect, SaveRevokedEpochs) and saved.append(m.name) is not None
    )
    world.start_all()
    assert world.run_until(lambda: world.active_on("mail") == "n1", 5000)
    world.isolate("n1")
    assert world.run_until(lambda: world.active_on("mail") == "n2", 30_000)
    assert sorted(saved) == ["n2", "n3"]


@pytest.mark.parametrize("seed", range(1, 5))
def test_the_grant_follows_the_end_of_the_promises_at_once(seed):
    world = CheckedWorld(cluster(requires=RequiredProof.LEASE, levels=0), seed=seed)
    world.start_all()
    world.run_ms(10_000 + 70 * seed)
    world.power_off("n1")
    world.run_ms(100)
    voters = [world.machines[name] for name in ("n2", "n3")]
    ends_ns = max(voter.clock.real_ns(voter.daemon.engine.voter.promises["mail"][1]) for voter in voters)
    assert world.run_until(lambda: world.state.group("mail").owner == "n2", 30_000)
    assert 0 <= world.now_ns - ends_ns < 15 * MS


def test_a_lease_request_that_overtakes_its_grant_is_confirmed_once_the_grant_arrives():
    b = Bench().joined()
    n2_joins(b)
    epoch = b.index + 2
    b.hear("n2", LeaseRequest(group="mail", epoch=epoch, nonce=7))
    b.commit(c.Barrier(at_ms=0, node="n3"))
    assert not any(answer.promised for answer in b.take(LeaseAnswer))
    b.now += 20
    b.commit(c.Grant(at_ms=0, group="mail", node="n2", expected_epoch=0, evidence=Evidence.NEVER_OWNED))
    b.commit(c.Barrier(at_ms=0, node="n3"))
    assert [answer.nonce for answer in b.take(LeaseAnswer) if answer.promised] == [7]
    assert b.e.voter.promises["mail"] == (epoch, (b.now + b.e.timings.wait_ms) * MS)


def test_an_early_lease_request_is_not_confirmed_if_the_grant_names_another_node():
    b = Bench().joined()
    b.hear("n2", LeaseRequest(group="mail", epoch=b.index + 1, nonce=7))
    b.granted()
    assert not any(answer.promised for answer in b.take(LeaseAnswer))

"""Silent nodes after work by hand, and records that must not outlive their cause."""

import pytest
from msgspec.structs import replace

from hamail.core.decide import failover_blockers
from hamail.core.model import log_commands as c
from hamail.core.model.preflight import PreflightVerdict
from hamail.core.orders import preflight
from hamail.core.state import proof_of_stop
from hamail.core.state.apply import apply
from simulator.scenario.script import Script
from simulator.scenario.settings import changed


def after(*lines, cluster=""):
    script = Script()
    script.run("\n".join((f"cluster nodes=n1,n2 witness=n3 {cluster}", "start", "run until mail active on n1", *lines)))
    engine = script.world.machines["n3"].daemon.engine
    return engine.state, engine.facts(), engine.timings


@pytest.fixture(scope="module")
def stopped():
    return after("stop group mail", "cut n2", "wait 1500ms")


def test_start_names_the_silent_node(stopped):
    state, facts, _ = stopped
    checks = preflight.check_start(state, facts, "mail", None).checks
    assert [(x.verdict, x.cause.values["nodes"]) for x in checks if x.name == "nodes"] == [
        (PreflightVerdict.BAD, ("n2",))
    ]


@pytest.mark.parametrize(("change", "refused"), [({"add": "web"}, True), ({"device": "/dev/b"}, True), ({}, False)])
def test_a_new_disk_is_refused_while_a_node_is_silent(stopped, change, refused):
    state, facts, _ = stopped
    assert bool(failover_blockers.configuration_obstacles(state, facts, changed(state.spec, change))) == refused


@pytest.mark.parametrize(("retries", "awaited"), [(1, ()), (1000, ("n1", "n2"))])
def test_clear_waits_for_all_nodes_only_after_hamail_has_given_up(stopped, retries, awaited):
    state, _, _ = stopped
    down = replace(state.group("mail"), stopped=None, failed_on=("n1",), retries=retries)
    state, _ = apply(replace(state, groups={"mail": down}), state.applied + 1, c.ClearFailures(at_ms=0, group="mail"))
    assert state.group("mail").awaited == awaited


@pytest.mark.slow
def test_a_failed_fence_is_forgotten_when_the_lease_has_done_its_job():
    lines = ("device pdu fails", "isolate n1", "run until mail active on n2")
    state, _, _ = after(*lines, cluster="requires=lease")
    assert any(event.sentence.code == "fence.failed" for event in state.events)
    assert not state.node("n1").fence_failure
    stale = {**state.nodes, "n1": replace(state.node("n1"), fence_failure="left by an older edition")}
    assert not proof_of_stop.fence_failure(replace(state, nodes=stale), "n1")

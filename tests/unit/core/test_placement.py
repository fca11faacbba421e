"""Who may have a group, and in which order its resources start and stop."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from hamail.core import resource_order
from hamail.core.decide import coordinator, placement
from hamail.core.model import log_commands as c
from hamail.core.model.cluster_spec import ResourceSpec
from hamail.core.model.plan import NodeFacts
from hamail.core.timing import derive
from hamail.core.wording import render_reason
from simulator.spec import cluster
from tests.unit.core.facts import READY as GOOD
from tests.unit.core.facts import facts
from tests.unit.core.states import active, began, run
from tests.unit.reasons import because


def test_the_first_of_the_list_comes_first():
    assert placement.choose_node(began(), facts(), "mail") == "n1"


def test_an_ordered_target_comes_first():
    state = run(began(), c.RequestSwitchover(at_ms=0, group="mail", target="n2", expected_epoch=0))
    assert placement.choose_node(state, facts(), "mail") == "n2"


@pytest.mark.parametrize(
    ("heard", "expected"),
    [
        (NodeFacts(silent_ms=1500), because("veto.not_heard", silent_ms=1500)),
        (replace(GOOD, suspected=True), because("veto.not_heard")),
        (replace(GOOD, restarting=True), because("veto.restarting")),
        (NodeFacts(alive=True, detail="no room left"), because("veto.not_ready", why="no room left")),
    ],
)
def test_health_is_a_veto_with_a_reason(heard, expected):
    found = placement.candidates(began(), facts(n1=heard), "mail")
    assert found[0].node == "n2"
    assert next(x.cause for x in found if x.node == "n1") == expected


def test_what_the_log_knows_is_a_veto_with_a_reason():
    state = run(began(), c.SetStandby(at_ms=0, node="n1", standby=True))
    assert placement.why_ineligible(state, facts(), "mail", "n1") == because("veto.standby")
    assert placement.why_ineligible(state, facts(), "mail", "n3") == because("veto.witness")
    assert placement.why_ineligible(state, facts(), "mail", "n9") == because("veto.unknown_node")
    failed = c.GroupFailed(at_ms=0, group="mail", node="n1", epoch=10, resource="postfix", detail="x")
    assert placement.why_ineligible(run(active(), failed, start=20), facts(), "mail", "n1") == because(
        "veto.failed_there"
    )


UNFIT = replace(GOOD, spare={"mail": "postfix: bad value: ipv8"})


def test_a_node_that_failed_its_test_is_taken_only_if_nobody_better_is_there():
    assert placement.choose_node(began(), facts(n1=UNFIT), "mail") == "n2"
    assert placement.choose_node(began(), facts(n1=UNFIT, n2=NodeFacts()), "mail") == "n1"
    found = placement.candidates(began(), facts(n1=UNFIT), "mail")
    assert [(x.node, x.eligible, x.can_take_over) for x in found[:2]] == [("n2", True, True), ("n1", True, False)]
    assert found[1].cause == because("candidate.test_failed", group="mail", detail="postfix: bad value: ipv8")


def test_who_was_asked_for_is_taken_whatever_its_test_said():
    state = run(began(), c.RequestSwitchover(at_ms=0, group="mail", target="n2", expected_epoch=0))
    assert placement.choose_node(state, facts(n2=UNFIT), "mail") == "n2"


def hung(behind_ms=61_000, unserved_ms=61_000, **nodes):
    """What is decided about an owner whose log stands still."""
    known = replace(facts(**nodes), behind_ms={"n1": behind_ms}, unserved_ms={"mail": unserved_ms})
    return [type(x) for x in coordinator.decide(active(), known, derive(1000, 5))]


def test_an_owner_whose_disk_is_busy_keeps_what_it_serves():
    assert c.OwnerStuck in hung()
    assert hung(behind_ms=10**6, unserved_ms=0) == []
    assert hung(behind_ms=15_000, unserved_ms=10**6) == []


def test_an_owner_that_hangs_is_not_taken_out_for_a_node_that_failed_its_test():
    assert hung(n2=UNFIT) == []


def test_every_node_has_a_reason():
    found = placement.candidates(active(), facts(n2=NodeFacts()), "mail")
    assert {x.node for x in found} == {"n1", "n2", "n3"}
    assert all(render_reason(x.cause) for x in found)


@st.composite
def resources(draw):
    """A random set of resources without cycles."""
    names = [f"r{i}" for i in range(draw(st.integers(1, 7)))]
    return tuple(
        ResourceSpec(name=n, agent="hamail:x", after=tuple(draw(st.sets(st.sampled_from(names[:i]))) if i else ()))
        for i, n in enumerate(names)
    )


@pytest.mark.slow
@given(resources())
def test_everything_starts_after_what_it_needs_and_stops_before_it(found):
    started = [n for wave in resource_order.start_batches(found) for n in wave]
    assert sorted(started) == sorted(r.name for r in found)
    for r in found:
        assert all(started.index(need) < started.index(r.name) for need in r.after)
    stopped: frozenset[str] = frozenset()
    while len(stopped) < len(found):
        ready = resource_order.ready_to_stop(found, stopped, stopped)
        assert ready, "stuck"
        for r in ready:
            assert all(d.name in stopped for d in resource_order.direct_dependents(found, r.name))
        stopped |= {r.name for r in ready}


def test_a_cycle_is_named(expect_message):
    a = ResourceSpec(name="a", agent="x", after=("b",))
    b = ResourceSpec(name="b", agent="x", after=("a",))
    with pytest.raises(ValueError) as raised:
        resource_order.start_batches((a, b, ResourceSpec(name="free", agent="x")))
    expect_message(raised.value, "a")


def test_a_mail_node_that_is_not_listed_for_the_group_may_not_have_it():
    spec = cluster(("n1", "n2", "n4"))
    state = began(replace(spec, groups={"mail": replace(spec.groups["mail"], nodes=("n1", "n2"))}))
    assert placement.why_ineligible(state, facts(n4=GOOD), "mail", "n4") == because("veto.not_listed", group="mail")
    assert placement.why_ineligible(state, facts(), "mail", "n2") is None

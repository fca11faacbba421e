"""The end of a machine in order: a planned move, and never a failure."""

from msgspec.structs import replace

from hamail.core.model import log_commands as c
from hamail.core.model.base import Evidence, Incarnation
from hamail.core.model.state import Phase, Trigger
from hamail.core.state.apply import apply
from simulator.spec import cluster
from tests.unit.core.states import began
from tests.unit.reasons import because

LIFE = Incarnation("another boot", "another executor")


def run(state, *commands, at=100):
    outcomes = []
    for index, command in enumerate(commands, start=at):
        state, outcome = apply(state, index, command)
        outcomes.append(outcome)
    return state, outcomes


def active_on_n1():
    state, _ = run(
        began(cluster()),
        c.Grant(at_ms=0, group="mail", node="n1", expected_epoch=0, evidence=Evidence.NEVER_OWNED),
        c.GroupStarted(at_ms=0, group="mail", node="n1", epoch=50),
        at=50,
    )
    return state


def test_what_it_holds_is_stopped_and_moves_as_if_ordered():
    state, _ = run(active_on_n1(), c.Leave(at_ms=7, node="n1", how="reboot"))
    g = state.group("mail")
    assert (g.phase, g.trigger, state.node("n1").left.how) == (Phase.STOPPING, Trigger.LEFT, "reboot")
    state, _ = run(state, c.GroupReleased(at_ms=8, group="mail", node="n1", epoch=50), at=101)
    grant = c.Grant(at_ms=9, group="mail", node="n1", expected_epoch=50, evidence=Evidence.RELEASED)
    state, (back, on) = run(state, grant, replace(grant, node="n2"), at=102)
    assert not back.accepted
    assert back.reasons[0] == because("refused.left", "leave.restarted", node="n1")
    assert on.accepted
    assert state.group("mail").failovers == state.group("mail").failures == ()


def test_its_return_counts_for_no_quarantine():
    state, _ = run(active_on_n1(), c.Leave(at_ms=7, node="n2", how="poweroff"))
    join = c.Join(at_ms=60_000, node="n2", incarnation=LIFE, after=state.node("n2").incarnation_index)
    state, (outcome,) = run(state, join, at=101)
    assert outcome.accepted
    assert (state.node("n2").left, state.node("n2").returns) == (None, ())


def test_a_witness_comes_back_without_joining():
    state, _ = run(active_on_n1(), c.Leave(at_ms=7, node="n3", how="halt"))
    state, (back, again) = run(state, c.CancelLeave(at_ms=8, node="n3"), c.CancelLeave(at_ms=9, node="n3"), at=101)
    assert back.accepted
    assert state.node("n3").left is None
    assert not again.accepted


def test_nothing_is_sent_to_a_node_that_leaves():
    move = c.RequestSwitchover(at_ms=6, group="mail", target="n2", expected_epoch=50)
    state, _ = run(active_on_n1(), move, c.Leave(at_ms=7, node="n2", how="reboot"))
    assert state.group("mail").target is None


def test_a_late_copy_of_a_return_ends_no_later_departure():
    leave, stay = c.Leave(at_ms=7, node="n2", how="reboot"), c.CancelLeave(at_ms=8, node="n2", left=100)
    state, outcomes = run(active_on_n1(), leave, stay, leave, stay)
    assert [x.accepted for x in outcomes] == [True, True, True, False]
    assert state.node("n2").left is not None


def test_a_late_copy_of_a_departure_is_not_about_the_next_boot():
    life = active_on_n1().node("n2").incarnation_index
    leave = c.Leave(at_ms=7, node="n2", how="reboot", life=life)
    state, outcomes = run(active_on_n1(), leave, c.Join(at_ms=8, node="n2", incarnation=LIFE, after=life), leave)
    assert [x.accepted for x in outcomes] == [True, True, False]
    assert state.node("n2").left is None

"""A node that owns nothing tests every minute whether it could start what it may have to take over."""

import pytest

from hamail.core.model import log_commands as c
from hamail.core.model.base import Evidence
from hamail.core.model.executor_messages import GroupStatus, SpareChecked
from hamail.core.model.peer_messages import Heartbeat
from hamail.core.model.resource_reports import SpareFault, SpareFlaw
from hamail.core.model.state import Phase
from hamail.core.node import spare_readiness
from tests.unit.core.bench import Bench
from tests.unit.core.spare_node import answer, asked, fault, spare_node


@pytest.fixture
def bench():
    return spare_node()


def missing(resource):
    return SpareFault(resource=resource, detail="it is missing", lasting=True)


def told(bench):
    return bench.e.facts().node("n1").spare


def test_every_minute_and_its_result_goes_with_the_heartbeat_at_once(bench):
    [first] = asked(bench)
    assert [group.name for group in first.groups] == ["mail"] and not first.proposed
    assert told(bench) == {}  # not known yet
    answer(bench, first)
    assert told(bench) == {"mail": ""}
    assert asked(bench, spare_readiness.TEST_INTERVAL_MS - 1000) == []
    [second] = asked(bench, 2000)
    answer(bench, second, fault())
    bench.forget()
    bench.tick(1)
    assert [beat.spare for beat in bench.take(Heartbeat)][-1] == {"mail": "smtp: main.cf is wrong"}


def test_what_no_retry_would_change_is_told_as_such(bench):
    answer(bench, asked(bench)[0], fault("it is busy"))
    assert bench.e.facts().node("n1").unable == ()
    answer(bench, asked(bench, spare_readiness.RETEST_MS)[0], missing("store"))
    assert bench.e.facts().node("n1").unable == ("mail",)
    bench.forget()
    bench.tick(1000)
    assert [beat.unable for beat in bench.take(Heartbeat)][-1] == ("mail",)
    answer(bench, asked(bench, spare_readiness.RETEST_MS)[0])
    assert bench.e.facts().node("n1").unable == ()


@pytest.mark.parametrize(("resource", "unable"), [("store", True), ("address", True), ("postfix", False)])
def test_without_one_service_the_others_can_run(bench, resource, unable):
    answer(bench, asked(bench)[0], missing(resource))
    assert told(bench) == {"mail": f"{resource}: it is missing"}
    assert bench.e.facts().node("n1").unable == (("mail",) if unable else ())


def test_what_it_has_run_since_is_no_fault_of_it(bench):
    answer(bench, asked(bench)[0], missing("store"))
    bench.e.local.held["mail"] = GroupStatus(state="up", epoch=99)
    bench.e.local.preparation.spare.step()
    known = bench.e.facts().node("n1")
    assert (known.spare, known.spare_faults, known.unable) == ({}, {}, ())


@pytest.mark.parametrize("phase", [Phase.STARTING, Phase.STOPPING])
def test_it_looks_again_while_an_owner_is_missed_and_keeps_the_group(bench, phase):
    answer(bench, asked(bench)[0], missing("store"))
    g = bench.e.state.group("mail")
    if phase is Phase.STOPPING:
        bench.commit(c.RequestSwitchover(at_ms=0, group="mail", target="n1", expected_epoch=g.epoch, actor="anna"))
    else:
        bench.commit(c.GroupReleased(at_ms=0, group="mail", node="n2", epoch=g.epoch))
        again = c.Grant(at_ms=0, group="mail", node="n2", expected_epoch=g.epoch, evidence=Evidence.RELEASED)
        assert bench.commit(again).accepted
    g = bench.e.state.group("mail")
    assert g.phase is phase and asked(bench, 2 * spare_readiness.RETEST_MS) == []
    alone = c.OwnerLostWithoutSpare(
        at_ms=0, group="mail", node="n2", epoch=g.epoch, silent_ms=1000, voters=("n1", "n3"), reason="its disk"
    )
    assert bench.commit(alone).accepted
    assert asked(bench)


def test_while_something_is_wrong_it_looks_again_sooner(bench):
    answer(bench, asked(bench)[0], fault())
    answer(bench, asked(bench, spare_readiness.RETEST_MS)[0])
    assert told(bench) == {"mail": ""}


def test_one_late_answer_says_nothing_but_a_second_does(bench):
    answer(bench, asked(bench)[0], fault("timed out", late=True))
    assert told(bench) == {"mail": ""}
    answer(bench, asked(bench, spare_readiness.QUICK_RETEST_MS)[0], fault("timed out", late=True))
    assert told(bench) == {"mail": "smtp: timed out"}


def test_a_late_answer_does_not_clear_a_known_fault(bench):
    answer(bench, asked(bench)[0], fault())
    answer(bench, asked(bench, spare_readiness.RETEST_MS)[0], fault("timed out", late=True))
    assert told(bench) == {"mail": "smtp: timed out"}


def test_an_unfinished_check_changes_nothing_and_is_made_again(bench):
    answer(bench, asked(bench)[0], fault())
    again = asked(bench, spare_readiness.RETEST_MS)[0]
    bench.notice(SpareChecked(id=again.id, faults={}, unfinished="something is to start here"))
    assert told(bench) == {"mail": "smtp: main.cf is wrong"}
    assert len(asked(bench, spare_readiness.QUICK_RETEST_MS)) == 1


def test_nothing_is_asked_while_the_group_may_be_about_to_come(bench):
    answer(bench, asked(bench)[0])
    lost = c.OwnerLost(
        at_ms=0, group="mail", node="n2", epoch=bench.e.state.group("mail").epoch, silent_ms=1000, voters=("n1", "n3")
    )
    assert bench.commit(lost).accepted
    assert asked(bench, 3 * spare_readiness.TEST_INTERVAL_MS) == []


def test_who_wants_to_know_gets_the_answer_of_a_test_that_began_later(bench):
    spare = bench.e.local.preparation.spare
    answer(bench, asked(bench)[0])
    number = spare.request_test()
    [request] = asked(bench, 50)
    assert request.id > number
    later = spare.request_test()
    assert asked(bench) == [], "one at a time"
    answer(bench, request)
    [second] = asked(bench, 50)
    assert second.id > later > request.id
    answer(bench, second)
    assert asked(bench) == []


def test_a_node_never_tests_what_it_owns():
    bench = Bench().joined()
    bench.granted()
    assert asked(bench, 2000) == []


def test_an_answer_that_never_comes_is_not_waited_for_for_ever(bench):
    assert len(asked(bench)) == 1
    assert len(asked(bench, spare_readiness.ANSWER_TIMEOUT_MS)) == 1


def test_many_words_do_not_fit_into_a_heartbeat():
    words = spare_readiness._truncate_errors({f"g{n}": "x" * 500 for n in range(64)} | {"well": ""})
    assert sum(map(len, words.values())) <= spare_readiness.HEARTBEAT_CHARS_MAX and words["well"] == ""
    assert len(spare_readiness._truncate_errors({"mail": "x" * 500})["mail"]) == spare_readiness.GROUP_CHARS_MAX


def test_the_end_of_a_flaw_is_sent_at_once_because_a_switchover_may_follow(bench):
    flaws = {"mail": (SpareFlaw(resource="imap", text="the key does not match", outage="tls"),)}
    answer(bench, asked(bench)[0], flaws=flaws)
    [retest] = asked(bench, spare_readiness.RETEST_MS)
    bench.e.heartbeats.send_now(0)
    answer(bench, retest)
    bench.tick(1)
    assert bench.take(Heartbeat)[-1].flaws == {}


def test_a_flaw_goes_with_the_heartbeat_and_is_no_failed_test(bench):
    flaws = {"mail": (SpareFlaw(resource="imap", text="the key does not match", outage="tls"),)}
    answer(bench, asked(bench)[0], flaws=flaws)
    bench.forget()
    bench.tick(1000)
    beat = bench.take(Heartbeat)[-1]
    assert (beat.flaws, beat.spare, beat.unable) == (flaws, {"mail": ""}, ())
    answer(bench, asked(bench, spare_readiness.RETEST_MS)[0])
    assert bench.e.facts().node("n1").flaws == {}

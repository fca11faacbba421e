"""A service fails: restarted in place, left alone, or the group moves."""

import pytest
from msgspec.structs import replace

from hamail.core.decide.resource_failover_rules import PARTIAL_SERVICE_WAIT_MS
from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.base import Incarnation
from hamail.core.model.peer_messages import Heartbeat
from hamail.core.model.state import FailureRecord
from hamail.core.node.repairs import LONG_OUTAGE_MS, LONG_OUTAGE_PAUSE_MS, RESTART_PAUSE_MS
from hamail.core.node.resource_reports import NOTE_DELAY_MS
from hamail.core.wording import render_reason
from tests.unit.core.bench import LIFE, Bench, n2_joins, up
from tests.unit.reasons import because


def fails(b, detail="it ended by signal 9", resource="postfix", fatal=False):
    b.notice(a.ResourceFailed(group="mail", epoch=b.epoch, resource=resource, detail=detail, fatal=fatal))


def restarted(b, ok, detail="", resource="postfix"):
    b.notice(a.ResourceRestarted(group="mail", epoch=b.epoch, resource=resource, ok=ok, detail=detail))


def asked(b):
    return [r.resource for r in b.take(a.RestartResource)]


def test_restarted_in_place_and_told():
    b = up()
    fails(b)
    assert asked(b) == ["postfix"]
    b.forget()
    fails(b, "told twice")  # it is being restarted: its end will be told
    assert asked(b) == []
    restarted(b, ok=True)
    (told,) = b.take(c.RestartedInPlace)
    assert render_reason(told.detail) == "it ended by signal 9" and told.count == 1


def test_a_restart_that_fails_keeps_the_first_cause():
    b = up()
    fails(b)
    b.forget()
    restarted(b, ok=False, detail="it exited with code 1")
    b.tick(RESTART_PAUSE_MS)
    assert asked(b) == ["postfix"], "nobody else could take the group, so it is tried here again"
    b.forget()
    restarted(b, ok=False, detail="it exited with code 2")
    b.tick(RESTART_PAUSE_MS)
    assert b.e.local.repairs._restart_reasons["mail", "postfix"] == because(
        "repair.restart_failed", first="it ended by signal 9", detail="it exited with code 2"
    )


def test_it_pauses_between_restarts_when_nobody_else_could_take_the_group():
    b = up()
    for _ in range(3):
        fails(b)
        restarted(b, ok=True)
    b.forget()
    fails(b)
    assert asked(b) == []
    b.tick(RESTART_PAUSE_MS - 100)
    assert asked(b) == []
    b.tick(200)
    assert asked(b) == ["postfix"]


def test_the_group_moves_after_the_allowed_restarts():
    b = up()
    n2_joins(b)
    for _ in range(3):
        fails(b)
        restarted(b, ok=True)
    b.forget()
    fails(b)
    assert asked(b) == []
    (failed,) = b.take(c.GroupFailed)
    assert failed.node == "n1" and failed.detail == because("repair.limit_reached", restarts=3)


def test_it_does_not_move_at_once_to_a_node_that_was_tested_and_could_not_start_it():
    """Such a move takes down what still runs here. But the test may be wrong, so it is not put off for ever."""
    b = up()
    n2_joins(b)
    unfit = Heartbeat(
        sequence=2, incarnation=None, silent_ms={}, applied=0, ready=True, spare={"mail": "postfix: ipv8"}
    )
    b.hear("n2", unfit)
    fails(b, fatal=True)
    assert asked(b) == ["postfix"] and not b.take(c.GroupFailed)
    for n in range(200):
        b.hear("n2", replace(unfit, sequence=3 + n))
        restarted(b, ok=False, detail="main.cf")
        b.tick(1000)
    assert b.take(c.GroupFailed)


def test_a_resource_that_is_not_critical_moves_nothing():
    b = Bench()
    mail = b.spec.groups["mail"]
    lesser = tuple(r if r.name != "dovecot" else _not_critical(r) for r in mail.resources)
    _configure(b, lesser)
    b = b.joined().granted().leased().up()
    n2_joins(b)
    fails(b, resource="dovecot", fatal=True)
    assert asked(b) == ["dovecot"] and not b.take(c.GroupFailed)


def _not_critical(resource):
    return replace(resource, critical=False)


def _configure(b, resources):
    spec = replace(b.spec, groups={"mail": replace(b.spec.groups["mail"], resources=resources)})
    assert b.commit(c.ApplyConfig(at_ms=0, spec=spec, source="", expected_revision=1)).accepted
    b.spec = spec


def test_what_works_again_by_itself_is_left_alone():
    b = up()
    b.commit(c.SetMaintenance(at_ms=0, on=True))
    fails(b)
    assert asked(b) == []
    b.notice(a.ResourceUp(group="mail", epoch=b.epoch, resource="postfix", agent="hamail:postfix", at_ms=0, took_ms=1))
    b.commit(c.SetMaintenance(at_ms=0, on=False))
    b.tick()
    assert asked(b) == []


def test_a_failure_of_an_epoch_that_is_over_is_forgotten():
    b = up()
    b.commit(c.SetMaintenance(at_ms=0, on=True))
    fails(b)
    b.notice(a.GroupDown(group="mail", epoch=b.epoch, took_ms=1))
    b.commit(c.SetMaintenance(at_ms=0, on=False))
    b.tick()
    assert asked(b) == [] and not b.e.local.repairs._broken


def test_a_late_word_about_another_epoch_means_nothing():
    b = up()
    b.notice(a.ResourceFailed(group="mail", epoch=b.epoch - 1, resource="postfix", detail="long ago"))
    b.notice(a.ResourceFailed(group="other", epoch=b.epoch, resource="postfix", detail="elsewhere"))
    assert asked(b) == []


def test_a_failure_that_an_earlier_hamaild_was_told_of_is_still_one(expect_message):
    b = up()
    found = a.GroupStatus(
        epoch=b.epoch, state="up", resources={"store": "up", "postfix": "failed"}, soft_ns=0, hard_ns=0
    )
    b.welcome(LIFE, groups={"mail": found})
    assert asked(b) == ["postfix"]
    restarted(b, ok=True)
    expect_message(render_reason(b.take(c.RestartedInPlace)[-1].detail))


def test_a_refused_restart_counts_as_a_failed_one():
    b = up()
    fails(b)
    request = b.take(a.RestartResource)[-1]
    b.forget()
    b.notice(a.Refused(id=request.id, why="the group is being stopped"))
    b.tick(RESTART_PAUSE_MS)
    assert asked(b) == ["postfix"]
    assert b.e.local.repairs._restart_reasons["mail", "postfix"] == because(
        "repair.restart_failed", detail="the group is being stopped"
    )


def test_what_fails_of_a_group_that_has_left_the_configuration_is_not_repaired():
    b = up()
    fails_later = a.ResourceFailed(group="mail", epoch=b.epoch, resource="postfix", detail="x", fatal=False)
    b.e.state = replace(b.e.state, spec=replace(b.e.state.spec, groups={}))
    b.notice(fails_later)
    b.tick(RESTART_PAUSE_MS)
    assert asked(b) == [] and not b.take(c.GroupFailed)


# -- when a move would not help, or harm -------------------------------------------------------------------------------


def runs(b, **resources):
    """How the executor says that the resources of mail are."""
    for name, state in resources.items():
        b.e.local.set_resource_state("mail", b.epoch, name, state)


def failed_on(b, node, resource="postfix"):
    """It failed there, and n1 has the group again since."""
    g = b.e.state.group("mail")
    kept = (*g.failures, FailureRecord(at_ms=0, node=node, resource=resource))
    b.e.state = replace(b.e.state, groups={"mail": replace(g, failures=kept)})


def without_policy(b):
    """As with failovers = "off": no memory of where it failed."""
    spec = replace(b.spec, groups={"mail": replace(b.spec.groups["mail"], failovers=())})
    assert b.commit(c.ApplyConfig(at_ms=0, spec=spec, source="", expected_revision=1)).accepted


def trouble(b, resource="postfix"):
    return b.e.local.troubles.get_problem("mail", b.epoch, resource)


def passes(b, ms):
    """Time, in which the others are heard and no restart helps."""
    until = b.now + ms
    while b.now < until:
        b.tick(500)
        b.peers_are_there()
        if b.e.local.held["mail"].resources.get("postfix") == "starting":
            restarted(b, ok=False, detail="fatal: bad string")


def test_a_cause_that_every_node_shares_moves_nothing():
    b = up()
    n2_joins(b)
    b.notice(
        a.ResourceFailed(
            group="mail",
            epoch=b.epoch,
            resource="postfix",
            detail="no space left",
            fatal=True,
            cause="storage-full",
            shared=True,
        )
    )
    assert asked(b) == ["postfix"] and not b.take(c.GroupFailed)
    assert trouble(b).down and trouble(b).cause == "storage-full"
    (told,) = b.take(c.Annotate)
    assert told.sentence == because("stay.shared")


@pytest.mark.slow
def test_a_service_that_cannot_start_anywhere_does_not_take_the_others_along():
    b = up()
    n2_joins(b)
    without_policy(b)
    failed_on(b, "n2")
    runs(b, dovecot="up")
    fails(b, fatal=True, detail="fatal: bad string")
    assert not b.take(c.GroupFailed), "Dovecot runs here, and Postfix did not start there either"
    assert trouble(b).text == "fatal: bad string" and trouble(b).down
    passes(b, PARTIAL_SERVICE_WAIT_MS - 1000)
    assert not b.take(c.GroupFailed) and 20 < len(asked(b)) < 40
    passes(b, LONG_OUTAGE_PAUSE_MS)
    assert b.take(c.GroupFailed), "what was wrong there may have been mended meanwhile"


def test_it_moves_at_once_where_nothing_speaks_against_the_other_node():
    b = up()
    n2_joins(b)
    runs(b, dovecot="up")
    fails(b, fatal=True)
    assert b.take(c.GroupFailed)


@pytest.mark.slow
def test_it_does_not_move_to_a_node_that_failed_its_test():
    b = up()
    n2_joins(b)
    beat = Heartbeat(
        sequence=9,
        incarnation=Incarnation("boot-2", "x2"),
        silent_ms={},
        applied=0,
        ready=True,
        spare={"mail": "postfix: fatal: bad string"},
        spare_faults={"mail": ("postfix",)},
    )
    b.hear("n2", beat)
    runs(b, dovecot="up")
    fails(b, fatal=True)
    assert asked(b) == ["postfix"] and not b.take(c.GroupFailed)
    for _ in range(2 * PARTIAL_SERVICE_WAIT_MS // 500):
        b.tick(500)
        b.hear("n2", beat)
        b.hear("n3", replace(beat, spare={}))
        if b.e.local.held["mail"].resources["postfix"] == "starting":
            restarted(b, ok=False, detail="fatal: bad string")
    assert not b.take(c.GroupFailed), "as long as the test says no, whoever reads his mail is left in peace"


def test_what_has_not_come_back_for_long_is_restarted_less_often():
    b = up()
    fails(b, fatal=True)
    passes(b, LONG_OUTAGE_MS)
    b.forget()
    passes(b, 4 * LONG_OUTAGE_PAUSE_MS)
    assert len(asked(b)) == 4
    b.tick(LONG_OUTAGE_PAUSE_MS)
    restarted(b, ok=True)
    assert trouble(b) is None


def test_what_others_have_stopped_is_started_and_not_counted():
    b = up()
    n2_joins(b)
    for _ in range(5):
        words = "postfix.service was stopped by others"
        b.notice(a.ResourceFailed(group="mail", epoch=b.epoch, resource="postfix", detail=words, cause="restarting"))
        assert asked(b)[-1] == "postfix"
        restarted(b, ok=True)
    assert not b.take(c.GroupFailed) and not b.take(c.RestartedInPlace)
    b.tick(NOTE_DELAY_MS)
    assert b.take(c.Annotate)[0].sentence == because("repair.started_again", resource="postfix")


def test_after_crashes_an_ordered_stop_is_still_none():
    b = up()
    n2_joins(b)
    for _ in range(3):
        fails(b)
        restarted(b, ok=True)
    b.forget()
    words = "postfix.service was stopped by others"
    b.notice(a.ResourceFailed(group="mail", epoch=b.epoch, resource="postfix", detail=words, cause="restarting"))
    assert asked(b) == ["postfix"] and not b.take(c.GroupFailed)
    restarted(b, ok=False, detail="main.cf is missing")
    assert b.take(c.GroupFailed), "what does not come back is a failure"


def crashes(b):
    b.tick(20)
    b.forget()
    restarted(b, ok=True, detail="process 7 has ended; systemd has started it again")


def test_crashes_that_systemd_has_mended_count_like_any_other():
    b = up()
    n2_joins(b)
    for count in range(1, 4):
        crashes(b)
        (told,) = b.take(c.RestartedInPlace)
        assert told.count == count and "systemd" in render_reason(told.detail)
        assert not b.take(c.GroupFailed) and asked(b) == []
    crashes(b)
    (failed,) = b.take(c.GroupFailed)
    assert failed.detail == because("repair.limit_reached", restarts=3) and asked(b) == []


def test_where_nobody_else_could_take_the_group_they_are_told_and_it_runs_on():
    b = up()
    for _ in range(6):
        crashes(b)
        assert b.take(c.RestartedInPlace) and not b.take(c.GroupFailed) and asked(b) == []


def test_in_maintenance_they_move_nothing():
    b = up()
    n2_joins(b)
    b.commit(c.SetScopedMaintenance(at_ms=0, on=True, group="mail"))
    for _ in range(6):
        crashes(b)
        assert not b.take(c.GroupFailed)

"""What ails a resource, as hamaild keeps it and tells it; and when a group may run in part."""

import pytest
from msgspec.structs import replace

from hamail.core.decide import resource_failover_rules
from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.peer_messages import Heartbeat
from hamail.core.model.resource_reports import CAUSE_STOPPED, Trouble
from hamail.core.node.resource_reports import NOTE_DELAY_MS, REPEAT_NOTE_MS
from hamail.core.quorum.lease import MS
from tests.unit.core.bench import LIFE, Bench, n2_joins, up
from tests.unit.reasons import because

BUSY = Trouble(text="100 of 100 processes are taken", cause="busy", shared=True, since_ms=5)


def ails(b, trouble):
    b.notice(a.ResourceDegraded(group="mail", epoch=b.epoch, resource="postfix", trouble=trouble))


def notes(b):
    b.tick(NOTE_DELAY_MS)
    told = [note.sentence for note in b.take(c.Annotate)]
    b.forget()
    return told


def test_it_is_told_and_nothing_is_done_about_it():
    b = up()
    ails(b, BUSY)
    assert b.e.local.held["mail"].resources["postfix"] == "degraded"
    b.tick()
    assert b.take(Heartbeat)[-1].troubles == {"mail": {"postfix": BUSY}}
    assert not b.take(a.RestartResource) and not b.take(c.GroupFailed)
    assert notes(b) == [because("trouble.degraded", resource="postfix", group="mail", node="n1", detail=BUSY.text)]
    ails(b, replace(BUSY, text="99 of 100 processes are taken", since_ms=9))
    assert b.e.local.troubles.get_problem("mail", b.epoch, "postfix").since_ms == 5 and notes(b) == []
    ails(b, None)
    assert b.e.local.held["mail"].resources["postfix"] == "up" and b.e.local.troubles.by_group() == {}
    assert notes(b) == [because("trouble.over", resource="postfix", group="mail", node="n1")]


@pytest.mark.parametrize(("cause", "is_timed_anew"), [(CAUSE_STOPPED, False), ("busy", True)])
def test_a_stop_is_a_lasting_outage_as_soon_as_its_warning_ends(cause, is_timed_anew):
    b = up()
    ails(b, Trouble(text="it serves nobody", cause=cause, since_ms=5))
    b.did += b.e.tick(b.now * MS, 30_005)
    ails(b, Trouble(text="it serves nobody", cause=cause, since_ms=30_005, outage="mail"))
    assert b.e.local.troubles.get_problem("mail", b.epoch, "postfix").since_ms == (30_005 if is_timed_anew else 5)


def test_a_long_start_is_not_called_running():
    b = up()
    ails(b, Trouble(text="42%", cause="starting"))
    assert b.e.local.held["mail"].resources["postfix"] == "starting"
    assert notes(b) == [because("trouble.slow_start", resource="postfix", group="mail", node="n1", detail="42%")]


def test_what_comes_and_goes_is_told_to_the_history_once_in_a_while():
    b = up()
    for _ in range(5):
        ails(b, BUSY)
        ails(b, None)
    assert len(notes(b)) == 2
    b.tick(REPEAT_NOTE_MS)
    ails(b, BUSY)
    assert len(notes(b)) == 1


def test_a_word_about_another_grant_says_nothing():
    b = up()
    b.notice(a.ResourceDegraded(group="mail", epoch=b.epoch - 1, resource="postfix", trouble=BUSY))
    ails(b, None)
    assert b.e.local.troubles.by_group() == {} and notes(b) == []


def test_another_hamaild_finds_it_at_the_executor():
    b = up()
    found = a.GroupStatus(epoch=b.epoch, state="up", resources={"postfix": "degraded"}, troubles={"postfix": BUSY})
    b.welcome(LIFE, groups={"mail": found})
    assert b.e.local.troubles.by_group() == {"mail": {"postfix": BUSY}}
    ails(b, None)
    assert b.e.local.troubles.by_group() == {}


def test_a_remark_goes_into_the_history_also_when_the_group_has_gone():
    b = up()
    b.notice(a.GroupDown(group="mail", epoch=b.epoch, took_ms=1))
    words = "storage, at its stop: killed 12 (/bin/bash)"
    b.notice(a.HistoryNotice(group="mail", epoch=b.epoch, resource="storage", text=words))
    assert not b.take(c.Annotate), "the log has better to do while a group moves"
    b.tick(NOTE_DELAY_MS)
    (told,) = b.take(c.Annotate)
    assert (told.sentence, told.event, told.node) == (because("trouble.remark", detail=words), "trouble", "n1")


def test_a_group_may_run_in_part_only_where_no_other_node_could_run_all():
    b = Bench().joined()
    assert resource_failover_rules.may_run_partly(b.e.state, b.e.facts(), "mail", "n1")
    n2_joins(b)
    b.peers_are_there()
    assert not resource_failover_rules.may_run_partly(b.e.state, b.e.facts(), "mail", "n1")
    tested = {"mail": "postfix: fatal: bad string"}
    b.hear("n2", Heartbeat(sequence=9, incarnation=None, silent_ms={}, applied=0, ready=True, spare=tested))
    assert resource_failover_rules.may_run_partly(b.e.state, b.e.facts(), "mail", "n1"), "by its last test n2 could not"


def test_it_may_run_in_part_once_every_node_has_failed():
    b = Bench().joined()
    n2_joins(b)
    g = replace(b.e.state.group("mail"), retries=1)
    assert resource_failover_rules.may_run_partly(replace(b.e.state, groups={"mail": g}), b.e.facts(), "mail", "n1")


def test_the_start_says_so():
    b = Bench().joined().granted()
    assert b.leased().take(a.StartGroup)[-1].partly

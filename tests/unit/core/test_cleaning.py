"""After a change of the configuration each node says once more that nothing of the group is left over there."""

from msgspec.structs import replace

from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.base import Evidence
from hamail.core.node.boot_cleanup import RETRY_MS
from hamail.core.state.apply import apply
from hamail.core.wording import render_reason
from simulator.spec import mail_group
from tests.unit.core.bench import LIFE, Bench
from tests.unit.core.states import began
from tests.unit.reasons import because


def added(bench):
    groups = {**bench.spec.groups, "web": mail_group(("n1", "n2"), bench.spec.groups["mail"].requires, name="web")}
    bench.forget()
    spec = replace(bench.spec, groups=groups)
    assert bench.commit(c.ApplyConfig(at_ms=0, spec=spec, source="", expected_revision=1)).accepted
    return bench.index


def test_the_report_names_what_the_executor_has_searched_for():
    b = Bench().joined()
    config = added(b)
    b.tick()
    assert b.take(a.Configure)[-1].config == config
    assert b.take(a.CleanUp)
    b.notice(a.CleanUpResult(ok=True, config=1, groups=("mail",)))  # an earlier search, under the old configuration
    b.tick()
    assert not b.take(c.CleanedUp)
    b.forget()
    b.tick()
    b.notice(a.CleanUpResult(ok=True, config=config, groups=("mail", "web")))
    b.tick()
    report = b.take(c.CleanedUp)[-1]
    assert report.cleaned == {"web": config}
    assert b.commit(report).accepted
    b.forget()
    b.tick(2 * RETRY_MS)
    assert not b.take(a.CleanUp) and not b.take(c.CleanedUp)


def test_a_restarted_hamaild_searches_again():
    b = Bench().joined()
    config = added(b)
    b.welcome()  # the same executor, but whoever asked it is gone
    b.forget()
    b.tick()
    b.notice(a.CleanUpResult(ok=False, config=config, groups=("mail",), detail="web: still mounted"))
    b.tick()
    assert render_reason(b.e.local.why_unready()) == "", "it can still take mail"
    assert b.take(c.Annotate)[-1].sentence == because("duty.cleaning_failed", detail="web: still mounted")
    b.forget()
    b.tick(RETRY_MS)
    assert b.take(a.CleanUp)


def test_what_is_held_is_searched_once_it_is_released():
    b = Bench().joined().granted().leased().up()
    store, *rest = b.spec.groups["mail"].resources
    other = replace(store, parameters={"device": "/dev/other"})
    mail = replace(b.spec.groups["mail"], resources=(other, *rest))
    b.forget()
    b.commit(c.ApplyConfig(at_ms=0, spec=replace(b.spec, groups={"mail": mail}), source="", expected_revision=1))
    b.tick(RETRY_MS)
    assert not b.take(a.CleanUp)
    b.notice(a.GroupDown(group="mail", epoch=b.epoch, took_ms=1))
    b.commit(b.take(c.GroupReleased)[-1])
    b.tick()
    assert b.take(a.CleanUp)


def test_apply_grants_nothing_that_a_node_may_still_run():
    state = began()
    spec = replace(state.spec, groups={**state.spec.groups, "web": replace(state.spec.groups["mail"], name="web")})
    state, _ = apply(state, 20, c.ApplyConfig(at_ms=0, spec=spec, source="", expected_revision=1))
    grant = c.Grant(at_ms=0, group="web", node="n1", expected_epoch=0, evidence=Evidence.NEVER_OWNED)
    mail = replace(grant, group="mail", expected_epoch=state.group("mail").epoch)
    assert apply(state, 21, mail)[1].accepted, "mail has not changed"
    assert apply(state, 21, grant)[1].reasons[0] == because("refused.not_cleaned", nodes=("n1", "n2"))
    for index, name in ((21, "n1"), (22, "n2")):
        life = state.node(name).incarnation
        stranger = c.CleanedUp(at_ms=0, node=name, incarnation=replace(LIFE, executor_id="z"), cleaned={"web": 20})
        assert not apply(state, index, stranger)[1].accepted
        assert not apply(state, index, grant)[1].accepted
        state, _ = apply(state, index, c.CleanedUp(at_ms=0, node=name, incarnation=life, cleaned={"web": 20}))
    assert apply(state, 23, grant)[1].accepted
    lost = apply(state, 23, replace(grant, unheard=("n2",)))
    assert lost[1].accepted


def test_a_node_whose_executor_refuses_the_configuration_is_not_ready_and_says_why():
    b = Bench().joined()
    config = added(b)
    b.tick()
    assert render_reason(b.e.local.why_unready()) == ""
    b.notice(a.Refused(id=b.take(a.Configure)[-1].id, why="65 groups are more than 64"))
    assert b.e.local.why_unready() == because("unready.config_refused", detail="65 groups are more than 64")
    b.notice(a.CleanUpResult(ok=True, config=1, groups=("mail",)))  # of the groups that it has known before
    assert b.e.local.why_unready() == because("unready.config_refused", detail="65 groups are more than 64")
    b.forget()
    b.tick()
    assert not b.take(a.CleanUp), "it does not know what to look for"
    b.forget()
    b.tick(RETRY_MS)
    again = b.take(a.Configure)[-1]
    assert again.config == config, "tried again, but not at every tick"
    b.notice(a.Accepted(id=again.id))
    assert render_reason(b.e.local.why_unready()) == ""


def test_an_executor_that_never_took_the_configuration_does_not_join():
    b = Bench()
    b.peers_are_there()
    b.welcome(replace(LIFE, executor_id="x2"), clean=False)
    b.tick()
    b.notice(a.Refused(id=b.take(a.Configure)[-1].id, why="too much"))
    b.notice(a.CleanUpResult(ok=True))  # of no group at all
    b.forget()
    b.tick(1000)
    assert not b.take(c.Join)


def test_the_executor_knows_where_somebody_may_work_by_hand():
    b = Bench().joined()
    for scope in ({"node": "n1"}, {"group": "mail"}):
        b.forget()
        assert b.commit(c.SetScopedMaintenance(at_ms=0, on=True, **scope)).accepted
        b.tick()
        assert [r.hands_off for r in b.take(a.Configure)] == [("mail",)]
        b.forget()
        assert b.commit(c.SetScopedMaintenance(at_ms=0, on=False, **scope)).accepted
        b.tick(2 * RETRY_MS)
        assert [r.hands_off for r in b.take(a.Configure)] == [()]
        assert bool(b.take(a.CleanUp)) == ("group" in scope), "a group that was down may have been started by hand"


def test_answers_about_another_configuration_cause_one_search_at_once_and_then_pauses():
    b = Bench().joined()
    added(b)
    b.forget()
    for _ in range(5):
        b.notice(a.CleanUpResult(ok=True, config=1, groups=("mail",)))
    assert len(b.take(a.CleanUp)) == 1
    b.tick(RETRY_MS)
    assert len(b.take(a.CleanUp)) == 2

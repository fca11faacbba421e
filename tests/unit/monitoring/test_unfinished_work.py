"""`status` names unfinished work first, and gives no advice that leads past it."""

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from hamail.api.client import ControlClient, DaemonDown, RequestRefused
from hamail.cli.main import cli
from hamail.core.model.api_requests import BanRequest, ScopedMaintenanceRequest, UnbanRequest
from hamail.core.model.jobs import FarFacts, JobView
from hamail.core.model.manual_takeover import MAINTENANCE_REASON, UNREADY_CODE
from hamail.core.model.reason import Reason
from hamail.core.model.resource_reports import Trouble
from hamail.core.model.state import Phase, TimedSetting
from hamail.core.model.status import PolicyView
from hamail.core.model.unfinished_work import (
    RESTORE,
    RESTORE_REASON_OF_0_3_0,
    UnfinishedWork,
    administrators_ban,
    as_reason,
    work_behind,
    work_on_group,
)
from hamail.daemon.watch.work_reports import WorkReports
from hamail.monitoring import unfinished_work
from hamail.monitoring.alerts.maintenance import MAINTENANCE_LONG_MS
from hamail.monitoring.alerts.pending import pending_alerts
from hamail.monitoring.status_summary import Level, summarize
from hamail.system import work_records
from tests.unit.api.fake import T0, FakeBackend, first_state, serving
from tests.unit.cli.status_samples import status

WORK = work_on_group(RESTORE, "mail")
BAN = TimedSetting(since=1, since_ms=T0, until_ms=T0 * 2, reason=as_reason(WORK))
OLD_MAINTENANCE = TimedSetting(since=1, since_ms=T0, reason=RESTORE_REASON_OF_0_3_0)
HELD = {"postfix": Trouble(text="held", cause="restarting", outage="mail", work=WORK)}
DATABASE = UnfinishedWork(procedure="database add", command="hamailctl database add mariadb", node="n2")
NODES = ("n1", "n2")
SILENT = {"alive": False, "silent_ms": 9000}


def state_with(**group):
    state = first_state()
    return replace(state, groups={"mail": replace(state.group("mail"), **group)})


def seen(state=None, records=(), nodes=None, **group):
    now = status(nodes, {"nodes": NODES, **group})
    now = replace(now, unfinished=unfinished_work.find_all(now, state or first_state(), records))
    return replace(now, alerts=pending_alerts(now))


def steps(now):
    summary = summarize(now)
    return [line.step for line in (*summary.headlines, *summary.causes) if line.step]


@pytest.mark.parametrize(
    "now",
    [
        lambda: seen(state_with(bans={"n2": BAN}), policy=PolicyView(restarts="", bans={"n2": BAN})),
        lambda: seen(troubles=HELD),
        lambda: seen(
            state_with(maintenance=OLD_MAINTENANCE),
            resources={"postfix": "failed"},
            policy=PolicyView(restarts="", maintenance=OLD_MAINTENANCE, hands_off="maintenance"),
        ),
    ],
)
def test_an_interrupted_restore_comes_first_and_is_the_only_advice(now):
    first = summarize(now()).headlines[0]
    assert (first.alert, first.level) == (unfinished_work.ALERT, Level.CRITICAL)
    assert set(steps(now())) == {"hamailctl restore --all"}


def test_a_held_group_is_never_shown_as_serving():
    assert {line.level for line in summarize(seen(troubles=HELD)).headlines} == {Level.CRITICAL}


def test_without_its_node_the_work_can_be_finished_on_the_other_one():
    now = seen(state_with(bans={"n1": BAN}), nodes={"n2": SILENT}, owner="n2")
    assert steps(now)[0] == "hamailctl restore --all"
    assert steps(seen(state_with(bans={"n1": BAN}), owner="n2"))[0] == "on n2, run hamailctl restore --all"


@pytest.mark.parametrize(("troubles", "severity"), [({}, "warning"), (HELD, "critical")])
def test_running_work_is_one_alert_which_is_critical_while_mail_is_down(troubles, severity):
    now = seen(state_with(bans={"n2": BAN}), [replace(WORK, node="n1", running=True)], troubles=troubles)
    assert [work.running for work in now.unfinished] == [True]
    assert [(alert.name, alert.severity) for alert in now.alerts] == [(unfinished_work.ALERT, severity)]


def test_a_group_that_a_procedure_has_stopped_is_not_offered_for_a_start():
    stopped = {"phase": Phase.IDLE, "owner": None, "stopped": TimedSetting(since=1, since_ms=T0)}
    assert set(steps(seen(records=[DATABASE], **stopped))) == {f"on n2, run {DATABASE.command}"}
    assert "hamailctl start mail" in steps(seen(records=[replace(DATABASE, comes_first=False)], **stopped))
    assert "hamailctl start mail" in steps(seen(records=[replace(DATABASE, group="other")], **stopped))


@pytest.mark.parametrize(("running", "count"), [(True, 0), (False, 1)])
def test_a_node_that_has_gone_is_remembered_only_for_work_that_had_broken_off(running, count):
    assert len(seen(records=[replace(DATABASE, running=running)], nodes={"n2": SILENT}).unfinished) == count


def test_a_takeover_is_unfinished_only_once_its_end_has_begun():
    state = state_with(maintenance=TimedSetting(since=1, since_ms=T0, actor="n1", reason=MAINTENANCE_REASON))
    assert steps(seen(state))[0] == "hamailctl takeover --end"
    by_hand = {"n1": {"cause": Reason("unready.taken_over", {"groups": ("mail",)})}}
    assert seen(state, nodes=by_hand).unfinished == ()


@pytest.mark.parametrize("age_ms", [0, MAINTENANCE_LONG_MS])
@pytest.mark.parametrize("n1", [{"cause": Reason("unready.taken_over", {"groups": ("mail",)})}, SILENT])
def test_nobody_is_advised_to_end_the_maintenance_of_a_takeover(age_ms, n1):
    setting = TimedSetting(since=1, since_ms=T0 - age_ms, actor="n1", reason=MAINTENANCE_REASON)
    policy = PolicyView(restarts="", maintenance=setting, hands_off="maintenance")
    now = seen(state_with(maintenance=setting), nodes={"n1": n1}, policy=policy)
    advice = [*steps(now), *(alert.next_step for alert in now.alerts)]
    assert any("takeover --end" in step for step in advice)
    assert not any("maintenance off" in step for step in advice)


def test_an_administrators_restrictions_are_no_work():
    by_hand = TimedSetting(since=1, since_ms=T0, reason="hamailctl restore --all")
    assert seen(state_with(bans={"n2": by_hand}, maintenance=by_hand)).unfinished == ()


async def test_a_node_reports_only_for_itself():
    reports = WorkReports("n1")
    reports.learn("n3", [DATABASE])
    with work_records.running(DATABASE):
        assert await reports.read_own()
    assert await reports.read_own()
    assert not await reports.read_own()
    assert [(work.node, work.running) for work in reports.all()] == [("n3", False), ("n1", False)]


@pytest.mark.parametrize(
    "order",
    [
        UnbanRequest(group="mail", node="n2"),
        BanRequest(group="mail", node="n2", for_ms=1000, force=True),
        ScopedMaintenanceRequest(on=False, group="mail"),
    ],
)
def test_only_the_procedure_may_change_its_restrictions(order, tmp_path):
    backend = FakeBackend()
    backend.st = state_with(bans={"n2": BAN}, maintenance=OLD_MAINTENANCE)
    with serving(backend, tmp_path / "socket"):
        client = ControlClient(str(tmp_path / "socket"))
        with pytest.raises(RequestRefused):
            client.send_order(order)
        assert backend.submitted == []
        client.send_order(replace(order, work=WORK))
        assert len(backend.submitted) == 1


def test_the_ban_of_a_procedure_keeps_the_administrators_ban_that_it_replaces(tmp_path):
    by_hand = TimedSetting(since=1, since_ms=T0, until_ms=T0 + 3_600_000, reason="repair")
    backend = FakeBackend()
    backend.st = state_with(bans={"n2": by_hand})
    with serving(backend, tmp_path / "socket"):
        client = ControlClient(str(tmp_path / "socket"))
        for arguments in ("first", "second"):
            client.send_order(BanRequest(group="mail", node="n2", for_ms=1000, work=replace(WORK, arguments=arguments)))
            sent = backend.submitted[-1]
            backend.st = state_with(bans={"n2": replace(by_hand, until_ms=sent.until_ms, reason=sent.reason)})
        ban = client.state().group("mail").bans["n2"]
    replaced = administrators_ban(ban, "mail")
    assert work_behind(ban, "mail").arguments == "second"
    assert (ban.until_ms, replaced.until_ms, replaced.reason) == (by_hand.until_ms, by_hand.until_ms, "repair")


def test_a_takeover_must_be_ended_before_the_restore_can_be_finished():
    taken_over = {"cause": Reason(UNREADY_CODE, {"groups": ("mail",)})}
    now = seen(state_with(bans={"n2": BAN}), nodes={"n2": taken_over})
    assert now.alerts[0].next_step == "on n2, run hamailctl takeover --end"


def test_only_a_restore_or_a_hold_makes_a_group_unusable():
    merge = replace(work_on_group("copies merge", "mail"), node="n1", running=True)
    assert unfinished_work.blocking_work(seen(records=[merge]), "mail") is None
    assert unfinished_work.blocking_work(seen(state_with(bans={"n2": BAN})), "mail")
    assert unfinished_work.blocking_work(seen(troubles={"postfix": replace(HELD["postfix"], work=merge)}), "mail")


def test_a_client_finds_the_work_in_the_state_that_it_is_sent(tmp_path):
    backend = FakeBackend()
    backend.st = state_with(bans={"n2": BAN})
    with serving(backend, tmp_path / "socket"):
        ban = ControlClient(str(tmp_path / "socket")).state().group("mail").bans["n2"]
    assert work_behind(ban, "mail").command == WORK.command


def test_without_hamaild_every_command_names_the_work(monkeypatch, tmp_path):
    monkeypatch.setattr("hamail.api.messages.DEFAULT_SOCKET", str(tmp_path / "none"))
    with work_records.running(DATABASE):
        pass
    with pytest.raises(DaemonDown) as down:
        ControlClient(str(tmp_path / "none")).status()
    assert DATABASE.command in down.value.reason


@pytest.mark.parametrize("is_recorded_by_node", [False, True])
def test_a_merge_that_is_stored_under_its_former_name_is_shown_with_a_command_that_exists(is_recorded_by_node):
    record = UnfinishedWork(
        procedure="copies merge", command="hamailctl far merge --group mail", node="n1", group="mail", running=True
    )
    job = JobView(group="mail", resource="far", far=FarFacts(server="oslo", merge_unfinished=True))
    now = replace(status(), jobs=(job,))
    all_work = unfinished_work.find_all(now, first_state(), [record] if is_recorded_by_node else [])
    (alert,) = unfinished_work.work_alerts(replace(now, unfinished=all_work))
    assert len(all_work) == 1
    for text in (alert.text, alert.next_step):
        words = text.partition("hamailctl ")[2].split()[:2]
        assert CliRunner().invoke(cli, [*words, "--help"]).exit_code == 0


def test_a_merge_is_named_but_hides_no_other_advice():
    job = JobView(group="mail", resource="far", far=FarFacts(server="oslo", merge_unfinished=True))
    now = replace(status(), jobs=(job,))
    (work,) = unfinished_work.find_all(now, first_state(), ())
    assert (work.procedure, work.node, work.comes_first) == ("copies merge", "n1", False)

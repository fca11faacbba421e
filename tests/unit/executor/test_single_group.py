"""The executor's core stops a single server's services only on an administrator's order."""

import pytest
from msgspec.structs import replace

from hamail.core.executor import effects as fx
from hamail.core.executor import events as ev
from hamail.core.model import executor_messages as a
from hamail.core.model.base import Evidence
from hamail.core.model.cluster_spec import GroupSpec, RequiredProof, ResourceSpec
from tests.unit.executor.core_kit import S, Shell

DISK = ResourceSpec(name="store", agent="hamail:filesystem", parameters={"directory": "/"})
POSTFIX = ResourceSpec(name="smtp", agent="hamail:postfix", after=("store",))
MAIL = GroupSpec(name="mail", nodes=("n1",), requires=RequiredProof.NOTHING, resources=(DISK, POSTFIX))
HARM = (fx.StopResource, fx.FindResources, fx.FindRunning, fx.StarveWatchdog, fx.KeepStopped)


def start(shell):
    assert shell.ask(a.Configure, cluster="c", groups=(MAIL,)) == ""
    assert shell.ask(a.CleanUp) == ""
    assert shell.ask(a.StartGroup, group=MAIL, epoch=1, soft_ns=5 * S, hard_ns=6 * S, evidence=Evidence.RELEASED) == ""


@pytest.fixture
def shell():
    shell = Shell()
    start(shell)
    assert shell.all(a.GroupUp)
    return shell


def stopped(shell):
    return [stop.resource for stop in shell.all(fx.StopResource)]


def test_no_deadline_passes(shell):
    shell.now_ns = 3600 * S
    shell.step(ev.Tick())
    assert shell.core.feed_until_ns() is None
    assert shell.ask(a.ExtendDeadlines, group="mail", epoch=1, soft_ns=3605 * S, hard_ns=3606 * S) == ""
    assert not shell.all(HARM) and shell.core.held["mail"].state == "up"


@pytest.mark.parametrize("how", [{}, {"at_once": True}, {"unplanned": True}], ids=str)
def test_a_stop_that_nobody_has_ordered_only_ends_the_checks(shell, how):
    assert shell.ask(a.StopGroup, group="mail", epoch=1, why="any", **how) == ""
    assert shell.ask(a.StopGroup, group="mail", epoch=2, why="once more") == ""
    assert shell.all(a.GroupDown) and not shell.core.held
    assert not shell.all(HARM) and shell.core.free_groups() == []


def test_an_ordered_stop_is_noted_for_the_boot_before_it_begins(shell):
    assert shell.ask(a.StopGroup, group="mail", epoch=1, why="ordered", ordered=True) == ""
    assert isinstance(shell.all(HARM)[0], fx.KeepStopped)
    assert stopped(shell) == ["smtp", "store"] and shell.all(a.GroupDown)


def test_the_end_of_the_executor_and_its_successor_stop_nothing(shell):
    shell.step(ev.Shutdown())
    assert [done.left for done in shell.all(fx.JobFinished)] == [[]]
    assert not shell.all(HARM)

    successor = Shell(shell.page)
    assert successor.core.feed_until_ns() is None and not successor.page.reset_pending


def test_a_failed_start_stops_nothing():
    shell = Shell()
    shell.starts_work = False
    start(shell)
    assert [failure.clean for failure in shell.all(a.GroupStartFailed)] == [True]
    assert not shell.all(HARM)


def test_a_repair_of_the_disk_leaves_the_services_running(shell):
    assert shell.ask(a.RestartResource, group="mail", epoch=1, resource="store") == ""
    assert stopped(shell) == ["store"]


def test_a_changed_service_is_adopted_again_and_an_unchanged_one_can_be_restarted(shell):
    changed = replace(MAIL, resources=(DISK, replace(POSTFIX, parameters={"banner_timeout": "9"})))
    assert shell.ask(a.ChangeGroup, group=changed, epoch=1, order=1, restart=("smtp",)) == ""
    assert [action.resource for action in shell.all(fx.LetGo)] == ["smtp"] and stopped(shell) == []
    assert shell.ask(a.ChangeGroup, group=changed, epoch=1, order=2, restart=("smtp",)) == ""
    assert stopped(shell) == ["smtp"]

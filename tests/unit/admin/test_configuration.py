"""How procedures change the configuration: what is refused, and which groups may be restarted for it."""

import pytest
from msgspec.structs import replace

from hamail.admin import configuration
from hamail.admin.configuration import Configuration
from hamail.admin.orders import StillUnderWay
from hamail.admin.procedure.exit_codes import CommandFailed, ExitCode
from hamail.api.client import RequestRefused
from hamail.core.model.reason import Reason
from hamail.core.model.state import Event, PendingChanges, TimedSetting
from hamail.system.errors import SetupError
from tests.unit.api.nodes_kit import SOURCE
from tests.unit.procedures.kit import Console
from tests.unit.procedures.small_cluster import SmallCluster


@pytest.fixture
def cluster():
    cluster = SmallCluster(SOURCE + '[groups.mail.resources.extra]\nagent = "hamail:dovecot"\n')
    cluster.effects = (Reason("effect.needs_stop", {"group": "mail"}),)
    return cluster


def remove_extra(cluster):
    Configuration(cluster, Console()).remove_resource("mail", "extra", reason="a test")


def test_a_removed_resource_is_stopped_and_a_repetition_sends_nothing(cluster):
    for _ in range(2):
        remove_extra(cluster)
    assert cluster.sent() == ["ApplyConfig", "ActivateConfig"] and cluster.resource_names() == ["postfix"]


@pytest.mark.parametrize(
    "obstacle", [{"changes": PendingChanges(running=())}, {"maintenance": TimedSetting(since=1, since_ms=0)}]
)
def test_postponed_changes_and_maintenance_forbid_a_restart(cluster, obstacle, monkeypatch):
    monkeypatch.setattr(configuration, "pending_changes", lambda *_: None)
    cluster.change_group(**obstacle)
    remove_extra(cluster)
    assert cluster.sent() == ["ApplyConfig"]


def test_a_problem_on_any_node_is_a_refusal(cluster):
    cluster.problems = lambda: ("n2 lacks the agent",)
    with pytest.raises(SetupError):
        remove_extra(cluster)
    assert not cluster.orders


def test_a_draft_does_not_overwrite_a_later_change(cluster):
    editor = Configuration(cluster, Console())
    draft = editor.draft()
    draft.set_resource("mail", "extra", {"critical": False}, {})
    cluster.change(config=replace(cluster.state().config, revision=99))
    with pytest.raises(RequestRefused):
        editor.apply(draft, reason="a test")


def test_a_change_that_fails_is_an_error(cluster):
    cluster.change(events=(Event(index=10**6, at_ms=0, kind="change failed", group="mail", sentence="it broke"),))
    with pytest.raises(CommandFailed) as raised:
        remove_extra(cluster)
    assert raised.value.code is ExitCode.FAILED


def test_a_change_that_is_still_running_is_no_success(cluster, monkeypatch):
    monkeypatch.setattr(configuration, "CHANGE_LIMIT_S", 0)
    cluster.change_group(changes=PendingChanges(running=(), order=7))
    with pytest.raises(StillUnderWay):
        remove_extra(cluster)

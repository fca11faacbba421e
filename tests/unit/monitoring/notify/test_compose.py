"""What a notification's subject and text look like."""

import pytest
from msgspec.structs import replace

from hamail.core.model.alerts import Alert
from hamail.core.model.client_access import ClientView
from hamail.core.model.reason import reason
from hamail.core.model.state import Phase, Severity
from hamail.core.wording.render import quote
from hamail.monitoring.alerts.kinds import KINDS, make_alert
from hamail.monitoring.notify import compose
from hamail.monitoring.status_summary import summarize
from tests.unit.api.fake import ONE_MOVE, FakeBackend
from tests.unit.cli.status_samples import status
from tests.unit.monitoring.alert_samples import policy

WELL = status()
ERROR = "cannot kill what is left of Postfix: 2294 (master), 2357 (qmgr) (stuck in the kernel?)"  # not wording: input
ENDLESS = "Error " + "and so on " * 30


def alert(text, name="service-degraded"):
    return Alert(name=name, severity=Severity.CRITICAL, subject="mail", text=text, next_step="look")


@pytest.mark.parametrize(
    ("statement", "error"),
    [
        ("mail has no spare", f": n1 could not start it ({ERROR})"),  # not wording: input
        ("pdu does not work for n1", f" ({ERROR}); so it is"),  # not wording: input
        ("the disk (sda: 1) of n1 is full", f". {ENDLESS}"),
        ("dovecot of mail on n1: every login fails", f": {ENDLESS}"),
        ("mail on n1: the storage is full", ""),  # not wording: input
    ],
)
def test_the_subject_ends_before_the_error_and_the_text_goes_on_from_there(statement, error):
    told = compose.build_notification("1", WELL, new=[alert(statement + error, "a-future-kind")])
    assert told.title == f"[mail-pair] CRITICAL: {statement}"
    assert statement not in told.text and error[2:] in told.text


@pytest.mark.parametrize("name", [*KINDS, "a-future-kind"])
def test_every_kind_has_a_subject_in_words_even_if_its_text_is_one_long_error(name):
    for part in ("new", "repeated", "resolved"):
        told = compose.build_notification("1", WELL, **{part: [alert(ENDLESS, name)] * 2})
        assert "Error" not in told.title and not told.title.endswith("...") and ENDLESS in told.text
        assert "-" not in name or name not in told.title


@pytest.mark.parametrize(
    "seen",
    [
        status({"n1": {"alive": False, "suspected": True}}),
        replace(WELL, alerts=(alert("every login fails", "storage-full"),)),
        status(group={"resources": {"postfix": "failed"}}),
        status(quorum=False),
    ],
    ids=["silent", "critical alert", "failed service", "no majority"],
)
def test_the_present_state_is_the_headline_of_the_status(seen):
    (headline,) = summarize(seen).headlines
    assert headline.level != "good"
    assert headline.text in compose.build_test_notification("1", seen, "chat", "n2").text


def test_a_spare_from_which_the_fault_has_followed_is_not_offered_without_a_caveat():
    def now(why):
        return summarize(status(group={"clients": ClientView(state="not served", why_not_moved=why)})).headlines[0].text

    plain = now(reason("clients.shared"))
    assert now(reason("clients.followed", group="mail", source="n2")).startswith(f"{plain}, ")
    assert now(reason("clients.followed", group="mail", source="n4")) == plain


def test_a_dead_node_in_maintenance(screen):
    backend = FakeBackend()
    backend.node_changes = {"n1": {"alive": False, "suspected": True}}
    backend.group_changes = {"policy": policy(hands_off="the cluster is in maintenance")}
    seen = backend.status()
    told = compose.build_notification("1", seen, new=seen.alerts)
    screen(told.title, told.text)


def test_a_node_behind_a_broken_link_is_not_called_silent():
    seen = status({"n2": {"alive": False}}, broken_links=(("n1", "n2"),))
    assert "n2" not in compose.build_test_notification("1", seen, "chat", "n1").text.replace("n2 could", "")


def test_an_error_is_quoted_once(screen):
    move = replace(ONE_MOVE, reason=f"postfix: {ERROR}", failures={"n1": f"could not stop it ({ERROR})"})
    alerts = [make_alert("no-standby", "mail", f"n2 is not ready, and reports {quote(ERROR)}")]
    moved = compose.describe_failover(move, FakeBackend().state(), WELL)
    told = compose.build_notification("1", status(group={"candidates": ()}), takeovers=[moved], new=alerts)
    assert told.text.count("2294") == 1 and ERROR in told.alerts[0].text
    screen(told.title, told.text)


def test_the_end_of_an_alert_is_no_all_clear_beside_an_open_one(screen):
    down, disk = alert("mail is down: no node runs it", "group-not-active"), alert("mail is down", "shared-disk-down")
    seen = status(group={"phase": Phase.IDLE, "owner": None})
    replaced = compose.build_notification("1", seen, new=[disk], resolved=[down])
    partly = compose.build_notification("1", seen, resolved=[alert("the queue is long")], still_open=[disk])
    assert "RESOLVED" not in replaced.text
    screen(replaced.title, replaced.text, partly.title, partly.text)


def test_a_move_for_an_outage_names_the_service_that_has_really_failed(screen):
    why = reason("clients.move", node="n2", what="no mail is accepted", detail=ERROR, unit="postgrey.service")
    moved = compose.describe_failover(replace(ONE_MOVE, reason=why), FakeBackend().state(), WELL)
    assert "postgrey.service" in moved.cause and "systemctl status postgrey.service" in moved.next_step
    screen(moved.cause, moved.next_step)

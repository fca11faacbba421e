"""A step is done only while the facts show it."""

import pytest
from msgspec.structs import replace

from hamail.cli.page import status_html
from hamail.cli.views.status import render_compact_status
from hamail.config.edits import with_resource
from hamail.core.model import log_commands as c
from hamail.core.model.jobs import BackupFacts, JobView
from hamail.core.model.protection import TEST_PASSWORD_PREFIX, StepName
from hamail.core.state.changes.fence_trust_and_power_on import why_needs_manual_power_on
from hamail.monitoring.open_steps import channel_fingerprint, list_steps, untested_fences
from hamail.monitoring.status_summary import summarize
from tests.unit.admin.protect.kit import BACKUP, CHAT, PLAIN, URL_FILE, Log


def test_every_step_of_a_new_pair_is_open_and_adds_one_line_but_no_colour():
    log = Log()
    assert {log.step(name) for name in StepName if name is not StepName.TWIN} == {"open"}
    listed = replace(log.status, steps=list_steps(log.state, log.status))
    assert summarize(listed) == summarize(log.status)
    before, after = (render_compact_status(status, 80, None, str) for status in (log.status, listed))
    assert len(after) == len(before) + 1
    assert "<code>hamailctl protect</code>" in status_html.reminder_html(listed)
    assert not status_html.reminder_html(log.status)


def test_steps_that_do_not_apply_are_left_out():
    log = Log()
    log.commit(c.RecordBackup)
    for node in log.state.spec.nodes:
        log.report(node, needs_ca=False, ca="")
    log.state = replace(log.state, spec=replace(log.state.spec, fencing={}))
    assert [log.step(name) for name in ("backups", "saved-secret", "saved-ca", "fence-test")] == ["done", *[None] * 3]


def test_there_is_no_list_while_the_log_has_an_old_edition():
    log = Log()
    older = replace(log.state, edition=2)
    assert list_steps(older, log.status) == ()


def test_the_test_account_is_done_once_each_mail_server_has_its_password():
    file = f"{TEST_PASSWORD_PREFIX}0a1b"
    log = Log(with_resource(PLAIN, "mail", "dovecot", {}, {"probe_user": "test", "probe_password_file": file}))
    for node in ("n1", "n2"):
        assert log.step("test-account") == "open"
        log.report(node, notify={file: "1"})
    assert log.step("test-account") == "done"
    log.state = replace(log.state, edition=4)
    assert log.step("test-account") is None, "a node with 0.5.0 could not read that the step is declined"


def test_a_step_stays_declined_until_it_is_reopened():
    log = Log()
    log.commit(c.ChangeProtection, what="decline", step=StepName.BACKUPS)
    log.configure(PLAIN + CHAT)
    log.fence("n1")
    assert (log.step("backups"), log.step("saved-secret")) == ("declined", None)
    log.commit(c.ChangeProtection, what="reopen", step=StepName.BACKUPS)
    assert log.step("backups") == "open"


@pytest.mark.parametrize("change", [{"sync_keys": "new"}, {"sync_trusts": {}}, {"syncs_automatically": False}])
def test_sync_needs_the_present_keys_in_both_directions(change):
    log = Log()
    for node, other in (("n1", "n2"), ("n2", "n1")):
        log.report(node, sync_keys=node, sync_trusts={other: other}, syncs_automatically=True)
    assert log.step("sync") == "done"
    log.report("n2", **change)
    assert log.step("sync") == "open"


@pytest.mark.parametrize(
    "change",
    [
        lambda log: log.report("n3", notify={URL_FILE: "later"}),
        lambda log: log.report("n3", machine="new"),
        lambda log: log.configure(PLAIN + CHAT + 'format = "slack"\n'),
        lambda log: log.configure(PLAIN),
    ],
)
def test_every_node_must_have_sent_with_the_present_channel(change):
    log = Log(PLAIN + CHAT)
    for node in log.state.spec.nodes:
        assert log.step("notifications") == "open"
        secrets = log.state.node(node).machine.secrets
        log.report(node, {"chat": channel_fingerprint(log.state.spec.notify.channels["chat"], secrets)})
    assert log.step("notifications") == "done"
    change(log)
    assert log.step("notifications") == "open"


def test_a_replaced_secret_needs_a_new_backup_and_a_new_copy():
    log = Log(PLAIN + BACKUP)
    for secret in ("aaaa", "bbbb"):
        for node in ("n1", "n2"):
            log.report(node, has_restic=True, backups={"backup": secret})
            assert (log.step("backups"), log.step("saved-secret")) == ("open", "open")
        now_ms = log.commit(c.ChangeProtection, what="saved", step=StepName.SAVED_SECRET, items={"backup": secret})
        job = JobView(group="mail", resource="backup", backup=BackupFacts(every_ms=1, expected_ms=1, good_ms=now_ms))
        log.status = replace(log.status, jobs=(job,))
        assert (log.step("backups"), log.step("saved-secret")) == ("done", "done")
    log.report("n2", backups={})
    assert (log.step("backups"), log.step("saved-secret")) == ("open", "done")


@pytest.mark.parametrize("later", ["rotated", ""])
def test_a_rotated_or_lost_ca_opens_its_step(later):
    log = Log()
    log.commit(c.ChangeProtection, what="saved", step=StepName.SAVED_CA, items={"ca": "first"})
    log.commit(c.ChangeProtection, what="reopen", step=StepName.SAVED_SECRET)
    assert log.step("saved-ca") == "done"
    log.report("n1", ca=later)
    assert log.step("saved-ca") == "open"


@pytest.mark.parametrize("moves_kept", [1, 200])
def test_a_switchover_outlasts_the_history_but_not_the_machine(monkeypatch, moves_kept):
    monkeypatch.setattr("hamail.core.state.transaction.MOVES_KEPT", moves_kept)
    log = Log()
    log.switch("n2", ends_on="n1")
    assert log.step("switchover") == "open"
    log.switch("n2")
    log.fence("n2")
    assert log.step("switchover") == "done"
    log.report("n2", machine="new")
    assert log.step("switchover") == "open"


@pytest.mark.parametrize(
    "change",
    [
        lambda log: log.configure(PLAIN.replace('n2 = "2"', 'n2 = "4"')),
        lambda log: log.configure(PLAIN.replace("10.0.0.250", "10.0.0.251")),
        lambda log: log.report("n2", machine="new"),
        lambda log: log.commit(c.ChangeProtection, what="reopen", step=StepName.FENCE_TEST),
    ],
)
def test_a_fence_counts_when_the_server_is_back_and_until_the_wiring_changes(change):
    log = Log()
    for node in ("n1", "n2"):
        log.fence(node)
        assert log.step("fence-test") == "open"
        log.boot(node)
    log.configure(PLAIN + CHAT)
    assert log.step("fence-test") == "done"
    change(log)
    assert log.step("fence-test") == "open"


@pytest.mark.parametrize("was_off", [False, True])
def test_a_fence_that_has_not_hit_the_server_does_not_count(was_off):
    log = Log()
    old_boot = log.state.node("n1").boot_token
    log.fence("n1", was_off=was_off)
    log.boot("n1", "" if was_off else old_boot)
    assert "n1" in untested_fences(log.state)


def test_only_a_test_switches_the_server_on_again():
    log = Log()
    for switch_on in (True, False):
        log.fence("n1", switch_on=switch_on)
        assert (why_needs_manual_power_on(log.state.spec, log.state.node("n1"), "n1", 0) is None) == switch_on
        log.boot("n1")
        log.switch("n1")


@pytest.mark.parametrize(("relay", "expected"), [("10.0.0.100", "open"), ("smtp.example.net", "done")])
def test_a_channel_counts_only_if_it_can_report_that_mail_is_down(relay, expected):
    log = Log(f'{PLAIN}\n[notify.mail.admins]\nrelay = "{relay}"\nfrom = "ha@example.org"\nto = ["a@example.net"]\n')
    channel = log.state.spec.notify.channels["admins"]
    for node in log.state.spec.nodes:
        log.report(node, {"admins": channel_fingerprint(channel, log.state.node(node).machine.secrets)})
    assert log.step("notifications") == expected

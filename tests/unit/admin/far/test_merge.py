"""The guards of a merge, and what the far server does when one breaks off."""

import threading
from pathlib import Path

import pytest
from msgspec.structs import replace

from hamail.admin.far import dsync, link, protocol, recovery
from hamail.admin.far.heartbeat import SharedSession
from hamail.admin.far.state import FarState, Mode
from hamail.admin.procedure.exit_codes import ExitCode
from hamail.admin.ssh.session import Refusal
from hamail.core.model.state import TimedSetting
from hamail.core.model.unfinished_work import as_reason, work_on_group
from hamail.system import locks, work_records
from hamail.system.errors import HamailError
from hamail.system.waiting import wait_until
from tests.unit.admin.far.sites import (
    DOVECOT,
    FAR_ADDRESS,
    HOME_ADDRESS,
    POSTFIX,
    DirectSession,
    exit_code,
    queue_file,
    user_at,
    write,
)

ALL_MAIL = {"ann/old", "bob/old", "ann/stranded", "ann/last", "bob/new"}


@pytest.fixture
def apart(sites):
    return sites.after_takeover()


def assert_merged(sites):
    assert sites.main.mails() == ALL_MAIL and sites.state.mode is Mode.COPY
    assert sites.zone.addresses == [HOME_ADDRESS] and not sites.facts().merge_unfinished


def closed_session(sites):
    session = sites.connect()
    session.ask(protocol.SURVEY)
    session.ask(protocol.CLOSE)
    assert sites.far.serves_nobody() and sites.facts().closed and sites.facts().merge_running
    return session


def test_the_result_counts_users_and_queued_mails(apart):
    result = apart.merge()
    assert (result.users, result.queued_mails, result.document.names) == (2, 1, ["mail.example.test"])
    assert_merged(apart)


@pytest.mark.parametrize("request_name", ["close", "give_queue", "drop_queue", "resume"])
def test_a_merge_that_breaks_off_after_merging_is_unfinished_and_not_refused(apart, request_name):
    apart.broken_at.add(request_name)
    assert exit_code(apart.merge) == ExitCode.FAILED
    assert apart.far.serves() and apart.facts().merge_unfinished and not apart.facts().merge_running
    apart.broken_at.clear()
    apart.merge()
    assert_merged(apart)
    assert apart.main.queued() == [queue_file("waiting")]


def test_a_far_server_that_reopens_leaves_the_names_at_home_and_its_later_mail_is_merged(apart):
    apart.broken_at.add("resume")
    assert exit_code(apart.merge) == ExitCode.FAILED
    apart.far.boot()
    apart.run_recovery()
    assert apart.far.serves() and apart.zone.addresses == [HOME_ADDRESS]
    apart.far.deliver("bob", "from-a-stale-cache")
    apart.broken_at.clear()
    apart.merge()
    assert "bob/from-a-stale-cache" in apart.main.mails()


def test_a_takeover_that_never_reached_the_dns_does_not_take_the_names_after_they_have_gone_home(sites):
    sites.as_copy()
    sites.zone.is_reachable = False
    assert exit_code(sites.take_over) == ExitCode.FAILED
    sites.zone.is_reachable = True
    sites.broken_at.add("resume")
    assert exit_code(sites.merge) == ExitCode.FAILED
    sites.run_recovery()
    assert sites.zone.addresses == [HOME_ADDRESS] and work_records.read_all() == []


@pytest.mark.parametrize("side", ["main", "far"])
def test_a_merge_is_refused_if_most_mailboxes_are_empty_on_one_side(apart, side):
    for file in getattr(apart, side).mount.glob("box/*/cur/*"):
        file.unlink()
    before = apart.snapshot()
    assert exit_code(apart.merge) == ExitCode.REFUSED
    assert apart.snapshot() == before and not apart.dsync.merged
    assert exit_code(lambda: apart.merge(force=True)) == ExitCode.DONE


def test_half_of_the_mailboxes_may_be_empty_and_those_that_are_empty_on_both_sides_do_not_count(apart):
    for side in (apart.main, apart.far):
        for user in ("eve", "fay", "gus"):
            side.deliver(user, "gone")
            (side.mount / "box" / user / "cur/gone").unlink()
    for file in apart.main.mount.glob("box/*/cur/*"):
        file.unlink()
    assert exit_code(apart.merge) == ExitCode.REFUSED
    apart.main.deliver("ann", "old")
    assert exit_code(apart.merge) == ExitCode.DONE


def test_a_refusal_does_not_hide_an_earlier_unfinished_merge(apart):
    closed_session(apart).close()
    for file in apart.main.mount.glob("box/*/cur/*"):
        file.unlink()
    assert exit_code(apart.merge) == ExitCode.REFUSED
    assert apart.facts().merge_unfinished


def test_a_merge_is_refused_without_the_dns_the_far_store_or_the_main_store(apart):
    apart.zone.is_reachable = False
    assert exit_code(apart.merge) != ExitCode.DONE
    apart.zone.is_reachable = True

    healthy = apart.cluster.group_state
    ban = TimedSetting(since=1, since_ms=1, reason=as_reason(work_on_group("restore --all", "mail")))
    apart.cluster.group_state = replace(healthy, bans={"n2": ban})
    assert exit_code(apart.merge) == ExitCode.REFUSED
    apart.cluster.group_state = healthy

    (apart.far.mount / ".hamail-far.json").unlink()
    assert exit_code(apart.merge) == ExitCode.REFUSED
    assert not apart.dsync.merged and apart.far.serves() and not apart.state.merge_file.exists()


def test_a_merge_of_a_copy_is_refused_without_the_far_store(sites):
    sites.as_copy()
    (sites.far.mount / ".hamail-far.json").unlink()
    assert exit_code(sites.merge) == ExitCode.REFUSED


@pytest.mark.parametrize("kind", [dsync.ChangedMeanwhile, dsync.SidesDiffer])
def test_new_mail_excuses_a_difference_only_until_the_last_pass(apart, kind):
    apart.dsync.errors["bob"] = [kind("busy")] * 3
    assert exit_code(apart.merge) == ExitCode.FAILED
    assert apart.far.serves() and apart.zone.addresses == [FAR_ADDRESS]
    apart.dsync.errors["bob"] = [kind("busy")] * 2
    apart.merge()
    assert_merged(apart)


def test_any_other_error_ends_the_merge_before_the_far_server_closes(apart):
    apart.dsync.errors["bob"] = [HamailError("no space")]
    apart.far.before_closing = lambda: pytest.fail("it was closed")
    assert exit_code(apart.merge) == ExitCode.FAILED


def test_only_users_who_have_changed_are_merged_again(apart, monkeypatch):
    monkeypatch.setattr("hamail.admin.far.changes.digest", lambda paths: str(sorted(map(_content, paths))))
    apart.merge()
    assert sorted(name for name, _ in apart.dsync.merged) == ["ann", "ann", "ann", "bob"]


def _content(path):
    return str(sorted(Path(path).iterdir())) if Path(path).is_dir() else path


def test_the_logs_of_deleted_folders_go_on_both_sides(apart):
    logs = [side.mount / "box/ann/dovecot.mailbox.log" for side in (apart.main, apart.far)]
    for log in logs:
        log.touch()
    apart.merge()
    assert not any(log.exists() for log in logs)


def test_a_user_of_the_far_server_needs_an_account_here(apart):
    apart.far.deliver("carol", "welcome")
    assert exit_code(apart.merge) == ExitCode.FAILED
    assert apart.far.serves() and apart.zone.addresses == [FAR_ADDRESS]
    apart.accounts_here["carol"] = user_at(apart.main.mount / "box/carol")
    apart.merge()
    assert "carol/welcome" in apart.main.mails()


def test_each_queued_mail_keeps_its_state_and_an_incomplete_one_stays_behind(apart):
    write(apart.far.queue / "hold/B2", queue_file("held"), 0o700)
    write(apart.far.queue / "maildrop/C3", b"submitted", 0o744)
    write(apart.far.queue / "incoming/D4", b"half", 0o600)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("hamail.admin.far.mail_services.DRAIN_S", 0)
        patch.setattr(protocol, "CHUNK_BYTES", 1)
        assert apart.merge().document.warnings == []
    found = {folder: apart.main.queued(folder) for folder in ("incoming", "hold", "maildrop")}
    assert found == {"incoming": [queue_file("waiting")], "hold": [queue_file("held")], "maildrop": [b"submitted"]}
    assert apart.far.queued() == [b"half"]


def test_closing_takes_only_the_public_listeners_and_waits_for_the_queue(apart, monkeypatch):
    settings = []
    apart.far.before_closing = lambda: settings.append(apart.far.main_cf.read_text())
    write(apart.far.queue / "active/E5", b"on its way", 0o700)

    def deliver_while_waiting(is_quiet, *_, **__):
        assert not is_quiet() and POSTFIX in apart.far.running and apart.far.running[DOVECOT]
        settings.append("waited")

    monkeypatch.setattr("hamail.admin.far.mail_services.wait_until", deliver_while_waiting)
    closed_session(apart)
    assert settings == ["myhostname = mail.example.test\nmaster_service_disable = smtp/inet\n", "waited"]


@pytest.mark.parametrize("request_", [protocol.GIVE_QUEUE, protocol.RESUME, protocol.CLOSE])
def test_a_session_without_a_merge_can_neither_close_nor_end_a_takeover(apart, request_):
    with pytest.raises(Refusal):
        apart.connect().ask(request_)
    assert apart.far.serves()


def test_the_queue_and_the_mode_stay_until_the_far_server_is_closed(apart):
    session = apart.connect()
    session.ask(protocol.SURVEY)
    for request, *arguments in ((protocol.GIVE_QUEUE,), (protocol.DROP_QUEUE, ["0.deferred.A1"]), (protocol.RESUME,)):
        with pytest.raises(Refusal):
            session.ask(request, *arguments)
    assert apart.far.serves() and apart.far.queued()


def test_the_session_of_a_dead_node_cannot_disturb_the_next_merge(apart):
    dead = closed_session(apart)
    session = apart.connect()
    session.ask(protocol.SURVEY)
    assert apart.far.serves(), "it serves during the first passes"
    session.ask(protocol.CLOSE)
    with pytest.raises(Refusal):
        dead.ask(protocol.RESUME)
    dead.close()
    assert not recovery.recover(apart.state)
    assert apart.far.serves_nobody() and apart.facts().merge_running


def test_a_takeover_ends_a_running_merge(apart):
    session = closed_session(apart)
    apart.take_over()
    for request in (protocol.CLOSE, protocol.RESUME):
        with pytest.raises(Refusal):
            session.ask(request)
    assert apart.far.serves() and apart.facts().merge_unfinished and not apart.facts().merge_running


def test_a_takeover_during_the_merge_of_a_copy_is_not_undone(sites):
    session = closed_session(sites.as_copy())
    sites.take_over()
    session.close()
    sites.run_recovery()
    assert sites.far.serves() and sites.state.merge_record().was_serving


def test_no_merge_begins_during_a_takeover(apart):
    with locks.published(apart.state.takeover_file, b""):
        assert exit_code(apart.merge) == ExitCode.REFUSED


def test_a_copy_is_closed_for_the_copier_during_a_merge_and_never_serves(sites, monkeypatch):
    ended = []
    monkeypatch.setattr(FarState, "end_syncs", lambda state: ended.append(state.mode))
    session = sites.as_copy().connect()
    session.ask(protocol.SURVEY)
    assert ended == [Mode.CLOSED]
    session.close()
    assert sites.state.mode is Mode.COPY and not sites.facts().merge_unfinished

    closed_session(sites).lose_process()
    again = sites.connect()
    again.ask(protocol.SURVEY)
    again.lose_process()
    sites.run_recovery()
    assert sites.state.mode is Mode.COPY and sites.far.serves_nobody()
    assert sites.facts().merge_unfinished, "its queue may be on the way"
    sites.merge()
    assert not sites.facts().merge_unfinished


def test_a_merge_sends_heartbeats_while_it_syncs(apart, monkeypatch):
    monkeypatch.setattr(protocol, "HEARTBEAT_S", 0.001)
    beats = threading.Semaphore(0)
    apart.forged["is_serving"] = lambda: beats.release() or True
    merge_user = apart.dsync.merge

    def merge_after_three_beats(*arguments):
        assert all(beats.acquire(timeout=60) for _ in range(3))
        merge_user(*arguments)

    monkeypatch.setattr(apart.dsync, "merge", merge_after_three_beats)
    apart.merge()


def test_a_failed_heartbeat_is_the_error_of_the_session(apart, monkeypatch):
    monkeypatch.setattr(protocol, "HEARTBEAT_S", 0.001)
    apart.broken_at.add("is_serving")
    with SharedSession(apart.connect()) as session:
        session.start_heartbeat()
        assert wait_until(lambda: exit_code(session.require_alive) != ExitCode.DONE, 60, 0.001)


@pytest.mark.parametrize("content", ["", "4711"], ids=["takeover", "merge"])
@pytest.mark.parametrize("command", ["merge", "take_over"])
def test_a_server_that_0_3_0_has_left_closed_is_named_and_finished(apart, content, command):
    apart.state.serving_file.unlink()
    apart.state.closed_file.write_text(content)
    write(apart.state.folder / "0.main.cf", apart.far.main_cf.read_text())
    write(apart.far.main_cf, "master_service_disable = smtp/inet\n")
    write(apart.main.queue / "hamail-far/0.deferred.A1", queue_file("waiting"), 0o700)
    write(apart.main.queue / "hamail-far/0.deferred.A2.new", b"half", 0o700)
    apart.far.running = {}
    facts = apart.facts()
    assert (facts.closed, facts.takeover_unfinished, facts.merge_unfinished) == (True, not content, bool(content))
    getattr(apart, command)()
    assert apart.far.main_cf.read_text() == "myhostname = mail.example.test\n"
    if command == "merge":
        assert_merged(apart)
        assert apart.main.queued() == [queue_file("waiting")]
    else:
        assert apart.far.serves()


def test_a_refusal_is_still_a_refusal_with_a_far_server_of_0_3_0(apart, monkeypatch):
    def connect_to_old_server(_server, command, prefix):
        session = DirectSession(apart, command)
        del session.table["abandon_merge"]
        return session

    monkeypatch.setattr(link, "Session", connect_to_old_server)
    for file in apart.main.mount.glob("box/*/cur/*"):
        file.unlink()
    assert exit_code(apart.merge) == ExitCode.REFUSED


def test_a_postfix_that_was_left_without_its_listeners_is_restarted(apart):
    session = apart.connect()
    session.ask(protocol.SURVEY)
    apart.far.failing.add("stop")
    with pytest.raises(Refusal):
        session.ask(protocol.CLOSE)
    assert apart.far.running[POSTFIX] is False
    apart.far.failing.clear()
    session.close()
    assert apart.far.serves()

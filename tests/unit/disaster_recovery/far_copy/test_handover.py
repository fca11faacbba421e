"""A planned takeover, and the ports of a main site whose far server serves."""

import os
import time
from types import SimpleNamespace

import pytest

from hamail.admin.procedure.exit_codes import ExitCode
from hamail.disaster_recovery.far_copy import (
    handover,
    handover_request,
    held_queue,
    keeper,
    link,
    mail_services,
    main_site,
    modes,
    protocol,
)
from hamail.disaster_recovery.far_copy.takeover import FarTakeover
from hamail.services.far import ports
from hamail.system.errors import HamailError
from tests.unit.disaster_recovery.far_copy.handing_over import ON_HOLD, WAITING, LiveMainSite
from tests.unit.disaster_recovery.far_copy.sites import exit_code, queue_file, write


@pytest.fixture
def live(sites, monkeypatch):
    monkeypatch.setattr(main_site, "CONNECT_S", 0)
    monkeypatch.setattr(mail_services, "DRAIN_S", 0)  # The fake Postfix delivers nothing.
    return LiveMainSite(sites, monkeypatch)


def once_closed(live, action):
    def before_turn():
        if live.site.queue.is_held:
            action()

    live.before_turn = before_turn


def take_over_at_once(sites):
    return sites.run(lambda context: FarTakeover(context, at_once=True), sites.far)


def ask_after_boot(live):
    live.sites.main.boot()
    main_site.ask(live.sites.main, link.folder_path(live.store))
    assert live.site.is_closed == live.sites.main.has_rules
    return live.site.is_closed


def test_all_mail_and_the_queue_move_and_the_merge_opens_the_ports(sites, live):
    document = sites.take_over()
    assert (document.is_planned, document.queued_mails) == (True, 2)
    live.assert_handed_over()
    sites.merge()
    assert not sites.main.has_rules and not live.site.is_closed
    assert (sites.main.queued("incoming"), sites.main.queued("hold")) == ([WAITING], [ON_HOLD])


def test_mail_that_is_being_delivered_is_waited_for_and_copied(sites, live):
    accepted = sites.main.queue / "active/C3"
    closed_turns = []

    def deliver_slowly():
        closed_turns.extend([1] * live.site.is_closed)
        if len(closed_turns) == 5 and accepted.exists():
            accepted.unlink()
            sites.main.deliver("bob", "slow")

    write(accepted, queue_file("slow"), 0o700)
    live.before_turn = deliver_slowly
    sites.take_over()
    live.assert_handed_over()
    assert "bob/slow" in sites.far.mails()


def test_the_ports_stay_open_while_the_copy_does_not_catch_up(sites, live):
    def pass_time():
        assert not sites.main.has_rules
        live.skipped_s += handover.PREPARING_S / 5

    live.is_copying = False
    live.before_turn = pass_time
    assert exit_code(sites.take_over) is ExitCode.REFUSED
    live.assert_serves_alone()


def test_a_copy_that_fails_behind_closed_ports_gives_the_takeover_up(sites, live):
    def fail():
        live.is_copying = False
        live.skipped_s += ports.LEASE_S / 2

    once_closed(live, fail)
    assert exit_code(sites.take_over) is ExitCode.REFUSED
    live.assert_serves_alone()
    live.is_copying = True
    live.before_turn = lambda: None
    sites.take_over()
    live.assert_handed_over()


def test_a_damaged_list_of_held_mail_stays_and_its_mail_is_neither_released_nor_moved(sites, live):
    file = link.folder_path(live.store) / held_queue.FILE
    once_closed(live, lambda: file.write_bytes(b"{"))
    assert sites.take_over().queued_mails is None
    sites.merge()
    live.turn()
    assert not live.site.is_closed and not live.facts.error
    assert file.exists() and sorted(sites.main.queued("hold")) == sorted([WAITING, ON_HOLD])


def test_a_main_site_whose_accounts_cannot_be_copied_does_not_hand_over(sites, live):
    live.accounts.error = "the database does not answer"
    assert exit_code(sites.take_over) is ExitCode.REFUSED
    live.assert_serves_alone()


def test_a_main_site_without_nftables_does_not_hand_over(sites, live):
    sites.main.failing.add("nft")
    assert exit_code(sites.take_over) is ExitCode.REFUSED
    live.turn()
    live.assert_serves_alone()


def test_the_main_site_serves_again_if_the_far_server_falls_silent(sites, live):
    once_closed(live, lambda: sites.broken_at.add("begin"))
    assert exit_code(sites.take_over) is ExitCode.REFUSED
    assert live.site.is_closed
    live.skipped_s += ports.LEASE_S
    live.turn()
    live.assert_serves_alone()


def test_ports_that_have_opened_meanwhile_spoil_the_handover(sites, live):
    once_closed(live, lambda: setattr(live, "skipped_s", live.skipped_s + ports.LEASE_S))
    assert exit_code(sites.take_over) is ExitCode.REFUSED
    live.assert_serves_alone()


def test_the_ports_stay_closed_once_the_takeover_is_recorded(sites, live, monkeypatch):
    def fail(*_):
        raise HamailError("it is interrupted")

    with monkeypatch.context() as patch:
        patch.setattr(modes, "serve", fail)
        assert exit_code(sites.take_over) is ExitCode.FAILED
    live.turn()
    sites.run_recovery()
    live.turn()
    live.assert_handed_over()


def test_a_new_copier_finishes_the_handover(sites, live):
    def restart():
        live.restart_copier()
        live.before_turn = lambda: None

    once_closed(live, restart)
    sites.take_over()
    live.assert_handed_over()


@pytest.mark.parametrize("request_name", ["take_queue", "end_queue"])
def test_a_queue_whose_move_breaks_off_arrives_once(sites, live, request_name):
    sites.broken_at.add(request_name)
    assert sites.take_over().queued_mails is None
    sites.broken_at.clear()
    assert sites.take_over().queued_mails == 2
    live.assert_handed_over()


@pytest.mark.parametrize("request_name", ["take_queue", "end_queue"])
def test_a_merge_brings_back_a_queue_whose_move_has_broken_off(sites, live, request_name):
    sites.broken_at.add(request_name)
    sites.take_over()
    sites.merge()
    assert sites.main.queued("hold") == [ON_HOLD] and sorted(sites.main.queued()) == sorted([WAITING, ON_HOLD])


def test_the_queue_that_has_arrived_is_delivered_if_the_main_site_is_lost_before_its_end(sites, live, monkeypatch):
    sites.broken_at.add("end_queue")
    sites.take_over()
    assert not sites.main.queued() and not sites.far.queued()
    monkeypatch.setattr(keeper.Keeper, "_with_history", lambda *_: None)
    keeper.Keeper(sites.state).turn()
    assert not sites.far.queued(), "the main site may still be deleting them"
    monkeypatch.setattr(handover_request, "SILENCE_S", 0)
    keeper.Keeper(sites.state).turn()
    live.assert_handed_over()


def test_the_key_can_neither_begin_a_handover_nor_fill_the_queue_of_a_copy(sites, live):
    with sites.connect() as session:
        ready = protocol.HandoverProgress(id="", stage=protocol.HandoverStage.READY)
        assert not session.ask(protocol.HAND_OVER, ready).handover
        with pytest.raises(HamailError):
            session.ask(protocol.TAKE_QUEUE, {"0.deferred.A1": WAITING})
    live.assert_serves_alone()


def test_a_site_that_has_just_died_is_not_waited_for_any_longer(sites, live):
    live.is_alive = False
    assert not sites.take_over().is_planned and sites.far.serves()


def test_a_site_that_learns_of_a_takeover_closes_and_keeps_its_queue(sites, live):
    assert not take_over_at_once(sites).is_planned and not live.site.is_closed
    live.turn()
    assert sites.main.has_rules and sites.main.queued("deferred") == [WAITING]
    sites.main.has_rules = False  # A firewall has been reloaded.
    live.skipped_s += 10 * ports.LEASE_S
    live.turn()
    assert sites.main.has_rules and live.site.is_closed


@pytest.mark.parametrize("has_taken_over", [False, True])
def test_the_ports_stay_as_they_are_during_a_merge(sites, live, has_taken_over):
    if has_taken_over:
        sites.take_over()
    merge = sites.connect()
    merge.ask(protocol.SURVEY)
    merge.ask(protocol.CLOSE)
    live.turn()
    assert live.site.is_closed == has_taken_over
    merge.close()
    live.turn()
    assert live.site.is_closed == has_taken_over == sites.far.serves()


def test_a_returning_site_is_closed_only_if_the_far_server_says_that_it_serves(sites, live):
    assert not ask_after_boot(live)
    take_over_at_once(sites)
    assert ask_after_boot(live)
    sites.broken_at.add("begin")
    assert not ask_after_boot(live)


def test_removing_a_lost_far_server_opens_the_ports(sites, live):
    sites.take_over()
    sites.broken_at.add("leave")
    sites.remove()
    assert not sites.main.has_rules and not live.site.is_closed


@pytest.mark.parametrize(("silent_s", "uptime_s", "asks"), [(30, 9999, False), (300, 9999, True), (30, 10, True)])
def test_only_a_pair_that_has_been_away_asks_before_its_services_start(
    sites, live, monkeypatch, silent_s, uptime_s, asks
):
    sites.take_over()
    sites.main.boot()
    questions = []
    monkeypatch.setattr(ports, "Host", lambda: sites.main)
    monkeypatch.setattr(ports, "boottime_s", lambda: uptime_s)
    monkeypatch.setattr(ports.processes, "find", lambda _: SimpleNamespace(start_ticks=0))
    monkeypatch.setattr(ports.commands, "run", lambda words, _: questions.append(words))
    os.utime(link.folder_path(live.store) / "ports.json", (time.time() - silent_s,) * 2)
    call = SimpleNamespace(meta=lambda _: "mail", remaining_s=lambda: 100)
    ports.before_services(call, str(sites.main.mount))
    assert (bool(questions), sites.main.has_rules) == (asks, not asks)
    ports.after_services(call)
    assert not sites.main.has_rules

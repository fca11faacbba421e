"""The copier against the far server's real code. dsync is a fake, and `test_copier.py` has the real one."""

import base64
import os
import shutil
import time
from concurrent.futures import wait
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from hamail.admin.far import account_refresh, accounts, changes, copier, dsync, protocol, user_copies
from hamail.admin.far.protocol import StoreRecord
from hamail.admin.ssh.session import Refusal
from hamail.admin.sync.transfer import Transfer
from hamail.core.model.jobs import INCOMPLETE, FarFacts
from hamail.system.errors import HamailError, SetupError
from hamail.system.processes import boottime_s
from hamail.system.programs import Result
from tests.unit.admin.far.sites import write

ONE_MAIL = base64.b64encode(bytes(44) + b"\1\0\0\0" + bytes(4)).decode()
first_refresh = accounts.first_refresh


class Copying:
    def __init__(self, sites, patch):
        sites.add()
        self.sites = sites
        self.errors = {}
        self.copied = []
        self.accounts = Result("accounts", 0)
        self.refreshes = 0
        patch.setattr(changes, "FRESH_NS", 0)
        patch.setattr(changes, "digest", self._digest)
        patch.setattr(changes, "queue_folders", lambda *_: [str(sites.main.queue)])
        patch.setattr(account_refresh, "FILE_FINDERS", {})
        patch.setattr(account_refresh, "programs", SimpleNamespace(run=self._refresh))
        sites.dsync.copy = self._copy
        self.start()

    @staticmethod
    def _digest(paths):
        """File times are too coarse for a quick test."""
        return str([(path, sorted(os.listdir(path)) if os.path.isdir(path) else "") for path in sorted(paths)])

    def start(self):
        self.session = self.sites.connect()
        self.copier = copier.Copier(self.sites.store, "oslo", 2)
        self.copier.connect(self.session)

    def _refresh(self, *_):
        self.refreshes += 1
        return self.accounts

    def _copy(self, name, _user, state):
        assert name in self.copier.accounts.introduced
        self.copied.append((name, bool(state)))
        if name in self.errors:
            raise self.errors[name]
        for mail in self.sites.main.mails():
            if mail.startswith(f"{name}/"):
                self.sites.far.deliver(*mail.split("/"))
        return ONE_MAIL

    def turns(self, count=6):
        for _ in range(count):
            self.copier.turn(self.session)
            wait([*self.copier.copies.running.values(), *filter(None, [self.copier.accounts._running])])
        return self.copier.facts


@pytest.fixture
def copying(sites, monkeypatch):
    made = Copying(sites, monkeypatch)
    assert made.turns(2).good_ms <= 0, "nothing is known to be copied yet"
    assert made.turns().good_ms > 0 and sites.far.mails() == sites.main.mails()
    made.copied.clear()
    return made


def now_ms():
    return boottime_s() * 1000


def test_the_lag_holds_until_a_new_mail_is_copied_and_idle_users_are_left_alone(copying):
    copying.sites.main.deliver("ann", "new")
    delivered_ms = now_ms()
    assert copying.turns(1).good_ms <= delivered_ms
    assert copying.turns().good_ms >= int(delivered_ms) and copying.copied == [("ann", True)]
    assert 0 <= time.time() * 1000 - copying.sites.facts().good_ms < 600_000, "it has the time by its own clock"


def test_a_new_user_holds_the_lag_and_waits_for_the_accounts(copying):
    refreshes = copying.refreshes
    copying.sites.main.deliver("carol", "new")
    delivered_ms = now_ms()
    assert copying.turns(1).good_ms <= delivered_ms and not copying.copied
    copying.turns()
    assert "carol/new" in copying.sites.far.mails() and copying.refreshes == refreshes + 1


def test_mail_in_the_queue_holds_the_lag_or_is_counted(copying):
    write(copying.sites.main.queue / "active/A", b"", 0o700)
    write(copying.sites.main.queue / "hold/B", b"", 0o700)
    os.utime(copying.sites.main.queue / "active/A", (time.time() - 5, time.time() - 5))
    facts = copying.turns()
    assert facts.good_ms < now_ms() - 4000 and facts.queued == 1


@pytest.mark.parametrize(("error", "is_incomplete"), [(HamailError("full"), False), (dsync.SidesDiffer("no"), True)])
def test_a_failing_user_is_named_and_holds_the_lag(copying, monkeypatch, error, is_incomplete):
    copying.errors["ann"] = error
    for user in ("ann", "bob"):
        copying.sites.main.deliver(user, "new")
    delivered_ms = now_ms()
    facts = copying.turns()
    assert facts.error.startswith("ann: ") and facts.good_ms <= delivered_ms
    assert (facts.good_ms == INCOMPLETE) == is_incomplete and "bob/new" in copying.sites.far.mails()
    copying.errors.clear()
    monkeypatch.setattr(user_copies, "boottime_s", lambda: boottime_s() + 100)
    assert not copying.turns().error and "ann/new" in copying.sites.far.mails()


def test_a_failed_comparison_of_an_unchanged_user_is_not_forgotten(copying):
    copying.errors["ann"] = dsync.SidesDiffer("no")
    copying.start()
    assert copying.turns().good_ms == INCOMPLETE and ("ann", False) in copying.copied


def test_failing_accounts_are_named(copying):
    copying.accounts = Result("accounts", 1, stderr="no space")
    copying.copier.accounts.make_due()
    assert "no space" in copying.turns().error


def test_a_store_that_was_set_back_is_incomplete_and_filled_again(copying):
    shutil.rmtree(copying.sites.far.mount / "box")
    write(copying.sites.far.mount / ".hamail-far.json", "{}")
    assert copying.turns(1).good_ms == INCOMPLETE
    assert copying.turns().good_ms > 0 and copying.sites.far.mails() == copying.sites.main.mails()


def test_vanished_mail_is_not_copied_and_stops_everything_if_it_is_most(copying):
    (copying.sites.main.mount / "box/ann/cur/old").unlink()
    copying.turns()
    (copying.sites.main.mount / "box/bob/cur/old").unlink()
    for _ in range(2):
        with pytest.raises(SetupError):
            copying.turns(1)
    assert not copying.copied


def test_mail_without_any_user_is_an_error_and_mail_without_its_user_is_named(copying, monkeypatch):
    users = changes.list_users(copying.sites.store)
    monkeypatch.setattr(changes, "list_users", lambda _: {"ann": users["ann"]})
    copying.start()
    assert copying.turns().ownerless.endswith("box/bob")
    monkeypatch.setattr(changes, "list_users", lambda _: {})
    copying.start()
    with pytest.raises(SetupError):
        copying.turns(1)


def test_nothing_is_copied_after_a_takeover_and_the_state_of_a_merge_is_reported(copying):
    sites = copying.sites
    sites.take_over()
    good_ms = copying.copier.facts.good_ms
    sites.main.deliver("ann", "stranded")
    facts = copying.turns()
    assert (facts.taken_over, facts.good_ms, facts.merge_unfinished, copying.copied) == (True, good_ms, False, [])
    merge = sites.connect()
    merge.ask(protocol.SURVEY)
    merge.ask(protocol.CLOSE)
    facts = copying.turns(1)
    assert facts.closed and facts.merge_unfinished and facts.merge_running
    merge.close()
    facts = copying.turns(1)
    assert facts.merge_unfinished and not (facts.closed or facts.merge_running)
    sites.merge()
    facts = copying.turns()
    assert not (facts.taken_over or facts.merge_unfinished) and copying.copied == [("ann", False)]


@pytest.mark.parametrize("is_serving", [False, True])
def test_a_closed_far_server_of_0_3_0_counts_as_an_unfinished_merge(copying, is_serving):
    copying.sites.forged["report"] = lambda *_: StoreRecord(facts=FarFacts(taken_over=True))
    copying.sites.forged["is_serving"] = lambda: is_serving
    assert copying.turns(1).merge_unfinished != is_serving


def test_the_far_server_cannot_make_the_copy_look_fresh(copying):
    copying.errors["ann"] = HamailError("full")
    copying.sites.main.deliver("ann", "new")
    delivered_ms = now_ms()
    forged = FarFacts(server="rome", good_ms=1 << 50, taken_over=False)
    copying.sites.forged["report"] = lambda _, turn: StoreRecord(turn=turn + 1, heard_ms=1 << 50, facts=forged)
    facts = copying.turns()
    assert facts.server == "oslo" and facts.good_ms <= delivered_ms


def test_a_refusal_makes_the_copy_incomplete_and_a_broken_line_does_not():
    facts = FarFacts(good_ms=5, merge_running=True)
    assert copier.facts_after_error(facts, Refusal("empty")) == FarFacts(good_ms=INCOMPLETE, error="empty")
    assert copier.facts_after_error(facts, OSError("down")) == FarFacts(good_ms=5, error="down")


def test_only_the_set_up_replaces_files_that_may_be_newer_on_the_far_server(sites, monkeypatch):
    pair = Mock(transfer=Transfer(source="n1", target="oslo", groups=["mail"], changes=["a file"]))
    monkeypatch.setattr(accounts, "far_pair", lambda *_: nullcontext(pair))
    monkeypatch.setattr(accounts, "Server", Mock())
    monkeypatch.setattr(accounts, "_send_databases", Mock())
    accounts.refresh(sites.cluster, sites.store, Mock(), settings=False)
    accounts.refresh(sites.cluster, sites.store, Mock(), settings=True)
    first_refresh(sites.cluster, sites.store, Mock())
    assert [call.kwargs["force"] for call in pair.copy.call_args_list] == [False, True]
    assert pair.require_all_compared.call_count == 2


def test_a_changed_sieve_script_needs_a_full_sync(copying):
    write(copying.sites.main.mount / "box/ann/filter.sieve", "keep;")
    copying.turns()
    assert copying.copied == [("ann", False)]


def test_each_user_is_compared_again_after_a_day(copying):
    copying.copier.copies.began_at = 0
    copying.copier.copies.record.users["bob"].compared_at = time.time() - 2 * 86_400
    copying.turns()
    assert copying.copied == [("bob", False)]


def test_the_accounts_are_refreshed_regularly(copying, monkeypatch):
    refreshes = copying.refreshes
    monkeypatch.setattr(account_refresh, "boottime_s", lambda: boottime_s() + 86_400)
    copying.turns()
    assert copying.refreshes == refreshes + 1

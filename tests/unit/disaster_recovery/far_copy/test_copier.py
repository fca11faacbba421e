"""The copier with two real Dovecots. Setting them up takes seconds, so each story has several cases."""

import os
import shutil
import time
from contextlib import contextmanager
from email.message import EmailMessage
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from hamail.core.model.jobs import INCOMPLETE
from hamail.disaster_recovery.far_copy import (
    account_refresh,
    changes,
    copier,
    held_queue,
    keeper,
    link,
    protocol,
    unmerged,
)
from hamail.disaster_recovery.far_copy.history.store import History
from hamail.disaster_recovery.far_copy.plan import make_plan
from hamail.disaster_recovery.far_copy.readiness.periodic_test import RegularTest
from hamail.disaster_recovery.far_copy.state import FarState
from hamail.services.base.setup_host import Machine
from hamail.system import changed_paths
from hamail.system.errors import HamailError
from hamail.system.holds import RESTORE_JOURNAL
from hamail.system.processes import boottime_s
from hamail.system.running_time import DAY_S
from tests.unit.disaster_recovery.backup.room import MOUNT, UID, USERS, WORK, inside, is_2_4
from tests.unit.disaster_recovery.backup.room_commands import fork
from tests.unit.disaster_recovery.far_copy.two_rooms import FAR_DISK, SERVER, UNREACHABLE, TwoRooms
from tests.unit.disaster_recovery.far_copy.usual_server import (
    PUBLIC,
    doveadm_with_input,
    folder_keys,
    only,
    own_tokens,
    save,
    usual_sites,
)
from tests.unit.services.support import sh

pytestmark = [pytest.mark.privileged, pytest.mark.needs("dovecot")]
FAR_MAIL = FAR_DISK / "mail"


def assert_complete(facts):
    assert facts.good_ms > 0 and not (facts.error or facts.waiting or facts.lacking), facts


def take_over(sites):
    sites.far_hamailctl("far", "takeover", "--yes").check()


def all_mail(side, user):
    """Return each mail that a user sees, with all that a mail program knows of it."""
    fields = "mailbox uid guid flags date.received text"
    text = side.doveadm("fetch", "-u", user, fields, "all", "not", "mailbox", "Virtual/*")
    return sorted(text.replace("\\Recent", "").replace(" \n", "\n").split("\f"))


def far_disk_has(text):
    """True if any file of the far server has this text, even in its history."""
    return any(text.encode() in file.read_bytes() for file in FAR_MAIL.rglob("*") if file.is_file())


def work_of_clients(form):
    sites = usual_sites(form)
    main = sites.main
    main.doveadm("mailbox", "create", "-u", "ann", "-s", "Work", "Old")
    for part in ("cur", "new", "tmp"):
        (PUBLIC / ".News" / part).mkdir(parents=True)
    (PUBLIC / ".News/dovecot-acl").write_text("anyone lrwsi\n")
    sh("chown", "-R", f"{UID}:{UID}", PUBLIC)
    for token, folder in (("a", "INBOX"), ("b", "INBOX"), ("c", "Work"), ("d", "Old"), ("news", "Public/News")):
        save(sites, main, "ann", token, folder)
    save(sites, main, "bob", "e")
    assert_complete(sites.settle())
    for turn in range(2):  # The second takeover follows a merge.
        save(sites, main, "ann", f"new{turn}")
        main.doveadm("flags", "add", "-u", "ann", f"\\Seen label{turn}", "mailbox", "INBOX", "all")
        main.doveadm("move", "-u", "ann", "Work", "mailbox", "INBOX", *only("ab"[turn]))
        main.doveadm("mailbox", "rename", "-u", "ann", *(("Old", "Older"), ("Older", "Old"))[turn])
        main.doveadm("expunge", "-u", "ann", "mailbox", "Work", *only("c"))
        main.doveadm("purge", "-u", "ann")
        main.doveadm("acl", "set", "-u", "ann", "Work", "user=bob", "lookup", "read", "write-seen")
        main.doveadm("flags", "add", "-u", "bob", "\\Seen", "mailbox", "Shared/ann/Work", "all")
        (main.home("bob") / ".forward").write_text(f"bob{turn}@example.test\n")
        assert_complete(sites.settle())
        take_over(sites)
        for user in main.users:
            assert all_mail(sites.far, user) == all_mail(main, user)
        assert sites.far.tokens("bob", "mailbox", "Public/News") == ["news"]
        assert (sites.far.home("bob") / ".forward").read_text() == f"bob{turn}@example.test\n"
        save(sites, sites.far, "ann", f"far{turn}")
        sites.hamailctl("far", "merge", "--yes").check()
        assert f"far{turn}" in own_tokens(main, "ann")


@pytest.mark.parametrize("form", ["maildir", "mdbox", pytest.param("sdbox", marks=pytest.mark.slow)])
def test_a_takeover_serves_all_that_clients_have_done(form):
    inside(work_of_clients, form)


def encrypted_apart_and_with_attachments(form):
    attachments = MOUNT / "attachments"
    attachments.mkdir()
    os.chown(attachments, UID, UID)
    prefix = "mail_ext_attachment" if is_2_4() else "mail_attachment"
    with_attachments = f"{prefix}_{'path' if is_2_4() else 'dir'} = {attachments}\n{prefix}_min_size = 1k"
    sites = TwoRooms(form, apart=True, extra=folder_keys() if form == "maildir" else with_attachments)
    message = EmailMessage()
    message.set_content("TOKEN-attached\n")
    message.add_attachment(os.urandom(50_000), maintype="application", subtype="octet-stream")
    for user in sites.main.users:
        doveadm_with_input(sites, sites.main, bytes(message), "save", "-u", user)
    sites.main.doveadm("altmove", "-u", "ann", "all")
    assert_complete(sites.settle())
    assert far_disk_has("TOKEN-attached") == any(attachments.iterdir()) == (form != "maildir")
    take_over(sites)
    for user in sites.main.users:
        assert all_mail(sites.far, user) == all_mail(sites.main, user) != [""]


@pytest.mark.slow
@pytest.mark.parametrize("form", ["maildir", "mdbox", "sdbox"])
def test_encrypted_mail_separate_indexes_and_attachments_are_served(form):
    inside(encrypted_apart_and_with_attachments, form)


@contextmanager
def own_copier(sites):
    """Yield a copier in this process, and its session, with all mail copied."""
    account_refresh.run_accounts = lambda _: ""
    RegularTest.advance = lambda *_: None
    sites.main.fill(2)
    copying = copier.Copier(sites.main.store, SERVER)
    with link.connect(sites.main.store, SERVER) as session:
        copying.connect(session)
        assert_complete(copying.settle(session))
        yield copying, session


def now_ms():
    return int(boottime_s() * 1000)


def turns(is_watched):
    if not is_watched:
        changed_paths.REPORTING_FILE_SYSTEMS = ()
    sites = TwoRooms()
    main = sites.main
    with own_copier(sites) as (copying, session):
        assert copying.follower.is_polling != is_watched

        def turn():
            copying.turn(session)
            return copying.facts

        syncs = copying.facts.syncs
        began_ms = now_ms()
        assert turn().syncs == syncs and copying.facts.good_ms >= began_ms, "idle users cost no state"
        save(sites, main, "ann", "first")
        assert turn().syncs == syncs + 1 and far_disk_has("TOKEN-first")

        USERS.write_text(USERS.read_text() + f"carl::{UID}:{UID}::{main.home('carl')}::\n")
        main.doveadm("reload")
        began_ms = now_ms()
        save(sites, main, "carl", "of_a_new_user")
        assert turn().users == 3 and far_disk_has("TOKEN-of_a_new_user")
        assert copying.facts.good_ms <= began_ms, "the account is not there yet"
        assert copying.settle(session).good_ms > began_ms

        all_users = changes.all_users
        changes.all_users = Mock(side_effect=HamailError("no database"))
        copying.follower.to_copy.make_due()
        save(sites, main, "ann", "without_the_database")
        assert "no database" in turn().error and far_disk_has("TOKEN-without_the_database")
        changes.all_users = all_users

        unmerged.save_unmerged_users(main.store, {"bob": "a reason"})
        save(sites, main, "bob", "of_an_unmerged_user")
        assert "bob" in turn().lacking and not far_disk_has("TOKEN-of_an_unmerged_user")
        unmerged.save_unmerged_users(main.store, {})
        assert not turn().lacking and far_disk_has("TOKEN-of_an_unmerged_user")

        held_list = link.folder_path(main.store) / held_queue.FILE
        held_list.write_bytes(b"{")
        save(sites, main, "ann", "beside_a_damaged_list")
        assert str(held_list) in turn().lacking and far_disk_has("TOKEN-beside_a_damaged_list")
        held_list.unlink()
        assert not turn().lacking

        (MOUNT / RESTORE_JOURNAL).parent.mkdir(exist_ok=True)
        (MOUNT / RESTORE_JOURNAL).touch()
        save(sites, main, "ann", "in_a_restore")
        with pytest.raises(HamailError):
            turn()
        assert not far_disk_has("TOKEN-in_a_restore")


@pytest.mark.parametrize("is_watched", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_one_turn_copies_what_has_changed_unless_it_must_be_left_alone(is_watched):
    inside(turns, is_watched)


def lag():
    sites = TwoRooms()
    queue = WORK / "queue"
    changes.queue_folders = lambda *_: [str(queue)]
    with own_copier(sites) as (copying, session):
        for name in ("active/A", "hold/B"):
            (queue / name).parent.mkdir(parents=True)
            (queue / name).touch(0o700)
            os.utime(queue / name, (time.time() - 50,) * 2)
        facts = copying.settle(session)
        assert facts.good_ms < now_ms() - 49_000 and facts.queued == 1
        shutil.rmtree(queue)
        with pytest.raises(HamailError):
            session.ask(protocol.PREPARE, replace(make_plan(sites.main.store, SERVER, ""), cluster="another"))
    assert sites.settle().good_ms > now_ms() - 49_000
    sites.kill_copier()
    UNREACHABLE.touch()
    assert sites.settle().good_ms == 0, "what was known of the copy still holds"
    UNREACHABLE.unlink()
    assert_complete(sites.settle())
    (FAR_MAIL / ".hamail-far.json").rename(WORK / "record")
    sites.settle()
    assert sites.settle().good_ms == INCOMPLETE
    for name in (".hamail-history", "home"):
        shutil.rmtree(FAR_MAIL / name)
    sites.hamailctl("far", "add", SERVER, "--yes").check()
    assert_complete(sites.settle())
    take_over(sites)
    assert all_mail(sites.far, "ann") == all_mail(sites.main, "ann")


def test_the_lag_counts_the_queue_and_a_lost_far_store_is_no_copy():
    inside(lag)


def on_far_server(sites, work):
    def run():
        sites.far.enter()
        work(FarState(Machine()))

    assert not os.waitpid(fork(run), 0)[1]


def let_days_pass(sites, days):
    def work(state):
        history = History(state.store.mounts)
        history.running_time.tick(at_least_s=history.running_s() + days * DAY_S)
        keeper.Keeper(state).turn()

    on_far_server(sites, work)


def keeping():
    sites = TwoRooms()
    for token in ("deleted", "stays"):
        save(sites, sites.main, "ann", token)
    sites.settle()
    sites.main.doveadm("expunge", "-u", "ann", "mailbox", "INBOX", *only("deleted"))
    sites.settle()
    let_days_pass(sites, 29.9)
    assert far_disk_has("TOKEN-deleted")
    take_over(sites)
    save(sites, sites.far, "ann", "short_lived")
    let_days_pass(sites, 1.2)
    assert not far_disk_has("TOKEN-deleted")
    sites.far.doveadm("expunge", "-u", "ann", "mailbox", "INBOX", *only("short_lived"))
    let_days_pass(sites, 1)
    let_days_pass(sites, 29)
    assert far_disk_has("TOKEN-short_lived"), "the far server keeps the history of its own tree"
    let_days_pass(sites, 2)
    assert not far_disk_has("TOKEN-short_lived") and sites.far.tokens("ann") == ["stays"]


def test_deleted_mail_stays_for_30_days_of_running_time_on_either_side_of_a_takeover():
    inside(keeping)

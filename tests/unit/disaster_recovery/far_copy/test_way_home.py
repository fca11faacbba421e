"""The way home: a test shows beforehand if it is blocked, and a merge keeps and names whatever it cannot bring."""

import os
import shutil
import subprocess
import tarfile
import time
from concurrent.futures import Future
from types import SimpleNamespace

import pytest

from hamail.admin.mail_store import room
from hamail.disaster_recovery.far_copy import changes
from hamail.disaster_recovery.far_copy.dumps import BACKUPS
from hamail.disaster_recovery.far_copy.readiness import merge_trial
from hamail.disaster_recovery.far_copy.readiness.merge_trial import EVERYBODY, MergeTrial
from hamail.services.mail import losses
from tests.unit.disaster_recovery.backup.room import MOUNT, UID, USERS, inside
from tests.unit.disaster_recovery.far_copy.two_rooms import SERVER, UNREACHABLE, TwoRooms
from tests.unit.disaster_recovery.far_copy.usual_server import (
    PUBLIC,
    doveadm_with_input,
    far_losses,
    files_with,
    follow_the_alerts,
    merge,
    own_tokens,
    save,
    take_over,
    usual_sites,
)
from tests.unit.procedures.kit import files_in

MANY = dict.fromkeys(f"user{number}" for number in range(3 * merge_trial.USERS_AT_ONCE))


class Rounds:
    """A regular test whose comparisons end at once, and fail for the `broken` users."""

    def __init__(self, patch):
        self.now_s = 1.0
        self.broken = set()
        self.compared = []
        patch.setattr(merge_trial, "boottime_s", lambda: self.now_s)
        patch.setattr(merge_trial, "ThreadPoolExecutor", lambda _: SimpleNamespace(submit=self._compare))
        self.test = MergeTrial(None, SERVER)

    def _compare(self, _function, _store, _server, users, _budget_s):
        self.compared.append(set(users))
        run = Future()
        run.set_result({name: "bad index" if name in self.broken else "" for name in (EVERYBODY, *users)})
        return run

    def next(self, users=MANY):
        self.now_s += merge_trial.EVERY_S
        for _ in range(2):
            self.test.advance(users)
        return self.test.problems


def test_each_test_takes_a_few_users_and_all_get_their_turn(monkeypatch):
    rounds = Rounds(monkeypatch)
    assert not any([rounds.next() for _ in range(3)])
    assert [len(names) for names in rounds.compared] == [merge_trial.USERS_AT_ONCE] * 3
    assert set().union(*rounds.compared) == MANY.keys()


@pytest.mark.parametrize("name", ["ann", EVERYBODY])
def test_a_failure_counts_once_it_repeats_and_until_it_ends(monkeypatch, name):
    rounds = Rounds(monkeypatch)
    rounds.broken.add(name)
    assert not rounds.next({"ann": None})
    (problem,) = rounds.next(MANY | {"ann": None})
    assert name in problem and "bad index" in problem
    rounds.broken.clear()
    assert not rounds.next(MANY | {"ann": None})


def blocked_for_one_user():
    sites = usual_sites("maildir")
    for user in sites.main.users:
        save(sites, sites.main, user, user)
    sites.settle()
    users = changes.list_users(sites.main.store)

    def failing():
        return [name for name, cause in merge_trial.compare(sites.main.store, SERVER, users, 600).items() if cause]

    before = files_in(sites.far.home("ann"))
    assert failing() == [] and files_in(sites.far.home("ann")) == before
    (sites.main.home("ann") / "mail").chmod(0)
    assert failing() == ["ann"]
    UNREACHABLE.touch()
    assert failing() == [EVERYBODY]


@pytest.mark.slow
def test_a_blocked_way_home_shows_before_a_takeover():
    inside(blocked_for_one_user)


def taken_over(form="maildir", users=("ann", "bob")):
    sites = TwoRooms(form, users)
    for user in users:
        save(sites, sites.main, user, "old")
    sites.settle()
    sites.far_hamailctl("far", "takeover", "--yes").check()
    sites.settle()  # The copier learns of the takeover, as it does when the main site returns.
    return sites


def without_room(form):
    """Bob's far mail would fit onto the disk, but only into the reserve."""
    sites = taken_over(form)
    main, far = sites.main, sites.far
    save(sites, far, "ann", "small")
    large = [f"large{number}" for number in range(3)]
    for token in large:
        save(sites, far, "bob", token, size=2 << 20)
    filler = MOUNT / ".hamail-filler"
    subprocess.run(["fallocate", "-l", str(room.spare_bytes(MOUNT) - (3 << 20)), filler], check=True)

    assert merge(sites, "--dry-run")[1]["warnings"]
    code, result = merge(sites, "--yes")
    assert (code, list(result["unmerged"])) == (1, ["bob"]), result
    assert main.tokens("ann") == ["old", "small"] and not room.is_short(MOUNT)

    code, result = merge(sites, "--yes", "--give-up-unmerged")
    assert (code, result["unmerged"], far_losses()) == (1, {}, {"bob": 3}), result
    save(sites, main, "bob", "later")
    sites.settle()
    assert files_with(far, "bob", "later") and far_losses() == {"bob": 3} and not room.is_short(MOUNT)
    filler.unlink()
    follow_the_alerts(sites)
    assert main.tokens("bob") == [*large, "later", "old"] and not losses.current(MOUNT)
    assert take_over(sites).tokens("bob") == main.tokens("bob")


@pytest.mark.slow
@pytest.mark.parametrize("form", ["maildir", "mdbox"])
def test_a_merge_leaves_the_reserve_and_what_does_not_fit_stays_on_the_far_server(form):
    inside(without_room, form)


def given_up():
    """A far mail of Ann's cannot be read, and Cid has an account only on the far server."""
    sites = taken_over()
    main, far = sites.main, sites.far
    account = f"cid::{UID}:{UID}::{main.home('cid')}::\n"
    far.path(USERS).write_text(USERS.read_text() + account)
    far.run("systemctl", "restart", "dovecot.service")
    for user, token in (("ann", "closed"), ("ann", "good"), ("cid", "first"), ("cid", "second")):
        save(sites, far, user, token)
    files_with(far, "ann", "closed")[0].chmod(0)

    code, result = merge(sites, "--yes", "--give-up-unmerged")
    assert (code, result["unmerged"], far_losses()) == (1, {}, {"ann": 1, "cid": 2}), (result, far_losses())
    save(sites, main, "ann", "later")
    for _ in range(2):
        sites.settle()
        sites.kill_copier()
    assert files_with(far, "ann", "later") and far_losses() == {"ann": 1, "cid": 2}, far_losses()

    sites.keep(days=40)
    USERS.write_text(USERS.read_text() + account)
    main.stop()
    main.start()
    follow_the_alerts(sites)
    assert main.tokens("ann") == ["closed", "good", "later", "old"] and main.tokens("cid") == ["first", "second"]
    assert not losses.current(MOUNT)


@pytest.mark.slow
def test_the_far_mail_of_users_who_are_given_up_can_still_be_restored():
    inside(given_up)


def uncounted():
    sites = taken_over()
    for user in sites.main.users:
        save(sites, sites.far, user, "new")
        (sites.far.home(user) / "mail").chmod(0)
    _, plan = merge(sites, "--dry-run")
    assert plan["mails"] is None and sorted(plan["unmerged"]) == ["ann", "bob"], plan
    assert " 0 " not in sites.hamailctl("far", "merge", "--dry-run").output
    (sites.far.home("bob") / "mail").chmod(0o700)
    code, result = merge(sites, "--yes")
    assert (code, list(result["unmerged"]), sites.main.tokens("bob")) == (1, ["ann"], ["new", "old"]), result


@pytest.mark.slow
def test_a_plan_shows_no_zeros_for_mail_that_it_cannot_count():
    inside(uncounted)


def with_a_closed_folder(side):
    sites = taken_over()
    place = getattr(sites, side)
    doveadm_with_input(sites, place, b"", "mailbox", "create", "-u", "ann", "Shut")
    save(sites, sites.far, "ann", "new")
    (place.home("ann") / "mail/.Shut").chmod(0)
    _, plan = merge(sites, "--dry-run")
    assert list(plan["unmerged"]) == ["ann"] and "Shut" in plan["unmerged"]["ann"], plan
    assert plan["mails"]["added"] == 1, plan


@pytest.mark.slow
@pytest.mark.parametrize("side", ["main", "far"])
def test_a_plan_names_a_folder_that_cannot_be_opened_and_counts_the_others(side):
    inside(with_a_closed_folder, side)


def beyond_the_mailboxes():
    sites = usual_sites("maildir")
    main, far = sites.main, sites.far
    save(sites, main, "ann", "old")
    script = main.home("ann") / "sieve/filter.sieve"
    doveadm_with_input(sites, main, b"keep;", "sieve", "put", "-u", "ann", script.stem)
    sites.settle()
    sites.far_hamailctl("far", "takeover", "--yes").check()
    save(sites, far, "ann", "new")
    assert merge(sites, "--dry-run")[1]["warnings"] == []

    time.sleep(1)  # Dovecot compares the times of scripts in whole seconds.
    for side, text in ((main, b"stop;"), (far, b"discard;")):
        doveadm_with_input(sites, side, text, "sieve", "put", "-u", "ann", script.stem)
    forward = main.home("ann") / ".forward"
    far.path(forward).write_text("ann@elsewhere.test\n")
    far.path(USERS).write_text(USERS.read_text().replace("ann::", "ann:{PLAIN}changed:"))
    board = far.path(PUBLIC) / ".Board"
    for folder in (board, board / "cur", board / "new", board / "tmp"):
        folder.mkdir()
        os.chown(folder, UID, UID)
    shutil.copy(next(far.home("ann").glob("mail/new/*")), board / "new")

    _, plan = merge(sites, "--dry-run")
    assert plan["files_not_merged"] == [str(USERS), str(forward)], plan
    assert all(str(path) in " ".join(plan["warnings"]) for path in (USERS, forward, script, "Public/")), plan
    code, result = merge(sites, "--yes")
    assert (code, result["unmerged"], own_tokens(main, "ann")) == (1, {}, ["new", "old"]), result
    sites.settle()
    sites.keep(days=40)
    assert far_losses() == {"Public/": 1} and not far.path(forward).exists()
    (archive,) = far.path(BACKUPS).glob("far-files-*.tar")
    assert archive.name in " ".join(result["warnings"])
    with tarfile.open(archive) as files:
        assert files.extractfile(str(forward)[1:]).read() == b"ann@elsewhere.test\n"
    follow_the_alerts(sites)
    assert len(main.tokens("ann", "mailbox", "Public/Board")) == 1 and not losses.current(MOUNT)


@pytest.mark.slow
def test_whatever_else_has_changed_on_the_far_server_is_named_and_kept():
    inside(beyond_the_mailboxes)


def switch_off(sites, side, user):
    file = sites.far.path(USERS) if side is sites.far else USERS
    file.write_text("".join(line for line in file.read_text().splitlines(True) if not line.startswith(f"{user}:")))
    side.doveadm("reload")


def suspended(form):
    users = ("here", "there", "both")
    sites = taken_over(form, (*users, "active"))
    main, far = sites.main, sites.far
    accounts = USERS.read_text()
    for user in users:
        save(sites, far, user, "new")
    for side, user in ((main, "here"), (far, "there"), (main, "both"), (far, "both")):
        switch_off(sites, side, user)
    code, result = merge(sites, "--yes")
    assert (code, result["unmerged"], result["mails"]["added"]) == (0, {}, 3), result
    USERS.write_text(accounts)
    main.stop()
    main.start()
    assert [main.tokens(user) for user in users] == [["new", "old"]] * 3


@pytest.mark.slow
@pytest.mark.parametrize("form", ["maildir", "mdbox"])
def test_the_far_mail_of_suspended_accounts_comes_home(form):
    inside(suspended, form)


def second_names():
    """Servers that have come from Courier often keep the names below INBOX as a hidden namespace."""
    alias = "namespace old {\n  prefix = INBOX/\n  separator = /\n  hidden = yes\n  list = no\n}"
    sites = TwoRooms("maildir", ["ann"], extra=alias)
    save(sites, sites.main, "ann", "old")
    sites.settle()
    store = sites.main.store
    assert not merge_trial.describe(merge_trial.compare(store, SERVER, changes.list_users(store), 600))
    sites.far_hamailctl("far", "takeover", "--yes").check()
    save(sites, sites.far, "ann", "new")
    code, result = merge(sites, "--yes")
    assert (code, result["mails"]["added"], sites.main.tokens("ann")) == (0, 1, ["new", "old"]), result


@pytest.mark.slow
def test_the_inbox_is_merged_beside_a_hidden_namespace_below_it():
    inside(second_names)

"""What a search adds, where the mail goes, and what else a restore offers. Dovecot and restic are fakes."""

import shlex
import shutil
from datetime import timedelta
from unittest.mock import Mock

import pytest

from hamail.disaster_recovery.backup.manifest import Manifest
from hamail.disaster_recovery.restore.one_user import backup_files, restore_plan
from hamail.disaster_recovery.restore.one_user.backup_files import File
from hamail.disaster_recovery.restore.one_user.empty_folders import with_empty_folders
from hamail.disaster_recovery.restore.one_user.folder_settings import MailboxLoss
from hamail.disaster_recovery.restore.one_user.restore_request import UserRestoreRequest
from hamail.disaster_recovery.restore.one_user.restore_user import RestoreSeveral
from hamail.disaster_recovery.set_aside.entries import begin_tree
from tests.unit.disaster_recovery.backup.fake_dovecot import folder_path
from tests.unit.disaster_recovery.backup.missing_mail_kit import ALL, files_with, lose, restore
from tests.unit.disaster_recovery.backup.pair import REFUSED, exit_code, failure_of


def back_up(pair, days_ago):
    pair.back_up()
    pair.vault.snapshots[-1].time -= timedelta(days=days_ago)
    return pair.vault.snapshots[-1]


def time_of(snapshot, later_ms=0):
    return round(snapshot.time.timestamp() * 1000) + later_ms


@pytest.fixture
def history(pair):
    """Four backups. The mail "a1" is in the first, "brief" in the second, and "a3" in the first three."""
    pair.deliver("ann", "INBOX", *(f"kept{number}" for number in range(6)))
    snapshots = [back_up(pair, 0.4)]
    pair.deliver("ann", "Work", "brief")
    lose(pair, "a1")
    snapshots.append(back_up(pair, 0.3))
    lose(pair, "brief")
    snapshots.append(back_up(pair, 0.2))
    lose(pair, "a3")
    snapshots.append(back_up(pair, 0.1))
    return snapshots


def last_seen(result):
    return {plan.folder: [seen.origin.name for seen in plan.last_seen] for plan in result.folders if plan.missing}


def test_without_since_older_mail_is_only_offered(pair, history):
    result = restore(pair)
    assert (result.restored, shlex.split(result.search_command)[:4]) == (0, ["hamailctl", "restore", "ann", "--since"])
    assert not {"a1", "brief", "a3"} & pair.mails("ann").keys()


def test_a_search_adds_each_lost_mail_once_and_shows_its_last_backup(pair, history):
    result = restore(pair, since_ms=0)
    first, second, third, _ = (snapshot.id[:8] for snapshot in history)
    assert last_seen(result) == {"INBOX": [first], "Work": [second], "Sent": [third]}
    assert pair.mails("ann").items() >= {"a1": 1, "brief": 1, "a3": 1}.items()
    again = restore(pair, since_ms=0)
    assert (again.restored, again.search_command) == (0, "")


def test_a_search_begins_with_the_last_backup_before_its_time_and_ends_at_the_other(pair, history):
    since_ms = time_of(history[1], later_ms=5000)
    assert last_seen(restore(pair, since_ms=since_ms, at_ms=since_ms)).keys() == {"Work", "Sent"}
    assert restore(pair, since_ms=since_ms).restored == 0


def test_a_mail_that_went_through_the_trash_comes_back_once_and_is_found_in_its_first_folder(pair):
    back_up(pair, 0.3)
    (file,) = files_with(pair, "a3")
    pair.deliver("ann", "Trash", "other")
    moved = file.rename(folder_path(pair.maildir("ann"), "Trash") / "cur" / file.name)
    back_up(pair, 0.2)
    moved.unlink()
    back_up(pair, 0.1)
    assert last_seen(restore(pair, since_ms=0, folder="Sent", to="bob")).keys() == {"Sent"}
    assert last_seen(restore(pair, since_ms=0)).keys() == {"Trash"}
    assert pair.mails("ann")["a3"] == 1


def test_one_call_lists_many_backups_and_one_fetches_the_mail_of_many(pair):
    texts = [f"old{number}" for number in range(6)]
    pair.deliver("ann", "INBOX", *texts, *(f"kept{number}" for number in range(30)))
    for text in texts:
        pair.back_up()
        lose(pair, text)
    pair.restic.calls.clear()
    assert restore(pair, since_ms=0).restored == len(texts)
    assert (pair.restic.commands.count("find"), pair.restic.commands.count("restore")) == (1, 2)


def test_a_search_that_has_no_room_is_refused(pair, history, monkeypatch):
    monkeypatch.setattr(backup_files, "room_in", lambda _: 0)
    assert exit_code(lambda: restore(pair, since_ms=0)) == REFUSED


def test_a_search_follows_a_mailbox_that_has_been_moved(pair, history):
    pair.dovecot.homes["ann"] = pair.dovecot.homes["ann"].rename(pair.mount / "home" / "renamed")
    pair.back_up()
    assert restore(pair, since_ms=0).restored == 3


def test_a_search_finds_a_user_who_has_been_deleted(pair, history):
    shutil.rmtree(pair.dovecot.homes.pop("ann"))
    pair.back_up()
    assert "--since" in failure_of(lambda: restore(pair, to="bob")).hint
    assert restore(pair, since_ms=0, to="bob").restored == len(ALL) + 7


def test_a_newer_incomplete_backup_is_named_only_if_it_has_missing_mail(pair):
    pair.back_up()
    pair.deliver("ann", "INBOX", "newer")
    incomplete = back_up(pair, 0)
    incomplete.tags = ["hamail", "incomplete"]
    assert not restore(pair).warnings
    lose(pair, "newer")
    result = restore(pair)
    assert result.restored == 0 and incomplete.id[:8] in result.warnings[0]
    assert restore(pair, since_ms=0).restored == 1


def test_a_restore_points_to_the_backup_before_a_sharp_drop(pair):
    files = pair.deliver("ann", "INBOX", *map(str, range(30)))
    before = back_up(pair, 0)
    for file in files:
        file.unlink()
    pair.back_up()
    assert before.id[:8] in restore(pair).warnings[0]


@pytest.mark.parametrize(("in_place", "folder"), [(None, "INBOX"), (False, "Restored")])
def test_a_lost_mailbox_comes_back_in_place_unless_that_is_declined(pair, in_place, folder):
    pair.deliver("ann", "Work", "a4")
    pair.back_up()
    shutil.rmtree(pair.maildir("ann"))
    pair.deliver("ann", "INBOX", "newer")
    result = restore(pair, in_place=in_place)
    assert (result.restored, result.is_lost_mailbox) == (4, in_place is None)
    assert (result.into or "INBOX").startswith(folder)
    assert ("Work" in pair.folders("ann")) == (in_place is None)


def test_a_mailbox_that_has_kept_some_mail_is_not_lost(pair):
    pair.deliver("ann", "Work", "a4")
    pair.back_up()
    for folder in ("Work", "Sent"):
        shutil.rmtree(folder_path(pair.maildir("ann"), folder))
    assert restore(pair, folder="Work").into
    assert not restore(pair, in_place=True).into
    assert "Sent" in pair.folders("ann")


def test_the_quota_does_not_stop_a_users_own_mail_from_returning_in_place(pair):
    pair.back_up()
    lose(pair, "a1")
    pair.dovecot.quota = "type=MESSAGE value=9 limit=9"
    assert exit_code(lambda: restore(pair, to="bob", in_place=True)) == REFUSED
    result = restore(pair, in_place=True)
    assert (result.restored, len(result.warnings)) == (1, 1)


def test_another_users_mailbox_never_counts_as_lost(pair, monkeypatch):
    pair.back_up()
    monkeypatch.setattr(restore_plan, "judge_loss", lambda *_: MailboxLoss.LOST)
    assert restore(pair, to="bob").into


def restore_several(pair, *users, show=lambda _: None):
    return pair.run(lambda context: RestoreSeveral(context, UserRestoreRequest(users=users), show))


def test_one_users_problem_does_not_stop_the_others_of_a_domain(pair):
    names = ["a@one.test", "b@one.test", "c@one.test", "d@one.test", "e@two.test"]
    files = [pair.deliver(name, "Work" if name[0] == "b" else "INBOX", "lost", "kept")[0] for name in names]
    pair.back_up()
    for file in files:
        file.unlink()
    pair.deliver("new@one.test", "INBOX", "This user is not in the backup.")
    pair.dovecot.unlistable = {"a@one.test"}
    pair.dovecot.refused_folders = {"Work"}
    shutil.rmtree(pair.dovecot.homes.pop("c@one.test"))
    result = restore_several(pair, "@One.test", "@three.test")
    assert [failure.user for failure in result.failures] == ["@three.test", "a@one.test", "c@one.test"]
    assert [(one.user, one.restored, len(one.lost)) for one in result.mailboxes] == [
        ("b@one.test", 0, 1),
        ("d@one.test", 1, 0),
    ]
    assert "lost" not in pair.mails("e@two.test")


def test_several_mailboxes_get_no_more_than_their_plan_has_shown(pair):
    pair.back_up()
    lose(pair, "a1")
    assert restore_several(pair, "ann", "bob", show=lambda _: lose(pair, "a2")).restored == 1
    assert "a2" not in pair.mails("ann")
    assert exit_code(lambda: restore_several(pair, "nobody", "@nowhere.test")) == REFUSED


@pytest.mark.parametrize(("request_", "meant"), [({"user": "Ann@x.test"}, "ann"), ({"folder": "sent"}, "Sent")])
def test_a_near_miss_is_refused_with_the_name_that_was_meant(pair, request_, meant):
    pair.back_up()
    assert repr(meant) in failure_of(lambda: restore(pair, **request_)).reason


def test_the_empty_folders_that_an_old_restic_does_not_list_are_added():
    spaces = [
        {"mail_driver": "maildir", "mail_path": "/a"},
        {"mail_driver": "mdbox", "mail_path": "/b", "mail_index_path": "/i"},
    ]
    folders = ("/a", "/a/new", "/b/mailboxes")
    listed = frozenset(File(path, "dir", uid=7) for path in folders)
    listed |= {File("/i/mailboxes/Work/dovecot.index.log", "file")}
    complete = with_empty_folders(listed, Mock(namespaces=spaces), Manifest(cluster="", group="", mounts=[]))
    expected = ("/a/cur", "/a/tmp", "/b/mailboxes/Work", "/b/mailboxes/Work/dbox-Mails")
    assert complete - listed == {File(path, "dir", uid=7) for path in expected}


def test_several_mailboxes_get_nothing_without_a_yes(pair):
    pair.back_up()
    lose(pair, "a1")
    request = UserRestoreRequest(users=["ann", "bob"])
    pair.console.confirm = lambda _: False
    assert exit_code(lambda: pair.run(lambda context: RestoreSeveral(context, request, id), yes=False))
    assert "a1" not in pair.mails("ann")


def test_a_server_without_backups_gives_back_what_was_set_aside_but_only_when_asked(pair):
    pair.cluster.configure(pair.bare_source)
    (pair.secrets["n1"] / "backup").unlink()
    entry = begin_tree([pair.mount], "restore --all", {})
    (pair.mount / "home").rename(entry.tree(pair.mount) / "home")
    pair.deliver("ann", "INBOX", "a1")
    assert "--since" in failure_of(lambda: restore(pair)).hint
    assert exit_code(lambda: restore(pair, since_ms=entry.time_ms + 1)) == REFUSED
    result = restore(pair, since_ms=0)
    assert (last_seen(result), result.damage) == ({"INBOX": [entry.name], "Sent": [entry.name]}, "")
    assert pair.mails("ann") == ALL

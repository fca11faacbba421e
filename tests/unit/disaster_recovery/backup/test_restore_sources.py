"""The order of a restore's sources, and when it ends a noted loss. Dovecot and restic are fakes."""

import shutil
from datetime import timedelta

import pytest

from hamail.disaster_recovery import set_aside_reader
from hamail.disaster_recovery.restore.one_user.restore_request import UserRestoreRequest
from hamail.disaster_recovery.restore.one_user.restore_user import RestoreSeveral
from hamail.disaster_recovery.set_aside.entries import begin_tree
from hamail.services.mail import losses
from hamail.system.errors import SetupError
from tests.unit.disaster_recovery.backup.missing_mail_kit import ALL, lose, restore


def set_aside(pair):
    """Copy all homes into a new entry."""
    entry = begin_tree([pair.mount], "restore --all", {})
    shutil.copytree(pair.mount / "home", entry.tree(pair.mount) / "home")
    return entry


def note_loss(pair, kept_in, user="ann"):
    losses.note(pair.mount, losses.Loss(user=user, kept_in=kept_in, cause="its files have vanished"))


def users_with_losses(pair):
    return sorted(loss.user for loss in losses.current(pair.mount))


def test_each_mail_comes_from_the_newest_source_that_has_it(pair):
    pair.deliver("ann", "Work", "a4")
    older = pair.back_up().backup
    pair.vault.snapshots[-1].time -= timedelta(hours=1)
    lose(pair, "a1")
    entry = set_aside(pair)
    lose(pair, "a3")
    newer = pair.back_up().backup
    lose(pair, "a4")
    result = restore(pair, since_ms=0)
    sources = {plan.folder: [seen.origin.name for seen in plan.last_seen] for plan in result.folders}
    assert sources == {"INBOX": [older.short_id], "Sent": [entry.name], "Work": [newer.short_id]}
    assert pair.mails("ann") == ALL | {"a4": 1}


def test_an_unreadable_entry_is_reported_keeps_its_loss_and_holds_up_no_backup(pair, monkeypatch):
    def refuse(*_):
        raise SetupError("the entry is broken")

    pair.back_up()
    note_loss(pair, set_aside(pair).name)
    lose(pair, "a1")
    monkeypatch.setattr(set_aside_reader, "unpack", refuse)
    result = restore(pair, since_ms=0)
    assert (result.restored, len(result.lost), users_with_losses(pair)) == (1, 1, ["ann"])


@pytest.mark.parametrize("source", ["backup", "entry"])
def test_a_lost_home_gets_its_other_files_from_the_source_of_its_mail(pair, source):
    forward = pair.maildir("ann").parent / ".forward"
    forward.write_text("bob\n")
    name = pair.back_up().backup.id if source == "backup" else set_aside(pair).name
    shutil.rmtree(forward.parent)
    result = restore(pair, backup_name=name)
    assert (result.extras.files, forward.read_text(), pair.mails("ann")) == ([str(forward)], "bob\n", ALL)


@pytest.mark.parametrize("lost_texts", [[], ["a1"]], ids=["back already", "missing"])
def test_only_a_restore_of_everything_ends_a_loss_and_only_that_users(pair, lost_texts):
    entry = set_aside(pair)
    note_loss(pair, entry.name)
    note_loss(pair, entry.name, user="bob")
    lose(pair, *lost_texts)
    restore(pair, backup_name=entry.name, folder="Sent")
    assert users_with_losses(pair) == ["ann", "bob"]
    assert restore(pair, backup_name=entry.name).restored == len(lost_texts)
    assert users_with_losses(pair) == ["bob"]


def test_a_loss_stays_if_more_mail_is_missing_than_the_plan_has_shown(pair):
    entry = set_aside(pair)
    note_loss(pair, entry.name)
    lose(pair, "a1")
    request = UserRestoreRequest(users=["ann", "bob"], backup_name=entry.name)
    result = pair.run(lambda context: RestoreSeveral(context, request, lambda _: lose(pair, "a2")))
    assert (result.restored, users_with_losses(pair)) == (1, ["ann"])


def test_the_result_warns_of_a_quota_that_has_filled_during_the_question(pair):
    def fill_quota(plan):
        assert not plan.warnings
        pair.dovecot.quota = "type=MESSAGE value=9 limit=9"

    pair.back_up()
    lose(pair, "a1")
    result = restore(pair, show=fill_quota, in_place=True)
    assert (result.restored, len(result.warnings)) == (1, 1)

"""Which states a takeover serves, with --at and after accidents, and what it adds to them. Dovecot is a fake."""

import errno
import os
import time
from unittest.mock import patch

import pytest

from hamail.admin.procedure.exit_codes import CommandFailed, ExitCode
from hamail.admin.procedure.model import Context
from hamail.disaster_recovery.far_copy import holds, own_tree, protocol
from hamail.disaster_recovery.far_copy.held_mail import Outcome
from hamail.disaster_recovery.far_copy.history import checks
from hamail.disaster_recovery.far_copy.history.format import ATTACHMENTS_UNIT, Hold
from hamail.disaster_recovery.far_copy.history.replay import Replay
from hamail.disaster_recovery.far_copy.history.service import HistoryService
from hamail.disaster_recovery.far_copy.history.tree import Tree, TreeWriter
from hamail.disaster_recovery.far_copy.sending.outbox import name_of
from hamail.disaster_recovery.far_copy.serving import additions
from hamail.disaster_recovery.far_copy.takeover import FarTakeover
from hamail.system.errors import SetupError
from tests.unit.disaster_recovery.far_copy.far_history import ANN, FarHistory, at_hour
from tests.unit.disaster_recovery.far_copy.sites import FAR_ADDRESS, exit_code
from tests.unit.procedures.kit import Console

LOST_ONE = Hold(kind=holds.LOSS, before=1, after=2)
LOST_MOST = Hold(kind=holds.LOSS, before=1, after=2, is_most=True)
PICTURE = f"ab/cd/{'a' * 40}-{'b' * 32}"


@pytest.fixture
def far(sites):
    far = FarHistory(sites)
    far.send_mails(0, ANN, ["a", "b"])
    return far


@pytest.fixture
def added(monkeypatch):
    """Collects the spans that Dovecot would add."""
    spans = []

    def add(_state, _history, _unit, given, _progress):
        spans.extend(span[:3] for span in given)
        return Outcome(1, [])

    monkeypatch.setattr(additions, "_add", add)
    return spans


def take_over(sites, at_ms=None):
    return sites.run(lambda context: FarTakeover(context, at_ms=at_ms), sites.far)


def holds_after_recording(sites, far, unit=ANN):
    with own_tree.recording(sites.state) as recorder:
        recorder.turn()
    return [(hold.kind, hold.before, hold.after) for hold in far.history.newest(unit).label.holds]


@pytest.mark.parametrize("is_deleted", [False, True])
def test_no_later_state_relies_on_an_object_that_was_overwritten_while_it_was_served(sites, far, is_deleted):
    take_over(sites)
    holds_after_recording(sites, far)
    file = far.mount / "box/ann/cur/a:2,"
    before = file.stat()
    with file.open("r+") as opened:
        opened.write("z")
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    if is_deleted:
        file.unlink()
    holds_after_recording(sites, far)
    assert HistoryService(far.history).lacks([name_of(b"a"), name_of(b"b")]) == [name_of(b"a")]


@pytest.mark.parametrize(("errors", "served"), [(1, ["a", "b"]), (2, ["b"])])
def test_a_file_that_cannot_be_placed_is_tried_again_and_then_named_despite_a_kill(sites, far, errors, served):
    far.send_mails(2, ANN, ["b"])
    place, make_own = TreeWriter.place, Tree.make_own
    left = [OSError(errno.EIO, "Input/output error")] * errors

    def failing(writer, path, entry, **options):
        if entry.objects == (name_of(b"a"),) and left:
            raise left.pop()
        place(writer, path, entry, **options)

    def killed(tree):
        make_own(tree)
        raise SetupError("killed")

    with patch.object(TreeWriter, "place", failing), patch.object(Tree, "make_own", killed):
        assert exit_code(lambda: take_over(sites, at_hour(1)))
    take_over(sites)
    assert far.served("ann") == served
    assert additions.load(sites.state).damaged == ({ANN} if served == ["b"] else set())


def test_a_chosen_time_is_served_and_the_newer_states_are_held(sites, far):
    far.send_mails(0, "user/bob", ["x"])
    far.send_mails(2, ANN, ["b", "c"])
    far.send_mails(2, "user/new", ["n"])
    assert take_over(sites, at_hour(1)).at_ms == at_hour(1)
    assert [far.served(owner) for owner in ("ann", "bob", "new")] == [["a", "b"], ["x"], []]
    (far.mount / "box/ann/cur/b:2,").unlink()
    assert holds_after_recording(sites, far) == [(holds.RESTORE, 2, 3)]
    assert far.paths(ANN, 3) == far.paths(ANN, 1), "what a user deletes is not mail of the hold"
    assert holds_after_recording(sites, far, "user/new") and not holds_after_recording(sites, far, "user/bob")
    far.pass_days(40)
    with far.history.locked():
        far.history.expire()
    assert far.numbers(ANN)[0] == 2


@pytest.mark.parametrize(
    "at_ms",
    [at_hour(-1), at_hour(1), round(time.time() + 86_400) * 1000],
    ids=["before the first copy", "expired", "tomorrow"],
)
def test_a_time_that_the_history_lacks_is_refused(sites, far, at_ms):
    far.send_mails(0, "user/bob", ["x"])
    far.send_mails(2, ANN, ["c"])
    far.pass_days(31)
    with far.history.locked():
        far.history.expire()
    before = sites.snapshot()
    assert exit_code(lambda: take_over(sites, at_ms)) == ExitCode.REFUSED
    assert sites.snapshot() == before


def test_a_server_that_serves_cannot_go_back(sites, far):
    far.send_mails(2, ANN, ["c"])
    take_over(sites)
    assert exit_code(lambda: take_over(sites, at_hour(1))) == ExitCode.REFUSED
    assert far.served("ann") == ["c"] and not sites.facts().takeover_unfinished


@pytest.mark.parametrize("finish", [take_over, lambda sites: sites.run_recovery()])
def test_a_takeover_on_a_full_disk_is_finished_with_the_same_states(sites, far, monkeypatch, finish):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    far.send_mails(2, ANN, ["c"])
    with monkeypatch.context() as patch:
        patch.setattr(TreeWriter, "_copy", fail)
        with pytest.raises(CommandFailed) as failure:
            take_over(sites, at_hour(1))
    assert failure.value.code == ExitCode.FAILED and "far prune" in str(failure.value.reasons)
    assert sites.far.serves_nobody()
    far.send_mails(3, ANN, ["d"])  # The copier has not noticed the takeover yet.
    finish(sites)
    assert sites.far.serves() and far.served("ann") == ["a", "b"]
    assert holds_after_recording(sites, far) == [(holds.RESTORE, 3, 4)]


@pytest.mark.parametrize("was_noticed", [False, True])
def test_a_takeover_names_the_user_whose_files_the_history_has_lost(sites, far, was_noticed):
    far.send_mails(0, "user/bob", ["x"])
    far.history.folder.joinpath("objects", name_of(b"a")[:2], name_of(b"a")).write_bytes(b"")
    if was_noticed:
        with Replay(far.history) as replay:
            checks.check_unit(far.history, ANN, replay)
    plan = FarTakeover(Context(cluster=sites.cluster, machine=sites.far, console=Console())).check()
    assert ("ann" in str(plan.warnings)) == was_noticed
    (warning,) = take_over(sites).warnings
    assert "ann" in warning and "bob" not in warning


def test_the_mail_of_a_small_accident_is_added_to_the_newest_state(sites, far, added):
    far.send_mails(1, ANN, ["b", "c"], [LOST_ONE])
    document = take_over(sites)
    assert far.served("ann") == ["b", "c"] and added == [(ANN, 1, 2)]
    assert len(document.accidents) == document.added_mails == 1
    assert additions.served_holds(sites.state) == [(ANN, LOST_ONE)]


def test_after_a_large_accident_the_state_before_it_gets_the_newer_mail(sites, far, added):
    later = Hold(kind=holds.DROP, before=3, after=4, is_most=True)
    far.send_mails(1, ANN, [], [LOST_MOST])
    far.send_mails(2, ANN, ["c"], [LOST_MOST])
    far.send_mails(3, ANN, ["d"], [LOST_MOST, later])
    take_over(sites)
    assert far.served("ann") == ["a", "b"] and added == [(ANN, 4, 1), (ANN, 3, 4)]
    assert holds_after_recording(sites, far) == [(holds.LOSS, 1, 2), (holds.DROP, 3, 4)]


@pytest.mark.parametrize("left", [[], None])
def test_an_emptied_mailbox_is_served_as_it_was(sites, far, added, left):
    far.send_mails(1, ANN, left, [LOST_ONE])
    take_over(sites)
    assert far.served("ann") == ["a", "b"]


@pytest.mark.parametrize("at_ms", [None, at_hour(0.5)])
def test_a_mailbox_that_has_vanished_and_begun_again_is_still_its_user_s(sites, far, added, at_ms):
    far.send_mails(1, ANN, None, [LOST_MOST])
    far.send_mails(2, ANN, ["new"], [LOST_MOST])
    assert not take_over(sites, at_ms).warnings and far.served("ann") == ["a", "b"]


def test_a_settled_accident_is_served_as_it_is(sites, far, added):
    far.send_mails(1, ANN, ["c"], [LOST_MOST])
    far.send_mails(2, ANN, ["c"])
    take_over(sites)
    assert far.served("ann") == ["c"] and not added


@pytest.mark.parametrize("at_ms", [None, at_hour(0.5)])
def test_a_new_user_does_not_get_the_mail_of_a_removed_one(sites, far, added, at_ms):
    drop = Hold(kind=holds.DROP, before=1, after=2, is_most=True)
    far.send_mails(1, ANN, ["c"], [drop])
    far.remove_account(2, ANN, [drop])
    far.send_mails(3, ANN, ["new"], [drop])
    assert "ann" in str(take_over(sites, at_ms).warnings)
    assert far.served("ann") == ([] if at_ms else ["new"]) and not added


@pytest.mark.parametrize(("is_name_used_again", "served"), [(False, ["a", "b"]), (True, [])])
def test_the_mail_of_an_account_that_has_gone_in_a_sharp_drop_is_served_until_its_name_is_used_again(
    sites, far, added, is_name_used_again, served
):
    drop = Hold(kind=holds.DROP, before=1, after=2, is_most=True)
    far.remove_account(1, ANN, [drop])
    if is_name_used_again:
        far.send_mails(2, ANN, None, [drop])
    take_over(sites)
    assert far.served("ann") == served and not added


@pytest.mark.parametrize(("open_holds", "kept"), [([], [2]), ([LOST_ONE], [1, 2])])
def test_no_attachment_expires_while_any_mail_is_held(far, open_holds, kept):
    far.send(0, ATTACHMENTS_UNIT, "parts", {PICTURE: b"picture"})
    far.send(1, ATTACHMENTS_UNIT, "parts", {"other": b"other"})
    far.send_mails(1, ANN, ["a"], open_holds)
    far.pass_days(40)
    with far.history.locked():
        far.history.expire()
    assert far.numbers(ATTACHMENTS_UNIT) == kept


def test_a_mailbox_that_was_empty_for_a_while_keeps_its_past(sites, far):
    far.send_mails(1, ANN, None, [Hold(kind=holds.RESTORE, before=1, after=2)])
    far.send_mails(2, ANN, ["a", "b", "c"])
    take_over(sites, at_hour(0.5))
    assert far.served("ann") == ["a", "b"]


def test_an_older_state_is_not_mixed_into_a_mailbox_that_another_unit_has_now(sites, far, added):
    far.send_mails(1, ANN, None, [LOST_MOST])
    far.send(2, "user/bob", "box/ann", {"cur/x:2,": b"x"})
    take_over(sites)
    assert far.served("ann") == ["x"]


@pytest.mark.parametrize("at_ms", [None, at_hour(0.5)])
def test_a_new_user_does_not_get_the_mail_that_once_lay_in_their_folder(sites, far, added, at_ms):
    unit = "ownerless/bob"
    far.send_mails(0, unit, ["old"])
    far.send_mails(1, unit, None, [Hold(kind=holds.UNMERGED, before=1, after=2)])
    far.send_mails(2, "user/bob", ["new"])
    assert "bob" in str(take_over(sites, at_ms).warnings)
    assert far.served("bob") == ([] if at_ms else ["new"])


def test_a_new_user_does_not_get_the_mail_that_a_renamed_one_has_lost(sites, far, added):
    far.send_mails(1, ANN, ["a"], [LOST_ONE])
    far.remove_account(2, ANN, [LOST_ONE])
    far.send_mails(3, ANN, ["new"], [LOST_ONE])
    assert "ann" in str(take_over(sites).warnings)
    assert far.served("ann") == ["new"] and not added


@pytest.mark.parametrize("hold", [LOST_ONE, LOST_MOST])
def test_mail_without_a_user_is_put_back_as_files(sites, far, hold):
    unit = "ownerless/old"
    far.send_mails(0, unit, ["kept", "lost", "overwritten"])
    far.send(1, unit, "box/old", {"cur/kept:2,S": b"kept", "cur/overwritten:2,": b"garbage"}, [hold])
    far.send(2, unit, "box/old", {"cur/kept:2,S": b"kept", "cur/overwritten:2,": b"garbage", "cur/n:2,": b"n"}, [hold])
    take_over(sites)
    assert far.served("old") == ["kept", "lost", "n", "overwritten"]


@pytest.mark.parametrize("damaged", [{}, {PICTURE: b"garbage"}])
@pytest.mark.parametrize("reason", ["their own hold", "an older mailbox", "a chosen time"])
def test_the_attachments_of_served_mail_are_there(sites, far, added, reason, damaged):
    newer = {PICTURE.replace("b" * 32, "c" * 32): b"newer"}
    far.send(0, ATTACHMENTS_UNIT, "parts", {PICTURE: b"picture"})
    far.send(1, ATTACHMENTS_UNIT, "parts", damaged | newer, [LOST_ONE] if reason == "their own hold" else [])
    far.send_mails(1, ANN, ["c"], [LOST_MOST] if reason == "an older mailbox" else [])
    take_over(sites, at_hour(0.5) if reason == "a chosen time" else None)
    assert sorted(file.read_bytes() for file in far.mount.glob("parts/ab/cd/*")) == [b"newer", b"picture"]


def test_mail_that_cannot_be_added_is_named_and_held_and_can_be_tried_again(sites, far, added, monkeypatch):
    def fail(*_):
        assert sites.far.serves() and sites.zone.addresses == [FAR_ADDRESS], "the names do not wait for this"
        raise SetupError("no room")

    far.send_mails(1, ANN, ["c"], [LOST_MOST])
    with monkeypatch.context() as patch:
        patch.setattr(additions, "_add", fail)
        (warning,) = take_over(sites).warnings
    assert "ann" in warning and not additions.served_holds(sites.state)
    assert (holds.RESTORE, 2, 3) in holds_after_recording(sites, far)
    assert not take_over(sites).warnings and added == [(ANN, 2, 1)]
    assert holds_after_recording(sites, far) == [(holds.LOSS, 1, 2)]


def test_the_recovery_adds_the_mail_even_if_the_names_cannot_move(sites, far, added):
    far.send_mails(1, ANN, ["b"], [LOST_ONE])
    sites.zone.is_reachable = False
    assert exit_code(lambda: take_over(sites)) == ExitCode.FAILED and not added
    assert exit_code(sites.run_recovery) != ExitCode.DONE
    assert added == [(ANN, 1, 2)]


def test_a_takeover_that_ends_a_merge_adds_the_mail_to_the_tree_as_it_is(sites, far, added):
    far.send_mails(1, ANN, ["c"], [LOST_MOST])
    session = sites.connect()
    session.ask(protocol.SURVEY)
    take_over(sites)
    assert far.served("ann") == ["c"] and added == [(ANN, 1, 2)]


def test_nothing_is_added_while_a_merge_runs(sites, far, added):
    far.send_mails(1, ANN, ["b"], [LOST_ONE])
    sites.zone.is_reachable = False
    exit_code(lambda: take_over(sites))
    with sites.connect() as session:
        session.ask(protocol.SURVEY)
        assert not additions.add_next(sites.state) and not added


def test_a_server_that_reopens_after_a_merge_gets_nothing_again(sites, far, added):
    far.send_mails(0, "ownerless/old", ["lost", "other"])
    far.send_mails(1, "ownerless/old", ["other"], [LOST_ONE])
    take_over(sites)
    (far.mount / "box/old/cur/lost:2,").unlink()
    with sites.connect() as session:
        session.ask(protocol.SURVEY)
        session.ask(protocol.CLOSE)
    assert sites.far.serves() and far.served("old") == ["other"]

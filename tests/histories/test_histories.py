"""A short run with fixed seeds, and the proof that the ledger notices each kind of loss."""

import pytest

from tests.histories import faults, rooms
from tests.unit.admin.backup.room import inside

# These seeds cover each mail format with each of Debian's releases. CI plays one for each format.
SEEDS = [0, 2, 4, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 3, 5))]


def deliver(user):
    return ("deliver", {"user": user, "folder": "INBOX", "stray": False})


def lose_file(site):
    return ("lose_files", {"site": site, "user": "ann", "kind": "a file", "pick": 0})


BACK_UP = ("back_up", {"tested": False, "kill_at": None})
RESTORE_ALL = ("restore_all", {"pick": 0, "exact": False, "kill_at": None})
COPY = ("copy", {"limit_s": None})
CHANGE_SITES = ("change_sites", {"kill_at": None})
FLIP_BIT = ("flip_bit_in_mailbox", {"user": "ann"})
# For each fault, the shortest history that shows it, and the rule that is then broken.
SCRIPTS = {
    "newer-mail-is-left-behind": ([BACK_UP, deliver("ann"), RESTORE_ALL], "missing"),
    "damage-stops-a-restore": ([BACK_UP, FLIP_BIT, lose_file("main"), RESTORE_ALL], "command failed"),
    "a-merge-follows-losses": ([lose_file("far"), CHANGE_SITES, CHANGE_SITES], "missing"),
    "the-copier-follows-losses": ([lose_file("main"), COPY], "not restored"),
    "far-files-are-not-watched": ([lose_file("far"), COPY], "false green"),
    "uids-are-not-raised": ([deliver("ann"), CHANGE_SITES, deliver("ann")], "UID reused"),
}


@pytest.mark.parametrize("seed", SEEDS)
def test_a_random_history_breaks_no_rule(seed):
    (outcome,) = inside(rooms.play_seeds, [seed], "", suite=rooms.suite_of(seed), timeout_s=1800)
    assert not outcome["rule"], outcome["log"]
    assert len(outcome["steps"]) >= 20


def test_the_shortest_histories_break_no_rule():
    for outcome in inside(rooms.play_scripts, "maildir", [steps for steps, _ in SCRIPTS.values()]):
        assert not outcome["rule"], outcome["log"]


@pytest.mark.parametrize("form", ["mdbox", "sdbox"])
def test_neither_a_restore_nor_a_merge_doubles_the_mail_that_a_lost_index_hides(form):
    restore = ("restore_user", {"user": "ann", "pick": 0, "in_place": True, "kill_at": None})
    lose_indexes = ("lose_files", {"site": "main", "user": "ann", "kind": "all indexes", "pick": 0})
    lose_file = ("lose_files", {"site": "main", "user": "ann", "kind": "a file", "pick": 0})  # Dovecot then rebuilds.
    scripts = [[BACK_UP, lose_indexes, restore], [lose_indexes, CHANGE_SITES, CHANGE_SITES, lose_file]]
    for outcome in inside(rooms.play_scripts, form, scripts):
        assert not outcome["rule"], outcome["log"]


@pytest.mark.slow
@pytest.mark.parametrize("fault", faults.FAULTS)
def test_the_ledger_notices_when_a_safeguard_is_missing(fault):
    steps, rule = SCRIPTS[fault]
    (outcome,) = inside(rooms.play_scripts, "maildir", [steps], fault)
    assert outcome["rule"] == rule, outcome["log"]

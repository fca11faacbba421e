"""A short run with fixed seeds, and the proof that the ledger notices each kind of loss."""

from collections import Counter

import pytest

from tests.histories import faults, rooms, steps
from tests.histories.scripts import (
    BACK_UP,
    CHANGE_SITES,
    CHANGES_AFTER_TAKEOVER,
    CHANGES_BESIDE_A_RESTORE,
    COPY,
    GIVING_UP_AFTER_EXACT_RESTORE,
    LOST_MAILBOX,
    RESTORE_ANN,
    RESTORE_EXACTLY,
    SCRIPTS,
    lose,
)
from tests.histories.setups import Setup, setup_of

# These seeds cover each mail format with each of Debian's releases. CI plays one for each format.
SEEDS = [0, 2, 4, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 3, 5))]


@pytest.mark.parametrize("seed", SEEDS)
def test_a_random_history_breaks_no_rule(seed):
    (outcome,) = rooms.play_seeds([seed])
    assert not outcome["rule"], outcome["log"]
    assert len(outcome["steps"]) >= steps.STEPS


def test_a_hundred_seeds_have_each_set_up_and_each_step_often():
    counts = Counter()
    for seed in range(100):
        counts.update(setup_of(seed).traits())
        counts.update({name for name, _ in steps.steps_of(seed, setup_of(seed))})
    kinds = [*steps.BY_USERS, *steps.WITH_PLUGINS, *steps.WITH_SMALL_DISK, *steps.REPEATABLE, *steps.OTHERS]
    traits = Setup(has_plugins=True, has_small_disk=True, lists_only_some=True).traits()
    assert [name for name in [*traits, *(kind.name for kind in kinds)] if counts[name] < 15] == []


@pytest.mark.slow
@pytest.mark.parametrize("setup", dict.fromkeys(script.setup for script in SCRIPTS.values()), ids=Setup.describe)
def test_the_shortest_histories_break_no_rule(setup):
    for outcome in rooms.play_scripts(setup, [script.steps for script in SCRIPTS.values() if script.setup == setup]):
        assert not outcome["rule"], outcome["log"]


@pytest.mark.slow
def test_the_newest_mail_of_a_lost_mailbox_outlasts_a_month_and_the_disk():
    (outcome,) = rooms.play_scripts(Setup(), [LOST_MAILBOX])
    assert not outcome["rule"], outcome["log"]


@pytest.mark.slow
def test_mail_that_a_merge_has_given_up_stays_safe_also_after_an_exact_restore():
    (outcome,) = rooms.play_scripts(Setup(), [GIVING_UP_AFTER_EXACT_RESTORE])
    assert not outcome["rule"], outcome["log"]


@pytest.mark.slow
def test_a_loss_after_a_merge_is_not_taken_for_the_work_of_an_earlier_exact_restore():
    script = [BACK_UP, RESTORE_EXACTLY, CHANGE_SITES, CHANGE_SITES, lose("main", "a file"), COPY]
    (outcome,) = rooms.play_scripts(Setup(), [script])
    assert not outcome["rule"], outcome["log"]


@pytest.mark.slow
def test_a_merge_brings_home_what_users_have_changed_besides_their_mail():
    scripts = [CHANGES_AFTER_TAKEOVER, CHANGES_BESIDE_A_RESTORE]
    for outcome in rooms.play_scripts(Setup(suite="trixie", has_plugins=True), scripts):
        assert not outcome["rule"], outcome["log"]


@pytest.mark.parametrize("form", ["mdbox", "sdbox"])
def test_neither_a_restore_nor_a_merge_doubles_the_mail_that_a_lost_index_hides(form):
    lose_indexes = lose("main", "all indexes")
    lose_file = lose("main", "a file")  # Dovecot then rebuilds.
    scripts = [[BACK_UP, lose_indexes, RESTORE_ANN], [lose_indexes, CHANGE_SITES, CHANGE_SITES, lose_file]]
    for outcome in rooms.play_scripts(Setup(form=form), scripts):
        assert not outcome["rule"], outcome["log"]


@pytest.mark.slow
@pytest.mark.parametrize("fault", faults.FAULTS)
def test_the_ledger_notices_when_a_safeguard_is_missing(fault):
    script = SCRIPTS[fault]
    (outcome,) = rooms.play_scripts(script.setup, [script.steps], fault)
    assert outcome["rule"] == script.rule, outcome["log"]

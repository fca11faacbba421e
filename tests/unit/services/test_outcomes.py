"""The decision whether a path of mail is broken."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hamail.services.base.outcomes import Attempt, Trial, failures_since_success, is_broken, parties_needed

SERVED = Attempt(0)
SPAM = Attempt(0, "554 5.7.1 Rejected")


def failing(*pairs):
    return [Attempt(at_s, "451", party, mail) for at_s, (party, mail) in enumerate(pairs)]


@pytest.mark.parametrize(
    ("failures", "trial", "has_flaw", "broken"),
    [
        ([], Trial.UNCLEAR, False, False),
        ([], Trial.FAILED, False, True),
        ([], Trial.REFUSED, False, False),
        ([], Trial.UNCLEAR, True, False),
        ([], Trial.SILENT, False, True),
        ([SPAM], Trial.REFUSED, False, True),
        ([SPAM], Trial.PASSED, True, True),
        ([SPAM], Trial.PASSED, False, False),
        (failing("a1", "b2", "a3"), Trial.UNCLEAR, False, True),
        (failing("a1", "a2", "a3"), Trial.UNCLEAR, False, False),
        (failing("a1", "b1", "c1"), Trial.UNCLEAR, False, False),
        (failing("a1", "b2", "a1", "b2"), Trial.UNCLEAR, False, False),
    ],
)
def test_two_independent_signs_must_agree(failures, trial, has_flaw, broken):
    assert is_broken(failures, trial, has_flaw=has_flaw) == broken


def test_an_only_user_stands_for_all_but_one_of_several_does_not():
    failures = failing("a1", "a2", "a3")
    assert [is_broken(failures, parties_min=parties_needed(known)) for known in (0, 1, 2)] == [False, True, False]


@pytest.mark.slow
@given(st.lists(st.builds(SPAM._replace, error=st.text(min_size=1), mail=st.text(), step=st.text())))
def test_no_amount_of_what_strangers_can_cause_is_an_outage(attempts):
    assert not is_broken(failures_since_success(attempts), Trial.PASSED)
    assert not is_broken(failures_since_success(attempts), Trial.UNCLEAR, parties_min=1)


def test_a_success_ends_the_earlier_failures():
    later = failing("c4")
    assert failures_since_success([*failing("a1", "b2", "a3"), SERVED, *later]) == later


def test_a_flood_neither_fills_the_memory_nor_pushes_out_other_failures():
    flood = [SPAM._replace(mail=str(number)) for number in range(1000)] + failing(*(("a", str(n)) for n in range(1000)))
    kept = failures_since_success([*failing("bx"), *flood])
    assert len(kept) < 10 and is_broken(kept)

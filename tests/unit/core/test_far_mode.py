"""A far server's mode is derived from the flags that all releases send."""

import msgspec
import pytest

from hamail.core.model.jobs import FarFacts, FarMode

REPORTS = [
    ({}, FarMode.UNKNOWN),
    ({"taken_over": False, "closed": False}, FarMode.COPY),
    ({"taken_over": False, "closed": False, "takeover_unfinished": True}, FarMode.COPY_IN_TAKEOVER),
    ({"taken_over": True, "closed": True, "takeover_unfinished": True}, FarMode.CLOSED_IN_TAKEOVER),
    ({"taken_over": True, "closed": False, "takeover_unfinished": True}, FarMode.SERVING_IN_TAKEOVER),
    ({"taken_over": True, "closed": False}, FarMode.SERVING),
    ({"taken_over": True, "closed": False, "merge_unfinished": True}, FarMode.SERVING),
    ({"taken_over": True}, FarMode.SERVING),
    ({"taken_over": True, "closed": True, "merge_unfinished": True}, FarMode.CLOSED_IN_MERGE),
]


@pytest.mark.parametrize(("flags", "mode"), REPORTS)
def test_the_mode_agrees_with_the_flags_of_a_report(flags, mode):
    facts = msgspec.convert(flags, FarFacts)
    assert facts.mode is mode
    assert mode.has_taken_over == flags.get("taken_over", False)
    assert mode.is_closed == flags.get("closed", False)
    assert mode.is_in_takeover == flags.get("takeover_unfinished", False)
    assert mode.serves == (mode.has_taken_over and not mode.is_closed)
    assert flags.items() <= msgspec.to_builtins(facts).items()

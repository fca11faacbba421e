"""doctor does not call a backup in order that lacks mail, is damaged or follows a drop."""

from types import SimpleNamespace

import pytest

from hamail.core.model.jobs import BackupFacts, JobView
from hamail.services.backup.verdict_checks import check_complete


@pytest.mark.parametrize(
    ("facts", "verdicts"),
    [
        ({}, ["ok"]),
        ({"good_ms": 0}, ["unknown"]),
        ({"lacking": "x"}, ["fail"]),
        ({"damage": "x", "test_error": "x"}, ["fail"]),
        ({"test_error": "x", "drop": "x"}, ["fail", "warn"]),
    ],
)
def test_verdicts(facts, verdicts):
    backup = BackupFacts(**{"every_ms": 1, "expected_ms": 1, "good_ms": 1} | facts)
    status = SimpleNamespace(jobs=[JobView(group="mail", resource="backup", backup=backup)])
    assert [result.verdict for result in check_complete.judge(SimpleNamespace(status=status))] == verdicts

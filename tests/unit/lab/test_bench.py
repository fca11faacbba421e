"""The bench reports what has gone wrong, and goes on."""

import io
from pathlib import Path

import pytest
from rich.console import Console

from tests.lab import bench
from tests.lab.bench_costs import Meter
from tests.lab.lab import LabError


def test_an_error_with_brackets_is_shown_as_it_is(tmp_path: Path) -> None:
    said, out, results = "[groups.mail] cannot mount [/dev/lun]", io.StringIO(), bench.Results("default")

    def fail(_: bench.Results) -> None:
        raise LabError(said)

    run = bench.Bench(Meter(None, tmp_path, 1, 1.0), Console(file=out, width=200))
    with run.log:
        run._attempt(results, "groups", fail)
    assert said in out.getvalue()
    assert results.problems == [f"groups: {said}"]


@pytest.mark.parametrize("role", ["active", "spare"])
def test_a_daemon_that_wakes_as_often_as_the_first_release_fails(role: str) -> None:
    results = bench.Results("default", figures={f"idle {role} node, wake-ups/s": 62})
    assert [check.passed for check in bench.checks(results, [], False)] == [False]


@pytest.mark.parametrize("slowness", [1, 10])
def test_outages_are_judged_by_their_ratio_on_any_hardware(slowness: int) -> None:
    def measured(name: str, smtp_ms: int, imap_ms: int) -> bench.Results:
        figures = {"power cut, SMTP outage, ms": smtp_ms * slowness, "power cut, IMAP outage, ms": imap_ms * slowness}
        return bench.Results(name, figures=figures)

    both = {"fast": measured("fast", 600, 600), "keepalived-tuned": measured("keepalived-tuned", 1000, 500)}
    assert [check.passed for check in bench.ratios(both)] == [True, False]
    assert bench.ratios({"fast": both["fast"]}) == []

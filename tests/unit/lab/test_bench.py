"""What the bench measures, when it fails, and how it judges goals."""

import asyncio
import io
import json
import math
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from rich.console import Console

from tests.lab import bench, bench_results, bench_switchover, imap_crowd
from tests.lab.bench_clients import Seen
from tests.lab.bench_costs import Meter, require_safe
from tests.lab.bench_results import (
    CUT,
    GOALS,
    HELD,
    KEEPALIVED,
    PACEMAKER,
    PSS,
    SWITCHOVER,
    Accepted,
    MoreThan,
    Results,
    goals_met,
    has_regressed,
    longest_answered_wait,
    longest_wait,
    new_mail,
    noticed,
    outage,
    refused,
    released_name,
)
from tests.lab.evidence import Evidence
from tests.lab.intervals import Hold
from tests.lab.lab import LabError
from tests.lab.probe import TIMEOUT, Attempt
from tests.soak import load
from tests.soak.history import History
from tests.soak.load import Ending

MS = 1_000_000
SECOND = 1000 * MS
CPU = "idle active node, CPU s/min"
OLD_DEFAULT = released_name("default", "0.3.0")
CUT_OFF = "all busy switchovers, SMTP senders, cut off"
USUAL_MS = [900, 950, 1000, 1050, 1100]


def step(subject: str, figure: str, *values: float, error: str = "") -> bench.Step:
    def measure(_meter: object) -> Iterator[tuple[str, float]]:
        yield from ((figure, value) for value in values)
        if error:
            raise LabError(error)

    return bench.Step(subject, "part", measure)


def run(folder: Path, *steps: bench.Step) -> tuple[bool, str]:
    output = io.StringIO()
    options = bench.arguments(["--out", str(folder / "bench.json"), "--release", "0.3.0", "--lab", "unused"])
    return bench.Bench(options, Console(file=output, width=200)).run(list(steps)), output.getvalue()


def test_a_missed_goal_passes_and_a_regression_fails(tmp_path: Path) -> None:
    assert run(tmp_path, step("shared-physical", outage(CUT, "smtp"), 9000))[0]
    assert not run(tmp_path, step(OLD_DEFAULT, PSS, 40), step("default", PSS, 50))[0]


@pytest.mark.parametrize(
    ("figure", "release", "now", "passes", "is_reason_shown"),
    [
        pytest.param(PSS, "0.3.0", 50, True, False, id="no regression"),
        pytest.param(PSS, "0.3.0", 60, True, True, id="at the bound"),
        pytest.param(PSS, "0.3.0", 61, False, False, id="beyond the bound"),
        pytest.param(PSS, "0.4.0", 60, False, False, id="against another release"),
        pytest.param(CPU, "0.3.0", 60, False, False, id="of another figure"),
    ],
)
def test_an_accepted_regression_is_shown_and_passes_within_its_bound(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    figure: str,
    release: str,
    now: float,
    passes: bool,
    is_reason_shown: bool,
) -> None:
    accepted = Accepted(figure, release, bound=1.2, reason="worthwhile")
    monkeypatch.setattr(bench_results, "ACCEPTED", (accepted,))
    passed, output = run(tmp_path, step(OLD_DEFAULT, PSS, 50), step("default", PSS, now))
    assert passed is passes
    assert (accepted.reason in output) is is_reason_shown


def test_regressions_are_accepted_only_against_releases_that_the_bench_knows() -> None:
    assert {accepted.release for accepted in bench_results.ACCEPTED} <= set(bench.VERSIONS)


@pytest.mark.parametrize("subject", ["default", OLD_DEFAULT, KEEPALIVED])
def test_a_failed_step_fails_the_bench_which_still_continues(tmp_path: Path, subject: str) -> None:
    error = "[groups.mail] cannot mount [/dev/lun]"
    passed, output = run(tmp_path, step(subject, CPU, error=error), step("fast", HELD, 1, 2, 9))
    assert not passed and error in output
    saved = json.loads((tmp_path / "bench.json").read_text())
    assert saved["fast"] == {"figures": {HELD: 2}, "samples": {HELD: [1, 2, 9]}, "problems": []}


@pytest.mark.parametrize("subject", [OLD_DEFAULT, "default"])
def test_a_step_that_fails_is_not_tried_again(tmp_path: Path, subject: str) -> None:
    measure = Mock(side_effect=[LabError("extra07"), [(HELD, 1)]])
    passed, output = run(tmp_path, bench.Step(subject, "part", measure, is_released=subject == OLD_DEFAULT))
    assert not passed
    assert "extra07" in output


@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_a_figure_without_a_value_fails(tmp_path: Path, value: float) -> None:
    assert not run(tmp_path, step("default", HELD, 500, 500, value))[0]


@pytest.mark.parametrize(
    ("figure", "now", "released", "expected"),
    [
        (HELD, [1300] * 5, USUAL_MS, True),
        (HELD, [1020, 1300, 1300, 1300, 1300], USUAL_MS, True),
        (HELD, [1150] * 5, USUAL_MS, False),
        (HELD, [900, 950, 1300, 5000, 5000], USUAL_MS, False),
        (HELD, [40] * 5, [15] * 5, False),
        (HELD, [5000], [1000], None),
        (longest_wait(CUT), [MoreThan(15_000)] * 5, USUAL_MS, None),
        (noticed(CUT), [MoreThan(10_000)] * 5, USUAL_MS, True),
        (CPU, [1.25], [1], False),
        (CPU, [1.35], [1], True),
        (PSS, [62], [61], False),
        (PSS, [65], [61], True),
        (CUT_OFF, [5], [0], True),
        (CUT_OFF, [5], [3], False),
        ("restart of hamaild, old events logged", [1], [0], True),
        (f"SMTP senders, {Ending.DISMISSED}", [30], [0], None),
    ],
)
def test_noise_is_no_regression(figure: str, now: list[float], released: list[float], expected: bool | None) -> None:
    assert has_regressed(figure, now, released) is expected


@pytest.mark.parametrize("slowness", [1, 10])
def test_goals_are_ratios_of_medians_on_any_hardware_and_need_both_sides(slowness: int) -> None:
    smtp = outage(CUT, "smtp")
    samples = {"fast": [440, 450, 2000], KEEPALIVED: [350, 350, 900], PACEMAKER: [100, 950, 950]}
    measured = {name: Results(name, {smtp: [ms * slowness for ms in runs]}) for name, runs in samples.items()}
    assert {goal.peer: is_met for goal, is_met in goals_met(measured).items()} == {PACEMAKER: True, KEEPALIVED: False}
    assert goals_met({"fast": measured["fast"]}) == {}


@pytest.mark.parametrize(("figure", "bad"), [(refused(SWITCHOVER, "smtp"), 1), (noticed(CUT), MoreThan(10_000))])
def test_one_refused_or_stranded_client_misses_its_goal(figure: str, bad: float) -> None:
    assert list(goals_met({"fast": Results("fast", {figure: [0, 0, 0]})}).values()) == [True]
    assert list(goals_met({"fast": Results("fast", {figure: [0, bad, 0]})}).values()) == [False]


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ([100, 200, MoreThan(9000)], 200),
        ([100, MoreThan(9000)], {"more_than": 4550}),
        ([100, MoreThan(9000), MoreThan(9000)], {"more_than": 9000}),
    ],
)
def test_a_client_that_gave_up_is_saved_as_a_bound(tmp_path: Path, values: list[float], expected: object) -> None:
    assert run(tmp_path, step(KEEPALIVED, new_mail(CUT), *values))[0]
    saved = json.loads((tmp_path / "bench.json").read_text())[KEEPALIVED]
    assert saved["figures"] == {new_mail(CUT): expected}
    assert saved["samples"][new_mail(CUT)][-1] == {"more_than": 9000}


@pytest.mark.parametrize("words", [[], ["--parts", "goals"]])
def test_every_goal_is_measured(words: list[str]) -> None:
    subjects = {one.subject for one in bench.steps(bench.arguments(words))}
    assert subjects >= {goal.subject for goal in GOALS} | {goal.peer for goal in GOALS if goal.peer}


def test_hamail_and_the_peers_take_turns_in_the_comparison() -> None:
    planned = bench.steps(bench.arguments(["--parts", "comparison", "--runs", "2"]))
    turn = [(subject, part) for subject in ("fast", KEEPALIVED, PACEMAKER) for part in ("cuts", "switchovers")]
    assert [(one.subject, one.part) for one in planned] == 2 * turn


def attempt(service: str, started_ms: int, done_ms: int, why: str = "") -> Attempt:
    return Attempt(service, started_ms * MS, done_ms * MS, not why, why)


ONE_MOVE = (
    attempt("smtp", 0, 50, "Connection refused"),  # This is before the fault.
    *(attempt(service, 90, 95) for service in ("smtp", "imap")),
    attempt("smtp", 110, 1140),
    attempt("smtp", 300, 301, "Connection refused"),
    attempt("smtp", 310, 320, "Connection reset by peer"),
    attempt("imap", 440, 445),
    attempt("smtp", 690, 695),
)


def test_what_clients_got_in_a_move() -> None:
    seen = Seen(100 * MS, 200 * MS, ONE_MOVE, lost_ns=500 * MS, mail_ns=1300 * MS)
    assert dict(seen.figures(CUT)) == {
        outage(CUT, "smtp"): 600,
        outage(CUT, "imap"): 350,
        refused(CUT, "smtp"): 2,
        refused(CUT, "imap"): 0,
        longest_wait(CUT): 1030,
        longest_answered_wait(CUT): 1030,
        noticed(CUT): 55,
        new_mail(CUT): 1200,
    }


def test_clients_that_give_up_are_not_refused_and_give_only_a_bound() -> None:
    seen = Seen(100 * MS, 200 * MS, (*ONE_MOVE, attempt("imap", 99, 15_099, TIMEOUT)), lost_ns=0, mail_ns=0)
    figures = dict(seen.figures(CUT))
    bounds = {figure for figure, value in figures.items() if isinstance(value, MoreThan)}
    assert bounds == {longest_wait(CUT), noticed(CUT), new_mail(CUT)}
    assert (figures[refused(CUT, "imap")], figures[longest_answered_wait(CUT)]) == (0, 1030)


async def test_an_idle_client_finds_new_mail_also_after_a_reconnection(monkeypatch: pytest.MonkeyPatch) -> None:
    client = imap_crowd.Client("unused", 0, io.StringIO())
    for at_login, later in ((1, b""), (1, b"* 2 EXISTS\r\n"), (3, b"")):
        reader = asyncio.StreamReader()
        reader.feed_data(b"* OK\r\na OK\r\n* %d EXISTS\r\nb OK\r\n+ idling\r\n%s" % (at_login, later))
        reader.feed_eof()
        monkeypatch.setattr(asyncio, "open_connection", AsyncMock(return_value=(reader, Mock())))
        await client.session()
    events = [line.split()[1] for line in client.out.getvalue().splitlines()]
    assert events == ["idle", "lost", "idle", "mail", "lost", "mail", "idle", "lost"]


@pytest.mark.parametrize("part", ["cuts", "commands", "faults", "groups-times"])
@pytest.mark.parametrize(("slowness", "passes"), [(1, True), (1.4, False), (2, False)])
def test_a_machine_that_slows_down_neither_fakes_nor_hides_a_regression(
    tmp_path: Path, part: str, slowness: float, passes: bool
) -> None:
    machine_ms = iter([700] * 5 + [1000] * 5)

    def simulated(planned: bench.Step) -> bench.Step:
        def measure(meter: Meter) -> Iterator[tuple[str, float]]:
            for _ in range(meter.runs):
                yield HELD, next(machine_ms) * (1 if planned.is_released else slowness)

        return replace(planned, measure=measure, detection="")

    planned = bench.steps(bench.arguments(["--parts", part, "--settings", "fast", "--release", "0.3.0"]))
    assert run(tmp_path, *map(simulated, planned))[0] is passes
    saved = json.loads((tmp_path / "bench.json").read_text())
    assert [len(results["samples"][HELD]) for results in saved.values()] == [5, 5]


def mounted(*spans: tuple[str, int, int], blind: tuple = ()) -> Evidence:
    holds = [Hold(node, "mount", *(SECOND * at for at in (start, start, end, end))) for node, start, end in spans]
    return Evidence(holds, blind=list(blind), until=100 * SECOND)


@pytest.mark.parametrize(
    "evidence",
    [
        pytest.param(mounted(("n1", 0, 21), ("n2", 20, 30)), id="two active nodes"),
        pytest.param(mounted(("n1", 0, 10), ("n2", 20, 30), ("n1", 40, 50)), id="a needless move"),
        pytest.param(mounted(("n1", 0, 10), ("n2", 20, 30), blind=((SECOND, 2 * SECOND),)), id="a gap"),
        pytest.param(mounted(), id="an empty record"),
    ],
)
def test_only_a_clean_move_is_safe(evidence: Evidence) -> None:
    require_safe(mounted(("n1", 0, 10), ("n2", 20, 30)), 1)
    with pytest.raises(LabError):
        require_safe(evidence, 1)


def test_senders_are_counted_and_a_lost_mail_fails() -> None:
    records = [{"kind": "ended", "data": {"via": "smtp", "how": ending.value}} for ending in Ending]
    records += [{"kind": kind, "data": {"id": "a", "sha256": "x"}} for kind in ("invoke", "ok", "found")]
    assert dict(bench_switchover.outcomes(History(mail=records)))[CUT_OFF] == 1
    with pytest.raises(LabError):
        list(bench_switchover.outcomes(History(mail=records[:-1])))


@pytest.mark.parametrize(
    ("answers", "closes", "expected"),
    [
        (b"", True, Ending.CLOSED),
        (b"", False, Ending.CUT_OFF),
        (b"250 ok\r\n", True, Ending.CUT_OFF),
        (b"250 ok\r\n250 ok\r\n354 go\r\n", True, Ending.CUT_OFF),
        (b"421 closing\r\n", True, Ending.DISMISSED),
        (b"250 ok\r\n451 later\r\n", False, Ending.REFUSED),
    ],
)
async def test_how_a_sender_s_connection_ends(
    monkeypatch: pytest.MonkeyPatch, answers: bytes, closes: bool, expected: Ending
) -> None:
    monkeypatch.setattr(load, "REPLY_LIMIT_S", 0)  # The limit applies only once the sender has to wait.
    reader = asyncio.StreamReader()
    reader.feed_data(answers)
    if closes:
        reader.feed_eof()
    with pytest.raises((load.Lost, load.Refused)) as raised:
        await load.Link(reader, Mock()).send("ann@example.test", b"text\r\n")
    assert raised.value.ending is expected

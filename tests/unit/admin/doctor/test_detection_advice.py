"""Which `detection` doctor advises for a record of silences, and when it must not advise a shorter one."""

import re
from functools import cache

import pytest
from msgspec.structs import replace

from hamail.admin.doctor.detection_advice import CHOICES_MS, assess, watchdog_timeout_s
from hamail.core.model.base import DAY_MS
from hamail.core.model.cluster_spec import RequiredProof
from hamail.core.model.silences import GapKind, Observation
from hamail.core.timing import setting_problems
from hamail.services.base.checks import CheckResult, Findings, Verdict
from tests.unit.admin.doctor.silence_records import gap, recorded
from tests.unit.admin.doctor.support import SPEC, findings, opinions
from tests.unit.core.forecasts import running, situation

SILENCE, PAUSE, FENCED, RESTART = GapKind
GUESTS = findings(n1={"virtual": "kvm"}, spec=replace(SPEC, watchdog_timeout_s=10))
AZURE = findings(n1={"virtual": "microsoft", "hoster": "azure"})
SITES = findings(spec=replace(SPEC, nodes={name: replace(node, site=name) for name, node in SPEC.nodes.items()}))
LEASE = findings(spec=replace(SPEC, groups={"mail": replace(SPEC.groups["mail"], requires=RequiredProof.LEASE)}))
LONG = [gap(SILENCE, "n1", 4000)]


def with_report(f: Findings, node: str, **changed) -> Findings:
    return replace(f, reports={**f.reports, node: replace(f.reports[node], **changed)})


CASES = {
    "physical": (recorded(), "ok", "1s"),
    "guests": (recorded(base=GUESTS), "ok", "2s"),
    "azure": (recorded(20_000, base=AZURE), "ok", "10s"),
    "sites": (recorded(base=SITES), "ok", "3s"),
    "untimed stop": (recorded(base=LEASE), "ok", ""),
    "small gain": (recorded(1500), "ok", ""),
    "only the witness saw it": (recorded(n3=[gap(SILENCE, "n1", 1200)]), "ok", "3s"),
    "quick restart": (recorded(n3=[gap(RESTART, "n1", 1200)]), "ok", "1s"),
    "slow restart": (recorded(n3=[gap(RESTART, "n1", 9000)]), "ok", ""),
    "slow restart of the witness": (recorded(n1=[gap(RESTART, "n3", 9000)]), "ok", "1s"),
    "removed node": (recorded(n3=[gap(SILENCE, "n9", 9000)]), "ok", "1s"),
    "too early": (recorded(days=13), "ok", ""),
    "new node": (with_report(recorded(), "n3", silences=Observation()), "ok", ""),
    "unheard link": (with_report(recorded(), "n3", silences=Observation(heard_ms={"n1": 20 * DAY_MS})), "ok", ""),
    "older node": (with_report(recorded(), "n3", silences=None), "unknown", ""),
    "unreachable": (replace(recorded(), reports={"n1": recorded().reports["n1"]}), "unknown", ""),
    "uninspected": (with_report(recorded(), "n2", machine=None), "ok", ""),
    "fenced": (recorded(n3=[gap(FENCED, "n1", 5000)]), "ok", ""),
    "fenced before a raise": (recorded(n3=[gap(FENCED, "n1", 1000)]), "ok", ""),
    "one link": (recorded(n3=LONG), "ok", ""),
    "paused witness": (recorded(n3=[gap(PAUSE, "n3", 9000)]), "ok", ""),
    "slow heartbeats of an earlier setting": (recorded(1000, n1=[gap(PAUSE, "n1", 1550, 1500)]), "ok", ""),
    "silent for a majority": (recorded(days=0, base=GUESTS, n2=LONG, n3=LONG), "warn", "10s"),
    "silent beside an older node": (with_report(recorded(n2=LONG), "n3", silences=None), "warn", "10s"),
    "needless failover": (recorded(1000, n1=[gap(PAUSE, "n1", 1300)]), "warn", "3s"),
    "endless pause": (recorded(n1=[gap(PAUSE, "n1", 90_000)]), "warn", ""),
}


@cache
def healthy():
    return situation(running())


def judged(f: Findings) -> CheckResult:
    (result,) = opinions("nodes-silences", replace(f, situation=healthy()))
    return result


@pytest.mark.parametrize("case", CASES)
def test_advice(case: str) -> None:
    f, verdict, value = CASES[case]
    result = judged(f)
    assert (result.verdict, "".join(re.findall(r'detection = "(\w+)"', result.remedy))) == (verdict, value)


def test_wording(screen) -> None:
    cases = ("guests", "one link", "too early", "older node", "fenced", "silent for a majority", "endless pause")
    results = [judged(CASES[case][0]) for case in cases]
    screen(*(f"{result.reason}\n{result.remedy}" for result in results))


@pytest.mark.parametrize("detection_ms", [200, *CHOICES_MS])
def test_followed_advice_is_valid_and_leaves_no_warning(detection_ms: int) -> None:
    for pause_ms in range(300, 15_000, 700):
        pauses = [gap(PAUSE, "n1", pause_ms)]
        before = recorded(detection_ms, base=GUESTS, n1=pauses)
        safe_ms = assess(before).safe_ms
        assert not setting_problems(safe_ms, watchdog_timeout_s(before, safe_ms))
        after = assess(recorded(safe_ms, base=GUESTS, n1=pauses))
        assert after.danger is None
        assert after.safe_ms == safe_ms


@pytest.mark.parametrize(("detection_ms", "days", "warns"), [(2000, 20, False), (2000, 3, True), (1000, 20, True)])
def test_a_long_record_replaces_the_guess_for_guests(detection_ms: int, days: int, warns: bool) -> None:
    results = opinions("nodes-pauses", recorded(detection_ms, days, GUESTS))
    assert any(result.verdict is Verdict.WARN for result in results) == warns

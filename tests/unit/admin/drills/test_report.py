"""What a drill's report says of what was seen: figures, verdict, deviations, and a picture that is one."""

import json
import time
import xml.etree.ElementTree as ET
from pathlib import Path

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from hamail.admin.drills import kinds, plan, render
from hamail.admin.drills.probe import services_are_stable
from hamail.admin.drills.render import draw_timeline
from hamail.admin.drills.report import Gap, Mails, limit_ms
from hamail.admin.drills.runner import Drill, count_failed_checks, mail_statistics, move_phases, service_outages
from hamail.api.client import BadAnswer
from hamail.api.messages import OrderResult
from hamail.cli.main import cli
from hamail.core.model import log_commands as c
from hamail.core.model.admin_command_table import ORDER_BY_TYPE
from hamail.core.model.base import Milestone
from hamail.core.model.cluster_spec import RequiredProof
from hamail.core.model.drills import DrillOrder
from hamail.core.model.state import ClusterState, Move, Trigger
from hamail.core.model.status import Status
from hamail.core.state.apply import apply, empty_state
from hamail.core.timing import derive
from hamail.monitoring.probe.result_records import ConnectionAttempt, DeliveryAttempt, RunEnd
from simulator.spec import cluster
from tests.screens import mentions
from tests.unit.admin.drills.report_kit import GOOD


def test_a_good_drill_passes_with_the_longest_outage_as_its_figure() -> None:
    assert (GOOD.rto_ms, GOOD.rpo, GOOD.verdict, GOOD.deviations()) == (1000, 0, "passed", ())


@pytest.mark.parametrize(
    ("change", "verdict", "named"),
    [
        ({"gaps": (Gap(service="smtp", from_ms=0.0, to_ms=4000.0),)}, "failed", ("3000 ms",)),
        ({"gaps": (Gap(service="smtp", from_ms=0.0, to_ms=None),)}, "failed", ()),
        ({"gaps": (Gap(service="smtp", from_ms=0.0, to_ms=2000.0),)}, "passed", ("1000 ms",)),
        ({"gaps": ()}, "failed", ()),
        ({"mails": Mails(sent=2, acknowledged=2, found=1, lost=("x",), read=True)}, "failed", ("1",)),
        ({"mails": Mails(sent=2, acknowledged=2, corrupt=1, read=True)}, "failed", ()),
        ({"mails": Mails(sent=2, acknowledged=2, problem="timed out")}, "failed", ()),
        ({"mails": Mails(sent=2, acknowledged=2)}, "passed", ("--user",)),
        ({"mails": Mails()}, "passed", ()),
        ({"redundant_ms": None}, "failed", ()),
        (
            {"fault_ms": None, "fault": "drills are not allowed"},  # not wording: input
            "failed",
            ("are not allowed",),
        ),
        ({"notes": ("it moved twice",)}, "passed", ("it moved twice",)),
        ({"aborted": "the administrator stopped it"}, "aborted", ()),  # not wording: input
    ],
)
def test_verdicts(change: dict[str, object], verdict: str, named: tuple[str, ...], screen) -> None:
    report = replace(GOOD, **change)
    assert report.verdict == verdict
    assert verdict == "aborted" or any(mentions(text, *named) for text in report.deviations())
    screen(verdict, *report.deviations())


def test_the_objective_is_the_limit_where_there_is_one() -> None:
    assert limit_ms(1000, None) == 3000 and limit_ms(10_000, None) == 20_000
    assert limit_ms(1000, 5000) == 5000 and limit_ms(9000, 5000) == 5000


def lines() -> list[object]:
    made: list[object] = []
    for at in range(0, 6000, 20):
        ok = not 2000 <= at < 2980
        made += [
            ConnectionAttempt(at_ms=float(at + 1), service=s, started_ms=float(at), ok=ok) for s in ("smtp", "imap")
        ]
    made.append(DeliveryAttempt(at_ms=2500.0, service="smtp", id="i", started_ms=2400.0, outcome="fail"))
    return sorted(made, key=lambda line: line.at_ms)


def test_gaps_are_the_prober_s_own() -> None:
    found = service_outages(lines(), ("smtp", "imap"), 1999.0)
    assert [(g.from_ms, g.to_ms) for g in found] == [(1981.0, 2981.0)] * 2
    assert count_failed_checks(lines(), 1999.0) == {"smtp": 49, "imap": 49}
    assert service_outages(lines(), ("lmtp",), 1999.0) == (Gap(service="lmtp", from_ms=1999.0, to_ms=None),)
    assert mail_statistics(lines()).problem
    assert mail_statistics([RunEnd(at_ms=1.0, sent=3, acknowledged=2, lost=("x",), read=True)]).lost == ("x",)


def test_service_is_back_only_when_nothing_fails_for_a_while() -> None:
    told = lines()
    assert not services_are_stable(told, ("smtp", "imap"), 3500.0, 1999.0)
    assert services_are_stable(told, ("smtp", "imap"), 4500.0, 1999.0)
    assert not services_are_stable(told, ("smtp", "lmtp"), 4500.0, 1999.0)
    assert not services_are_stable(told, ("smtp",), 6000.0, 5500.0), "what answered before the fault says nothing"


def test_phases_follow_the_stamps(screen) -> None:
    stamps = {
        Milestone.DECIDED: 100,
        Milestone.STOPPED: 500,
        Milestone.GRANTED: 510,
        Milestone.SERVICES: 900,
        Milestone.STORAGE: 700,
    }
    move = Move(
        id=1, group="mail", source="n1", target="n2", trigger=Trigger.SWITCHOVER, actor="", reason="",
        started_at_ms=100, stamps={s.value: at for s, at in stamps.items()},
    )  # fmt: skip
    assert [(s.from_ms, s.to_ms) for s in move_phases(move)] == [(100, 500), (500, 510), (510, 700), (700, 900)]
    screen(*(span.name for span in move_phases(move)))


def test_papers_and_picture(screen) -> None:
    picture = draw_timeline(replace(GOOD, gaps=service_outages(lines(), ("smtp", "imap"), 1999.0)), lines())
    words = "".join(ET.fromstring(picture).itertext())
    assert "1000 ms" in words and "fault" in words and "mail" in words
    page = render.render_html(GOOD, picture)
    assert "a step &lt;b&gt;" in page and "<svg" in page and "src=" not in page
    text = render.render_markdown(GOOD)
    assert mentions(text, "PASSED", "**RTO**: 1000 ms", "**RPO**: 0 ", "odd: not known", "-10 ms")
    screen(text)
    assert draw_timeline(replace(GOOD, fault_ms=None), []) == ""
    screen(render.render_markdown(replace(GOOD, fault_ms=None)), name="without a fault")
    assert "<svg" not in render.render_html(replace(GOOD, fault_ms=None), "")


@pytest.mark.parametrize("name", kinds.DRILL_NAMES)
@pytest.mark.parametrize("requires", [RequiredProof.FENCING, RequiredProof.LEASE, RequiredProof.WATCHDOG])
def test_every_drill_has_a_plan_that_says_what_will_happen(name: str, requires: RequiredProof, screen) -> None:
    spec = cluster(requires=requires)
    state, _ = apply(empty_state(), 1, c.ApplyConfig(at_ms=0, spec=spec, source="", expected_revision=0))
    state = replace(state, groups={"mail": replace(state.group("mail"), owner="n1", epoch=5)})
    made = plan.plan_drill(state, derive(1000, 5), name, "mail", 5000, "", None)
    assert made.expected.rto_ms > 0 and made.expected.limit_ms > made.expected.rto_ms
    assert len(made.expected.steps) >= 2
    if name == "network-loss" and requires is RequiredProof.FENCING:
        without_fencing = replace(state, spec=cluster(requires=RequiredProof.LEASE))
        other = plan.plan_drill(without_fencing, derive(1000, 5), name, "mail", 5000, "", None)
        assert made.expected.steps != other.expected.steps, "nobody loses power unawares"
    screen(*made.expected.steps)
    if name == "network-loss" and requires is RequiredProof.LEASE:
        assert made.expected.rto_ms > derive(1000, 5).wait_ms


def test_with_copies_a_drill_expects_the_device_or_else_the_lease() -> None:
    spec, t = cluster(), derive(5000, 10, short_lease=True)
    state, _ = apply(empty_state(), 1, c.ApplyConfig(at_ms=0, spec=spec, source="", expected_revision=0))
    state = replace(state, groups={"mail": replace(state.group("mail"), owner="n1", epoch=5)})
    relying = replace(spec, groups={"mail": replace(spec.groups["mail"], requires=RequiredProof.COPIES)})
    fenced, with_device, without = (
        plan.plan_drill(replace(state, spec=one), t, "network-loss", "mail", 30_000, "", None).expected
        for one in (spec, relying, replace(relying, fencing={}))
    )
    assert with_device == fenced, "nobody loses power unawares"
    assert without.steps != fenced.steps and without.rto_ms > t.wait_ms > fenced.rto_ms


class Cluster:
    """A cluster whose drill somebody ends with `drill --abort` just after the fault; `status` is never needed."""

    def __init__(self) -> None:
        spec = cluster()
        self.now, _ = apply(empty_state(), 1, c.ApplyConfig(at_ms=0, spec=spec, source="", expected_revision=0))
        self.now = replace(self.now, groups={"mail": replace(self.now.group("mail"), owner="n1", epoch=5)})
        self.ordered: list[str] = []
        self.looks = 0

    def send_order(self, body: object) -> OrderResult:
        path = ORDER_BY_TYPE[type(body)].path
        self.ordered.append(path)
        assert path == "drills/order", "what somebody has ended is not ended again"
        order = DrillOrder(id=9, fault=body.fault, group="mail", epoch=5, node="n1", target="n1", result="done")
        self.now = replace(self.now, drill=order, applied=9)
        return OrderResult(request="r", index=9)

    def state(self) -> ClusterState:
        self.looks += 1
        if self.looks > 4:
            self.now = replace(self.now, drill=None, applied=10)
        return self.now

    def status(self) -> Status:
        raise BadAnswer("nobody asks for it")


class Blind:
    def now_ms(self) -> float:
        return time.monotonic() * 1000

    def lines(self) -> list[object]:
        return []

    def end_sessions(self) -> None:
        pass


def test_a_drill_that_somebody_ended_has_not_passed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hamail.admin.drills.runner.REDUNDANT_S", 0.2)
    there = Cluster()
    plan_ = plan.plan_drill(there.now, derive(1000, 5), "network-loss", "mail", 5000, "", None)
    said: list[str] = []
    run = Drill(there, plan_, Blind(), ("smtp",), said.append, lambda: False)
    run.run()
    assert "hamailctl drill --abort" in run.aborted
    assert there.ordered == ["drills/order"]
    assert any(run.aborted in line for line in said)


def test_no_drill_without_a_hamaild(tmp_path: Path) -> None:
    result = CliRunner().invoke(cli, ["--socket", str(tmp_path / "no"), "drill", "switchover", "--json"])
    assert result.exit_code == 4
    assert str(tmp_path / "no") in json.loads(result.output)["error"]
    result = CliRunner().invoke(cli, ["--socket", str(tmp_path / "no"), "drill"])
    assert result.exit_code == 2 and mentions(result.output, *kinds.DRILL_NAMES)

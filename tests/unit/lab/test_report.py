"""The picture and the tables of the demo, from hand-made results."""

import io
import math
import xml.etree.ElementTree as ET

from rich.console import Console

from tests.lab import moves, report
from tests.lab.evidence import Evidence
from tests.lab.intervals import Hold
from tests.lab.oracle import Outcome, Sent, judge
from tests.lab.probe import Attempt

S = 1_000_000_000
MS = 1_000_000


def attempts(*times_s):
    return [Attempt("smtp", int((t - 0.002) * S), int(t * S), True) for t in times_s]


def test_service_is_up_between_close_successes_only():
    seen = attempts(0, 0.05, 0.1, 1.5, 1.55)
    assert report.served(seen, "smtp") == [(0, S // 10), (3 * S // 2, 31 * S // 20)]
    row = report.service_row("SMTP", seen, "smtp", 0, 2 * S)
    red = [(b.start, b.end) for b in row.bars if b.colour == report.RED]
    assert red == [(S // 10, 3 * S // 2), (31 * S // 20, 2 * S)]


def test_no_service_at_all_is_red_all_along():
    row = report.service_row("SMTP", [], "smtp", 0, S)
    assert [(b.start, b.end, b.colour) for b in row.bars] == [(0, S, report.RED)]


def timeline():
    evidence = Evidence(
        holds=[Hold("n1", "mount", 0, 0, S, S), Hold("n2", "vip 10.0.0.1", 2 * S, 2 * S, 4 * S, 4 * S)],
        power=[(S, "n1", False), (3 * S, "n1", True)],
        until=4 * S,
    )
    sent = [Sent(str(i), "", Outcome.OK, done=i * S // 10) for i in range(40)]
    rows = (
        report.service_row(
            "SMTP", attempts(*(i / 50 for i in range(50)), *(2 + i / 50 for i in range(99))), "smtp", 0, 4 * S
        ),
        report.node_row(evidence, "n1", 0, 4 * S),
        report.node_row(evidence, "n2", 0, 4 * S),
        report.mail_row(sent, 0, 4 * S),
    )
    marks = (report.Mark(S, "power cut <n1> & more"), report.Mark(int(1.1 * S), "next to it"))
    return report.Timeline("a & b", 0, 4 * S, rows, marks, marks, ("a note",))


def test_the_picture_is_well_formed_and_says_everything():
    text = report.svg(timeline())
    root = ET.fromstring(text)
    words = [node.text for node in root.iter("{http://www.w3.org/2000/svg}text")]
    assert {"a & b", "power cut <n1> & more", "SMTP", "n1 holds", "n2 holds", "mail acked", "a note"} <= set(words)
    width = float(root.get("width"))
    for rect in root.iter("{http://www.w3.org/2000/svg}rect"):
        assert 0 <= float(rect.get("x", 0)) <= width
        assert float(rect.get("width")) >= 0
        assert float(rect.get("x", 0)) + float(rect.get("width")) <= width + 1


def test_saving_writes_the_file(tmp_path):
    written = report.save(timeline(), tmp_path / "deep" / "demo.svg")
    assert written[0].read_text().startswith("<svg")
    assert all(path.exists() for path in written)


def text_of(renderable):
    out = io.StringIO()
    Console(file=out, width=160).print(renderable)
    return out.getvalue()


def test_tables_show_losses_and_phases():
    verdict = judge([Sent("a", "x", Outcome.OK), Sent("b", "y", Outcome.OK)], [])
    assert "lost" in text_of(report.mail_table(verdict))
    shown = text_of(report.phase_table("t", [("detected", 0.0), ("fenced", 150.0), ("done", 1200.0)]))
    assert "150" in shown or "0.15 s" in shown
    assert report.seconds(math.inf) == "never back"


def test_history_is_read_in_both_forms():
    stamps = {"id": 7, "source": None, "target": "n2", "trigger": "node lost", "result": "done"}
    as_stamps = moves.parse([{**stamps, "stamps": {"granted": 150, "detected": 100}}])
    timeline = [{"point": "detected", "at_ms": 100}, {"point": "granted", "at_ms": 150}]
    assert moves.parse({"moves": [{**stamps, "timeline": timeline}]}) == as_stamps
    assert as_stamps[0].since_start() == [("detected", 0), ("granted", 50)]

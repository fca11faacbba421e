"""What the page says, how large it gets, and `hamailctl status --html`."""

import os
import re

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from hamail.api.messages import RECENT_MOVES_MAX
from hamail.cli.main import cli
from hamail.cli.page import status_html
from hamail.cli.page.frame_feed import FrameReader, merge_move_history
from hamail.cli.views import moves as views_moves
from hamail.cli.views.moves import TimelinePoint
from hamail.core.model.alerts import Alert
from hamail.core.model.cluster_spec import GROUPS_MAX
from hamail.core.model.drills import TEXT_CHARS_MAX, Incident
from hamail.core.model.state import (
    EARLIER_POINTS_KEPT,
    MOVES_KEPT,
    EarlierAttemptPoint,
    Maintenance,
    Phase,
    Severity,
    TimedSetting,
)
from hamail.core.model.status import CopyView
from hamail.core.model.thresholds import MEASURES, Reading
from hamail.core.wording.render import quote
from hamail.monitoring.alerts.kinds import KINDS
from hamail.monitoring.status_summary import Level, summarize
from tests.unit.api.fake import ONE_MOVE, SCENES, T0
from tests.unit.cli.page.site import HOSTILE, Parsed
from tests.unit.cli.status_samples import headline_of


def page(path) -> str:
    return status_html.render_full_page(FrameReader(path).read_frame())


def ctl(path, *words):
    result = CliRunner().invoke(cli, ["status", *map(str, words)], env={"HAMAIL_SOCKET": str(path)})
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    return result


def history(count, **changes):
    return tuple(replace(ONE_MOVE, id=100 + n, **changes) for n in range(count))


@pytest.mark.parametrize("scene", SCENES)
def test_it_says_what_status_says(hamaild, backend, path, scene):
    SCENES[scene](backend)
    summary, shown = summarize(backend.status()), Parsed(page(path)).text
    for line in (*summary.headlines, *summary.causes):
        assert all(part in shown for part in (line.text, line.why, line.plan, line.step))
    for words in (
        "192.0.2.13",
        "n2 → n1",
        "905 ms",
        views_moves.describe_timeline_point(ONE_MOVE, TimelinePoint("fenced", 0)),
        "348 ms",
        "hamailctl why 17",
    ):
        assert words in shown


def test_copies_are_shown(hamaild, backend, path):
    old = CopyView(resource="disk", node="n2", role="copy", current=False, since_ms=T0, state="old", lag_bytes=3 << 20)
    backend.group_changes["copies"] = (old,)
    assert "mail/diskn2copy3.0 MiBold" in Parsed(page(path)).text


def test_the_worst_reading_of_a_measure_stands_out(hamaild, backend, path):
    free = Reading(measure="storage_free", value=50 << 30, total=100 << 30, node="n1", group="mail", resource="big")
    low = replace(free, value=2 << 30, resource="small", level="critical", limit="3%")
    backend.status_changes["readings"] = (free, low, Reading(measure="cpu_pressure", value=7, node="n2"))
    shown = Parsed(page(path))
    assert f"{status_html.READING_TITLES['storage_free']}2.0 GiB (2%)mail/small" in shown.text and "3%" in shown.text
    assert {"class": "bad"} in shown.all("b") and "n1: 50.0 GiB (50%)" in shown.text
    assert f"{status_html.READING_TITLES['cpu_pressure']}n2: 7%" in shown.text
    assert status_html.READING_TITLES.keys() >= MEASURES.keys()


@pytest.mark.parametrize("subject", ["mail", "n2"])
@pytest.mark.parametrize(("severity", "tone"), [(Severity.WARNING, "warn"), (Severity.CRITICAL, "bad")])
def test_the_banner_has_the_colour_of_any_alert_and_names_it(backend, severity, tone, subject):
    alert = Alert(name="of-a-later-version", severity=severity, subject=subject, text="something new", next_step="")
    summary = summarize(replace(backend.status(), alerts=(alert,)))
    banner = Parsed(status_html.headline_html(summary, str))
    assert banner.all("div")[0]["class"] == f"hero {tone}" and status_html.page_tone(summary) == tone
    assert alert.text in banner.text and summary.headlines[0].text in banner.text
    assert not any("good" in attributes.get("class", "") for _, attributes in banner.tags)


@pytest.mark.parametrize(
    ("measure", "node", "alive", "old"),
    [
        ("greeting_time", "n1", True, False),
        ("greeting_time", "n1", False, True),
        ("greeting_time", "n2", True, True),
        ("certificate_left", "n2", True, False),
        ("certificate_left", "n2", False, True),
    ],
)
def test_readings_of_a_silent_or_formerly_active_node_are_greyed_out(backend, measure, node, alive, old):
    backend.node_changes[node] = {"alive": alive}
    backend.status_changes["readings"] = (Reading(measure=measure, value=1, node=node, group="mail", resource="x"),)
    shown = Parsed(status_html.readings_html(backend.status()))
    assert ({"class": "stale"} in shown.all("b"), {"class": "badge stale"} in shown.all("span")) == (old, old)


@pytest.mark.parametrize(
    "marked",
    [
        "make sure that n1 is off, then: [hamailctl fence confirm n1]; or: [hamailctl clear mail]",
        "[hamailctl fence on n2] (from n1 or n2)",
        "on n1: [postqueue -p] shows the rest; afterwards: [postqueue -f]",
        "make room (try [journalctl --vacuum-size=100M] and [apt clean])",
        "run [hamailctl status] on another node. Then wait.",
        "fix postfix on n1, or /usr/bin/hamailctl, then: [postfix check].",
        "on n1: check [ip route], a plug and a socket",
    ],
)
def test_commands_are_set_apart(marked):
    found = status_html.mark_commands(re.sub(r"[][]", "", marked))
    assert found == marked.replace("[", "<code>").replace("]", "</code>")


def test_the_commands_in_the_advice_of_every_alert_are_set_apart():
    for kind in KINDS.values():
        assert "hamailctl" not in re.sub(r"<code>.*?</code>", "", status_html.mark_commands(kind.step))


def test_a_stopped_group_does_not_look_fine(hamaild, backend, path):
    term = TimedSetting(since=1, since_ms=backend.status().at_ms, actor="root", reason="restore")
    backend.group_changes.update(phase=Phase.IDLE, owner=None, stopped=term)
    shown = Parsed(page(path)).text
    assert shown.startswith(f"\n{status_html.TITLES[Level.NOTE]}")
    assert headline_of(backend) in shown and "hamailctl start mail" in shown


def test_what_people_typed_stays_text(hamaild, backend, path):
    backend.st = replace(
        backend.st,
        spec=replace(backend.st.spec, name=HOSTILE),
        moves=(replace(ONE_MOVE, reason=HOSTILE, actor=f"anna {HOSTILE}", detail=HOSTILE, group=HOSTILE),),
        maintenance=Maintenance(on=True, actor="root", reason=f"work {HOSTILE}", since_ms=backend.now + 3_600_000),
        incidents=(Incident(id=3, title=f"title {HOSTILE}", opened_ms=T0, actor="root", since=1),),
    )
    backend.node_changes["n2"] = {"ready": False, "detail": f"disk {HOSTILE}"}
    shown = Parsed(page(path))
    assert all(quote(f"{word} {HOSTILE}") in shown.text for word in ("work", "title", "disk"))
    assert f"anna {HOSTILE}" in shown.text
    assert not shown.all("img") and len(shown.all("script")) == 1
    assert not [name for _, attributes in shown.tags for name in attributes if name.startswith("on") or name == "a"]


def test_nothing_is_loaded_from_elsewhere(hamaild, path):
    html = page(path)
    links = [value for _, each in Parsed(html).tags for name, value in each.items() if name in ("src", "href")]
    assert links == ["data:,"] and "url(" not in html and "default-src 'none'" in html


@pytest.mark.parametrize("groups", [1, GROUPS_MAX])
def test_it_stays_under_100_kb(hamaild, backend, path, groups):
    attempts = tuple(
        EarlierAttemptPoint(point="granted", node="n2", at_ms=T0 - 630) for _ in range(EARLIER_POINTS_KEPT)
    )
    long = "<😀" * (TEXT_CHARS_MAX // 2)
    names = ["mail", *(f"customer-{n}" for n in range(1, groups))]
    specs = {name: replace(backend.st.spec.groups["mail"], name=name) for name in names}
    backend.st = replace(
        backend.st,
        spec=replace(backend.st.spec, groups=specs),
        groups=dict.fromkeys(names, backend.st.groups["mail"]),
        moves=history(MOVES_KEPT, reason=long, detail=long, earlier=attempts),
    )
    SCENES["degraded"](backend)
    backend.status_changes["readings"] = tuple(
        Reading(measure=measure, value=1, node="n1", group=name, resource="postfix")
        for measure in MEASURES
        for name in names
    )
    html = page(path)
    listed = [details["id"] for details in Parsed(html).all("details") if details["id"] != "all-readings"]
    assert len(html.encode()) < 100_000 and all(f'"group-{name}"' in html for name in names)
    assert listed[0] == "move-299-mail" and f'<p class="note">{MOVES_KEPT - len(listed)} ' in html


def test_the_whole_history_is_fetched_only_if_the_newest_moves_do_not_join_it():
    moves = history(MOVES_KEPT + 5)
    known, newest = moves[:MOVES_KEPT], moves[-RECENT_MOVES_MAX:]
    assert merge_move_history(known, newest) == moves[5:]
    assert merge_move_history(known, moves[:3]) == moves[:3]
    assert merge_move_history((), newest) is None and merge_move_history(moves[:50], newest) is None
    assert merge_move_history((replace(ONE_MOVE, group="web", result="running"), *known[1:]), newest) is None


def test_a_file_is_replaced_in_one_step_and_keeps_its_mode(hamaild, backend, path, tmp_path):
    file = tmp_path / "www" / "status.html"
    file.parent.mkdir()
    file.write_text("before")
    file.chmod(0o640)
    with file.open() as reader:
        assert ctl(path, "--html", file).exit_code == 0
        assert reader.read() == "before"
    assert headline_of(backend) in file.read_text() and "data-tick" not in file.read_text()
    assert file.stat().st_mode & 0o777 == 0o640 and os.listdir(file.parent) == ["status.html"]
    assert ctl(path, "--html", "-").stdout == file.read_text()


def test_a_file_never_shows_an_old_state_as_the_present(hamaild, backend, path, tmp_path):
    file = tmp_path / "status.html"
    SCENES["down"](backend)
    assert ctl(path, "--html", file).exit_code == 1 and "<title>CRITICAL" in file.read_text()
    hamaild.close()
    assert ctl(path, "--html", file).exit_code == 4
    assert "data-failed" in Parsed(file.read_text()).all("main")[0] and "mail-pair" not in file.read_text()


def test_what_is_not_a_regular_file_is_left_alone(hamaild, path, tmp_path, screen):
    (tmp_path / "precious").write_text("precious")
    (tmp_path / "link").symlink_to("precious")
    os.mkfifo(tmp_path / "pipe")
    for name in ("link", "pipe", ".", "no/x"):
        result = ctl(path, "--html", tmp_path / name)
        assert result.exit_code == 2 and str(tmp_path / name) in result.stderr
        screen(result.stderr)
    assert (tmp_path / "link").read_text() == "precious" and (tmp_path / "pipe").is_fifo()
    assert ctl(path, "--html", tmp_path / "x", "--watch").exit_code == 2 and not (tmp_path / "x").exists()

"""Availability from the history: which time counts as an outage, and which period the figure is about."""

import re

import pytest
from msgspec.structs import replace

from hamail.cli.page import history_view
from hamail.cli.page.frame_feed import FrameReader
from hamail.cli.page.history_view import PeriodAvailability, outage_history
from hamail.cli.page.status_html import render_full_page
from hamail.core.model.base import Evidence
from hamail.core.model.client_access import ClientOutage, ClientView
from hamail.core.model.drills import DrillRecord
from hamail.core.model.reason import reason
from hamail.core.model.state import EVENTS_KEPT, MOVES_KEPT, Event, Move, Phase, Trigger
from tests.unit.api.fake import T0
from tests.unit.cli.page.site import Parsed
from tests.unit.cli.status_samples import status

HOUR, DAY = 3_600_000, 86_400_000


def move(at_ms, length_ms=None, trigger=Trigger.NODE_LOST, **more):
    """Times count from T0. Without a length it has not ended."""
    stamps = {"decided": T0 + at_ms} | ({"done": T0 + at_ms + length_ms} if length_ms else {})
    fields = {"group": "mail", "source": "n1", "target": "n2", "result": "done" if length_ms else "running"} | more
    return Move(id=at_ms, trigger=trigger, actor="", reason="", started_at_ms=T0 + at_ms, stamps=stamps, **fields)


FIRST = move(-5000, 5000, Trigger.FIRST_START, source=None, evidence=Evidence.NEVER_OWNED)


def whole(*moves, phase=Phase.ACTIVE, drills=(), now_ms=DAY, unserved=()):
    record = outage_history(
        status(group={"phase": phase, "unserved": unserved}).groups[0], moves, drills, T0 + now_ms, 0
    )
    return record and record.availability_between(0, T0 + now_ms)


def test_the_period_begins_when_the_group_was_first_served():
    assert whole(FIRST) == PeriodAvailability(DAY, 0, 0)
    assert whole(move(-DAY, 9000), FIRST) == PeriodAvailability(DAY, 0, 0), (
        "an earlier group of this name does not count"
    )
    assert whole(replace(FIRST, result="running", stamps={}), phase=Phase.STARTING) is None
    assert whole() is None


def test_an_outage_begins_when_mail_was_last_served():
    assert whole(FIRST, move(HOUR, 1500, silent_ms=1000)) == PeriodAvailability(DAY, 2500, 0)
    assert whole(FIRST, move(2 * HOUR, 1500, served_ms=T0 + HOUR)) == PeriodAvailability(DAY, HOUR + 1500, 0)


def test_ordered_moves_are_planned_unless_they_go_wrong():
    back = move(2 * HOUR, 9000, Trigger.SWITCHOVER, result="rolled back")
    moves = (FIRST, move(HOUR, 800, Trigger.SWITCHOVER), back, move(3 * HOUR, 7, group="web"))
    assert whole(*moves) == PeriodAvailability(DAY, 9000, 800)


def test_the_time_between_stop_and_start_is_planned():
    stop, start = (
        move(HOUR, None, Trigger.STOP, result="stopped"),
        move(2 * HOUR, 900, Trigger.START, served_ms=T0 + HOUR),
    )
    assert whole(FIRST, stop, start) == PeriodAvailability(DAY, 0, HOUR + 900)


@pytest.mark.parametrize("trigger", Trigger)
def test_only_orders_about_a_healthy_group_are_planned(trigger):
    shutdown = "node shut down in order"  # not wording: a code
    planned = trigger in ("switchover", "standby", "ban", shutdown, "failback", "stop", "start")
    assert whole(FIRST, move(HOUR, 900, trigger, served_ms=T0 + HOUR - 100))[1:3] == (
        (0, 1000) if planned else (1000, 0)
    )


def test_an_order_does_not_make_an_earlier_outage_planned():
    assert whole(FIRST, move(2 * HOUR, 900, Trigger.SWITCHOVER, served_ms=T0 + HOUR)) == PeriodAvailability(
        DAY, HOUR, 900
    )
    assert whole(FIRST, move(HOUR, 900, Trigger.SWITCHOVER, failures={"n1": "was lost"})) == PeriodAvailability(
        DAY, 900, 0
    )


def test_a_drill_is_planned():
    drill = DrillRecord(id="d", name="node-loss", group="mail", at_ms=T0 + HOUR, verdict="passed", rto_ms=900, rpo=0)
    assert whole(FIRST, move(HOUR + 5000, 900), move(2 * HOUR, 700), drills=[drill]) == PeriodAvailability(
        DAY, 700, 900
    )
    others = [replace(drill, group="web"), replace(drill, verdict="aborted")]
    assert whole(FIRST, move(HOUR + 5000, 900), drills=others) == PeriodAvailability(DAY, 900, 0)


def test_a_failed_move_lasts_until_mail_is_back_and_counts_once():
    failed, again = move(HOUR, result="failed"), move(2 * HOUR, 1000, Trigger.TRIED_AGAIN, served_ms=T0 + HOUR)
    assert whole(FIRST, failed, again) == PeriodAvailability(DAY, HOUR + 1000, 0)
    assert whole(FIRST, failed, phase=Phase.IDLE) == PeriodAvailability(DAY, DAY - HOUR, 0)
    assert whole(FIRST, move(HOUR), phase=Phase.BLOCKED) == PeriodAvailability(DAY, DAY - HOUR, 0)


def test_a_full_history_covers_only_the_time_since_its_oldest_move():
    others = [move(HOUR + n * 1000, 10, group="web") for n in range(MOVES_KEPT)]
    assert whole(*others) == PeriodAvailability(DAY - HOUR, 0, 0)
    assert whole(*others, phase=Phase.IDLE) is None


@pytest.mark.parametrize(("down_ms", "shown"), [(0, "100 %"), (1, "99.999 %"), (86_400, "99.900 %"), (DAY, "0.000 %")])
def test_the_figure_is_never_rounded_up(down_ms, shown):
    assert PeriodAvailability(DAY, down_ms, 0).percent == shown


def test_only_covered_periods_and_days_are_shown(screen):
    now = status(at_ms=T0 + 3 * DAY)
    shown = Parsed(history_view.availability_html(now, [FIRST, move(DAY, 2000)], (), "99.9", {}))
    assert shown.text.count("100 %") == shown.text.count("(3\xa0d)99.999 %2.00 s") == 1
    screen(shown.text)
    days = [day["class"] for day in shown.all("i") if "title" in day]
    assert days == ["none"] * 26 + ["good", "warn", "good", "good"]
    unsure = Parsed(history_view.availability_html(replace(now, quorum=False), [FIRST], (), "", {}))
    screen(unsure.text, name="without a majority")
    assert [day["class"] for day in unsure.all("i") if "title" in day][-2:] == ["good", "none"]


def test_the_time_in_which_users_were_shut_out_is_unplanned_and_counts_once():
    def down(end_ms):
        return whole(FIRST, move(DAY, 2000), now_ms=DAY + 60_000, unserved=((T0 + DAY - 5000, end_ms),))[1:3]

    assert down(0) == (65_000, 0), "the outage continues"
    assert down(T0 + DAY + 9000) == (14_000, 0)


def figures(reader):
    """Return the page's percentages, and the colours of the days that have one."""
    shown = Parsed(render_full_page(reader.read_frame()))
    days = [day["class"] for day in shown.all("i") if "title" in day and day["class"] != "none"]
    return re.findall(r"(?:≤ )?[\d.]+ %", shown.text), days


def test_the_page_counts_an_outage_of_the_clients_while_it_lasts(hamaild, backend, path):
    backend.st = replace(backend.st, moves=(FIRST,))
    backend.group_changes["unserved"] = ((T0 + 1000, 0),)
    backend.group_changes["clients"] = ClientView(
        state="not served", outages=(ClientOutage(kind="login", resource="", text="", since_ms=T0),)
    )
    reader = FrameReader(path)
    for at_ms, percent in ((2000, "50.000 %"), (4000, "25.000 %")):
        backend.status_changes["at_ms"] = T0 + at_ms
        assert figures(reader) == ([percent], ["warn"])


def test_the_page_promises_nothing_for_a_time_whose_events_are_dropped(hamaild, backend, path):
    def shown(count, last_sentence="", moves=()):
        events = [Event(index=n, at_ms=T0 + DAY, kind="note", sentence="") for n in range(count - 1)]
        events.append(Event(index=count, at_ms=T0 + 4 * DAY - HOUR, kind="note", group="mail", sentence=last_sentence))
        backend.st = replace(backend.st, moves=(FIRST, *moves), events=tuple(events))
        return figures(FrameReader(path))

    backend.status_changes["at_ms"] = T0 + 4 * DAY
    assert shown(EVENTS_KEPT - 1) == (["100 %", "100 %"], ["good"] * 5)
    assert shown(EVENTS_KEPT) == (["100 %", "≤ 100 %"], ["good"] * 3)
    assert shown(EVENTS_KEPT, moves=[move(1000, 1000)]) == (["100 %", "≤ 99.999 %"], ["warn", "good", "good", "good"])
    end_without_beginning = reason("clients.served", group="mail", node="n1")
    assert shown(EVENTS_KEPT, end_without_beginning)[0] == ["≤ 100 %", "≤ 100 %"]

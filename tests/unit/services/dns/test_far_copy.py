"""The main site leaves a name alone that the administrator has pointed at the far server by hand."""

import pytest

from hamail.services.dns import zone
from hamail.services.dns.settings import Guard
from tests.unit.services.dns.site import ELSEWHERE, FAR, GOOD, MOVING, N1, N2


@pytest.fixture(autouse=True)
def with_far_copy(site):
    site.agents = ("hamail:dns", "hamail:far")
    assert site.start("n1", 1) == GOOD
    site.now_s += 60


def test_the_name_stays_until_a_merge_moves_it_home(site):
    site.copier_reports("n1", taken_over=True)
    site.zone.point(FAR)
    assert site.call("n1") == ELSEWHERE
    assert site.zone.addresses() == FAR
    zone.claim(site.settings, Guard("lab", "mail", 1), N1, force=True)
    assert site.call("n1") == GOOD
    assert site.zone.addresses() == N1


def test_a_failover_does_not_take_the_name_from_a_far_copy_that_has_taken_over(site):
    site.zone.point(FAR)
    site.copier_reports("n2", taken_over=True)
    assert site.start("n2", 2) == ELSEWHERE
    assert site.zone.addresses() == FAR


def test_a_name_that_an_unfinished_merge_has_moved_home_follows_a_failover(site):
    site.copier_reports("n2", taken_over=True)
    assert site.start("n2", 2) == GOOD
    assert site.zone.addresses() == N2


@pytest.mark.parametrize(
    "report",
    [
        {"taken_over": None},
        {"taken_over": False, "error": "no route"},
        {"taken_over": False, "age_s": 16},
        {"taken_over": True, "error": "no route"},
    ],
    ids=str,
)
def test_without_a_fresh_answer_a_name_moves_only_between_the_mail_servers(site, report):
    site.copier_reports("n2", **report)
    assert site.start("n2", 2) == GOOD
    assert site.zone.addresses() == N2
    site.zone.point(FAR | N2)
    site.now_s += 60
    site.copier_reports("n2", **report)
    assert site.call("n2") == MOVING
    assert site.call("n2", later_s=20) == ELSEWHERE
    assert site.zone.addresses() == FAR | N2


def test_a_returning_site_waits_for_the_first_answer_of_the_far_server(site):
    site.zone.point(FAR)
    assert site.start("n2", 2) == MOVING
    assert site.zone.addresses() == FAR
    site.copier_reports("n2", taken_over=False)
    assert site.call("n2") == GOOD
    assert site.zone.addresses() == N2


def test_a_damaged_note_is_no_answer(site):
    site.copier_reports("n1", taken_over=False)
    (note,) = (site.folder / "n1").glob("job:*:far")
    note.write_text("{")
    site.zone.point(FAR)
    assert site.call("n1") == MOVING
    assert site.zone.addresses() == FAR


def test_a_new_public_address_needs_no_answer(site):
    site.public["n1"] = {"192.0.2.7"}
    assert site.call("n1") == GOOD
    assert site.zone.addresses() == {"192.0.2.7"}


def test_the_note_of_a_removed_far_copy_does_not_count(site):
    site.copier_reports("n1", taken_over=True, is_started=False)
    site.agents = ("hamail:dns",)
    site.zone.point(FAR)
    assert site.call("n1") == GOOD
    assert site.zone.addresses() == N1

"""The rule for a sharp drop, and the marker that its observers share."""

import pytest

from hamail.services.mail import drops
from hamail.services.mail.drops import BACKUPS, DAY_S, FAR_COPY, Amount, Tally

START = 20_000 * DAY_S


def store(**mails):
    return {name.replace("_", "@"): Amount(mails=count, size_bytes=count * 1000) for name, count in mails.items()}


@pytest.mark.parametrize(
    ("before", "now", "is_sharp"),
    [
        ((100, 10_000, 10**9), (100, 8000, 10**9), False),
        ((100, 10_000, 10**9), (100, 7000, 10**9), True),
        ((100, 10_000, 10**9), (70, 10_000, 10**9), True),
        ((100, 10_000, 10**9), (100, 10_000, 10**8), True),
        ((6, 18, 9000), (6, 1, 500), True),
        ((6, 18, 9000), (6, 9, 100), False),
        ((2, 18, 9000), (1, 9, 4000), False),
        ((1, 3, 9000), (1, 0, 0), False),
        ((1, 3, 9000), (0, 0, 0), True),
        ((0, 0, 0), (0, 0, 0), False),
    ],
)
def test_the_rule(before, now, is_sharp):
    assert drops.is_sharp(Tally(*before), Tally(*now)) == is_sharp


@pytest.mark.parametrize(("hours", "is_noticed"), [(1, True), (24, True), (24 * 10, False)])
def test_a_drop_that_is_spread_over_several_counts(tmp_path, hours, is_noticed):
    for step, mails in enumerate([1000, 950, 860, 780, 700]):
        drop = drops.observe(tmp_path, BACKUPS, store(ann=mails), at=START + step * hours * 3600)
    assert bool(drop) == is_noticed
    assert not drop or drop.began_at == START + 2 * hours * 3600


@pytest.mark.parametrize(("after", "domains"), [({}, ["b"]), ({"x_b": 0, "y_b": 1}, ["b"]), ({"x_b": 9, "y_b": 0}, [])])
def test_a_small_domain_that_vanishes_or_is_emptied(tmp_path, after, domains):
    others = {f"u{number}_a": 100 for number in range(20)}
    drops.observe(tmp_path, BACKUPS, store(x_b=9, y_b=9, z_c=50, **others))
    drop = drops.observe(tmp_path, BACKUPS, store(z_c=0, **after, **others))
    assert [fall.domain for fall in (drop.falls if drop else ())] == domains


def test_a_drop_lasts_until_the_mail_is_back(tmp_path):
    drops.observe(tmp_path, BACKUPS, store(ann=1000), at=START)
    for day, mails in [(1, 10), (30, 20), (60, 850)]:
        assert drops.observe(tmp_path, BACKUPS, store(ann=mails), at=START + day * DAY_S).began_at == START + DAY_S
    assert not drops.observe(tmp_path, BACKUPS, store(ann=950), at=START + 61 * DAY_S)


def test_only_an_observer_that_has_seen_the_drop_can_end_it(tmp_path):
    drops.observe(tmp_path, BACKUPS, store(ann=100, outside=100))
    drops.observe(tmp_path, FAR_COPY, store(ann=100))
    drops.observe(tmp_path, BACKUPS, store(ann=100, outside=0))
    assert drops.observe(tmp_path, FAR_COPY, store(ann=100))
    drops.observe(tmp_path, FAR_COPY, store(ann=0))
    assert not drops.observe(tmp_path, FAR_COPY, store(ann=100))
    assert drops.observe(tmp_path, BACKUPS, store(ann=100, outside=0))


def test_an_acceptance_covers_only_what_has_gone_so_far(tmp_path):
    drops.observe(tmp_path, BACKUPS, store(ann=1000))
    drops.accept(tmp_path, store(ann=500))
    assert drops.observe(tmp_path, BACKUPS, store(ann=100))
    drops.accept(tmp_path, store(ann=100))
    assert not drops.current(tmp_path) and not drops.observe(tmp_path, BACKUPS, store(ann=100))


def test_drops_can_always_be_accepted_but_not_the_loss_of_users(tmp_path):
    def cycle():
        drops.observe(tmp_path, BACKUPS, store(ann=100))
        return drops.observe(tmp_path, BACKUPS, store(ann=0))

    assert cycle()
    drops.accept(tmp_path, store(ann=0), always=True)
    assert not cycle() and drops.observe(tmp_path, BACKUPS, {})
    drops.accept(tmp_path, {})
    assert cycle()

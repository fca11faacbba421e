"""Every command of the manual, typed on real nodes in the order of reading (docs/dev/manual.md)."""

import copy
import os
from collections.abc import Iterator

import pytest

from tests.cluster.conftest import NAME, SAY, missing
from tests.lab.lab import Lab, Missing
from tests.manual.pages import Part
from tests.manual.tour import SHARED, Tour, chosen

PARTS = chosen()
# The labs that choose their Debian releases. Debian 13 has no replicator.
RELEASES = {"tutorial": (12, 13), "replicator": (12,), "next_debian": (12,), "containers": (13,)}


@pytest.fixture(scope="module")
def tour() -> Iterator[Tour]:
    lab = Lab(f"{NAME[:6]}r", **SAY)
    try:
        yield Tour(lab, PARTS, rewrite=bool(os.environ.get("HAMAIL_REWRITE_MANUAL")))
    finally:
        lab.down()


def cases(part: Part) -> Iterator[object]:
    """Parts that share a cluster run in order. A part with a lab of its own can run beside them."""
    group = "manual" if part.lab in SHARED else f"manual {part.name}"
    if part.lab not in RELEASES:
        yield pytest.param(part, id=part.name, marks=pytest.mark.xdist_group(group))
    for release in RELEASES.get(part.lab, ()):
        marks = [pytest.mark.xdist_group(f"{group} {release}"), pytest.mark.debian(release)]
        # A run uses up the part's hidden answers, such as passwords, so each release gets its own copy.
        yield pytest.param(copy.deepcopy(part), id=f"{part.name}:debian{release}", marks=marks)


@pytest.mark.parametrize("part", [case for part in PARTS for case in cases(part)])
def test_the_page_works_as_written(tour: Tour, part: Part) -> None:
    try:
        problems = tour.follow(part)
    except Missing as error:
        missing(error)
    if problems:
        pytest.fail("\n\n".join([str(part.page), *problems]), pytrace=False)

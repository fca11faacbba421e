"""Every command of the manual, typed on real nodes in the order of reading (docs/dev/manual.md)."""

import os
from collections.abc import Iterator

import pytest

from tests.cluster.conftest import NAME, SAY, missing
from tests.lab.lab import Lab, Missing
from tests.manual.pages import Part, name_of
from tests.manual.tour import SHARED, Tour, chosen

PARTS = chosen()


@pytest.fixture(scope="module")
def tour() -> Iterator[Tour]:
    lab = Lab(f"{NAME[:6]}r", **SAY)
    try:
        yield Tour(lab, PARTS, rewrite=bool(os.environ.get("HAMAIL_REWRITE_MANUAL")))
    finally:
        lab.down()


def case(part: Part) -> object:
    """Pages that share a cluster run in order. A part with a lab of its own can run beside them."""
    group = "manual" if part.lab in SHARED else f"manual {name_of(part.page)}"
    return pytest.param(part, id=part.name, marks=pytest.mark.xdist_group(group))


@pytest.mark.parametrize("part", [case(part) for part in PARTS])
def test_the_page_works_as_written(tour: Tour, part: Part) -> None:
    try:
        problems = tour.follow(part)
    except Missing as error:
        missing(error)
    if problems:
        pytest.fail("\n\n".join([str(part.page), *problems]), pytrace=False)

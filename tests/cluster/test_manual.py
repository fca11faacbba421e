"""Every command of the manual, typed on real nodes in the order of reading (docs/dev/manual.md)."""

import os
from collections.abc import Iterator

import pytest

from tests.cluster.conftest import NAME, SAY, missing
from tests.lab.lab import Lab, Missing
from tests.manual.pages import Part
from tests.manual.tour import Tour, chosen

PARTS = chosen()


@pytest.fixture(scope="module")
def tour() -> Iterator[Tour]:
    lab = Lab(f"{NAME[:6]}r", **SAY)
    try:
        yield Tour(lab, PARTS, rewrite=bool(os.environ.get("HAMAIL_REWRITE_MANUAL")))
    finally:
        lab.down()


@pytest.mark.alone
@pytest.mark.parametrize("part", PARTS, ids=lambda part: part.name)
def test_the_page_works_as_written(tour: Tour, part: Part) -> None:
    try:
        problems = tour.follow(part)
    except Missing as error:
        missing(error)
    if problems:
        pytest.fail("\n\n".join([str(part.page), *problems]), pytrace=False)

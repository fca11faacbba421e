"""Nothing that the newest release offers to scripts, configuration files or third-party agents is gone."""

import pytest

from tests.released.releases import NEWEST
from tests.released.surface import AREAS

OFFERED = NEWEST.surface()


@pytest.mark.slow
@pytest.mark.parametrize("area", sorted(OFFERED))
def test_every_released_name_still_exists(area: str) -> None:
    assert sorted(set(OFFERED[area]) - set(AREAS[area]())) == []


def test_the_newest_release_has_names_in_every_area() -> None:
    assert {area for area, names in OFFERED.items() if names} == set(AREAS)

"""Nothing that a release offered to scripts, configuration files or third-party agents is gone."""

import pytest

from tests.released.releases import RELEASES
from tests.released.surface import AREAS

OFFERED = {release.version: release.surface() for release in RELEASES}


@pytest.mark.release
@pytest.mark.parametrize("area", sorted(set().union(*OFFERED.values())))
def test_every_released_name_still_exists(area: str) -> None:
    today = set(AREAS[area]())
    gone = [f"{version}: {name}" for version, of in OFFERED.items() for name in of.get(area, ()) if name not in today]
    assert gone == []


def test_the_newest_release_has_names_in_every_area() -> None:
    assert {area for area, names in OFFERED[RELEASES[-1].version].items() if names} == set(AREAS)

"""Nothing that the newest release offers to scripts, configuration files or third-party agents is gone."""

import pytest

from tests.released.releases import NEWEST
from tests.released.surface import AREAS

OFFERED = NEWEST.surface()
# The names that begin like this have gone on purpose, and the changelog has the upgrade step.
WITHDRAWN = ("hamailctl copies add", "hamailctl copies merge", "hamailctl copies remove", "hamailctl far merge --force")


@pytest.mark.slow
@pytest.mark.parametrize("area", sorted(OFFERED))
def test_every_released_name_still_exists(area: str) -> None:
    gone = set(OFFERED[area]) - set(AREAS[area]())
    assert gone == {name for name in OFFERED[area] if name.startswith(WITHDRAWN)}


def test_the_newest_release_has_names_in_every_area() -> None:
    assert {area for area, names in OFFERED.items() if names} == set(AREAS)

"""Nothing that a release offered to scripts, configuration files or third-party agents is gone."""

import json

import pytest

from tests.released.surface import AREAS, ROOT


@pytest.mark.parametrize("area", AREAS)
def test_every_released_name_still_exists(area: str) -> None:
    lists = (ROOT / "tests/released").glob("*-surface.json")
    released = {name for file in lists for name in json.loads(file.read_bytes())[area]}
    assert released
    assert sorted(released - set(AREAS[area]())) == []

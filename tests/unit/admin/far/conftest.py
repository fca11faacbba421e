import pytest

from tests.unit.admin.far.sites import Sites


@pytest.fixture
def sites(tmp_path, monkeypatch):
    return Sites(tmp_path.resolve(), monkeypatch)

import pytest

from tests.unit.services.dns.site import Site


@pytest.fixture
def site(tmp_path, monkeypatch):
    made = Site(tmp_path, monkeypatch)
    yield made
    made.primary.close()

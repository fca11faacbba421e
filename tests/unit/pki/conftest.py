"""Fixtures for the tests of certificates and enrolment."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.unit.pki.enrol_kit import Room, served


@pytest.fixture
def room(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Room]:
    yield from served(tmp_path, monkeypatch)

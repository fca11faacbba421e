"""A pytest plugin for the marker `debian`, with which a file or a group of tests chooses the release of its labs.

    pytestmark = pytest.mark.debian(13)

Tests without the marker follow HAMAIL_LAB_SUITE, and run on Debian 12 if that is not set.
"""

from collections.abc import Iterator

import pytest

from tests.harness.levels import group_of
from tests.lab import debian


def marked_release(item: pytest.Item) -> debian.Debian | None:
    marker = item.get_closest_marker("debian")
    if marker is None:
        return None
    if marker.args not in [(number,) for number in debian.BY_NUMBER]:
        raise pytest.UsageError(f"{item.nodeid}: the marker `debian` takes one of {list(debian.BY_NUMBER)}")
    return debian.BY_NUMBER[marker.args[0]]


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "debian(number): the labs of this file or group run this Debian release")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """The tests of a group share their labs, so a marker on only some of them could not be obeyed."""
    releases: dict[str, debian.Debian | None] = {}
    for item in items:
        release = marked_release(item)
        if releases.setdefault(group_of(item), release) != release:
            raise pytest.UsageError(f"{item.nodeid}: all tests of a group need the same marker `debian`")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    """A fixture would not do, because a module's fixtures start their labs before any fixture of a single test."""
    with pytest.MonkeyPatch.context() as patch:
        if release := marked_release(item):
            patch.setenv(debian.VARIABLE, release.suite)
        return (yield)

"""For all unit tests."""

import pytest

from hamail.system import install_record


@pytest.fixture(scope="session", autouse=True)
def installation_counts_as_complete(tmp_path_factory):
    """No result may depend on whether, and how, hamail is installed on this machine."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(install_record, "ROOT", tmp_path_factory.mktemp("root"))
        patch.setattr(install_record, "ESSENTIAL", ())
        yield


@pytest.fixture(scope="session", autouse=True)
def no_flush_of_the_whole_disk():
    """It would wait for everything that other programs on this machine have written."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("hamail.system.safe_walk.sync_file_system", lambda _: None)
        yield

"""A far server may have the last copy of a file, and files of its own."""

import os

import pytest

from hamail.admin.sync.server import Server
from tests.unit.admin.sync.kit import FAR, Cluster, FarPair


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    cluster = Cluster(tmp_path, monkeypatch)
    cluster.install(FAR)
    cluster.run_group("a", "n1", ("n1", "n2"), far=True)
    return cluster


def refresh(cluster, source="n1"):
    """Sync only the far server, as the copier does, and return the error."""
    pair = FarPair(Server(source, cluster.client), cluster)
    pair.compare([], trust_times=False)
    if pair.transfer.changes:
        pair.copy(pair.transfer.changes, despite_outage=False)
    return pair.transfer.error


def far_file(cluster, name):
    return cluster.path(FAR, name).read_text()


def test_the_first_copy_replaces_the_files_of_the_packages_even_after_a_failed_attempt(cluster):
    cluster.write(FAR, "a/table", "from a package")
    os.utime(cluster.path("n1", "a/table"), (0, 0))
    cluster.broken.add((FAR, "a"))
    assert cluster.sync() == 1
    cluster.broken.clear()
    assert cluster.sync() == 0
    assert far_file(cluster, "a/table") == "default"
    assert cluster.kept(FAR, "a/table") == ["from a package"]


def test_after_a_failover_older_accounts_do_not_replace_newer_ones(cluster):
    assert cluster.sync() == 0
    cluster.write("n1", "a/table", "with the new user")
    assert not refresh(cluster)
    cluster.write("n2", "a/more", "new")
    assert f"{cluster.live}/a/table" in refresh(cluster, "n2")
    assert far_file(cluster, "a/table") == "with the new user"
    assert far_file(cluster, "a/more") == "new"


def test_a_node_without_a_common_history_does_not_win_by_its_clock(cluster):
    cluster.write("n1", "a/table", "good")
    assert not refresh(cluster)
    os.utime(cluster.path("n2", "a/table"), (2**32, 2**32))
    assert refresh(cluster, "n2")
    assert far_file(cluster, "a/table") == "good"


def test_a_change_that_was_made_there_is_named_and_needs_force(cluster):
    assert cluster.sync() == 0
    cluster.write(FAR, "a/table", "changed during a takeover")
    assert refresh(cluster)
    assert cluster.sync() == 1
    assert cluster.conflicts() == {(FAR, "a/table"): "newer"}
    assert far_file(cluster, "a/table") == "changed during a takeover"
    assert cluster.sync("--force") == 0
    assert far_file(cluster, "a/table") == "default"
    cluster.write("n1", "a/table", "later")
    assert not refresh(cluster)
    assert far_file(cluster, "a/table") == "later"


def test_after_a_failover_the_new_active_node_s_changes_arrive(cluster):
    cluster.write("n1", "a/table", "one")
    assert cluster.sync() == 0
    cluster.write("n2", "a/table", "two")
    assert not refresh(cluster, "n2")
    assert far_file(cluster, "a/table") == "two"


def test_a_file_that_it_has_lost_is_copied_again(cluster):
    assert cluster.sync() == 0
    cluster.path(FAR, "a/table").unlink()
    assert not refresh(cluster)
    assert far_file(cluster, "a/table") == "default"


@pytest.mark.parametrize("has_history", [False, True])
def test_its_own_certificate_is_never_deleted(cluster, has_history):
    if has_history:
        cluster.write("n1", "a/own.pem", "an old file of the same name")
        assert cluster.sync("--dry-run") == 0
        cluster.path("n1", "a/own.pem").unlink()
    cluster.write(FAR, "a/own.pem", "its own")
    assert cluster.sync("--force") == 0
    assert far_file(cluster, "a/own.pem") == "its own"
    assert cluster.result.transfers[-1].own_files == [f"{cluster.live}/a/own.pem"]


def test_a_file_that_only_the_lost_node_had_is_not_deleted(cluster):
    assert cluster.sync() == 0
    cluster.write("n1", "a/new", "the last copy")
    assert not refresh(cluster)
    refresh(cluster, "n2")
    assert far_file(cluster, "a/new") == "the last copy"


def test_a_deletion_on_the_source_is_copied(cluster):
    cluster.write("n1", "a/old", "old")
    assert not refresh(cluster)
    cluster.path("n1", "a/old").unlink()
    assert not refresh(cluster)
    assert not cluster.path(FAR, "a/old").exists()

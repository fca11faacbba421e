"""A far server may have the last copy of a file, and files of its own."""

import os

import pytest
from msgspec.structs import replace

from hamail.admin.sync.server import Server
from hamail.core.model.cluster_spec import ResourceSpec
from tests.unit.admin.sync.kit import FAR, Cluster, LocalFarPair


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    cluster = Cluster(tmp_path, monkeypatch)
    cluster.install(FAR)
    cluster.run_group("a", "n1", ("n1", "n2"), far=True)
    return cluster


def refresh(cluster, source="n1"):
    """Sync only the far server, as the copier does, and return the error."""
    pair = LocalFarPair(Server(source, cluster.client), cluster)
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


@pytest.fixture
def table_on_storage(cluster, monkeypatch):
    """The nodes have a disk with a table, which their Postfix names."""
    disk = str(cluster.live / "disk")
    storage = ResourceSpec(name="disk", agent="hamail:filesystem", parameters={"directory": disk, "device": "x"})
    cluster.groups["a"] = replace(cluster.groups["a"], resources=(storage, *cluster.groups["a"].resources))

    def write(text, at_s):
        for node in ("n1", "n2"):
            cluster.write(node, "a/main.cf", f"alias_maps =\nvirtual_alias_maps = hash:{disk}/virtual\n")
            cluster.write(node, "disk/virtual", text)
            os.utime(cluster.path(node, "disk/virtual"), (at_s, at_s))

    write("first", 1000)
    assert cluster.sync() == 0
    return write


def test_a_table_on_the_storage_is_copied_and_compiled_also_after_a_failover(cluster, table_on_storage):
    assert far_file(cluster, "disk/virtual") == "first"
    table_on_storage("second", 2000)
    assert not refresh(cluster, "n2")
    assert far_file(cluster, "disk/virtual") == "second"
    assert [node for node, table in cluster.compiled if table.endswith("virtual.db")] == [FAR]


def test_a_restored_or_lost_table_on_the_storage_leaves_the_newer_one_there(cluster, table_on_storage):
    table_on_storage("from a backup", 500)
    assert refresh(cluster)
    cluster.path("n1", "disk/virtual").unlink()
    refresh(cluster)
    assert far_file(cluster, "disk/virtual") == "first"


def test_a_table_on_the_storage_that_both_sites_have_changed_stays(cluster, table_on_storage):
    cluster.write(FAR, "disk/virtual", "changed during a takeover")
    table_on_storage("changed at home", 2**32)
    assert refresh(cluster)
    assert far_file(cluster, "disk/virtual") == "changed during a takeover"


def test_a_deletion_on_the_source_is_copied(cluster):
    cluster.write("n1", "a/old", "old")
    assert not refresh(cluster)
    cluster.path("n1", "a/old").unlink()
    assert not refresh(cluster)
    assert not cluster.path(FAR, "a/old").exists()

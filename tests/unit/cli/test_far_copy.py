"""What the commands of the far copy print, and how they end."""

import json

import pytest

from tests.unit.admin.far.sites import FAR_ADDRESS, Sites
from tests.unit.cli.confirmations.far import run_commands_on


@pytest.fixture
def sites(tmp_path, monkeypatch):
    return Sites(tmp_path.resolve(), monkeypatch).as_copy()


@pytest.mark.parametrize(
    ("side", "line"),
    [
        ("main", f"copies add oslo --public-address {FAR_ADDRESS}"),
        ("main", "copies merge"),
        ("main", "copies remove"),
        ("far", "copies remove"),
        ("far", "takeover"),
    ],
)
def test_a_dry_run_changes_nothing_and_prints_the_document_of_the_real_run(run, sites, monkeypatch, side, line):
    run_commands_on(monkeypatch, sites, getattr(sites, side))
    before = sites.snapshot()
    code, out, err = run(*line.split(), "--dry-run", "--yes", "--json")
    assert (code, sites.snapshot()) == (0, before), err
    planned = json.loads(out)
    assert planned["server"] == "oslo"
    code, out, err = run(*line.split(), "--yes", "--json")
    assert code == 0 and json.loads(out).keys() == planned.keys(), err


def test_a_merge_that_breaks_off_after_merging_ends_with_1(run, sites, monkeypatch):
    sites.take_over()
    run_commands_on(monkeypatch, sites, sites.main)
    sites.broken_at.add("give_queue")
    assert run("copies", "merge", "--yes")[0] == 1


def test_the_far_server_names_an_unfinished_takeover_and_no_merge(run, sites, monkeypatch):
    run_commands_on(monkeypatch, sites, sites.far)
    sites.far.failing.add("stop")
    assert run("takeover", "--yes")[0] == 1
    out = run("copies")[1]
    assert "hamailctl takeover" in out and "merge" not in out
    far = json.loads(run("copies", "--json")[1])["far"]["mail"]
    assert far["closed"] and far["takeover_unfinished"] and not far["merge_unfinished"]


def test_a_takeover_of_another_group_is_refused(run, sites, monkeypatch):
    run_commands_on(monkeypatch, sites, sites.far)
    assert run("takeover", "other", "--yes")[0] == 3 and sites.far.serves_nobody()

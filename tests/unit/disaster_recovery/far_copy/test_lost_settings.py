"""The Sieve scripts that only the far server has after the loss of a home, with two real Dovecots."""

import shutil

import pytest

from hamail.disaster_recovery.far_copy import restores
from hamail.disaster_recovery.far_copy.mirror import script_versions
from hamail.services.far.agent import FAR_PLAN
from tests.unit.disaster_recovery.backup.room import inside
from tests.unit.disaster_recovery.far_copy.usual_server import doveadm_with_input, usual_sites

pytestmark = [pytest.mark.privileged, pytest.mark.slow, pytest.mark.needs("dovecot"), pytest.mark.needs("restic")]


def lost_home() -> None:
    sites = usual_sites("maildir", ["ann", "bob"])
    sites.main.fill(3, users=["ann"])
    sites.main.fill(15, users=["bob"])

    def put(name: str, text: str) -> None:
        doveadm_with_input(sites, sites.main, f"# {text}\nkeep;\n".encode(), "sieve", "put", "-u", "ann", name)

    put("filter", "old")
    sites.hamailctl("backup", "run").check()
    sites.settle()
    put("filter", "changed")
    put("holiday", "added")
    sites.settle()
    shutil.rmtree(sites.main.home("ann"))
    done = sites.hamailctl("restore", "ann", "--yes").check()
    (warning,) = restores.warn_of_replaced_settings(sites.main.store.group)
    assert warning in " ".join(done.text.split())
    assert warning in " ".join(sites.hamailctl("restore", "--all", "--dry-run").check().text.split())
    assert not sites.settle().error
    assert "old" in (sites.far.home("ann") / "sieve/filter.sieve").read_text()
    kept = sites.far.path(FAR_PLAN.parent / script_versions.FOLDER / "ann")
    assert sorted(file.read_text().split()[1] for file in kept.iterdir()) == ["added", "changed", "old"]


def test_the_far_server_keeps_the_scripts_that_a_restore_replaces_and_the_plan_says_so() -> None:
    inside(lost_home)

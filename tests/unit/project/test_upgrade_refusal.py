"""The package's preinst lets a running node be upgraded only from the newest release, and with no takeover open."""

import msgspec
import pytest

from hamail.core.model.jobs import FarFacts
from hamail.services.far.agent import CopierNote
from hamail.services.job import scheduler
from hamail.services.job.schedule import Job
from tests.released.releases import NEWEST, RELEASES
from tests.unit.project.package_scripts import System

# The capabilities that the kernel shows for a running executor.
OF_THE_NEWEST_RELEASE = "0000000000080026"
OF_EARLIER_RELEASES = "0000000000080024"
SYSTEMCTL = """#!/bin/sh
case $1 in
is-active) cat {root}/"$2" 2>/dev/null || echo inactive ;;
show) [ -e {root}/hamail-executor.service ] && echo 7 || echo 0 ;;
*) exit 1 ;;
esac
"""


@pytest.fixture
def node(tmp_path):
    """A mail server of a cluster that runs the newest release."""
    node = System(tmp_path)
    node.write("bin/systemctl", SYSTEMCTL.format(root=tmp_path))
    node.write("hamaild.service", "active\n")
    node.write("hamail-executor.service", "active\n")
    node.write("proc/7/status", f"Name:\thamail-executor\nCapBnd:\t{OF_THE_NEWEST_RELEASE}\n")
    node.write("var/lib/hamail/protocol", f"edition {NEWEST.edition}\n")
    return node


def is_allowed(node, installed=f"{NEWEST}+deb12"):
    return node.run("preinst", "upgrade", installed) == 0


@pytest.mark.parametrize("installed", [str(NEWEST), f"{NEWEST}+deb13", "0.6.0~dev0+deb12", "0.6.0.dev0", "0.10.0"])
def test_the_newest_release_and_later_versions_are_upgraded(node, installed):
    assert is_allowed(node, installed)


def test_a_witness_is_upgraded(node):
    (node.root / "hamail-executor.service").unlink()
    assert is_allowed(node)


@pytest.mark.parametrize("state", ["active", "activating", "deactivating"])
@pytest.mark.parametrize("unit", ["hamaild.service", "hamail-executor.service"])
@pytest.mark.parametrize("installed", [*map(str, RELEASES[:-1]), ""])
def test_an_older_release_is_upgraded_only_while_it_is_stopped(node, installed, unit, state):
    node.write("hamaild.service", "failed\n")
    node.write("hamail-executor.service", "inactive\n")
    assert is_allowed(node, installed)
    node.write(unit, f"{state}\n")
    assert not is_allowed(node, installed)


@pytest.mark.parametrize("recorded", [f"edition {NEWEST.edition - 1}", "b1f388c1cd6afe76.1", "edition $(exit)"])
def test_an_older_node_in_the_cluster_prevents_the_upgrade(node, recorded):
    node.write("var/lib/hamail/protocol", f"{recorded}\n")
    assert not is_allowed(node)


def test_the_edition_is_read_from_a_state_folder_of_the_administrators_choice(node):
    node.write("etc/hamail/node.toml", f'node = "n1"\nstate_dir = "{node.root}/data"  # on the fast disk\n')
    node.write("data/protocol", "edition 1\n")
    assert not is_allowed(node)


def test_an_older_executor_prevents_the_upgrade(node):
    node.write("proc/7/status", f"CapBnd:\t{OF_EARLIER_RELEASES}\n")
    assert not is_allowed(node)


def run_copier(node, unmerged="{}", **facts):
    """Leave the files of a copier on the active node, and return the one that shows that it is started."""
    job = Job(group="mail", name="far", mounts=[f"{node.root}/srv/my mail", f"{node.root}/srv/other"])
    notes = {"settings": job, "far": CopierNote(FarFacts(**facts), 1.0), "up": 1.0}
    for topic, content in notes.items():
        node.write(f"run/hamail-agents/{scheduler.note(job, topic)}", msgspec.json.encode(content).decode())
    node.write("srv/my mail/.hamail-jobs/far/unmerged.json", unmerged)
    return node.root / "run/hamail-agents" / scheduler.note(job, "up")


@pytest.mark.parametrize("name", ["serving", "closed", "takeover", "merge.json"])
def test_a_far_server_is_upgraded_only_as_a_copy(tmp_path, name):
    far = System(tmp_path)
    far.write("bin/systemctl", SYSTEMCTL.format(root=tmp_path))
    far.write("var/lib/hamail-far/plan.json", "{}")
    assert is_allowed(far, "0.5.0+deb12")
    far.write(f"var/lib/hamail-far/{name}", "")
    assert not is_allowed(far, "0.5.0+deb12")
    assert is_allowed(far, "0.6.0")
    far.write("run/hamail-upgrade-unmerged", "")
    assert is_allowed(far, "0.5.0+deb12")


@pytest.mark.parametrize("cause", [{"taken_over": True}, {"merge_unfinished": True}, {"unmerged": '{"ann":"why"}'}])
def test_the_active_node_is_upgraded_only_when_all_is_merged(node, cause):
    run_copier(node, taken_over=False)
    assert is_allowed(node, "0.5.0")
    started = run_copier(node, **cause)
    assert not is_allowed(node, "0.5.0")
    node.write("hamaild.service", "inactive\n")
    node.write("hamail-executor.service", "inactive\n")
    assert not is_allowed(node, "0.5.0")
    started.unlink()  # The group has moved away.
    assert is_allowed(node, "0.5.0")

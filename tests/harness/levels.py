"""Says which tests belong to which level. This module is also the pytest plugin that marks and groups them.

A test that needs no lab is part of `make test` unless it has the marker `slow`, or is listed in
LONG_TESTS. A test on real nodes is slow unless its file is listed in QUICK_LAB_FILES.
"""

from collections import Counter
from dataclasses import dataclass

import pytest

LAB_FOLDERS = ("tests/cluster/", "tests/profiles/")

# `make test` runs these files of tests/cluster, one after the other in a single lab.
QUICK_LAB_FILES = ("test_failover.py", "test_reboot.py")
QUICK_LAB_GROUP = "failover, fencing and reboot"
# The tests with the marker `races_watchdog` share one lab. Another lab would delay them by its load, and by the
# kernel's locks.
WATCHDOG_GROUP = "races against the watchdog"

# These tests need no lab, but take too long for `make test`.
LONG_TESTS = (
    "tests/fuzz/",
    "tests/scenario/test_coordinator_lost.py",
    "tests/simulation/test_trial.py",
    "tests/histories/",
    "tests/unit/disaster_recovery/backup/test_adding_in_place.py",
    "tests/unit/disaster_recovery/backup/test_coverage.py",
    "tests/unit/disaster_recovery/backup/test_damaged_repository.py",
    "tests/unit/disaster_recovery/backup/test_live_server.py",
    "tests/unit/disaster_recovery/backup/test_restore_search.py",
    "tests/unit/disaster_recovery/backup/test_verdicts_in_room.py",
    "tests/unit/disaster_recovery/far_copy/test_copier.py",
    "tests/unit/disaster_recovery/far_copy/test_merge_in_rooms.py",
    "tests/unit/disaster_recovery/far_copy/test_readiness_real.py",
    "tests/unit/admin/mail_store/test_expunges_in_room.py",
    "tests/unit/disaster_recovery/restore/test_in_room.py",
    "tests/unit/disaster_recovery/restore/test_newer_rows.py",
    "tests/unit/disaster_recovery/set_aside/test_in_room.py",
    "tests/unit/services/dovecot/test_uids_in_room.py",
    "tests/unit/disaster_recovery/backup/test_snapshot_in_room.py",
    "tests/unit/disaster_recovery/backup/test_repository.py",
    "tests/unit/disaster_recovery/backup/test_mailboxes.py",
    "tests/unit/disaster_recovery/backup/test_restore_test.py",
    "tests/unit/disaster_recovery/backup/test_restore_user.py",
    "tests/unit/services/dovecot/test_outages.py",
    "tests/unit/services/filesystem/test_agent.py",
    "tests/unit/services/filesystem/test_holders.py",
    "tests/unit/services/mail/test_agents.py",
    "tests/unit/services/mail/test_mailtest.py",
    "tests/unit/services/postfix/test_configured.py",
    "tests/unit/services/postfix/test_outages.py",
    "tests/unit/services/vip/test_provider.py",
    "tests/unit/services/test_spare.py",
    "tests/unit/services/test_trouble.py",
    "tests/unit/services/test_unfit.py",
    "tests/unit/services/vip/test_agent.py",
    "tests/unit/compatibility/test_released_readers.py",
    "tests/unit/core/test_plan.py::test_what_is_foretold_then_happens",
    "tests/unit/daemon/test_takeover.py",
    "tests/unit/executor/test_stray_services.py",
    "tests/unit/ocf/test_pressure.py",
    "tests/unit/services/filesystem/test_double_mount.py",
    "tests/unit/pki/test_enrol.py",
    "tests/unit/project/test_harness.py",
    "tests/unit/project/test_package.py",
    "tests/unit/daemon/transport/test_partition.py",
)

# These tests need no lab, and would occupy one process for many minutes. Their slow cases are dealt out to this many
# groups, which are called "NAME, part 1" and so on. The first name that fits a test counts.
SPLIT_TESTS = {
    "tests/histories/test_histories.py": 6,
    "tests/unit/disaster_recovery/far_copy/test_kills.py": 4,
    "tests/unit/disaster_recovery/far_copy/test_merge_in_rooms.py": 3,
    "tests/unit/disaster_recovery/restore/test_in_room.py": 2,
    "tests/unit/procedures/test_interruptions.py::test_every_point_within_the_steps": 8,
    "tests/unit/procedures/test_interruptions.py": 2,
}

# These tests need a newer program than Debian 12 has. The levels that allow no skip leave them out.
UNPACKAGED_TESTS = (
    "tests/unit/disaster_recovery/backup/test_setup_repositories.py::test_a_repository_is_created_used_and_guarded[s3]",
)


@dataclass(frozen=True)
class Stage:
    """The tests that one expression of markers selects."""

    name: str
    markers: str
    lab: bool = False
    folders: tuple[str, ...] = ("tests/",)  # where pytest looks for them

    @property
    def jobs_per_core(self) -> int:
        """Many tests without a lab wait for a process or a timer, so a core can carry more than one job of them."""
        return 1 if self.lab else 2


@dataclass(frozen=True)
class Level:
    """The stages of one `make` target, the lists in tools/setup.sh that they need, and their record of durations."""

    stages: tuple[Stage, ...]
    packages: tuple[str, ...]
    record: str
    resumable: bool = False

    @property
    def rounds(self) -> list[list[Stage]]:
        """The stages of one round run side by side.

        On a slow machine, two labs leave so little processor time that a test beside them can reach its time limit.
        So the other tests wait until all labs have ended, except for the single lab of `make test`.
        """
        if QUICK_LAB in self.stages:
            return [list(self.stages)]
        return [[stage for stage in self.stages if stage.lab == is_lab] for is_lab in (True, False)]


QUICK = Stage("no-lab", "not lab and not slow")
QUICK_LAB = Stage("lab", "lab and not slow", lab=True, folders=("tests/cluster/failover/",))
EVERY_LAB_TEST = Stage("lab", "lab", lab=True, folders=LAB_FOLDERS)
EVERY_PACKAGE = ("tests", "lab", "drbd", "databases", "slow")
# A fresh seed may reveal an old fault. That must stop a release, but not a change that has nothing to do with it.
CI_STAGES = (
    Stage("no-lab", "slow and not lab and not unpackaged and not fresh_seeds"),
    Stage("lab", "lab and slow", lab=True, folders=LAB_FOLDERS),
)
PROOF_STAGES = (Stage("no-lab", "not lab and not unpackaged"), EVERY_LAB_TEST)

# Of the groups in their stages, `ci-test` runs those that budget.py chooses, and `proof` those that proof.py lists.
LEVELS = {
    "unit-test": Level((QUICK,), ("tests",), record="test"),
    "test": Level((QUICK, QUICK_LAB), ("tests", "lab"), record="test"),
    "ci-test": Level(CI_STAGES, EVERY_PACKAGE, record="test-all"),
    "proof": Level(PROOF_STAGES, EVERY_PACKAGE, record="test-all"),
    "cluster-test": Level((EVERY_LAB_TEST,), EVERY_PACKAGE, record="test-all", resumable=True),
    "test-all": Level((Stage("no-lab", "not lab"), EVERY_LAB_TEST), EVERY_PACKAGE, record="test-all", resumable=True),
}


def group_of(item: pytest.Item) -> str:
    """Return the name of the tests that run together with this one, in order and in one process."""
    return item.get_closest_marker("xdist_group").args[0]


def shared_lab_of(item: pytest.Item) -> str:
    """Return which of its group's labs the test uses: "bare", "running", or "" if it makes its own."""
    fixtures = getattr(item, "fixturenames", ())
    return "bare" if "bare_lab" in fixtures else "running" if "worlds" in fixtures else ""


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "unpackaged: needs a newer program than Debian 12 has")
    config.addinivalue_line("markers", "fresh_seeds: takes its seeds from the commit's hash, so CI leaves it out")


def add_markers(item: pytest.Item) -> None:
    if item.nodeid.startswith(LAB_FOLDERS):
        item.add_marker("lab")
        if item.path.name not in QUICK_LAB_FILES:
            item.add_marker("slow")
    if item.get_closest_marker("races_watchdog"):
        item.add_marker("alone")
        item.add_marker(pytest.mark.xdist_group(WATCHDOG_GROUP))
    if item.nodeid.startswith(LONG_TESTS):
        item.add_marker("slow")
    if item.nodeid.startswith(UNPACKAGED_TESTS):
        item.add_marker("unpackaged")


def usual_group(item: pytest.Item, dealt: Counter[str]) -> str:
    """Return the group of a test that names none. `dealt` counts the cases that each of the split tests has had."""
    if item.get_closest_marker("lab") and item.path.name in QUICK_LAB_FILES:
        return QUICK_LAB_GROUP
    split = next((name for name in SPLIT_TESTS if item.nodeid.startswith(name)), None)
    if split and item.get_closest_marker("slow"):
        part = dealt[split] % SPLIT_TESTS[split] + 1
        dealt[split] += 1
        return f"{split}, part {part}"
    return item.nodeid.partition("::")[0]


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    dealt: Counter[str] = Counter()
    for item in items:
        add_markers(item)
        if not item.get_closest_marker("xdist_group"):
            item.add_marker(pytest.mark.xdist_group(usual_group(item, dealt)))

    # Keep the tests of each lab together, so that a worker never runs two labs at once.
    first_seen = {group: number for number, group in enumerate(dict.fromkeys(map(group_of, items)))}

    items.sort(key=lambda item: (first_seen[group_of(item)], shared_lab_of(item)))

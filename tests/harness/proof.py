"""Says which groups of tests prove a release, and watches that they all run on one commit (docs/dev/release.md).

A lab is part of the proof only if it is listed here. A new one must replace another, or else it takes turns in CI.
"""

import subprocess
from collections.abc import Collection
from pathlib import Path

from tests.harness.budget import commit_of
from tests.harness.levels import QUICK_LAB_GROUP, WATCHDOG_GROUP
from tests.released.releases import NEWEST

# The proof may take 90 minutes. The rest of that is for the set-up and the lab's images.
BUDGET_S = 80 * 60

FAR_COPY = "tests/unit/disaster_recovery/far_copy/"

# Each part has the groups whose names begin like this. The first part that fits a group counts.
PARTS = {
    "labs: failover": (
        QUICK_LAB_GROUP,
        WATCHDOG_GROUP,
        "tests/cluster/failover/test_holders.py",
        "tests/cluster/failover/test_pauses.py",
        "tests/cluster/failover/test_processes.py",
        "tests/cluster/failover/test_soak.py",
        "tests/cluster/failover/test_state.py",
        "tests/cluster/failover/test_storage.py",
        "tests/cluster/mail_services/test_power_cuts.py",
    ),
    "labs: fencing": (
        "tests/cluster/fencing/test_fencing_proof.py",
        "tests/cluster/fencing/test_former_owner.py",
        "tests/cluster/fencing/test_real_boards.py",
        "tests/cluster/fencing/test_scsi.py",
        "no fence, alone",
        "no fence, mariadb",
        "no fence, postgresql",
    ),
    "labs: DRBD and databases": (
        "tests/cluster/replication/test_drbd.py",
        "tests/cluster/replication/test_mariadb.py",
        "tests/cluster/replication/test_postgresql.py",
    ),
    "labs: restores and far takeovers": (
        "tests/cluster/backup/test_restore_journey.py",
        "tests/cluster/far_copy/test_far_journey.py",
    ),
    "labs: the tutorial": ("manual 04-pair:1-install-hamail 13",),
    "labs: the package and the upgrade": (
        "tests/cluster/installation/test_package.py",
        "tests/cluster/installation/test_upgrade_in_full_use.py",
        f"upgrade from {NEWEST}",
    ),
    "stored data of all releases": ("tests/unit/compatibility/",),
    "backups and restores": ("tests/unit/disaster_recovery/backup/", "tests/unit/disaster_recovery/restore/"),
    "far copy": (FAR_COPY,),
    "histories of mail": ("tests/histories/",),
    "interrupted procedures": ("tests/unit/procedures/",),
    "planted bugs": ("tests/simulation/test_mutants.py",),
    "simulated failovers on fresh seeds": ("tests/simulation/test_fresh_seeds.py",),
    "simulation": ("tests/simulation/", "tests/scenario/"),
    "model": ("tests/model/",),
    "consensus": ("tests/consensus/",),
    "other tests without a lab": ("tests/unit/", "tests/fuzz/"),
}

# These groups need no lab, but only take turns in CI. The proof has the main cases of their subjects.
LEFT_OUT = (
    "tests/unit/procedures/test_interruptions.py::test_every_point_within_the_steps",
    "tests/unit/disaster_recovery/backup/test_restore_search.py",
    "tests/unit/disaster_recovery/restore/test_plain_disk.py",
    "tests/unit/services/dovecot/test_outages.py",
    "tests/unit/services/postfix/test_outages.py",
    "tests/histories/test_histories.py, part 4",
    "tests/histories/test_histories.py, part 5",
    "tests/histories/test_histories.py, part 6",
    f"{FAR_COPY}test_accidents.py",
    f"{FAR_COPY}test_after_restore.py",
    f"{FAR_COPY}test_ending_losses.py",
    f"{FAR_COPY}test_folder_keys.py",
    f"{FAR_COPY}test_growth.py",
    f"{FAR_COPY}test_kills.py, part 2",
    f"{FAR_COPY}test_kills.py, part 3",
    f"{FAR_COPY}test_kills.py, part 4",
    f"{FAR_COPY}test_merge_in_rooms.py, part 2",
    f"{FAR_COPY}test_merge_in_rooms.py, part 3",
    f"{FAR_COPY}test_merge_leftovers.py",
    f"{FAR_COPY}test_merge_of_accounts.py",
    f"{FAR_COPY}test_merge_of_namesakes.py",
    f"{FAR_COPY}test_plain_readiness.py",
    f"{FAR_COPY}test_readiness_real.py",
    f"{FAR_COPY}test_removed_accounts.py",
    f"{FAR_COPY}test_serving_in_rooms.py",
    f"{FAR_COPY}test_sharp_drops.py",
    f"{FAR_COPY}test_suspended_accounts.py",
    f"{FAR_COPY}test_suspended_encrypted.py",
    f"{FAR_COPY}test_way_home.py",
)


class Refusal(Exception):
    """The proof cannot begin."""


def part_of(group: str) -> str | None:
    if group.startswith(LEFT_OUT):
        return None
    return next((part for part, beginnings in PARTS.items() if group.startswith(beginnings)), None)


def row_of(_test: str, group: str) -> str:
    return part_of(group) or group


def choose(groups: Collection[str]) -> set[str]:
    """Return the groups of the proof. It must not shrink unnoticed, when a file is renamed for example."""
    listed = [beginning for beginnings in PARTS.values() for beginning in beginnings]
    if lost := [name for name in listed if not any(group.startswith(name) for group in groups)]:
        raise Refusal(f"tests/harness/proof.py lists groups of tests that pytest has not found: {'; '.join(lost)}")
    return {group for group in groups if part_of(group)}


class Checkout:
    """The commit that is being proven. It must be checked out without any change."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.commit = commit_of(root)
        if not self.commit:
            raise Refusal(f"The proof needs a git checkout, and {root} is none.")
        if changed := self._uncommitted():
            raise Refusal(f"The proof is of one commit. Commit or remove these changes first:\n{changed}")
        self._written_ns = self._times_of_files()

    def changes(self) -> list[str]:
        """Return a sentence for each way in which the checkout has changed, even if an edit has been taken back."""
        sentences = []
        if (commit := commit_of(self.root)) != self.commit:
            sentences.append(f"HEAD has moved to {commit} during the proof.")
        if changed := self._uncommitted():
            sentences.append(f"The checkout has changed during the proof:\n{changed}")
        elif written := sorted(name for name, _ in self._times_of_files().items() - self._written_ns.items()):
            sentences.append(f"These files were written during the proof: {', '.join(written)}")
        return sentences

    def _git(self, *words: str) -> str:
        return subprocess.run(["git", *words], cwd=self.root, capture_output=True, text=True, check=True).stdout

    def _uncommitted(self) -> str:
        return self._git("status", "--porcelain", "--untracked-files=normal").rstrip()

    def _times_of_files(self) -> dict[str, int]:
        names = filter(None, self._git("ls-files", "-z").split("\0"))
        return {name: (self.root / name).lstat().st_mtime_ns for name in names}

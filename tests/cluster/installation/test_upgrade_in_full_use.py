"""The newest release sets up backups, sync, MariaDB and a far copy. All keep working while its machines are upgraded.

Only the far copy rests while the active node and the far server have different versions.

The tests build on each other. Clients check throughout that no mail is lost or doubled, and that no UID is reused.
"""

import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from hamail import __version__
from hamail.disaster_recovery.far_copy import keeper
from tests.cluster.backups import Backups, serving
from tests.cluster.far_copy.far_copy_kit import ACCESS, Sites, command, two_sites
from tests.cluster.far_copy.far_journey_kit import (
    FEW_USERS,
    assert_all_mail,
    assert_merged,
    assert_taken_over,
    delete_as_client,
    send_to_all,
)
from tests.cluster.installation.released_world import DPKG_S
from tests.cluster.sync.kit import MAIN_CF, has, is_active_on
from tests.cluster.world import PATIENT_DETECTION, World
from tests.lab import instruments
from tests.lab.cluster import MAIL_NODES, WITNESS
from tests.lab.lab import NEWCOMER
from tests.lab.node import Node
from tests.lab.waiting import PATIENCE_S, until
from tests.released.lab import NEW_PACKAGE, OLD_PACKAGE, FreshReleasedLab
from tests.released.releases import NEWEST

OLD_BACKUP = "released"
OWN_HOST_KEY = """rm /etc/ssh/ssh_host_*; ssh-keygen -q -t ed25519 -N '' -f /etc/ssh/ssh_host_ed25519_key
systemctl restart ssh"""
# Prints the lines of hamail's files outside the package that name a Python module.
NAMED_MODULES = "grep -rhs -e ' -m hamail' /root/.ssh /etc/systemd/system /var/lib/hamail-far/gate"
ROW_PAUSE_S = 0.5


class Installation(World):
    lab: FreshReleasedLab

    def __init__(self, sites: Sites, backups: Backups) -> None:
        super().__init__(sites.lab)
        self.nodes = sites.lab.nodes
        self.sites = sites
        self.backups = backups
        self.deleted: dict[str, tuple[str, float]] = {}  # This mail is only in the backups of the release.
        self.rows = 0  # So many have been acknowledged by MariaDB.

    def write_row(self, node: Node) -> None:
        node.run(["mariadb", "mail", "-e", f"INSERT INTO notes VALUES ({self.rows})"])
        self.rows += 1

    def rows_on(self, name: str) -> int:
        return int(self.nodes[name].run(["mariadb", "-N", "mail", "-e", "SELECT count(*) FROM notes"]).stdout)

    @contextmanager
    def writing_rows(self) -> Iterator[None]:
        """A row that is not acknowledged fails the test."""
        active = self.sites.active
        stop = threading.Event()

        def write() -> None:
            while not stop.wait(ROW_PAUSE_S):
                self.write_row(active)

        with ThreadPoolExecutor(1) as pool:
            writer = pool.submit(write)
            try:
                yield
            finally:
                stop.set()
                writer.result()

    def until_copies_are_current(self) -> None:
        until(lambda: [copy["current"] for copy in self.group()["copies"]] == [True, True], "both copies are current")
        self.wait_healthy(PATIENCE_S)

    def install(self, name: str, package: str, version: str) -> None:
        """Install a package while mail and rows arrive. That must not move the group, or fail any connection."""
        node = self.nodes[name]
        epoch = self.epoch()
        self.lab.copy_packages(node)
        self.keep_smtp_servers_running()
        with (
            self.probing(f"full-use-{name}") as probe,
            self.sites.sending(FEW_USERS, 6, self.sites.main_address),
            self.writing_rows(),
        ):
            node.run(f"dpkg --force-unsafe-io -i {package}", timeout_s=DPKG_S)
            if name != NEWCOMER:
                until(lambda: self.view(name).get("version") == version, f"{name} reports {version}")
            self.until_copies_are_current()
            attempts = probe.stop()
        assert attempts and [attempt for attempt in attempts if not attempt.ok] == []
        assert self.epoch() == epoch
        print(f"{name}: {len(attempts)} connections, none failed; {self.rows} rows so far")

    def upgrade(self, name: str) -> None:
        node = self.nodes[name]
        assert NEWEST.version in node.run("dpkg-query -W hamail").stdout
        assert name == WITNESS or node.run(NAMED_MODULES, check=False).stdout
        self.install(name, NEW_PACKAGE, __version__)
        assert node.run(NAMED_MODULES, check=False).stdout == ""

    def good_backups(self) -> set[str]:
        return {backup["id"] for backup in self.backups.ctl_json("backup list")["backups"] if backup["good"]}

    def assert_all_works(self, *, is_copied: bool = True) -> None:
        """A changed setting and a new row reach the spare, new mail reaches the far server, and a backup succeeds.

        Without `is_copied`, the far server gets no mail, and the cluster reports that a machine needs an upgrade.
        """
        sites = self.sites
        self.until_copies_are_current()
        self.write_row(sites.active)
        until(lambda: [self.rows_on(name) for name in MAIL_NODES] == [self.rows] * 2, "both servers have all rows")
        if not is_copied:
            until(lambda: "upgrade" in sites.facts().error, "the copier reports the different versions")
        copied_before = sites.on_far_disk({})
        mark = uuid.uuid4().hex
        sites.active.run(f"postconf -e mail_name={mark}")
        send_to_all(sites, sites.main_address)
        assert_all_mail(sites, sites.main_address)
        before = self.good_backups()
        command(sites.active, "backup run")
        assert self.good_backups() - before
        until(lambda: has(self.backups.spare, mark, MAIN_CF), "the spare has the setting")
        if is_copied:
            until(lambda: sites.on_far_disk({}) == sites.acknowledged.keys(), "exactly this mail is on n4")
            until(lambda: not sites.facts().error, "the copier reports no error")
        else:
            assert copied_before and sites.on_far_disk({}) == copied_before

    def assert_upgrade_refused(self, node: Node) -> None:
        self.lab.copy_packages(node)
        done = node.run(f"exec 2>&1; dpkg --force-unsafe-io -i {NEW_PACKAGE}", check=False, timeout_s=DPKG_S)
        assert done.returncode and "hamailctl far merge" in done.stdout, done.stdout
        assert NEWEST.version in node.run("hamailctl version").stdout


@pytest.fixture(scope="module")
def installation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Installation]:
    folder = tmp_path_factory.mktemp("upgrade")
    with (
        two_sites("u", PATIENT_DETECTION, 0, partial(FreshReleasedLab, NEWEST), ["restic", "mariadb-server"]) as sites,
        serving(sites.lab, folder) as server,
    ):
        yield Installation(sites, Backups(sites.lab, server))


def test_the_release_sets_everything_up(installation: Installation) -> None:
    sites = installation.sites
    installation.wait_healthy(PATIENCE_S)
    installation.nodes["n2"].run(ACCESS)
    for name in MAIL_NODES:
        installation.nodes[name].run(OWN_HOST_KEY)
    installation.nodes[WITNESS].run("systemctl disable --now mariadb")
    installation.nodes["n1"].run("mariadb -e 'CREATE DATABASE mail; CREATE TABLE mail.notes (id int PRIMARY KEY)'")
    for name in ("n2", "n1"):
        command(installation.nodes[name], "database add mariadb --yes")
    installation.until_copies_are_current()
    installation.keep_smtp_servers_running()
    send_to_all(sites, sites.main_address)
    subject = sites.send(sites.main_address, FEW_USERS[0])
    assert_all_mail(sites, sites.main_address)
    installation.backups.set_up()
    until(lambda: installation.backups.record().get("pruned_at"), "the first backup has ended")
    command(sites.active, f"backup run --keep {OLD_BACKUP}")
    command(sites.active, f"sync enable {sites.lab.addresses.v4('n2')}")
    command(sites.active, f"far add {sites.far_address} --yes")
    until(lambda: subject in sites.on_far_disk({}), "n4 has its first copy")
    delete_as_client(sites, sites.main_address, FEW_USERS[0], subject)
    installation.deleted[subject] = sites.acknowledged.pop(subject)
    installation.assert_all_works()


def test_an_unmerged_takeover_prevents_the_upgrade_of_both_sites(installation: Installation) -> None:
    sites = installation.sites
    command(sites.far, "far takeover --yes")
    assert_taken_over(sites, closes_ports=False)
    installation.assert_upgrade_refused(sites.far)
    installation.assert_upgrade_refused(sites.active)
    command(sites.active, "far merge --yes")
    assert_merged(sites, has_history=False)


def test_an_old_active_node_works_with_a_new_spare(installation: Installation) -> None:
    installation.upgrade(WITNESS)
    installation.upgrade("n2")
    installation.assert_all_works()


def test_the_spare_goes_back_and_is_upgraded_again(installation: Installation) -> None:
    installation.install("n2", OLD_PACKAGE, NEWEST.version)
    installation.assert_all_works()
    installation.upgrade("n2")


def test_a_new_active_node_works_with_an_old_spare_and_spares_an_old_far_server(installation: Installation) -> None:
    command(installation.nodes["n1"], "switchover mail --to n2 --yes")
    installation.assert_all_works(is_copied=False)


def test_the_release_continues_what_this_version_has_written(installation: Installation) -> None:
    command(installation.nodes["n2"], "switchover mail --to n1 --yes")
    installation.assert_all_works()


def test_the_active_node_is_upgraded_and_keeps_its_old_executor(installation: Installation) -> None:
    executor = installation.main_pid("n1", "hamail-executor")
    installation.upgrade("n1")
    installation.assert_all_works(is_copied=False)
    assert installation.main_pid("n1", "hamail-executor") == executor


def test_after_the_far_server_a_backup_of_the_release_restores(installation: Installation) -> None:
    sites = installation.sites
    installation.upgrade(NEWCOMER)
    command(sites.active, f"restore {FEW_USERS[0]} --backup {OLD_BACKUP} --in-place --yes")
    assert installation.deleted
    sites.acknowledged.update(installation.deleted)
    installation.assert_all_works()


def test_the_far_server_goes_back_and_is_upgraded_again(installation: Installation) -> None:
    sites = installation.sites
    ask_for_keeper = partial(sites.far.run, f"systemctl is-active {keeper.UNIT}", check=False)
    assert ask_for_keeper().returncode == 0
    installation.install(NEWCOMER, OLD_PACKAGE, NEWEST.version)
    assert ask_for_keeper().returncode != 0
    installation.assert_all_works(is_copied=False)
    installation.upgrade(NEWCOMER)
    assert ask_for_keeper().returncode == 0
    installation.assert_all_works()


def test_everything_continues_after_a_failover(installation: Installation, tmp_path: Path) -> None:
    lab = installation.lab
    with instruments.recorder(lab, tmp_path / "evidence.jsonl", MAIL_NODES) as installation.recorder:
        lab.cut("n1")
        until(lambda: is_active_on(lab, "n2"), "n2 is active")
        lab.on("n1")
        installation.wait_healthy(PATIENCE_S)
        installation.check_evidence(0)
    installation.assert_all_works()
    installation.until(lambda: not installation.sites.alerts(), PATIENCE_S, "no alert is left")


def test_the_upgraded_far_server_takes_over_and_is_merged(installation: Installation) -> None:
    sites = installation.sites
    command(sites.far, "far takeover --yes")
    assert_taken_over(sites)
    command(sites.active, "far merge --yes")
    assert_merged(sites)


def test_a_stop_of_the_primary_does_not_kill_it(installation: Installation) -> None:
    """The drop-in kills MariaDB if hamail's program for the stop fails or is missing."""
    installation.until_copies_are_current()
    active = installation.sites.active
    installation.ctl(active.name, "maintenance on --yes")
    active.run("systemctl stop mariadb", timeout_s=DPKG_S)
    assert active.run("systemctl show --value -p Result mariadb").stdout.strip() == "success"

"""The administrator's `rsync --delete` of the mail folders keeps working, and never erases its copy."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from hamail import __version__
from tests.cluster.backup.restored_pair import Site, machines
from tests.cluster.conftest import NAME, SAY
from tests.cluster.installation.released_world import DPKG_S
from tests.cluster.mail_services.whole_server import reboot
from tests.lab import ordinary, profile
from tests.lab.cluster import MAIL_NODES, WITNESS
from tests.lab.image import Images
from tests.lab.lab import Lab, top_folder
from tests.lab.node import Node
from tests.lab.profile import Profile
from tests.lab.waiting import PATIENCE_S, until
from tests.profiles import administrator
from tests.released.lab import NEW_PACKAGE, OLD_PACKAGE, FreshReleasedLab
from tests.released.releases import NEWEST

PARTIAL_TRANSFER = 23  # rsync's exit code
COMMAND_S = 300
# It runs before cron and the timers could, and notes how a mirror of the mail ends.
EARLY_JOB = """
cat >/etc/systemd/system/early-job.service <<'END'
[Service]
Type=oneshot
ExecStart=/bin/sh -c 'rsync -a --delete /var/vmail /root/early/; echo $? >/run/early-job'
[Install]
WantedBy=multi-user.target
END
systemctl enable early-job; sync
"""
# This mirror waits for its network, and has no file open. It would find the mailboxes gone, and erase their copies.
STALLED_MIRROR = """systemd-run --unit=mirror rsync -a --delete -e "sh -c 'sleep 3600' ssh" /var/vmail backup:copy/"""
MARIADB_STARTS = "journalctl -b -o cat -u mariadb | grep -c '^Started '"


def on_own_disk(name: str) -> Profile:
    return replace(profile.load(name), mount="/srv/mail", mounted=False)


def lend_rsync(node: Node) -> None:
    """Copy rsync and its library onto the node. That saves building the profile's layers a second time."""
    layer = Images(top_folder() / "images", print, node.release).software(["rsync"])[0]
    for file in (layer / "usr/bin/rsync", *layer.glob("usr/lib/*/libpopt.so.0")):
        copy = node.root / file.relative_to(layer)
        if not copy.exists():
            shutil.copy(file, copy)
    node.run("rsync --version && sync -f /usr")


def make_pair(site: Site, join: str = "{} --yes") -> None:
    for name in MAIL_NODES:
        lend_rsync(site.lab.nodes[name])
    site.lab.nodes["n1"].run("mkfs.ext4 -q -F -i 4096 /dev/lun")
    ordinary.fill(ordinary.clients(site.lab, site.profile, floating=False)[0], site.profile.users[0])
    administrator.make_pair(site.lab, site.profile, join=join)
    site.until_whole()


def mirrors(folder: str) -> list[str]:
    forms = (f"-a {folder}", f"-a {folder}/", f"-aR {folder}", "-a /srv/mail", "-a /srv/mail/")
    return [f"rsync --delete {form} /root/copy{number}/" for number, form in enumerate(forms)]


def assert_mirrors_copy(site: Site, node: Node, folder: str, subject: str) -> None:
    site.deliver(subject)
    node.run(f"test -d {folder} && test ! -L {folder}")
    for command in mirrors(folder):
        node.run(f"{command} || test $? = 24")  # A file may vanish while mail runs.
        node.run(f"grep -rq 'Subject: {subject}' {command.split()[-1]}")


def assert_mirrors_fail(node: Node, folder: str) -> None:
    node.run("for number in 0 1 2 3 4; do mkdir -p /root/copy$number/kept; touch /root/copy$number/kept/mail; done")
    listing = "find /root/copy? -type f | sort"
    saved = node.run(listing).stdout
    for command in mirrors(folder):
        assert node.run(command, check=False).returncode == PARTIAL_TRANSFER, command
    assert node.run(listing).stdout == saved
    assert node.run(f"mkdir -p {folder}/cur", check=False).returncode, "root has written to the node's own disk"
    assert node.run("mountpoint -q /srv/mail", check=False).returncode, "a job's guard would let it run"


def until_closed(node: Node, folder: str) -> None:
    closed = f"test ! -e /srv/mail && test ! -L {folder} && ! ls {folder}"
    until(lambda: not node.run(closed, check=False).returncode, f"{node.name} has closed its folders")


@pytest.mark.debian(13)
@pytest.mark.xdist_group("mail folders on Debian 13")
def test_a_mirror_of_the_mail_from_init_to_dissolve(tmp_path: Path) -> None:
    folder = "/var/vmail"
    with machines(Lab(f"{NAME[:7]}f", **SAY), on_own_disk("mariadb"), tmp_path) as site:
        first, second = (site.lab.nodes[name] for name in MAIL_NODES)
        make_pair(site, "{} --set-databases-aside --yes")
        assert_mirrors_copy(site, first, folder, "after-init")
        until_closed(second, folder)
        assert_mirrors_fail(second, folder)
        second.run("postfix check; doveadm mailbox create -u alice@example.test Local", check=False)
        second.run("test ! -e /srv/mail")
        site.ctl("test spare")

        first.run(STALLED_MIRROR)
        site.switch_over()
        assert first.run("systemctl show -P Result mirror").stdout == "signal\n"
        assert_mirrors_copy(site, second, folder, "after-switchover")
        assert_mirrors_fail(first, folder)

        second.run(EARLY_JOB)
        site.lab.cut("n2")
        until(lambda: site.group().get("owner") == "n1" and site.group().get("phase") == "active", "n1 takes over")
        assert_mirrors_copy(site, first, folder, "after-power-cut")
        if not second.powered:
            site.lab.on("n2")
        early = until(lambda: second.run("cat /run/early-job", check=False).stdout, "the job has run at the boot")
        assert int(early) == PARTIAL_TRANSFER
        site.until_whole()
        assert_mirrors_fail(second, folder)

        starts = int(first.run(MARIADB_STARTS).stdout)
        for name in ("n2", "n1", WITNESS):
            done = site.lab.nodes[name].run("hamailctl dissolve --keep n1 --yes --json", timeout_s=COMMAND_S)
            if name == "n1":
                assert json.loads(done.stdout)["test_mail"]["result"] == "passed"
                assert_mirrors_copy(site, first, folder, "after-dissolve")
        assert int(first.run(MARIADB_STARTS).stdout) == starts + 1
        for node in (first, second):
            reboot(node)
        until(lambda: 25 in listening_ports(first), "mail starts without hamail")
        assert_mirrors_copy(site, first, folder, "after-reboot")
        assert second.run(mirrors(folder)[0], check=False).returncode == PARTIAL_TRANSFER


def listening_ports(node: Node) -> set[int]:
    return {int(line.split()[3].rpartition(":")[2]) for line in node.run("ss -Hltn").stdout.splitlines()}


def install(site: Site, name: str, package: str, version: str) -> None:
    node = site.lab.nodes[name]
    epoch = site.group()["epoch"]
    site.lab.copy_packages(node)
    node.run(f"dpkg --force-unsafe-io -i {package}", timeout_s=DPKG_S)

    def reported() -> set[str]:
        return {view["version"] for view in (site.lab.status(name) or {}).get("nodes", ()) if view["name"] == name}

    until(lambda: reported() == {version}, f"{name} reports {version}")
    assert site.until_whole()["epoch"] == epoch


def test_the_links_of_the_newest_release_are_replaced_node_by_node_and_come_back(tmp_path: Path) -> None:
    folder = "/home/alice/Maildir"
    with machines(FreshReleasedLab(NEWEST, f"{NAME[:7]}l", **SAY), on_own_disk("maildir"), tmp_path) as site:
        first, second = (site.lab.nodes[name] for name in MAIL_NODES)
        make_pair(site)
        before = site.folders()["INBOX"].mails
        for node in (first, second):
            node.run(f"test -L {folder}")

        install(site, "n2", NEW_PACKAGE, __version__)
        until_closed(second, folder)
        assert_mirrors_fail(second, folder)
        site.switch_over()
        assert_mirrors_copy(site, second, folder, "on-the-new-version")
        site.switch_over()
        site.deliver("on-the-old-version")

        install(site, "n2", OLD_PACKAGE, NEWEST.version)
        second.run(f"test -L {folder} && ! grep hamail-cover /proc/mounts")
        site.switch_over()
        site.deliver("after-going-back")

        for name in (WITNESS, "n1", "n2"):
            install(site, name, NEW_PACKAGE, __version__)
        second.run(f"test -L {folder}")
        site.deliver("before-the-last-move")
        second.run("hamailctl standby n2 --yes", timeout_s=PATIENCE_S)
        second.run("systemctl restart hamail-executor; hamailctl unstandby n2", timeout_s=PATIENCE_S)
        site.until_whole()
        assert_mirrors_copy(site, first, folder, "after-the-upgrade")
        until_closed(second, folder)
        assert_mirrors_fail(second, folder)
        after = site.folders()["INBOX"].mails
        assert before.items() <= after.items() and len(after) == len(before) + 5

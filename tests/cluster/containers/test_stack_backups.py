"""Backups of a mail server in containers bring back a mailbox, a lost disk and a lost site.

The tests build on each other.
"""

import json
import tempfile
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.cluster import backups as repositories
from tests.cluster.containers import stack_kit
from tests.cluster.containers.stack_kit import Stack
from tests.lab import containers, ordinary, registry
from tests.lab.clients import message
from tests.lab.containers import OWNER, PROFILE
from tests.lab.waiting import until
from tests.profiles import administrator
from tests.profiles.administrator import run

pytestmark = [pytest.mark.debian(13), pytest.mark.xdist_group("containers, backups")]

SECRET = "/etc/hamail/secrets/backup"
NEWER_ACCOUNT = "newer@example.test"  # The backup lacks it.
CONTAINERS = "docker ps --format '{{.Names}} {{.Image}} {{.Ports}}' | sort"


class Site:
    """A pair with a stack and backups, beside a registry that has the stack's images."""

    def __init__(self, stack: Stack, repository: str) -> None:
        self.stack = stack
        self.lab = stack.lab
        self.repository = repository
        self.containers = self.ask("n1", CONTAINERS)

    def ask(self, node: str, command: str) -> str:
        return self.lab.run(node, command, timeout_s=administrator.COMMAND_S).stdout

    @property
    def project(self) -> str:
        label = "'{{index .Config.Labels \"com.docker.compose.project.working_dir\"}}'"
        return self.ask("n1", f"docker inspect --format {label} {self.stack.layout.imap}").strip()

    def mail(self, host: str = "") -> dict[str, list[bytes]]:
        """Return the texts of the owner's mails in each folder, as IMAP shows them."""
        texts = {}
        client = self.stack.client(host)
        with client.imap(OWNER) as imap:
            for folder in client.folders(OWNER):
                count = int(imap.select(folder, readonly=True)[1][0])
                parts = imap.fetch("1:*", "(BODY.PEEK[])")[1] if count else []
                texts[folder] = sorted(part[1] for part in parts if isinstance(part, tuple))
        return {folder: mails for folder, mails in texts.items() if mails}

    def queue(self) -> dict[str, str]:
        return dict(containers.waiting(self.lab.nodes["n1"], self.stack.layout))

    def deliver(self) -> None:
        mark = uuid.uuid4().hex
        self.stack.client().send(PROFILE.submission, OWNER, OWNER, message(OWNER, OWNER, mark))
        until(lambda: any(mark.encode() in text for text in self.mail().get("INBOX", ())), "a new mail arrives")

    def remove_mailbox(self) -> None:
        imap = self.stack.layout.imap
        asking = f"docker exec {imap} doveadm mailbox path -u {OWNER} -t"
        folders = [self.ask("n1", f"{asking} {kind} INBOX").strip() for kind in ("mailbox", "index")]
        self.ask("n1", f"docker exec {imap} rm -rf {' '.join(folders)}")


@contextmanager
def protected(stack: Stack, archive: Path) -> Iterator[Site]:
    lab = stack.lab
    with (
        registry.serving(lab, archive) as images,
        tempfile.TemporaryDirectory() as folder,
        repositories.serving(lab, Path(folder)) as server,
    ):
        file = lab.nodes["n1"].root / "etc/docker/daemon.json"
        file.write_text(json.dumps(json.loads(file.read_text()) | {"insecure-registries": [registry.address(lab)]}))
        lab.run("n1", "systemctl reload docker")
        for image in images:
            until(lambda image=image: not lab.run("n1", ["docker", "pull", image], check=False).returncode, "a pull")
        if not lab.run("n1", "pgrep hamaild", check=False).stdout:
            stack.make_pair()
        yield Site(stack, server.address())


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    with (
        stack_kit.single_server(containers.SEVERAL) as stack,
        protected(stack, containers.image_archive(print)) as site,
    ):
        yield site


def test_a_backup_under_traffic_is_good_and_has_no_image(site: Site) -> None:
    with site.stack.senders():
        run(site.lab, "n1", f"hamailctl backup setup {site.repository} --yes")
        run(site.lab, "n1", "hamailctl backup run && hamailctl backup test")
    files = site.ask("n1", "hamailctl backup restic -- ls latest")
    assert "compose.y" in files
    assert "/overlay2/" not in files


def test_a_deleted_mailbox_comes_back(site: Site) -> None:
    before = site.mail()
    site.remove_mailbox()
    assert site.mail() != before
    for _ in range(2):
        run(site.lab, "n1", f"hamailctl restore {OWNER} --in-place --yes")
        assert site.mail() == before


def test_a_full_restore_keeps_the_newer_mail_and_settings(site: Site) -> None:
    before = site.mail()
    site.remove_mailbox()
    site.deliver()
    newer = site.mail()["INBOX"]
    site.ask("n1", f"echo kept >{site.project}/newer-setting")
    with site.stack.senders() as attempts:
        run(site.lab, "n1", "hamailctl restore --all --yes")
    assert site.mail() == before | {"INBOX": sorted(before["INBOX"] + newer)}
    site.stack.assert_delivered("n1", attempts)
    assert site.ask("n1", f"cat {site.project}/newer-setting").strip() == "kept"


def test_the_data_of_a_stopped_stack_goes_back_with_new_containers(site: Site) -> None:
    before = site.mail()
    imap = site.stack.layout.imap
    smtp = site.stack.layout.smtp
    site.ask("n1", f"docker stop mail-watchdog-1 {imap}")
    site.stack.client().send(25, OWNER, NEWER_ACCOUNT, message(OWNER, NEWER_ACCOUNT, "waits"))
    until(lambda: site.queue().get(NEWER_ACCOUNT) == "deferred", "the mail waits")
    site.ask("n1", f"docker stop {smtp} && docker start {imap}")
    site.ask("n1", f"docker exec {imap} touch /stale-setting && cd {site.project} && docker compose stop")
    run(site.lab, "n1", "hamailctl restore --all --yes || test $? = 1")
    queue = site.queue()
    assert queue[NEWER_ACCOUNT] == "hold"
    assert queue[containers.DEFERRED] != "hold"
    assert site.mail() == before
    assert not site.ask(
        "n1", f"find {site.project}/ -name newer-setting; docker exec {imap} find / -maxdepth 1 -name 'stale*'"
    )
    assert site.ask("n1", CONTAINERS) == site.containers


def test_a_lost_disk_comes_back_with_its_containers(site: Site) -> None:
    run(site.lab, "n1", "hamailctl backup run")
    before = site.mail()
    run(site.lab, "n1", "hamailctl stop mail --yes && mkfs.ext4 -qF /dev/lun && hamailctl restore --all --yes")
    assert site.mail() == before
    assert site.ask("n1", CONTAINERS) == site.containers
    site.deliver()
    run(site.lab, "n1", "hamailctl backup run && hamailctl switchover mail --yes")
    site.deliver()


def test_a_bare_machine_takes_the_place_of_a_lost_site(site: Site) -> None:
    lab = site.lab
    run(lab, "n2", "hamailctl backup run")
    before = site.mail()
    secret = site.ask("n2", f"cat {SECRET}")
    for node in lab.nodes:
        lab.cut(node)
    node = lab.nodes["n2"]
    ordinary.reinstall(lab, node, PROFILE)
    node.run("umask 077; cat >/root/secret", input=secret)
    packages = "restic docker.io docker-cli docker-compose"
    run(lab, "n2", f"apt-get -qq update && DEBIAN_FRONTEND=noninteractive apt-get -qq install {packages} >/dev/null")
    run(lab, "n2", "mkfs.ext4 -qF /dev/lun && mount --mkdir /dev/lun /srv/mail")
    run(lab, "n2", "hamailctl restore --all --secret /root/secret --yes")
    assert site.mail(lab.addresses.v4("n2")) == before
    assert site.ask("n2", CONTAINERS) == site.containers

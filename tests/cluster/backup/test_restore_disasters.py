"""A pair recovers by the manual from a wiped disk and from a damaged repository, while mail is being sent."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from hamail.disaster_recovery.backup.repositories import connection
from hamail.disaster_recovery.backup.repositories.repository import Repository
from tests.cluster.backup.restored_pair import Site, check, damage, follow, mails_of, pair, sending
from tests.cluster.backups import PASSWORD
from tests.lab.waiting import until
from tests.unit.disaster_recovery.backup.spoil import spoil

pytestmark = pytest.mark.debian(13)  # The restic of Debian 12 cannot replace a damaged pack.


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with pair("maildir", tmp_path_factory.mktemp("repository")) as made:
        made.saved = mails_of(made.folders())
        yield made


def test_mail_that_is_acknowledged_during_a_restore_stays(site: Site) -> None:
    uid = damage(site)
    with sending(site):
        follow(site.active, "Restore everything")
    check(site, site.saved, "", uid)


def has_failed_everywhere(group: dict) -> bool:
    return group.get("phase") == "idle" and not any(node["eligible"] for node in group["candidates"])


def test_an_emptied_disk_is_restored(site: Site) -> None:
    node = site.active
    uid = site.deliver("wiped")
    node.run("rm -rf /srv/mail/*")
    until(lambda: has_failed_everywhere(site.group()), "mail can start nowhere")
    site.newer.clear()
    with sending(site):
        follow(node, "Restore everything")
    check(site, site.saved, "", uid)
    site.until_whole()


def test_a_new_file_system_is_restored(site: Site) -> None:
    node = site.spare
    uid = site.deliver("wiped")
    site.ctl("stop mail --yes")
    node.run("dd if=/dev/zero of=/dev/lun bs=1M count=8 oflag=direct")
    site.newer.clear()
    with sending(site):
        site.ctl("restore --all --yes", code=3, node=node)
        follow(node, "A new mail disk")
    check(site, site.saved, "", uid)
    site.switch_over()
    check(site, site.saved, "", uid)


def test_a_damaged_repository_costs_no_mail_and_is_repaired(site: Site, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(connection, "CACHE", tmp_path)
    node = site.active
    repository = Repository({"RESTIC_REPOSITORY": str(site.server.folder / "backup"), "RESTIC_PASSWORD": PASSWORD})
    uid = site.deliver("newer")
    site.newer.append(site.folders()["INBOX"].mails[uid].digest)
    site.ctl("backup run")
    backup = repository.backups()[-1]
    file = node.run("grep -rl --exclude='dovecot*' 'Subject: newer' /srv/mail/*").stdout.strip()
    spoil(repository, backup, repository.manifest(backup).in_backup(file))
    with sending(site):
        follow(node, "A damaged backup")
    check(site, site.saved, "", uid)
    site.ctl("backup run")
    site.restic("check --read-data")

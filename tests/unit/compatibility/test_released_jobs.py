"""What a release has stored for jobs, backups and sync is read whole. Most readers take a damaged file for none."""

import json
import re

import msgspec
import pytest

from hamail.admin.sync.messages import Versions
from hamail.daemon.watch import port_prober
from hamail.daemon.watch.job_reports import JobReports
from hamail.services.backup.settings import load_record
from hamail.services.job import schedule
from hamail.services.job.schedule import Job
from hamail.services.shared_settings import shared_files
from hamail.services.storage_safety import claim_file
from tests.released.releases import WITH_BACKUPS
from tests.unit.compatibility.released_data_kit import differences

pytestmark = pytest.mark.parametrize("release", WITH_BACKUPS, ids=str)


@pytest.fixture
def data(release, tmp_path):
    release.unpack(tmp_path)
    release.unpack_mail(tmp_path)
    return tmp_path


def lost(file, read):
    """Return what the file has, and the value that was read from it lacks."""
    return differences(json.loads(file.read_bytes()), json.loads(msgspec.json.encode(read)))


def test_each_node_remembers_the_results_of_jobs_and_the_ports(data):
    for node in ("n1", "n2", "n3"):
        file = data / node / "state/jobs.json"
        assert lost(file, JobReports(file).all()) == []
    assert port_prober._load(data / "n1/state" / port_prober.REACHED_FILE).last_ports["mail"]


def test_the_records_on_the_mail_disk_are_read(release, data):
    disk = data / "disk"
    for name in ("hourly", "failing"):
        record = schedule.load(Job(group="mail", name=name, mounts=[str(disk)]).file)
        assert lost(disk / f".hamail-jobs/{name}.job.json", record) == []
    assert lost(disk / ".hamail-jobs/backup.backup.json", load_record(disk, "backup")) == []
    group = release.reported("situation")["state"]["groups"]["mail"]
    claim = claim_file.decode((disk / claim_file.CLAIM_FILE).read_bytes())
    assert (claim.cluster, claim.group, claim.epoch, claim.node) == ("lab", "mail", group["epoch"], group["owner"])


@pytest.mark.parametrize("node", ["n1", "n2"])
def test_sync_knows_the_versions_of_its_files(data, node):
    file = data / node / "sync/versions.json"
    versions = msgspec.json.decode(file.read_bytes(), type=Versions)
    assert versions
    assert lost(file, versions) == []


def test_the_rules_of_sync_are_read(data, monkeypatch):
    monkeypatch.setattr(shared_files, "RULES", data / "n1/etc/sync.conf")
    rules = shared_files.read_rules()
    assert not rules.wrong
    assert rules.skip == re.findall(r"(?m)^skip (.*)", shared_files.RULES.read_text())
    assert "/etc/postfix/local-*" in rules.skip
    assert "relayhost" in rules.keep

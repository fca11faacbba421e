"""The records of a release's twin, far server and stack, opened by this version: nothing of them is lost."""

import hashlib
import json
import tarfile
from fnmatch import fnmatch
from pathlib import Path

import msgspec
import pytest

from hamail.admin.local_databases import Database
from hamail.admin.sync.messages import Versions
from hamail.admin.twin import dismissals
from hamail.config.cluster import load_cluster
from hamail.config.node_settings import load_node
from hamail.core.model.jobs import JobReport
from hamail.core.model.state import ClusterState
from hamail.core.state.apply import apply, empty_state
from hamail.core.wording import with_sentences
from hamail.daemon.consensus.codec import NO_OP, decode_command
from hamail.daemon.consensus.journal import Journal
from hamail.daemon.watch import good_records, port_prober, rehearsals, silences
from hamail.disaster_recovery.far_copy.accidents.acceptances import Rule
from hamail.disaster_recovery.far_copy.merging.takeover_marks import TakeoverMarks
from hamail.disaster_recovery.far_copy.protocol import FarPlan, StoreRecord
from hamail.disaster_recovery.far_copy.readiness.messages import Expectation
from hamail.disaster_recovery.far_copy.state import FarState, Mode
from hamail.disaster_recovery.set_aside.entries import Entry
from hamail.monitoring import audit_trail
from hamail.pki.ca_store import CaState
from hamail.pki.enrolment.messages import MailFolders
from hamail.services.base.setup_host import Machine
from hamail.services.companions import stored
from hamail.services.docker import engine, rules
from hamail.services.dovecot.mailboxes.users import User
from hamail.services.dovecot.stray_mail import recorded_links
from hamail.services.job import cron
from hamail.services.mail import drops
from hamail.services.mail.losses import Loss
from hamail.services.mail.missed_mails import MissedMail
from tests.released.servers import FAR_COPIES, STACKS, TWINS
from tests.unit.compatibility.released_data_kit import differences

pytestmark = pytest.mark.slow

EVERYTHING = (*TWINS, *FAR_COPIES, *STACKS)
MAIL_SERVERS = ("n1", "n2")
NOT_IN_A_SITUATION = {"revisions", "events", "requests"}
OWN_JSON_FILES = ("etc/hamail/*.json", "var/lib/hamail*.json", "srv/mail/.hamail*.json")
# The far copy's migration removes these, and compares the mail itself (test_released_far_mail.py).
REMOVED = (
    "var/lib/hamail-far/inventory/*",
    "srv/mail/.hamail-jobs/far/accepted/*",
    "srv/mail/.hamail-jobs/far/record.json",
)
# What this version reads each record as.
RECORDS = {
    "etc/hamail/mail-folders.json": MailFolders,
    "var/cache/hamail-twin.json": dict[str, tuple[str, str]],
    "var/lib/hamail/jobs.json": tuple[JobReport, ...],
    "var/lib/hamail/other-ports": good_records.RememberedPorts,
    "var/lib/hamail/ports": port_prober.SavedPorts,
    "var/lib/hamail/rehearsals": rehearsals.Schedule,
    "var/lib/hamail/silences": silences.SavedRecord,
    "var/lib/hamail-issuer/state.json": CaState,
    "var/lib/hamail-sync/versions.json": Versions,
    "var/lib/hamail-far/*.database": Database,
    "var/lib/hamail-far/accounts.json": dict[str, User],
    "var/lib/hamail-far/expectation.json": Expectation,
    "var/lib/hamail-far/plan.json": FarPlan,
    "var/lib/hamail-far/takeover-marks.json": TakeoverMarks,
    "srv/mail/.hamail-far.json": StoreRecord,
    "srv/mail/.hamail-jobs/far/accepted-folders.json": list[Rule],
    "srv/mail/.hamail-jobs/far/accounts.json": dict[str, User],
    "srv/mail/.hamail-jobs/far/unmerged.json": dict[str, str],
    "srv/mail/.hamail-jobs/losses.json": list[Loss],
    "srv/mail/.hamail-jobs/mail-counts.json": drops.Marker,
    "srv/mail/.hamail-jobs/mail-counts-of-users.*": dict[str, drops.UserPeak],
    "srv/mail/.hamail-jobs/missed-mails/*": list[MissedMail],
    "srv/mail/.hamail-set-aside/*/entry.json": Entry,
}


@pytest.fixture
def data(recorded, tmp_path):
    recorded.unpack(tmp_path)
    return tmp_path


def files_of(recorded):
    """Return the content of each file by its node and its path there."""
    with tarfile.open(recorded.archive) as archive:
        members = (member for member in archive if member.isfile() and "/" in member.name)
        return {tuple(member.name.split("/", 1)): archive.extractfile(member).read() for member in members}


def in_order(value):
    """Sort the lists of texts, because a set is stored as such a list in any order."""
    if isinstance(value, dict):
        return {key: in_order(part) for key, part in value.items()}
    if not isinstance(value, list):
        return value
    return sorted(value) if all(isinstance(part, str) for part in value) else [in_order(part) for part in value]


def resources_of(recorded, agent):
    group = recorded.document("situation")["state"]["spec"]["groups"]["mail"]
    return [resource["parameters"] for resource in group["resources"] if resource["agent"] == agent]


def replayed(root, node, up_to):
    journal = Journal(root / "var/lib/hamail/log", "lab", node)
    try:
        assert not journal.dropped_torn_tail
        snapshot, entries = journal.snapshot, journal[:]
    finally:
        journal._destroy()
    state = msgspec.msgpack.decode(snapshot.data, type=ClusterState) if snapshot else empty_state(edition=0)
    for command, index, _term in entries:
        if state.applied < index <= up_to and command != NO_OP:
            state, _ = apply(state, index, decode_command(command).command)
    return state


@pytest.mark.parametrize("recorded", EVERYTHING, ids=str)
def test_no_private_key_or_secret_is_stored(recorded):
    files = files_of(recorded)
    assert files
    assert [path for (_, path), content in files.items() if "/secrets/" in path or b"PRIVATE KEY" in content] == []


@pytest.mark.parametrize("recorded", EVERYTHING, ids=str)
def test_each_record_is_read_with_all_its_fields(recorded):
    read = 0
    for (node, path), content in files_of(recorded).items():
        if any(fnmatch(path, pattern) for pattern in REMOVED):
            continue
        kind = next((kind for pattern, kind in RECORDS.items() if fnmatch(path, pattern)), None)
        if kind is None:
            assert not any(fnmatch(path, pattern) for pattern in OWN_JSON_FILES), f"{path} is not in RECORDS"
            continue
        today = msgspec.json.decode(msgspec.json.encode(msgspec.json.decode(content, type=kind)))
        assert differences(in_order(msgspec.json.decode(content)), in_order(today), f"{node}/{path}") == []
        read += 1
    assert read


@pytest.mark.parametrize("recorded", EVERYTHING, ids=str)
def test_each_node_has_the_reported_state_and_configuration(recorded, data):
    reported = recorded.document("situation")["state"]
    del reported["config"]["source"]
    expected = {key: value for key, value in reported.items() if key not in NOT_IN_A_SITUATION}
    for node in reported["spec"]["nodes"]:
        root = data / node
        state = replayed(root, node, reported["applied"])
        assert differences(expected, json.loads(msgspec.json.encode(with_sentences(state)))) == []
        assert load_node(root / "etc/hamail/node.toml").node == node
        spec, _ = load_cluster(root / "etc/hamail/cluster.toml")
        assert spec.nodes == state.spec.nodes
        known = reported["audit"].get(node, {})
        trail = root / "var/lib/hamail/audit.jsonl"
        assert audit_trail.verify(trail, known.get("sequence", 0), known.get("digest", ""))


@pytest.mark.parametrize("recorded", (*TWINS, *STACKS), ids=str)
@pytest.mark.parametrize("node", MAIL_SERVERS)
def test_each_recorded_link_leads_to_a_folder_of_the_mail_disk(recorded, data, node):
    machine, active = Machine(data / node), Machine(data / "n1")
    links = recorded_links(machine)
    assert links
    for path, target in links.items():
        assert machine.path(path).readlink() == Path(target)
        assert target.startswith("/srv/mail/") and active.path(target).is_dir()


@pytest.mark.parametrize("recorded", TWINS, ids=str)
@pytest.mark.parametrize("node", MAIL_SERVERS)
def test_a_twin_keeps_its_dismissal_and_the_guard_of_its_cron_job(recorded, data, node):
    machine = Machine(data / node)
    assert dismissals.read(machine) == ["/opt/monitor"]

    assert cron.unguarded_jobs(machine, ["/srv/mail"], ["/var/vmail"]) == []
    crontab = "var/spool/cron/crontabs/root"
    (original,) = data.glob(f"n1/var/backups/hamail/*/{crontab}")
    original.replace(machine.path(crontab))
    assert len(cron.unguarded_jobs(machine, ["/srv/mail"], ["/var/vmail"])) == 1


@pytest.mark.parametrize("recorded", TWINS, ids=str)
def test_the_folders_of_services_are_found_on_the_mail_disk(recorded, data):
    folders = {parameters["folders"] for parameters in resources_of(recorded, "hamail:systemd")}
    assert folders
    assert all(stored.find([data / "n1/srv/mail"], folder).is_used for folder in folders)


@pytest.mark.parametrize("recorded", FAR_COPIES, ids=str)
def test_a_far_server_is_still_the_copy_of_its_group(recorded, data):
    state = FarState(Machine(data / "n4"))
    (parameters,) = resources_of(recorded, "hamail:far")
    assert (state.mode, state.plan.owner, state.plan.server) == (Mode.COPY, "lab/mail", parameters["server"])
    facts = state.store_record().facts
    assert facts.good_ms > 0
    assert facts.users == len({mail["user"] for mail in recorded.document("far-mails")})
    assert not (facts.taken_over or facts.takeover_unfinished or facts.merge_unfinished)


@pytest.mark.parametrize("recorded", STACKS, ids=str)
def test_the_containers_of_a_stack_are_found_through_the_link(recorded, data):
    for node in MAIL_SERVERS:
        server = Machine(data / node)
        assert not list(rules.problems_of_node(engine.read_settings(server), engine.driver_of_pair(server)))
    machine = Machine(data / "n1")
    link = machine.path(engine.data_root(machine))
    target = machine.path(str(link.readlink()))
    link.unlink()
    link.symlink_to(target)

    containers = engine.read_containers(machine)
    assert [each.name for each in containers] == ["mail-accounts-1", "mail-imap-1", "mail-smtp-1", "mail-watchdog-1"]
    assert all(each.starts_with_docker for each in containers)
    assert {port.number for each in containers for port in each.ports} == {25, 143, 587, 993}
    volumes = {volume for each in containers for volume in each.volumes}
    assert volumes == {"mail_accounts", "mail_boxes", "mail_queue"}

    files = (target / "volumes/mail_boxes").glob("**/[nc][eu][wr]/*")
    digests = {hashlib.sha256(file.read_bytes().replace(b"\n", b"\r\n")).hexdigest() for file in files}
    listed = {mail["sha256"] for mail in recorded.document("mails")}
    assert listed and listed <= digests

"""Every judge, by tables: which fact leads to which verdict, and that a failure always has a remedy."""

from typing import Any

import msgspec
import pytest

from hamail.admin.doctor.checklist import CHECKS, run_checks
from hamail.admin.doctor.network import check_reachability
from hamail.admin.inspection.collect import hides_processes
from hamail.core.model.client_access import ClientAccess, ClientView
from hamail.core.model.cluster_spec import FenceDeviceSpec, RequiredProof
from hamail.core.model.executor_messages import WatchdogStatus
from hamail.core.model.machine_facts import (
    Account,
    CertificateFacts,
    DovecotSurvey,
    PostfixSurvey,
    ProgramFacts,
    UpgradeFacts,
    pack_survey,
)
from hamail.core.model.node_report import LinkFacts
from hamail.core.model.resource_reports import CAUSE_STORAGE_HELD, Trouble
from hamail.services.base.checks import DnsFacts, Findings, ServedCertificate, Verdict
from hamail.services.base.doctor_areas import AREA_TITLES, AREAS
from hamail.services.companions import checks as companion_checks
from hamail.system.mounts import parse_line
from tests.unit.admin.doctor import backups, copies, losses
from tests.unit.admin.doctor.support import (
    AT_MS,
    HOST,
    SPEC,
    VIP,
    certificate,
    findings,
    machine,
    opinions,
    report,
    resource,
    status,
    with_settings,
    with_storage,
)
from tests.unit.cli import status_samples

OK, WARN, FAIL, UNKNOWN = Verdict.OK, Verdict.WARN, Verdict.FAIL, Verdict.UNKNOWN


def with_two_releases():
    return findings(reports={"n1": report("n1", os_release="Debian 12"), "n2": report("n2", os_release="Debian 13")})


def links(node: str, peer: str, **changed: Any) -> Findings:
    f = findings()
    before = f.reports[node]
    link = msgspec.structs.replace(before.links[peer], **changed)
    changed_report = msgspec.structs.replace(before, links={**before.links, peer: link})
    return msgspec.structs.replace(f, reports={**f.reports, node: changed_report})


def clients(**access: Any) -> Findings:
    view = ClientView(state="served", access=ClientAccess(**access))
    return findings(status=status_samples.status(group={"clients": view, "addresses": ("192.0.2.10",)}))


def unordered(*names: str) -> Findings:
    """The group has only these resources, and none of them waits for another."""
    change, group = msgspec.structs.replace, SPEC.groups["mail"]
    resources = tuple(change(r, after=()) for r in group.resources if r.name in names)
    return findings(spec=change(SPEC, groups={"mail": change(group, resources=resources)}))


def pair_offset(offset_us: int, rtt_us: int = 300) -> Findings:
    f = links("n1", "n2", offset_us=offset_us, rtt_us=rtt_us)
    other = f.reports["n2"]
    link = LinkFacts(silent_ms=20, rtt_us=rtt_us, offset_us=-offset_us)
    reports = {**f.reports, "n2": msgspec.structs.replace(other, links={**other.links, "n1": link})}
    return msgspec.structs.replace(f, reports=reports)


def silent(*nodes: str) -> Findings:
    f = findings()
    reports = {name: r for name, r in f.reports.items() if name not in nodes}
    return msgspec.structs.replace(f, reports=reports, silent=dict.fromkeys(nodes, "it has not answered"))


def lost(node: str) -> Findings:
    """It has lost its power: it tells nothing, and nobody hears it."""
    f = silent(node)
    missed = {
        name: msgspec.structs.replace(
            r, links={**r.links, node: msgspec.structs.replace(r.links[node], silent_ms=3000)}
        )
        for name, r in f.reports.items()
    }
    return msgspec.structs.replace(f, reports=missed)


def no_machine() -> Findings:
    f = findings()
    dumb = report("n2", machine=None, machine_problem="no connection to its executor", watchdog=None)
    return msgspec.structs.replace(f, reports={**f.reports, "n2": dumb})


def unfit(why: str) -> Findings:
    f = findings()
    return msgspec.structs.replace(f, reports={**f.reports, "n2": report("n2", spare={"mail": why})})


def guest(**settings: Any) -> Findings:
    f = findings(n2={"virtual": "kvm"})
    return msgspec.structs.replace(f, spec=msgspec.structs.replace(f.spec, **settings))


def upgraded(first: str, second: str, timer: str = "*-*-* 06:00:00") -> Findings:
    """When each node restarts for an upgrade, and when the second one installs it."""
    one = UpgradeFacts(automatic=True, timer="*-*-* 06:00:00", reboots=first)
    return findings(n1={"upgrades": one}, n2={"upgrades": msgspec.structs.replace(one, timer=timer, reboots=second)})


def watchdog(**changed: Any) -> Findings:
    f = findings()
    seen = report("n2", watchdog=WatchdogStatus(**({"armed": True, "timeout_s": 5, "identity": "iTCO_wdt"} | changed)))
    return msgspec.structs.replace(f, reports={**f.reports, "n2": seen})


VIRSH = {"agent": "fence_virsh", "parameters": {"ip": "198.51.100.7"}}
TOGETHER = {"together": "strips"}


def fencing(**devices: dict[str, Any]) -> Findings:
    made = {
        name: FenceDeviceSpec(name=name, **({"agent": "fence_apc", "targets": {"n1": "1", "n2": "2"}} | given))
        for name, given in devices.items()
    }
    return findings(spec=msgspec.structs.replace(SPEC, fencing=made))


def unmarked_guests(f: Findings) -> Findings:
    reports = {name: msgspec.structs.replace(r, machine=machine(name, virtual="kvm")) for name, r in f.reports.items()}
    return msgspec.structs.replace(f, reports=reports)


def ready(**told: dict[str, str]) -> Findings:
    """What the nodes say of their devices just now; what they said before counts no more."""
    f = findings(status=status(pdu="broken an hour ago"))
    reports = {name: msgspec.structs.replace(r, fence_ready=told.get(name, {})) for name, r in f.reports.items()}
    return msgspec.structs.replace(f, reports=reports)


def checked_in(took_ms: int, **changed: Any) -> Findings:
    """n2 has a device for n1, whose check has taken this long."""
    f = fencing(d={"agent": "fence_ipmilan", "targets": {"n1": "n1"}} | changed)
    return msgspec.structs.replace(f, reports={"n2": report("n2", fence_check_ms={"d": took_ms})})


def with_password(agent: str, hides_processes: bool | None) -> Findings:
    f = fencing(d={"agent": agent, "targets": {"n1": "n1"}, "secret_files": {"password": "/etc/hamail/secrets/d"}})
    return findings(spec=f.spec, n2={"hides_processes": hides_processes})


def group(**changed: Any) -> Findings:
    f = fencing()
    mail = msgspec.structs.replace(SPEC.groups["mail"], **changed)
    return msgspec.structs.replace(f, spec=msgspec.structs.replace(f.spec, groups={"mail": mail}))


def device(path: str) -> Findings:
    mail = SPEC.groups["mail"]
    disk = msgspec.structs.replace(mail.resources[0], parameters={"device": path, "directory": "/srv/mail"})
    mail = msgspec.structs.replace(mail, resources=(disk, *mail.resources[1:]))
    return findings(spec=msgspec.structs.replace(SPEC, groups={"mail": mail}))


def node_spec(**changed: Any) -> Findings:
    n2 = msgspec.structs.replace(SPEC.nodes["n2"], **changed)
    return findings(spec=msgspec.structs.replace(SPEC, nodes={**SPEC.nodes, "n2": n2}))


def served(**given: ServedCertificate) -> Findings:
    places = {f"{use} {VIP}:25": s for use, s in given.items()}
    return findings(served=places, dns=DnsFacts(hostname=HOST))


def before_start(**reach: str) -> Findings:
    return findings(before_start=True, reach=reach, status=None)


CERTIFICATES = {use: CertificateFacts(path="/x", der=certificate(HOST)) for use in ("SMTP", "IMAP")}
OLD = certificate(HOST, days=-1)
SOON = {use: CertificateFacts(path="/x", der=certificate(HOST, days=10)) for use in ("SMTP",)}
ENDS = {"SMTP": CertificateFacts(path="/x", der=OLD)}
DRIFT = {f"/etc/postfix/map{i}": "x" for i in range(9)}


def other_services(**facts: Any) -> Findings:
    return findings(n1={"programs": {companion_checks.FACTS: ProgramFacts(**facts)}})


# check, facts, the worst verdict, words that are said with it
def surveyed(**of_n2: Any) -> Findings:
    both = (DovecotSurvey(people={"anna": "1:1"}, lock_name="mail", replication=()), DovecotSurvey(**of_n2))
    return findings(*(with_settings("dovecot", **pack_survey(survey)) for survey in both))


NO_MILTER = PostfixSurvey(queue="/srv/mail/queue", interfaces="all", reachable=True, peers={"localhost:8891": False})
HELD_BY_SWAP = {"mail": {"storage": Trouble(text="held by /srv/mail/swap", cause=CAUSE_STORAGE_HELD)}}
TABLE = [
    *copies.ROWS,
    ("notify-channels", findings(), OK, ("n1", "n2", "n3")),
    ("notify-channels", findings(status=None), UNKNOWN, ("n1", "n2", "n3")),
    ("nodes-takeover", findings(), OK, ()),
    ("nodes-takeover", unfit(""), OK, ("mail",)),
    ("nodes-takeover", unfit("postfix: bad value: ipv8"), FAIL, ("postfix", "ipv8")),
    ("nodes-takeover", silent("n2"), UNKNOWN, ()),
    ("nodes-looked-at", findings(), OK, ()),
    ("nodes-looked-at", silent("n2"), UNKNOWN, ()),
    ("nodes-looked-at", findings(n2={"problems": ("Postfix: it hangs",)}), UNKNOWN, ()),
    ("nodes-links", findings(), OK, ("n2", "n3")),
    ("nodes-links", links("n2", "n3", silent_ms=3000), FAIL, ("n2", "n3", "3.0")),
    ("nodes-links", silent("n2"), UNKNOWN, ()),
    ("nodes-links", lost("n1"), FAIL, ("3.0",)),
    ("nodes-links", before_start(n2="", n3="refused"), OK, ()),
    ("nodes-links", before_start(n2="no answer within 2 s"), FAIL, ("7461",)),
    ("nodes-round-trip", findings(), OK, ("0.30",)),
    ("nodes-round-trip", pair_offset(0, 60_000), WARN, ("60.00",)),
    ("nodes-round-trip", pair_offset(0, 250_000), FAIL, ()),
    ("nodes-round-trip", silent("n1", "n2"), UNKNOWN, ()),
    ("nodes-mtu", findings(), OK, ()),
    ("nodes-mtu", links("n2", "n3", rtt_us=300, mtu=1400), FAIL, ("1400",)),
    ("nodes-clocks", findings(), OK, ()),
    ("nodes-clocks", pair_offset(-150_000), WARN, ("n1", "0.15", "n2")),
    ("nodes-clocks", pair_offset(2_000_000), FAIL, ("n2", "2.00")),
    ("nodes-clocks", pair_offset(150_000, 200_000), OK, ()),  # what the way explains is no offset
    ("nodes-clocks", links("n1", "n3", offset_us=2_000_000, rtt_us=1), FAIL, ("n3", "log")),
    ("nodes-clocks", before_start(), UNKNOWN, ()),
    ("nodes-clocks", silent("n1", "n2"), UNKNOWN, ()),
    ("nodes-versions", findings(), OK, ("3.7.11", "n1", "n2")),
    ("nodes-versions", findings(n2=with_settings("postfix", mail_version="3.9")), WARN, ()),
    ("nodes-versions", findings(reports={"n1": report("n1"), "n3": report("n3", version="2.0")}), WARN, ("n3", "2.0")),
    ("nodes-versions", with_two_releases(), WARN, ("Debian 13",)),
    ("same-configuration", with_two_releases(), UNKNOWN, ()),
    ("nodes-python", findings(), OK, ()),
    ("nodes-python", findings(reports={"n3": report("n3", outdated_python="/usr/bin/python3.11")}), WARN, ("n3",)),
    ("nodes-key", findings(), OK, ()),
    (
        "nodes-key",
        findings(reports={"n3": report("n3", exposed_key="/etc/keys/node.pem")}),
        FAIL,
        ("/etc/keys/node.pem",),
    ),
    ("nodes-hoster", findings(), OK, ()),
    ("nodes-hoster", findings(n2={"hoster": "aws"}), WARN, ("heartbeat:aws-vpc-move-ip",)),
    ("nodes-hoster", silent("n2"), UNKNOWN, ()),
    ("boot-interfaces", findings(), OK, ()),
    ("boot-interfaces", findings(n1={"dropping": ("eth0",)}), WARN, ("KeepConfiguration=static",)),
    ("boot-interfaces", silent("n2"), UNKNOWN, ()),
    ("fence-device", findings(), OK, ("pdu", "1", "ipmi-n1", "2")),
    ("fence-device", findings(), OK, ("1", "pdu")),
    (
        "fence-device",
        fencing(p={"targets": {"n1": ("1", "2"), "n2": "3"}}),
        OK,
        ("1", "2"),
    ),
    ("fence-device", fencing(p=TOGETHER, q=TOGETHER), OK, ("1",)),
    (
        "fence-device",
        fencing(p=TOGETHER, q=TOGETHER | {"targets": {"n2": "2"}}),
        WARN,
        (),
    ),
    ("fence-device", fencing(), FAIL, ()),
    (
        "fence-device",
        group(shared_storage=False, requires=RequiredProof.LEASE),
        WARN,
        (),
    ),
    ("fence-ready", findings(), OK, ("n2",)),
    ("fence-ready", findings(status=status(pdu="login denied")), FAIL, ()),
    ("fence-ready", ready(n1={"pdu": "", "ipmi-n2": "refused"}, n2={"pdu": ""}), FAIL, ("ipmi-n2", "n2")),
    ("fence-ready", ready(n1={"pdu": "", "ipmi-n2": ""}, n2={"pdu": "", "ipmi-n1": ""}), OK, ("n1",)),
    ("fence-ready", findings(status=status(pdu="not checked yet")), UNKNOWN, ()),
    ("fence-ready", findings(status=None, before_start=True), UNKNOWN, ()),
    ("fence-duration", checked_in(1200), OK, ()),
    ("fence-duration", checked_in(11_500), WARN, ("cipher",)),
    ("fence-duration", checked_in(11_500, timeout_ms=300_000), WARN, ("cipher",)),
    ("fence-duration", checked_in(11_500, parameters={"cipher": "3"}), WARN, ("138s",)),
    ("fence-duration", checked_in(11_500, agent="fence_redfish", timeout_ms=138_000), OK, ()),
    ("fence-duration", checked_in(8000, agent="fence_apc", targets={"n1": ("1", "3")}), WARN, ("96s",)),
    ("fence-password", with_password("fence_ipmilan", True), OK, ("n2",)),
    ("fence-password", with_password("fence_ipmilan", False), WARN, ("n2", "hidepid")),
    ("fence-password", with_password("/usr/sbin/fence_apc_snmp", False), WARN, ("hidepid",)),
    ("fence-password", with_password("fence_ipmilan", None), UNKNOWN, ()),
    ("fence-fate", findings(), OK, ()),
    ("fence-fate", fencing(p={"parameters": {"ip": "203.0.113.11"}}), FAIL, ("n1",)),
    ("fence-fate", fencing(p={"parameters": {"ipaddr": VIP}}), FAIL, ()),
    ("fence-fate", fencing(p=VIRSH), WARN, ()),
    ("fence-fate", fencing(p=VIRSH | {"never_suspended": True}), WARN, ()),
    ("fence-fate", fencing(p=VIRSH | {"agent": "fence_pve"}), WARN, ()),
    ("fence-fate", fencing(p=VIRSH | {"agent": "fence_pve"}), WARN, ()),
    ("fence-fate", fencing(p={"agent": "/usr/sbin/fence_dummy"}), FAIL, ()),
    ("fence-fate", fencing(p={"agent": "fence_sbd"}), FAIL, ()),
    ("fence-fate", fencing(p=VIRSH | {"parameters": {"missing_as_off": "1"}}), WARN, ()),
    ("fence-fate", fencing(p={}, q={"parameters": {"ip": "198.51.100.9"}}), UNKNOWN, ()),
    ("fence-fate", fencing(p={"parameters": {"ip": "198.51.100.9"}}), WARN, ()),
    (
        "fence-fate",
        fencing(
            a={"agent": "fence_ipmilan", "targets": {"n1": "a"}, "parameters": {"ip": "198.51.100.1"}},
            b={"agent": "fence_ipmilan", "targets": {"n2": "b"}, "parameters": {"ip": "198.51.100.2"}},
        ),
        WARN,
        (),
    ),
    (
        "fence-fate",
        fencing(h={"agent": "fence_virsh", "parameters": {"ip": "198.51.100.7"}}),
        WARN,
        (),
    ),
    (
        "fence-fate",
        fencing(
            a={"parameters": {"ip": "203.0.113.9"}, "targets": {"n1": "1"}},
            b={"parameters": {"ip": "203.0.113.8"}, "targets": {"n2": "1"}},
        ),
        WARN,
        ("203.0.113.0/24",),
    ),
    ("fence-fate", fencing(p={"agent": "fence_rack7", "parameters": {"ip": "10.9.0.1"}}), WARN, ("fence_rack7",)),
    ("fence-fate", unmarked_guests(fencing(p={"agent": "fence_rack7"})), FAIL, ("fence_rack7",)),
    ("watchdog-armed", findings(), OK, ("iTCO_wdt",)),
    ("watchdog-armed", node_spec(watchdog_device=None), WARN, ()),
    ("watchdog-armed", watchdog(armed=False, detail="device busy"), FAIL, ("busy",)),
    ("watchdog-armed", watchdog(timeout_s=60), FAIL, ("60",)),
    ("watchdog-armed", watchdog(identity="Software Watchdog"), WARN, ()),
    ("watchdog-armed", watchdog(identity="Software Watchdog"), WARN, ("/etc/modules-load.d",)),
    ("watchdog-armed", watchdog(identity="IPMI"), OK, ()),
    ("watchdog-armed", silent("n2"), UNKNOWN, ()),
    ("watchdog-armed", no_machine(), UNKNOWN, ()),
    ("watchdog-armed", before_start(), UNKNOWN, ()),
    ("watchdog-guest", findings(), OK, ()),
    ("watchdog-guest", findings(n2={"virtual": "kvm"}), WARN, ("virtual =",)),
    ("watchdog-guest", node_spec(virtual=True), WARN, ()),
    ("watchdog-guest", findings(n2={"virtual": ""}), UNKNOWN, ()),
    ("nodes-pauses", findings(), OK, ()),
    ("nodes-pauses", findings(n2={"virtual": "vmware"}), WARN, ('detection = "5s"',)),
    ("nodes-pauses", findings(n2={"virtual": "microsoft", "hoster": "azure"}), WARN, ('detection = "10s"',)),
    ("nodes-pauses", guest(detection_ms=5000), WARN, ('watchdog_timeout = "10s"',)),
    ("nodes-pauses", guest(detection_ms=10_000, watchdog_timeout_s=10), WARN, ('watchdog_timeout = "15s"',)),
    ("nodes-pauses", guest(detection_ms=5000, watchdog_timeout_s=10), OK, ("5",)),
    ("nodes-sleep", findings(), OK, ()),
    ("nodes-sleep", findings(n2={"sleeps": ("hibernate",)}), FAIL, ()),
    ("nodes-sleep", findings(n2={"sleeps": None}), UNKNOWN, ()),
    ("boot-upgrades", findings(), OK, ()),
    ("boot-upgrades", upgraded("02:00", "02:00"), WARN, ()),
    ("boot-upgrades", upgraded("now", "now"), WARN, ()),
    ("boot-upgrades", upgraded("02:00", "04:00"), WARN, ()),
    ("boot-upgrades", upgraded("", "", "*-*-* 18:00:00"), OK, ()),
    ("boot-upgrades", findings(n2={"upgrades": None}), UNKNOWN, ()),
    ("storage-device", findings(), OK, ()),
    ("storage-device", device("/dev/sdb1"), WARN, ()),
    ("storage-device", device("/dev/nvme0n1p1"), WARN, ()),
    ("storage-device", findings(n2=with_storage("n2", present=False, problem="no such file")), FAIL, ()),
    ("storage-device", no_machine(), UNKNOWN, ("connection",)),
    ("storage-device", findings(n2={"storage": {}}), UNKNOWN, ()),
    ("storage-same", findings(), OK, ("UUID 5f0c",)),
    ("storage-same", findings(n2=with_storage("n2", uuid="other")), FAIL, ()),
    ("storage-same", findings(n2=with_storage("n2", size_bytes=2000)), WARN, ()),
    ("storage-same", findings(n2=with_storage("n2", uuid="", problem="in use")), UNKNOWN, ("use",)),
    ("storage-mount-point", findings(), OK, ()),
    ("storage-mount-point", findings(n2=with_storage("n2", bare="open")), FAIL, ("+i /srv/mail",)),
    ("storage-mount-point", findings(n2=with_storage("n2", bare="filled")), FAIL, ()),
    ("storage-mount-point", findings(n2=with_storage("n2", bare="unwritable")), OK, ()),
    ("storage-mount-point", findings(n2=with_storage("n2", bare="missing")), OK, ()),
    ("storage-mount-point", findings(n1={"unprotected": ("/srv/mail",)}), WARN, ("g-s /srv/mail",)),
    ("storage-mount-point", no_machine(), UNKNOWN, ("connection",)),
    ("storage-holders", findings(n1=with_storage("n1", mounted=True)), OK, ()),
    ("storage-holders", findings(reports={"n1": report("n1", troubles=HELD_BY_SWAP)}), FAIL, ("/srv/mail/swap",)),
    ("storage-fstab", findings(), OK, ()),
    ("storage-fstab", findings(n2={"fstab": ("/dev/sdb /srv/mail ext4",)}), FAIL, ("n2",)),
    ("postfix-settings", findings(), OK, ("3.7.11",)),
    ("postfix-settings", findings(n2={"postfix": None}), FAIL, ("apt install postfix",)),
    ("postfix-settings", findings(n2={"postfix": ProgramFacts(problem="bad main.cf")}), FAIL, ("bad main.cf",)),
    ("postfix-interfaces", findings(), OK, ("=",)),
    (
        "postfix-interfaces",
        findings(n2=with_settings("postfix", inet_interfaces=f"{VIP}, 127.0.0.1")),
        FAIL,
        (),
    ),
    (
        "postfix-interfaces",
        findings(n2=with_settings("postfix", inet_interfaces="loopback-only")),
        FAIL,
        (),
    ),
    ("postfix-interfaces", findings(n2=with_settings("postfix", inet_interfaces="10.9.9.9")), FAIL, ()),
    ("postfix-source", findings(), OK, (VIP,)),
    ("postfix-source", findings(n2=with_settings("postfix", smtp_bind_address="")), WARN, ()),
    ("postfix-source", findings(n2=with_settings("postfix", smtp_bind_address="10.9.9.9")), WARN, ()),
    ("postfix-source", findings(n2=with_settings("postfix", smtp_bind_address_enforce="no")), WARN, ()),
    ("postfix-queue", findings(), OK, ()),
    ("postfix-queue", findings(n2=with_settings("postfix", queue_directory="/var/spool/postfix")), FAIL, ()),
    ("postfix-queue", findings(n2=with_settings("postfix", queue_directory="/srv/mailx")), FAIL, ()),
    ("postfix-identity", findings(), OK, (HOST,)),
    ("postfix-identity", findings(n2=with_settings("postfix", myhostname="n2.example.org")), FAIL, ()),
    ("postfix-identity", findings(n2=with_settings("postfix", mydestination="other")), WARN, ()),
    (
        "postfix-identity",
        findings(n1=with_settings("postfix", myhostname="n1.x"), n2=with_settings("postfix", myhostname="n1.x")),
        WARN,
        ("n1",),
    ),
    ("postfix-bounces", findings(), OK, ()),
    ("postfix-bounces", findings(n2=with_settings("postfix", soft_bounce="yes")), WARN, ("soft_bounce",)),
    ("dovecot-settings", findings(), OK, ()),
    ("dovecot-settings", findings(n2={"dovecot": None}), FAIL, ()),
    ("dovecot-settings", findings(n2={"dovecot": ProgramFacts(problem="bad line 3")}), FAIL, ("bad", "3")),
    ("dovecot-clients", findings(), OK, ()),
    ("dovecot-clients", findings(n2=with_settings("dovecot", shutdown_clients="no")), FAIL, ()),
    ("dovecot-listen", findings(), OK, ()),
    ("dovecot-listen", findings(n2=with_settings("dovecot", listen=VIP)), WARN, ()),
    ("dovecot-listen", findings(n2=with_settings("dovecot", listen="127.0.0.1")), FAIL, ()),
    ("dovecot-mailboxes", findings(), OK, ("/srv/mail/box",)),
    (
        "dovecot-mailboxes",
        findings(n2=with_settings("dovecot", mail_location="mdbox:/var/vmail/%d/%n")),
        FAIL,
        (),
    ),
    (
        "dovecot-mailboxes",
        findings(n2=with_settings("dovecot", mail_location="maildir:~/Maildir")),
        UNKNOWN,
        (),
    ),
    ("dovecot-mailboxes", findings(n2=with_settings("dovecot", mail_path="/srv/mail/%{user}")), OK, ()),
    (
        "dovecot-mailboxes",
        findings(n2=with_settings("dovecot", mail_path="/srv/mail/%{user}", mail_inbox_path="/var/mail/%{user}")),
        FAIL,
        ("/var/mail", "n2"),
    ),
    (
        "dovecot-mailboxes",
        findings(n2=with_settings("dovecot", mail_location="mbox:/srv/mail/%u:INBOX=/var/mail/%u")),
        FAIL,
        ("/var/mail", "n2"),
    ),
    (
        "dovecot-mailboxes",
        findings(n2=with_settings("dovecot", mail_path="%{home}/mail", mail_home="/home/%{user | username}")),
        UNKNOWN,
        (),
    ),
    (
        "dovecot-mailboxes",
        findings(n2=with_settings("dovecot", mail_path="%{home}/mail", mail_home="/srv/mail/%{user}")),
        OK,
        ("/srv/mail",),
    ),
    ("dovecot-users", surveyed(people={"anna": "1:1"}), OK, ()),
    ("dovecot-users", surveyed(people={"anna": "2:1"}), FAIL, ("anna",)),
    ("dovecot-users", surveyed(people={"anna": "1:1"}, rules={"/home/anna/.forward": "ab"}), WARN, (".forward",)),
    ("dovecot-version", findings(n2=with_settings("dovecot", dovecot_version="2.4.1-4")), OK, ()),
    ("dovecot-version", findings(n2=with_settings("dovecot", dovecot_version="2.5.0")), WARN, ("n2", "2.5.0")),
    ("dovecot-version", findings(n2=with_settings("dovecot", dovecot_version="2.30.1")), WARN, ("n2",)),
    ("dovecot-version", findings(n2=with_settings("dovecot", dovecot_version="")), UNKNOWN, ("n2",)),
    ("dovecot-version", surveyed(unknown_format="/srv/mail/ann"), WARN, ("n2", "/srv/mail/ann")),
    ("dovecot-locks", surveyed(lock_name="mail"), OK, ()),
    ("dovecot-locks", surveyed(), WARN, ("n2",)),
    ("dovecot-replicator", surveyed(replication=()), OK, ()),
    ("dovecot-replicator", surveyed(replication=("mail_replica",)), WARN, ("n2", "mail_replica")),
    ("dovecot-replicator", surveyed(), UNKNOWN, ("n2",)),
    ("storage-services", other_services(), OK, ()),
    ("storage-services", other_services(settings={"PROBLEM": "REMEDY"}), WARN, ("n1", "PROBLEM", "REMEDY")),
    ("storage-services", other_services(problem="hung"), UNKNOWN, ("n1",)),
    ("postfix-filters", findings(), OK, ()),
    ("postfix-filters", findings(n2=with_settings("postfix", **pack_survey([NO_MILTER]))), FAIL, ("localhost:8891",)),
    ("dovecot-fsync", findings(n2=with_settings("dovecot", mail_fsync="always")), OK, ()),
    ("dovecot-fsync", findings(n2=with_settings("dovecot", mail_fsync="optimized")), WARN, ()),
    ("dovecot-fsync", findings(n2=with_settings("dovecot", mail_fsync="never")), FAIL, ()),
    ("dovecot-base", findings(), OK, ()),
    ("dovecot-base", findings(n2=with_settings("dovecot", base_dir="/srv/mail/run")), FAIL, ("/run/dovecot",)),
    ("same-users", findings(), OK, ()),
    ("same-users", findings(n2={"users": {"postfix": Account(uid=109, gid=105)}}), FAIL, ("-u",)),
    ("same-users", findings(n2={"users": {"postfix": Account(uid=102, gid=105)}}), WARN, ("vmail",)),
    ("same-users", findings(n2={"groups": {"postdrop": 999}}), FAIL, ("postdrop",)),
    ("same-users", no_machine(), UNKNOWN, ("connection",)),
    ("same-certificates", findings(), OK, ()),
    ("same-certificates", findings(n2={"certificates": CERTIFICATES}), FAIL, ()),
    ("same-certificates", findings(n2={"certificates": {}}), FAIL, ()),
    ("same-certificates", findings(n1={"certificates": SOON}, n2={"certificates": SOON}), WARN, ("10",)),
    ("same-certificates", findings(n1={"certificates": ENDS}, n2={"certificates": ENDS}), FAIL, ()),
    ("same-certificates", findings(n1={"certificates": {}}, n2={"certificates": {}}), UNKNOWN, ()),
    (
        "same-certificates",
        findings(n2={"certificates": {"SMTP": CertificateFacts(path="/x", problem="cannot be read")}}),
        FAIL,
        ("/x",),
    ),
    (
        "same-certificates",
        findings(**{n: {"certificates": {"SMTP": CertificateFacts(path="/x", der=b"x")}} for n in ("n1", "n2")}),
        FAIL,
        (),
    ),
    ("same-served", served(SMTP=ServedCertificate(der=machine("n1").certificates["SMTP"].der)), OK, (HOST,)),
    ("same-served", served(SMTP=ServedCertificate(der=certificate(HOST))), WARN, ()),
    ("same-served", served(SMTP=ServedCertificate(der=certificate("other.org"))), WARN, (HOST,)),
    ("same-served", served(SMTP=ServedCertificate(der=certificate("*.example.org"))), WARN, ()),
    ("same-served", served(SMTP=ServedCertificate(der=OLD)), FAIL, ()),
    ("same-served", served(SMTP=ServedCertificate(der=b"x")), FAIL, ()),
    ("same-served", served(SMTP=ServedCertificate(why="offers no STARTTLS")), UNKNOWN, ()),
    ("same-configuration", findings(), OK, ("2",)),
    (
        "same-configuration",
        findings(n2={"files": {"/etc/postfix/main.cf": "cccc"}}),
        WARN,
        ("/etc/dovecot/dovecot.conf",),
    ),
    ("same-configuration", findings(n2={"files": DRIFT}), WARN, ("5",)),
    ("same-configuration", findings(n2={"files_left_out": 3}), UNKNOWN, ("3",)),
    ("same-configuration", findings(n1={"files": {}}, n2={"files": {}}), UNKNOWN, ()),
    ("boot-services", findings(), OK, ()),
    (
        "boot-services",
        findings(n2={"units": {"postfix.service": "enabled"}}),
        FAIL,
        ("systemctl disable postfix.service",),
    ),
    ("boot-services", findings(n2={"units": {}}), UNKNOWN, ()),
    ("boot-services", findings(n2={"units": {"x.service": "unknown: no bus"}}), UNKNOWN, ()),
    ("boot-hamail", findings(), OK, ()),
    ("boot-hamail", findings(n2={"units": {"hamaild.service": "disabled"}}), WARN, ("systemctl enable hamaild",)),
    ("boot-hamail", findings(n2={"units": {}}), UNKNOWN, ()),
    ("boot-rivals", findings(), OK, ()),
    ("boot-rivals", findings(n2={"rivals": ("Pacemaker is running (process pacemakerd)",)}), FAIL, ("disable --now",)),
    ("boot-rivals", findings(n2={"rivals": (f"/etc/network/interfaces names {VIP}",)}), FAIL, ()),
    *losses.ROWS,
    *backups.ROWS,
    ("nodes-clients", clients(), OK, ()),
    ("nodes-clients", clients(unchecked=(587,)), UNKNOWN, ("587",)),
    ("nodes-clients", clients(other_server=(25,)), UNKNOWN, ("25",)),
    ("nodes-clients", clients(all_unchecked=True), WARN, ()),
    ("nodes-clients", clients(closed={"n2": (993,)}), FAIL, ("993",)),
    ("postfix-drain", findings(), OK, ()),
    ("postfix-drain", unordered("filesystem", "postfix", "vip"), WARN, ("hamail:drain", "postfix", "vip")),
    ("postfix-drain", unordered("filesystem", "postfix", "vip", "drain"), WARN, ("drain", "postfix", "vip")),
    ("postfix-drain", findings(n2={"lacks_nft": True}), WARN, ("n2", "nftables")),
]
ORDER = (OK, UNKNOWN, WARN, FAIL)


# pytest numbers the rows that share an id, so a new row does not rename the screens of other checks.
@pytest.mark.parametrize(("name", "f", "verdict", "data"), TABLE, ids=[f"{row[0]}-{row[2]}-" for row in TABLE])
def test_judge(name: str, f: Findings, verdict: Verdict, data, expect_message) -> None:
    found = opinions(name, f)
    assert found, "a judge that says nothing"
    worst = max(found, key=lambda o: ORDER.index(o.verdict)).verdict
    assert worst is verdict, found
    said = [f"{o.subject} {o.reason} {o.remedy}" for o in found if o.verdict is verdict]
    expect_message(said, *data, replace={r"\b[0-9a-f]{16}\b": "FINGERPRINT"})


def test_every_check_is_tried_with_each_of_its_verdicts() -> None:
    tried = {(name, verdict) for name, _, verdict, _ in TABLE}
    # Each has its own file of tests.
    tried_elsewhere = {
        "nodes-sites",
        "nodes-silences",
        "backup-complete",
        "dovecot-user-list",
        "nodes-ports",
        "boot-mail",
    }
    names = {check.name for check in CHECKS if check.area not in ("dns", "containers")} - tried_elsewhere
    assert {name for name, _ in tried} == names
    without_ok = names - {name for name, verdict in tried if verdict is OK}
    assert not without_ok
    assert all(any((name, v) in tried for v in (WARN, FAIL, UNKNOWN)) for name in names)


@pytest.mark.parametrize("f", [t[1] for t in TABLE], ids=range(len(TABLE)))
def test_every_failure_and_warning_has_a_remedy(f: Findings) -> None:
    for line in run_checks(f):
        assert line.reason and line.subject
        assert line.remedy or line.verdict in (OK, UNKNOWN), line
        assert "\n" not in line.reason + line.remedy


def test_no_watchdog_timeout_is_advised_that_would_be_refused() -> None:
    """A driver that refuses the timeout keeps the long one that the last executor has set at its stop."""
    failed = [opinion for opinion in opinions("watchdog-armed", watchdog(timeout_s=600)) if opinion.verdict is FAIL]
    assert failed and not any("600" in opinion.remedy for opinion in failed)


def test_an_agent_that_keeps_its_password_needs_no_hidden_processes() -> None:
    assert opinions("fence-password", with_password("fence_redfish", False)) == []


@pytest.mark.parametrize(("options", "hidden"), [("rw", False), ("rw,hidepid=invisible", True), ("rw,hidepid=2", True)])
def test_only_the_uppermost_proc_counts(options: str, hidden: bool) -> None:
    table = [parse_line(f"9 1 0:5 / /proc rw - proc proc {each}") for each in ("rw,hidepid=2", options)]
    assert hides_processes(table) is hidden
    assert hides_processes([]) is None


def test_a_healthy_pair_has_nothing_but_ok() -> None:
    lines = run_checks(findings())
    assert [line for line in lines if line.verdict is not OK] == []
    assert len({line.check for line in lines}) >= 26


def test_a_copy_that_cannot_be_read_raises_no_alarm() -> None:
    assert [line for line in run_checks(copies.on_drbd()) if line.verdict is not OK] == []


def test_a_pair_that_relies_on_its_copies_has_nothing_but_ok() -> None:
    assert [line for line in run_checks(copies.unfenced()) if line.verdict is not OK] == []


def test_a_pair_on_drbd_learns_how_to_do_without_a_fence_device(screen) -> None:
    plain = opinions("fence-device", copies.unfenced(RequiredProof.FENCING))[0].remedy
    unit = resource("systemd", unit="rspamd.service")
    hindered = opinions("fence-device", copies.unfenced(RequiredProof.FENCING, unit))[0].remedy
    assert '"copies"' in plain and '"copies"' in hindered and "rspamd.service" in hindered
    screen(plain, hindered)


def test_nothing_known_is_no_failure() -> None:
    """Every node silent: nothing but unknown, as far as facts are needed."""
    f = silent("n1", "n2", "n3")
    lines = run_checks(msgspec.structs.replace(f, status=None, me=None))
    assert {line.verdict for line in lines} <= {OK, UNKNOWN}


def test_only_some_areas() -> None:
    assert {line.area for line in run_checks(findings(), ("fence", "boot"))} == {"fence", "boot"}
    assert set(AREA_TITLES) == set(AREAS) == {check.area for check in CHECKS}


def test_a_cluster_without_mail_is_not_asked_for_it() -> None:
    f = findings(spec=msgspec.structs.replace(SPEC, groups={}))
    assert not [
        line
        for line in run_checks(f)
        if line.area in ("postfix", "dovecot", "storage") and line.check != "storage-fstab"
    ]
    assert AT_MS


def test_a_node_that_is_off_is_one_failure_and_no_closed_port() -> None:
    """Each of the others was told to open its port."""
    failures = [line for line in check_reachability(lost("n1")) if line.verdict is FAIL]
    assert [line.subject for line in failures] == ["n1"] and "port" not in failures[0].remedy


@pytest.mark.parametrize(("more", "verdict"), [("n2, n2.hosts.example.org", OK), ("n2.org", WARN)])
def test_each_node_may_have_its_own_name_in_mydestination(more, verdict):
    ours = with_settings("postfix", mydestination="example.org, n1.hosts.example.org, localhost.localdomain")
    theirs = with_settings("postfix", mydestination=f"{more}, example.org")
    results = opinions("postfix-identity", findings(n1=ours, n2=theirs))
    assert (WARN in {result.verdict for result in results}) == (verdict is WARN)

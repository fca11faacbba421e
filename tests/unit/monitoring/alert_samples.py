"""A state of the cluster for each kind of alert, and for each wording of the kinds that have several."""

from msgspec.structs import replace

from hamail.core.model.client_access import ClientAccess, ClientOutage, ClientView
from hamail.core.model.cluster_spec import ChannelView, NotifyView
from hamail.core.model.drills import Incident
from hamail.core.model.good_state import SIGNED_BY, Feature, GoodState
from hamail.core.model.reason import Reason
from hamail.core.model.resource_reports import Trouble
from hamail.core.model.state import Maintenance, Phase, TimedSetting
from hamail.core.model.status import Candidate, CopyView, DeadPath, FailoverLimitView, PolicyView
from hamail.core.model.unfinished_work import RESTORE, work_on_group
from hamail.monitoring.alerts.clients import NOT_SERVED, UNCHECKED_AFTER_MS
from hamail.monitoring.alerts.maintenance import MAINTENANCE_LONG_MS
from hamail.monitoring.alerts.nodes import CERTIFICATE_WARNING_MS
from tests.unit.api.fake import T0, FakeBackend
from tests.unit.monitoring import reading_samples

SILENT = {"alive": False, "silent_ms": 2500}
NOBODY = (
    Candidate(node="n1", eligible=True, reason=""),
    Candidate(node="n2", eligible=False, reason="it has been silent for 2.5 s"),
)
UNFIT = (NOBODY[0], Candidate(node="n2", eligible=True, reason="", doubt="postfix: bad value: ipv8"))
OLD = (
    Candidate(node="n1", eligible=False, reason="it has been silent for 2.5 s"),
    Candidate(
        node="n2", eligible=False, reason="", cause=Reason("veto.copy_old", {"resource": "disk", "since_ms": T0})
    ),
)
WELL = Candidate(node="n3", eligible=True, reason="")
NOW = FakeBackend().status().at_ms
LONG = TimedSetting(since=1, since_ms=NOW - MAINTENANCE_LONG_MS, actor="root", reason="new disk")
SHORT = replace(LONG, since_ms=LONG.since_ms + 1)


FAILED = {"vip": "up", "postfix": "failed"}
GONE = {"postfix": Trouble(text="fatal: bad string length 0 < 1: myhostname", down=True)}
FULL = Trouble(text="/srv/mail has no room left", cause="storage-full", shared=True)
BUSY = Trouble(text="100 of 100 processes serve clients", cause="busy", shared=True)
NO_LOGIN = ClientOutage(kind="login", text="ldap: connection refused", resource="dovecot", since_ms=T0, shared=True)
NO_DISK = Reason(
    "alone.disk_down",
    {"disks": ("/dev/mapper/mail",), "pair": True, "nodes": ("n1", "n2"), "detail": "Input/output error"},
    Reason("remedy.check_array"),
)
NOT_APPLIED = Reason(
    "change.pending",
    {"group": "mail", "resources": ("filter",), "several": False, "problem": "no such unit"},
    Reason("remedy.activate", {"group": "mail"}),
)
QUARANTINE = replace(LONG, until_ms=NOW + 3_600_000)
WRONG = {"pdu": "pdu reported n2 as off while n2 was running"}
UNSETTLED = replace(QUARANTINE, reason=Reason("term.fence_unsettled"))
SHARED = Reason("clients.unrehearsed", {"node": "n2", "why": ""})
UNTESTED = Reason("clients.untested", {"node": "n2"})
TEST_FAILED = Reason("stay.test_failed", {"node": "n2", "detail": "a: b: c"})
POSTGREY = ClientOutage(
    kind="mail",
    text="451 4.3.5 Server configuration problem",
    hint="the policy service 127.0.0.1:10023 cannot be reached: Connection refused",
    resource="postfix",
    since_ms=T0,
    unit="postgrey.service",
)
QUEUED = ClientOutage(kind="delivery", text="lmtp: 451 Internal error", resource="postfix", since_ms=T0, queued=True)
STOPPED = ClientOutage(kind="login", text="it is stopped", resource="dovecot", since_ms=T0, stopped=True)
BLOCKED = ClientOutage(kind="connect", text="port 143: no answer", resource="dovecot", since_ms=T0, ports=(143,))
SLOW_DISK = ClientOutage(kind="mailbox", text="a synced write did not end within 5 s", resource="disk", since_ms=T0)
PAUSED = Trouble(text="the queue is paused", cause="paused", paused="defer_transports = lmtp smtp")
RESTARTING = Trouble(text="dovecot.service is being restarted through systemd", cause="restarting")
MAY_BE_SUSPENDED = Reason(
    "check.devices_not_ready",
    {
        "devices": (
            Reason(
                "list.item", {"name": "vm", "why": Reason("proof.may_be_suspended", {"node": "n1", "device": "vm"})}
            ),
        )
    },
)


def policy(**changes) -> PolicyView:
    return PolicyView(restarts="3 in 10m", **changes)


def copy(standing: str, **more) -> dict:
    cause = Reason(f"standing.{standing}", {"since_ms": T0})
    view = CopyView(resource="disk", node="n2", role="copy", current=False, since_ms=T0, state="", cause=cause, **more)
    return {"copies": (view,)}


def budget(limit: int, used: int) -> FailoverLimitView:
    return FailoverLimitView(allowed=f"{limit} in 15m", limit=limit, window_ms=900_000, used=used)


def lost(place: str, trait: str, problem: str) -> dict[str, object]:
    feature = Feature(place=place, trait=trait, since_ms=T0, missing_ms=T0, is_lost=True, problem=problem)
    record = GoodState(group="mail", node="n1", features=(feature,))
    return {"group": {"clients": ClientView(state="served")}, "good_states": (record,)}


def outages(*found: ClientOutage, **view) -> dict:
    return {"group": {"clients": ClientView(state="not served", outages=found, **view)}}


def unchecked(since_ms: int, **access) -> dict:
    all_unchecked = ClientAccess(checked=True, all_unchecked=True, all_unchecked_since_ms=since_ms, **access)
    return {"group": {"clients": ClientView(state="served", access=all_unchecked)}}


def no_failover(why: Reason) -> dict:
    cause = Reason("takeover.unprovable", {"owner": "n1", "why": why})
    return {"unprovable": "why", "unprovable_cause": why, "no_failover": "why", "no_failover_cause": cause}


# The changes to a healthy cluster, the name and the subject of its only alert, and what that alert must mention.
SAMPLES = [
    ({"nodes": {"n2": SILENT}}, "node-not-heard", "n2", ("n2", "2.5 s")),
    ({"nodes": {"n2": {"alive": False, "silent_ms": 734_000}}}, "node-not-heard", "n2", ("12 min",)),
    ({"nodes": {"n3": SILENT}}, "witness-lost", "n3", ("n3", "2.5 s")),
    ({"nodes": {"n2": {"ready": False, "detail": "full"}}}, "node-not-ready", "n2", ("n2", "full")),
    ({"nodes": {"n2": {"ready": False, "cause": Reason("unready.taken_over", {})}}}, "taken-over", "n2", ("n2",)),
    ({"nodes": {"n2": {"fence_devices": {"pdu": "no answer", "ipmi": ""}}}}, "fence-not-ready", "n2",
     ("pdu", "n2")),
    ({"nodes": {"n2": {"watchdog": "not armed"}}}, "watchdog-not-armed", "n2", ("n2",)),
    *reading_samples.ALONE,
    ({"nodes": {"n2": {"quarantine": QUARANTINE}}}, "quarantined", "n2", ()),
    ({"nodes": {"n2": {"ran_on": "n2 ran on although a fence"}}}, "fence-refuted", "n2", ("n2",)),
    ({"nodes": {"n2": {"fence_devices": WRONG, "wrong_devices": WRONG}}}, "fence-wrong", "n2", ("n2", "pdu")),
    ({"group": {"left_alone": "n1 is not responding", "candidates": NOBODY}}, "group-not-active",
     "mail", ("n1",)),
    ({"nodes": {"n1": {"fence_failure": "pdu: off"}}}, "fence-failed", "n1", ("n1",)),
    ({"nodes": {"n2": {"certificate_expires_ms": NOW + CERTIFICATE_WARNING_MS - 1}}}, "certificate-expires", "n2",
     ("59",)),
    ({"nodes": {"n2": {"certificate_expires_ms": NOW - 1}}}, "certificate-expired", "n2", ()),
    ({"nodes": {"n2": {"certificate_revoked": True}}}, "certificate-revoked", "n2",
     ()),
    ({"group": {"candidates": NOBODY}}, "no-standby", "mail",
     ("n2", "n1")),
    ({"nodes": {"n2": {"quarantine": QUARANTINE}}, "group": {"candidates": NOBODY, "last_resorts": ("n2",)}},
     "no-standby", "mail", ("n1", "n2")),
    ({"group": {"candidates": UNFIT}}, "no-standby", "mail",
     ("n2", "postfix", "ipv8")),
    ({"group": {"candidates": (*UNFIT, WELL)}}, "standby-unfit", "mail",
     ("n2", "postfix", "ipv8")),
    ({"group": {"candidates": (Candidate(node="n2", eligible=True, reason="", unlinked="no link"),)}},
     "mail-not-linked", "mail", ("n2",)),
    ({"group": {"phase": Phase.BLOCKED}}, "group-blocked", "mail", ("n1",)),
    ({"group": {"phase": Phase.BLOCKED}, "node": "n2", "nodes": {"n1": SILENT}}, "group-blocked", "mail", ("n1",)),
    ({"group": {"phase": Phase.IDLE, "owner": None}}, "group-not-active", "mail", ()),
    ({"group": {"phase": Phase.IDLE, "owner": None, "retry": "mail waits; next try"}}, "group-not-active", "mail",
     ()),
    ({"group": {"phase": Phase.FENCING}}, "group-not-active", "mail", ("n1",)),
    ({"group": {"denied": True}}, "group-gone", "mail", ("n1",)),
    ({"group": {"resources": FAILED}}, "service-failed", "mail", ("postfix", "n1")),
    ({"group": {"resources": FAILED, "policy": policy(hands_off="mail is in maintenance", maintenance=SHORT)}},
     "service-down", "mail", ("postfix", "n1")),
    ({"group": {"resources": FAILED, "optional": ("postfix",), "policy": policy(hands_off="mail is in maintenance")}},
     "service-failed", "mail", ()),
    ({"group": {"resources": FAILED, "troubles": GONE}}, "service-missing", "mail",
     ("n1", "postfix")),
    ({"group": {"resources": FAILED, "troubles": GONE, "optional": ("postfix",)}}, "service-failed", "mail",
     ("postfix", "n1")),
    ({"group": {"troubles": {"postfix": FULL, "storage": FULL}}}, "storage-full", "mail",
     ("n1", "/srv/mail")),
    ({"group": {"troubles": {"vip": Trouble(text="it goes to n2", cause="address-elsewhere")}}},
     "address-elsewhere", "mail", ("n2",)),
    ({"group": {"troubles": {"postfix": BUSY}}}, "service-degraded", "mail",
     ("postfix", "n1", "100")),
    ({"group": copy("old")}, "copy-old", "mail/disk@n2", ("n2",)),
    ({"group": copy("diskless")}, "primary-disk-failed", "mail/disk@n2", ("n2",)),
    ({"group": copy("diverged")}, "copy-diverged", "mail/disk@n2", ()),
    ({"group": copy("suspended")}, "copy-suspended", "mail/disk@n2", ()),
    ({"group": copy("catching_up")}, "copy-catching-up", "mail/disk@n2", ()),
    ({"group": copy("current", replay_ms=31_000)}, "copy-slow", "mail/disk@n2", ("30 s",)),
    ({"group": copy("current", waiting=True)}, "writes-wait", "mail/disk@n2", ()),
    ({"group": {**copy("old"), "left_alone": "n1 is not responding", "candidates": OLD}}, "only-old-copy", "mail",
     ("n1", "n2")),
    ({"dead_paths": (DeadPath(network="second", nodes=("n1", "n2")),)}, "path-down", "second-network",
     ("n1", "n2")),
    ({"broken_links": (("n1", "n2"),)}, "link-broken", "n1-n2", ("n1", "n2")),
    ({"broken_links": (("n1", "n2"),), "nodes": {"n2": SILENT}}, "link-broken", "n1-n2", ()),
    ({"group": {"policy": policy(used_up="mail has used up its failovers (1 in 15 min)", failovers=(budget(1, 1),))}},
     "failovers-used-up", "mail", ()),
    ({"maintenance": Maintenance(on=True, since_ms=LONG.since_ms)}, "maintenance-on-long", "mail-pair", ()),
    ({"group": {"policy": policy(maintenance=LONG)}}, "maintenance-on-long", "mail", ()),
    ({"nodes": {"n2": {"maintenance": LONG}}}, "maintenance-on-long", "n2", ()),
    ({"maintenance": Maintenance(suspended=("n2",))}, "deadman-suspended", "n2", ()),
    ({"fault": "its journal is damaged"}, "fail-stop", "n1", ("n1",)),  # not wording: input
    ({"notify": NotifyView(channels=(ChannelView(name="chat", kind="webhook", nodes={"n3": "no file"}),))},
     "notify-failed", "chat", ("n3",)),
    ({"group": {"phase": Phase.IDLE, "owner": None, "stopped": LONG}}, "group-stopped-long", "mail", ()),
    ({"group": {"changes_cause": Reason("change.pending", {**NOT_APPLIED.values, "problem": "", "since_ms": 1})}},
     "change-pending-long", "mail", ()),
    ({"group": {"changes_cause": NOT_APPLIED}}, "change-failed", "mail", ()),
    ({"quorum": False}, "no-coordinator", "n1", ("n1",)),
    ({"nodes": {"n2": SILENT, "n3": SILENT}}, "no-majority", "n1", ("n1",)),
    ({"incidents": (Incident(id=4, title="slow", opened_ms=T0, actor="root", since=4),)}, "incident-open", "4",
     ("slow", "2026-11-18", "11:06:40")),
    ({"group": {"left_alone": "no disk", "left_alone_cause": NO_DISK, "resources": FAILED, "troubles": GONE},
      "nodes": {"n1": {"ready": False, "cause": Reason("unready.stop_failed", {"group": "mail"})}}},
     "shared-disk-down", "mail", ("/dev/mapper/mail", "n1", "n2")),
    ({"group": {"troubles": {"disk": Trouble(text="/srv/mail", cause="storage-claim")}}}, "storage-claim", "mail",
     ("n1", "/srv/mail")),
    ({"group": {"troubles": {"disk": Trouble(text="/srv/mail", cause="storage-restored")}}}, "storage-restored",
     "mail", ("n1", "/srv/mail")),
    ({"group": {"candidates": (Candidate(node="n2", eligible=True, reason="", flaws="port 993 is taken"),)}},
     "spare-flawed", "mail", ("n2", "993")),
    ({"group": {"candidates": (Candidate(node="n2", eligible=True, reason="", differences="/etc/aliases"),)}},
     "spare-differs", "mail", ("n1", "n2", "/etc/aliases")),
    ({"group": {"troubles": {"vip": Trouble(text="MAC 02:00:00:00:00:09", cause="address-conflict")}}},
     "address-conflict", "mail", ("02:00:00:00:00:09",)),
    ({"group": {"troubles": {"postfix": Trouble(text="port 25 accepts a stranger's mail", cause="open-relay")}}},
     "open-relay", "mail", ("n1", "stranger")),
    ({"group": {"clients": ClientView(state="not served", outages=(NO_LOGIN,), why_not_moved=SHARED)}},
     "clients-not-served", "mail", ("n1", "ldap")),
    ({"group": {"clients": ClientView(state="served", access=ClientAccess(closed={"n2": (25, 993)}))}},
     "spare-ports-closed", "mail", ("n2", "993")),
    ({"group": {"clients": ClientView(state="served", access=ClientAccess(shut_out={"n3": (25, 993)}))}},
     "ports-restricted", "mail", ("n1", "n3", "993")),
    *reading_samples.JOBS,
    ({"unfinished": (work_on_group(RESTORE, "mail"),)}, "work-unfinished", "mail", ()),
    (outages(POSTGREY, target="n2", due_ms=NOW + 25_000), NOT_SERVED, "mail", ("postgrey.service", "10023", "25 s")),
    (outages(NO_LOGIN, QUEUED, why_not_moved=UNTESTED), NOT_SERVED, "mail", ("ldap",)),
    (outages(NO_LOGIN, why_not_moved=Reason("clients.rechecking")), NOT_SERVED, "mail", ("ldap",)),
    ({"nodes": {"n2": {"quarantine": UNSETTLED}}}, "quarantined", "n2", ("fence",)),
    ({"group": {"clients": ClientView(state="served", access=ClientAccess(lost=(443,)))}},
     "ports-lost", "mail", ("n1", "443")),
    (lost("port:4190", "open", "is closed"), "ports-lost", "mail", ("n1", "4190")),
    (lost("https://example.org/", "its page", "answers with the status 500"), "site-lost", "mail", ("500",)),
    (lost("mail:587:example.org", SIGNED_BY + "example.org", ""), "signature-lost", "mail", ("587",)),
    (lost("mail:587:example.org", "the header X-Virus-Scanned", ""), "header-lost", "mail", ("X-Virus-Scanned",)),
    ({"nodes": {"n2": {**SILENT, "quarantine": UNSETTLED}}}, "node-not-heard", "n2", ()),
    (outages(STOPPED), NOT_SERVED, "mail", ("dovecot",)),
    (outages(BLOCKED, why_not_moved=TEST_FAILED), NOT_SERVED, "mail", ()),
    (outages(replace(BLOCKED, missing=True), why_not_moved=Reason("clients.removed")), NOT_SERVED, "mail", ("143",)),
    (outages(replace(NO_LOGIN, busy=True), why_not_moved=SHARED), NOT_SERVED, "mail", ()),
    (outages(SLOW_DISK, why_not_moved=Reason("clients.risky", {"details": (SLOW_DISK.text,)})), NOT_SERVED, "mail", ()),
    ({"group": {"troubles": {"postfix": PAUSED}}}, "mail-paused", "mail", ("n1", "defer_transports")),
    (unchecked(NOW - UNCHECKED_AFTER_MS), "ports-unchecked", "mail", ("3 min",)),
    ({"group": no_failover(MAY_BE_SUSPENDED)}, "no-standby", "mail", ("n1", "vm")),
    ({"group": {"troubles": {"dovecot": RESTARTING}}}, "service-degraded", "mail", ("dovecot", "n1")),
    ({"group": {"troubles": dict.fromkeys(("postfix", "dovecot"), BUSY)}}, "service-degraded", "mail", ("dovecot",)),
    ({"readings": (replace(reading_samples.SLOW, value=0.847, limit="2s", recovering=True),)}, "service-slow", "mail",
     ("0.847 s", "2s")),
    ({"group": {"troubles": {"name": Trouble(text="ns2 lags", cause="name-elsewhere")}}}, "address-elsewhere", "mail",
     ("ns2",)),
]  # fmt: skip

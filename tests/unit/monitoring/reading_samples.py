"""Readings beyond their thresholds, and the alert that each gives alone."""

from hamail.core.model.cluster_spec import NotifyView
from hamail.core.model.jobs import BackupFacts, FarFacts, JobFailure, JobView
from hamail.core.model.lost_mail import LossReport, UserLoss
from hamail.core.model.resource_reports import Trouble
from hamail.core.model.thresholds import Reading
from tests.unit.api.fake import T0

GIB = 1 << 30
NOW = T0 + 3_600_000


def reading(measure: str, value: float, resource: str = "", **more) -> Reading:
    given = {"node": "n1", "level": "warning", "limit": "X", "group": "mail" if resource else ""} | more
    return Reading(measure=measure, value=value, resource=resource, **given)


STORE = reading("storage_free", 8 * GIB, "storage", total=100 * GIB, where="/srv/mail")
DATABASE = reading("database_free", GIB, "users", total=20 * GIB, where="/var/lib/mysql", node="n2")
STATE = reading("state_free", GIB / 4, total=20 * GIB, where="/var/lib/hamail", node="n2")
QUEUE = reading("queue_length", 1500, "postfix")
SLOW = reading("greeting_time", 2.5, "postfix")
CPU = reading("cpu_pressure", 91.2)
CERTIFICATE = reading("certificate_left", 9.5 * 86400, "postfix", where="/etc/ssl/mail.pem")
GATEWAY = reading("gateway", 0, where="192.0.2.1", node="n2")
GIVEN_UP = {"postfix": Trouble(text="fatal: bad value", down=True, given_up=True)}
PURGE = JobView(group="mail", resource="purge", unit="purge.service", failure=JobFailure(error="no lock", since_ms=T0))
EVAS = UserLoss(
    user="eva",
    mails=2,
    kept_in="far-copy",
    cause="its files have vanished",
    command="hamailctl restore eva --backup far-copy --in-place",
    folders=("INBOX",),
)
LOST = LossReport(group="mail", mails=2, users_total=1, losses_total=1, users=(EVAS,))


def far_copy(**facts):
    return {"jobs": (JobView(group="mail", resource="far", far=FarFacts(server="oslo", **facts)),)}


def repository(**facts) -> dict:
    backup = BackupFacts(every_ms=3_600_000, expected_ms=1, good_ms=T0, **facts)
    return {"jobs": (JobView(group="mail", resource="backup", current=True, backup=backup),)}


ALONE = [
    *(({"readings": (one,)}, *rest) for one, *rest in [
        (STORE, "storage-low", "mail", ("/srv/mail", "8.0 GiB", "8%")),
        (DATABASE, "database-disk-low", "mail/users@n2", ("n2", "/var/lib/mysql", "1.0")),
        (STATE, "state-disk-low", "n2", ("n2", "/var/lib/hamail", "256.0 MiB")),
        (QUEUE, "queue-backlog", "mail", ("postfix", "1500")),
        (SLOW, "service-slow", "mail", ("postfix", "n1", "2.5 s")),
        (CERTIFICATE, "mail-certificate-expires", "mail", ("n1", "9 d", "/etc/ssl/mail.pem")),
        (CPU, "node-overloaded", "n1", ("n1", "91%")),
        (reading("network_errors", 40, where="eth0"), "network-errors", "n1", ("eth0", "n1", "40")),
        (reading("clock_offset", 7300), "clock-wrong", "n1", ("n1", "2 h")),
        (reading("clock_offset", -2.5), "clock-wrong", "n1", ("n1", "2.5 s")),
        (reading("backup_age", 3 * 86400, node=""), "backup-overdue", "mail-pair", ("3 d",)),
        (reading("drill_age", 91 * 86400, node="", where="never"), "drill-overdue", "mail-pair", ("91 d",)),
        (GATEWAY, "gateway-lost", "mail-pair", ("n2", "192.0.2.1")),
        (reading("gateway", -1), "gateway-unchecked", "n1", ("n1",)),
    ]),
    ({"group": {"resources": {"postfix": "failed"}, "troubles": GIVEN_UP}}, "gave-up", "mail",
     ("postfix", "n1")),
]  # fmt: skip
JOBS = [
    ({"jobs": (PURGE,)}, "job-failed", "mail/purge", ("no lock",)),
    (repository(tested_ms=T0, test_error="anna lacks 3 mails"), "restore-test-failed", "mail/backup", ("anna",)),
    (repository(tested_ms=T0 - 9 * 86_400_000), "restore-test-overdue", "mail/backup", ("9 d",)),
    (far_copy(good_ms=T0 - 600_000, error="anna: no space"), "far-copy-behind", "mail/far", ("oslo", "anna")),
    (repository(tested_ms=T0, lacking="anna's Archive"), "backup-lacks-mail", "mail/backup", ("anna",)),
    (repository(tested_ms=T0, damage="2 packs"), "backup-damaged", "mail/backup", ("2 packs",)),
    (repository(tested_ms=T0, drop="from 124 to 11 mails"), "mail-dropped", "mail", ("124",)),
    ({"losses": (LOST,)}, "mail-lost", "mail", ("eva", "2")),
    (far_copy(good_ms=NOW, tested_ms=NOW, lacking="anna"), "far-copy-lacks-mail", "mail/far", ("oslo", "anna")),
    (far_copy(good_ms=NOW, unfit="454 Relay access denied"), "far-copy-unfit", "mail/far", ("oslo", "454")),
    (far_copy(good_ms=NOW, tested_ms=NOW, differences="/etc/users"), "far-copy-differs", "mail/far", ("/etc/users",)),
    (far_copy(good_ms=NOW, tested_ms=NOW, cannot_alert="chat: refused") | {"notify": NotifyView()},
     "far-cannot-alert", "mail/far", ("oslo", "refused")),
    (far_copy(taken_over=True), "far-copy-active", "mail/far", ("oslo",)),
    (far_copy(taken_over=True, ports_closed=True), "far-copy-active", "mail/far", ("oslo",)),
    (far_copy(taken_over=True, ports_closed=True, error="no route"), "far-copy-active", "mail/far", ("no route",)),
    (far_copy(taken_over=False, ports_closed=True), "far-copy-active", "mail/far", ("oslo",)),
    ({"readings": (Reading(measure="backup_age", value=60, where="doubtful"),)}, "backup-doubtful", "mail-pair", ()),
]  # fmt: skip

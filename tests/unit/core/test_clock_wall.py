"""A step of the wall clock changes nothing: no decision and no deadline reads it. It is for people's eyes only.

The lab's nodes share one kernel and so one wall clock, which cannot be stepped for the cluster alone; so the sources
are asked who reads it at all.
"""

import ast
import time
from pathlib import Path

from hamail.daemon import engine_shell
from hamail.executor import clock
from tests import ROOT

WALL = {"time.time", "time.time_ns", "datetime.now", "datetime.utcnow", "datetime.today", "date.today"}
# Where it is read, and for what.
ALLOWED = {
    "hamail/daemon/engine_shell.py": "stamps of events, for display",
    "hamail/executor/clock.py": "stamps of the timeline, for display",
    "hamail/daemon/mail_checks.py": "stamp of the first answer, for display",
    "hamail/daemon/consensus/journal.py": "a number that surely has not been used yet, on a replaced disk",
    "hamail/pki/": "validity of certificates",
    "hamail/services/shared_settings/certificates.py": "validity of the mail domain's certificates, for an alert",
    "hamail/cli/": "display",
    "hamail/monitoring/good_state/sites.py": "validity of a web site's certificate, for an alert",
    "hamail/admin/doctor/": "how far the clocks of nodes are apart, for people",
    "hamail/monitoring/probe/": "when a mail service was out, for people; the prober is no part of a cluster",
    "hamail/daemon/node_reports.py": "stamp of a report for people",
    "hamail/monitoring/audit_trail.py": "stamps of the trail",
    "hamail/pki/enrolment/": "how long a token is good; validity of certificates",
    "hamail/admin/setup/": "stamps of backups and certificates",
    "hamail/disaster_recovery/backup/": "stamps of backups and tests, names of folders, and ages of files",
    "hamail/disaster_recovery/far_copy/": "ages of files, the daily comparison, and stamps for a takeover",
    "hamail/disaster_recovery/set_aside/": "when mail was set aside, and when it expires",
    "hamail/disaster_recovery/mailbox/folder_names.py": "dated folders for restored mail",
    "hamail/services/dovecot/mailboxes/expunges.py": "compared with the times in Dovecot's logs on the same machine",
    "hamail/admin/mail_store/user_list.py": "which lines of Dovecot's log on the same machine explain an error",
    "hamail/disaster_recovery/restore/all_mail/newer_mail.py": "ages of files",
    "hamail/disaster_recovery/restore/one_user/restore_sources.py": "stamp of a source, for display",
    "hamail/admin/revoked_nodes.py": "the time of a new key file, which is never set before the revocation",
    "hamail/admin/certificates/": "validity of certificates",
    "hamail/admin/procedure/": "stamps of unfinished work, the age of a result, and the end of an administrator's ban",
    "hamail/admin/drills/": "stamps of a drill's report",
    "hamail/admin/troubleshooting_archive.py": "stamp of an archive",
    "hamail/admin/runbook.py": "stamp of a document",
    "hamail/disaster_recovery/backup/setting_up/saving_secrets.py": "stamps of saved copies",
    "hamail/admin/tunnel/": "times of files and of WireGuard's handshakes; after a step, keys are asked for once more",
    "hamail/admin/twin/": "times and ages of files",
    "hamail/admin/sync/": "times of files; a number that surely has not been used yet, after a restore",
    "hamail/monitoring/notify/webhook.py": "a date in a receiver's Retry-After header",
    "hamail/daemon/watch/differences.py": "ages of files; after a step, a warning is missing until the next monitor",
    "hamail/system/disturbances.py": "ages of files; after a step, the wait before a move is shorter or longer once",
    "hamail/system/packages/package_manager.py": "the age of a file of dpkg; after a step, one job may not wait for it",
    "hamail/ocf/": "display",
    "hamail/services/": "display, stamps of backups, ages of files, and a provider's signatures",
}


def readers(path: Path) -> set[str]:
    found, text = set(), path.read_text()
    if not any(word in text for word in (*WALL, "CLOCK_REALTIME")):
        return found
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
            name = ast.unparse(node.func)
            found |= {wall for wall in WALL if name == wall or name.endswith(f".{wall}")}
            if name.endswith("clock_gettime") or name.endswith("clock_gettime_ns"):
                found |= {"CLOCK_REALTIME"} & {ast.unparse(a).rpartition(".")[2] for a in node.args}
    return found


def test_nothing_reads_the_wall_clock_but_what_is_listed() -> None:
    files = [
        *ROOT.glob("hamail/**/*.py"),
        *ROOT.glob("simulator/**/*.py"),
        *(p for p in ROOT.glob("agents/*") if p.is_file()),
    ]
    assert len(files) > 100
    surprising = {}
    for path in files:
        name = str(path.relative_to(ROOT))
        if (found := readers(path)) and not any(name.startswith(place) for place in ALLOWED):
            surprising[name] = found
    assert not surprising


def test_deadlines_are_counted_on_the_boot_time_clock() -> None:
    for read in (engine_shell.boottime_ns, clock.boottime_ns):
        before = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
        assert before <= read() <= time.clock_gettime_ns(time.CLOCK_BOOTTIME)

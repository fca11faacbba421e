"""The defaults and choices that both the declaration of a command and its work need. `--help` loads this module."""

from collections.abc import Sequence

from hamail.admin.drills.kinds import DRILL_NAMES

AUDIT_FILE = "/var/lib/hamail/audit.jsonl"
MOVE_TIMEOUT_MS = 120_000
MAINTENANCE_TIMEOUT_MS = 20_000  # How long to wait for the nodes to acknowledge a change of maintenance.
SEVERITIES = ("info", "warning", "critical")

RESTORE_DRILL = "restore"
FAR_TAKEOVER_DRILL = "far-takeover"
ALL_DRILLS = (*DRILL_NAMES, RESTORE_DRILL, FAR_TAKEOVER_DRILL)

# The prober's flag for each service, with its help.
SERVICE_FLAGS = {
    "smtp": "SMTP, port 25.",
    "submission": "Submission, port 587 (STARTTLS).",
    "submissions": "Submission over TLS, port 465.",
    "imap": "IMAP, port 143; with --user mail is read back.",
    "imaps": "IMAP over TLS, port 993.",
}


def asks_for_nagios(argv: Sequence[str]) -> bool:
    """True if the command line has --nagios, even if it cannot be parsed."""
    return any(word.partition("=")[0] == "--nagios" for word in argv)

"""The table of all alerts. The reference pages are generated from it."""

from msgspec import Struct
from msgspec.structs import replace

from hamail.core.model.reason import Reason
from hamail.core.model.state import Severity


class AlertKind(Struct, frozen=True, kw_only=True):
    severity: Severity
    # The kind of thing that the alert is about: node, nodes (a pair, such as "n1-n2"), link, group, copy (a replica,
    # such as "mail/disk@n2"), job or repository (a resource, such as "mail/backup"), incident or cluster.
    about: str
    meaning: str
    step: str  # What the administrator should do next. `{subject}` in this text is replaced by the alert's subject.


class Alert(Struct, frozen=True, kw_only=True):
    """An alert that is currently raised. No two alerts have the same name and subject."""

    name: str
    severity: Severity
    subject: str
    text: str
    next_step: str
    # When the reporting node first saw the alert, in Unix milliseconds; 0 for a new alert.
    since_ms: int = 0
    # The reasons why the alert was raised. Alerts with the same `name` can have different reasons.
    causes: tuple[Reason, ...] = ()


def with_next_step(alert: Alert, step: str) -> Alert:
    return replace(alert, next_step=step.strip())


def _critical_kind(about: str, meaning: str, step: str) -> AlertKind:
    return AlertKind(severity=Severity.CRITICAL, about=about, meaning=meaning, step=step)


def _warning_kind(about: str, meaning: str, step: str) -> AlertKind:
    return AlertKind(severity=Severity.WARNING, about=about, meaning=meaning, step=step)


def _threshold_kind(about: str, meaning: str, step: str) -> AlertKind:
    return _warning_kind(about, f"{meaning}. Critical beyond the critical limit in `[thresholds]`", step)


REFUTED_FENCE_ADVICE = (
    "check the mailboxes, and find out what the device really switches; then: hamailctl fence trust {subject}"
)

# All kinds of alerts by name, in display order. Never change a name, because users' monitoring rules refer to it.
KINDS: dict[str, AlertKind] = {
    "work-unfinished": _critical_kind(
        "group or node",
        "a command that changes a server was interrupted, or is still running. A warning while it runs with mail up",
        "run the command that the alert names",
    ),
    "fail-stop": _critical_kind(
        "node",
        (
            "the reporting node has stopped taking part: its state file is damaged, its disk is full, "
            "or its own state is in doubt"
        ),
        "follow the alert's text; for details, on {subject}: journalctl -u hamaild -u hamail-executor",
    ),
    "taken-over": _critical_kind(
        "node",
        "the node has taken over by hand: nothing is restarted or moved, and after a reboot mail stays down",
        "on {subject}, with a majority: hamailctl takeover --end; if mail is down before: hamailctl takeover",
    ),
    "no-majority": _critical_kind(
        "node",
        "the reporting node cannot reach a majority: it decides nothing, and its view may be outdated",
        "switch on one of the nodes that it names, or repair the network",
    ),
    "no-coordinator": _critical_kind(
        "node",
        "the reporting node knows of no coordinator, so nothing is decided; this is normal for a second",
        "if it lasts, check the links between the nodes, and on the others: hamailctl status",
    ),
    "group-blocked": _critical_kind(
        "group",
        "nothing proves that the active node is off, so an administrator must confirm it",
        "make sure that {node} is off, then: hamailctl fence confirm {node}; or: hamailctl clear {subject}",
    ),
    "only-old-copy": _critical_kind(
        "group",
        "it is down, because the remaining nodes lack acknowledged writes; only an administrator can accept that loss",
        "{wait}accept the loss: hamailctl copies use {subject} {node}",
    ),
    "shared-disk-down": _critical_kind(
        "group",
        "its shared disk works on none of its nodes, so a move or a fence would not help; hamail waits for the disk",
        "check the storage array and the paths to it; hamail resumes automatically",
    ),
    "group-not-active": _critical_kind(
        "group", "no node serves it: it is down, or on its way to a node", "hamailctl why {subject}"
    ),
    "group-gone": _critical_kind(
        "group",
        "the active node is online but no longer runs it, and could not record the stop",
        "hamailctl why {subject}",
    ),
    "service-down": _critical_kind(
        "group",
        "a critical resource has failed, and hamail does not act because of maintenance",
        "repair it on {node}, or let hamail do it: hamailctl maintenance off {scope}",
    ),
    "clients-not-served": _critical_kind(
        "group",
        "it runs, but clients cannot connect, use TLS, log in, open a mailbox or get mail; it moves if that helps",
        "on {node}: fix the firewall, the certificate or the setting that the alert names",
    ),
    "far-copy-active": _critical_kind(
        "far copy",
        "the far server has taken over, so the mail is in two places, and nothing is copied",
        "on {node}: hamailctl copies merge --group {group}",
    ),
    "address-elsewhere": _critical_kind(
        "group",
        "the hosting provider or a name server does not send clients to the active node",
        "move the address to {node} in the provider's web console, or fix the problem shown",
    ),
    "service-missing": _critical_kind(
        "group",
        "one of its services can start on neither node; the others run, and hamail keeps trying",
        "fix {resource} on {node}, then: hamailctl restart {subject} {resource}",
    ),
    "gave-up": _critical_kind(
        "group",
        "a resource has not started for `give_up_after`, and hamail has stopped trying; a warning if it is optional",
        "on {node}: fix the cause; then, even if you have started it by hand: hamailctl clear {subject}",
    ),
    "storage-full": _critical_kind(
        "group",
        "its storage is full: all mail is refused until there is room; a restart or a move would not help",
        "on {node}: delete something, or enlarge the disk and run: hamailctl storage grow",
    ),
    "storage-claim": _critical_kind(
        "group",
        "it runs, but its storage has a foreign claim, probably from a backup; no node could start it again",
        "on {node}, once the restore has ended: hamailctl storage reclaim",
    ),
    "fence-refuted": _critical_kind(
        "node",
        "it kept running after a fence had reported it off: two nodes may have written to the same storage",
        "switch {subject} off at once; then " + REFUTED_FENCE_ADVICE,
    ),
    "fence-wrong": _critical_kind(
        "node or nodes",
        "a fence device reports it off while it is running: failovers do not rely on that device",
        "make sure that every plug in `targets` is on and feeds {nodes}; correct the others: hamailctl config edit; "
        "if you have corrected the wiring instead: hamailctl fence trust {node}",
    ),
    "fence-failed": _critical_kind(
        "node",
        "it has to be fenced, and no device could",
        "make sure that {subject} is off, then: hamailctl fence confirm {subject}",
    ),
    "certificate-expired": _critical_kind(
        "node",
        "its certificate has expired, so the other nodes refuse its connections",
        "on {subject}: hamailctl pki status",
    ),
    "primary-disk-failed": _critical_kind(
        "copy",
        "mail runs, but from the other node's disk: it stops if that node or the link fails",
        "mail moves as soon as a spare is able (hamailctl why {group}); then repair the disk of {node}",
    ),
    "restore-test-failed": _critical_kind(
        "repository",
        "mail could not be read back from the newest backup, so a restore may fail too",
        "on {node}: fix the problem shown, then: hamailctl backup test --group {group} --repository {resource}",
    ),
    "mail-dropped": _critical_kind(
        "group",
        "much of its mail has vanished; the backup from before is protected, and a far copy does not follow",
        "on {node}: hamailctl restore --all --group {subject}; "
        "if the drop was intended: hamailctl storage accept-drop {subject}",
    ),
    "backup-damaged": _critical_kind(
        "repository",
        "some of its data cannot be read, so a restore would lack that mail",
        "on {node}: hamailctl backup repair --group {group} --repository {resource}",
    ),
    "no-standby": _warning_kind(
        "group",
        "if the active node fails as well, mail stops",
        "to see why each node could not take over: hamailctl why {subject}",
    ),
    "writes-wait": _warning_kind(
        "copy",
        "the primary holds writes back until a copy returns or is recorded as old; a few seconds are normal",
        "hamailctl copies; if it lasts, on {node}: journalctl -u hamaild -u hamail-executor",
    ),
    "copy-diverged": _warning_kind(
        "copy",
        "it may have writes that the primary lacks, or is another data set; it is not touched until it is seeded",
        "save what you need from {node}, then: hamailctl copies seed {group} {node} {resource}",
    ),
    "copy-old": _warning_kind(
        "copy",
        "its node is up, but it lacks writes and is not catching up: stopped, disconnected (StandAlone) or broken",
        "check the link between the copies; on {node}: journalctl -u hamail-executor",
    ),
    "copy-catching-up": _warning_kind(
        "copy", "it is being filled or resynchronised, and cannot take over until that ends", "hamailctl copies"
    ),
    "copy-slow": _warning_kind(
        "copy",
        "it has received writes that it has not applied yet, and a failover would have to wait for them",
        "on {node}: look for a lock, a long query or a slow disk",
    ),
    "copy-suspended": _warning_kind(
        "copy", "an administrator has suspended it", "hamailctl copies resume {group} {node} {resource}"
    ),
    "standby-unfit": _warning_kind(
        "group",
        "a node was tested and could not take it over; another one still could",
        "correct the problem shown; the node is tested again within a minute",
    ),
    "mail-not-linked": _warning_kind(
        "group",
        "a mail folder of a spare node does not lead to the storage: a failover would hide that mail",
        "on {node}: hamailctl storage adopt",
    ),
    "spare-flawed": _warning_kind(
        "group",
        "the services would start on a spare, but would not serve all users; a failover would still use it",
        "fix that on {node}; it is tested again within a minute",
    ),
    "spare-differs": _warning_kind(
        "group",
        "mail settings, accounts or certificates of a spare differ from those of the active node",
        "if the change is right, copy it: hamailctl sync --diff; if automatic sync is on: journalctl -u hamail-sync",
    ),
    "spare-ports-closed": _warning_kind(
        "group",
        "a firewall blocks mail ports on a spare that are open on the active node; a failover would still use it",
        "on {nodes}: allow these ports in the firewall (nft list ruleset)",
    ),
    "ports-restricted": _warning_kind(
        "group",
        "one node can no longer connect to mail ports that another node reaches, so clients may be shut out too",
        "on {node}: check the firewall (nft list ruleset) and fail2ban; if you meant that: hamailctl clear {subject}",
    ),
    "address-conflict": _warning_kind(
        "group",
        "another machine answers for a floating address: it takes clients away, and the group could not move",
        "find the machine with that MAC address in your switch or hypervisor, and remove the address there",
    ),
    "service-failed": _warning_kind(
        "group",
        "a resource has failed: it is being restarted, or mail is served without it",
        "hamailctl why {subject}; on {node}: journalctl -u hamail-executor",
    ),
    "storage-restored": _warning_kind(
        "group",
        "its storage was restored while it was mounted, so new mail may get IMAP UIDs that clients know for lost mail",
        "on {node}, once the restore has ended: hamailctl storage reclaim",
    ),
    "service-degraded": _warning_kind(
        "group",
        "a service runs with a problem that a restart or a move would not solve",
        "check the problem shown; on {node}: journalctl -u hamail-executor",
    ),
    "link-broken": _warning_kind(
        "link",
        "two nodes are running, but at least one of them cannot reach the other",
        "hamailctl doctor; then check the network and the firewalls between {one} and {other}",
    ),
    "path-down": _warning_kind(
        "network",
        "nodes reach each other over only one of their two networks; critical if the active node has lost its first",
        "on {nodes}: check the cable, the interface and the firewall of the {network} network",
    ),
    "node-not-heard": _warning_kind(
        "node",
        "a mail server is off, cut off, or its hamaild does not run",
        "switch {subject} on; if it is on, check its network, and there: systemctl status hamaild",
    ),
    "witness-lost": _warning_kind(
        "node",
        "a witness is off or cut off: if another node fails, the majority is lost",
        "switch {subject} on; if it is on, check its network, and there: systemctl status hamaild",
    ),
    "node-not-ready": _warning_kind("node", "it is online, but could not take over a group", "hamailctl doctor"),
    "fence-not-ready": _warning_kind(
        "node or nodes", "a device that fences it did not work when it was last tested", "hamailctl doctor --only fence"
    ),
    "watchdog-not-armed": _warning_kind(
        "node",
        "its watchdog is configured, but would not reset it in time",
        "on {subject}: journalctl -u hamail-executor",
    ),
    "clock-wrong": _threshold_kind(
        "node",
        (
            "its wall clock differs from that of the other nodes; hamail uses the majority's time, "
            "but mail and logs do not"
        ),
        "on {subject}: timedatectl; then correct its time synchronisation (chrony, systemd-timesyncd)",
    ),
    "gateway-lost": _warning_kind(
        "cluster",
        "the nodes that it names get no answer from their gateway; critical if a group is on one of them",
        "on {node}: check ip route, the cable and the router",
    ),
    "gateway-unchecked": _warning_kind(
        "node",
        "it cannot send pings, or has never had an answer, so no group moves to or from it for the gateway",
        "on {subject}: journalctl -u hamail-ping",
    ),
    "storage-low": _threshold_kind(
        "group",
        "its storage is running out of space or inodes",
        "on {node}: delete something in {where}, or enlarge the disk and run: hamailctl storage grow",
    ),
    "database-disk-low": _threshold_kind(
        "copy",
        "the disk under a replicated database is running out of space or inodes; when it is full, writes stop",
        "on {node}: make room on the disk of {where}, or enlarge it; never delete the database's own log files",
    ),
    "state-disk-low": _threshold_kind(
        "node",
        "the disk with hamail's state is running out of space or inodes; when it is full, the node drops out",
        "on {node}: make room on the disk of {where} (try journalctl --vacuum-size=100M and apt clean)",
    ),
    "queue-backlog": _threshold_kind(
        "group",
        "Postfix's queue is long, or has old or many deferred messages",
        "on {node}: postqueue -p shows why mail waits; fix that, then: postqueue -f",
    ),
    "service-slow": _threshold_kind(
        "group", "greetings or logins are slow", "on {node}: check the mail log, the name server and the user database"
    ),
    "mail-certificate-expires": _threshold_kind(
        "group",
        "a certificate of Postfix or Dovecot expires soon or has expired, on the active node or on a spare",
        "on {node}: install a renewed certificate; on the active node, then reload Postfix and Dovecot",
    ),
    "node-overloaded": _threshold_kind(
        "node",
        "programs spend much of their time waiting for CPU, memory or disks",
        "on {node}: find the cause with {command}",
    ),
    "network-errors": _threshold_kind(
        "node",
        "a network interface counts errors",
        "on {node}: ip -s -s link show {where}; check the cable and the switch port",
    ),
    "backup-overdue": _threshold_kind(
        "repository or cluster",
        "hamail has made no good backup for too long, or your own tool has reported none",
        "check the backup job; it must end with hamailctl backup done",
    ),
    "backup-doubtful": _warning_kind(
        "cluster",
        "your own tool has reported its last backup from a node that did not have the mail",
        "make the backup on the active node; if it fetches the mail from there, report it with: "
        "hamailctl backup done --from-spare",
    ),
    "backup-lacks-mail": _warning_kind(
        "repository",
        "Dovecot serves mail that the newest backup lacks",
        "on {node}: fix the problem shown, then: hamailctl backup run --group {group} --repository {resource}",
    ),
    "far-copy-unfit": _warning_kind(
        "far copy",
        "the far server would not serve the users after a takeover, or that has not been tested for 10 minutes",
        "fix the problem shown; for details, on {node}: {command}",
    ),
    "far-copy-lacks-mail": _warning_kind(
        "far copy",
        "Dovecot serves mail that cannot be copied",
        "fix the problem shown; for the whole list, on {node}: {command}",
    ),
    "far-copy-behind": _warning_kind(
        "far copy",
        "it lacks mail that is older than `rpo` in `[objectives]` allows, or 5 minutes",
        "for details, on {node}: {command}",
    ),
    "job-failed": _warning_kind(
        "job",
        "the last run of a job or a backup has failed, or its result cannot be read",
        "for details, on {node}: {command}; once it is fixed: hamailctl restart {group} {resource}",
    ),
    "restore-test-overdue": _warning_kind(
        "repository",
        "no restore has been tested for eight days",
        "on {node}: hamailctl backup test --group {group} --repository {resource}",
    ),
    "drill-overdue": _threshold_kind(
        "cluster", "a failover has not been practised for too long", "hamailctl drill switchover"
    ),
    "quarantined": _warning_kind(
        "node",
        "it was lost and came back too often: it is used only if no other node can run the group",
        "find out what is wrong with {subject}, then: hamailctl quarantine --clear {subject}",
    ),
    "failovers-used-up": _warning_kind(
        "group",
        "it has reached its failover limit, so a failed service no longer moves it",
        "hamailctl why {subject}; then hamailctl clear {subject}",
    ),
    "deadman-suspended": _warning_kind(
        "node",
        "maintenance is off, but this node has not confirmed that its dead-man's switch is active again",
        "if it stays so, switch {subject} off",
    ),
    "group-stopped-long": _warning_kind(
        "group",
        "it was stopped with hamailctl stop over an hour ago, and may have been forgotten",
        "hamailctl start {subject}",
    ),
    "change-pending-long": _warning_kind(
        "group",
        "it has not run as configured for over a day; its next move applies the changes",
        "hamailctl config activate {subject}",
    ),
    "change-failed": _warning_kind(
        "group",
        "a new or changed resource could not be started; the group runs as before, but its next start may fail",
        "hamailctl config activate {subject}",
    ),
    "maintenance-on-long": _warning_kind(
        "cluster, group or node",
        "it may have been forgotten, and there is no failover while it lasts",
        "hamailctl maintenance off {scope}",
    ),
    "certificate-expires": _warning_kind(
        "node", "its certificate should have been renewed automatically long ago", "on {subject}: hamailctl pki renew"
    ),
    "certificate-revoked": _warning_kind(
        "node",
        "its certificate was revoked with hamailctl pki revoke: the other nodes refuse its connections",
        "on the node with the CA: hamailctl token create --node {subject}; on {subject}: hamailctl pki renew --token -",
    ),
    "notify-failed": _warning_kind(
        "channel",
        "notifications cannot be sent from at least one node; other nodes are tried, and unsent messages are queued",
        "fix the problem shown, then: hamailctl notify test {subject}",
    ),
    "incident-open": _warning_kind("incident", "its record has not been closed", "hamailctl incident close {subject}"),
}


def make_alert(name: str, subject: str, text: str, *causes: Reason | None, **placeholders: str) -> Alert:
    """Build an alert of the kind `name`, filling its advice template with the subject and `placeholders`."""
    kind = KINDS[name]
    step = kind.step.format(subject=subject, **placeholders).strip()
    return Alert(
        name=name,
        severity=kind.severity,
        subject=subject,
        text=text,
        next_step=step,
        causes=tuple(filter(None, causes)),
    )

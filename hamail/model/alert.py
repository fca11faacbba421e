"""What wants attention now. One table has every alert that there is; the documents are made from it."""

from msgspec import Struct

from hamail.model.reason import Reason
from hamail.model.state import Severity


class Kind(Struct, frozen=True, kw_only=True):
    severity: Severity
    about: str  # its subject: node | nodes (n1-n2) | link | group | copy (mail/disk@n2) | incident | cluster
    meaning: str
    step: str  # what a person does next; {subject} is filled in


class Alert(Struct, frozen=True, kw_only=True):
    """Pending. No two have the same name and subject."""

    name: str
    severity: Severity
    subject: str
    text: str
    next_step: str
    since_ms: int = 0  # wall clock, when the node that tells saw it first; 0: it has just come up
    causes: tuple[Reason, ...] = ()  # `name` is the alert's code; these tell its possible causes apart


def _critical(about: str, meaning: str, step: str) -> Kind:
    return Kind(severity=Severity.CRITICAL, about=about, meaning=meaning, step=step)


def _warning(about: str, meaning: str, step: str) -> Kind:
    return Kind(severity=Severity.WARNING, about=about, meaning=meaning, step=step)


def _threshold(about: str, meaning: str, step: str) -> Kind:
    return _warning(about, f"{meaning}. Critical beyond the critical limit in `[thresholds]`", step)


AFTER_REFUTED_FENCE = (
    "check the mailboxes, and find out what the device really switches; then: hamailctl fence trust {subject}"
)

# In the order in which they are told. A name never changes: others' rules are written with it.
KINDS: dict[str, Kind] = {
    "fail-stop": _critical(
        "node",
        "the node that tells takes no part: its journal is damaged, its disk is full, or its own state is in doubt",
        "do what the text says; for more, on {subject}: journalctl -u hamaild -u hamail-executor",
    ),
    "no-majority": _critical(
        "node",
        "the node that tells hears no majority: it decides nothing, and knows of the others only what was last heard",
        "switch on one of the nodes that it names, or repair the network",
    ),
    "no-coordinator": _critical(
        "node",
        "the node that tells knows of nobody who leads the log: nothing is decided until one does; a second is normal",
        "if it lasts, check the links between the nodes, and on the others: hamailctl status",
    ),
    "group-blocked": _critical(
        "group",
        "nothing proves that its owner is off: only a person can decide",
        "make sure that {node} is off, then: hamailctl fence confirm {node}; or: hamailctl clear {subject}",
    ),
    "only-old-copy": _critical(
        "group",
        "it is down, because the nodes that are left lack acknowledged writes: only a person can accept that loss",
        "{wait}accept the loss: hamailctl copies use {subject} {node}",
    ),
    "group-not-active": _critical(
        "group", "no node serves it: it is down, or on its way to a node", "hamailctl why {subject}"
    ),
    "group-gone": _critical(
        "group",
        "its owner is heard and says that it runs there no more, but could not report it",
        "hamailctl why {subject}",
    ),
    "service-down": _critical(
        "group",
        "a resource without which mail is not served has failed, and nothing is done about it: maintenance",
        "repair it on {node}, or let hamail do it: hamailctl maintenance off {scope}",
    ),
    "address-elsewhere": _critical(
        "group",
        "the hosting provider does not send a floating address to the active node, so clients cannot reach it",
        "move the address to {node} in the provider's web console, or fix what the text names",
    ),
    "service-missing": _critical(
        "group",
        "one of its services can start on neither node; the others run, and hamail keeps trying",
        "fix {resource} on {node}, then: hamailctl restart {subject} {resource}",
    ),
    "gave-up": _critical(
        "group",
        "a resource has not started for `give_up_after`, and hamail has stopped trying; a warning if it is optional",
        "on {node}: fix the cause; then, even if you have started it by hand: hamailctl clear {subject}",
    ),
    "storage-full": _critical(
        "group",
        "its storage is full: all mail is refused until there is room; a restart or a move would not help",
        "on {node}: delete something, or enlarge the storage; no restart is needed",
    ),
    "fence-refuted": _critical(
        "node",
        "it kept running after a fence had reported it off: two nodes may have written to the same storage",
        "switch {subject} off at once; then " + AFTER_REFUTED_FENCE,
    ),
    "fence-wrong": _critical(
        "node or nodes",
        "a fence device reports it off while it is running: no takeover relies on that device",
        "make sure that every plug in `targets` is on and feeds {nodes}; correct the others: hamailctl config edit; "
        "if you have corrected the wiring instead: hamailctl fence trust {node}",
    ),
    "fence-failed": _critical(
        "node",
        "it has to be fenced, and no device could",
        "make sure that {subject} is off, then: hamailctl fence confirm {subject}",
    ),
    "certificate-expired": _critical(
        "node", "no other node talks to one whose certificate has expired", "on {subject}: hamailctl pki status"
    ),
    "no-standby": _warning(
        "group",
        "if the active node fails as well, mail stops",
        "to see why each node could not take over: hamailctl why {subject}",
    ),
    "writes-wait": _warning(
        "copy",
        "the primary holds writes back until a copy returns or is recorded as old; a few seconds are normal",
        "hamailctl copies; if it lasts, on {node}: journalctl -u hamaild -u hamail-executor",
    ),
    "copy-diverged": _warning(
        "copy",
        "it may have writes that the primary lacks, or is another data set; it is not touched until it is seeded",
        "save what you need from {node}, then: hamailctl copies seed {group} {node} {resource}",
    ),
    "copy-old": _warning(
        "copy",
        "its node is up, but it lacks writes and is not catching up: stopped, disconnected (StandAlone) or broken",
        "check the link between the copies; on {node}: journalctl -u hamail-executor",
    ),
    "copy-catching-up": _warning(
        "copy", "it is being filled or resynchronised, and cannot take over until that ends", "hamailctl copies"
    ),
    "copy-slow": _warning(
        "copy",
        "it has received writes that it has not applied yet, and a takeover would have to wait for them",
        "on {node}: look for a lock, a long query or a slow disk",
    ),
    "copy-suspended": _warning("copy", "somebody has stopped it", "hamailctl copies resume {group} {node} {resource}"),
    "standby-unfit": _warning(
        "group",
        "a node was tested and could not take it over; another one still could",
        "correct what the text names; the node is tested again within a minute",
    ),
    "mail-not-linked": _warning(
        "group",
        "a mail folder of a spare node does not lead to the storage: a takeover would hide that mail",
        "on {node}: hamailctl storage adopt",
    ),
    "service-failed": _warning(
        "group",
        "a resource has failed: it is being restarted, or mail is served without it",
        "hamailctl why {subject}; on {node}: journalctl -u hamail-executor",
    ),
    "service-degraded": _warning(
        "group",
        "a service runs with a problem that a restart or a move would not solve",
        "look at what the text names; on {node}: journalctl -u hamail-executor",
    ),
    "link-broken": _warning(
        "link",
        "two nodes live, and at least one of them does not hear the other",
        "hamailctl doctor; then look at the network and the firewalls between {one} and {other}",
    ),
    "path-down": _warning(
        "network",
        "nodes reach each other over only one of their two networks; critical if the active node has lost its first",
        "on {nodes}: check the cable, the interface and the firewall of the {network} network",
    ),
    "node-not-heard": _warning(
        "node",
        "a mail node is off, cut off, or its hamaild does not run",
        "switch {subject} on; if it is on, check its network, and there: systemctl status hamaild",
    ),
    "witness-lost": _warning(
        "node",
        "a witness is off or cut off: one further loss, and no majority is left",
        "switch {subject} on; if it is on, check its network, and there: systemctl status hamaild",
    ),
    "node-not-ready": _warning("node", "it is heard, but could not take a group over", "hamailctl doctor"),
    "fence-not-ready": _warning(
        "node or nodes", "a device that fences it did not work when it was last tested", "hamailctl doctor --only fence"
    ),
    "watchdog-not-armed": _warning(
        "node",
        "its watchdog is configured, but would not reset it in time",
        "on {subject}: journalctl -u hamail-executor",
    ),
    "clock-wrong": _threshold(
        "node",
        "its wall clock differs from that of the other nodes; hamail goes by the majority, mail and logs do not",
        "on {subject}: timedatectl; then correct its time synchronisation (chrony, systemd-timesyncd)",
    ),
    "gateway-lost": _warning(
        "cluster",
        "the nodes that it names get no answer from their gateway; critical if a group is on one of them",
        "on {node}: check ip route, the cable and the router",
    ),
    "gateway-unchecked": _warning(
        "node",
        "it cannot send pings, or has never had an answer, so no group moves to or from it for the gateway",
        "on {subject}: journalctl -u hamail-ping",
    ),
    "storage-low": _threshold(
        "group",
        "its storage is running out of space or inodes",
        "on {node}: delete something in {where}, or enlarge it",
    ),
    "database-disk-low": _threshold(
        "copy",
        "the disk under a replicated database is running out of space or inodes; when it is full, writes stop",
        "on {node}: make room on the disk of {where}, or enlarge it; never delete the database's own log files",
    ),
    "state-disk-low": _threshold(
        "node",
        "the disk with hamail's state is running out of space or inodes; when it is full, the node drops out",
        "on {node}: make room on the disk of {where} (try journalctl --vacuum-size=100M and apt clean)",
    ),
    "queue-backlog": _threshold(
        "group",
        "Postfix's queue is long, or has old or many deferred messages",
        "on {node}: postqueue -p shows why mail waits; fix that, then: postqueue -f",
    ),
    "service-slow": _threshold(
        "group", "greetings or logins are slow", "on {node}: check the mail log, the name server and the user database"
    ),
    "mail-certificate-expires": _threshold(
        "group",
        "a certificate of Postfix or Dovecot expires soon or has expired, on the active node or on a spare",
        "on {node}: install a renewed certificate; on the active node, then reload Postfix and Dovecot",
    ),
    "node-overloaded": _threshold(
        "node",
        "programs spend much of their time waiting for CPU, memory or disks",
        "on {node}: find the cause with {command}",
    ),
    "network-errors": _threshold(
        "node",
        "a network interface counts errors",
        "on {node}: ip -s -s link show {where}; check the cable and the switch port",
    ),
    "backup-overdue": _threshold(
        "cluster",
        "no backup has been reported for too long",
        "check the backup job; it must end with hamailctl backup done",
    ),
    "drill-overdue": _threshold(
        "cluster", "a failover has not been practised for too long", "hamailctl drill switchover"
    ),
    "quarantined": _warning(
        "node",
        "it was lost and came back too often: it is used only if nobody else can",
        "find out what is wrong with {subject}, then: hamailctl quarantine --clear {subject}",
    ),
    "failovers-used-up": _warning(
        "group",
        "it has moved so often that it moves for no failed service now",
        "hamailctl why {subject}; then hamailctl clear {subject}",
    ),
    "deadman-suspended": _warning(
        "node",
        "maintenance is off, but this node has not said that its dead-man's switch is in force again",
        "if it stays so, switch {subject} off",
    ),
    "group-stopped-long": _warning(
        "group",
        "it was stopped with hamailctl stop over an hour ago, and may be forgotten",
        "hamailctl start {subject}",
    ),
    "change-pending-long": _warning(
        "group",
        "it has not run as configured for over a day; its next move applies the changes",
        "hamailctl config activate {subject}",
    ),
    "change-failed": _warning(
        "group",
        "a new or changed resource could not be started; the group runs as before, but its next start may fail",
        "hamailctl config activate {subject}",
    ),
    "maintenance-on-long": _warning(
        "cluster, group or node",
        "somebody may have forgotten it, and nothing is protected meanwhile",
        "hamailctl maintenance off {scope}",
    ),
    "certificate-expires": _warning(
        "node", "it should have renewed itself long ago", "on {subject}: hamailctl pki renew"
    ),
    "certificate-revoked": _warning(
        "node",
        "by hamailctl pki revoke: no other node talks to it",
        "where the authority is kept: hamailctl token create --node {subject}; on it: hamailctl pki renew --token -",
    ),
    "notify-failed": _warning(
        "channel",
        "notifications cannot be sent from at least one node; other nodes are tried, and what is not sent waits",
        "fix what the text names, then: hamailctl notify test {subject}",
    ),
    "incident-open": _warning("incident", "its record has not been closed", "hamailctl incident close {subject}"),
}


def alert(name: str, subject: str, text: str, *causes: Reason | None, **words: str) -> Alert:
    """`words`: what the next step names besides the subject."""
    kind = KINDS[name]
    step = kind.step.format(subject=subject, **words).strip()
    return Alert(
        name=name,
        severity=kind.severity,
        subject=subject,
        text=text,
        next_step=step,
        causes=tuple(filter(None, causes)),
    )

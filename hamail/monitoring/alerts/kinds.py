"""The table of all kinds of alerts, from which each alert and the reference page are built."""

from msgspec import Struct

from hamail.core.model.alerts import Alert, join_parts
from hamail.core.model.reason import Reason
from hamail.core.model.state import Severity


class AlertKind(Struct, frozen=True, kw_only=True):
    """The severity, the description and the default texts of one kind of alert."""

    severity: Severity
    # The kind of thing that the alert is about: node, nodes (a pair, such as "n1-n2"), link, group, copy (a replica,
    # such as "mail/disk@n2"), job or repository (a resource, such as "mail/backup"), incident or cluster.
    about: str
    meaning: str  # The description on the reference page.
    # The templates for three of the alert's parts: what it means for users, what hamail does, and what the
    # administrator should do. `{subject}` in them is replaced by the alert's subject.
    impact: str
    plan: str
    step: str  # It has one command. Alternatives and later steps belong in docs/11-emergencies.md.


def make_alert(
    name: str,
    subject: str,
    why: str,
    *causes: Reason | None,
    impact: str = "",
    plan: str = "",
    step: str = "",
    **placeholders: str,
) -> Alert:
    """Build an alert of the kind `name`. Each part that is not given is the kind's template with the `placeholders`."""
    kind = KINDS[name]
    impact = impact or kind.impact.format(subject=subject, **placeholders)
    plan = plan or kind.plan.format(subject=subject, **placeholders)
    step = step or kind.step.format(subject=subject, **placeholders)
    return Alert(
        name=name,
        severity=kind.severity,
        subject=subject,
        text=join_parts(impact, why, plan),
        next_step=step.strip(),
        causes=tuple(filter(None, causes)),
        impact=impact,
        why=why,
        plan=plan,
    )


def _with_threshold(meaning: str) -> str:
    return f"{meaning}. Critical beyond the critical limit in `[thresholds]`"


REFUTED_FENCE_ADVICE = (
    "check the mailboxes, and find out what the device really switches; then run hamailctl fence trust {subject}"
)

# All kinds of alerts by name, in display order. Never change a name, because users' monitoring rules refer to it.
KINDS: dict[str, AlertKind] = {
    "work-unfinished": AlertKind(
        severity=Severity.CRITICAL,
        about="group or node",
        meaning=(
            "a command that changes a server was interrupted, or is still running. A warning while it runs with mail up"
        ),
        impact="a command is UNFINISHED",
        plan="hamail does not finish the work automatically",
        step="run the command that the alert names",
    ),
    "fail-stop": AlertKind(
        severity=Severity.CRITICAL,
        about="node",
        meaning=(
            "the reporting node has stopped taking part: its state file is damaged, its disk is full, or its own state "
            "is in doubt"
        ),
        impact="{subject} can neither vote nor run mail",
        plan="hamail keeps {subject} out of all decisions until that is fixed",
        step="do what the error advises; for details, on {subject}, run journalctl -u hamaild -u hamail-executor",
    ),
    "taken-over": AlertKind(
        severity=Severity.CRITICAL,
        about="node",
        meaning="the node has taken over by hand: nothing is restarted or moved, and after a reboot mail stays down",
        impact="mail would stay down after a failure or a reboot of {subject}",
        plan="hamail restarts, moves and backs up nothing until the takeover is ended",
        step="on {subject}, once there is a majority, run hamailctl takeover --end",
    ),
    "no-majority": AlertKind(
        severity=Severity.CRITICAL,
        about="node",
        meaning="the reporting node cannot reach a majority: it decides nothing, and its view may be outdated",
        impact="{subject} cannot start or move any group",
        plan="hamail continues automatically once enough nodes are back",
        step="switch on one of the nodes that the alert names, or repair the network",
    ),
    "no-coordinator": AlertKind(
        severity=Severity.CRITICAL,
        about="node",
        meaning=(
            "the reporting node knows of no coordinator, so nothing is decided; a warning for the first 15 s while "
            "mail runs"
        ),
        impact="no group can be started or moved",
        plan="hamail elects a coordinator, which normally takes a few seconds at most",
        step="if this lasts, check the links between the nodes; on the other nodes, run hamailctl status",
    ),
    "group-blocked": AlertKind(
        severity=Severity.CRITICAL,
        about="group",
        meaning="nothing proves that the active node is off, so an administrator must confirm it",
        impact="{subject} is blocked, and probably down",
        plan="hamail starts {subject} elsewhere as soon as you confirm that",
        step="make sure that {node} is off, then run hamailctl fence confirm {node}",
    ),
    "only-old-copy": AlertKind(
        severity=Severity.CRITICAL,
        about="group",
        meaning=(
            "it is down, because the remaining nodes lack acknowledged writes; only an administrator can accept that "
            "loss"
        ),
        impact="{subject} is down",
        plan="hamail waits for the current data, and uses an old copy only on your command",
        step="bring the current data back; only if you accept its loss, run hamailctl copies use {subject} {node}",
    ),
    "shared-disk-down": AlertKind(
        severity=Severity.CRITICAL,
        about="group",
        meaning=(
            "its shared disk works on none of its nodes, so a move or a fence would not help; hamail waits for the disk"
        ),
        impact="{subject} is down",
        plan="hamail fences no node, and resumes automatically when the disk answers",
        step="check the storage array and the paths to it; on a mail server, run journalctl -k -e",
    ),
    "group-not-active": AlertKind(
        severity=Severity.CRITICAL,
        about="group",
        meaning="no node serves it: it is down, or on its way to a node",
        impact="{subject} is down",
        plan="hamail starts {subject} as soon as a node can run it",
        step="hamailctl why {subject}",
    ),
    "group-gone": AlertKind(
        severity=Severity.CRITICAL,
        about="group",
        meaning="the active node is online but no longer runs it, and could not record the stop",
        impact="{subject} is down",
        plan="hamail starts {subject} again once the stop is recorded",
        step="hamailctl why {subject}",
    ),
    "service-down": AlertKind(
        severity=Severity.CRITICAL,
        about="group",
        meaning="a critical resource has failed, and hamail does not act because of maintenance",
        impact="{subject} runs on {node} without {resource}",
        plan="hamail does not act during maintenance",
        step="repair {resource} on {node}; to let hamail do that, run {command}",
    ),
    "clients-not-served": AlertKind(
        severity=Severity.CRITICAL,
        about="group",
        meaning=(
            "it runs, but clients cannot connect, log in, or get or send mail; a warning if other ports still serve "
            "them"
        ),
        impact="users are not served",
        plan="hamail restarts the service once, and may then move {subject}",
        step="on {node}, run journalctl --facility=mail -p warning -e",
    ),
    "open-relay": AlertKind(
        severity=Severity.CRITICAL,
        about="group",
        meaning="its mail server in containers accepts a stranger's mail for other domains without a login",
        impact="anybody can send spam through {node}",
        plan="hamail does not change the suite's settings, and ends this alert when its test is refused",
        step="on {node}, correct that or the networks that the suite trusts; then run hamailctl doctor",
    ),
    "main-site-silent": AlertKind(
        severity=Severity.CRITICAL,
        about="group",
        meaning=(
            "its far server has heard nothing from the main site for 5 minutes. Only that server sends this alert, so "
            "no status and no metric has it"
        ),
        impact="the main site of {subject} is silent, so mail may be down",
        plan="hamail does not take over automatically",
        step="check whether users get their mail; only if the site is lost, on {server}, run hamailctl far takeover",
    ),
    "far-copy-active": AlertKind(
        severity=Severity.CRITICAL,
        about="far copy",
        meaning="the far server has taken over, so the main site keeps its mail ports closed, and nothing is copied",
        impact="the mail ports are closed",
        plan="hamail opens them when you have merged, so that users do not work in two places",
        step="on {node}, run hamailctl far merge --group {group}",
    ),
    "address-elsewhere": AlertKind(
        severity=Severity.CRITICAL,
        about="group",
        meaning="the hosting provider or a name server does not send clients to the active node",
        impact="clients cannot reach the floating address",
        plan="hamail leaves {subject} on {node}, and keeps checking where clients are sent",
        step="fix that, or move the address to {node} in the provider's web console; then run hamailctl doctor",
    ),
    "service-missing": AlertKind(
        severity=Severity.CRITICAL,
        about="group",
        meaning="one of its services can start on neither node; the others run, and hamail keeps trying",
        impact="{subject} runs on {node} without {resource}",
        plan="hamail keeps trying to start {resource}",
        step="fix that on {node}, then run hamailctl restart {subject} {resource}",
    ),
    "gave-up": AlertKind(
        severity=Severity.CRITICAL,
        about="group",
        meaning=(
            "a resource has not started for `give_up_after`, and hamail has stopped trying; a warning if it is optional"
        ),
        impact="{subject} runs on {node} without {resource}",
        plan="hamail has stopped trying to start {resource}",
        step="fix that on {node}; then, even after a start by hand, run hamailctl clear {subject}",
    ),
    "storage-full": AlertKind(
        severity=Severity.CRITICAL,
        about="group",
        meaning="its storage is full: all mail is refused until there is room; a restart or a move would not help",
        impact="no mail is accepted, because the storage is FULL",
        plan="hamail leaves {subject} on {node}, where it works again as soon as there is room",
        step="on {node}, delete something, or enlarge the disk and run hamailctl storage grow",
    ),
    "storage-claim": AlertKind(
        severity=Severity.CRITICAL,
        about="group",
        meaning="it runs, but its storage has a foreign claim, probably from a backup; no node could start it again",
        impact="the next start would fail on every node",
        plan="hamail leaves {subject} running on {node}",
        step="on {node}, once the restore has ended, run hamailctl storage reclaim",
    ),
    "fence-refuted": AlertKind(
        severity=Severity.CRITICAL,
        about="node",
        meaning="it kept running after a fence had reported it off: two nodes may have written to the same storage",
        impact="two nodes may have written to the same storage",
        plan="hamail does not rely on the same fence device until you trust it again",
        step="switch {subject} off at once; " + REFUTED_FENCE_ADVICE,
    ),
    "fence-wrong": AlertKind(
        severity=Severity.CRITICAL,
        about="node or nodes",
        meaning="a fence device reports it off while it is running: failovers do not rely on that device",
        impact="a failover may need your confirmation",
        plan="hamail does not rely on {devices} for {nodes} until that is corrected",
        step=(
            "check that every plug in `targets` is on and feeds {nodes}; after the correction, run hamailctl fence "
            "trust {node}"
        ),
    ),
    "fence-failed": AlertKind(
        severity=Severity.CRITICAL,
        about="node",
        meaning="it has to be fenced, and no device could",
        impact="{subject} could not be fenced",
        plan="hamail keeps trying",
        step="make sure that {subject} is off, then run hamailctl fence confirm {subject}",
    ),
    "certificate-expired": AlertKind(
        severity=Severity.CRITICAL,
        about="node",
        meaning="its certificate has expired, so the other nodes refuse its connections",
        impact="the other nodes refuse connections from {subject}",
        plan="hamail cannot use {subject} until it has a new certificate",
        step="on {subject}, run hamailctl pki status",
    ),
    "primary-disk-failed": AlertKind(
        severity=Severity.CRITICAL,
        about="copy",
        meaning="mail runs, but from the other node's disk: it stops if that node or the link fails",
        impact="a failure of the other node or of the link would stop {group}",
        plan="hamail moves {group} as soon as a spare can take over",
        step="repair the disk of {node} after the move; if no move comes, run hamailctl why {group}",
    ),
    "restore-test-failed": AlertKind(
        severity=Severity.CRITICAL,
        about="repository",
        meaning="mail could not be read back from the newest backup, so a restore may fail too",
        impact="a restore from {subject} may fail",
        plan="hamail repeats the test on its schedule",
        step="fix that on {node}, then run hamailctl backup test --group {group} --repository {resource}",
    ),
    "mail-dropped": AlertKind(
        severity=Severity.CRITICAL,
        about="group",
        meaning="much of its mail has vanished; the backup from before is protected, and a far copy holds that mail",
        impact="many messages have vanished",
        plan="hamail protects the backup from before, and a far copy holds that mail, until you run {accept}",
        step="unless they were deleted on purpose, on {node}, run hamailctl restore {restore}",
    ),
    "backup-damaged": AlertKind(
        severity=Severity.CRITICAL,
        about="repository",
        meaning="some of its data cannot be read, so a restore would lack that mail",
        impact="a restore from {subject} would lack mail",
        plan="hamail repairs the repository only on your command",
        step="on {node}, run hamailctl backup repair --group {group} --repository {resource}",
    ),
    "site-lost": AlertKind(
        severity=Severity.CRITICAL,
        about="group",
        meaning="a web site, such as the webmail, no longer answers as it did in the last good state",
        impact="a web site no longer works",
        plan="hamail leaves {subject} on {node}, because the change may be intended",
        step="on {node}, read the web server's log; if this is intended, run hamailctl good-state {subject} --accept",
    ),
    "signature-lost": AlertKind(
        severity=Severity.CRITICAL,
        about="group",
        meaning="users' mail no longer gets a DKIM signature that it got in the last good state",
        impact="users' mail leaves unsigned, so receivers may refuse it",
        plan="hamail leaves {subject} on {node}, because the change may be intended",
        step="on {node}, check the DKIM key; if this is intended, run hamailctl good-state {subject} --accept",
    ),
    "mail-lost": AlertKind(
        severity=Severity.WARNING,
        about="group",
        meaning="some mail belongs in a mailbox but is not there; its last copy is kept, and does not expire",
        impact="some mail is MISSING",
        plan="hamail {keeps} until the mail is restored, or until you give it up with {accept}",
        step="on {node}, run {command}",
    ),
    "no-standby": AlertKind(
        severity=Severity.WARNING,
        about="group",
        meaning=(
            "if the active node fails, mail stops: there is no spare, or hamail could not prove that the node is off"
        ),
        impact="{subject} would stop if its node failed",
        plan="hamail uses a spare as soon as there is one",
        step="hamailctl why {subject}",
    ),
    "writes-wait": AlertKind(
        severity=Severity.WARNING,
        about="copy",
        meaning="the primary holds writes back until a copy returns or is recorded as old; a few seconds are normal",
        impact="deliveries and changes to mailboxes are held up",
        plan="hamail lets the writes continue once the copy is back or recorded as old",
        step="to see which copy is missing, run hamailctl copies",
    ),
    "copy-diverged": AlertKind(
        severity=Severity.WARNING,
        about="copy",
        meaning=(
            "it may have writes that the primary lacks, or is another data set; it is not touched until it is seeded"
        ),
        impact="{node} cannot take over {group}",
        plan="hamail does not touch that copy until you seed it",
        step="save what you need from {node}, then run hamailctl copies seed {group} {node} {resource}",
    ),
    "copy-old": AlertKind(
        severity=Severity.WARNING,
        about="copy",
        meaning=(
            "its node is up, but it lacks writes and is not catching up: stopped, disconnected (StandAlone) or broken"
        ),
        impact="{node} lacks current data for a failover of {group}",
        plan="hamail lets the copy catch up as soon as it connects",
        step="check the link between the copies; on {node}, run journalctl -u hamail-executor",
    ),
    "copy-catching-up": AlertKind(
        severity=Severity.WARNING,
        about="copy",
        meaning="it is being filled or resynchronised, and cannot take over until that ends",
        impact="{node} lacks current data for a failover of {group}",
        plan="hamail counts {node} as a spare once its copy is current",
        step="to see the progress, run hamailctl copies",
    ),
    "copy-slow": AlertKind(
        severity=Severity.WARNING,
        about="copy",
        meaning="it has received writes that it has not applied yet, and a failover would have to wait for them",
        impact="a failover of {group} to {node} would take longer",
        plan="hamail would wait until all writes are applied",
        step="on {node}, look for a lock, a long query or a slow disk; to see the lag, run hamailctl copies",
    ),
    "copy-suspended": AlertKind(
        severity=Severity.WARNING,
        about="copy",
        meaning="an administrator has suspended it",
        impact="{node} cannot take over {group}",
        plan="hamail leaves that copy alone until you resume it",
        step="hamailctl copies resume {group} {node} {resource}",
    ),
    "standby-unfit": AlertKind(
        severity=Severity.WARNING,
        about="group",
        meaning="a node was tested and could not take it over; another one still could",
        impact="{subject} has one spare fewer",
        plan="hamail tests {node} again within a minute",
        step="fix that on {node}; to test it now, run hamailctl doctor",
    ),
    "mail-not-linked": AlertKind(
        severity=Severity.WARNING,
        about="group",
        meaning="a mail folder of a spare node does not lead to the storage: a failover would hide that mail",
        impact="a failover to {node} would hide mail",
        plan="hamail would use {node} anyway",
        step="on {node}, run hamailctl storage adopt",
    ),
    "spare-flawed": AlertKind(
        severity=Severity.WARNING,
        about="group",
        meaning="the services would start on a spare, but would not serve all users; a failover would still use it",
        impact="some users would be shut out after a failover to {node}",
        plan="hamail tests {node} again within a minute, and would use it anyway",
        step="fix that on {node}; to test it now, run hamailctl doctor",
    ),
    "spare-differs": AlertKind(
        severity=Severity.WARNING,
        about="group",
        meaning="mail settings, accounts or certificates of a spare differ from those of the active node",
        impact="a failover to {node} would change how {subject} behaves",
        plan="hamail would use {node} anyway",
        step="run hamailctl sync --diff; it offers each change from the node that has made it",
    ),
    "spare-ports-closed": AlertKind(
        severity=Severity.WARNING,
        about="group",
        meaning=(
            "a firewall blocks mail ports on a spare that are open on the active node; a failover would still use it"
        ),
        impact="clients could not reach {subject} after a failover",
        plan="hamail would use {nodes} anyway",
        step="on {nodes}, allow these ports; to see the rules, run nft list ruleset",
    ),
    "ports-restricted": AlertKind(
        severity=Severity.WARNING,
        about="group",
        meaning=(
            "one node can no longer connect to mail ports that another node reaches, so clients may be shut out too"
        ),
        impact="some clients of {subject} may be shut out",
        plan="hamail leaves {subject} on {node}",
        step="on {node}, run nft list ruleset, and look for a new rule or a ban by fail2ban",
    ),
    "ports-lost": AlertKind(
        severity=Severity.WARNING,
        about="group",
        meaning="a port of the last good state, such as that of ManageSieve, no longer answers",
        impact="a service at the address of {subject} is missing",
        plan="hamail leaves {subject} on {node}",
        step=(
            "on {node}, start that service or open its port; "
            "if this is intended, run hamailctl good-state {subject} --accept"
        ),
    ),
    "header-lost": AlertKind(
        severity=Severity.WARNING,
        about="group",
        meaning="users' mail no longer gains a header of the last good state, or cannot be tested for an hour",
        impact="a filter may no longer work on users' mail",
        plan="hamail leaves {subject} on {node}, because the change may be intended",
        step="on {node}, read the filter's log; if this is intended, run hamailctl good-state {subject} --accept",
    ),
    "ports-unchecked": AlertKind(
        severity=Severity.WARNING,
        about="group",
        meaning="no other node has been able to check its mail ports for three minutes",
        impact="a blocked or broken mail port would go unnoticed",
        plan="hamail keeps trying, and still checks the services on {node} itself",
        step="hamailctl doctor --only nodes",
    ),
    "mail-paused": AlertKind(
        severity=Severity.WARNING,
        about="group",
        meaning="an administrator keeps mail in the queue, for example with `defer_transports`",
        impact="mail waits in the queue on {node}",
        plan="hamail leaves {subject} on {node}, but a failover would release the mail unless the spare is paused too",
        step=(
            "when the mail may go, undo the setting on each server that has it and reload Postfix; then, on {node}, "
            "run postqueue -f"
        ),
    ),
    "address-conflict": AlertKind(
        severity=Severity.WARNING,
        about="group",
        meaning="another machine answers for a floating address: it takes clients away, and the group could not move",
        impact="another machine takes clients away from {subject}",
        plan="hamail leaves {subject} on {node}, because no other node could start it",
        step=(
            "find that MAC address in your switch or hypervisor, and remove the address there; then run hamailctl "
            "doctor"
        ),
    ),
    "service-failed": AlertKind(
        severity=Severity.WARNING,
        about="group",
        meaning="a resource has failed: it is being restarted, or mail is served without it",
        impact="{subject} runs on {node} without {resource}",
        plan="hamail is restarting {resource}",
        step="if this lasts, on {node}, run journalctl -u hamail-executor",
    ),
    "storage-restored": AlertKind(
        severity=Severity.WARNING,
        about="group",
        meaning=(
            "its storage was restored while it was mounted, so new mail may get IMAP UIDs that clients know for lost "
            "mail"
        ),
        impact="mail clients may mistake new messages for lost ones",
        plan="hamail leaves {subject} running on {node}",
        step="on {node}, once the restore has ended, run hamailctl storage reclaim",
    ),
    "service-degraded": AlertKind(
        severity=Severity.WARNING,
        about="group",
        meaning="a service runs with a problem that a restart or a move would not solve",
        impact="{resource} of {subject} may not serve all users",
        plan="hamail keeps checking, and neither restarts nor moves {subject} for this",
        step="on {node}, run journalctl -u hamail-executor",
    ),
    "link-broken": AlertKind(
        severity=Severity.WARNING,
        about="link",
        meaning="two nodes are running, but at least one of them cannot reach the other",
        impact="one more fault could stop mail",
        plan="hamail keeps trying to connect them, and moves nothing for this",
        step="check the network and the firewalls between {one} and {other}, then run hamailctl doctor",
    ),
    "path-down": AlertKind(
        severity=Severity.WARNING,
        about="network",
        meaning=(
            "nodes reach each other over only one of their two networks; critical if the active node has lost its first"
        ),
        impact="one more network fault would cut nodes off",
        plan="hamail keeps sending heartbeats over the {other} network",
        step=(
            "on {nodes}, check the cable, the interface and the firewall of the {network} network; then run hamailctl "
            "doctor"
        ),
    ),
    "node-not-heard": AlertKind(
        severity=Severity.WARNING,
        about="node",
        meaning="a mail server is off, cut off, or its hamaild does not run",
        impact="{subject} cannot take over",
        plan="hamail uses {subject} again as soon as it is back",
        step="switch {subject} on; if it is on, check its network, and there run systemctl status hamaild",
    ),
    "witness-lost": AlertKind(
        severity=Severity.WARNING,
        about="node",
        meaning="a witness is off or cut off: if another node fails, the majority is lost",
        impact="the cluster has one vote fewer",
        plan="hamail uses {subject} again as soon as it is back",
        step="switch {subject} on; if it is on, check its network, and there run systemctl status hamaild",
    ),
    "node-not-ready": AlertKind(
        severity=Severity.WARNING,
        about="node",
        meaning="it is online, but could not take over a group",
        impact="{subject} cannot take over",
        plan="hamail uses {subject} as soon as it is ready",
        step="hamailctl doctor",
    ),
    "fence-not-ready": AlertKind(
        severity=Severity.WARNING,
        about="node or nodes",
        meaning="a device that fences it did not work when it was last tested",
        impact="a fence of {nodes} might fail",
        plan="hamail tests {devices} again within a minute",
        step="fix the error of {devices}, then run hamailctl doctor --only fence",
    ),
    "watchdog-not-armed": AlertKind(
        severity=Severity.WARNING,
        about="node",
        meaning="its watchdog is configured, but would not reset it in time",
        impact="{subject} would not be reset in time if it hung",
        plan="hamail does not rely on that watchdog",
        step="on {subject}, run journalctl -u hamail-executor",
    ),
    "clock-wrong": AlertKind(
        severity=Severity.WARNING,
        about="node",
        meaning=_with_threshold(
            "its wall clock differs from that of the other nodes; hamail uses the majority's time, but mail and logs "
            "do not"
        ),
        impact="mail and logs on {subject} get wrong times",
        plan="hamail itself goes by the time of the majority",
        step="on {subject}, run timedatectl, and correct the time synchronisation",
    ),
    "gateway-lost": AlertKind(
        severity=Severity.WARNING,
        about="cluster",
        meaning="the nodes that it names get no answer from their gateway; critical if a group is on one of them",
        impact="clients might not reach mail on {node}",
        plan="hamail keeps pinging the gateway",
        step="on {node}, check the cable and the router, and run ip route",
    ),
    "gateway-unchecked": AlertKind(
        severity=Severity.WARNING,
        about="node",
        meaning="it cannot send pings, or has never had an answer, so no group moves to or from it for the gateway",
        impact="the loss of a gateway would go unnoticed",
        plan="hamail ignores the gateway of {node} when it moves groups",
        step="on {subject}, run journalctl -u hamail-ping",
    ),
    "storage-low": AlertKind(
        severity=Severity.WARNING,
        about="group",
        meaning=_with_threshold("its storage is running out of space or inodes"),
        impact="mail will be refused once the storage is full",
        plan="hamail deletes no mail, and a move would not help",
        step="on {node}, delete something in {where}, or enlarge the disk and run hamailctl storage grow",
    ),
    "database-disk-low": AlertKind(
        severity=Severity.WARNING,
        about="copy",
        meaning=_with_threshold(
            "the disk under a replicated database is running out of space or inodes; when it is full, writes stop"
        ),
        impact="the database on {node} will stop writing once its disk is full",
        plan="hamail only reports this",
        step=(
            "on {node}, make room or enlarge the disk, but never delete the database's log files; to see the space, "
            "run df -h {where}"
        ),
    ),
    "state-disk-low": AlertKind(
        severity=Severity.WARNING,
        about="node",
        meaning=_with_threshold(
            "the disk with hamail's state is running out of space or inodes; when it is full, the node drops out"
        ),
        impact="{node} will drop out of the cluster once its disk is full",
        plan="hamail only reports this",
        step="on {node}, make room, for example with journalctl --vacuum-size=100M",
    ),
    "queue-backlog": AlertKind(
        severity=Severity.WARNING,
        about="group",
        meaning=_with_threshold("Postfix's queue is long, or has old or many deferred messages"),
        impact="mail is piling up in the queue",
        plan="hamail leaves the queue to Postfix",
        step="to see why the mail waits, on {node}, run postqueue -p",
    ),
    "service-slow": AlertKind(
        severity=Severity.WARNING,
        about="group",
        meaning=_with_threshold("greetings or logins are slow"),
        impact="connections and logins may be slow",
        plan="hamail only reports this",
        step="check the name server and the user database; on {node}, run journalctl --facility=mail -e",
    ),
    "mail-certificate-expires": AlertKind(
        severity=Severity.WARNING,
        about="group",
        meaning=_with_threshold(
            "a certificate of Postfix or Dovecot expires soon or has expired, on the active node or on a spare"
        ),
        impact="clients may refuse encrypted connections",
        plan="hamail does not renew mail certificates",
        step="on {node}, install a renewed certificate; then, on the active node, run systemctl reload postfix dovecot",
    ),
    "node-overloaded": AlertKind(
        severity=Severity.WARNING,
        about="node",
        meaning=_with_threshold("programs spend much of their time waiting for CPU, memory or disks"),
        impact="services on {node} may be slow",
        plan="hamail does not move groups away from an overloaded node",
        step="on {node}, run {command}",
    ),
    "network-errors": AlertKind(
        severity=Severity.WARNING,
        about="node",
        meaning=_with_threshold("a network interface counts errors"),
        impact="connections to {node} may be slow or break",
        plan="hamail only reports this",
        step="check the cable and the switch port; on {node}, run ip -s -s link show {where}",
    ),
    "backup-overdue": AlertKind(
        severity=Severity.WARNING,
        about="repository or cluster",
        meaning=_with_threshold("no good backup has been made or reported yet, or none for too long"),
        impact="a restore would lack recent mail",
        plan="hamail waits for your backup tool to report a backup",
        step="check your backup job, which must end with hamailctl backup done",
    ),
    "backup-doubtful": AlertKind(
        severity=Severity.WARNING,
        about="cluster",
        meaning="your own tool has reported its last backup from a node that did not have the mail",
        impact="the last backup may be empty",
        plan="hamail waits for a report from the active node",
        step=(
            "make the backup on the active node; if your tool fetches the mail from there, run hamailctl backup done "
            "--from-spare"
        ),
    ),
    "backup-lacks-mail": AlertKind(
        severity=Severity.WARNING,
        about="repository",
        meaning="Dovecot serves mail that the newest backup lacks",
        impact="a restore from {subject} would lack mail",
        plan="hamail tries again with the next backup",
        step="fix that on {node}, then run hamailctl backup run --group {group} --repository {resource}",
    ),
    "far-copy-unfit": AlertKind(
        severity=Severity.WARNING,
        about="far copy",
        meaning="the far server would not serve the users after a takeover, or that has not been tested for 10 minutes",
        impact="the far server might not serve users after a takeover",
        plan="hamail keeps testing the far server",
        step="for details, on {node}, run {command}",
    ),
    "far-cannot-alert": AlertKind(
        severity=Severity.WARNING,
        about="far copy",
        meaning="none of the cluster's notification channels works from the far server",
        impact="nobody would be told if the main site failed",
        plan="hamail keeps testing the channels from there",
        step="fix that, or add a channel that works without the main site with hamailctl notify add",
    ),
    "far-copy-differs": AlertKind(
        severity=Severity.WARNING,
        about="far copy",
        meaning="sync is manual, and mail settings, accounts or certificates differ on the far server",
        impact="after a takeover, the far server would use the old settings and passwords",
        plan="hamail keeps copying the mail, but not these files",
        step="if the change is right, on {node}, run hamailctl sync --diff",
    ),
    "far-copy-lacks-mail": AlertKind(
        severity=Severity.WARNING,
        about="far copy",
        meaning="Dovecot serves mail that cannot be copied",
        impact="some mail would be missing after a takeover by the far server",
        plan="hamail keeps trying to copy that mail",
        step="for the whole list, on {node}, run {command}",
    ),
    "far-copy-behind": AlertKind(
        severity=Severity.WARNING,
        about="far copy",
        meaning="it lacks mail that is older than `rpo` in `[objectives]` allows, or 5 minutes",
        impact="recent mail would be missing after a takeover by the far server",
        plan="hamail keeps trying to copy that mail",
        step="for details, on {node}, run {command}",
    ),
    "job-failed": AlertKind(
        severity=Severity.WARNING,
        about="job",
        meaning="the last run of a job or a backup has failed, or its result cannot be read",
        impact="the work of {subject} may not get done",
        plan="hamail runs the job again on its schedule",
        step="on {node}, run {command}",
    ),
    "restore-test-overdue": AlertKind(
        severity=Severity.WARNING,
        about="repository",
        meaning="no restore has been tested for eight days",
        impact="a restore from {subject} is not known to work",
        plan="hamail keeps the test on its schedule",
        step="on {node}, run hamailctl backup test --group {group} --repository {resource}",
    ),
    "drill-overdue": AlertKind(
        severity=Severity.WARNING,
        about="cluster",
        meaning=_with_threshold("a failover has not been practised for too long"),
        impact="a fault in the failover might go unnoticed",
        plan="hamail holds a drill only on your command",
        step="hamailctl drill switchover",
    ),
    "quarantined": AlertKind(
        severity=Severity.WARNING,
        about="node",
        meaning="it was lost too often, or a failed fence may still switch it off; it is used only as a last resort",
        impact="{subject} is not a reliable spare",
        plan="hamail uses {subject} only if no other node can take over",
        step="find out what is wrong with {subject}, then run hamailctl quarantine --clear {subject}",
    ),
    "failovers-used-up": AlertKind(
        severity=Severity.WARNING,
        about="group",
        meaning="it has reached its failover limit, so a failed service no longer moves it",
        impact="a failed service would not move {subject}",
        plan="hamail only restarts failed services, but still replaces a lost node",
        step="once the cause of the failures is fixed, run hamailctl clear {subject}",
    ),
    "deadman-suspended": AlertKind(
        severity=Severity.WARNING,
        about="node",
        meaning="maintenance is off, but this node has not confirmed that its dead-man's switch is active again",
        impact="{subject} might keep running mail when it is cut off",
        plan="hamail does not rely on that switch until {subject} confirms that it works",
        step="on {subject}, run systemctl status hamaild hamail-executor; if this lasts, switch {subject} off",
    ),
    "group-stopped-long": AlertKind(
        severity=Severity.WARNING,
        about="group",
        meaning="it was stopped with hamailctl stop over an hour ago, and may have been forgotten",
        impact="{subject} is STOPPED",
        plan="hamail keeps {subject} stopped until you start it",
        step="hamailctl start {subject}",
    ),
    "change-pending-long": AlertKind(
        severity=Severity.WARNING,
        about="group",
        meaning="it has not run as configured for over a day; its next move applies the changes",
        impact="{subject} does not run as configured",
        plan="hamail applies the changes at the next move",
        step="hamailctl config activate {subject}",
    ),
    "change-failed": AlertKind(
        severity=Severity.WARNING,
        about="group",
        meaning="a new or changed resource could not be started; the group runs as before, but its next start may fail",
        impact="the next start of {subject} may fail",
        plan="hamail keeps {subject} running as before",
        step="fix that, then run hamailctl config activate {subject}",
    ),
    "maintenance-on-long": AlertKind(
        severity=Severity.WARNING,
        about="cluster, group or node",
        meaning="it may have been forgotten, and there is no failover while it lasts",
        impact="a failure would not be repaired",
        plan="hamail does not act until maintenance ends",
        step="hamailctl maintenance off {scope}",
    ),
    "certificate-expires": AlertKind(
        severity=Severity.WARNING,
        about="node",
        meaning="its certificate should have been renewed automatically long ago",
        impact="the other nodes will soon refuse connections from {subject}",
        plan="hamail keeps trying to renew the certificate",
        step="on {subject}, run hamailctl pki renew",
    ),
    "certificate-revoked": AlertKind(
        severity=Severity.WARNING,
        about="node",
        meaning="its certificate was revoked with hamailctl pki revoke: the other nodes refuse its connections",
        impact="the other nodes refuse connections from {subject}",
        plan="hamail cannot use {subject} until it has a new certificate",
        step="to get a token for the renewal, on the node with the CA, run hamailctl token create --node {subject}",
    ),
    "notify-failed": AlertKind(
        severity=Severity.WARNING,
        about="channel",
        meaning=(
            "notifications cannot be sent from at least one node; other nodes are tried, and unsent messages are queued"
        ),
        impact="notifications through {subject} may not arrive",
        plan="hamail tries other nodes, and queues unsent messages",
        step="fix that, then run hamailctl notify test {subject}",
    ),
    "incident-open": AlertKind(
        severity=Severity.WARNING,
        about="incident",
        meaning="its record has not been closed",
        impact="the record of incident {subject} is incomplete",
        plan="hamail keeps the incident open until you close it",
        step="hamailctl incident close {subject}",
    ),
}

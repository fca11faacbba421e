"""Renders one node's status as Prometheus metrics, modelled on those that other cluster managers export.

Every sample except `hamail_up` names its cluster, so that alerting rules work if one Prometheus watches several.
"""

from collections.abc import Iterator

from hamail.core.model.state import Phase
from hamail.core.model.status import NodeView, Status
from hamail.core.model.thresholds import GATEWAY, MEASURES, Reading, Unit
from hamail.core.wording.render import format_exact_duration
from hamail.monitoring.alerts.clients import shuts_out_users
from hamail.monitoring.far_copies import lag_ms

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
UP = "hamail_up"
LABEL_ESCAPES = str.maketrans({"\\": "\\\\", "\n": "\\n", '"': '\\"'})

Labels = dict[str, str]
Sample = tuple[Labels, float]
MetricFamily = tuple[str, str, list[Sample]]  # A metric's name, help text and samples.

# Maps each kind of measurement to the name and the help text of its Prometheus metric.
READING_METRICS = {
    "storage_free": ("storage_free_bytes", "Free space on a group's storage."),
    "storage_inodes": ("storage_free_inodes", "Free inodes on a group's storage."),
    "database_free": ("database_free_bytes", "Free space under a replicated database."),
    "database_inodes": ("database_free_inodes", "Free inodes under a replicated database."),
    "state_free": ("state_free_bytes", "Free space on the disk with hamail's state."),
    "state_inodes": ("state_free_inodes", "Free inodes on the disk with hamail's state."),
    "queue_length": ("queue_messages", "Messages in Postfix's queue, apart from those on hold."),
    "queue_age": ("queue_oldest_seconds", "How long the oldest message has been in the queue."),
    "queue_deferred": ("queue_deferred_messages", "Deferred messages in the queue."),
    "greeting_time": ("greeting_seconds", "How long the service took to greet."),
    "login_time": ("login_seconds", "How long the probe user took to log in and open the inbox."),
    "certificate_left": ("mail_certificate_left_seconds", "Time until the service's certificate expires."),
    "cpu_pressure": ("cpu_pressure_ratio", "Share of the last minute in which programs waited for the CPU."),
    "memory_pressure": ("memory_pressure_ratio", "Share of the last minute in which programs waited for memory."),
    "io_pressure": ("io_pressure_ratio", "Share of the last minute in which programs waited for the disks."),
    "network_errors": ("network_errors", "Receive and send errors in the last minute, on the worst interface."),
    "clock_offset": ("clock_offset_seconds", "How far the node's clock is ahead of the majority's."),
    "backup_age": ("repository_age_seconds", "Age of the repository's newest good backup, or time since its set-up."),
    "drill_age": ("drill_age_seconds", "Time since the last drill, or since the cluster was set up."),
    GATEWAY: (
        "gateway_reachable",
        "1 when the node reaches its gateway, 0.5 when many pings are lost, 0 when it has lost it.",
    ),
}


def render(status: Status) -> str:
    """Return all metrics as text. They are all gauges, because they only describe the current status."""
    families = (
        *_cluster_metrics(status),
        *_node_metrics(status.nodes),
        *_group_metrics(status),
        *_replica_metrics(status),
        *_reading_metrics(status),
        *_job_metrics(status),
    )
    return render_up(True) + "".join(_render_family(family, {"cluster": status.cluster}) for family in families)


def render_up(answers: bool) -> str:
    """Return the metric `hamail_up`, which shows whether hamaild answers. If it does not, this is the only metric."""
    return _render_family((UP, "1 when hamaild answers.", [({}, float(answers))]), {})


def _render_family(family: MetricFamily, common: Labels) -> str:
    name, text, samples = family
    lines = [f"# HELP {name} {text}", f"# TYPE {name} gauge"]
    for labels, value in samples:
        pairs = ",".join(f'{key}="{label.translate(LABEL_ESCAPES)}"' for key, label in (common | labels).items())
        lines.append(f"{name}{{{pairs}}} {value:.15g}" if pairs else f"{name} {value:.15g}")
    return "\n".join(lines) + "\n"


def _cluster_metrics(status: Status) -> Iterator[MetricFamily]:
    """Yield (name, help text, samples) for each metric. A sample is (labels, value)."""
    info = {"node": status.node, "version": status.version}
    yield "hamail_info", "The reporting node and its version.", [(info, 1)]
    yield "hamail_seen_seconds", "When hamaild answered, Unix time.", [({}, status.at_ms / 1000)]
    yield "hamail_quorate", "1 when this node reaches a majority and has a recent commit.", [({}, status.quorum)]
    coordinator = [({"node": node.name}, float(node.name == status.coordinator)) for node in status.nodes]
    yield "hamail_coordinator", "1 for the coordinator.", coordinator
    yield "hamail_term", "Raft term.", [({}, status.term)]
    yield "hamail_applied_index", "Last log entry applied on this node.", [({}, status.applied)]
    yield "hamail_config_revision", "Revision of the applied configuration.", [({}, status.config_revision)]
    yield "hamail_maintenance", "1 while maintenance is on.", [({}, status.maintenance.on)]
    alerts = [
        ({"name": alert.name, "severity": alert.severity.value, "subject": alert.subject}, 1.0)
        for alert in status.alerts
    ]
    yield "hamail_alert", "Pending alerts, as in hamailctl status.", alerts
    drilled = status.last_drill.at_ms / 1000 if status.last_drill is not None else 0.0
    yield "hamail_last_drill_seconds", "When the last drill was held, Unix time; 0: never.", [({}, drilled)]


def _node_metrics(nodes: tuple[NodeView, ...]) -> Iterator[MetricFamily]:
    states: list[Sample] = []
    for node in nodes:
        kind = "witness" if node.witness else "mail"
        flags = {
            "alive": node.alive,
            "suspected": node.suspected,
            "joined": node.joined,
            "standby": node.standby,
            "ready": node.ready,
            "fencing": node.fence is not None,
            "restarting": node.restarting,
        }
        states += [({"node": node.name, "status": flag, "type": kind}, float(on)) for flag, on in flags.items()]
    yield "hamail_nodes", "State of each node as this node sees it, one series per state.", states
    silent = [({"node": node.name}, node.silent_ms / 1000) for node in nodes]
    yield "hamail_node_silent_seconds", "Time since this node last heard from the node.", silent
    armed = [({"node": node.name}, float(node.watchdog == "armed")) for node in nodes if not node.witness]
    yield "hamail_watchdog_armed", "1 when the node's watchdog is armed.", armed
    devices = [
        ({"node": node.name, "device": device}, float(not why))
        for node in nodes
        for device, why in node.fence_devices.items()
    ]
    yield "hamail_fence_device_ready", "1 when the device would be able to fence the node.", devices
    failed = [({"node": node.name}, float(bool(node.fence_failure))) for node in nodes if node.fence_devices]
    yield "hamail_fence_failed", "1 when the last fence of the node failed.", failed
    ends = [({"node": node.name}, node.certificate_expires_ms / 1000) for node in nodes if node.certificate_expires_ms]
    yield "hamail_certificate_expires_seconds", "When the node's certificate expires, Unix time.", ends


def _group_metrics(status: Status) -> Iterator[MetricFamily]:
    groups = status.groups
    phases = [
        ({"group": group.name, "phase": phase.value}, float(group.phase is phase))
        for group in groups
        for phase in Phase
    ]
    yield "hamail_groups", "Phase of each group, one series per phase.", phases
    owners = [
        ({"group": group.name, "node": node.name}, float(group.owner == node.name))
        for group in groups
        for node in status.nodes
    ]
    yield "hamail_group_owner", "1 for the node that holds, or may still hold, the group.", owners
    since = [({"group": group.name}, group.since_ms / 1000) for group in groups]
    yield "hamail_group_since_seconds", "When the group entered its current phase, Unix time.", since
    epochs = [({"group": group.name}, float(group.epoch)) for group in groups]
    yield "hamail_group_epoch", "Epoch of the group's grant; it rises with each move or restart.", epochs
    leases = [({"group": group.name}, group.lease_ms / 1000) for group in groups if group.lease_ms is not None]
    yield "hamail_group_lease_seconds", "Time left on this node's lease.", leases
    held = [({"group": group.name, "node": status.node}, float(group.held)) for group in groups]
    yield "hamail_group_held", "1 when any part of the group runs on the reporting node.", held
    spare_counts = [
        ({"group": group.name}, 0.0 if group.no_failover else len(group.reliable_spares))
        for group in groups
        if not group.is_single
    ]
    yield "hamail_group_standbys", "Nodes that would take the group over automatically now.", spare_counts
    served = [
        ({"group": group.name}, float(not shuts_out_users(group.clients)))
        for group in groups
        if group.clients is not None
    ]
    yield "hamail_group_clients_served", "For an active group: 0 while a lasting fault shuts out its users.", served
    stopped = [({"group": group.name}, group.stopped.since_ms / 1000 if group.stopped else 0.0) for group in groups]
    text = "When an administrator stopped the group, Unix time; 0 if nobody has."
    yield "hamail_group_stopped_seconds", text, stopped
    pending = [({"group": group.name}, float(bool(group.changes))) for group in groups]
    yield "hamail_group_changes_pending", "1 when a resource of the group does not run as configured.", pending
    unsafe = [
        ({"group": group.name, "requires": group.requires}, float(group.unsafe_reason is not None)) for group in groups
    ]
    text = "1 when the group is configured to use shared storage without requiring fencing."
    yield "hamail_group_unsafe", text, unsafe
    budgets = [
        ({"group": group.name, "window": format_exact_duration(budget.window_ms)}, float(budget.used))
        for group in groups
        if group.policy is not None
        for budget in group.policy.failovers
    ]
    yield "hamail_group_failovers", "Failovers within each window of the group's policy.", budgets
    resources = [
        ({"group": group.name, "resource": resource, "node": group.owner or "", "status": state}, 1.0)
        for group in groups
        for resource, state in group.resources.items()
    ]
    yield "hamail_resources", "State of each resource of the groups, as a label.", resources


def _replica_metrics(status: Status) -> Iterator[MetricFamily]:
    copies = [
        ({"group": group.name, "resource": copy.resource, "node": copy.node}, copy)
        for group in status.groups
        for copy in group.copies
    ]
    current = [(labels, float(copy.current)) for labels, copy in copies]
    yield "hamail_copy_current", "1 when the copy has every acknowledged write.", current
    lag = [(labels, float(copy.lag_bytes)) for labels, copy in copies if copy.lag_bytes is not None]
    yield "hamail_copy_lag_bytes", "Data that the copy has not received yet, if known.", lag
    lag = [(labels, copy.lag_ms / 1000) for labels, copy in copies if copy.lag_ms is not None]
    yield "hamail_copy_lag_seconds", "Age of the data that the copy has not received yet, if known.", lag


def _reading_metrics(status: Status) -> Iterator[MetricFamily]:
    for measure, (name, text) in READING_METRICS.items():
        unit = MEASURES[measure].unit if measure in MEASURES else None
        samples = [
            (_reading_labels(reading), reading)
            for reading in status.readings
            if reading.measure == measure and (unit or reading.value >= 0)
        ]
        samples = [(labels, reading) for labels, reading in samples if reading.group or measure != "backup_age"]
        scale = 100 if unit is Unit.PERCENT else 1
        yield f"hamail_{name}", text, [(labels, reading.value / scale) for labels, reading in samples]
        if unit in (Unit.BYTES, Unit.INODES):
            totals: list[Sample] = [(labels, reading.total) for labels, reading in samples]
            yield f"hamail_{name.replace('free', 'size')}", text.replace("Free", "Total"), totals


def _job_metrics(status: Status) -> Iterator[MetricFamily]:
    ages = sorted(
        (reading for reading in status.readings if reading.measure == "backup_age"),
        key=lambda reading: (not reading.where, -reading.value),
    )
    # The ages are sorted so that each group's newest real backup comes last, and so wins here. The group "" stands for
    # `backup done`.
    newest = {reading.group: reading.value for reading in ages}
    text = "Time since the last good backup or hamailctl backup done; with several groups, the longest."
    yield "hamail_backup_age_seconds", text, [({}, max(newest.values()))] if newest else []
    jobs = [({"group": job.group, "resource": job.resource}, job) for job in status.jobs]
    failed = [(labels, float(bool(job.failure.error))) for labels, job in jobs if job.seen_ms]
    yield "hamail_job_failed", "1 when the last known run of the job or backup failed.", failed
    fars = [(labels, job.far) for labels, job in jobs if job.far]
    lags = [(labels, lag_ms(far, status.at_ms) / 1000 if far.good_ms else status.at_ms / 1000) for labels, far in fars]
    yield "hamail_far_copy_lag_seconds", "The lag of the far copy; decades without a complete copy.", lags
    queued: list[Sample] = [(labels, far.queued) for labels, far in fars]
    yield "hamail_far_copy_queued_mails", "Deferred and held mails, which the far copy lacks.", queued
    backups = [(labels, job.backup) for labels, job in jobs if job.backup]
    mails: list[Sample] = [(labels, backup.mails) for labels, backup in backups if backup.users]
    yield "hamail_backup_mails", "The number of mails in the newest good backup.", mails
    tested = [(labels, backup.tested_ms / 1000) for labels, backup in backups]
    yield "hamail_last_restore_test_seconds", "When a restore was last tested, Unix time; 0: never.", tested
    passed = [(labels, float(not backup.test_error)) for labels, backup in backups if backup.tested_ms]
    yield "hamail_restore_test_passed", "1 when the last restore test passed, 0 when it failed.", passed
    times = [(labels, backup.restore_ms / 1000) for labels, backup in backups if backup.restore_ms]
    yield "hamail_restore_expected_seconds", "How long a full restore is expected to take.", times


def _reading_labels(reading: Reading) -> dict[str, str]:
    """Return the Prometheus labels of a measurement.

    If the measured thing moves with a group, the node label is omitted, so that the series continues after a failover.
    """
    moves = reading.measure in MEASURES and MEASURES[reading.measure].moves
    labels = {"group": reading.group, "resource": reading.resource, "node": "" if moves else reading.node}
    return {name: value for name, value in labels.items() if value}

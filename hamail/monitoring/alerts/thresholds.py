"""Compares measurements ("readings") with their thresholds, and builds the alerts for those beyond the limit.

Hysteresis keeps an alert from flapping while a value hovers around its limit.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import TypeAlias

from msgspec.structs import replace

from hamail.core.model.alerts import Alert
from hamail.core.model.reason import Reason, reason_code
from hamail.core.model.state import ClusterState, Severity
from hamail.core.model.status import GroupView, Status
from hamail.core.model.thresholds import (
    CANNOT_PING,
    GATEWAY,
    LOSSY,
    LOST,
    MEASURES,
    NEVER_ANSWERED,
    Level,
    Limit,
    Measure,
    Reading,
    Threshold,
)
from hamail.core.wording import render_statement
from hamail.core.wording.render import format_bytes, format_seconds
from hamail.monitoring.alerts.kinds import make_alert

MARGIN = 0.2  # Hysteresis: an alert ends only when the measurement is better than its limit by this fraction.
# Marks a measurement of the age of the last backup or failover drill when none has ever run. The age is then counted
# from when the first backup or drill became expected.
NEVER = "never"
# An alert level changes only after the new level has lasted for a while. That wait starts again if two measurements are
# further apart than this.
GAP_MS = 60_000
RANK: dict[Level, int] = {"": 0, "warning": 1, "critical": 2}

ReadingKey: TypeAlias = tuple[str, str, str, str]  # The measure, group, resource and node.


def reading_key(reading: Reading) -> ReadingKey:
    """Return a key that identifies a measurement over time.

    If the measured thing moves with a group, the key omits the node, so that its alert continues after a failover.
    """
    node = "" if _moves_with_group(reading) else reading.node
    return reading.measure, reading.group, reading.resource, node


def threshold_of(thresholds: Mapping[str, Threshold], measure: str) -> Threshold:
    return thresholds.get(measure, MEASURES[measure].default)


def _is_beyond_limit(reading: Reading, measure: Measure, limit: Limit | None, *, already: bool) -> bool:
    """True if the reading is past the limit. `already` means that it was past it before.

    In that case, it must improve by MARGIN before it counts as within the limit again. For a measure that is bad when
    low, such as free space, the margin is at most half the distance from the limit to the total.
    """
    if limit is None:
        return False
    amount = limit.amount * reading.total / 100 if limit.relative else limit.amount
    # `at_most` caps a limit that is given as a percentage, for very large disks. It is 0 if there is no cap.
    amount = min(amount, limit.at_most or amount)
    # The measure is bad when it is high, such as the length of the queue.
    if not measure.low:
        factor = 1 - MARGIN if already else 1
        return abs(reading.value) >= amount * factor
    if not already:
        return reading.value < amount
    margin = amount * MARGIN
    if reading.total:
        margin = min(margin, max(0, reading.total - amount) / 2)
    return reading.value < amount + margin


def level_of(reading: Reading, threshold: Threshold, before: Level = "") -> Level:
    """Return the alert level of a reading, or "" if it is within its limits. `before` is its level so far."""
    measure = MEASURES[reading.measure]
    if _is_beyond_limit(reading, measure, threshold.critical, already=before == "critical"):
        return "critical"
    return "warning" if _is_beyond_limit(reading, measure, threshold.warning, already=bool(before)) else ""


def _limit_text(threshold: Threshold, level: Level) -> str:
    limit: Limit | None = getattr(threshold, level, None)
    return limit.text if limit else ""


def with_level(reading: Reading, threshold: Threshold, level: Level) -> Reading:
    """Return the reading with this level and its limit, marked as recovering if it is within that limit again."""
    limit: Limit | None = getattr(threshold, level, None)
    is_within = not reading.at_least and not _is_beyond_limit(reading, MEASURES[reading.measure], limit, already=False)
    return replace(reading, level=level, limit=_limit_text(threshold, level), recovering=bool(limit) and is_within)


class LevelTracker:
    """Changes a measurement's alert level only after the new level has lasted for the threshold's `for_ms`."""

    def __init__(self) -> None:
        # The changes of alert level that have not lasted long enough yet. Each value is (new level, time first seen,
        # time last seen).
        self._pending: dict[ReadingKey, tuple[Level, int, int]] = {}

    def assign_level(self, reading: Reading, threshold: Threshold, before: Reading | None, now_ms: int) -> Reading:
        """Return the measurement with its alert level set.

        `before` is the previous measurement of the same thing, which may have been taken on another node.
        """
        key = reading_key(reading)
        # The group has moved, and the earlier reading only described its former node.
        if before and before.node != reading.node and _is_about_its_node(reading):
            before = None
        level = before.level if before else ""
        # If the administrator has changed the limit since the last measurement, apply the new limit without delay.
        if before and before.limit != _limit_text(threshold, level):
            self._pending.pop(key, None)
            return with_level(reading, threshold, level_of(reading, threshold))
        measured_level = level_of(reading, threshold, level)
        pending, since_ms, seen_ms = self._pending.pop(key, (measured_level, now_ms, now_ms))
        # The level stays if it is confirmed, or if the value is only a lower bound (`at_least`), which cannot show an
        # improvement.
        if measured_level == level or (reading.at_least and RANK[measured_level] < RANK[level]):
            return with_level(reading, threshold, level)
        rising = RANK[measured_level] > RANK[level]
        has_turned = rising != (RANK[pending] > RANK[level])
        is_after_gap = now_ms - seen_ms > GAP_MS
        # Start the wait again if the direction has changed, readings were missed, or the awaited level is switched
        # off.
        if has_turned or is_after_gap or not _is_level_enabled(threshold, pending):
            pending = measured_level
            since_ms = now_ms
        # The measurement has moved between two new alert levels while waiting. Choose the level that is closer to the
        # current level, because only that level was reached during the whole wait.
        closer_to_current = min if rising else max
        pending = closer_to_current(pending, measured_level, key=RANK.__getitem__)
        if now_ms - since_ms >= threshold.for_ms:
            return with_level(reading, threshold, pending)
        self._pending[key] = (pending, since_ms, now_ms)
        return with_level(reading, threshold, level)


def _is_level_enabled(threshold: Threshold, level: Level) -> bool:
    return not level or bool(_limit_text(threshold, level))


def backup_and_drill_ages(state: ClusterState, at_ms: int) -> list[Reading]:
    """Return the time since the last backup and the last drill (a simulated failure), from this node's Raft log."""
    drill_ms = next((drill.at_ms for drill in reversed(state.drills) if drill.verdict != "aborted"), 0)
    readings = []
    for measure, last_ms in (("backup_age", state.backup_ms), ("drill_age", drill_ms)):
        since_ms = last_ms or state.expected_since_ms.get(measure, 0)
        if since_ms and not (measure == "drill_age" and state.spec.is_single):
            reading = Reading(measure=measure, value=max(0, at_ms - since_ms) // 1000, where="" if last_ms else NEVER)
            threshold = threshold_of(state.spec.thresholds, measure)
            readings.append(with_level(reading, threshold, level_of(reading, threshold)))
    return readings


# For each measure of pressure: what programs wait for, and the command that shows who uses it.
PRESSURE = {
    "cpu_pressure": ("the CPU", "top"),
    "memory_pressure": ("memory", "ps aux --sort=-rss | head"),
    "io_pressure": ("the disks", "ps -eo state,pid,args | grep ^D"),
}
LOCAL_DISK_ALERTS = ("state-disk-low", "database-disk-low")


def merge_reading_alerts(others: list[Alert], status: Status) -> list[Alert]:
    """Return the alerts in `others` together with the alerts for exceeded thresholds.

    An alert is dropped if it only repeats another alert or results from the same cause.
    """
    beyond_limit = []
    for reading in status.readings:
        is_repository_age = reading.measure == "backup_age" and reading.group  # jobs.py builds these alerts.
        if reading.level and _still_applies(reading, status) and not is_repository_age:
            beyond_limit.append(reading)
    if not beyond_limit:
        return others
    groups = {group.name: group for group in status.groups}
    readings_by_alert: dict[tuple[str, str], list[Reading]] = {}
    for reading in sorted(beyond_limit, key=lambda r: (-RANK[r.level], r.measure, r.node, r.resource)):
        if reading.measure in MEASURES and not _is_explained_elsewhere(reading, beyond_limit, groups):
            name_and_subject = (MEASURES[reading.measure].alert, _alert_subject(reading, status))
            readings_by_alert.setdefault(name_and_subject, []).append(reading)
    full_disk_nodes: set[str] = set()
    for (name, _), readings in readings_by_alert.items():
        if name in LOCAL_DISK_ALERTS:
            full_disk_nodes.update(reading.node for reading in readings if reading.level == "critical")
    return [
        *(alert for alert in others if not _repeats_disk_alert(alert, full_disk_nodes, groups)),
        *(_reading_alert(name, subject, readings, status) for (name, subject), readings in readings_by_alert.items()),
        *_gateway_alerts([r for r in beyond_limit if r.measure == GATEWAY], status),
    ]


def _moves_with_group(reading: Reading) -> bool:
    return reading.measure in MEASURES and MEASURES[reading.measure].moves


def _is_about_its_node(reading: Reading) -> bool:
    """True if the reading describes a node, and so is void for a group that has moved.

    A group takes its storage and its queue along to the next node, but not the speed of its services.
    """
    return not _moves_with_group(reading) or MEASURES[reading.measure].alert == "service-slow"


def _still_applies(reading: Reading, status: Status) -> bool:
    if not reading.node or not _is_about_its_node(reading):
        return True
    has_moved = _moves_with_group(reading) and _owner_of(reading.group, status) != reading.node
    return status.is_alive(reading.node) and not has_moved


def _owner_of(group: str, status: Status) -> str | None:
    return next((view.owner for view in status.groups if view.name == group), None)


def _alert_subject(reading: Reading, status: Status) -> str:
    if reading.measure.startswith("database_"):
        return f"{reading.group}/{reading.resource}@{reading.node}"
    return reading.group or reading.node or status.cluster


def _is_explained_elsewhere(reading: Reading, beyond: list[Reading], groups: dict[str, GroupView]) -> bool:
    """True if another alert already explains why this measurement is beyond its threshold."""
    name = MEASURES[reading.measure].alert
    group = groups.get(reading.group)
    troubles = group.troubles if group else {}
    causes = {trouble.cause for trouble in troubles.values()}
    here = [other for other in beyond if other.node == reading.node]
    match name:
        case "storage-low":
            return "storage-full" in causes
        case "queue-backlog":
            is_gateway_lost = any(other.measure == GATEWAY and other.value == LOST for other in here)
            is_mail_held_up = any(trouble.down or trouble.paused for trouble in troubles.values())
            return is_gateway_lost or "storage-full" in causes or is_mail_held_up
        case "service-slow":
            overloaded = any(other.measure in PRESSURE for other in here)
            return overloaded or reading.resource in troubles or "storage-slow" in causes
        case "node-overloaded":
            own = (
                trouble for view in groups.values() if view.owner == reading.node for trouble in view.troubles.values()
            )
            return reading.level != "critical" and any(trouble.cause == "overloaded" for trouble in own)
        case "state-disk-low" | "database-disk-low":
            return any(
                _is_covered_by(reading, other) for other in here if other.measure.startswith(("state_", "database_"))
            )
    return False


def _is_covered_by(reading: Reading, other: Reading) -> bool:
    """True if `other` measures the same disk and is at least as severe, so that only `other` needs an alert."""
    mine, theirs = ((RANK[r.level], r.group, r.resource) for r in (reading, other))
    return (other.disk, other.total) == (reading.disk, reading.total) and theirs > mine


def _repeats_disk_alert(other: Alert, full: set[str], groups: dict[str, GroupView]) -> bool:
    """True if the alert `other` is merely a consequence of a full disk.

    `full` holds the nodes that already have a critical alert about their disk.
    """
    if other.name == "node-not-ready":
        return other.subject in full and any(reason_code(cause) == "unready.disk_full" for cause in other.causes)
    group = groups.get(other.subject) if other.name == "service-degraded" else None
    return group is not None and group.owner in full and all(t.cause == "disk-full" for t in group.troubles.values())


def _reading_alert(name: str, subject: str, readings: list[Reading], status: Status) -> Alert:
    """Build one alert from `readings`, which must be sorted with the worst first."""
    worst = readings[0]
    why = "; ".join(map(_describe_with_limit, readings))
    if worst.measure == "certificate_left":
        why = _describe_certificates(readings)
    if name == "storage-low":
        why += _describe_held_space(worst.group, status)
    nodes = " and ".join(sorted({reading.node for reading in readings}))
    if _moves_with_group(worst):
        nodes = _owner_of(worst.group, status) or nodes
    is_recovering = all(reading.recovering for reading in readings)
    plan = "hamail ends this alert once the value stays well within its limit" if is_recovering else ""
    command = PRESSURE.get(worst.measure, ("", ""))[1]
    alert = make_alert(name, subject, why, plan=plan, node=nodes, where=worst.where, command=command)
    return replace(alert, severity=Severity(worst.level))


def _describe_held_space(group: str, status: Status) -> str:
    """Return a phrase about the space that the backups hold on the group's storage, or "".

    All repositories of a group share one snapshot, so their figures are not added up.
    """
    held = [job.backup.held_bytes for job in status.jobs if job.group == group and job.backup]
    if not any(held):
        return ""
    return f"; the backups' snapshot and set-aside mail hold {format_bytes(max(held))} of it"


def _describe_with_limit(reading: Reading) -> str:
    if reading.recovering:
        return f"the limit of {reading.limit} was crossed, but now {_describe_reading(reading)}"
    return f"{_describe_reading(reading)} (limit {reading.limit})"


def _describe_reading(reading: Reading) -> str:
    kind, _, what = reading.measure.partition("_")
    if reading.total:
        disk = {
            "storage": f"the storage of {reading.group}",
            "database": f"the disk under {reading.resource} on {reading.node}",
        }
        left = f"{reading.value:.0f} inodes" if what == "inodes" else format_bytes(reading.value)
        share = f"{int(1000 * reading.value / reading.total) / 10:g}%"
        return f"{disk.get(kind, f'the state disk of {reading.node}')}, {reading.where}, has {left} or {share} free"
    if reading.measure in PRESSURE:
        return f"programs on {reading.node} wait for {PRESSURE[reading.measure][0]} {reading.value:.0f}% of the time"
    time = format_seconds(reading.value)
    count = f"{reading.value:.0f}"
    if reading.at_least:
        time = f"at least {time}"
        count = f"at least {count}"
    never = reading.where == NEVER
    return {
        "queue_length": f"the queue of {reading.resource} has {count} messages",
        "queue_deferred": f"{reading.resource} has deferred {count} messages",
        "queue_age": f"the oldest message in the queue of {reading.resource} has waited {time}",
        "greeting_time": f"{reading.resource} on {reading.node} takes {time} to greet",
        "login_time": f"a login to {reading.resource} on {reading.node} takes {time}",
        "network_errors": f"{reading.where or 'an interface'} on {reading.node} has {count} errors a minute",
        "clock_offset": (
            f"the clock of {reading.node} is {time} {'ahead of' if reading.value > 0 else 'behind'} the other nodes"
        ),
        "backup_age": f"no backup has been reported in {time}" if never else f"the last backup was {time} ago",
        "drill_age": f"there has been no drill in {time}" if never else f"the last drill was {time} ago",
    }.get(reading.measure, f"{reading.measure} is {reading.value:g}")


def _describe_certificates(readings: Iterable[Reading]) -> str:
    """Describe when each certificate expires, naming each certificate only once.

    All nodes, and both Postfix and Dovecot, usually share one certificate file.
    """
    nodes: dict[tuple[str, str], set[str]] = {}
    for reading in readings:
        when = (
            f"expires in {format_seconds(reading.value)}"
            if reading.value > 0
            else f"expired {format_seconds(reading.value)} ago"
        )
        when = "cannot be read" if reading.at_least else when
        nodes.setdefault((when, reading.where), set()).add(reading.node)
    return "; ".join(
        f"the mail certificate on {' and '.join(sorted(node_names))} {when} ({where})"
        for (when, where), node_names in nodes.items()
    )


def _gateway_alerts(readings: list[Reading], status: Status) -> Iterator[Alert]:
    """Yield one alert for all nodes that cannot reach the gateway. It is critical if one of them runs a group."""
    for reading in (reading for reading in readings if reading.value == CANNOT_PING):
        yield make_alert("gateway-unchecked", reading.node, f"hamail-ping fails on {reading.node}", node=reading.node)
    if never := sorted(
        (reading for reading in readings if reading.value == NEVER_ANSWERED), key=lambda reading: reading.node
    ):
        why = "; ".join(map(_describe_gateway_problem, never))
        step = "allow pings to the gateway; to name another address in [gateway], run hamailctl config edit"
        yield make_alert(
            "gateway-unchecked", status.cluster, why, step=step, node=" or ".join(reading.node for reading in never)
        )
    if lost := sorted(
        (reading for reading in readings if reading.value in (LOST, LOSSY)), key=lambda reading: reading.node
    ):
        why = "; ".join(map(_describe_gateway_problem, lost))
        nodes = " and ".join(reading.node for reading in lost)
        stranded = [
            group
            for group in status.groups
            if any(reading.node == group.owner and reading.value == LOST for reading in lost)
        ]
        if not stranded:
            yield make_alert("gateway-lost", status.cluster, why, node=nodes)
            return
        impact = f"clients probably cannot reach {' and '.join(group.name for group in stranded)}"
        plan = "; ".join(map(_plan_without_gateway, stranded))
        alert = make_alert("gateway-lost", status.cluster, why, impact=impact, plan=plan, node=nodes)
        yield replace(alert, severity=Severity.CRITICAL)


def _plan_without_gateway(group: GroupView) -> str:
    steps = group.policy.steps_causes if group.policy else ()
    for step in steps:
        match step:
            case Reason("gateway.moves"):
                return f"hamail is about to move {group.name}"
            case Reason("gateway.stays", {"why": Reason() as why}):
                return f"hamail leaves {group.name} on {group.owner}, because {render_statement(why)}"
    return f"hamail moves {group.name} only to a node that reaches its gateway"


def _describe_gateway_problem(reading: Reading) -> str:
    if not reading.where:
        return f"{reading.node} has no default route with a gateway"
    what = {LOST: "gets no answer", LOSSY: "misses many answers"}.get(reading.value, "has never had an answer")
    return f"{reading.node} {what} from its gateway {reading.where}"

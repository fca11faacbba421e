"""Finds the maintenance that keeps hamail from acting on a group, and builds the alerts about maintenance.

During maintenance, hamail watches but does not act. Maintenance of the whole cluster also suspends each node's
dead-man's switch, which normally stops a group when its node loses contact with the majority.
"""

from collections.abc import Iterator

from hamail.core.model.alerts import Alert
from hamail.core.model.manual_takeover import MAINTENANCE_REASON
from hamail.core.model.reason import Text
from hamail.core.model.state import Maintenance, TimedSetting
from hamail.core.model.status import GroupView, Status
from hamail.monitoring.alerts.kinds import make_alert
from hamail.monitoring.alerts.missing_spares import describe_duration_and_author

MAINTENANCE_LONG_MS = 4 * 3_600_000  # Maintenance that lasts this long seems forgotten.
MAINTENANCE_PLAN = "hamail does not act during maintenance"


def maintenance_reason(group: GroupView) -> Text:
    """Return why maintenance mode keeps hamail from acting on the group, or ""."""
    if group.policy is None:
        return ""
    return group.policy.hands_off_cause or group.policy.hands_off


def step_to_end(setting: TimedSetting | Maintenance | None, *options: str) -> str:
    """Return the advice for ending one maintenance. `options` are those of `hamailctl maintenance off` for it."""
    if setting is not None and setting.reason == MAINTENANCE_REASON:  # The group may be running there.
        return f"on {setting.actor}, run hamailctl takeover --end"
    return " ".join(("hamailctl maintenance off", *options))


def step_to_end_for(group: GroupView, status: Status) -> str:
    """Return the advice for ending the maintenance that covers this group."""
    if status.maintenance.on:
        return step_to_end(status.maintenance)
    if group.policy is not None and group.policy.maintenance is not None:
        return step_to_end(group.policy.maintenance, f"--group {group.name}")
    return step_to_end(None, f"--node {group.owner}")


def maintenance_alerts(status: Status) -> Iterator[Alert]:
    """Yield alerts for maintenance that seems forgotten, and for dead-man's switches that stay suspended after it."""
    # Each entry is (the alert's subject, the options of `maintenance off`, since when and by whom it was set).
    in_maintenance: list[tuple[str, str, TimedSetting | Maintenance]] = []
    if status.maintenance.on:
        in_maintenance.append((status.cluster, "", status.maintenance))
    for group in status.groups:
        if group.policy is not None and group.policy.maintenance is not None:
            in_maintenance.append((group.name, f"--group {group.name}", group.policy.maintenance))
    for node in status.nodes:
        if node.maintenance is not None:
            in_maintenance.append((node.name, f"--node {node.name}", node.maintenance))
    for subject, scope, setting in in_maintenance:
        if status.at_ms - setting.since_ms >= MAINTENANCE_LONG_MS:
            why = f"{subject} is in maintenance{describe_duration_and_author(setting, status)}"
            yield make_alert("maintenance-on-long", subject, why, step=step_to_end(setting, scope))
    if not status.maintenance.on:
        absent_nodes = {node.name for node in status.nodes if not node.joined or node.left is not None}
        for node_name in status.maintenance.suspended:
            if node_name in absent_nodes:
                continue
            why = f"maintenance is off, but the dead-man's switch of {node_name} may still be suspended"
            yield make_alert("deadman-suspended", node_name, why)

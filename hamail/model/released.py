"""The fields that hamail 0.1.0 knows. Unlike later versions, it refuses a message that has any other field."""

from typing import TypeVar

from msgspec import Struct

from hamail.model.machine import MachineFacts
from hamail.model.messages import Heartbeat
from hamail.model.node_report import LinkFacts, NodeReport
from hamail.model.spec import ClusterSpec, FenceDeviceSpec, GroupSpec, NodeSpec, ResourceSpec

# The structs that it gets from this version and that have gained fields. These lists never change.
FIELDS: dict[type[Struct], str] = {
    Heartbeat: "sequence incarnation silent_ms applied ready fence_ready restarting_ms stalled_ms version detail "
    "watchdog_armed resources",
    MachineFacts: "certificates dkim dovecot files files_left_out fstab groups hostname networks postfix problems "
    "rivals storage units users virtual",
    LinkFacts: "offset_us rtt_us silent_ms",
    NodeReport: "at_ms fence_ready links machine machine_problem version watchdog",
    ClusterSpec: "contacts detection_ms fencing groups name nodes objectives quarantine quarantine_for_ms "
    "watchdog_timeout_s",
    NodeSpec: "address name port virtual watchdog_device witness",
    FenceDeviceSpec: "agent executors level name parameters secret_files targets timeout_ms",
    GroupSpec: "failovers name nodes requires resources restarts restarts_window_ms shared_storage unsafe_reason",
    ResourceSpec: "after agent critical monitor_interval_ms monitor_timeout_ms name network_check parameters "
    "start_timeout_ms stop_timeout_ms",
}

T = TypeVar("T", bound=Struct)


def without_new_fields(value: T) -> T:
    """A copy in which the fields that 0.1.0 does not know have their defaults, which are not sent."""
    if type(value) not in FIELDS:
        return value
    return type(value)(**{name: getattr(value, name) for name in FIELDS[type(value)].split()})

"""The table of administrators' commands ("orders" in the code), with one row for each.

The API's routes, the client, the permissions and the history all read this table.
"""

from enum import Enum, auto

from msgspec import Struct

from hamail.core.model import api_requests as r
from hamail.core.model import log_commands as c


class Permission(Enum):
    """Which nodes may submit a command to the Raft log."""

    ANY_NODE = auto()
    # A witness may not submit the command, because its misuse could lead to two active nodes.
    MAIL_NODE = auto()
    LEADER = auto()  # Only the coordinator, which leads the log, may submit the command.
    SUBJECT = auto()  # A node may submit the command only about itself.
    # The command reports the result of a fence or power-on, so only the node that was assigned that job may submit it.
    ASSIGNEE = auto()


class OrderDefinition(Struct, frozen=True):
    """Links one administrator's command to its API route, its request type and its Raft log command."""

    name: str  # The command as it is typed after hamailctl.
    path: str  # The route is POST /v1/PATH.
    request: type[r.AnyOrder]  # The type of the API request's body.
    command: type[c.AnyCommand]  # The type of the log entry that the request becomes.
    rule: str  # The sentence that `hamailctl why` prints to explain this command's effect.
    # The name of the set of checks that must pass before the command runs. GET /v1/preflight/NAME runs the checks
    # alone.
    preflight: str = ""
    permission: Permission = Permission.ANY_NODE


ORDERS = (
    OrderDefinition(
        "switchover",
        path="moves",
        request=r.SwitchoverRequest,
        preflight="switchover",
        command=c.RequestSwitchover,
        rule="A switchover stops the group where it runs, starts it there, and goes back if that fails.",
    ),
    OrderDefinition(
        "failover",
        path="failover",
        request=r.FailoverRequest,
        preflight="failover",
        command=c.RequestFailover,
        rule="An administrator may fail a group over from an unhealthy node; proof of the stop is still needed.",
    ),
    OrderDefinition(
        "restart",
        path="restart",
        request=r.RestartRequest,
        preflight="restart",
        command=c.RequestRestart,
        rule="A requested restart happens in place, one resource after the other.",
    ),
    OrderDefinition(
        "switchover",
        path="scheduled",
        request=r.ScheduleSwitchoverRequest,
        command=c.ScheduleSwitchover,
        rule="A scheduled move starts when it is due, if its checks pass then.",
    ),
    OrderDefinition(
        "stop",
        path="stop",
        request=r.StopRequest,
        preflight="stop",
        command=c.RequestStop,
        rule="A group that an administrator has stopped is given to no node until it is started again.",
    ),
    OrderDefinition(
        "start",
        path="start",
        request=r.StartRequest,
        preflight="start",
        command=c.RequestStart,
        rule="A stopped group starts once its nodes have made sure that no part of it runs.",
    ),
    OrderDefinition(
        "config activate",
        path="config/activate",
        request=r.ActivateConfigRequest,
        command=c.ActivateConfig,
        rule="A change to the configuration interrupts a running resource only if an administrator agrees.",
    ),
    OrderDefinition(
        "cancel",
        path="cancel",
        request=r.CancelRequest,
        command=c.CancelMove,
        rule="An administrator may cancel a scheduled move, or reverse one that is under way.",
    ),
    OrderDefinition(
        "standby",
        path="standby",
        request=r.StandbyRequest,
        preflight="standby",
        command=c.SetStandby,
        rule="A node in standby gets no groups, and its groups are switched over.",
    ),
    OrderDefinition(
        "maintenance",
        path="maintenance",
        request=r.MaintenanceRequest,
        command=c.SetMaintenance,
        rule="In maintenance nothing is started, stopped, fenced or moved.",
    ),
    OrderDefinition(
        "maintenance",
        path="hands-off",
        request=r.ScopedMaintenanceRequest,
        command=c.SetScopedMaintenance,
        rule="In maintenance of a node or a group no part of it is started, stopped, fenced or moved.",
    ),
    OrderDefinition(
        "clear",
        path="clear",
        request=r.ClearRequest,
        command=c.ClearFailures,
        rule="Clearing a group resets its failure counts and tries it again.",
    ),
    OrderDefinition(
        "ban",
        path="ban",
        request=r.BanRequest,
        preflight="ban",
        command=c.SetBan,
        rule="A group is not given to a node that it is banned from; a ban always ends.",
    ),
    OrderDefinition(
        "unban",
        path="unban",
        request=r.UnbanRequest,
        command=c.Unban,
        rule="An administrator may end a ban early.",
    ),
    OrderDefinition(
        "quarantine --clear",
        path="quarantine",
        request=r.ClearQuarantineRequest,
        command=c.ClearQuarantine,
        rule="An administrator may end a quarantine early.",
    ),
    OrderDefinition(
        "fence",
        path="fence",
        request=r.FenceRequest,
        command=c.RequestFence,
        rule="An administrator may fence a node that holds a group.",
    ),
    OrderDefinition(
        "fence confirm",
        path="fence/confirm",
        request=r.FenceConfirmRequest,
        command=c.FenceConfirmed,
        permission=Permission.MAIL_NODE,
        rule="An administrator may confirm that a node is off if the cluster considers it lost.",
    ),
    OrderDefinition(
        "fence on",
        path="fence/on",
        request=r.PowerOnRequest,
        command=c.RequestPowerOn,
        rule="An administrator may have a node switched on while no other node may start its groups.",
    ),
    OrderDefinition(
        "fence trust",
        path="fence/trust",
        request=r.TrustFenceRequest,
        command=c.TrustFence,
        permission=Permission.MAIL_NODE,
        rule="An administrator who has fixed a fence device may mark it as trusted again.",
    ),
    OrderDefinition(
        "config apply",
        path="config",
        request=r.ApplyConfigRequest,
        command=c.ApplyConfig,
        permission=Permission.MAIL_NODE,
        rule="All nodes apply a configuration at the same log entry, or none does.",
    ),
    OrderDefinition(
        "drill",
        path="drills/order",
        request=r.DrillRequest,
        command=c.OrderDrill,
        rule="A drill causes a real fault on a node, and hamail reacts as it would to any failure.",
    ),
    OrderDefinition(
        "node",
        path="nodes",
        request=r.NodeRequest,
        command=c.ChangeNodes,
        permission=Permission.MAIL_NODE,
        rule="Nodes change one at a time, so that every majority before a change overlaps every majority after it.",
    ),
    OrderDefinition(
        "drill --abort",
        path="drills/end",
        request=r.EndDrillRequest,
        command=c.EndDrill,
        rule="Ending a drill undoes its faults where possible.",
    ),
    OrderDefinition(
        "drill",
        path="drills/record",
        request=r.RecordDrillRequest,
        command=c.RecordDrill,
        rule="The result of a drill is kept by the cluster.",
    ),
    OrderDefinition(
        "backup done",
        path="backups",
        request=r.RecordBackupRequest,
        command=c.RecordBackup,
        rule="The time of the last backup is kept by the cluster; it decides nothing.",
    ),
    OrderDefinition(
        "protect",
        path="protection",
        request=r.ProtectionRequest,
        command=c.ChangeProtection,
        rule="Declined steps and saved copies are kept by the cluster; they decide nothing.",
    ),
    OrderDefinition(
        "incident",
        path="incidents",
        request=r.IncidentRequest,
        command=c.ChangeIncident,
        rule="An incident is kept by the cluster; it decides nothing.",
    ),
    OrderDefinition(
        "copies",
        path="copies",
        request=r.CopyRequest,
        command=c.ChangeCopy,
        permission=Permission.MAIL_NODE,
        rule=(
            "An administrator may suspend or replace a copy that is not the primary, "
            "and accept an old one if that is lost."
        ),
    ),
)
# Finds the row for the class of a request or of a log command.
ORDER_BY_TYPE: dict[type, OrderDefinition] = {
    kind: order for order in ORDERS for kind in (order.request, order.command)
}


# The fields that appear as arguments in a command line, in this order.
_SUBJECT_FIELDS = ("group", "node", "to", "target", "resource")


def as_command_line(order: Struct) -> str:
    """Return a request or log command as an administrator types it after hamailctl, such as "unstandby n1".

    If it has no such form, return its class name.
    """
    definition = ORDER_BY_TYPE.get(type(order))
    name, flags = definition.name if definition else c.recorded_name(order), {"to": "--to "}
    match order:
        case c.RequestSwitchover() | c.ScheduleSwitchover() | c.RequestFailover() | c.RequestStart():
            flags = {"target": "--to "}
        case r.StandbyRequest(standby=False) | c.SetStandby(standby=False):
            name = "unstandby"
        case r.MaintenanceRequest() | r.ScopedMaintenanceRequest() | c.SetMaintenance() | c.SetScopedMaintenance():
            name += " on" if order.on else " off"
            flags = {"group": "--group ", "node": "--node "}
        case r.IncidentRequest() | c.ChangeIncident() | r.CopyRequest() | c.ChangeCopy():
            name += f" {order.what}"
        case r.NodeRequest() | c.ChangeNodes():
            name += f" {order.what}"
        case r.CancelRequest() | c.CancelMove():
            name += f" {order.order}"
    arguments = ((flags.get(field, ""), str(getattr(order, field, "") or "")) for field in _SUBJECT_FIELDS)
    return " ".join((name, *(f"{flag}{value}" for flag, value in arguments if value)))

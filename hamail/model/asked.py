"""What a person has asked for, in the words of hamailctl: "unstandby n1", for the history."""

from msgspec import Struct

from hamail.model import commands as c
from hamail.model import order_requests as r
from hamail.model.order_table import ORDER_OF

_SUBJECT = ("group", "node", "to", "target", "resource")


def asked_for(order: Struct) -> str:
    """`order`: a request or a command; of a kind that no person gives, its name."""
    row = ORDER_OF.get(type(order))
    name, flags = row.name if row else type(order).__name__, {"to": "--to "}
    match order:
        case c.RequestMove() | c.ScheduleMove() | c.RequestFailover() | c.RequestStart():
            flags = {"target": "--to "}
        case r.StandbyRequest(standby=False) | c.SetStandby(standby=False):
            name = "unstandby"
        case r.MaintenanceRequest() | r.HandsOffRequest() | c.SetMaintenance() | c.HandsOff():
            name += " on" if order.on else " off"
            flags = {"group": "--group ", "node": "--node "}
        case r.IncidentRequest() | c.ChangeIncident() | r.CopyRequest() | c.ChangeCopy():
            name += f" {order.what}"
        case r.NodeRequest() | c.ChangeNodes():
            name += f" {order.what}"
        case r.CancelRequest() | c.Cancel():
            name += f" {order.order}"
    said = ((flags.get(field, ""), str(getattr(order, field, "") or "")) for field in _SUBJECT)
    return " ".join((name, *(f"{flag}{value}" for flag, value in said if value)))

"""How a machine ends, in words. What is not known here is told as the end of hamail on that machine."""

from hamail.model.ids import NodeName
from hamail.model.state import Departure
from hamail.wording.times import clock

_GOES = {
    "reboot": "is being restarted",
    "kexec": "is being restarted",
    "soft-reboot": "is being restarted",
    "poweroff": "is being shut down",
    "halt": "is being shut down",
    "exit": "is being shut down",
    "rescue": "is being taken to rescue mode",
    "emergency": "is being taken to emergency mode",
}
RESTARTS = frozenset({"reboot", "kexec", "soft-reboot"})  # it comes back by itself


def goes(how: str) -> str:
    """Goes on after the node's name, while it happens."""
    return _GOES.get(how, "leaves the cluster because hamail is being stopped there")


def ending(node: NodeName, how: str) -> str:
    """As the reason of a move, which people read long after."""
    if how in RESTARTS:
        return f"restart of {node}"
    if how in ("rescue", "emergency"):
        return f"{how} mode on {node}"
    return f"shutdown of {node}" if how in _GOES else f"hamail was stopped on {node}"


def gone(left: Departure) -> str:
    """Goes on after the node's name, from then on."""
    at = clock(left.since_ms)
    if left.how in RESTARTS:
        return f"was restarted in order at {at}, and has not joined again yet"
    if left.how in ("rescue", "emergency"):
        return f"was taken to {left.how} mode in order at {at}"
    if left.how in _GOES:
        return f"was shut down in order at {at}"
    return f"left the cluster in order at {at}: hamail was stopped there"


def told(left: Departure, alive: bool, back: bool = False, maintenance: bool = False) -> str:
    """As it is now: still heard, off, or heard again in a later life."""
    if alive and back:
        return "is back, and joins when maintenance ends" if maintenance else "is back, and has not joined yet"
    return goes(left.how) if alive else gone(left)

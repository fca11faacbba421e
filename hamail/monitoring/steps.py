"""The next step of an alert, where it depends on the situation. Its commands must work as they are printed."""

import re

from msgspec.structs import replace

from hamail.model.alert import Alert
from hamail.model.reason import Reason, code_of
from hamail.model.status import NodeView, Status
from hamail.wording import statement
from hamail.wording.times import clock

# A test compares this with the table of orders, which is too slow to import for `hamailctl status`.
NOT_ON_A_WITNESS = re.compile(r"hamailctl (fence (confirm|trust)|config (apply|edit|rollback)|copies [a-z]|node [ar])")


def with_step(found: Alert, step: str) -> Alert:
    return replace(found, next_step=step.strip())


def placed(found: Alert, status: Status) -> Alert:
    """A witness refuses some commands: there the step names a node that takes them."""
    if status.here is None or not status.here.witness or not NOT_ON_A_WITNESS.search(found.next_step):
        return found
    nodes = " or ".join(node.name for node in status.nodes if node.alive and not node.witness)
    return with_step(found, f"{found.next_step} (on {nodes or 'a mail server'}, not on the witness)")


def switched_off(node: NodeView) -> tuple[str, str] | None:
    """Who cut the power of a silent node and what happens to it next; and the administrator's next step."""
    match node.power_cause:
        case Reason(values={"who": Reason() as who, "at_ms": int(at_ms), "then": Reason() as then}):
            why = then.values.get("why")
            if then.code != "power.stays_off" or not isinstance(why, Reason):
                return f"{statement(who)} at {clock(at_ms)}; {statement(then)}", _awaited(node.name, then)
            doubt = "step" in why.values  # the device cannot tell a suspended machine from one that is off
            stays = "it stays off, because it may be only suspended" if doubt else f"it stays off: {statement(why)}"
            return f"{statement(who)} at {clock(at_ms)}; {stays}", _switch_on(node, why, doubt)
    return None


def _awaited(name: str, then: Reason) -> str:
    if code_of(then) == "power.failed":
        return f"switch {name} on by hand, or try again: hamailctl fence on {name}"
    return f"wait until {name} has booted; if it does not come back, check its console and network"


def _switch_on(node: NodeView, why: Reason, doubt: bool) -> str:
    command = f"hamailctl fence on {node.name}"
    if doubt:
        return f"make sure that {node.name} is really off, then: {command}"
    if why.code == "power.storage_only":
        return f"reboot {node.name}"
    return command if why.remedy is not None else f"switch {node.name} on"

"""The table of `hamailctl timing`."""

import msgspec
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from hamail.cli.words import took
from hamail.model.timings import Timings

MEANING = {
    "detection_ms": "a node that is silent for this long counts as lost; all other values are derived from it",
    "heartbeat_ms": "every node sends a heartbeat to every other this often",
    "tick_ms": "decisions are checked this often, unless idle",
    "lease_ms": "how long the active node may keep running without contact with a majority",
    "renew_ms": "how often it renews that lease",
    "stop_budget_ms": "time reserved for stopping before a lease ends; with requires = lease, a stop must fit into it",
    "wait_ms": "after this the active node's lease has certainly expired",
    "watchdog_ms": "a machine that hangs is reset after this",
    "watchdog_wait_ms": "after this both the lease and the watchdog have certainly expired",
    "restart_grace_ms": "hamaild may restart for this long before it counts as lost",
    "settle_ms": "a new coordinator waits this long before it declares a node lost",
    "raft_append_ms": "how often the coordinator contacts the other voters",
    "election_min_ms": "a new coordinator is elected after this much silence, at the soonest",
    "election_max_ms": "... and at the latest",
    "leader_fallback_ms": "a coordinator without a majority steps down after this",
    "fence_check_ms": "how often each fence device is checked",
    "propose_ms": "a command without an answer after this has an unknown outcome",
}


def render(timings: Timings, source: str) -> RenderableType:
    table = Table(box=None, padding=(0, 2, 0, 0), header_style="dim")
    table.add_column("timing", no_wrap=True, style="bold")
    table.add_column("", justify="right", no_wrap=True)
    table.add_column("", overflow="fold")
    for name, value in msgspec.structs.asdict(timings).items():
        table.add_row(name.removesuffix("_ms").replace("_", " "), took(value), MEANING.get(name, ""))
    return Group(Text(f"timings for detection = {timings.detection_ms} ms ({source})", style="bold"), Text(), table)

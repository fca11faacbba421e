"""The types for `hamailctl takeover`, with which one node runs groups without a majority (ADR 52).

The module also recognises the server that `hamailctl dissolve` has left to serve mail alone.
"""

from typing import Literal

from msgspec import Struct

from hamail.core.model.base import GroupName, NodeName, ResourceName
from hamail.core.model.reason import Reason
from hamail.core.model.state import CopyRecord, GroupState
from hamail.core.model.status import Status

API_PATH = "takeover"  # The route in the control API.
# The file in hamaild's state directory that records which groups this node has taken over by hand.
RECORD_FILE = "takeover.json"
# The reason code in a node's heartbeats that shows that the node has taken groups over by hand.
UNREADY_CODE = "unready.taken_over"
MAINTENANCE_REASON = "taken over by hand; to hand it back: hamailctl takeover --end"


def groups_taken_over(cause: Reason | None) -> tuple[GroupName, ...]:
    """Return the groups that a node took over by hand, as listed in `cause`, its reason for not being ready."""
    if cause is None or cause.code != UNREADY_CODE:
        return ()
    groups = cause.values.get("groups")
    return tuple(map(str, groups)) if isinstance(groups, tuple) else ()


def node_in_takeover(status: Status, group: GroupName) -> NodeName | None:
    """Return the live node whose heartbeats report that it has taken this group over by hand, or None."""
    return next((node.name for node in status.nodes if node.alive and group in groups_taken_over(node.cause)), None)


def taken_over_by(group: GroupState) -> NodeName | None:
    """Return the node that has taken this group over by hand, according to the log, or None."""
    if group.maintenance is None or group.maintenance.reason != MAINTENANCE_REASON:
        return None
    return group.maintenance.actor


class TakeoverRecord(Struct, frozen=True, kw_only=True):
    """What a node remembers about a group that it has taken over, even after a reboot."""

    promoted: tuple[ResourceName, ...] = ()  # The resources whose replicas may have accepted writes on this node.
    forced: tuple[ResourceName, ...] = ()  # The resources whose replicas may have lacked writes when promoted.
    # True if this node stopped the group again, because another node turned out to run it.
    overruled: bool = False


class TakeoverRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    action: Literal["look", "begin", "end"]
    groups: tuple[GroupName, ...] = ()  # The groups to take over. Empty means all that no administrator has stopped.
    off: tuple[NodeName, ...] = ()  # The servers that the administrator has confirmed to be off.
    force: bool = False  # If True, promote replicas even if they report that they lack writes.


class TakeoverPlan(Struct, frozen=True, kw_only=True):
    """What a manual takeover would do, based on the last cluster state that this node knows.

    `copies` describes this node's replicas for each group.
    """

    node: NodeName
    known_at_ms: int
    copies: dict[GroupName, dict[ResourceName, CopyRecord]]
    must_be_off: tuple[NodeName, ...]
    # The servers among `must_be_off` that are on, but have lost their state files. They only must not run mail.
    rejoining: tuple[NodeName, ...] = ()
    source: str = ""  # The newest configuration in the state file.
    warnings: tuple[str, ...] = ()


class TakeoverProgress(Struct, frozen=True, kw_only=True):
    node: NodeName
    groups: dict[GroupName, TakeoverRecord] = {}
    starting: bool = False
    running: tuple[GroupName, ...] = ()
    problems: tuple[str, ...] = ()  # The errors from the last attempt to start the groups.
    has_executor: bool = False  # True until a restart of the executor has returned it to the cluster's control.
    caught_up: bool = True  # False until hamaild has applied the log, which needs a majority.


def dissolve_command(keep: str) -> str:
    """Return the command line `hamailctl dissolve --keep NODE`.

    The same text is recorded as the reason for the maintenance of each node that leaves the cluster.
    """
    return f"hamailctl dissolve --keep {keep}"


def node_kept_by_dissolve(status: Status) -> str:
    """Return the server that `hamailctl dissolve` left to serve mail alone, or "" if there is none.

    That server sends no heartbeats, so the other nodes would fence it if it were not in maintenance.
    """
    for node in status.nodes:
        if not node.alive and node.maintenance and node.maintenance.reason == dissolve_command(node.name):
            return node.name
    return ""

"""`hamailctl is-active` lets a cron job find out whether the mail is on this node."""

import os

from msgspec import Struct

from hamail.api.client import ControlError
from hamail.cli.app import App, ExitCode
from hamail.core.model.state import ClusterState, Phase
from hamail.core.state.placement_vetoes import maintenance_reason
from hamail.monitoring.unfinished_work import blocking_work
from hamail.services.filesystem.settings import file_systems
from hamail.system.mounts import is_subvolume, mounted_at


class IsActiveDocument(Struct, frozen=True, kw_only=True):
    group: str
    node: str
    active: bool
    reason: str  # Why the answer is no: elsewhere, not-running, maintenance, not-mounted or unfinished-work.


def _why_not(state: ClusterState, name: str, node: str, mounts: list[str]) -> str:
    """Return a word for why the group `name` is not active on `node`, or "" if it is."""
    group = state.group(name)
    if group.owner not in (node, None):
        return "elsewhere"
    if group.phase is not Phase.ACTIVE:
        return "not-running"
    if maintenance_reason(state, name):
        return "maintenance"
    is_mounted = all(mounted_at(os.path.realpath(mount)) or is_subvolume(mount) for mount in mounts)
    return "" if is_mounted else "not-mounted"


def is_active(app: App, group: str | None) -> None:
    try:
        status = app.client.status()
        state = app.client.state()
    except ControlError as error:
        app.abort(ExitCode.UNKNOWN, error.reason, error.reasons, hint=error.hint)
    names = list(state.spec.groups)
    if group is None and len(names) != 1:
        app.abort(ExitCode.USAGE, f"name the group; groups: {', '.join(names)}")
    group = names[0] if group is None else group
    app.require_known("group", group, names)
    mounts = [directory for _, directory in file_systems((state.spec.groups[group],)).values()]
    reason = _why_not(state, group, status.node, mounts)
    if not reason and blocking_work(status, group):
        reason = "unfinished-work"
    # Without a majority, this node's state may be outdated, and only a mounted storage could confirm it.
    is_confirmed = mounts or status.quorum
    if not reason and not is_confirmed:
        app.abort(ExitCode.UNKNOWN, f"{status.node} cannot reach a majority, so {group} may have moved")
    app.print_json(IsActiveDocument(group=group, node=status.node, active=not reason, reason=reason))
    if reason:
        raise SystemExit(int(ExitCode.NO))

"""Keeps the plans that a copier sends away from the history. A plan names files and links that root then writes."""

import os
import stat
from pathlib import Path

from hamail.disaster_recovery.far_copy.history.format import FOLDER
from hamail.disaster_recovery.far_copy.protocol import FarPlan
from hamail.disaster_recovery.far_copy.state import FarState
from hamail.system.errors import SetupError
from hamail.system.text.shell import shell_words


def has_storage(state: FarState, mounts: list[str], is_plain: bool) -> bool:
    """True if this server was set up for such a storage."""
    plan = state.plan
    return (plan.mounts, plan.is_plain) == (mounts, is_plain)


def require_harmless(state: FarState, plan: FarPlan) -> None:
    """Raise SetupError if a new plan would change the history, the stored plan, or the way to them."""
    # The expiry would remove the objects of the journals that it cannot see.
    if not has_storage(state, plan.mounts, plan.is_plain):
        hint = f"Set it up for the new ones: {shell_words('hamailctl', 'far', 'add', state.plan.server)}"
        raise SetupError("the storage no longer has the mount points for which this far server was set up", hint)
    require_own_folders_spared(state, plan)


def require_own_folders_spared(state: FarState, plan: FarPlan) -> None:
    """Raise SetupError if the plan's files or links would change the history, in its present place or in a new one."""
    if any(stat.S_ISLNK(entry.mode) for entry in plan.files.values()):
        raise SetupError("the files of a plan must not be links")
    mounts = map(state.machine.path, {*state.plan.mounts, *plan.mounts})
    own_folders = [_real(folder) for folder in (state.folder, *(mount / FOLDER for mount in mounts))]
    for name in (*plan.files, *plan.links.links, *(link.target for link in plan.links.links.values())):
        path = state.machine.path(name)
        place = _real(path.parent) / path.name
        is_replaced = name in plan.links.links or (name in plan.files and not stat.S_ISDIR(plan.files[name].mode))
        for folder in own_folders:
            is_inside = place.is_relative_to(folder) or _real(path).is_relative_to(folder)
            if is_inside or (is_replaced and place in folder.parents):
                raise SetupError(f"the plan would change {name!r}, which belongs to the far server itself")


def _real(path: Path) -> Path:
    return Path(os.path.realpath(path))

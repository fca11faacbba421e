"""Moves a far server's mail and history to the paths of a pair, after its single server has grown into one.

/var/vmail becomes a link to /srv/mail/var/vmail, as on any far server of a pair, and all states get those paths. No
mail is copied, and the states keep their numbers, times and holds. So nothing else needs to know of the growth.

The pair's copier begins this, or `far add` if the far server has files in the way. A record keeps all others away from
the store meanwhile, and the keeper finishes an interrupted move without the main site.

The functions raise HamailError or OSError.
"""

import os
import shutil
from collections.abc import Callable
from pathlib import Path

import msgspec
from msgspec.structs import replace

from hamail.admin.mail_store import room
from hamail.admin.setup.migration import folder_switch, joining_server
from hamail.disaster_recovery.far_copy import own_tree, plan_limits
from hamail.disaster_recovery.far_copy.history import limits
from hamail.disaster_recovery.far_copy.history.format import FOLDER, State, escape, mount_of, unescape
from hamail.disaster_recovery.far_copy.history.messages import Part
from hamail.disaster_recovery.far_copy.history.service import HistoryService
from hamail.disaster_recovery.far_copy.history.store import History
from hamail.disaster_recovery.far_copy.moved_users import with_moved_paths
from hamail.disaster_recovery.far_copy.protocol import FarPlan
from hamail.disaster_recovery.far_copy.sending.outbox import name_of
from hamail.disaster_recovery.far_copy.sending.sender import read_description
from hamail.disaster_recovery.far_copy.serving import older_states
from hamail.disaster_recovery.far_copy.state import STORE_RECORD, FarState, remove_file, write_file
from hamail.services.base import places
from hamail.services.dovecot.uid_raise import LAST_RAISE
from hamail.services.mail.setup import FolderMove
from hamail.system import locks, safe_walk
from hamail.system.errors import SetupError
from hamail.system.exchange import exchange_atomically
from hamail.system.stored_records import EssentialRecord

PURPOSE = "to give the history the new paths"
OLD_SUFFIX = ".before-far"


class _Record(msgspec.Struct):
    old_mounts: list[str]
    plan: FarPlan  # That of the pair.


_GROWTH = EssentialRecord(_Record, "Remove it, and repeat `hamailctl far add` on the main site", makes_folder=True)


def is_due(state: FarState, plan: FarPlan) -> bool:
    """True if this is the far server of a single server, and the plan is that of a pair."""
    if not state.plan_file.exists() or not state.plan.is_plain or plan.is_plain:
        return False
    return all(file.exists() for file in state.store_record_files(state.plan))


def check(state: FarState, plan: FarPlan) -> None:
    """Refuse a move that would need a copy of the mail, or that would meet another history."""
    if state.growth_file.exists() or not is_due(state, plan):
        return
    if plan.is_stack:
        raise SetupError("its Docker has the paths of the single server", "Begin again: hamailctl far remove")
    plan_limits.require_own_folders_spared(state, plan)
    if not plan.mounts or not all(mount_of(link.target, plan.mounts) for link in plan.links.links.values()):
        raise SetupError("the pair's mail folders are not on its storage")
    history = own_tree.history_of(state)
    mount = Path(plan.mounts[0])
    if mount / FOLDER not in history.folders and os.path.lexists(mount / FOLDER):
        raise SetupError(f"{mount / FOLDER} has the history of an earlier far copy", "Move it away there")
    device = next(folder for folder in (mount, *mount.parents) if folder.exists()).stat().st_dev
    for folder in (*history.folders, *map(Path, plan.links.links)):
        if folder.exists() and folder.stat().st_dev != device:
            hint = f"Unmount the disk at {mount} there, because a plain folder is enough"
            if not mount.is_mount():
                hint = f"Make {mount} there a folder on the same disk, or begin again: hamailctl far remove"
            raise SetupError(f"its {folder} cannot move to {mount}, which is on another disk", hint)
    journals = (history.folder / "journals").glob("*")
    room.require(history.folder, 2 * sum(journal.stat().st_size for journal in journals), PURPOSE)


def follow_unattended(state: FarState, plan: FarPlan) -> None:
    """Move the store at the copier's request. Like a new place, the new paths must take nothing from this server."""
    if is_due(state, plan) and not state.growth_file.exists():
        if plan.owner != state.plan.owner:
            raise SetupError(f"it is the far copy of {state.plan.owner}")
        known = limits.admitted(state.store.mounts)
        targets = (link.target for link in plan.links.links.values())
        for path in (*plan.mounts, *targets, *plan.links.links):
            if objection := limits.objection_to(path, [limits.ROOT], known, takes_files=False):
                raise SetupError(f"it cannot use {path!r}, because {objection}")
        check(state, plan)
    follow(state, plan)


def follow(state: FarState, plan: FarPlan) -> None:
    """Move the store if that is due. Call `check` first."""
    with state.locked():
        if not state.growth_file.exists() and is_due(state, plan):
            history = own_tree.history_of(state)
            with history.locked():
                older_states.record(state, history)  # Its notes name states by their IDs, which change.
            _GROWTH.write(state.growth_file, _Record(state.plan.mounts, replace(plan, files={})))
    finish(state)


def finish(state: FarState) -> None:
    """Carry out a move that has been begun. This process must have no recorder."""
    if not state.growth_file.exists():
        return
    with state.locked():
        record = _GROWTH.read(state.growth_file)
        if record is None:
            return
        old_mounts = list(map(Path, record.old_mounts))
        mounts = list(map(Path, record.plan.mounts))
        for mount in mounts:
            safe_walk.make_folder(mount)
        history = _move_history(old_mounts, mounts)
        with locks.locked(history.folder / own_tree.RECORDER_LOCK, wait_s=own_tree.LOCK_WAIT_S), history.locked():
            _move_mail(state, record.plan)
            _rename_paths(history)
            _move_records(old_mounts, mounts)
            os.sync()
            state.save_plan(record.plan)
        remove_file(state.growth_file)


def _move_history(old_mounts: list[Path], mounts: list[Path]) -> History:
    """Gather the history in the new mount points. The folder with the journals goes first, and in one step."""
    kept = [mount / FOLDER for mount in mounts]
    if not any((folder / "lock").exists() for folder in kept):
        old = History(old_mounts)
        with old.locked():
            old.folder.rename(kept[0])
    for folder in (mount / FOLDER for mount in old_mounts):
        if folder.exists() and folder not in kept:
            for file in folder.glob("objects/*/*"):
                target = kept[0] / file.relative_to(folder)
                target.parent.mkdir(exist_ok=True)
                file.rename(target)
            shutil.rmtree(folder)
    return History(mounts)


def _move_mail(state: FarState, plan: FarPlan) -> None:
    """Put each mail folder on the storage, and a link in its place. Users may be served meanwhile."""
    joining_server.make_link_parent_folders(state.machine, plan.links)
    for name, link in plan.links.links.items():
        move = FolderMove(path=name, target=link.target, what="mail")
        path = Path(name)
        target = Path(link.target)
        folder_switch.make_parents(state.machine, move)
        if path.is_dir() and not path.is_symlink() and (target.is_symlink() or not target.exists()):
            _exchange_with_link(path, target)
        folder_switch.replace_with_link(state.machine, move, OLD_SUFFIX)


def _exchange_with_link(path: Path, target: Path) -> None:
    with safe_walk.open_folder(target.parent) as folder, safe_walk.open_folder(path.parent) as parent:
        safe_walk.remove(folder, target.name)
        os.symlink(target, target.name, dir_fd=folder)
        # A user may own both folders, so they are reached through their descriptors.
        first = Path(f"/proc/self/fd/{parent}", path.name)
        second = Path(f"/proc/self/fd/{folder}", target.name)
        if not exchange_atomically(first, second):
            second.unlink()
            first.rename(second)


def _rename_paths(history: History) -> None:
    def moved(path: str) -> str:
        return path if mount_of(path, history.mounts) else history.mounts[0] + path

    descriptions: dict[str | None, str | None] = {}  # Many states share one.

    def description_of(state: State) -> str | None:
        if state.label.about not in descriptions:
            descriptions[state.label.about] = _moved_description(history, state, moved)
        return descriptions[state.label.about]

    for unit in history.units():
        history.rename_paths(unit, lambda path: escape(moved(unescape(path))), description_of)


def _moved_description(history: History, state: State, moved: Callable[[str], str]) -> str | None:
    unit = read_description(HistoryService(history), state)
    if unit is None:
        return state.label.about
    tops = tuple(escape(moved(unescape(top))) for top in unit.tops)
    content = msgspec.json.encode(replace(unit, tops=tops, user=unit.user and with_moved_paths(unit.user, moved)))
    history.put([Part(name=name_of(content), data=content)], is_tree_served=True)
    return name_of(content)


def _move_records(old_mounts: list[Path], mounts: list[Path]) -> None:
    for name in (STORE_RECORD, LAST_RAISE):
        old = old_mounts[0] / name
        for mount in mounts:
            if old.exists() and not (mount / name).exists():
                write_file(mount / name, old.read_bytes())
                shutil.copystat(old, mount / name)  # The store record's time is that of the last report.
    for mount in old_mounts:
        places.forget(mount)
        for name in (STORE_RECORD, LAST_RAISE) if mount not in mounts else ():
            (mount / name).unlink(missing_ok=True)

"""Prepares a far server for a change of its hamail. The functions raise HamailError or OSError.

The tree is only complete with this version's help, so it is completed before that version goes.
"""

import shutil

from hamail.disaster_recovery.far_copy import keeper, own_tree
from hamail.disaster_recovery.far_copy.enrolment import Enrolment
from hamail.disaster_recovery.far_copy.history.store import History
from hamail.disaster_recovery.far_copy.state import FarState, Mode, remove_file, write_file
from hamail.system.errors import SetupError
from hamail.system.text import lists

UNITS_SHOWN = 5
INVENTORY = "inventory"  # hamail 0.5.0 has listed the files of each mailbox in this folder.


def after_installation(state: FarState) -> None:
    """Begin or resume the history. The mail is recorded when the main site asks for that."""
    remove_file(state.folder / own_tree.STAYS_OWN)
    shutil.rmtree(state.folder / INVENTORY, ignore_errors=True)
    keeper.start(state)
    Enrolment(state).renew_gate()  # This also stops an older copier whose session has outlived the upgrade.


def _history_of(state: FarState) -> History | None:
    try:
        return own_tree.history_of(state)
    except SetupError:
        return None  # The store is gone.


def require_nothing_held(state: FarState) -> None:
    """Refuse while the history has mail that neither the tree nor the main site may have."""
    history = _history_of(state)
    if history is None:
        return
    held = [unit for unit in history.units() if (newest := history.newest(unit)) and newest.label.holds]
    if held:
        raise SetupError(
            f"this far server keeps mail that the main site may lack, in {lists.some_of(held, UNITS_SHOWN)}",
            "On the main site, hamailctl status and hamailctl copies name it. Restore it, or give it up with hamailctl "
            "storage accept-drop. To stop being a far server instead, run here: hamailctl far remove",
        )


def require_merged(state: FarState) -> None:
    if state.mode is not Mode.COPY or state.merge_record() is not None:
        hint = "Run on the active node: hamailctl far merge"
        raise SetupError("this far server has taken over, and its mail is not merged yet", hint)


def before_removal(state: FarState) -> None:
    """Make the tree a complete mail store, which needs no history and which another version may change.

    The history stays on the disk, and goes on after the next installation.
    """
    write_file(state.folder / own_tree.STAYS_OWN, b"")
    try:
        with state.locked():
            _complete_tree(state)
    except BaseException:
        remove_file(state.folder / own_tree.STAYS_OWN)
        raise
    keeper.remove(state)
    state.machine.systemd.reload_unit_files(check=False)


def _complete_tree(state: FarState) -> None:
    history = _history_of(state)
    if history is None:
        return
    own_tree.take(state)
    require_nothing_held(state)  # From here on, no sender can add a hold.
    if history.folder.exists():
        remove_file(history.folder / own_tree.HAS_FOLLOWED)

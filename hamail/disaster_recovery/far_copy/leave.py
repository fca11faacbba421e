"""Turns a far server back into an ordinary machine.

This runs on the far server, at the active node's request or for `hamailctl far remove`.
"""

import shutil
from contextlib import suppress

from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.admin.ssh import keys
from hamail.core.model.jobs import FarMode
from hamail.disaster_recovery.far_copy import enrolment, keeper, modes, own_tree, recovery
from hamail.disaster_recovery.far_copy.alarm.channels import FarChannels
from hamail.disaster_recovery.far_copy.containers.services import services_of
from hamail.disaster_recovery.far_copy.document import FarDocument
from hamail.disaster_recovery.far_copy.history.format import FOLDER
from hamail.disaster_recovery.far_copy.state import FarState, Mode
from hamail.system import safe_walk, work_records
from hamail.system.errors import SetupError

KEEP_HISTORY = f"leave the far server's history in {FOLDER}, where it no longer expires"


def leave(state: FarState) -> None:
    """Stop being a far server. The mail stays, and is served only after a takeover. This can be repeated."""
    with state.locked():
        keys.replace_lines(state.machine.path(keys.AUTHORIZED_KEYS), enrolment.KEY_PATTERN)
        state.end_syncs()
        _serve_again_after_takeover(state)
        keeper.remove(state)
        FarChannels(state).remove()
        with suppress(SetupError):  # The store may be gone.
            own_tree.take(state)
        recovery.remove(state)
        work_records.forget(recovery.TAKEOVER)
        if state.mode is not Mode.COPY:  # Its mail is its own from now on, so a new set-up must refuse it.
            for file in state.store_record_files(state.plan):
                file.unlink(missing_ok=True)
        services_of(state).give_back(is_serving=state.mode is Mode.SERVING)
        _remove_state(state)


def _serve_again_after_takeover(state: FarState) -> None:
    try:
        mode = state.store_record().facts.mode
    except SetupError:
        return  # There is no mail to serve.
    merge = state.merge_record()
    was_serving = merge is not None and merge.was_serving
    if mode.is_in_takeover or (mode is FarMode.CLOSED_IN_MERGE and was_serving):
        modes.serve(state)


def _remove_state(state: FarState) -> None:
    """Remove the far server's state folder.

    The plan and the mode go in one step. Without its mode, a repeated run would stop a server that serves.
    """
    last_files = (state.plan_file, state.serving_file, state.closed_file, state.folder / "lock")
    removed = state.folder.with_name(f"{state.folder.name}.removed")
    with safe_walk.open_folder(state.folder) as folder:
        for file in set(state.folder.iterdir()).difference(last_files):
            safe_walk.remove(folder, file.name)
    shutil.rmtree(removed, ignore_errors=True)
    state.folder.rename(removed)
    shutil.rmtree(removed)


class LeaveFarCopy(Procedure[FarDocument]):
    """The procedure `far remove`, as it runs on the far server itself."""

    name = "far remove"

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._state = FarState(self.machine)

    def check(self) -> Plan:
        if not self._state.plan_file.exists():
            raise SetupError("this is not a far server")
        self._plan = self._state.plan
        actions = ["remove the cluster's access to this server, and leave the mailboxes here", KEEP_HISTORY]
        if self._state.mode is not Mode.COPY:
            actions.append("keep the mail that has arrived since the takeover here; it can no longer be merged")
        return Plan(
            steps=[Step("Ending the far copy", lambda: leave(self._state))],
            actions=actions,
            question=f"Stop being the far copy of {self._plan.group.name}?",
        )

    def result(self) -> FarDocument:
        return FarDocument(group=self._plan.group.name, server=self._plan.server)

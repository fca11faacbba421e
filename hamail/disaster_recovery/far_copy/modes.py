"""Switches a far server between its modes: a copy, serving mail, and closed (see `state.Mode`).

The caller must hold the lock of the server's state. Each function can be repeated after an interruption.
"""

import sys

from hamail.admin.mail_store.store import Progress
from hamail.disaster_recovery.far_copy import service_takeover
from hamail.disaster_recovery.far_copy.containers.services import services_of
from hamail.disaster_recovery.far_copy.dumps import Dumps
from hamail.disaster_recovery.far_copy.merging import takeover_marks
from hamail.disaster_recovery.far_copy.serving import additions
from hamail.disaster_recovery.far_copy.state import FarState, Mode, remove_file
from hamail.services.dovecot import uid_raise
from hamail.services.dovecot.stale_locks import StaleLockSearch


def serve(state: FarState, progress: Progress = lambda _: None) -> list[str]:
    """Accept mail and logins, and return any warnings. The names in the DNS stay as they are."""
    state.store_record()  # This raises if the store is gone, because empty mailboxes must not be served.
    services = services_of(state)
    warnings = []
    if state.mode is not Mode.SERVING:
        state.set_mode(Mode.CLOSED)
        state.end_syncs()
        if not Dumps(state).finish_load():
            warnings.append("A database could not be loaded completely.")
        services.stop()
        additions.complete_tree(state)
        warnings += service_takeover.use_copied_data(state)
        warnings += _prepare_mailboxes(state, progress)
        warnings += takeover_marks.mark(state)
        services.allow_logins()
        state.set_mode(Mode.SERVING)  # From here on, a boot starts all of mail.
    elif not state.has_dovecot_protocols():  # The mode is SERVING, but Dovecot is not set up to accept logins.
        services.stop_dovecot()
        services.allow_logins()
    services.start()
    return warnings


def _prepare_mailboxes(state: FarState, progress: Progress) -> list[str]:
    """Remove stale locks, raise the next UIDs, and return any warnings.

    Clients may know UIDs of mail that has never been copied, and new mail must not get those.
    """
    mounts = [str(mount) for mount in state.store.mounts]
    StaleLockSearch(mounts).run(lambda: True)
    warnings = []
    for mount in mounts:
        _, errors = uid_raise.raise_uids(mount, progress, is_far=True)
        warnings += [f"UIDs may be reused in {error}" for error in errors]
    return warnings


def close(state: FarState) -> None:
    """Stop accepting mail, deliver the queue, and end all logins. Dovecot goes on looking up users."""
    state.set_mode(Mode.CLOSED)
    services_of(state).close()


def become_copy(state: FarState) -> None:
    """Return to the mode of a copy, which the copier may update. The server must be closed."""
    services_of(state).retire()
    Dumps(state).keep_databases()
    for warning in service_takeover.use_own_data(state):
        sys.stderr.write(f"{warning}\n")
    state.set_mode(Mode.COPY)
    additions.forget(state)


def undo_merge(state: FarState) -> None:
    """Return to the mode from before a merge that has broken off. Its record stays if it has to be repeated."""
    record = state.merge_record()
    if record is None:
        return
    if record.was_serving and state.mode is not Mode.COPY:
        serve(state)
        return
    if state.mode is Mode.CLOSED:
        become_copy(state)
    # Remove the record if nothing is left to repeat. If the server was serving and is a copy now, the merge has reached
    # its very end. If the merge had not begun its last pass (`is_late`), no queued mail can be on its way.
    if record.was_serving or not record.is_late:
        remove_file(state.merge_file)

"""Finishes an interrupted takeover on a far server, or undoes an interrupted merge there.

A systemd unit runs this module. Each takeover and merge starts that unit, and so does a boot. It also keeps trying to
point the DNS names at the far server after a takeover that could not reach the DNS, and adds the mail that the
takeover has still to add.
"""

import os
import sys
import time
from contextlib import suppress

from hamail.admin.procedure.long_timeouts import machine_with_long_timeouts
from hamail.disaster_recovery.far_copy import modes, names, takeover_test
from hamail.disaster_recovery.far_copy.containers.services import services_of
from hamail.disaster_recovery.far_copy.serving import additions, descriptions
from hamail.disaster_recovery.far_copy.state import FarState, remove_file, write_file
from hamail.entry_points import EntryPoint
from hamail.system import locks, programs, work_records
from hamail.system.disk import RealDisk
from hamail.system.errors import HamailError

TAKEOVER = "takeover"  # The name of the procedure.
UNIT = "hamail-far-recovery.service"
UNITS = "/etc/systemd/system"
POLL_S = 2.0  # How often to check whether the takeover or merge is still running.
RETRY_S = 15.0
ADDING_S = 15.0  # After this time, no further mailbox is begun until the names have had another try.
UNIT_TEXT = """# This is a far server of hamail.
[Unit]
Description=hamail completion of an interrupted takeover or merge
ConditionPathExists=|{takeover}
ConditionPathExists=|{handover}
ConditionPathExists=|{merge}
ConditionPathExists=|{additions}
After=local-fs.target network-online.target postgresql.service mariadb.service

[Service]
ExecStart={command}
Restart=on-failure
RestartSec=10
LimitCORE=0

[Install]
WantedBy=multi-user.target
"""


def start(state: FarState) -> None:
    """Start the unit, and have it started at boot. The caller has the lock, so the unit is not at work just now."""
    machine = state.machine
    command = " ".join(EntryPoint.FAR_RECOVERY.installed())
    text = UNIT_TEXT.format(
        takeover=state.takeover_file,
        handover=state.handover_file,
        merge=state.merge_file,
        additions=additions.file_of(state),
        command=command,
    )
    write_file(machine.path(UNITS) / UNIT, text.encode(), 0o644)
    machine.systemd.enable(UNIT)
    with suppress(FileNotFoundError):
        RealDisk().sync_directory(machine.path(UNITS) / "multi-user.target.wants")
    machine.systemd.restart(UNIT, wait=False)


def remove(state: FarState) -> None:
    state.machine.systemd.disable(UNIT, now=True, check=False)
    (state.machine.path(UNITS) / UNIT).unlink(missing_ok=True)


def forget_takeover(state: FarState) -> None:
    """Remove the records of an unfinished takeover. The caller must hold the lock of the state."""
    work_records.forget(TAKEOVER)
    remove_file(state.takeover_file)


def _is_anybody_at_work(state: FarState) -> bool:
    return any(map(locks.is_locked, (state.handover_file, state.takeover_file, state.merge_file)))


def recover(state: FarState) -> bool:
    """Finish the takeover or undo the merge, and return True. Return False if it is still running.

    It also returns False if further mailboxes wait for mail. They get it even if the names cannot be moved.
    """
    try:
        is_finished = _finish_or_undo(state)
    finally:
        _add_some_mail(state)
    return is_finished and not additions.is_due(state)


def _add_some_mail(state: FarState) -> None:
    """Add mail for a limited time, because the names may still have to be moved."""
    end_s = time.monotonic() + ADDING_S
    while time.monotonic() < end_s and additions.is_due(state) and not _is_anybody_at_work(state):
        with state.locked():
            if additions.is_due(state):
                services_of(state).start_dovecot()  # After a boot, it may not run yet.
                additions.add_next(state)
        if not additions.is_due(state):
            for line in descriptions.unadded(additions.load(state)):
                sys.stderr.write(f"{line}\n")


def _finish_or_undo(state: FarState) -> bool:
    if _is_anybody_at_work(state):
        return False
    with state.locked():
        if _is_anybody_at_work(state):
            return False
        if state.takeover_file.exists():
            for warning in modes.serve(state):
                sys.stderr.write(f"{warning}\n")
            takeover_test.require_passed(state)
            names.point_at_far_server(state.plan)
            forget_takeover(state)
        else:
            modes.undo_merge(state)
    return True


def main() -> None:
    os.umask(0o022)
    os.environ["PATH"] = programs.SYSTEM_PATH
    state = FarState(machine_with_long_timeouts())
    last_logged_error = ""
    while state.plan_file.exists():
        try:
            if recover(state):
                return
            time.sleep(POLL_S)
        except (HamailError, OSError) as error:
            if str(error) != last_logged_error:
                last_logged_error = str(error)
                sys.stderr.write(f"{error}; this is tried again every {RETRY_S:g} s\n")
            time.sleep(RETRY_S)


if __name__ == "__main__":
    main()

"""Looks after the far server's history. A systemd unit runs this module for as long as the machine is a far server.

It counts the running time, lets old states expire once a day, and looks for damage. While the server is a copy, it
keeps the tree ready for a takeover. After a takeover, it records the tree in the history. It also reports a
main site that has fallen silent (`alarm`).
"""

import os
import sqlite3
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial

from hamail.admin.mail_store.room import NoRoom
from hamail.admin.procedure.long_timeouts import machine_with_long_timeouts
from hamail.disaster_recovery.far_copy import ballast, growth, own_tree
from hamail.disaster_recovery.far_copy.alarm.watch import SilenceWatch
from hamail.disaster_recovery.far_copy.containers.services import services_of
from hamail.disaster_recovery.far_copy.handover_request import AbandonedQueue
from hamail.disaster_recovery.far_copy.history import checks
from hamail.disaster_recovery.far_copy.history.replay import Replay
from hamail.disaster_recovery.far_copy.history.store import History
from hamail.disaster_recovery.far_copy.history.tree import Tree, is_in_tree
from hamail.disaster_recovery.far_copy.merging import unmerged_holds
from hamail.disaster_recovery.far_copy.state import FarState, Mode, write_file
from hamail.entry_points import EntryPoint
from hamail.services.far.agent import INSTALLED_FILE
from hamail.system import locks, programs
from hamail.system.errors import HamailError
from hamail.system.processes import boottime_s
from hamail.system.running_time import DAY_S

TURN_S = 2.0
TICK_S = 300  # How often the running time is stored, and some objects are read again.
VERIFY_S = 3.0
ROUND_S = 60  # The shortest time between two checks of a unit.
PAUSE_FACTOR = 20  # Checks take one part in this many of the time.
LAST_EXPIRY = "last-expiry"  # This file has the day of running time.

UNIT = "hamail-far-history.service"
UNIT_FILE = f"/etc/systemd/system/{UNIT}"
UNIT_TEXT = """# This is a far server of hamail.
[Unit]
Description=hamail history of the far copy
ConditionPathExists={plan}
After=local-fs.target

[Service]
ExecStart={command}
Restart=always
RestartSec=10
Nice=10
LimitCORE=0

[Install]
WantedBy=multi-user.target
"""


def start(state: FarState) -> None:
    """Start the unit unless it runs, and have it started at boot."""
    machine = state.machine
    text = UNIT_TEXT.format(plan=state.plan_file, command=" ".join(EntryPoint.FAR_KEEPER.installed()))
    if programs.read_head(machine.path(UNIT_FILE)) != text:
        write_file(machine.path(UNIT_FILE), text.encode(), 0o644)
        machine.systemd.reload_unit_files()
    if not machine.is_unit_active(UNIT):
        machine.systemd.enable(UNIT, now=True)


def remove(state: FarState) -> None:
    state.machine.systemd.disable(UNIT, now=True, check=False)
    state.machine.path(UNIT_FILE).unlink(missing_ok=True)


def check_unit(history: History, unit: str) -> None:
    """Look for damage in a unit's newest state, and put its files into the tree."""
    tree = Tree(history)
    with history.locked(), Replay(history) as replay:
        checks.check_unit(history, unit, replay)
        if tree.follows and is_in_tree(unit) and not unmerged_holds.is_left_for_later(history, unit):
            try:
                tree.refresh(replay.files(unit))
                checks.note_room(history, unit, fits=True)
            except NoRoom:
                checks.note_room(history, unit, fits=False)


def expire_if_due(history: History) -> None:
    file = history.folder / LAST_EXPIRY
    with history.locked():
        today = str(history.running_s() // DAY_S)
        if programs.read_head(file) != today:
            Tree(history).expire()
            write_file(file, today.encode())


class Keeper:
    """Each job is tried in each turn, so that one that fails holds up no other."""

    def __init__(self, state: FarState) -> None:
        self._state = state
        self._watch = SilenceWatch(state)
        self._queue = AbandonedQueue(state)
        self._recording = ExitStack()
        self._recorder: own_tree.Recorder | None = None
        self._next_tick_s = 0.0
        self._next_round_s = 0.0
        self._next_check_s = 0.0
        self._unchecked: list[str] = []
        self._errors: dict[str, str] = {}

    def turn(self) -> None:
        if self._state.growth_file.exists():
            self._finish_growth()
        self._try("watch", self._watch.turn)  # This needs no history, so it works even without the mail disk.
        self._try("guard", lambda: services_of(self._state).guard_copy())
        self._try("queue", self._queue.turn)
        for job in (self._record, self._tick, self._check):
            self._try(job.__name__, partial(self._with_history, job))

    def _finish_growth(self) -> None:
        self._recorder = None
        self._recording.close()
        try:
            growth.finish(self._state)
        except (HamailError, OSError) as error:
            sys.stderr.write(f"The store cannot move to the paths of the pair: {error}\n")

    def _with_history(self, job: Callable[[History], None]) -> None:
        job(own_tree.history_of(self._state))

    def _try(self, name: str, job: Callable[[], None]) -> None:
        error = ""
        try:
            job()
        except (HamailError, OSError, sqlite3.Error) as failure:
            error = str(failure)
        if error and error != self._errors.get(name):
            sys.stderr.write(f"{error}\n")
        self._errors[name] = error

    def _record(self, history: History) -> None:
        """Record the tree while users are served. A takeover must not wait for that, and a merge does it itself."""
        state = self._state
        is_busy = locks.is_locked(state.merge_file) or locks.is_locked(state.takeover_file)
        recorder = self._recorder
        self._recorder = None
        with self._recording.pop_all() as recording:
            if state.mode is Mode.SERVING and not is_busy and not Tree(history).follows:
                recorder = recorder or recording.enter_context(own_tree.recording(state))
                recorder.turn()
                self._recorder = recorder
                self._recording = recording.pop_all()

    def _tick(self, history: History) -> None:
        if boottime_s() < self._next_tick_s:
            return
        self._next_tick_s = boottime_s() + TICK_S
        with history.locked():
            with suppress(OSError):  # On a full disk, the expiry must still run.
                history.running_time.tick(at_least_s=history.running_s())
            changed = checks.verify_some(history, VERIFY_S)
        for name in changed:
            sys.stderr.write(f"The object {name} is damaged, so the disk may be failing.\n")
        expire_if_due(history)
        with history.locked():
            ballast.keep(history)

    def _check(self, history: History) -> None:
        began_s = boottime_s()
        if began_s < self._next_check_s:
            return
        if not self._unchecked and began_s >= self._next_round_s:
            self._next_round_s = began_s + ROUND_S
            self._unchecked = history.units()
        try:
            while self._unchecked and boottime_s() < began_s + TURN_S / PAUSE_FACTOR:
                check_unit(history, self._unchecked.pop())
        finally:
            self._next_check_s = began_s + PAUSE_FACTOR * (boottime_s() - began_s)


def main() -> None:
    os.umask(0o022)
    os.environ["PATH"] = programs.SYSTEM_PATH
    state = FarState(machine_with_long_timeouts())
    keeper = Keeper(state)
    installed = INSTALLED_FILE.stat()
    # After an upgrade of hamail, systemd starts the new version.
    while state.plan_file.exists() and INSTALLED_FILE.stat().st_ctime_ns == installed.st_ctime_ns:
        keeper.turn()
        time.sleep(TURN_S)


if __name__ == "__main__":
    main()

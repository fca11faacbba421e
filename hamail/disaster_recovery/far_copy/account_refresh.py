"""Runs the module `accounts` in the background, which sends settings and accounts to the far server.

It runs regularly, after a change of the settings, and when a new user appears.
"""

from collections.abc import Collection
from concurrent.futures import Future, ThreadPoolExecutor  # noqa: TID251 - There is no event loop, and every result is read.
from typing import NamedTuple

from hamail.admin.mail_store.store import Store
from hamail.disaster_recovery.far_copy import changes
from hamail.disaster_recovery.far_copy.containers import folders as stack_folders
from hamail.entry_points import EntryPoint
from hamail.services.shared_settings.shared_files import FILE_FINDERS
from hamail.system import programs
from hamail.system.processes import boottime_s

EVERY_S = 300
LOOK_S = 3  # How often the settings are checked for changes.
RETRY_S = 30  # The interval after a failure.
PAUSE_FACTOR = 10  # A run is followed by a pause that is at least this many times as long.
ERROR_CHARACTERS = 300  # A longer error is cut off.


class Run(NamedTuple):
    """The result of one run of `accounts`."""

    users: set[str]  # The users who existed when it began.
    error: str
    next_run_s: float  # The boot time at which the next run is due.


def run_accounts(group: str) -> str:
    """Run `accounts` for a group, and return its error, or "".

    It is a program of its own, because it forks, which a process with threads must not do.
    """
    try:
        done = programs.run(EntryPoint.FAR_ACCOUNTS.child(group), None)
    except programs.ProgramError as failure:
        return str(failure)
    return done.last_line if done.code else ""


class AccountRefresh:
    """Schedules the runs of `accounts`. The copier calls `advance` in each turn."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._pool = ThreadPoolExecutor(1)
        self.running: Future[Run] | None = None
        self._settings_digest = ""
        self._next_run_s = 0.0
        self._next_look_s = 0.0
        self.introduced: set[str] = set()  # The users whose accounts the far server should have by now.
        self.error = ""

    def make_due(self) -> None:
        self._settings_digest = ""

    @property
    def is_current(self) -> bool:
        """True if a run has begun and ended since `make_due`. It may have failed."""
        return bool(self._settings_digest) and self.running is None

    def advance(self, users: Collection[str]) -> None:
        """Collect the result of a finished run, and begin a new one if that is due."""
        if self.running is not None:
            if not self.running.done():
                return
            run = self.running.result()
            self.running = None
            self.introduced.update(run.users)
            self.error = run.error
            self._next_run_s = run.next_run_s
        has_new_users = not self.introduced.issuperset(users)
        if self._settings_digest and boottime_s() < self._next_look_s and not has_new_users:
            return
        self._next_look_s = boottime_s() + LOOK_S
        digest = self._digest_of_settings()
        if digest != self._settings_digest or has_new_users or boottime_s() > self._next_run_s:
            self._settings_digest = digest
            self.running = self._pool.submit(self._run, set(users))

    def _digest_of_settings(self) -> str:
        mounts = [str(mount) for mount in self._store.other_mounts]
        paths = []
        for service, find_files in FILE_FINDERS.items():
            for config in self._store.machine_configs(service):
                paths += [str(file.resolve()) for file in find_files(config, mounts)]
        return changes.digest(paths) + "".join(one.id for one in stack_folders.containers_of(self._store.group))

    def _run(self, users: set[str]) -> Run:
        began_s = boottime_s()
        error = run_accounts(self._store.group.name)
        if error:
            error = f"accounts and settings cannot be copied: {error[:ERROR_CHARACTERS]}"
        pause_s = max(RETRY_S if error else EVERY_S, PAUSE_FACTOR * (boottime_s() - began_s))
        return Run(users=users, error=error, next_run_s=boottime_s() + pause_s)

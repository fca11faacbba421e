"""What a far server stores about itself: its plan, its mode, and an unfinished takeover or merge."""

import os
import signal
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from enum import Enum
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from hamail.admin.mail_store.store import Store
from hamail.core.model.jobs import FarFacts
from hamail.disaster_recovery.far_copy.far_store import FarStore
from hamail.disaster_recovery.far_copy.history.reading import HistoryReader
from hamail.disaster_recovery.far_copy.history.tree import FOLLOWS
from hamail.disaster_recovery.far_copy.protocol import FarPlan, StoreRecord
from hamail.services.base.setup_host import Machine
from hamail.services.dovecot_commands import CONFIG_NAME
from hamail.services.far.agent import FAR_PLAN
from hamail.system import locks, processes
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import SetupError
from hamail.system.programs import read_head
from hamail.system.stored_records import EssentialRecord

# This file is in each mount point, so it is missing if the store is emptied or unmounted.
STORE_RECORD = ".hamail-far.json"
SYNC_DESCRIPTOR = 9  # Each sync has `sessions_file` open under this number.
LOCK_WAIT_S = 500.0
UNLOCK_S = 5.0  # How long syncs may take to release their locks, while users are served.
KILL_S = 30.0  # How long to wait for killed syncs to end.


class Mode(Enum):
    COPY = "copy"  # Dovecot runs without protocols, and only looks up users.
    SERVING = "serving"  # It has taken over.
    CLOSED = "closed"  # It neither takes copies nor serves, as within a takeover and at the end of a merge.


class MergeRecord(Struct, frozen=True, kw_only=True):
    """An unfinished merge. The session that works on it keeps the record's file locked."""

    was_serving: bool  # The mode to which the server returns if the merge breaks off.
    is_late: bool = False  # True from its last pass on. The queue may then be on its way to the main site.


_ADD_AGAIN = "Unless this server has taken over, remove the file, and repeat `hamailctl far add` on the main site"
_PLAN = EssentialRecord(FarPlan, _ADD_AGAIN, makes_folder=True)
STORE = EssentialRecord(StoreRecord, _ADD_AGAIN, makes_folder=True)
MERGE = EssentialRecord(MergeRecord, "Remove it, and run: hamailctl far merge", makes_folder=True)


def write_file(file: Path, content: bytes, mode: int = 0o600) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    write_atomically(RealDisk(), file, content, mode=mode)


def remove_file(file: Path) -> None:
    file.unlink(missing_ok=True)
    RealDisk().sync_directory(file.parent)


class FarState:
    """The files in which a far server keeps its state, and the lock that guards them."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.plan_file = machine.path(str(FAR_PLAN))
        self.folder = self.plan_file.parent
        self.serving_file = self.folder / "serving"
        self.closed_file = self.folder / "closed"
        self.merge_file = self.folder / "merge.json"
        self.takeover_file = self.folder / "takeover"  # It is there until mail runs and the names point here.
        self.handover_file = self.folder / "handover"  # While it is locked, it asks the main site to hand over.
        self.names_allowed_file = self.folder / "names-allowed"  # This takeover has passed its test, or was forced.
        self.test_mail_file = self.folder / "test-mail.json"  # It names the users who may still have a test mail.
        self.expectation_file = self.folder / "expectation.json"  # What the main site has last expected in a test.
        self.growth_file = self.folder / "growth.json"  # It is there while the store moves to the paths of a pair.
        self.sessions_file = self.folder / "sessions"
        self.accounts_file = self.folder / "accounts"  # Its time is that of the accounts and settings.

    @property
    def plan(self) -> FarPlan:
        return _PLAN.require(self.plan_file)

    def save_plan(self, plan: FarPlan) -> None:
        _PLAN.write(self.plan_file, replace(plan, files={}))

    @property
    def store(self) -> Store:
        plan = self.plan
        mounts = tuple(self.machine.path(mount) for mount in plan.mounts)
        has_taken_over = self.mode is not Mode.COPY
        store = FarStore(
            cluster=plan.cluster, group=plan.group, mounts=mounts, source="", has_taken_over=has_taken_over
        )
        store.choose_programs()
        return store

    @property
    def does_tree_follow(self) -> bool:
        return (HistoryReader(self.store.mounts).folder / FOLLOWS).exists()

    @property
    def mode(self) -> Mode:
        if self.serving_file.exists():
            return Mode.SERVING
        if self.closed_file.exists():
            return Mode.CLOSED
        return Mode.COPY

    @property
    def is_mere_copy(self) -> bool:
        """True if this server is a copy, and has not even recorded a takeover."""
        return not self.takeover_file.exists() and self.mode is Mode.COPY

    def set_mode(self, mode: Mode) -> None:
        """Change the mode durably and in one step. The caller has the lock.

        The mode is stored as a marker file. COPY and SERVING can be entered only from CLOSED.
        """
        if mode is Mode.COPY:
            self.closed_file.unlink(missing_ok=True)
        elif mode is Mode.SERVING:
            self.closed_file.rename(self.serving_file)
        elif self.mode is Mode.SERVING:
            self.serving_file.rename(self.closed_file)
        else:
            write_file(self.closed_file, b"")
        RealDisk().sync_directory(self.folder)

    def locked(self) -> AbstractContextManager[int]:
        return locks.locked(self.folder / "lock", wait_s=LOCK_WAIT_S)

    @contextmanager
    def locked_as_copy(self) -> Iterator[None]:
        """Hold the lock during the block. Raises SetupError if this server has taken over."""
        with self.locked():
            if self.store_record().facts.mode.has_taken_over:
                raise SetupError("it has taken over", "Bring its mail home first: hamailctl far merge")
            yield

    def store_record_files(self, plan: FarPlan) -> list[Path]:
        return [self.machine.path(mount) / STORE_RECORD for mount in plan.mounts]

    def store_record(self) -> StoreRecord:
        """Return the last report of the main site, with the present mode. Raises SetupError if the store is gone."""
        if self.growth_file.exists():
            hint = "Try again in a moment. If that does not help, see: journalctl -u hamail-far-history"
            raise SetupError("its store is moving to the paths of the pair", hint)
        files = self.store_record_files(self.plan)
        try:
            records = [STORE.require(file) for file in files]
        except FileNotFoundError:
            raise self._store_is_gone() from None
        # A takeover is recorded before the request ends, so this order shows at least one of the two.
        handover = read_head(self.handover_file) if locks.is_locked(self.handover_file) else ""
        return replace(records[0], facts=self._with_mode(records[0].facts), handover=handover)

    def _store_is_gone(self) -> SetupError:
        plan = self.plan
        hint = f"Mount it there, or copy everything again: hamailctl far add {plan.server}"
        if self.mode is not Mode.COPY:
            hint = "Mount it there. If its mail is permanently lost, end the far copy: hamailctl far remove"
        return SetupError(f"its store {' or '.join(plan.mounts)} is empty or not mounted", hint)

    def _with_mode(self, facts: FarFacts) -> FarFacts:
        mode = self.mode
        return replace(
            facts,
            taken_over=mode is not Mode.COPY,
            closed=mode is Mode.CLOSED,
            takeover_unfinished=self._is_takeover_unfinished(),
            merge_unfinished=self.merge_record() is not None,
            merge_running=locks.is_locked(self.merge_file),
        )

    def merge_record(self) -> MergeRecord | None:
        if record := MERGE.read(self.merge_file):
            return record
        # A merge of 0.3.0 has left only the number of its process. It is safer to serve than to shut users out.
        if self.mode is Mode.CLOSED and read_head(self.closed_file):
            return MergeRecord(was_serving=True)
        return None

    def _is_takeover_unfinished(self) -> bool:
        """True if a takeover has begun and has not ended.

        A takeover of 0.3.0 has no file, but has left the server closed, or Dovecot without its protocols.
        """
        if self.takeover_file.exists():
            return True
        if self.mode is Mode.CLOSED:
            return self.merge_record() is None
        return self.mode is Mode.SERVING and not self.has_dovecot_protocols()

    @property
    def dovecot_file(self) -> Path:
        """The configuration with which Dovecot starts. It includes the group's own."""
        return self.folder / CONFIG_NAME

    def has_dovecot_protocols(self) -> bool:
        if self.plan.is_stack:
            return True
        return self.dovecot_file.exists() and "protocols =" not in self.dovecot_file.read_text().splitlines()

    def running_syncs(self) -> list[processes.Process]:
        syncs = []
        for pid in processes.all_pids():
            if _opened_file(pid) == str(self.sessions_file):
                syncs.append(processes.find(pid))
        return list(filter(None, syncs))

    def end_syncs(self) -> None:
        """Kill the syncs. Those of a dead node would hold the locks of their mailboxes until their time limit.

        A takeover removes the lock files that killed syncs leave. After it, such a file would make a user wait.
        """
        syncs = self.running_syncs()
        if self.mode is Mode.SERVING:
            processes.send_signal(syncs, signal.SIGTERM)
            processes.wait_gone(syncs, UNLOCK_S)
            syncs = self.running_syncs()
        processes.send_signal(syncs, signal.SIGKILL)
        if processes.wait_gone(syncs, KILL_S):
            raise SetupError("a running doveadm cannot be ended, so its disk may hang")


def _opened_file(pid: int) -> str:
    try:
        return os.readlink(f"/proc/{pid}/fd/{SYNC_DESCRIPTOR}")  # noqa: PTH115 - pathlib is too slow here
    except OSError:
        return ""

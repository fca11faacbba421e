"""Sends the changed units of a mail store to a history, turn by turn, and knows a moment before which all is there.

For each unit that is due, a turn
1. finds out what the history has, unless the list of files knows that already;
2. looks at the files until they are at rest (`survey`, `pause`), while their new objects are sent (`outbox`);
3. proposes the differences as the unit's next state.

A unit stays due until the history has acknowledged that state. Any doubt is settled by reading or sending again.
"""

import math
import sqlite3
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import NamedTuple, TypeAlias

import msgspec
from msgspec.structs import replace

from hamail.admin.ssh.session import Refusal
from hamail.core.model.jobs import INCOMPLETE
from hamail.disaster_recovery.far_copy.history import format as history_format
from hamail.disaster_recovery.far_copy.history.file_kinds import FileKind, kind_of
from hamail.disaster_recovery.far_copy.history.format import Change, Entry, Hold, Label, State, escape, unescape
from hamail.disaster_recovery.far_copy.history.messages import PAGE_CHANGES, Destination, Proposal, Receipt
from hamail.disaster_recovery.far_copy.sending import large_files, pause
from hamail.disaster_recovery.far_copy.sending.file_list import FileList, UnitFiles, UnitRecord
from hamail.disaster_recovery.far_copy.sending.outbox import Content, Outbox, Overflow, name_of
from hamail.disaster_recovery.far_copy.sending.survey import TICK_S, OutOfTime, Reader, Survey
from hamail.disaster_recovery.far_copy.sending.units import OTHER_FILES, Layout, Unit, UnitKind
from hamail.system.changed_paths import path_and_parents
from hamail.system.errors import HamailError, SetupError
from hamail.system.processes import boottime_s

TURN_S = 2.0  # A turn begins no further unit after this time, so that a first copy does not hold up new mail.
BACKLOG_S = 0.5  # The backlog gets this time even if busy users have taken the whole turn.
FREE_LOOKS = 3
PAUSED_LOOKS = 8
PAUSE_S = 1.0  # After this time, a pause ends as soon as it has had as many looks as FREE_LOOKS.
PAUSE_SHARE = 10  # A unit's clients are paused for at most one part in this many of the time.
EXAMINE_S = 20 * 3600  # How often the size and time of every mail is checked.
RETRY_S = 300  # How often a file that cannot be read is tried again.
LARGE_FILES_S = 30  # How often the large files are looked at that have been left for later.
SERVICE_S = 300  # How often the data of a service is sent, or tried again.
NAMED_PATHS_MAX = 10_000


class Step(NamedTuple):
    """A state that is about to be proposed."""

    unit: Unit
    head: State | None  # The state that it replaces.
    files: UnitFiles
    is_removed: bool  # True if the layout no longer has the unit, so that the state is empty.


class Undecided(Exception):
    """A judge wants to see a unit again in the next turn, because a client may be in the middle of something."""


# A judge returns the holds that a step adds. After Undecided, HamailError or OSError, the unit is tried again.
Judge: TypeAlias = Callable[[Step], Iterable[Hold]]


@dataclass
class Work:
    """A unit that is due."""

    good_s: float  # All its mail from before this boot time is in the history. It may be 0 or INCOMPLETE.
    paths: set[str] | None = None  # Where it may have changed. None means anywhere.
    is_backlog: bool = False  # True if it may wait for the units that have only just changed.
    is_thorough: bool = False
    is_whole: bool = False  # True if the history's newest state is damaged.
    distrusts: bool = False  # True if the history lacks objects that it should have.
    is_awaited: bool = False  # True for a service's data without which the copy does not count as current.
    problem: str = ""


@dataclass
class _Ready:
    name: str
    proposal: Proposal
    record: UnitRecord


class Sender:
    """The methods raise HamailError or OSError. After any error, make a new sender. Times in _s are boot times."""

    def __init__(
        self,
        mounts: Sequence[Path],
        list_file: Path,
        destination: Destination,
        *,
        judge: Judge = lambda _: (),
        is_far: bool = False,
        inherits: bool = False,
        wrap_reader: Callable[[Reader], Reader] = lambda read: read,
        progress: Callable[[], None] = lambda: None,
        halt: Callable[[Unit], AbstractContextManager[None]] = lambda _: nullcontext(),
    ) -> None:
        self._mounts = [escape(str(mount)) for mount in mounts]
        self._list_file = list_file
        self._destination = destination
        self._judge = judge
        self._is_far = is_far
        self._inherits = inherits
        self._wrap_reader = wrap_reader
        self._halt = halt  # This keeps a service from writing.
        self._next_service_s: dict[str, float] = {}
        self._outbox = Outbox(destination, progress)
        with self._listing():
            self._list = FileList(list_file)
            self._records = self._list.records()
        self._settled_s = 0.0  # The units that are not due were complete at this time.
        self._pause_again_s: dict[str, float] = {}
        self._read_again_s: dict[str, float] = {}
        self._with_large_files: set[str] = set()  # The units with a changed file that has been left for later.
        self._large_files_s = 0.0
        self._retry_s = boottime_s() + RETRY_S
        self._to_examine: list[str] = []
        self._left_alone: set[str] = set()
        self.layout = Layout()
        self.heads: dict[str, State] = {}  # The history's newest state of each unit.
        self.due: dict[str, Work] = {}
        self.unreadable: dict[str, dict[str, str]] = {}  # For each unit, the cause for each path that is not copied.
        self.commits = 0
        # This returns the paths that have changed during a turn. The next turn must be told of them again.
        self.latest_changes: Callable[[], Iterable[str]] = lambda: ()
        self.has_backlog = False  # True if the last turn has left work that needs no waiting.

    def close(self) -> None:
        self._list.close()

    @contextmanager
    def _listing(self) -> Iterator[None]:
        try:
            yield
        except sqlite3.OperationalError as error:
            raise SetupError(f"the list of copied files cannot be written: {error}") from None
        except (sqlite3.DatabaseError, msgspec.DecodeError) as error:
            FileList.discard(self._list_file)
            raise SetupError(f"the list of copied files is damaged, and is made again: {error}") from None

    @property
    def good_s(self) -> float:
        """A time before which all that was written to the store is in the history. It may be 0 or INCOMPLETE."""
        counted = (work for name, work in self.due.items() if work.is_awaited or not _is_service(name))
        return min([self._settled_s, *(work.good_s for work in counted)])

    def hurry_services(self) -> None:
        """Send the changed data of all services at once, and let `good_s` wait for it."""
        self._next_service_s.clear()
        for name, work in self.due.items():
            if _is_service(name) and not work.is_awaited:
                work.is_awaited = True
                work.good_s = self._settled_s if self._has_files(name) else work.good_s

    def is_put_off(self, name: str) -> bool:
        """True for a service that has had its turn a short while ago."""
        return boottime_s() < self._next_service_s.get(name, 0)

    def problems(self) -> dict[str, str]:
        """Return the cause for each owner of a unit that cannot be sent."""
        units = self.layout.units
        failing = sorted((name, work.problem) for name, work in self.due.items() if work.problem)
        return {units[name].owner if name in units else name: problem for name, problem in failing}

    def make_due(self, name: str) -> Work:
        """Have the next turn look at a whole unit."""
        work = self.due.setdefault(name, Work(self._settled_s))
        work.paths = None
        return work

    def read_heads(self) -> bool:
        """Ask the history for its newest states. Return False if it is not ready. Call this first, and regularly."""
        heads = self._destination.heads()
        if not heads.is_ready:
            return False
        self.heads = dict(heads.states)
        for name in {*self._records, *self.heads}:
            known = self._records[name].head if name in self._records else None
            head = self.heads.get(name)
            if name in self._records and _id_of(known) != _id_of(head):
                work = self.make_due(name)
                if known and known.label.about and (head is None or head.number < known.number):
                    work.good_s = INCOMPLETE  # The history has gone back.
        for name in self.heads.keys() & set(heads.damaged):
            work = self.make_due(name)
            work.good_s = INCOMPLETE
            work.is_whole = True
        return True

    def set_layout(self, layout: Layout) -> None:
        """Replace the units. Those that are new, have changed or are gone become due."""
        earlier = self.layout
        self.layout = layout
        for name in layout.units:
            if layout.units[name] != earlier.units.get(name) or layout.digest_of(name) != earlier.digest_of(name):
                self.make_due(name).is_backlog |= not earlier.units
                if not self.heads:
                    self.due[name].good_s = INCOMPLETE

    def note_changed(self, paths: Iterable[str]) -> None:
        """Take the real paths that may have changed, each with all below it."""
        with self._listing():
            for path in map(escape, paths):
                mount = history_format.mount_of(path, self._mounts)
                if mount and history_format.below_mount(path, mount).startswith(history_format.NOT_IN_ANY_UNIT):
                    continue
                for inner in self.layout.units_below(path):
                    self.make_due(inner)
                if name := self.layout.unit_of(path):
                    UnitFiles(self._list, name).doubt(path)
                    work = self.due.setdefault(name, Work(self._settled_s, paths=set()))
                    if work.paths is not None:
                        work.paths.add(path)
                        work.paths = work.paths if len(work.paths) < NAMED_PATHS_MAX else None
            self._list.save()

    def examine_all(self) -> None:
        """Have the next look at each unit check the size and time of every mail."""
        for name in self.layout.units:
            self.make_due(name).is_thorough = True

    def turn(self, settled_s: float, left_alone: Collection[str] = (), only: Collection[str] | None = None) -> None:
        """Work on the due units, or `only` on some. All changes before `settled_s` must have been noted.

        The units that are `left_alone` are not sent, and do not count for `good_s`.
        """
        for name in self._left_alone.difference(left_alone):
            self.make_due(name).good_s = INCOMPLETE
        self._left_alone = set(left_alone)
        self._add_regular_work()
        for name in left_alone:
            self.due.pop(name, None)
        self.has_backlog = False
        self._settled_s = settled_s
        ready = []
        last = self.layout.attachments if only is None or self.layout.attachments in only else None
        with self._listing():
            try:
                for name in self._units_for_a_turn(only, last):
                    work = self.due[name] = self.due.pop(name)  # It goes to the end, so that each unit has its turn.
                    if state := self._prepare(name, work):
                        ready.append(state)
                if last is not None:
                    ready = self._with_attachments(last, ready)
                self._outbox.flush()
                self._list.save()
                self._commit(ready)
                self._list.save()
            except BaseException:
                self._list.undo()
                raise

    def _with_attachments(self, name: str, ready: list[_Ready]) -> list[_Ready]:
        """Look at the attachments after the mailboxes, and put them first. New mail must wait for them."""
        with_new_mail = [state for state in ready if _has_new_mail(UnitFiles(self._list, state.name))]
        if with_new_mail:
            self._outbox.flush()
            self.note_changed(self.latest_changes())
        if name not in self.due:
            return ready
        if state := self._prepare(name, self.due[name]):
            return [state, *ready]
        if name not in self.due or not _has_new_mail(UnitFiles(self._list, name)):
            return ready
        for state in with_new_mail:
            self.due[state.name].is_backlog = True
        return [state for state in ready if state not in with_new_mail]

    def _units_for_a_turn(self, only: Collection[str] | None, last: str | None) -> Iterator[str]:
        """Yield due units for as long as the turn has time. The backlog comes last, but always gets some time."""
        began_s = boottime_s()
        names = [name for name in self.due if (only is None or name in only) and not self.is_put_off(name)]
        names = [name for name in names if name != last]
        urgent = [name for name in names if not self.due[name].is_backlog]
        backlog = [name for name in names if self.due[name].is_backlog]
        for group in (urgent, backlog):
            end_s = max(began_s + TURN_S, boottime_s() + BACKLOG_S)
            for name in group:
                yield name
                if name != group[-1] and boottime_s() > end_s:
                    self.has_backlog = True
                    break

    def _add_regular_work(self) -> None:
        for name, head in self.heads.items():
            if name not in self.layout.units and head.label.about and name not in self.due:
                self.due[name] = Work(math.inf)  # No mail waits in a unit that is gone.
        if boottime_s() > self._large_files_s:
            self._large_files_s = boottime_s() + LARGE_FILES_S
            self._read_again_s = {path: at_s for path, at_s in self._read_again_s.items() if at_s > time.monotonic()}
            while self._with_large_files:
                self.make_due(self._with_large_files.pop())
        if boottime_s() > self._retry_s:
            self._retry_s = boottime_s() + RETRY_S
            for name in self.unreadable:
                self.make_due(name)
            now = time.time()
            ages = {name: now - record.examined_at for name, record in self._records.items()}
            self._to_examine = [name for name, age in ages.items() if not 0 <= age < EXAMINE_S]
        if self._to_examine and (name := self._to_examine.pop()) in self.layout.units:
            self.make_due(name).is_thorough = True

    def _prepare(self, name: str, work: Work) -> _Ready | None:
        """Return a unit's next state. Without one, the unit either stays due, or has nothing new."""
        is_removed = name not in self.layout.units
        new_units = (other for other in self.due if other in self.layout.units and not self._has_files(other))
        if is_removed and not all(map(_is_service, new_units)):
            return None  # Its mail may now belong to a new unit, which must have it first.
        files = UnitFiles(self._list, name)
        record = self._record_for(name, work, files)
        unit = self.layout.units.get(name) or record.unit
        if not self._capture(name, work, record, files):
            work.is_backlog = True
            return None
        head = record.head
        description = None if is_removed else msgspec.json.encode(unit)
        about = name_of(description) if description else None
        if about == (head.label.about if head else None) and not work.is_whole and not files.has_changes():
            self._finish(name, record, head)
            return None
        if description and (head is None or head.label.about != about or work.distrusts):
            self._outbox.add_bytes(name, description)
        try:
            new_holds = tuple(self._judge(Step(unit, head, files, is_removed))) if unit else ()
        except Undecided:
            return None
        except (HamailError, OSError) as error:
            work.problem = str(error)
            return None
        earlier = head.label if head else Label()
        label = Label(
            is_whole=head is None or work.is_whole,
            is_far=self._is_far,
            is_inherited=self._is_far and (self._inherits or earlier.is_inherited),
            about=about,
            holds=(*earlier.holds, *new_holds),
            former_until=earlier.former_until,
        )
        return _Ready(name, Proposal(unit=name, after=_id_of(head), label=label), record)

    def _has_files(self, name: str) -> bool:
        return name in self.heads and self.heads[name].label.about is not None

    def _record_for(self, name: str, work: Work, files: UnitFiles) -> UnitRecord:
        """Return a unit's record, and make the list refer to the history's newest state."""
        record = self._records.setdefault(name, UnitRecord())
        head = self.heads.get(name)
        if _id_of(record.head) == _id_of(head):
            record.head = head  # The expiry may have rewritten it as a whole state.
            return record
        if head is None:
            files.forget()
            record.bounds = ""
        else:
            try:
                files.compare_with(self.files_of(name, head.number))
                record.unit = record.unit or read_description(self._destination, head)
            except Refusal:  # The journal is damaged, so the next state must not depend on it.
                files.compare_with(())
                work.is_whole = True
        record.head = head
        work.paths = None
        self._list.store_record(name, record)
        return record

    def files_of(self, name: str, number: int) -> Iterator[Change]:
        """Yield the files of a state in the history."""
        mounts = list(map(unescape, self._mounts))
        after = ""
        while page := self._destination.files(name, number, after):
            for file in page:
                history_format.check(file, mounts)
                if file.path <= after or file.entry is None:
                    raise history_format.BadRequest("the far server's list of files is out of order")
                after = file.path
                yield file

    def _capture(self, name: str, work: Work, record: UnitRecord, files: UnitFiles) -> bool:
        """Bring the list of a unit's files up to date, and return True if it shows them at one instant."""
        layout = self.layout
        unit = layout.units.get(name)
        tops = layout.tops_of(name)
        if record.bounds != layout.digest_of(name):
            files.keep_only(tops)
            files.doubt_folders()
            work.paths = None
            record.bounds = layout.digest_of(name)
            record.examined_at = record.examined_at or time.time()
            self._list.store_record(name, record)
        if unit is None:
            return True
        is_mailbox = unit.kind is not UnitKind.FILES
        read = self._wrap_reader(self._reader_for(work))
        # The far server's disk may have files of its own, which must never become subject to the main site's states.
        is_rest = name == OTHER_FILES or not set(tops).isdisjoint(self._mounts)
        only_known = self._is_far and not is_mailbox and is_rest
        is_service = unit.kind is UnitKind.SERVICE
        survey = Survey(
            files,
            self._mounts,
            layout.foreign_in(name),
            large_files.reader_for(read, self._outbox) if is_service else read,
            is_mailbox=is_mailbox,
            only_known=only_known,
            is_copied=lambda path: layout.unit_of(path) is not None,
            read_again_s=self._read_again_s,
            all_must_rest=is_service,
            may_miss_changes=work.paths is None,
            has_dumps=layout.has_dumps,
        )
        is_everywhere = is_mailbox or work.paths is None or work.is_thorough or name in self.unreadable
        try:
            is_at_rest = survey.look(tops if is_everywhere else _scope(work, files, tops), thorough=work.is_thorough)
            if work.is_thorough or record.unit != unit:
                record.unit = unit
                record.examined_at = time.time() if work.is_thorough else record.examined_at
                work.is_thorough = False
                self._list.store_record(name, record)
            if is_mailbox and not is_at_rest and not self._wait_for_rest(name, survey, layout.mail_paths_of(name)):
                work.problem = "its files never rest"
                if not work.is_awaited:
                    self._put_off_service(name)
                return False
        except (OutOfTime, Overflow):
            self.has_backlog = True
            return False
        work.problem = ""
        if survey.has_put_off:
            self._with_large_files.add(name)
        self.unreadable.pop(name, None)
        if survey.unreadable:
            self.unreadable[name] = survey.unreadable
        return True

    def _put_off_service(self, name: str) -> None:
        if _is_service(name):
            self._next_service_s[name] = boottime_s() + SERVICE_S

    def _reader_for(self, work: Work) -> Reader:
        def read(path: str, kind: FileKind, descriptor: int, size: int, mount: int, sent: Entry | None) -> Content:
            return self._outbox.add_file(path, kind, descriptor, size, mount, sent, is_there=not work.distrusts)

        return read

    def _wait_for_rest(self, name: str, survey: Survey, tops: list[str]) -> bool:
        """Look again until nothing changes. If the unit's clients never rest, pause them for that."""
        busy_logs = set()
        for _ in range(FREE_LOOKS - 1):
            busy_logs |= survey.busy_logs
            time.sleep(TICK_S if survey.has_met_fresh else 0)
            if survey.look(tops):
                return True
        if boottime_s() < self._pause_again_s.get(name, 0):
            return False
        self._outbox.flush()
        began_s = boottime_s()
        self._outbox.is_held = True
        try:
            with ExitStack() as held:
                if _is_service(name):
                    held.enter_context(self._halt(self.layout.units[name]))
                for looks in range(PAUSED_LOOKS):
                    if looks >= FREE_LOOKS and boottime_s() > began_s + PAUSE_S:
                        break
                    pause.lock_logs(busy_logs | survey.busy_logs, held)
                    busy_logs = set()
                    time.sleep(TICK_S)
                    if survey.look(tops, is_paused=True):
                        return True
            return False
        finally:
            self._outbox.is_held = False
            self._pause_again_s[name] = began_s + PAUSE_SHARE * (boottime_s() - began_s)

    def _commit(self, ready: list[_Ready]) -> None:
        """Propose the states in as few requests as possible."""
        batch: list[Proposal] = []
        waiting: list[_Ready] = []
        size = 0
        for state in ready:
            changes = UnitFiles(self._list, state.name).changes(whole=state.proposal.label.is_whole)
            while len(page := list(islice(changes, PAGE_CHANGES))) == PAGE_CHANGES:
                self._propose([*batch, replace(state.proposal, changes=page, has_more=True)], waiting)
                batch, waiting, size = [], [], 0
            batch.append(replace(state.proposal, changes=page))
            waiting.append(state)
            size += len(page)
            if size >= PAGE_CHANGES or state is ready[-1]:
                self._propose(batch, waiting)
                batch, waiting, size = [], [], 0

    def _propose(self, proposals: list[Proposal], states: list[_Ready]) -> None:
        receipts = self._destination.commit(proposals)
        if len(receipts) != len(states):
            raise history_format.BadRequest("the far server has not answered for each unit")
        for state, receipt in zip(states, receipts, strict=True):
            if receipt.state:
                self.commits += 1
                self._finish(state.name, state.record, receipt.state)
            else:
                self._note_refusal(state.name, receipt)

    def _note_refusal(self, name: str, receipt: Receipt) -> None:
        if not receipt.missing:
            raise SetupError(f"another sender has changed the history of {name}")
        work = self.make_due(name)
        self.has_backlog |= not work.distrusts
        work.distrusts = True
        for path in receipt.missing:
            UnitFiles(self._list, name).doubt(path)

    def _finish(self, name: str, record: UnitRecord, state: State | None) -> None:
        files = UnitFiles(self._list, name)
        del self.due[name]
        self._put_off_service(name)
        if state is not None:
            self.heads[name] = state
        if name not in self.layout.units:
            files.forget()
            self._records.pop(name, None)
            self.unreadable.pop(name, None)
            return
        files.note_sent()
        if record.head != state:
            record.head = state
            self._list.store_record(name, record)

    def history(self) -> Destination:
        """Return the history for reading. It also has the objects of the state that is being judged."""
        self._outbox.flush()
        return self._destination

    def replace_holds(self, name: str, holds: Iterable[Hold], *, is_account_gone: bool | None = None) -> None:
        """Add a state with the same files and other holds to a unit that the history has."""
        head = self.heads[name]
        label = replace(head.label, is_whole=False, is_far=self._is_far or head.label.is_far, holds=tuple(holds))
        if is_account_gone is not None:
            former_until = head.number + 1 if is_account_gone else label.former_until
            label = replace(label, is_account_gone=is_account_gone, former_until=former_until)
        receipts = self._destination.commit([Proposal(unit=name, after=head.id, label=label)])
        state = receipts[0].state if receipts else None
        if state is None:
            raise SetupError(f"the far server has not recorded which states of {name} it must keep")
        self.heads[name] = state
        record = self._records.get(name)
        if record and _id_of(record.head) == head.id:
            record.head = state
            with self._listing():
                self._list.store_record(name, record)
                self._list.save()


def _is_service(name: str) -> bool:
    return name.startswith(UnitKind.SERVICE.name_for(""))


def _has_new_mail(files: UnitFiles) -> bool:
    return any(change.entry and kind_of(change.path).holds_mail for change in files.changes(whole=False))


def _id_of(state: State | None) -> str:
    return state.id if state else ""


def _scope(work: Work, files: UnitFiles, tops: list[str]) -> list[str]:
    """Return the outermost of the changed paths. For a path in an unknown folder, that folder is looked at."""
    scope = set()
    for changed in work.paths or ():
        places = path_and_parents(changed)
        scope.add(next((path for path in places if path in tops or files.is_folder(path.rpartition("/")[0])), changed))
    return sorted(path for path in scope if scope.isdisjoint(islice(path_and_parents(path), 1, None)))


def read_description(history: Destination, state: State) -> Unit | None:
    """Return the description of the unit that a state belongs to, or None if it is empty or that is damaged."""
    contents = history.read([(state.label.about, 0)]) if state.label.about else []
    if not contents or contents[0] is None or name_of(contents[0]) != state.label.about:
        return None
    try:
        return msgspec.json.decode(contents[0], type=Unit)
    except msgspec.DecodeError:
        return None

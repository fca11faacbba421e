"""Stores Raft's durable state (term, vote, entries and snapshot) in one append-only file, the node's state file.

Raft is safe only if a node never forgets a vote or an entry that it has acknowledged. Changes are first collected in
memory. `take_pending_write` returns a function that writes them to disk, and the caller must run that function before
sending any message. The function appends and syncs one batch, or writes a whole new file after a compaction. An open
journal does no other I/O.

After the first disk error the journal refuses all writes, because the file's content is unknown after a failed fsync.

`Journal` also implements PySyncObj's journal interface: the camelCase methods, and list access by position.
"""

import errno
from collections.abc import Callable
from pathlib import Path
from random import Random, SystemRandom
from typing import TypeAlias, overload

from hamail.core.model.base import LogIndex, NodeName
from hamail.daemon.consensus.journal_format import (
    FORMAT,
    NONCE_BITS,
    NUMBER_MAX,
    READABLE_FORMATS,
    CorruptJournal,
    DataLossProved,
    EarlierBatches,
    Entry,
    IncarnationStarted,
    JournalHeader,
    JournalRecord,
    PeerMark,
    Rejoining,
    Snapshot,
    TermAndVote,
    Truncated,
    encode_batch,
    scan,
)
from hamail.system.disk import Disk, DiskFile, RealDisk, write_atomically
from hamail.system.errors import HamailError

DiskWrite: TypeAlias = Callable[[], None]
LogEntry: TypeAlias = tuple[bytes, LogIndex, int]  # PySyncObj's form of an entry: (command, index, term).
# Identifies one write to a node's journal, as (id of the hamaild run that wrote it, number of writes so far).
JournalMark: TypeAlias = tuple[int, int]

FILE = "journal"
NEW_FILE = "journal.new"
IDENTITY_FILE = "identity"  # A second file, which shows that there was a journal here even if that is lost.
LOCK_FILE = "lock"
NO_MARK: JournalMark = (0, 0)
# The journal remembers this many starts of hamaild. A peer that last saw an even earlier start wrongly concludes that
# the journal was restored from a backup.
INCARNATIONS_KEPT = 64
# The journal file is extended in advance by this many zero bytes at a time, so that a full disk is noticed early.
GROW_BYTES = 256 * 1024
# The journal file is extended when less than this much of its preallocated space is left. If the disk is full, this
# remaining space is still enough to record a switchover.
RESERVE_BYTES = GROW_BYTES // 2


class JournalError(HamailError):
    """The journal cannot be used, so this node must stay out of the log. The message is for the administrator."""


class JournalMissing(JournalError):
    """The journal does not exist, because it was never created or has been lost."""


def initialise(
    path: Path,
    cluster: str,
    node: NodeName,
    *,
    disk: Disk | None = None,
    replaced_disk: bool = False,
) -> None:
    """Create an empty journal in the directory `path`, when an administrator sets up a node.

    Set `replaced_disk` if the node was in the cluster before and has lost its journal. It may have forgotten votes and
    acknowledged entries, so it votes only after it has caught up with a leader that was elected without it. Raises
    JournalError if a journal exists, or if there is a trace of an earlier one and `replaced_disk` is not set.
    """
    disk = disk or RealDisk()
    try:
        if disk.exists(path / FILE):
            raise JournalError(f"{path / FILE} already exists; nothing was changed")
        if disk.exists(path / IDENTITY_FILE) and not replaced_disk:
            raise JournalError(
                f"{path} belonged to a cluster node before, and its state file is gone; nothing was changed. "
                "If the disk was lost or wiped, initialise it as a replaced disk"
            )
        disk.make_directory(path)
        records: list[JournalRecord] = [JournalHeader(FORMAT, cluster, node), TermAndVote(0, None)]
        if replaced_disk:
            records.append(Rejoining(pending=True, above_term=0))
        write_atomically(disk, path / FILE, encode_batch(1, records))
        write_atomically(disk, path / IDENTITY_FILE, f"{cluster}/{node}\n".encode())
    except OSError as error:
        raise JournalError(f"cannot create a state file in {path}: {error}") from error


class Journal:
    """A node's open state file, and an in-memory copy of its content."""

    def __init__(
        self, path: Path, cluster: str, node: NodeName, *, disk: Disk | None = None, rng: Random | None = None
    ) -> None:
        """Open an existing journal and record a new daemon start. Raises JournalMissing or JournalError."""
        self.path = path
        self.term = 0
        self.vote: NodeName | None = None
        # The recent runs of hamaild on this node, oldest first. Each item is (id of the run, journal position at its
        # start).
        self.incarnations: list[JournalMark] = []
        # For each peer, the newest run id and journal position that the peer has reported.
        self.peer_marks: dict[NodeName, JournalMark] = {}
        # The number of the last hamaild start whose votes and acknowledgements may be lost. 0 if no loss is known.
        self.overruled_count = 0
        self.snapshot: Snapshot | None = None
        self.rejoining = Rejoining(pending=False, above_term=0)
        self.dropped_torn_tail = False
        self._disk = disk or RealDisk()
        self._identity = JournalHeader(FORMAT, cluster, node)
        self._entries: list[LogEntry] = []
        self._pending: list[JournalRecord] = []
        # The peers whose latest journal position is not on disk yet. The next write saves it, but none is triggered.
        self._unsaved_peer_marks: set[NodeName] = set()
        self._earlier_batches = 0  # The number of batches that were written before the last compaction.
        self._replace_file = False
        self._expected: list[LogEntry] = []  # The entries that PySyncObj must add again after `clear`.
        self._failure = ""
        self.disk_full = False  # True if the disk is full, although writes still fit into the file's reserved space.
        self._file: DiskFile | None = None
        self._lock: DiskFile | None = None
        self._number = 1  # The number of the next batch in this file.
        self._offset = 0  # Where the next batch is written.
        self._size = 0  # The file's size, including its preallocated space.
        self._rng = rng or SystemRandom()
        try:
            self._open()
        except BaseException:
            self._destroy()
            raise

    def _open(self) -> None:
        """Lock and read the file, drop a half-written last batch, and record this start of hamaild on disk."""
        try:
            data = self._read()
            self._lock = self._disk.lock(self.path / LOCK_FILE)
            # Read the file again, because another process may have changed it before the lock was taken.
            data = self._disk.read(self.path / FILE)
            # Delete any temporary file left by an interrupted compaction. The old journal file is still valid.
            self._disk.remove(self.path / NEW_FILE)
            records, self._offset, self._number, torn = scan(data)
            self._replay_all(records)
            opened = self._record_daemon_start()
            self._file = self._disk.open(self.path / FILE)
            self._size = len(data)
            if torn:
                self.dropped_torn_tail = True
                self._file.truncate(self._offset)
                self._size = self._offset
            # Write the journal's content back and sync it, because the data just read may exist only in the page cache.
            # A sync alone is not enough: after a failed sync, Linux marks the unwritten pages as clean, and the next
            # sync skips them.
            self._file.write_at(0, data[: self._offset])
            self._file.sync()
            # Sync the directory, because the previous hamaild may have died right after a compaction renamed the new
            # file. Without this sync, even a much later power cut could bring the old file back.
            self._disk.sync_directory(self.path)
            self._queue_record(opened)
            work = self.take_pending_write()
            assert work is not None
            work()
        except BlockingIOError:
            raise JournalError(f"{self.path} is in use by another process") from None
        except CorruptJournal as error:
            raise JournalError(
                f"the state file {self.path / FILE} is damaged: {error}. This node must not vote; "
                "check its disk, and run hamailctl node reset"
            ) from None
        except OSError as error:
            raise JournalError(f"cannot open the state file in {self.path}: {error}") from error

    def _record_daemon_start(self) -> IncarnationStarted:
        count = max(self.incarnation >> NONCE_BITS, self.overruled_count) + 1
        opened = IncarnationStarted((count << NONCE_BITS) + self._rng.getrandbits(NONCE_BITS), self.position + 1)
        self._replay(opened)
        return opened

    def _read(self) -> bytes:
        try:
            return self._disk.read(self.path / FILE)
        except FileNotFoundError:
            known = self._disk.exists(self.path / IDENTITY_FILE)
            state = "was lost, although this node belongs to a cluster" if known else "does not exist"
            raise JournalMissing(
                f"the state file {self.path / FILE} {state}. This node takes no part until an administrator "
                "initialises it (as a replaced disk, if it was in the cluster before)"
            ) from None

    def _replay_all(self, records: list[JournalRecord]) -> None:
        if not records or not isinstance(records[0], JournalHeader):
            raise CorruptJournal("it does not begin with the name of a cluster and a node")
        for record in records:
            self._replay(record)

    def _replay(self, record: JournalRecord) -> None:
        """Apply one record to the in-memory state."""
        match record:
            case JournalHeader():
                self._check_identity(record)
            case IncarnationStarted(incarnation, position):
                self.incarnations = [*self.incarnations, _validated_mark(incarnation, position)][-INCARNATIONS_KEPT:]
            case EarlierBatches(batches):
                self._earlier_batches = _validated_mark(0, batches)[1]
            case PeerMark(peer, incarnation, position):
                self.peer_marks[peer] = _validated_mark(incarnation, position)
            case DataLossProved(count):
                _validated_mark(count << NONCE_BITS, 0)
                self.overruled_count = count
                self.incarnations = self.incarnations[-1:]
                self.rejoining = Rejoining(pending=True, above_term=0)
            case TermAndVote(term, vote):
                if term < self.term:
                    raise CorruptJournal(f"term {term} is recorded after term {self.term}")
                self.term, self.vote = term, vote
            case Entry(command, index, term):
                if self._entries and index != self._entries[-1][1] + 1:
                    raise CorruptJournal(f"entry {index} is recorded after entry {self._entries[-1][1]}")
                self._entries.append((command, index, term))
            case Truncated(index):
                del self._entries[self._list_position(index) :]
            case Rejoining():
                self.rejoining = record
            case Snapshot():
                self.snapshot = record

    def _check_identity(self, header: JournalHeader) -> None:
        if header.format not in READABLE_FORMATS:
            raise JournalError(f"{self.path / FILE} has format {header.format}; this version reads {READABLE_FORMATS}")
        if (header.cluster, header.node) != (self._identity.cluster, self._identity.node):
            raise JournalError(
                f"{self.path / FILE} belongs to node {header.node!r} of cluster {header.cluster!r}, "
                f"not to node {self._identity.node!r} of cluster {self._identity.cluster!r}"
            )

    @property
    def failure(self) -> str:
        return self._failure

    @property
    def first_index(self) -> LogIndex:
        return self._entries[0][1] if self._entries else 0

    @property
    def last_index(self) -> LogIndex:
        return self._entries[-1][1] if self._entries else 0

    @property
    def last_term(self) -> int:
        return self._entries[-1][2] if self._entries else 0

    @property
    def incarnation(self) -> int:
        """The id of this run of hamaild, or 0 if the journal has recorded no start yet."""
        return self.incarnations[-1][0] if self.incarnations else 0

    @property
    def position(self) -> int:
        """The number of batches made durable since the journal was created. Compaction does not reset it."""
        return self._earlier_batches + self._number - 1

    def contains_mark(self, mark: JournalMark) -> bool:
        """True if this journal contains `mark`, the latest of its writes that a peer remembers.

        False means that the journal was restored from a backup or recreated. The result is also True if the write is
        missing because of a data loss that is already recorded. That is safe, because after a recorded loss this node
        votes only once a later election has made its lost votes irrelevant.
        """
        mark_incarnation, position = mark
        last_positions = [began - 1 for _, began in self.incarnations[1:]] + [self.position]
        last_position_by_run = {
            incarnation: end for (incarnation, _), end in zip(self.incarnations, last_positions, strict=True)
        }
        if mark_incarnation in last_position_by_run:
            return position <= last_position_by_run[mark_incarnation]
        return mark_incarnation >> NONCE_BITS <= self.overruled_count

    def record_data_loss(self, mark: JournalMark) -> None:
        """Record that this journal has lost data, because it lacks the write (`mark`) that a peer remembers.

        The node must then rejoin the cluster as if its disk had been replaced.
        """
        # If the lost write belongs to the current run of hamaild, the machine was restored from a snapshot that
        # included its memory. The id of this run has then been used twice, so switch to a new id.
        if mark[0] == self.incarnation:
            self._queue_record(self._record_daemon_start())
        record = DataLossProved(max(mark[0] >> NONCE_BITS, self.incarnation >> NONCE_BITS, self.overruled_count))
        self._replay(record)
        self._queue_record(record)

    def update_peer_mark(self, peer: NodeName, mark: JournalMark) -> None:
        """Remember a peer's newest journal position. To save disk writes, it is stored only with the next write."""
        if mark > self.peer_marks.get(peer, NO_MARK):
            self.peer_marks[peer] = mark
            self._unsaved_peer_marks.add(peer)

    def accept_peer_incarnation(self, peer: NodeName, mark: JournalMark) -> None:
        """Record the new run id of a restarted peer, once the peer has answered the check for a restored journal.

        Unlike `update_peer_mark`, this method causes a disk write in the current tick.
        """
        self.peer_marks[peer] = mark
        self._unsaved_peer_marks.discard(peer)
        self._queue_record(PeerMark(peer, *mark))

    @property
    def size_bytes(self) -> int:
        return self._offset

    def term_at(self, index: LogIndex) -> int | None:
        """Return the term of the entry at `index`, or None if the log does not hold that entry."""
        position = index - self.first_index
        return self._entries[position][2] if 0 <= position < len(self._entries) else None

    @property
    def restored(self) -> bool:
        """True if the journal was restored from a backup or recreated on a new disk.

        The value stays True even after the node votes again, until `clear_restored_flag` is called.
        """
        return self.rejoining.pending or self.rejoining.above_term > 0

    def end_rejoining(self) -> None:
        self._set_rejoining(Rejoining(pending=False, above_term=self.rejoining.above_term))

    def clear_restored_flag(self) -> None:
        if self.restored and not self.rejoining.pending:
            self._set_rejoining(Rejoining(pending=False, above_term=0))

    def advance(self) -> None:
        """Queue a dummy write, so that peers can tell this journal from an older backup by its write count."""
        self._queue_record(TermAndVote(self.term, self.vote))

    def set_rejoining_term(self, above_term: int) -> None:
        self._set_rejoining(Rejoining(pending=True, above_term=above_term))

    def _set_rejoining(self, record: Rejoining) -> None:
        self.rejoining = record
        self._queue_record(record)

    def compact(self, snapshot: Snapshot) -> None:
        """Drop the entries that the snapshot covers. The next write replaces log and snapshot in one rename."""
        position = self._list_position(snapshot.previous.index)
        assert self._entries[position] == _log_entry(snapshot.previous), "the snapshot does not fit the log"
        self._entries = self._entries[position:]
        self.snapshot = snapshot
        self._replace_file = True

    def install(self, snapshot: Snapshot) -> None:
        """Replace the whole log with another node's snapshot."""
        self._entries = [_log_entry(snapshot.previous), _log_entry(snapshot.last)]
        self.snapshot = snapshot
        self._replace_file = True

    def take_pending_write(self) -> DiskWrite | None:
        """Return a function that writes and syncs all pending changes, or None if nothing is pending.

        Call the function once, in any thread. Until the function has returned, send no message that depends on the
        changes, and call no method of the journal. If the function raises JournalError, the journal has failed
        permanently.
        """
        if self._failure:
            raise JournalError(self._failure)
        if self._replace_file:
            data = encode_batch(1, self._all_records())
            self._replace_file = False
            self._pending.clear()
            self._unsaved_peer_marks.clear()
            return lambda: self._run_or_fail(lambda: self._rewrite(data))
        if not self._pending:
            return None
        self._pending += [PeerMark(peer, *self.peer_marks[peer]) for peer in sorted(self._unsaved_peer_marks)]
        self._unsaved_peer_marks.clear()
        data = encode_batch(self._number, self._pending)
        self._pending.clear()
        return lambda: self._run_or_fail(lambda: self._append(data))

    def disk_space_probe(self) -> DiskWrite:
        """Return a function that tries to extend the file, to test whether a full disk has free space again.

        Call the function once, in any thread, and do not use the journal until the function has returned.
        """
        file = self._file
        assert file is not None
        return lambda: self._run_or_fail(lambda: self._preallocate(file, GROW_BYTES, needed=False))

    def _all_records(self) -> list[JournalRecord]:
        records: list[JournalRecord] = [
            self._identity,
            EarlierBatches(self.position),
            TermAndVote(self.term, self.vote),
        ]
        if self.overruled_count:
            records.append(DataLossProved(self.overruled_count))
        records.append(self.rejoining)
        records.extend(IncarnationStarted(*opened) for opened in self.incarnations)
        records.extend(PeerMark(peer, *mark) for peer, mark in sorted(self.peer_marks.items()))
        if self.snapshot is not None:
            records.append(self.snapshot)
        records.extend(Entry(*entry) for entry in self._entries)
        return records

    def _run_or_fail(self, work: DiskWrite) -> None:
        try:
            work()
        except OSError as error:
            self._failure = (
                f"cannot write the state file in {self.path}: {error.strerror or error}. This node no longer votes "
                "or coordinates; repair the disk (is it full?) and restart hamaild"
            )
            raise JournalError(self._failure) from error
        except Exception as error:
            self._failure = f"writing the state file in {self.path} failed unexpectedly: {error!r}"
            raise JournalError(self._failure) from error

    def _append(self, data: bytes) -> None:
        assert self._file is not None
        end = self._offset + len(data)
        if end + RESERVE_BYTES > self._size:
            self._preallocate(self._file, max(GROW_BYTES, len(data)), needed=end > self._size)
        self._file.write_at(self._offset, data)
        self._file.sync()
        self._offset += len(data)
        self._number += 1

    def _preallocate(self, file: DiskFile, by: int, *, needed: bool) -> None:
        try:
            file.write_at(self._size, bytes(by))
        except OSError as error:
            if needed or error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            self.disk_full = True
        else:
            self._size += by
            self.disk_full = False

    def _rewrite(self, data: bytes) -> None:
        whole = data + bytes(GROW_BYTES)
        write_atomically(self._disk, self.path / FILE, whole)
        assert self._file is not None
        self._file.close()
        self._file = self._disk.open(self.path / FILE)
        self._earlier_batches, self._number = self.position, 2
        self._offset, self._size = len(data), len(whole)
        self.disk_full = False  # The disk is no longer full, because a whole new journal file has just been written.

    def _queue_record(self, record: JournalRecord) -> None:
        # Queue the record unless the whole file is about to be rewritten, as the rewrite includes the change.
        if not self._replace_file:
            self._pending.append(record)

    def _list_position(self, index: LogIndex) -> int:
        position = index - self.first_index
        if not 0 <= position <= len(self._entries):
            raise CorruptJournal(f"index {index} is outside of the log ({self.first_index} to {self.last_index})")
        return position

    def add(self, command: bytes, idx: LogIndex, term: int) -> None:
        entry = (command, idx, term)
        assert not self._entries or idx == self._entries[-1][1] + 1, "the log must not have gaps"
        if self._expected:
            assert self._expected.pop(0) == entry, "only what the installed snapshot holds may follow `clear`"
        else:
            self._queue_record(Entry(command, idx, term))
        self._entries.append(entry)

    def clear(self) -> None:
        """Empty the in-memory list of entries, without writing to disk.

        PySyncObj calls this method only after `install` has stored a snapshot, and then adds the snapshot's two entries
        again.
        """
        self._expected = self._entries
        self._entries = []

    def deleteEntriesFrom(self, entryFrom: int) -> None:  # noqa: N802, N803
        if entryFrom < len(self._entries):
            self._queue_record(Truncated(self._entries[entryFrom][1]))
            del self._entries[entryFrom:]

    def deleteEntriesTo(self, entryTo: int) -> None:  # noqa: N802, N803
        """Do nothing, because `compact` has already dropped the entries that PySyncObj wants to trim."""
        assert entryTo == 0, "the log is compacted only together with a snapshot"

    @overload
    def __getitem__(self, item: int) -> LogEntry: ...
    @overload
    def __getitem__(self, item: slice) -> list[LogEntry]: ...
    def __getitem__(self, item: int | slice) -> LogEntry | list[LogEntry]:
        return self._entries[item]

    def __len__(self) -> int:
        return len(self._entries)

    def setCurrentTerm(self, term: int, votedForNodeId: NodeName | None) -> None:  # noqa: N802, N803
        if (term, votedForNodeId) != (self.term, self.vote):
            self.term, self.vote = term, votedForNodeId
            self._queue_record(TermAndVote(term, votedForNodeId))

    def getCurrentTerm(self) -> int:  # noqa: N802
        return self.term

    def getVotedForNodeId(self) -> NodeName | None:  # noqa: N802
        return self.vote

    def setRaftCommitIndex(self, raftCommitIndex: LogIndex) -> None:  # noqa: N802, N803
        """Do not save the commit index. The leader resends it after a restart, and a wrong value could do harm."""

    def getRaftCommitIndex(self) -> LogIndex:  # noqa: N802
        return self.snapshot.last.index if self.snapshot is not None else 1

    def onOneSecondTimer(self) -> None:  # noqa: N802
        pass

    def _destroy(self) -> None:
        for file in (self._file, self._lock):
            if file is not None:
                file.close()
        self._file = self._lock = None


def _validated_mark(incarnation: int, position: int) -> JournalMark:
    if not (0 <= incarnation <= NUMBER_MAX and 0 <= position <= NUMBER_MAX):
        raise CorruptJournal(f"a life {incarnation} at position {position} is out of range")
    return incarnation, position


def _log_entry(entry: Entry) -> LogEntry:
    return (entry.command, entry.index, entry.term)


WriteCallback: TypeAlias = Callable[[JournalError | None], None]
Background: TypeAlias = Callable[[DiskWrite, WriteCallback], None]
"""A function that runs a disk write in any thread, and then calls the callback in the thread that runs Raft."""

DISK_SLOW_MS = 1000  # A write that takes longer than this is reported as a problem.


def write_inline(work: DiskWrite, written: WriteCallback) -> None:
    """Run the write immediately in this thread, for tests and the simulator."""
    try:
        work()
    except JournalError as error:
        written(error)
    else:
        written(None)


def temporary_journal_problem(journal: Journal, stalled_ms: int) -> str:
    """Return why the node temporarily cannot take full part in the log, or "" if it can."""
    if stalled_ms > DISK_SLOW_MS:
        return f"the disk under {journal.path} has not answered a write of the state file for {stalled_ms} ms"
    if journal.rejoining.pending:
        return (
            "this node's disk was replaced, or restored from an older copy: "
            "it does not vote until it has caught up and a new leader is elected"
        )
    return ""

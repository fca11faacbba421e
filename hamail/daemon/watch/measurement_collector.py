"""Collects this node's measurements, rates them against the thresholds, and shares them with the other nodes."""

import asyncio
import contextlib
import math
import os
import re
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from hamail.core.engine.engine import Engine
from hamail.core.model.base import NodeName
from hamail.core.model.cluster_spec import RequiredProof
from hamail.core.model.jobs import BackupFacts, FarFacts, JobFailure, JobView
from hamail.core.model.lost_mail import LossReport
from hamail.core.model.peer_messages import AnyMessage, ReadingsReport
from hamail.core.model.thresholds import GATEWAY, MEASURES, Reading
from hamail.core.model.unfinished_work import UnfinishedWork
from hamail.core.quorum.cluster_clock import TOLERANCE_MS
from hamail.daemon.watch.good_records import GoodRecords
from hamail.daemon.watch.job_reports import JobKey, JobReports
from hamail.daemon.watch.loss_reports import LossReports
from hamail.daemon.watch.network import GatewayWatch, own_macs
from hamail.daemon.watch.work_reports import WorkReports
from hamail.monitoring.alerts import thresholds
from hamail.monitoring.alerts.jobs import age_readings
from hamail.monitoring.alerts.resources import STORAGE_FULL
from hamail.system.stored_records import HintRecord
from hamail.system.tasks import BackgroundLoop, Supervisor, wait_for_event

# Extracts the one-minute average from a file in /proc/pressure, such as "some avg10=0.00 avg60=1.25 ...".
PRESSURE_PATTERN = re.compile(r"some .*\bavg60=([\d.]+)")
# The columns of /proc/net/dev that count an interface's receive errors and send errors.
RECEIVE_ERRORS = 2
SEND_ERRORS = 10
WINDOW_S = 60.0  # The period over which the rate of network errors is calculated.


class AgentReadings(Struct, frozen=True, kw_only=True):
    """The content of a file in which a resource agent has stored its measurements (see hamail.ocf.measurements)."""

    group: str
    resource: str
    epoch: int
    until_s: float  # The readings expire at this CLOCK_BOOTTIME.
    readings: tuple[Reading, ...]
    failure: JobFailure | None = None
    backup: BackupFacts | None = None
    far: FarFacts | None = None  # Its `good_ms` is read from CLOCK_BOOTTIME.
    losses: LossReport | None = None


_READINGS = HintRecord(AgentReadings)


def disk_readings(usage: os.statvfs_result | None, folder: Path) -> Iterator[Reading]:
    """Yield readings of the disk's free bytes and free inodes, omitting either if the file system has no limit."""
    if usage is None:
        return
    size = usage.f_frsize
    parts = (
        ("state_free", usage.f_bavail * size, usage.f_blocks * size),
        ("state_inodes", usage.f_favail, usage.f_files),
    )
    for measure, free, total in parts:
        if total:
            yield Reading(measure=measure, value=free, total=total, where=str(folder), disk=f"{usage.f_fsid:x}")


class LocalMeasurementReader:
    """Reads this machine's measurements from /proc, and from the files that its resource agents write."""

    def __init__(self, left: Path, proc: Path = Path("/proc")) -> None:
        """`left` is the folder in /run where resource agents store their measurements. `proc` is the path of /proc."""
        self._agents_folder = left
        self._proc = proc
        # Samples of each network interface's error count from about the last minute, as (time, counts).
        self._errors: list[tuple[float, dict[str, int]]] = []
        # What the agents of jobs and backups had reported at the last call of `read`.
        self.failures: dict[JobKey, JobFailure] = {}
        self.backups: dict[JobKey, BackupFacts] = {}
        self.fars: dict[JobKey, FarFacts] = {}  # The facts about far copies, which are at another site.
        self.losses: list[LossReport] = []

    def read(self, epochs: dict[str, int]) -> list[Reading]:
        """Return this machine's measurements. Call this in a thread, because a network driver may be slow to respond.

        `epochs` identifies the current run of each group on this node, so that measurements left by an earlier run can
        be ignored.
        """
        now_s = time.clock_gettime(time.CLOCK_BOOTTIME)
        return [*self._pressure_readings(), *self.network_errors(now_s), *self._agent_readings(epochs, now_s)]

    def far_copies(self, at_ms: int) -> dict[JobKey, FarFacts]:
        """Return the facts of the far copies, with `good_ms` converted from CLOCK_BOOTTIME to the cluster's time.

        `at_ms` is the cluster's time now. TOLERANCE_MS is subtracted, to allow for a reader's slow clock. A `good_ms`
        of 0 stays 0.
        """
        offset_ms = at_ms - TOLERANCE_MS - round(time.clock_gettime(time.CLOCK_BOOTTIME) * 1000)
        return {
            key: replace(facts, good_ms=facts.good_ms + offset_ms) if facts.good_ms > 0 else facts
            for key, facts in self.fars.items()
        }

    def _read_proc(self, name: str) -> str:
        with contextlib.suppress(OSError):
            return (self._proc / name).read_bytes().decode(errors="replace")
        return ""

    def _pressure_readings(self) -> Iterator[Reading]:
        for kind in ("cpu", "memory", "io"):
            if match := PRESSURE_PATTERN.match(self._read_proc(f"pressure/{kind}")):
                yield Reading(measure=f"{kind}_pressure", value=float(match[1]))

    def network_errors(self, now_s: float) -> Iterator[Reading]:
        """Yield the errors per minute of the worst interface. Dropped packets are normal and do not count."""
        # After two heading lines, each line has an interface and its counters, as in "eth0: 5120 64 0 ...".
        rows = (line.rpartition(":") for line in self._read_proc("net/dev").splitlines()[2:])
        columns = {name.strip(): numbers.split() for name, _, numbers in rows}
        counts = {name: int(row[RECEIVE_ERRORS]) + int(row[SEND_ERRORS]) for name, row in columns.items()}
        self._errors.append((now_s, counts))
        # Drop the oldest sample for as long as the next one is old enough to cover the whole window.
        while len(self._errors) > 1 and now_s - self._errors[1][0] >= WINDOW_S:
            del self._errors[0]
        then_s, before = self._errors[0]
        if counts and now_s > then_s:
            increases = [(max(0, count - before.get(name, count)), name) for name, count in counts.items()]
            new_errors, name = max(increases)
            rate = round(new_errors * 60 / max(WINDOW_S, now_s - then_s), 1)
            yield Reading(measure="network_errors", value=rate, where=name if new_errors else "")

    def _note_job_facts(self, stored: AgentReadings) -> None:
        """Keep what an agent's file reports besides its readings."""
        key = (stored.group, stored.resource)
        if stored.failure:
            self.failures[key] = stored.failure
        if stored.backup:
            self.backups[key] = stored.backup
        if stored.far:
            self.fars[key] = stored.far
        if stored.losses:
            self.losses.append(stored.losses)

    def _agent_readings(self, epochs: dict[str, int], now_s: float) -> Iterator[Reading]:
        self.failures = {}
        self.backups = {}
        self.fars = {}
        self.losses = []
        try:
            # os.listdir is faster than Path.iterdir.
            names = [name for name in os.listdir(self._agents_folder) if name.startswith("reading.")]  # noqa: PTH208
        except OSError:
            return
        for name in names:
            stored = _READINGS.read(self._agents_folder / name)
            if stored is None or now_s >= stored.until_s:
                continue
            is_of_current_run = epochs.get(stored.group) == stored.epoch
            if is_of_current_run:
                self._note_job_facts(stored)
            for reading in stored.readings:
                measure = MEASURES.get(reading.measure)
                # A measure that moves with its group is valid only for the group's current run on this node.
                if measure is not None and (not measure.moves or is_of_current_run):
                    yield replace(reading, group=stored.group, resource=stored.resource)


# The free space on the disk with hamail's state file is polled, because the Raft journal notices a full disk only when
# it has to extend its file.

DISK_CHECK_EVERY_S = 5.0
# The disk with hamail's state counts as full below this many free bytes or inodes. A node needs far more free space to
# take over, so a group never moves from one full disk to another.
BYTES_MIN = 1 << 20
FILES_MIN = 8


def is_full(path: Path, *, was_full: bool, seen: Callable[[os.statvfs_result], None] = lambda _: None) -> bool:
    """True if the disk is full for an unprivileged user.

    To avoid flapping, a disk that was full (`was_full`) counts as full until twice the minimum space is free.
    """
    try:
        usage = os.statvfs(path)
    except OSError:
        return was_full  # Keep the previous result. If the disk is failing, the Raft journal will report the error.
    seen(usage)
    factor = 2 if was_full else 1
    no_bytes = usage.f_blocks > 0 and usage.f_bavail * usage.f_frsize < factor * BYTES_MIN
    no_files = usage.f_files > 0 and usage.f_favail < factor * FILES_MIN  # Some file systems do not count inodes.
    return no_bytes or no_files


class DiskSpaceWatch(BackgroundLoop):
    """Polls the free disk space in a thread, so that a hanging disk blocks neither lease renewals nor Raft."""

    def __init__(self, path: Path, tell: Callable[[bool], None]) -> None:
        self.path = path
        self._on_result = tell
        self.last_statvfs: os.statvfs_result | None = None
        super().__init__("disk space watch")

    def _store_statvfs(self, usage: os.statvfs_result) -> None:
        self.last_statvfs = usage

    async def _run(self) -> None:
        full = False
        while True:
            full = await asyncio.to_thread(is_full, self.path, was_full=full, seen=self._store_statvfs)
            self._on_result(full)
            await asyncio.sleep(DISK_CHECK_EVERY_S)


MEASURE_INTERVAL_S = 10.0
# The shorter interval while a procedure runs. If it is killed, only a new measurement shows that.
RUNNING_WORK_INTERVAL_S = 1.0
# This node sends its measurements to its peers at this interval, and whenever an alert level changes.
SEND_INTERVAL_S = 29.0
NODE_READING_TTL_S = 100.0  # A node's measurements expire after this time if the node sends no new ones.
# A resource group's measurements expire after this time. It is longer than the time for a node's measurements, so that
# the group's alerts persist through a failover.
GROUP_READING_TTL_S = 300.0
STARTUP_RETRY_S = 0.25
STARTUP_TRIES = 20
READINGS_MAX = 2000  # The maximum number of readings from one node.


class ReadingsCollector:
    """Takes this node's readings at intervals, sends them to the peers, and keeps the readings of all nodes."""

    def __init__(
        self, engine: Engine, send: Callable[[NodeName, AnyMessage], bool], room: DiskSpaceWatch, folder: Path
    ) -> None:
        """`folder` is the executor's run folder, which also holds the agents' readings and the ping socket."""
        self._engine = engine
        self._send = send
        self._disk_space = room
        self._reader = LocalMeasurementReader(folder)
        self._measure_now = asyncio.Event()
        self._gateway = GatewayWatch(engine, folder, room.path, self._measure_now.set)
        self._levels = thresholds.LevelTracker()
        # The latest measurements of all nodes, each with the time at which it expires.
        self._known: dict[thresholds.ReadingKey, tuple[Reading, float]] = {}
        self._jobs = JobReports(room.path / "jobs.json")
        self.losses = LossReports()
        self.good_states = GoodRecords(room.path, self._tell_peers)
        self.work = WorkReports(engine.me)
        self._own: tuple[Reading, ...] = ()
        self._full: dict[thresholds.ReadingKey, float] = {}
        self._heard: set[NodeName] = set()
        self._sent_s = -math.inf
        self._tasks = Supervisor()

    def start(self) -> None:
        self._tasks.restart_on_failure("readings", self._measure_periodically)
        self._tasks.restart_on_failure("gateway watch", self._gateway.run)
        self._tasks.restart_on_failure("job reports", self._jobs.keep_saving)

    async def stop(self) -> None:
        await self._tasks.stop()

    def current(self) -> tuple[Reading, ...]:
        """Return the current readings of all nodes."""
        now_s = time.monotonic()
        state = self._engine.state
        fresh = (reading for reading, until_s in self._known.values() if now_s < until_s)
        return (*filter(self._is_configured, fresh), *age_readings(state, self.jobs(), self._engine.at_ms))

    def jobs(self) -> tuple[JobView, ...]:
        return self._jobs.views(self._engine.state, self._engine.at_ms)

    def on_peer_message(self, sender: NodeName, message: ReadingsReport) -> None:
        """Store the measurements that a peer has sent, or answer the peer's request for measurements.

        A peer makes that request after a restart, and gets the measurements of all nodes, so that its alerts continue
        without a gap.
        """
        if message.asks:
            self._send(sender, self._report(tuple(reading for reading in self.current() if reading.node)))
            return
        self.work.learn(sender, message.work)
        self._jobs.learn(message.jobs[:READINGS_MAX], self._engine.at_ms)
        self.losses.learn(message.losses[:READINGS_MAX], self._engine.at_ms)
        self.good_states.learn(message.good_states, self._engine.spec.groups)
        is_first_message = sender not in self._heard
        self._heard.add(sender)
        valid_readings = (
            reading
            for reading in message.readings[:READINGS_MAX]
            if self._is_configured(reading) and math.isfinite(reading.value + reading.total)
        )
        self._store(
            sender,
            [
                reading
                for reading in valid_readings
                if reading.node == sender or (is_first_message and thresholds.reading_key(reading) not in self._known)
            ],
        )

    def _is_configured(self, reading: Reading) -> bool:
        """True if the reading refers to something that the current configuration still contains."""
        spec = self._engine.spec
        if reading.node not in spec.nodes:
            return False
        if reading.measure == GATEWAY:
            return spec.gateway is not None
        group = spec.groups.get(reading.group)
        configured = group is not None and any(resource.name == reading.resource for resource in group.resources)
        return reading.measure in MEASURES and (configured or not reading.group)

    def _store(self, node: NodeName, readings: list[Reading]) -> None:
        """Store a node's new measurements.

        If a resource agent's earlier measurement on that node is missing from `readings`, it is dropped at once. Any
        other missing measurement is kept until it expires.
        """
        now_s = time.monotonic()
        self._known = {
            key: (reading, until_s)
            for key, (reading, until_s) in self._known.items()
            if now_s < until_s and not (reading.group and key[-1] == node)
        }
        for reading in readings:
            key = thresholds.reading_key(reading)
            self._known[key] = (reading, now_s + (NODE_READING_TTL_S if key[-1] else GROUP_READING_TTL_S))

    async def _measure_periodically(self) -> None:
        await self._ask_peers()
        while True:
            self._measure_now.clear()
            await self.measure()
            await wait_for_event(self._measure_now, self._interval_s())

    def _interval_s(self) -> float:
        if any(work.running for work in self.work.own):
            return RUNNING_WORK_INTERVAL_S
        return MEASURE_INTERVAL_S / 2 if self._reader.fars else MEASURE_INTERVAL_S

    async def _ask_peers(self) -> None:
        for _ in range(STARTUP_TRIES):
            unheard = self._engine.members.peers.keys() - self._heard
            if not unheard and self._engine.caught_up:
                return
            for peer in unheard:
                self._send(peer, ReadingsReport(asks=True))
            await asyncio.sleep(STARTUP_RETRY_S)

    async def measure(self) -> None:
        engine = self._engine
        if any(
            group.requires is RequiredProof.COPIES and engine.me in group.nodes for group in engine.spec.groups.values()
        ):
            engine.local.macs = await asyncio.to_thread(own_macs)
        engine.local.is_python_gone = not await asyncio.to_thread(Path(sys.executable).exists)
        epochs = {name: status.epoch for name, status in engine.local.held.items()}
        measurements = await asyncio.to_thread(self._reader.read, epochs)
        measurements += disk_readings(self._disk_space.last_statvfs, self._disk_space.path)
        # The offset needs other nodes to compare with. While it is uncertain, the last reading stays.
        if engine.clocks.is_own_offset_certain and not engine.spec.is_single:
            measurements.append(Reading(measure="clock_offset", value=engine.clocks.ahead_ms(engine.me) / 1000))
        own = [
            self._with_alert_level(reading)
            for measured in measurements
            if self._is_configured(reading := replace(measured, node=engine.me))
        ]
        own += filter(None, [self._gateway.reading()])
        has_changed = _alert_levels(own) != _alert_levels(self._own)
        self._own = tuple(own)
        self._store(engine.me, own)
        if engine.caught_up:  # An earlier configuration from the log may lack a job.
            fars = self._reader.far_copies(engine.at_ms - max(0, engine.clocks.ahead_ms(engine.me)))
            has_changed |= self._jobs.update(
                engine.state, self._reader.failures, self._reader.backups, engine.at_ms, fars
            )
            has_changed |= self.losses.update(engine.spec.groups, self._reader.losses, engine.at_ms)
        has_changed |= await self.work.read_own()
        if has_changed or time.monotonic() - self._sent_s >= SEND_INTERVAL_S:
            self._tell_peers()

    async def refresh_work(self) -> tuple[UnfinishedWork, ...]:
        """Read this node's records of work now, because a procedure has begun or ended, and return them."""
        if await self.work.read_own():
            self._tell_peers()
        return self.work.own

    def _tell_peers(self) -> None:
        self._sent_s = time.monotonic()
        for peer in self._engine.members.peers:
            self._send(peer, self._report(self._own))

    def _report(self, readings: tuple[Reading, ...]) -> ReadingsReport:
        return ReadingsReport(
            readings=readings,
            jobs=self._jobs.all(),
            work=self.work.own,
            losses=self.losses.all(),
            good_states=self.good_states.all(),
        )

    def _was_measured_while_storage_full(self, reading: Reading) -> bool:
        """True if this storage measurement was taken while the storage was full.

        Full storage already has its own alert. An old measurement from that time must not raise a second alert that
        continues after space has been freed.
        """
        key = thresholds.reading_key(reading)
        troubles = self._engine.local.troubles.by_group().get(reading.group, {})
        if any(trouble.cause == STORAGE_FULL for trouble in troubles.values()):
            self._full[key] = reading.value
        elif self._full.get(key) != reading.value:
            self._full.pop(key, None)
        return key in self._full

    def _with_alert_level(self, reading: Reading) -> Reading:
        if reading.measure.startswith("storage_") and self._was_measured_while_storage_full(reading):
            return reading
        before, _ = self._known.get(thresholds.reading_key(reading), (None, 0))
        threshold = thresholds.threshold_of(self._engine.spec.thresholds, reading.measure)
        return self._levels.assign_level(reading, threshold, before, int(time.monotonic() * 1000))


def _alert_levels(readings: list[Reading] | tuple[Reading, ...]) -> dict[thresholds.ReadingKey, tuple[str, str]]:
    return {thresholds.reading_key(reading): (reading.level, reading.limit) for reading in readings}

"""Creates the parts of hamaild, connects them, and starts and stops them in order."""

import asyncio
import contextlib
import random
import secrets
import signal
from collections.abc import Callable, Iterator
from typing import Any

import msgspec
import structlog

from hamail import __version__
from hamail.api.messages import DEPARTURE_LIMIT_S
from hamail.api.server.command_handlers import mail_test_route, notify_test_route
from hamail.api.server.server import ControlServer
from hamail.config.node_settings import NodeConfig
from hamail.core.engine.engine import Engine
from hamail.core.engine.voter_changes import removal_message
from hamail.core.model.base import NodeName
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.model.peer_messages import AnyMessage, DeadPathsReport, Heartbeat, ReadingsReport, RevocationMessage
from hamail.daemon import address_book, single_configuration, state_files
from hamail.daemon.api_backend import DaemonBackend
from hamail.daemon.audit import AuditRecorder, restore_note_route
from hamail.daemon.config_checks import ConfigChecks, ConfigDryRun
from hamail.daemon.consensus.journal import JournalError, JournalMissing
from hamail.daemon.consensus.raft_log import SyncObjConsensus
from hamail.daemon.engine_shell import EngineShell, boottime_ns, wall_ms
from hamail.daemon.executor_link import ExecutorLink, ExecutorRpc
from hamail.daemon.heartbeat_repeater import HeartbeatRepeater
from hamail.daemon.limits import LimitAnnouncer
from hamail.daemon.mail_checks import MailBannerProber, MailTestRunner
from hamail.daemon.manual_takeover import ManualTakeover
from hamail.daemon.node_reports import ReportCollector
from hamail.daemon.node_reset import NodeResetHandlers
from hamail.daemon.notifier import Notifier
from hamail.daemon.peer_rpc import PeerRpc
from hamail.daemon.state_files import RevokedEpochsError, RevokedEpochsFile
from hamail.daemon.transport.certificates import CertificateFiles
from hamail.daemon.transport.transport import Transport
from hamail.daemon.watch.certificates import CertificateWatch, RevocationWatch
from hamail.daemon.watch.clients import ClientWatch
from hamail.daemon.watch.differences import DifferenceWatch
from hamail.daemon.watch.good_state import GoodStateWatch
from hamail.daemon.watch.measurement_collector import DiskSpaceWatch, ReadingsCollector
from hamail.daemon.watch.network import NetworkPathWatch
from hamail.daemon.watch.other_ports import OtherPorts
from hamail.daemon.watch.peer_watches import PeerWatches
from hamail.daemon.watch.port_prober import PortProber
from hamail.daemon.watch.rehearsals import RehearsalWatch
from hamail.daemon.watch.secrets import SecretsWatch
from hamail.daemon.watch.silences import SilenceRecorder
from hamail.daemon.watch.work_reports import work_route
from hamail.executor.allowlist import Policy
from hamail.monitoring.audit_trail import FILE_NAME, TrailWriter
from hamail.system import tasks
from hamail.system.systemd.notify import notifier_from_environment
from hamail.system.text.times import utc_offset_s

WATCHDOG_INTERVAL_S = 1.0  # The shortest interval between two signs of life to systemd.
ANNOUNCEMENT_FLUSH_S = 0.05  # The time that the announcement of a restart gets to reach the network.
# After a check for due notifications, the next one waits this many times as long as that check took. This leaves the
# event loop to leases and the log.
NOTIFIER_PAUSE_FACTOR = 9
NOTIFIER_PAUSE_S_MAX = 5.0
INITIALISE_HINT = (
    "As root: hamaild --initialise --replaced-disk (without --replaced-disk if this node is new), then restart hamaild"
)

log = structlog.get_logger("hamail")


class Daemon:
    """hamaild as a whole: the engine, the Raft log, the network, the control API and the monitors."""

    def __init__(self, node: NodeConfig, spec: ClusterSpec, source: str) -> None:
        """Create all parts of hamaild. Raises CertificateError or ValueError.

        A damaged state file raises no exception. hamaild then starts, but does not take part in Raft.
        """
        revoked_epochs = RevokedEpochsFile(node.state_dir / "barred")  # The leases that must never be renewed.
        book = address_book.load(node.state_dir, spec.nodes)
        try:
            epochs = revoked_epochs.load()
            problem = ""
        except RevokedEpochsError as error:
            epochs = {}
            problem = error.reason
        if node.node not in book.nodes:
            problem = removal_message(node.node, spec.name)
        spec = address_book.spec_with_saved_addresses(spec, book, node.node)
        self.engine = Engine(
            me=node.node,
            bootstrap=spec,
            source=source,
            revoked_epochs=epochs,
            life=secrets.token_hex(16),  # A random id of this run of hamaild.
            now_ns=boottime_ns(),
            version=__version__,
            served=state_files.load_last_served(node.state_dir / "served"),
            edition=0,  # The log's first entries may come from an older hamail, so begin with the oldest rules.
        )
        self.engine.lead.failback_timers.utc_offset_s = utc_offset_s
        self.systemd = notifier_from_environment()
        self._limits = LimitAnnouncer(node.run_dir, self.systemd)
        self._disk = tasks.Worker("journal")
        self._watchdog_fed_s = 0.0  # When systemd last got a sign of life.
        self._status_at_tick = 0  # The engine's count of full ticks when notifications were last checked.
        self._next_status_s = 0.0  # The earliest time for the next check.
        self.silences = SilenceRecorder(self.engine, node.state_dir)
        self.shell = EngineShell(self.engine, revoked_epochs, self._after_wake, self._write_in_thread)
        self.transport = self._create_transport(node, spec)
        self.rpc = PeerRpc(self.engine, self.transport.send)
        self.book = address_book.AddressBook(book, node, self.engine, self.transport)
        self.shell.on_log_progress = self.book.apply_log_changes
        self.certificates = CertificateWatch(self.transport, CertificateFiles.in_directory(node.certificates))
        self.revocations = self._create_revocation_watch(node, spec)
        self.shell.links = self.transport
        self._repeater = HeartbeatRepeater(self.engine, self.transport.send_from_signal_handler)
        self.shell.before_heartbeat = self._repeater.before_heartbeat
        self.consensus = self._create_consensus(node, spec)
        self.audit = AuditRecorder(self.shell, TrailWriter(node.state_dir / FILE_NAME, node.node, log.warning))
        # Read the audit trail's last position before opening the Raft log. Otherwise the entries that Raft replays at
        # startup would be added to the audit trail a second time.
        self.audit.trail.resume()
        if problem:
            self.engine.fail(problem)
        else:
            self._open_log()
        self.takeover = ManualTakeover(self.shell, node.state_dir)
        self.link = ExecutorLink(node.executor_socket, self.takeover.on_notice, self.takeover.on_executor_lost)
        if not spec.nodes[node.node].witness:
            self.shell.executor = self.link
        self._add_diagnostics(node)
        rehearsals = (self.rehearsals,) if self.shell.executor else ()
        self._peer_watches = PeerWatches(self.shell, self.revocations, self.paths, self.differences, *rehearsals)

    def _add_diagnostics(self, node: NodeConfig) -> None:
        """Add the parts that answer administrators, watch this machine and send notifications."""
        executor = ExecutorRpc(self.link.send) if self.shell.executor else None
        self.differences = DifferenceWatch(self.engine, self.rpc, node.executor_socket.parent)
        self.reports = ReportCollector(self.engine, self.rpc, executor, self.differences)
        self.reports.links = self.transport.links
        self.reports.silences = self.silences.tracker.summary
        self.reports.exposed_key = CertificateFiles.in_directory(node.certificates).exposed_key
        self.shell.observe_notice = self.reports.on_notice
        agents = node.agent_dirs if executor else ()  # A witness has no executor, and so no agents and no dry runs.
        trials = ConfigDryRun(self.engine, executor) if executor else None
        self.configs = ConfigChecks(self.engine, self.rpc, agents, Policy(**msgspec.structs.asdict(node.allow)), trials)
        self.backend = DaemonBackend(
            self.shell, self.reports, self.configs, self.certificates.expiries, self._revoked_nodes
        )
        self.paths = NetworkPathWatch(self.engine, self.transport.links, self.transport.send)
        self.backend.dead_paths = self.paths.dead_paths
        self.mail_tests = MailTestRunner(self.engine, self.rpc, node.executor_socket.parent)
        self.control = ControlServer(self.backend, node.control_socket, node.control_group, self.audit.record_request)
        self.notifications = Notifier(
            self.engine, self.rpc, self.control.changes.status, node.state_dir, node.executor_socket.parent
        )
        self.backend.notify = self.notifications.view
        self.secrets = SecretsWatch(self.shell, node.executor_socket.parent)
        self.notifications.on_delivery = self.secrets.on_delivery
        self.control.add_routes(
            self.secrets.route(),
            mail_test_route(self.mail_tests.run),
            notify_test_route(self.notifications.send_test),
            restore_note_route(),
            *self.takeover.routes(),
            *NodeResetHandlers(self.engine, self.backend, self.consensus, node.state_dir).routes(),
        )
        ports = PortProber(self.engine, self.rpc, self.reports, node.state_dir)
        self.prober = MailBannerProber(self.shell, self.reports, ports.last_ports)
        self.disk_space = DiskSpaceWatch(node.state_dir, self.shell.on_disk_full)
        self.readings = ReadingsCollector(
            self.engine, self.transport.send, self.disk_space, node.executor_socket.parent
        )
        self.backend.readings = self.readings.current
        self.backend.jobs = self.readings.jobs
        self.backend.losses = self.readings.losses.open
        self.backend.work_records = lambda: (*self.readings.work.all(), *self.takeover.unfinished_work())
        self.control.add_routes(work_route(self.readings.refresh_work))
        run_folder = node.executor_socket.parent
        self._add_good_state(node)
        others = OtherPorts(self.engine, self.good_state)
        self.clients = ClientWatch(
            self.shell, self.rpc, self.reports, ports, self.readings.current, run_folder, others, self.readings.jobs
        )
        self.reports.recheck_spares = self.clients.recheck_spares
        self.served = state_files.LastServedWriter(self.engine.served, node.state_dir / "served")
        self._saver = single_configuration.ConfigurationSaver(self.engine, node.state_dir)
        self.rpc.listen(RevocationMessage, self.revocations.on_peer_statement)
        self.rpc.listen(DeadPathsReport, self.paths.on_peer_report)
        self.rpc.listen(ReadingsReport, self.readings.on_peer_message)

    def _add_good_state(self, node: NodeConfig) -> None:
        """Add the parts that compare with the last good state: on the active node, and in a spare's rehearsal."""
        run_folder = node.executor_socket.parent
        records = self.readings.good_states
        self.good_state = GoodStateWatch(self.shell, self.rpc, records, run_folder)
        self.rehearsals = RehearsalWatch(self.shell, self.rpc, run_folder, node.state_dir)
        self.rehearsals.good_state_of = records.of
        self.backend.good_states = records.all
        self.reports.domains = self.good_state.domains
        self.reports.signatures = self.good_state.signatures
        self.control.add_routes(self.good_state.route(), self.rehearsals.route())

    async def run(self) -> int:
        """Run until stopped. Return the exit status: 0 after SIGTERM or SIGINT, 1 if an essential part has failed."""
        statuses = asyncio.Queue[int]()
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, statuses.put_nowait, 0)
        tasks.set_stop_handler(lambda: statuses.put_nowait(1))
        await self.start()
        try:
            with self._repeater.running():
                return await statuses.get()
        finally:
            await self.stop()

    async def start(self) -> None:
        """Start all parts. Raises OSError or LookupError if a port or the control socket cannot be opened."""
        self._limits.step(self.engine.timings.detection_ms, is_departing=False)
        self.revocations.load()
        self.certificates.own = await self.transport.start()
        self.certificates.start()
        self.book.start()
        await self.control.start()
        self.audit.start()
        if self.shell.executor is not None:
            self.link.start()
        self.shell.start()
        self.takeover.start()
        self.secrets.start()
        for watch in (self.prober, self.disk_space, self.readings, self._peer_watches, self.clients):
            watch.start()
        self.good_state.start()
        if self.shell.executor is not None:
            self.served.start()
        if self.engine.spec.is_single:
            self._saver.start()
        self.systemd.send("READY=1", f"STATUS={self.engine.fatal_problem or 'running'}")
        log.info("hamaild is up", node=self.engine.me, version=__version__)

    async def stop(self) -> None:
        """Announce to the other nodes that hamaild is restarting, then stop all its parts.

        The executor keeps this node's groups running. The announcement must come first, because a node whose heartbeats
        stop without an announcement is fenced.
        """
        with _logging_stop_errors():
            self.shell.perform(self.engine.announce_restart(boottime_ns(), wall_ms()))
        self.systemd.send("STOPPING=1")
        await asyncio.sleep(ANNOUNCEMENT_FLUSH_S)
        for close in (self.shell.stop, self.rpc.close, self.reports.close, self.notifications.close):
            with _logging_stop_errors():
                close()
        watches = (
            self.silences,  # This comes first, or the stopped engine would be recorded as a pause.
            self.prober,
            self.disk_space,
            self._peer_watches,
            self.clients,
            self.secrets,
            self.good_state,
            self.served,
            self._saver,
            self.certificates,
            self.book,
        )
        for part in (*watches, self.readings, self.control, self.takeover, self.audit, self.link):
            with _logging_stop_errors():
                await part.stop()
        with _logging_stop_errors():
            if self.shell.consensus is not None:
                self.consensus.stop()
        self._disk.close()
        await self.transport.stop()

    def _after_wake(self) -> None:
        self.silences.tracker.after_wake(self.engine.pacer.due_ns)
        self.silences.save_if_due()
        self._feed_watchdog()

    def _feed_watchdog(self) -> None:
        """Show systemd that hamaild is alive, at most once per interval, and schedule the notifications."""
        now_s = asyncio.get_running_loop().time()
        if now_s - self._watchdog_fed_s >= WATCHDOG_INTERVAL_S:
            self._watchdog_fed_s = now_s
            self.systemd.send("WATCHDOG=1")
            is_departing = self.engine.local.shutdown.began_within(int(DEPARTURE_LIMIT_S * 1000))
            self._limits.step(self.engine.timings.detection_ms, is_departing=is_departing)
            # Check for due notifications whenever the decision engine has re-evaluated the cluster. The check runs as a
            # separate callback, so that an exception in the notifier cannot stop the engine.
            if self.engine.pacer.full_ticks != self._status_at_tick and now_s >= self._next_status_s:
                self._status_at_tick = self.engine.pacer.full_ticks
                asyncio.get_running_loop().call_soon(self._poll_notifications)

    def _poll_notifications(self) -> None:
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        self.notifications.poll()
        ended_s = loop.time()
        self._next_status_s = ended_s + min((ended_s - began_s) * NOTIFIER_PAUSE_FACTOR, NOTIFIER_PAUSE_S_MAX)

    def _create_transport(self, node: NodeConfig, spec: ClusterSpec) -> Transport:
        me = spec.nodes[node.node]
        return Transport(
            me=node.node,
            cluster=spec.name,
            peers={name: (n.address, n.port) for name, n in spec.nodes.items() if name != node.node},
            bind=(node.bind_address or me.address, me.port),
            seconds={
                name: (n.optional_second_address, n.port) for name, n in spec.nodes.items() if n.optional_second_address
            },
            second_bind=(me.optional_second_address, me.port) if me.optional_second_address else None,
            certificates=CertificateFiles.in_directory(node.certificates),
            on_message=self._on_message,
            on_link=lambda peer, up, why: None,  # Ignore link changes, because the transport already logs them.
            on_refused=self.engine.on_connection_refused,
            on_new_connection=self.engine.pacer.request_heartbeat,
            now_ns=boottime_ns,
        )

    def _create_revocation_watch(self, node: NodeConfig, spec: ClusterSpec) -> RevocationWatch:
        return RevocationWatch(
            spec.name,
            CertificateFiles.in_directory(node.certificates),
            node.state_dir,
            revoke=self.book.revoke,
            links=self.transport.links,
            send=self.transport.send,
        )

    def _revoked_nodes(self) -> frozenset[NodeName]:
        """Return the nodes that use a revoked certificate. The result may include this node."""
        own = self.certificates.own
        revoked_below = self.revocations.revoked_below
        this_node = {own.node} if own is not None and own.number < revoked_below.get(own.node, 0) else set()
        links = self.transport.links()
        return frozenset(this_node | {peer for peer, link in links.items() if link.revoked})

    def _on_message(self, sender: NodeName, message: AnyMessage) -> None:
        if not self.rpc.receive(sender, message):
            self.shell.on_message(sender, message)
        if isinstance(message, Heartbeat):
            self.silences.tracker.after_heartbeat(sender, message)

    def _create_consensus(self, node: NodeConfig, spec: ClusterSpec) -> SyncObjConsensus:
        return SyncObjConsensus(
            node=node.node,
            voters=spec.voters(),
            cluster=spec.name,
            path=node.state_dir / "log",
            machine=self.shell.machine,
            timings=self.engine.timings,
            send=self.shell.send_raft,
            now_ns=boottime_ns,
            rng=random.Random(),  # noqa: S311 - This only randomises election timeouts.
            background=self._write_in_thread,
            wake=self.shell.wake,
            members=self.shell.machine,
        )

    def _write_in_thread(self, work: Callable[[], None], done: Callable[[Any], None]) -> None:
        """Run a disk write in the worker thread, because leases and heartbeats must not wait for the disk."""
        loop = asyncio.get_running_loop()

        def run() -> None:
            error: Exception | None = None
            try:
                work()
            except (JournalError, RevokedEpochsError) as e:
                error = e
            # After an unexpected error, the state file's content is unknown. Exit, so that hamaild is restarted and
            # reads the file again.
            except Exception as e:  # noqa: BLE001
                loop.call_soon_threadsafe(tasks.stop_process, "writing the state file", e)
                return
            loop.call_soon_threadsafe(done, error)

        self._disk.submit(run)

    def _open_log(self) -> None:
        """Join the replicated log. If the state file cannot be used, hamaild keeps running without joining."""
        try:
            self.consensus.start()
        except JournalError as error:
            self.engine.fail(f"{error}. {INITIALISE_HINT}" if isinstance(error, JournalMissing) else str(error))
        else:
            self.shell.consensus = self.consensus


@contextlib.contextmanager
def _logging_stop_errors() -> Iterator[None]:
    """Log and suppress any exception, so that hamaild's remaining parts are stopped even if one part fails to stop."""
    try:
        yield
    except Exception:
        log.exception("a part of hamaild failed to stop")

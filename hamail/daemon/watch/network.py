"""Monitors this node's gateway through hamail-ping.service, and each of the two networks between the nodes."""

import asyncio
import contextlib
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path

import structlog

from hamail.core.decide import network_loss_moves
from hamail.core.engine.engine import Engine
from hamail.core.model.base import NodeName
from hamail.core.model.peer_messages import AnyMessage, DeadPathsReport
from hamail.core.model.status import DeadPath
from hamail.core.model.thresholds import (
    CANNOT_PING,
    GATEWAY,
    LOSSY,
    LOST,
    NEVER_ANSWERED,
    REACHED,
    GatewaySpec,
    Level,
    Reachability,
    Reading,
)
from hamail.core.node.gateway_reachability import ROUND_MS
from hamail.daemon.transport.transport import LinkStatus
from hamail.system.patience import stretched_s
from hamail.system.programs import read_head
from hamail.system.tasks import BackgroundLoop, run_in_thread

SOCKET_NAME = "ping.sock"  # The socket of hamail-ping.service. It is in the same folder as the executor's socket.
# How long to wait for the next ping result. It is shorter than the shortest time allowed for declaring the gateway lost
# (the setting `lost_after`).
PING_RESULT_TIMEOUT_S = 4.0
RETRY_S = 3.0
# Warn only after this many consecutive failures to reach hamail-ping.service, because that service may start later than
# hamaild.
FAILURES_BEFORE_WARNING = 3
# The file in the state folder that remembers across restarts which gateway addresses have ever answered a ping.
ANSWERED_FILE = "gateway"
# Warn of packet loss if the gateway has answered unreliably for this many ping rounds. A healthy gateway becomes
# reliable in fewer rounds.
LOSSY_ROUNDS = 90

log = structlog.get_logger("hamail")


class GatewayWatch:
    """Passes the results of pinging the gateway to the engine.

    Some gateways ignore all pings, so a gateway can count as lost only if it has answered at least once.
    """

    def __init__(self, engine: Engine, folder: Path, state: Path, changed: Callable[[], None]) -> None:
        """`folder` has the socket, and `state` is the state folder. `changed` is called when the reading changes."""
        self._engine = engine
        self._reachability = engine.local.gateway
        self._socket = folder / SOCKET_NAME
        self._answered_file = state / ANSWERED_FILE
        self._changed = changed
        self._addresses = ""  # The addresses that were last pinged, as text.
        self._failures = 0  # The consecutive failures to get a result from hamail-ping.service.
        self._unsteady_rounds = 0  # The number of ping rounds since the gateway last answered reliably.

    def reading(self) -> Reading | None:
        """Return the gateway's reachability as a measurement, or None while there is nothing to report."""
        if (value := self._reading_value()) is None:
            return None
        level: Level = "" if value == REACHED else "warning"
        return Reading(measure=GATEWAY, value=value, node=self._engine.me, where=self._addresses, level=level)

    def _reading_value(self) -> float | None:
        gateway = self._engine.spec.gateway
        reach = self._reachability.reach
        if gateway is None:
            return None
        if self._failures >= FAILURES_BEFORE_WARNING:
            return CANNOT_PING
        # Warn if the gateway has not answered a single ping within the configured time `lost_after`. A witness does not
        # warn, because it may have no route to the gateway.
        if reach is Reachability.UNKNOWN:
            waited = self._unsteady_rounds * ROUND_MS >= gateway.lost_after_ms and not self._engine.local.witness
            return NEVER_ANSWERED if waited else None
        if reach is Reachability.DOUBTFUL:
            return LOSSY if self._unsteady_rounds >= LOSSY_ROUNDS else None
        return LOST if reach.counts_as_lost else REACHED

    async def run(self) -> None:
        while True:
            if (gateway := self._engine.spec.gateway) is not None:
                try:
                    await self._read_ping_results(gateway)
                    continue  # The configured addresses have changed, so start again at once.
                except (OSError, TimeoutError, ValueError) as error:
                    self._failures += 1
                    if self._failures == FAILURES_BEFORE_WARNING:
                        log.warning("the gateway cannot be pinged", socket=str(self._socket), error=repr(error))
                finally:
                    self._reachability.record_ping(None)  # None means that the reachability is unknown.
            await asyncio.sleep(RETRY_S)

    async def _read_ping_results(self, gateway: GatewaySpec) -> None:
        """Pass the ping results to the engine until the configured gateway addresses change."""
        known_to_answer = (await asyncio.to_thread(read_head, self._answered_file)).split()
        reader, writer = await asyncio.open_unix_connection(self._socket)
        with contextlib.closing(writer):
            writer.write(" ".join(gateway.addresses).encode() + b"\n")
            ever_answered = False
            self._unsteady_rounds = 0
            while (configured := self._engine.spec.gateway) is not None and configured.addresses == gateway.addresses:
                async with asyncio.timeout(stretched_s(PING_RESULT_TIMEOUT_S)):
                    # Each line is one round of pings, such as "1 192.0.2.1". The "1" means that it was answered.
                    answered, *addresses = (await reader.readline()).decode().split()
                before = self._reading_value()
                self._failures = 0
                self._addresses = ", ".join(addresses)
                if answered == "1" and addresses and addresses != known_to_answer:
                    known_to_answer = addresses
                    run_in_thread("gateway mark", partial(self._save_answered_addresses, known_to_answer))
                # The rounds count only once the pinged addresses are those that have answered at some time. If the
                # round names no address, it is enough that any gateway has answered before.
                is_known_gateway = known_to_answer and addresses in (known_to_answer, [])
                if not ever_answered and is_known_gateway:
                    ever_answered = True
                    self._unsteady_rounds = 0
                self._reachability.record_ping(answered == "1" if ever_answered else None)
                self._unsteady_rounds = (
                    0 if self._reachability.reach is Reachability.REACHED else self._unsteady_rounds + 1
                )
                if self._reading_value() != before:
                    self._changed()

    def _save_answered_addresses(self, addresses: list[str]) -> None:
        with contextlib.suppress(OSError):
            self._answered_file.write_text(" ".join(addresses))


# The network paths to the peers are checked once in this many ping intervals. A path counts as dead when two
# consecutive checks find it down.
ROUNDS_PER_CHECK = 5
# A peer's report of dead network paths expires unless the peer repeats it within this many checks.
REPORT_LIFETIME_CHECKS = 3


class NetworkPathWatch(BackgroundLoop):
    """Detects that one of the two networks between the nodes is down.

    Each node sends its findings to all peers. The node that sends notifications may be connected to only one network,
    and then could not see the failure itself.
    """

    def __init__(
        self,
        engine: Engine,
        links: Callable[[], dict[NodeName, LinkStatus]],
        send: Callable[[NodeName, AnyMessage], bool],
    ) -> None:
        self._engine = engine
        self._me = engine.me
        self._links = links
        self._send = send
        self._has_second_network = False
        self._last_down: dict[NodeName, str] = {}
        self._check_count = 0
        # For each node: (this node's check count when the node's report arrived, the network that is down per peer).
        self._reports: dict[NodeName, tuple[int, dict[NodeName, str]]] = {}
        super().__init__("path watch")

    async def _run(self) -> None:
        while True:
            rounds = ROUNDS_PER_CHECK if network_loss_moves.has_second_network(self._engine.spec) else 1
            for _ in range(rounds):
                await asyncio.sleep(ROUNDS_PER_CHECK * ROUND_MS / 1000 / rounds)
                self.report_main_network_reachability()
            self.check_paths()

    def report_main_network_reachability(self) -> None:
        """Report to the decision engine whether this node reaches any peer over the main (not the second) network."""
        had_second_network = self._has_second_network
        self._has_second_network = network_loss_moves.has_second_network(self._engine.spec)
        if self._has_second_network or had_second_network:
            live_links = [link for link in self._links().values() if link.up and self._has_second_network]
            self._engine.local.gateway.record_peer_check(
                any(link.dead_path != "first" for link in live_links) if live_links else None
            )

    def check_paths(self) -> None:
        """Record the paths that were down in both this check and the last one, and send them to the peers."""
        links = self._links()
        down_now = {peer: link.dead_path for peer, link in links.items() if link.dead_path}
        dead = dict(down_now.items() & self._last_down.items())
        self._last_down = down_now
        self._check_count = self._check_count + 1
        if dead or self._me in self._reports:
            for peer in links:
                self._send(peer, DeadPathsReport(networks=dead))
        self.on_peer_report(self._me, DeadPathsReport(networks=dead))

    def on_peer_report(self, sender: NodeName, message: DeadPathsReport) -> None:
        self._reports[sender] = self._check_count, message.networks
        if not message.networks:
            del self._reports[sender]

    def dead_paths(self) -> tuple[DeadPath, ...]:
        paths = {
            (network, *sorted((reporter, peer)))
            for reporter, (check, networks) in self._reports.items()
            if self._check_count - check < REPORT_LIFETIME_CHECKS
            for peer, network in networks.items()
        }
        return tuple(DeadPath(network=network, nodes=(one, other)) for network, one, other in sorted(paths))


MACS_MAX = 64


def own_macs(interfaces: Path = Path("/sys/class/net")) -> tuple[str, ...]:
    """Return this machine's MAC addresses in hexadecimal.

    The ports of a bridge are left out. They answer for no address, and come and go with containers.
    """
    files = (file for file in interfaces.glob("*/address") if not (file.parent / "brport").exists())
    addresses = {read_head(file).strip().replace(":", "") for file in files}
    # A valid address has 12 hexadecimal digits, such as "525400a1b2c3", and is not all zeros.
    return tuple(sorted(mac for mac in addresses if re.fullmatch("(?!0+$)[0-9a-f]{12}", mac)))[:MACS_MAX]

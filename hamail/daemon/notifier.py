"""Sends hamaild's notifications to the administrator (ADR 37).

The record of sent and pending notifications is called the ledger. It is saved to disk and shared with the other nodes.
This module never blocks the event loop on a disk, a mail relay or DNS.
"""

import asyncio
import contextlib
import secrets
from collections import Counter
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import msgspec
import structlog
from msgspec import Struct
from msgspec.structs import replace

from hamail.core.engine.engine import Engine
from hamail.core.model.alerts import Alert
from hamail.core.model.base import NodeName
from hamail.core.model.cluster_spec import (
    Channel,
    ChannelName,
    ChannelView,
    CommandChannel,
    MailChannel,
    NotifySpec,
    NotifyView,
    channel_kind,
)
from hamail.core.model.notifications import (
    CONFIRM_LIMIT_S,
    SEND_LIMIT_S,
    Notification,
    NotificationLedger,
    NotifierState,
    NotifyTest,
    NotifyTestRequest,
    OutboxEntry,
    SendAttempt,
    SendFailureKind,
    SendOrder,
    SendOutcome,
    SendResult,
)
from hamail.core.model.peer_messages import NotifierStateUpdate, NotifyRequest, NotifyResponse
from hamail.core.model.status import Status
from hamail.daemon.engine_shell import MS, boottime_ns
from hamail.daemon.peer_rpc import PeerRpc, PeerUnavailable
from hamail.monitoring.notify import compose, decide, ledger
from hamail.system.patience import stretched_s
from hamail.system.stored_records import HintRecord
from hamail.system.tasks import Supervisor

EARLY_POLL_S = 0.3  # The delay of an extra check for due notifications, after something has changed.
NEW_CHANNEL_MS = 5000  # How long a peer's request waits for this node to learn of a new channel.
RETRY_MS = 5000  # The first pause after a failed delivery. It doubles up to `RETRY_MS_MAX`.
RETRY_MS_MAX = 120_000
# The pause after a mail relay has refused the login. It is long because relays ban clients that keep trying.
LOGIN_REFUSED_PAUSE_MS = 900_000
# The most deliveries through one channel that may await confirmation at a time, or twice as many for an urgent message.
# Each needs one of hamail-notify's 32 processes, and a slow channel must leave enough for the others.
PENDING_MAX = 3
# The failures that may concern only one message.
MESSAGE_SPECIFIC_FAILURES = (SendFailureKind.RECEIVER, SendFailureKind.MESSAGE, SendFailureKind.RECIPIENT)
# The intervals at which the notifier resends its state to the peers, in case a message was lost. SHARE_MS applies while
# notifications are undelivered, and SHARE_IDLE_MS applies otherwise.
SHARE_MS = 10_000
SHARE_IDLE_MS = 300_000

log = structlog.get_logger("hamail.notify")


class SavedNotifierState(Struct, frozen=True, kw_only=True):
    """The notifier's state as saved on disk.

    It includes the configured channels, so that a restarted node can send alerts even without a Raft majority. Reading
    the channels from the replicated configuration would need a majority.
    """

    revision: int = 0
    spec: NotifySpec = NotifySpec()
    ledger: NotificationLedger = NotificationLedger()


_SAVED_STATE = HintRecord(SavedNotifierState)


def load_saved_state(path: Path) -> SavedNotifierState:
    """Read the notifier's saved state, or return an empty state if the file is missing or damaged.

    Losing the file causes at worst a duplicate notification, because the other nodes keep the same data.
    """
    problem = "the record of notifications cannot be read"
    return _SAVED_STATE.read(path, lambda why: log.warning(problem, file=str(path), why=why)) or SavedNotifierState()


class Notifier:
    """Decides regularly which notifications are due, has them delivered, and shares the ledger with the peers."""

    def __init__(
        self,
        engine: Engine,
        rpc: PeerRpc,
        status: Callable[[], Status],
        state_dir: Path,
        socket_dir: Path,
    ) -> None:
        self._engine = engine
        self._rpc = rpc
        self._get_status = status
        self._path = state_dir / "notifications"
        self._saved = load_saved_state(self._path)
        self._revision = self._saved.revision  # The revision of the configuration that `_spec` comes from, or 0.
        self.ledger = self._saved.ledger
        if self._revision:
            self._spec = self._saved.spec
        else:  # No configuration from the log is known yet, so use the one in cluster.toml.
            self._spec = engine.bootstrap.notify or NotifySpec()
        self._incarnation = secrets.token_hex(8)  # A random id of this run of hamaild.
        self._decider = decide.NotificationDecider(_now_ms())
        self._sender = NotificationSender(
            engine.me, rpc, socket_dir, self._remaining_recipients, self._on_own_attempt, self._poll_soon
        )
        self._sender.configure(self._spec.channels)
        self._peers: dict[NodeName, NotifierState] = {}  # The state last received from each peer.
        self._shared: dict[NodeName, tuple[NotifierState, int]] = {}  # The state last sent to each peer, and when.
        self._status: Status | None = None
        self._own_alerts: dict[str, Alert] = {}  # The alerts that this node shares with its peers, by their keys.
        self._had_backlog: set[ChannelName] = set()  # Channels that had undelivered notifications at the last check.
        self._busy: set[ChannelName] = set()  # The channels on which this node is delivering now.
        # For each channel that has failed: the time of its next delivery attempt, and its last backoff in ms.
        self._retry: dict[ChannelName, tuple[int, int]] = {}
        self._quiet_until_ms: dict[ChannelName, int] = {}  # The end of the pause that a receiver has asked for.
        # How often each notification has failed since its channel's last success, by (channel, notification id).
        self._failures = Counter[tuple[ChannelName, str]]()
        # The notifications whose content a channel has refused, and whether it has accepted another one since.
        self._refused: dict[tuple[ChannelName, str], bool] = {}
        self._saving = self._closed = False
        self._timer: asyncio.TimerHandle | None = None
        self._tasks = Supervisor()
        # This is called when a receiver has accepted a message from this node, or has rejected this node's secret.
        self.on_delivery: Callable[[Channel, bool], None] = lambda _channel, _is_accepted: None
        rpc.listen(NotifierStateUpdate, self._on_peer_state)

    def close(self) -> None:
        self._closed = True
        self._sender.close()
        self._tasks.cancel()

    def poll(self) -> None:
        """Compute the status and send the notifications that are due. Call this at least every few seconds."""
        if self._closed:
            return
        self._configure()
        status = self._get_status()
        # If this node was the only possible sender, it was cut off. Errors from that time are not the channels' fault.
        if status.quorum and self._status is not None and len(decide.candidate_senders(self._status)) == 1:
            self._sender.forget_failures()
        self._status = status
        if not self._spec.channels:
            self._save()
            return
        alive = {node.name for node in status.nodes if node.alive}
        self._peers = {name: peer for name, peer in self._peers.items() if name in self._engine.members.peers}
        peers = {name: peer for name, peer in self._peers.items() if name in alive}
        before = ledger.without_removed_channels(self.ledger, self._spec.channels)
        self.ledger = self._decider.step(before, self._spec, status, self._engine.state, peers, _now_ms())
        if self.ledger.outbox.keys() - before.outbox.keys():
            self._retry.clear()
        if self._decider.is_reporter:
            self._dispatch(status, peers)
        had_backlog = self._had_backlog
        self._had_backlog = {name for name in self._spec.channels if self._has_backlog(name)}
        for name in had_backlog - self._had_backlog:
            self._sender.on_peer_delivered(name)
        self._sender.check_due_channels(_now_ms(), self._has_backlog)
        self._share_state()
        self._save()
        if self._decider.urgent_soon:
            self._poll_soon()

    def _on_peer_state(self, sender: NodeName, message: NotifierStateUpdate) -> None:
        before = self._peers.get(sender)
        if before is None or before.life != message.state.life:
            self._shared.pop(sender, None)
        if before:
            for channel, error in before.channels.items():
                if error and message.state.channels.get(channel) == "":
                    self._sender.on_peer_recovered(channel, error)
        self._peers[sender] = message.state
        self.ledger = ledger.merge(self.ledger, message.state.ledger)
        self._poll_soon()

    def view(self) -> NotifyView | None:
        """Return each channel's backlog and errors for the status, or None if no channel is configured."""
        if not self._spec.channels:
            return None
        tried = {name: peer.channels for name, peer in self._peers.items()} | {self._engine.me: self._sender.results}
        channels = (
            ChannelView(
                name=name,
                kind=channel_kind(channel),
                waiting=len(ledger.waiting_notifications(self.ledger, name)),
                nodes={
                    node: compose.to_single_line(results[name])
                    for node, results in sorted(tried.items())
                    if name in results
                },
            )
            for name, channel in sorted(self._spec.channels.items())
        )
        return NotifyView(channels=tuple(channels))

    async def send_test(self, request: NotifyTestRequest) -> NotifyTest:
        """Have each requested node send a test message through each requested channel."""
        self._configure()
        status = self._get_status()

        async def attempt(channel: ChannelName, node: NodeName) -> SendAttempt:
            trial = compose.build_test_notification(f"test-{node}-{secrets.token_hex(4)}", status, channel, node)
            result = await self._sender.send(node, channel, trial)
            self._on_attempt(channel, trial, result)
            return SendAttempt(channel=channel, node=node, sent=result.outcome is SendOutcome.SENT, error=result.error)

        channels = [name for name in sorted(self._spec.channels) if request.channel in ("", name)]
        nodes = [node.name for node in status.nodes if request.node in ("", node.name)]
        attempts = await asyncio.gather(*(attempt(channel, node) for channel in channels for node in nodes))
        self._retry.clear()
        return NotifyTest(attempts=tuple(attempts))

    def _dispatch(self, status: Status, peers: dict[NodeName, NotifierState]) -> None:
        """Drop the expired notifications, and start a delivery on each idle channel that has some due."""
        if given_up := ledger.expired_notifications(self.ledger, status.at_ms):
            log.error("notifications dropped: a channel has been down for too long", ids=" ".join(given_up))
            self.ledger = ledger.cancel_notifications(self.ledger, given_up)
        busy = self._busy.union(*(peer.busy for peer in peers.values()))
        pending = self._sender.pending.union(*(peer.pending for peer in peers.values()))
        for channel in self._spec.channels.keys() - busy:
            if _now_ms() < max(self._retry.get(channel, (0, 0))[0], self._quiet_until_ms.get(channel, 0)):
                continue
            errors = {name: peer.channels.get(channel) for name, peer in peers.items()}
            errors[status.node] = self._sender.results.get(channel)
            pending_ids = [name for through, name in pending if through == channel]
            due = [
                compose.mark_delayed(notification)
                if ledger.is_outdated(self.ledger, notification, status.at_ms)
                else notification
                for notification in ledger.due_notifications(
                    self.ledger, channel, status.at_ms, works="" in errors.values()
                )
                if notification.id not in pending_ids
                and len(pending_ids) < PENDING_MAX * (2 if ledger.is_urgent(notification) else 1)
                and not decide.is_false_alarm(self.ledger.outbox[notification.id], status)
            ]
            if due:
                self._busy.add(channel)
                nodes = decide.candidate_senders(status, [name for name, error in errors.items() if error])
                self._tasks.report_on_failure(f"notification through {channel}", self._deliver(channel, due, nodes))

    async def _deliver(self, channel: ChannelName, due: list[Notification], nodes: list[NodeName]) -> None:
        """Send the first notification. If the receiver objects to it, try another, so that none blocks the rest."""
        pause_ms = min(2 * self._retry.get(channel, (0, RETRY_MS // 2))[1], RETRY_MS_MAX)
        others = sorted(due[1:], key=lambda n: self._failures[channel, n.id])
        try:
            for notification in (due[0], *others[:1]):
                results = await self._offer(channel, notification, nodes)
                if any(result.outcome in (SendOutcome.SENT, SendOutcome.PENDING) for result in results):
                    self._retry.pop(channel, None)
                    return
                self._failures[channel, notification.id] += 1
                obstacles = {result.obstacle for result in results}
                must_pause = any(
                    result.retry_after_s or result.outcome is SendOutcome.UNCONFIRMED for result in results
                )
                if obstacles.isdisjoint(MESSAGE_SPECIFIC_FAILURES) or must_pause:
                    break
            wait_ms = LOGIN_REFUSED_PAUSE_MS if obstacles == {SendFailureKind.LOGIN} else pause_ms
            self._retry[channel] = (_now_ms() + wait_ms, pause_ms)
        finally:
            self._busy.discard(channel)
            self._poll_soon()

    async def _offer(self, channel: ChannelName, notification: Notification, nodes: list[NodeName]) -> list[SendResult]:
        """Ask each of `nodes` in turn to send the notification, until the receiver may have it or asks for a pause.

        A broken channel refuses every text. So the details are left out only if the full text is refused again after
        the channel has accepted another message.
        """
        if len(nodes) == 1 and not await self._confirm_isolation(channel, notification):
            return []
        key = (channel, notification.id)
        suspect = self._refused.get(key, False)
        versions = (notification, compose.without_details(notification)) if suspect else (notification,)
        for version in versions:
            results = []
            for node in nodes:
                results.append(result := await self._sender.send(node, channel, version))
                self._on_attempt(channel, notification, result)
                if result.outcome is not SendOutcome.FAILED or result.retry_after_s:
                    return results
            if all(result.obstacle is not SendFailureKind.MESSAGE for result in results):
                return results
            self._refused.setdefault(key, False)
        if suspect:
            log.error("a notification was dropped because it was refused", channel=channel, title=notification.title)
            self.ledger = ledger.mark_sent(self.ledger, notification.id, channel)
            self._refused = dict.fromkeys(self._refused, False)  # The channel may have broken again.
        return results

    async def _confirm_isolation(self, channel: ChannelName, notification: Notification) -> bool:
        """Return False if the notification is a "no majority" alarm that should not be sent yet.

        Such an alarm may be caused by a brief outage of this node's own network. So the alarm is sent only if the
        channel's server is reachable, and the other nodes still send no heartbeats a little later. For any other
        notification, return True.
        """
        if not any(alert.name == "no-majority" for alert in notification.alerts):
            return True
        if not await self._sender.is_reachable(channel):
            return False
        await asyncio.sleep(decide.REJOIN_MS / 1000)
        return len(decide.candidate_senders(self._get_status())) == 1

    def _on_own_attempt(self, channel: ChannelName, notification: Notification, result: SendResult, slow: bool) -> None:
        is_rejected = result.obstacle in (SendFailureKind.ADDRESS, SendFailureKind.LOGIN)
        is_sent = result.outcome is SendOutcome.SENT
        is_unconfirmed = result.outcome is SendOutcome.UNCONFIRMED
        if channel in self._spec.channels and (is_sent or is_rejected):
            self.on_delivery(self._spec.channels[channel], is_sent)
        if is_unconfirmed or (slow and not is_sent):
            at_ms = self._get_status().at_ms
            self.ledger = ledger.postpone(self.ledger, notification.id, channel, at_ms, is_unconfirmed)
        self._on_attempt(channel, notification, result)

    def _on_attempt(self, channel: ChannelName, notification: Notification, result: SendResult) -> None:
        """Record the result of one delivery attempt in the ledger, and share and save the ledger."""
        if channel in self.ledger.outbox.get(notification.id, OutboxEntry(version=0, at_ms=0)).waiting:
            self._had_backlog.add(channel)
        if result.outcome is SendOutcome.SENT:
            self.ledger = ledger.mark_sent(self.ledger, notification.id, channel)
            waiting = {
                (channel_name, name) for name, entry in self.ledger.outbox.items() for channel_name in entry.waiting
            }
            self._refused = {
                key: accepted_since or key[0] == channel
                for key, accepted_since in self._refused.items()
                if key in waiting
            }
            self._failures = Counter({key: count for key, count in self._failures.items() if key[0] != channel})
            self._quiet_until_ms.pop(channel, None)
        elif result.retry_after_s:
            self._quiet_until_ms[channel] = _now_ms() + 1000 * result.retry_after_s
        else:
            self.ledger = ledger.mark_recipients_served(self.ledger, notification.id, channel, result.served)
        self._share_state()
        self._save()

    def _remaining_recipients(self, notification: Notification, channel: MailChannel) -> tuple[str, ...]:
        return ledger.unserved_recipients(self.ledger, notification.id, channel)

    def _has_backlog(self, channel: ChannelName) -> bool:
        return bool(ledger.waiting_notifications(self.ledger, channel))

    def _configure(self) -> None:
        """Adopt the notification settings from the log, unless the saved ones are newer."""
        state = self._engine.state
        if state.config.revision and state.config.revision >= self._revision:
            spec = state.spec.notify or NotifySpec()
            self._revision = state.config.revision
            if spec != self._spec:
                if self._spec.channels and not spec.channels:
                    self.ledger = NotificationLedger()
                    self._peers = {}
                self._spec = spec
                self._sender.configure(spec.channels)
                self._retry.clear()
                self._quiet_until_ms.clear()
                self._refused.clear()

    def _share_state(self) -> None:
        """Send this node's ledger and channel results to each peer, if they have changed or a repeat is due."""
        status = self._status
        now_ms = _now_ms()
        if status is None:
            return
        # Send the peers each alert with its original text. Some texts contain a running count of seconds, so using the
        # current text would make this node resend its state to the peers constantly.
        own = {ledger.alert_key(a): a for a in status.alerts if a.name in decide.SELF_REPORTED_ALERTS}
        self._own_alerts = {
            key: self._own_alerts.get(key) or compose.shorten_alert(alert) for key, alert in own.items()
        }
        state = NotifierState(
            life=self._incarnation,
            ledger=self.ledger,
            quorum=status.quorum,
            busy=tuple(sorted(self._busy)),
            pending=tuple(sorted(self._sender.pending)),
            channels=dict(self._sender.results),
            own=tuple(self._own_alerts.values()),
        )
        every_ms = SHARE_MS if any(entry.waiting for entry in self.ledger.outbox.values()) else SHARE_IDLE_MS
        for node in (n for n in status.nodes if n.name != status.node):
            last, at_ms = self._shared.get(node.name, (None, 0))
            if not node.alive:
                self._shared.pop(node.name, None)
            elif (last != state or now_ms - at_ms >= every_ms) and self._rpc.send(
                node.name, NotifierStateUpdate(state=state)
            ):
                self._shared[node.name] = (state, now_ms)

    def _save(self) -> None:
        saved = SavedNotifierState(revision=self._revision, spec=self._spec, ledger=self.ledger)
        unused = not saved.spec.channels and not self._saved.spec.channels
        if saved != self._saved and not unused and not self._saving and not self._closed:
            self._saving = True
            self._tasks.report_on_failure("record of notifications", self._write(saved))

    async def _write(self, saved: SavedNotifierState) -> None:
        try:
            await asyncio.to_thread(_SAVED_STATE.write, self._path, saved)
        except OSError as error:  # Keep notifying even if saving fails, since a full disk must be reported.
            log.warning("the record of notifications cannot be saved", why=error.strerror)
        finally:
            self._saved = saved
            self._saving = False
        self._save()

    def _poll_soon(self) -> None:
        def fire() -> None:
            self._timer = None
            self.poll()

        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(EARLY_POLL_S, fire)


def _now_ms() -> int:
    return boottime_ns() // MS


# The socket of the hamail-notify service. It is in the same folder as the executor's socket.
SOCKET_NAME = "notify.sock"
# How long to wait for hamail-notify: the time that it may spend sending, plus 5 s for it to start.
SERVICE_TIMEOUT_S = SEND_LIMIT_S + 5
PEER_REQUESTS_MAX = 24  # The most notifications that this node sends on behalf of other nodes at a time.
CHECK_MS = 3_600_000  # The interval between the tests of a working channel.
RECHECK_MS = 15_000  # The first pause before a failing channel is tested again. It doubles up to the maximum.
RECHECK_MS_MAX = 900_000
# The failures that only a real delivery reveals, and not a connection test.
UNDETECTABLE_OBSTACLES = (SendFailureKind.RECEIVER, SendFailureKind.ADDRESS, SendFailureKind.MESSAGE)
# The notification channels are first tested this long after hamaild starts, so as not to delay the first lease renewal.
FIRST_CHECK_MS = 3000


class NotificationSender:
    """Passes notifications to hamail-notify on this node or a peer, and tracks which channels work from this node."""

    def __init__(
        self,
        me: NodeName,
        rpc: PeerRpc,
        folder: Path,
        unserved: Callable[[Notification, MailChannel], tuple[str, ...]],
        on_attempt: Callable[[ChannelName, Notification, SendResult, bool], None],
        on_result: Callable[[], None],
    ) -> None:
        """Set up the sender. `unserved` returns the recipients that still need a notification.

        `on_attempt` gets each result of this node and whether it came late. `on_result` is called whenever `results`
        has been updated.
        """
        self.pending: set[tuple[ChannelName, str]] = set()  # The deliveries that await confirmation, by channel and id.
        # For each channel, the error of its last delivery or test, or "" if that succeeded.
        self.results: dict[ChannelName, str] = {}
        self._me = me
        self._rpc = rpc
        self._socket = folder / SOCKET_NAME
        self._remaining_recipients = unserved
        self._on_attempt = on_attempt
        self._on_result = on_result
        # The channels whose last delivery failed for a reason that a connection test cannot detect, such as a rejected
        # URL or token. A successful connection test must not clear these failures.
        self._undetectable: dict[ChannelName, SendFailureKind] = {}
        self._channels: dict[ChannelName, Channel] = {}
        # For each channel: the time of its next connection test, and its last backoff in ms.
        self._checks: dict[ChannelName, tuple[int, int]] = {}
        self._first_check_ms = _now_ms() + FIRST_CHECK_MS
        self._checking = Supervisor()
        self._sending = Supervisor()
        busy = SendResult(error=f"{me} is busy with other notifications")
        rpc.serve(
            NotifyRequest, self._handle_peer_request, PEER_REQUESTS_MAX, busy=NotifyResponse(nonce=0, result=busy)
        )

    def close(self) -> None:
        self._checking.cancel()
        self._sending.cancel()

    def configure(self, channels: dict[ChannelName, Channel]) -> None:
        unchanged = {name for name, channel in channels.items() if self._channels.get(name) == channel}
        self.results = {name: result for name, result in self.results.items() if name in unchanged}
        self._undetectable = {name: obstacle for name, obstacle in self._undetectable.items() if name in unchanged}
        self._checks = {
            name: self._checks[name] if name in unchanged else (self._first_check_ms, 0) for name in channels
        }
        self._channels = channels

    async def send(self, node: NodeName, channel: ChannelName, notification: Notification) -> SendResult:
        """Have `node` try once to send the notification. That node uses its own configuration of the channel."""
        if node == self._me:
            return await self._send_locally(channel, notification)
        request = NotifyRequest(nonce=0, channel=channel, notification=notification)
        try:
            result = (
                await self._rpc.ask(node, request, NotifyResponse, SERVICE_TIMEOUT_S + 2, while_online=True)
            ).result
        except PeerUnavailable as error:
            return SendResult(error=error.reason)
        return replace(result, error=compose.to_single_line(result.error))

    def check_due_channels(self, now_ms: int, waits: Callable[[ChannelName], bool]) -> None:
        """Test each channel whose periodic test is due, without sending a message.

        The test finds missing files, blocking firewalls and wrong passwords. A channel with undelivered notifications
        (`waits`) is skipped, because the next delivery attempt is a better test.
        """
        due = [name for name, (due_ms, _) in self._checks.items() if due_ms <= now_ms and not waits(name)]
        if due and not self._checking:
            self._checking.report_on_failure("check of the channels", self._check(due))

    def forget_failures(self) -> None:
        """Forget the errors from the time when this node's network was down, since the channels were not at fault."""
        for name in [name for name, error in self.results.items() if error and name not in self._undetectable]:
            del self.results[name]
            self._checks[name] = (0, 0)

    def on_peer_recovered(self, name: ChannelName, error: str) -> None:
        """Retest a notification channel that fails on this node, because it has begun to work again on a peer.

        `error` is the peer's former error. A retest never clears an error about a rejected URL or token.
        """
        if not self.results.get(name):
            return
        self._checks[name] = (0, 0)
        if self.results[name] == error and self._undetectable.get(name) is not SendFailureKind.ADDRESS:
            self._undetectable.pop(name, None)

    def on_peer_delivered(self, name: ChannelName) -> None:
        """Retest a channel whose server gave this node an error, because a peer has now delivered to that server.

        A channel that runs a local command is not retested, because the command may be broken on this node only.
        """
        if self._undetectable.get(name) is SendFailureKind.RECEIVER and not isinstance(
            self._channels[name], CommandChannel
        ):
            del self._undetectable[name]
            self._checks[name] = (0, 0)

    async def is_reachable(self, name: ChannelName) -> bool:
        return (await self._send_locally(name, None)).sent

    async def _check(self, names: list[ChannelName]) -> None:
        for name in names:
            await self._send_locally(name, None)

    async def _handle_peer_request(self, request: NotifyRequest) -> NotifyResponse:
        end_ms = _now_ms() + NEW_CHANNEL_MS
        while request.channel not in self._channels and _now_ms() < end_ms:  # noqa: ASYNC110 - This wait is rare.
            await asyncio.sleep(EARLY_POLL_S)
        return NotifyResponse(nonce=0, result=await self._send_locally(request.channel, request.notification))

    async def _send_locally(self, name: ChannelName, notification: Notification | None) -> SendResult:
        """Return the first result of an attempt. If that is pending, the attempt goes on in the background."""
        channel = self._channels.get(name)
        if channel is None:
            return SendResult(error=f"{self._me} does not know the channel {name} yet")
        order = SendOrder(channel=channel, notification=notification, accepts_pending=True)
        if notification is not None and isinstance(channel, MailChannel):
            if not (to := self._remaining_recipients(notification, channel)):
                return SendResult(sent=True)
            order = replace(order, channel=replace(channel, to=to))
        results = asyncio.Queue[SendResult]()
        self._sending.report_on_failure(f"attempt through {name}", self._attempt(name, channel, order, results))
        return await results.get()

    async def _attempt(
        self, name: ChannelName, channel: Channel, order: SendOrder, out: asyncio.Queue[SendResult]
    ) -> None:
        notification = order.notification
        slow = False
        async for result in self._call_notify_service(order):
            out.put_nowait(result)
            if notification is not None:
                if result.outcome is SendOutcome.PENDING:
                    self.pending.add((name, notification.id))
                else:
                    self.pending.discard((name, notification.id))
                self._on_attempt(name, notification, result, slow)
            slow = result.outcome is SendOutcome.PENDING
        if result.error and (notification is not None or not self.results.get(name)):
            log.warning("a channel for notifications has failed", channel=name, why=result.error)
        if notification is not None and result.outcome is SendOutcome.SENT:
            log.info("notification sent", channel=name, id=notification.id, title=notification.title)
        if self._channels.get(name) == channel:
            self._record_result(name, result, checked=notification is None)

    def _record_result(self, name: ChannelName, result: SendResult, *, checked: bool) -> None:
        """Store a channel's result and schedule its next test. `checked` is true for a test without a message."""
        pause_ms = min(max(2 * self._checks[name][1], RECHECK_MS), RECHECK_MS_MAX) if result.error else 0
        pause_ms = RECHECK_MS_MAX if result.obstacle is SendFailureKind.LOGIN else pause_ms
        self._checks[name] = (_now_ms() + (pause_ms or CHECK_MS), pause_ms)
        if checked and name in self._undetectable:
            return
        if not checked and result.obstacle in UNDETECTABLE_OBSTACLES:
            self._undetectable[name] = result.obstacle
        else:
            self._undetectable.pop(name, None)
        self.results[name] = result.error
        self._on_result()

    async def _call_notify_service(self, order: SendOrder) -> AsyncIterator[SendResult]:
        """Yield the final result, and before it a pending one if the receiver is slow."""
        result = SendResult()
        limit_s = stretched_s(SERVICE_TIMEOUT_S)
        try:
            reader, writer = await asyncio.wait_for(asyncio.open_unix_connection(self._socket), limit_s)
            with contextlib.closing(writer):
                writer.write(msgspec.json.encode(order) + b"\n")
                while True:
                    result = msgspec.json.decode(await asyncio.wait_for(reader.readline(), limit_s), type=SendResult)
                    yield result
                    if result.outcome is not SendOutcome.PENDING:
                        return
                    limit_s += CONFIRM_LIMIT_S
        except TimeoutError:
            why = f"hamail-notify did not answer within {limit_s:g} s"
        except (FileNotFoundError, ConnectionRefusedError, PermissionError) as error:
            why = f"{self._socket}: {error.strerror}. Run: systemctl restart hamail-notify.socket"
        except (OSError, msgspec.DecodeError, ValueError):
            why = "hamail-notify ended without a result. See: journalctl -u 'hamail-notify@*'"
        yield SendResult(error=why, unconfirmed=result.outcome is SendOutcome.PENDING)

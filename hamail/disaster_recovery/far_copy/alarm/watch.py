"""Runs in the far server's keeper, and raises the alert `main-site-silent`.

Each request with the cluster's key touches a file. The silence is the time for which the keeper has seen that file
unchanged, so neither a jump of the clock nor the far server's own downtime counts. A single server's copier
outlives its hamaild. It says so, and its requests then no longer count, because that server can send no alert.
"""

import sys
import time
from collections.abc import Callable
from contextlib import suppress

from msgspec import Struct
from msgspec.structs import replace

from hamail.core.model.alerts import Alert
from hamail.core.model.cluster_spec import Channel, MailChannel, NotifySpec
from hamail.core.model.notifications import Notification, NotificationLedger, OutboxEntry, SendFailureKind, SendOutcome
from hamail.disaster_recovery.far_copy.alarm.channels import DAEMON_DOWN_MARK, FarChannels
from hamail.disaster_recovery.far_copy.state import FarState, Mode
from hamail.monitoring.alerts.kinds import make_alert
from hamail.monitoring.notify import compose, ledger
from hamail.system.stored_records import HintRecord

HEARD = "heard"
RECORD = "silence.json"
RETRY_S = 30  # The pause after a channel has failed.
LOGIN_REFUSED_PAUSE_S = 900  # Relays ban clients that keep trying.
WHY = (
    "the far server {server} has heard nothing from it, which can also mean that only hamail or the link between the "
    "sites is down, or that an administrator has stopped mail"
)
HEARD_AGAIN = "The far server hears the main site again, so do not take over."
TAKEN_OVER = "The far server has taken over. When the main site is back, run there: hamailctl far merge"


class Silence(Struct, frozen=True, kw_only=True):
    """What has been reported. It outlasts a reboot."""

    alert: Alert | None = None  # None once it has ended.
    heard_ns: int = 0  # The time of the file HEARD when the alert began.
    written_ms: int = 0  # When the newest notification was written.
    was_told: bool = False  # True once a channel has accepted a notification about this alert.
    ledger: NotificationLedger = NotificationLedger()  # Its outbox has only the newest notification.


_SILENCE = HintRecord(Silence, makes_folder=True)


def note_request(state: FarState) -> None:
    with suppress(OSError):  # The far copy may just have ended.
        if not (state.folder / DAEMON_DOWN_MARK).exists():
            (state.folder / HEARD).touch()


class SilenceWatch:
    """The keeper calls `turn`, which raises HamailError or OSError. `clock` gives the time since the boot."""

    def __init__(self, state: FarState, clock: Callable[[], float] = time.monotonic) -> None:
        self._state = state
        self._channels = FarChannels(state)
        self._clock = clock
        self._file = state.folder / RECORD
        self._silence = _SILENCE.read(self._file) or Silence()
        self._heard_ns = 0
        self._quiet_since_s = clock()
        self._paused_until_s: dict[str, float] = {}  # For each channel that has failed.

    def turn(self) -> None:
        is_copy = self._state.mode is Mode.COPY
        heard_ns = 0
        with suppress(FileNotFoundError):
            heard_ns = (self._state.folder / HEARD).stat().st_mtime_ns
        if heard_ns != self._heard_ns or not is_copy:
            self._heard_ns = heard_ns
            self._quiet_since_s = self._clock()
        record = self._channels.read()
        spec = record.spec
        silence = self._silence
        if silence.alert is None:
            if spec.channels and self._clock() - self._quiet_since_s >= record.alert_after_s:
                self._begin(spec)
        elif heard_ns != silence.heard_ns or not is_copy:
            self._end(spec, silence.alert, HEARD_AGAIN if is_copy else TAKEN_OVER)
        elif abs(_now_ms() - silence.written_ms) >= spec.repeat_ms:
            self._queue(silence, spec, compose.build_far_alert(self._sender(), silence.alert, is_new=False))
        for channel in spec.channels.values():
            self._deliver(channel)

    def _sender(self) -> compose.Sender:
        plan = self._state.plan
        return compose.Sender(plan.cluster, plan.server, _now_ms())

    def _begin(self, spec: NotifySpec) -> None:
        plan = self._state.plan
        alert = make_alert("main-site-silent", plan.group.name, WHY.format(server=plan.server), server=plan.server)
        alert = replace(alert, since_ms=self._heard_ns // 1_000_000)
        # The end of the last alert may still wait. It is dropped, so its readers are owed the end of this one.
        was_told = any(entry.waiting for entry in self._silence.ledger.outbox.values())
        silence = Silence(alert=alert, heard_ns=self._heard_ns, was_told=was_told)
        self._queue(silence, spec, compose.build_far_alert(self._sender(), alert, is_new=True))

    def _end(self, spec: NotifySpec, alert: Alert, outcome: str) -> None:
        """If nobody has got the alert, as when this server's own network was down, nothing is sent."""
        if self._silence.was_told:
            self._queue(Silence(), spec, compose.build_far_resolution(self._sender(), alert, outcome))
        else:
            self._save(Silence())

    def _queue(self, silence: Silence, spec: NotifySpec, notification: Notification) -> None:
        sys.stderr.write(f"{notification.title}\n")
        at_ms = notification.at_ms
        entry = OutboxEntry(version=1, at_ms=at_ms, notification=notification, waiting=tuple(spec.channels))
        self._save(replace(silence, written_ms=at_ms, ledger=NotificationLedger(outbox={notification.id: entry})))

    def _deliver(self, channel: Channel) -> None:
        name = channel.name
        known = self._silence.ledger
        known = ledger.cancel_notifications(known, ledger.expired_notifications(known, _now_ms()))
        due = ledger.due_notifications(known, name, _now_ms(), works=True)
        if not due or self._clock() < self._paused_until_s.get(name, 0):
            return
        notification = due[0]
        if isinstance(channel, MailChannel):
            channel = replace(channel, to=ledger.unserved_recipients(known, notification.id, channel))
        result = self._channels.send(channel, notification)
        if result.outcome is SendOutcome.SENT:
            known = ledger.mark_sent(known, notification.id, name)
        else:
            sys.stderr.write(f"The channel {name} has failed: {result.error}\n")
            pause_s = LOGIN_REFUSED_PAUSE_S if result.obstacle is SendFailureKind.LOGIN else RETRY_S
            self._paused_until_s[name] = self._clock() + max(pause_s, result.retry_after_s)
            known = ledger.mark_recipients_served(known, notification.id, name, result.served)
            if result.outcome is SendOutcome.UNCONFIRMED:
                known = ledger.postpone(known, notification.id, name, _now_ms(), unconfirmed=True)
        may_have_arrived = result.outcome in (SendOutcome.SENT, SendOutcome.UNCONFIRMED) or bool(result.served)
        self._save(replace(self._silence, ledger=known, was_told=self._silence.was_told or may_have_arrived))

    def _save(self, silence: Silence) -> None:
        if silence != self._silence:
            self._silence = silence
            with suppress(OSError):  # On a full disk, the alert is still sent. A reboot may then repeat it.
                _SILENCE.write(self._file, silence)


def _now_ms() -> int:
    return int(time.time() * 1000)

"""Keeps the cluster's notification channels on the far server, and sends through them with hamail-notify.

Secrets and programs have the same paths as on a node, because hamail-notify accepts no others.
"""

import hashlib
import re
import secrets
import time
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from hamail.admin.ssh.session import SessionRequest
from hamail.core.model import cluster_spec as c
from hamail.core.model.notifications import Notification, SendOrder, SendOutcome, SendResult
from hamail.disaster_recovery.far_copy.protocol import SHORT_BYTES
from hamail.disaster_recovery.far_copy.state import FarState, write_file
from hamail.monitoring.notify import compose
from hamail.monitoring.notify.direct import NOTIFY_SOCKET, send_directly
from hamail.services.far.agent import ALERT_AFTER_S
from hamail.system.errors import HamailError, SetupError
from hamail.system.stored_records import RebuildableRecord

RECORD = "channels.json"
SOCKET_UNIT = "hamail-notify.socket"
# Matches a line of a script that hands a mail to the local Postfix, which would only queue it here.
_SENDS_LOCALLY = re.compile(rb"(?m)^[^#\n]*(\b(sendmail|mailx|mutt)\b|(^|[|;&/])\s*mail\s)")


class Supply(Struct, frozen=True, kw_only=True):
    """The channels that the far server gets, and the content of each file that they name."""

    spec: c.NotifySpec
    files: dict[str, bytes]
    alert_after_s: int = ALERT_AFTER_S


# The answer has each channel's error, or "" if it works from the far server.
CHANNELS = SessionRequest[[Supply], dict[str, str]]("channels", answer_bytes_max=SHORT_BYTES)
# The main site's hamaild does not work, so nobody there can alert. That holds until the next request CHANNELS.
DAEMON_IS_DOWN = SessionRequest[[], None]("daemon_is_down", answer_bytes_max=SHORT_BYTES)
DAEMON_DOWN_MARK = "daemon-is-down"


class Record(Struct, frozen=True, kw_only=True):
    """The channels that a far server has."""

    spec: c.NotifySpec = c.NotifySpec()
    alert_after_s: int = ALERT_AFTER_S
    files: list[str] = []  # These were written for them.
    proven: dict[str, str] = {}  # For each channel that has delivered a test message, its digest at that time.


_CHANNELS = RebuildableRecord(Record, makes_folder=True)  # The main site sends them again.


def named_files(channel: c.Channel) -> list[str]:
    others = (getattr(channel, key, "") for key in ("program", "ca_file"))
    return [*c.secret_files(channel).values(), *filter(None, others)]


class FarChannels:
    """The notification channels of this far server. The methods raise HamailError or OSError."""

    def __init__(self, state: FarState) -> None:
        self._state = state
        self._machine = state.machine
        self._file = state.folder / RECORD

    def read(self) -> Record:
        return _CHANNELS.read(self._file) or Record()

    def note_daemon_down(self) -> None:
        (self._state.folder / DAEMON_DOWN_MARK).touch()

    def receive(self, supply: Supply) -> dict[str, str]:
        """Store the channels, and test them. A new or changed one sends a real message, since only that is proof."""
        with self._state.locked():
            (self._state.folder / DAEMON_DOWN_MARK).unlink(missing_ok=True)
            record = self._store(supply)
        errors = {}
        proven = {}
        for name, channel in record.spec.channels.items():
            sent = supply.spec.channels[name]
            digest = hashlib.sha256(msgspec.json.encode([sent, *map(supply.files.get, named_files(sent))])).hexdigest()
            is_proven = record.proven.get(name) == digest
            errors[name] = self._test(channel, with_message=not is_proven)
            if is_proven or not errors[name]:
                proven[name] = digest
        with self._state.locked():
            self._save(replace(self.read(), proven=proven))
        return errors

    def _store(self, supply: Supply) -> Record:
        channels: dict[str, c.Channel] = {}
        files: dict[str, tuple[bytes, int]] = {}  # Each with its content and its mode.
        for number, (name, channel) in enumerate(supply.spec.channels.items()):
            for path in c.secret_files(channel).values():
                _require(c.secret_file_problem(path), path)
                files[path] = (supply.files.get(path, b""), 0o600)
            if isinstance(channel, c.CommandChannel):
                _require(c.program_problem(channel.program), channel.program)
                files[channel.program] = (supply.files.get(channel.program, b""), 0o755)
                channels[name] = channel
            elif channel.ca_file:
                own_path = f"/{self._state.folder.relative_to(self._machine.root)}/channel-{number}.pem"
                files[own_path] = (supply.files.get(channel.ca_file, b""), 0o644)
                channels[name] = replace(channel, ca_file=own_path)
            else:
                channels[name] = channel
        old = self.read()
        self._save(replace(old, files=sorted({*old.files, *files})))  # No secret is written that could be forgotten.
        for path, (content, mode) in files.items():
            _write_if_changed(self._machine.path(path), content, mode)
        for path in set(old.files).difference(files):
            self._machine.path(path).unlink(missing_ok=True)
        spec = replace(supply.spec, channels=channels)
        record = replace(old, spec=spec, alert_after_s=supply.alert_after_s, files=sorted(files))
        self._save(record)
        return record

    def _save(self, record: Record) -> None:
        if record != self.read():
            _CHANNELS.write(self._file, record)

    def _test(self, channel: c.Channel, *, with_message: bool) -> str:
        if isinstance(channel, c.CommandChannel):
            program = self._machine.path(channel.program).read_bytes()
            if program.startswith(b"#!") and _SENDS_LOCALLY.search(program):
                return f"{channel.program} needs the far server's Postfix, which is stopped"
        message = None
        if with_message:
            plan = self._state.plan
            sender = compose.Sender(plan.cluster, plan.server, int(time.time() * 1000))
            message = compose.build_far_test(f"test-{secrets.token_hex(4)}", sender, channel.name)
        result = self.send(channel, message)
        return "" if result.outcome is SendOutcome.SENT else result.error or "it has failed"

    def send(self, channel: c.Channel, notification: Notification | None) -> SendResult:
        """Make one attempt. Without a notification, the channel is only checked."""
        try:
            self._machine.systemd.start(SOCKET_UNIT)
            order = SendOrder(channel=channel, notification=notification)
            return send_directly(self._machine.path(NOTIFY_SOCKET), order)
        except HamailError as error:
            return SendResult(error=error.reason)

    def remove(self) -> None:
        """Remove the secrets and the programs. The caller has the lock."""
        for path in self.read().files:
            self._machine.path(path).unlink(missing_ok=True)
        self._machine.systemd.stop(SOCKET_UNIT, check=False)


def _require(problem: str, path: str) -> None:
    if problem:
        raise SetupError(f"{path!r} {problem}")


def _write_if_changed(file: Path, content: bytes, mode: int) -> None:
    """A full disk must not fail the channels that are in place."""
    if not file.exists() or file.read_bytes() != content:
        write_file(file, content, mode)

"""Sends the cluster's notification channels to the far server, and learns whether one of them works from there.

hamaild names the files, and is not trusted. So only what hamail-notify itself would read is sent.
"""

import re
from concurrent.futures import Future, ThreadPoolExecutor  # noqa: TID251 - There is no event loop, and every result is read.
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from hamail.admin.mail_store.store import Store
from hamail.admin.protect import independence, places
from hamail.admin.ssh.session import Refusal
from hamail.admin.ssh.wire import harmless
from hamail.api.client import ControlClient
from hamail.core.model import cluster_spec as c
from hamail.core.model.group_parts import GroupParts
from hamail.disaster_recovery.far_copy import changes, link
from hamail.disaster_recovery.far_copy.alarm.channels import CHANNELS, DAEMON_IS_DOWN, Supply, named_files
from hamail.services.base.records import one_line
from hamail.services.base.setup_host import Machine
from hamail.services.far.agent import ALERT_AFTER_S
from hamail.system import trusted_files
from hamail.system.errors import HamailError, SetupError
from hamail.system.processes import boottime_s

LOOK_S = 15  # How often the channels are checked for changes.
EVERY_S = 3600  # How often working channels are tested.
RETRY_S = 60  # The first pause after a failure. It doubles up to the maximum, because relays ban repeated logins.
RETRY_S_MAX = 900
FILE_BYTES_MAX = 16 << 20
ERROR_CHARACTERS = 300
NO_CHANNEL = "the cluster has no notification channel"
_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----[\sA-Za-z0-9+/=]+-----END CERTIFICATE-----")


def gather(machine: Machine, spec: c.ClusterSpec) -> tuple[Supply, dict[str, str]]:
    """Return the channels that could work without the main site, and for each other one the reason."""
    notify = spec.notify or c.NotifySpec()
    files: dict[str, bytes] = {}
    errors = {}
    for name, channel in notify.channels.items():
        try:
            if isinstance(channel, c.MailChannel):
                _require_independent(machine, spec, channel)
            files |= _read_files(machine, channel)
        except (HamailError, OSError) as error:
            errors[name] = error.reason if isinstance(error, HamailError) else str(error)
    usable = {name: channel for name, channel in notify.channels.items() if name not in errors}
    return Supply(spec=replace(notify, channels=usable), files=files), errors


def _require_independent(machine: Machine, spec: c.ClusterSpec, channel: c.MailChannel) -> None:
    independence.require_independent(machine, spec, channel)
    if places.addresses_of(channel.relay).intersection(machine.addresses()):
        raise SetupError(f"the relay {channel.relay} is the mail server itself")


def _read_files(machine: Machine, channel: c.Channel) -> dict[str, bytes]:
    files = {}
    for path in c.secret_files(channel).values():
        if problem := c.secret_file_problem(path):
            raise SetupError(f"{path} {problem}")
        files[path] = f"{trusted_files.read_secret(machine.path(path))}\n".encode()
    if isinstance(channel, c.CommandChannel):
        if problem := c.program_problem(channel.program):
            raise SetupError(f"{channel.program} {problem}")
        trusted_files.trusted_executable(machine.path(channel.program))
        files[channel.program] = _read(machine.path(channel.program))
    elif channel.ca_file:  # It may be any file, and may hold a key too.
        files[channel.ca_file] = b"\n".join([*_CERTIFICATE.findall(_read(machine.path(channel.ca_file))), b""])
    return files


def _read(file: Path) -> bytes:
    if not file.is_file() or file.stat().st_size > FILE_BYTES_MAX:
        raise SetupError(f"{file} is missing or too large")
    return file.read_bytes()


def supply_far_server(machine: Machine, spec: c.ClusterSpec, store: Store, server: str) -> dict[str, str]:
    """Return each channel's error, or "" if it works from there. Raises HamailError without a connection."""
    supply, errors = gather(machine, spec)
    with link.connect(store, server) as session:
        try:
            answer = session.ask(CHANNELS, replace(supply, alert_after_s=_alert_after_s(spec, store.group.name)))
        except Refusal as refusal:
            answer = dict.fromkeys(supply.spec.channels, refusal.reason)
    tested = {name: harmless(answer.get(name, "it was not tested"), ERROR_CHARACTERS) for name in supply.spec.channels}
    return errors | tested


def _alert_after_s(spec: c.ClusterSpec, group: str) -> int:
    resource = GroupParts(spec.groups[group]).far_copy if group in spec.groups else None
    given = resource.parameters.get("alert_after", "") if resource else ""
    return int(given) if given.isdecimal() else ALERT_AFTER_S


def why_none_works(errors: dict[str, str]) -> str:
    if "" in errors.values():
        return ""
    return one_line("; ".join(f"{name}: {error}" for name, error in sorted(errors.items()))) or NO_CHANNEL


class ChannelSupply:
    """Supplies the far server in the background. The copier calls `advance` in each turn."""

    def __init__(self, store: Store, server: str, cluster: ControlClient, machine: Machine) -> None:
        self._store = store
        self._server = server
        self._cluster = cluster
        self._machine = machine
        self._pool = ThreadPoolExecutor(1)
        self.running: Future[dict[str, str]] | None = None
        self._sent: tuple[object, ...] = ()  # The settings, and a digest of their files.
        self._next_look_s = 0.0
        self._next_run_s = 0.0
        self._retry_s = RETRY_S
        self.cannot_alert: str | None = None  # As in FarFacts.

    def after_new_connection(self) -> None:
        """Supply it again soon, because it may have been reinstalled."""
        self._next_run_s = min(self._next_run_s, boottime_s() + self._retry_s)

    def advance(self) -> None:
        """Collect the result of a finished run, and begin a new one if that is due."""
        if self.running is not None and self.running.done():
            self._note_result(self.running)
            self.running = None
        if self.running is not None or boottime_s() < self._next_look_s:
            return
        self._next_look_s = boottime_s() + LOOK_S
        spec = self._spec_in_force()
        if spec is None:
            self._sent = ()
            self._pool.submit(self._report_daemon_down)  # Mail is copied even while hamaild is down.
            return
        try:
            channels = spec.notify.channels.values() if spec.notify else ()
            paths = [self._machine.path(path).resolve() for channel in channels for path in named_files(channel)]
            present = (spec.notify, _alert_after_s(spec, self._store.group.name), changes.digest(map(str, paths)))
        except (HamailError, OSError):
            return
        if present != self._sent or boottime_s() >= self._next_run_s:
            self._sent = present
            self.running = self._pool.submit(supply_far_server, self._machine, spec, self._store, self._server)

    def _spec_in_force(self) -> c.ClusterSpec | None:
        """Return None if hamaild does not answer, or has no configuration because its log is damaged."""
        try:
            spec = self._cluster.state().spec
        except (HamailError, OSError):
            return None
        return spec if spec.nodes else None

    def _report_daemon_down(self) -> None:
        """A failure does not matter, because this is repeated, and a far server that hears nothing alerts anyway."""
        with suppress(HamailError, OSError), link.connect(self._store, self._server) as session:
            session.ask(DAEMON_IS_DOWN)

    def _note_result(self, run: Future[dict[str, str]]) -> None:
        try:
            errors = run.result()
            self.cannot_alert = why_none_works(errors)
        except Exception as error:  # noqa: BLE001 - No fault of a channel may end the copying.
            errors = {self._server: error.reason if isinstance(error, HamailError) else type(error).__name__}
            if self._retry_s > RETRY_S:  # One lost connection says nothing about the channels.
                self.cannot_alert = why_none_works(errors)
        has_failed = any(errors.values())
        self._next_run_s = boottime_s() + (self._retry_s if has_failed else EVERY_S)
        self._retry_s = min(2 * self._retry_s, RETRY_S_MAX) if has_failed else RETRY_S

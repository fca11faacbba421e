"""Starts and stops Postfix and Dovecot on a far server. The caller must hold the lock of that server's state."""

import time
from collections.abc import Callable, Iterator
from pathlib import Path

from hamail.disaster_recovery.far_copy import changes
from hamail.disaster_recovery.far_copy.state import FarState, write_file
from hamail.services.base.listen_addresses import split_listener
from hamail.services.dovecot import settings as dovecot
from hamail.services.dovecot import units as dovecot_units
from hamail.services.postfix import commands as postfix_commands
from hamail.services.postfix import settings as postfix
from hamail.services.postfix.diagnose import queue_files
from hamail.services.postfix.units_and_chroot import unit_for
from hamail.system import safe_walk
from hamail.system.waiting import wait_until

DOVECOT_UNIT = dovecot_units.SERVICE
DRAIN_S = 30.0  # The longest wait for Postfix to deliver its queue.
RELOAD_S = 3.0  # A reload takes effect when main.cf is two seconds old.
QUIET_S = 1.0  # A queue counts as drained once it has been empty for this long.
# A merge learns from the index logs what clients have deleted. Dovecot would usually keep only 32 KB for two days.
LONG_LOGS = "mail_index_log_rotate_min_size = 8M\nmail_index_log_rotate_max_size = 16M\nmail_index_log2_max_age = 90d\n"


class MailServices:
    """The far server's Postfix instances and its Dovecot."""

    def __init__(self, state: FarState) -> None:
        self._state = state
        self._machine = state.machine
        self._store = state.store

    def queue_folders(self) -> list[str]:
        return changes.queue_folders(self._store, self._machine.ask)

    def postfix_units(self) -> list[str]:
        return [unit_for(folder) for folder in self._store.configs("postfix")]

    def configure_dovecot(self, *, with_protocols: bool) -> None:
        """Write Dovecot's configuration. `with_protocols` makes it accept logins and mail from its next start on."""
        self.make_queues()
        config = self._store.configs("dovecot")[0]
        version = dovecot.read_settings(self._machine.ask, config, "-n").get("dovecot_config_version")
        lines = []
        if version:
            lines.append(f"dovecot_config_version = {version}\n")
        lines.append(f"!include {config}\n")
        lines.append(LONG_LOGS if with_protocols else "protocols =\n")
        write_file(self._state.dovecot_file, "".join(lines).encode(), 0o644)

    def make_queues(self) -> None:
        """Create any missing queue of Postfix. Dovecot has sockets there, and cannot start without their folder."""
        for folder in self._store.configs("postfix"):
            queue = Path(postfix.read_main(self._machine.ask, folder, "queue_directory")["queue_directory"])
            # Debian's package makes only some folders, and leaves the others to the first start.
            if not all((queue / name).exists() for name in ("private", "hold")):
                safe_walk.make_folder(queue)
                self._machine.run(postfix_commands.check(folder))

    def is_dovecot_running(self) -> bool:
        return self._machine.is_unit_active(DOVECOT_UNIT)

    def start_dovecot(self, how: str = "start") -> None:
        systemd = self._machine.systemd
        systemd.reset_failed(DOVECOT_UNIT, check=False)
        ways: dict[str, Callable[[str], object]] = {
            "start": systemd.start,
            "restart": systemd.restart,
            "reload-or-restart": systemd.reload_or_restart,
        }
        ways[how](DOVECOT_UNIT)

    def stop_dovecot(self) -> None:
        self._machine.systemd.stop(DOVECOT_UNIT)

    def start_postfix(self) -> None:
        units = self.postfix_units()
        if units:
            self._machine.systemd.enable(*units, now=True)

    def stop_postfix(self) -> None:
        """Stop Postfix, and restore the listeners that `drain_postfix` has disabled."""
        units = self.postfix_units()
        if units:
            self._machine.systemd.stop(*units)
        self.restore_listeners()

    def restore_listeners(self) -> None:
        for folder, kept in self._kept_main_files():
            if kept.exists():
                write_file(self._machine.path(folder) / "main.cf", kept.read_bytes(), 0o644)
                kept.unlink()

    def flush_queues(self) -> None:
        for folder in self._store.configs("postfix"):
            self._machine.run(postfix_commands.flush_queue(folder))

    def drain_postfix(self) -> None:
        """Stop accepting mail, and let the queue be delivered. A delivery that was cut off would be repeated."""
        for folder, kept in self._kept_main_files():
            if not kept.exists():
                write_file(kept, (self._machine.path(folder) / "main.cf").read_bytes())
            listeners = " ".join(self._public_listeners(folder))
            postfix.write_main_cf(self._machine.ask, folder, "master_service_disable", listeners)
            self._machine.run(postfix_commands.reload(folder))
        self._wait_for_quiet_queues()

    def _kept_main_files(self) -> Iterator[tuple[str, Path]]:
        """Yield each configuration folder of Postfix, and the file in which its main.cf is kept during a drain."""
        for number, folder in enumerate(self._store.configs("postfix")):
            yield folder, self._state.folder / f"{number}.main.cf"

    def _public_listeners(self, folder: str) -> Iterator[str]:
        """Yield Postfix's TCP listeners, except those on loopback, through which content filters return mail."""
        for service in postfix.read_master_cf(self._machine.ask, folder):
            if service.kind == "inet" and split_listener(service.name)[0] not in ("localhost", *dovecot.LOOPBACK):
                yield f"{service.name}/inet"

    def _wait_for_quiet_queues(self) -> None:
        folders = [f"{queue}/{name}" for queue in self.queue_folders() for name in changes.MOVING]
        if not folders:
            return
        quiet_at_s = time.monotonic() + RELOAD_S

        def is_quiet() -> bool:
            nonlocal quiet_at_s
            if any(any(queue_files(folder)) for folder in folders):
                quiet_at_s = max(quiet_at_s, time.monotonic() + QUIET_S)
            return time.monotonic() >= quiet_at_s

        wait_until(is_quiet, DRAIN_S, poll_s=0.1)

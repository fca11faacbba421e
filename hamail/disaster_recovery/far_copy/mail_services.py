"""Starts and stops Postfix and Dovecot on a far server. The caller must hold the lock of that server's state."""

import time
from collections.abc import Callable, Iterator
from functools import cached_property
from pathlib import Path

from hamail.admin.mail_store.store import Store
from hamail.disaster_recovery.far_copy import changes
from hamail.disaster_recovery.far_copy.protocol import FarPlan
from hamail.disaster_recovery.far_copy.state import FarState, write_file
from hamail.services.base.listen_addresses import split_listener
from hamail.services.dovecot import settings as dovecot
from hamail.services.dovecot import units as dovecot_units
from hamail.services.dovecot import versions
from hamail.services.postfix import commands as postfix_commands
from hamail.services.postfix import settings as postfix
from hamail.services.postfix.diagnose import queue_files
from hamail.services.postfix.units_and_chroot import unit_for
from hamail.system import safe_walk
from hamail.system.errors import SetupError
from hamail.system.mounts import Disks
from hamail.system.waiting import wait_until

DOVECOT_UNIT = dovecot_units.SERVICE
DRAIN_S = 30.0  # The longest wait for Postfix to deliver its queue.
RELOAD_S = 3.0  # A reload takes effect when main.cf is two seconds old.
QUIET_S = 1.0  # A queue counts as drained once it has been empty for this long.
# A merge learns from the index logs what clients have deleted. Dovecot would usually keep only 32 KB for two days.
LONG_LOGS = "mail_index_log_rotate_min_size = 8M\nmail_index_log_rotate_max_size = 16M\nmail_index_log2_max_age = 90d\n"


# These units get a systemd drop-in, so that mail is not served before a takeover.
DROPPED_IN_UNITS = (postfix_commands.UNIT, postfix_commands.TEMPLATE_UNIT, dovecot_units.SOCKET, dovecot_units.SERVICE)


def drop_in_file(state: FarState, unit: str) -> Path:
    return state.machine.path(f"/etc/systemd/system/{unit}.d/hamail-far.conf")


def needs_for_mail(plan: FarPlan) -> str:
    """Return the beginning of a drop-in, with which a unit waits for the disks that have the mail."""
    disks = sorted({*plan.mounts, *map(str, map(Disks().top_of, map(Path, plan.places)))})
    mounts = " ".join(f'"{mount}"' for mount in disks).replace("%", "%%")
    return f"# This is a far server of hamail.\n[Unit]\nRequiresMountsFor={mounts}\n"


class MailServices:
    """The far server's Postfix instances and its Dovecot. `containers.services` replaces its steps for a stack."""

    def __init__(self, state: FarState) -> None:
        self._state = state
        self._machine = state.machine

    @cached_property
    def _store(self) -> Store:
        return self._state.store

    def check(self, plan: FarPlan) -> None:
        """Refuse a machine that has the packages, but is not fit for this plan."""
        version = versions.number_in(self._machine.run(list(versions.SHOW_VERSION)).stdout)
        if version.split(".")[:2] != plan.dovecot.split(".")[:2]:  # Compare the series, such as 2.3 or 2.4.
            raise SetupError(f"its Dovecot {version} cannot read the settings of Dovecot {plan.dovecot}")

    def hold_back(self, plan: FarPlan) -> None:
        for unit in DROPPED_IN_UNITS:
            text = needs_for_mail(plan)
            if unit == dovecot_units.SERVICE:
                text += f"[Service]\nExecStart=\nExecStart=/usr/sbin/dovecot -F -c {self._state.dovecot_file}\n"
            else:
                text += f"ConditionPathExists={self._state.serving_file}\n"
            write_file(drop_in_file(self._state, unit), text.encode(), 0o644)
        self._machine.systemd.reload_unit_files()
        self._machine.systemd.stop("postfix*", dovecot_units.SOCKET, dovecot_units.SERVICE, check=False)

    def enable(self) -> None:
        self._machine.systemd.enable(postfix_commands.UNIT, dovecot_units.SERVICE)

    def follow_plan(self, plan: FarPlan) -> None:
        """Apply a plan that may have changed. Postfix and Dovecot get their settings by sync."""

    def give_back(self, *, is_serving: bool) -> None:
        """Remove hamail's systemd drop-ins. Also disable Postfix and Dovecot, unless this server is serving mail."""
        systemd = self._machine.systemd
        if not is_serving:
            installed = filter(systemd.exists, (postfix_commands.UNIT, dovecot_units.SERVICE))
            systemd.disable(*installed, now=True)  # A build may have ended before it has installed them.
            systemd.disable(dovecot_units.SOCKET, *self.postfix_units(), check=False)
        for unit in DROPPED_IN_UNITS:
            drop_in_file(self._state, unit).unlink(missing_ok=True)
        systemd.reload_unit_files()
        systemd.restart_if_running(dovecot_units.SERVICE, check=False)

    def stand_by(self) -> None:
        """Run what a copy needs."""
        if not self.is_dovecot_running():
            self.configure_dovecot(with_protocols=False)
            self.start_dovecot()

    def guard_copy(self) -> None:
        """End what must not run on a copy. This takes the lock itself. Here, the drop-ins leave nothing to do."""

    def stop(self) -> None:
        self.stop_postfix()
        self.stop_dovecot()

    def allow_logins(self) -> None:
        """Let the next start accept logins and mail."""
        self.configure_dovecot(with_protocols=True)

    def start(self) -> None:
        self.start_dovecot()
        self.start_postfix()

    def is_starting(self) -> bool:
        """True if a failed test should be repeated. Here, systemd has waited for the start."""
        return False

    def admit_clients(self) -> None:
        """Open the ports after a takeover's test. Here, the rehearsal has come first, and `start` has opened them."""

    def open_mailboxes(self) -> None:
        """Let a merge use doveadm on a server that was a copy. Its Dovecot runs already."""

    def close(self) -> None:
        """Stop accepting mail, deliver the queue, and end all logins. Dovecot goes on looking up users."""
        self.drain_postfix()
        self.stop_postfix()
        self.configure_dovecot(with_protocols=False)
        self.start_dovecot("restart")

    def retire(self) -> None:
        """Prepare a closed server for being a copy."""
        self.restore_listeners()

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

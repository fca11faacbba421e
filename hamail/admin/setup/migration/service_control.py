"""Stop and start the mail services during a migration, while hamail does not manage them. Functions raise SetupError.

If hamailctl were killed or the machine restarted while the mail services are stopped, they would stay down. So a
temporary systemd unit, hamail-setup-guard.service, is installed for that period and starts them again.

This module also stops hamail if its first attempt to start the mail services fails.
"""

import contextlib
import os
import stat
from pathlib import Path

from hamail.admin import own_units
from hamail.entry_points import EntryPoint
from hamail.services.base.setup_host import Machine
from hamail.services.docker import engine
from hamail.services.dovecot import units as dovecot_units
from hamail.services.postfix import commands as postfix_commands
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import SetupError

MAIL_UNITS = (postfix_commands.UNIT, postfix_commands.INSTANCE_UNITS, dovecot_units.SERVICE, dovecot_units.SOCKET)


def running_mail_units(machine: Machine, *, is_stack: bool = False) -> tuple[str, ...]:
    states = ("active", "activating", "deactivating", "reloading")
    units = (*engine.UNITS, engine.CONTAINERD) if is_stack else MAIL_UNITS
    return tuple(machine.systemd.loaded_units(*units, states=states))


def stop_mail(machine: Machine, *, is_stack: bool = False) -> None:
    """Stop each program before the one that it needs. Postfix would defer mail, and Docker could stop no container."""
    running = running_mail_units(machine, is_stack=is_stack)
    for program in ("postfix", "dovecot", "docker", "containerd"):
        machine.systemd.stop(*(unit for unit in running if unit.startswith(program)))


def require_no_writer(machine: Machine, folders: list[str]) -> None:
    """Raise SetupError if a process has a file in `folders` open for writing.

    After the migration, that process would keep writing to the original file instead of the copy on the storage.
    """
    folder_prefixes = tuple(f"{machine.path(folder).resolve()}/" for folder in folders)
    for process in machine.path("/proc").glob("[0-9]*"):
        for file in _files_open_for_writing(process):
            if f"{file}/".startswith(folder_prefixes):
                name = (process / "comm").read_text().strip()
                raise SetupError(f"{name} (process {process.name}) has {file} open for writing", "End it first")


def _files_open_for_writing(process: Path) -> list[Path]:
    open_files = []
    with contextlib.suppress(OSError):  # Processes may end and files may be closed during the scan.
        for link in (process / "fd").iterdir():
            with contextlib.suppress(OSError):
                # The mode of a link in /proc/PID/fd shows how the file was opened.
                if os.lstat(link).st_mode & stat.S_IWUSR:
                    open_files.append(link.readlink())
    return open_files


# The temporary unit that starts mail again after an interrupted set-up.
UNIT = "hamail-setup-guard.service"
FILE = f"/etc/systemd/system/{UNIT}"
WANTS_LINK = f"/etc/systemd/system/multi-user.target.wants/{UNIT}"
UNIT_TEXT = """\
# Written by hamailctl init or join, and removed when that has ended.
[Unit]
Description=hamail: brings mail back after an interrupted set-up
After=network-online.target remote-fs.target

[Service]
Type=exec
ExecStart={command}
"""


def install_mail_recovery_unit(machine: Machine) -> None:
    """Install and start the temporary systemd unit that restarts mail after an interruption.

    Raises SetupError, OSError.
    """
    if not machine.has_systemd():
        return
    wants_link = machine.path(WANTS_LINK)
    wants_link.parent.mkdir(parents=True, exist_ok=True)
    text = UNIT_TEXT.format(command=" ".join(EntryPoint.SETUP_GUARD.installed()))
    write_atomically(RealDisk(), machine.path(FILE), text.encode(), mode=0o644)
    wants_link.unlink(missing_ok=True)
    wants_link.symlink_to(FILE)
    RealDisk().sync_directory(wants_link.parent)
    machine.systemd.reload_unit_files(check=False)
    machine.systemd.start(UNIT)


def remove_mail_recovery_unit(machine: Machine) -> None:
    if machine.path(FILE).exists():
        machine.path(WANTS_LINK).unlink(missing_ok=True)
        machine.path(FILE).unlink()
        machine.systemd.stop(UNIT, wait=False, check=False)


# The functions below take hamail out of service if its first attempt to start the mail services fails. This is safe
# because no other mail server can be in the cluster yet: no join token has been issued to one.

EXECUTOR_CHECKPOINT = "/run/hamail-executor/executor.held"


def stop_hamail(machine: Machine) -> None:
    """Disable and stop hamail's services. Raises SetupError, OSError.

    The executor daemon is stopped before hamaild, so that hamaild can still report to the cluster that mail has
    stopped.
    """
    machine.systemd.disable(*own_units.ENABLED_UNITS)
    own_units.start_watchdog_feeder(machine, own_units.unstoppable_watchdog(machine))
    for units in ((own_units.EXECUTOR,), ("hamail-leave.service",), ("hamaild.service", *own_units.UNITS_TO_STOP)):
        machine.systemd.stop(*units)


def forget_epochs(machine: Machine, state: Path) -> None:
    """Delete the files in which an abandoned cluster saved its epochs (the numbers that order a group's activations).

    A new cluster counts epochs from 1 again, so the saved higher numbers would make the new cluster look outdated.
    """
    for path in (machine.path(EXECUTOR_CHECKPOINT), state / "barred", state / "served"):
        path.unlink(missing_ok=True)


def stop_watchdog_feeder(machine: Machine) -> None:
    if machine.is_unit_active(own_units.WATCHDOG_FEEDER):
        machine.systemd.stop(own_units.WATCHDOG_FEEDER)

"""Installs the script and the systemd unit that run a suite's own backup command, on this and the other mail servers.

The script goes from root to root over SSH. The configuration only names the unit, so hamaild cannot choose what runs.
"""

import os
import time

from msgspec import Struct

from hamail.admin.ssh import peers
from hamail.admin.ssh.single import Outcome, SingleRequest
from hamail.admin.storage import other_servers
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.model.stack_backups import UNIT
from hamail.disaster_recovery.backup.setting_up import stack_output
from hamail.services.base.setup_host import Machine
from hamail.system import mounts, processes
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import SetupError
from hamail.system.text.shell import shell_words

CLOCK_STEP_S = 2.0  # The times of files may be rounded, or come from the clock of a file server.
SCRIPT = f"/usr/local/sbin/{UNIT}"
SCRIPT_TEXT = """\
#!/bin/bash
# Written by hamailctl. To replace it on all mail servers: hamailctl backup setup --command COMMAND
{destination}
# A failure of any part fails the backup, even before a pipe.
set -e -o pipefail
# Without its disk, the backup would land on the system's own.
mountpoint -q {disk} || {{ echo "Error:" {disk} "is not mounted" >&2; exit 1; }}
cd {folder}
{command}
"""
UNIT_FILE = f"/etc/systemd/system/{UNIT}.service"
UNIT_TEXT = f"""\
# Written by hamailctl. hamail runs this as a job on the active node, so do not enable it.
[Unit]
Description=Backup of the mail server in containers

[Service]
Type=oneshot
# This sets HOME, where backup tools look for their settings.
User=root
ExecStart={SCRIPT}
ExecStartPost=/usr/bin/hamailctl backup done
"""


class ScriptHandover(Struct, frozen=True, kw_only=True):
    """A request to another mail server. Without a script, it only proves that the right server answers."""

    node: str
    script: str = ""


SCRIPT_HANDOVER = SingleRequest[ScriptHandover, Outcome](b"stack-backup ")


def script_for(command: str, folder: str, destination: str) -> str:
    disk = mounts.mount_of(os.path.realpath(destination))
    return SCRIPT_TEXT.format(
        folder=shell_words(folder),
        command=command,
        disk=shell_words(disk.point if disk else "/"),
        destination=stack_output.DESTINATION + destination,
    )


def installed_script(machine: Machine) -> str:
    """Return this server's script, or "" if it has none."""
    file = machine.path(SCRIPT)
    return file.read_text() if file.exists() else ""


def judge_own_run() -> None:
    """If this process reports for the suite's job, raise SetupError unless that has written a backup."""
    service = f"{UNIT}.service"
    if not processes.in_unit(os.getpid(), service):
        return
    machine = Machine()
    began_us = int(machine.systemd.values(service, "ExecMainStartTimestampMonotonic"))
    began_s = time.time() - (time.monotonic() - began_us / 1_000_000) - CLOCK_STEP_S
    try:
        stack_output.require_backup(installed_script(machine), began_s)
    except OSError as error:
        raise SetupError(f"the backup has failed, because {error.filename} cannot be used: {error.strerror}") from None


def install(machine: Machine, script: str) -> None:
    """Write the script and its unit, and allow hamail to run that. Only root can read the script's passwords."""
    for name, text, mode in ((SCRIPT, script, 0o700), (UNIT_FILE, UNIT_TEXT, 0o644)):
        file = machine.path(name)
        file.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(RealDisk(), file, text.encode(), mode=mode)
    machine.systemd.reload_unit_files()
    other_servers.allow(machine, [UNIT])


def receive(machine: Machine, spec: ClusterSpec, me: str, request: ScriptHandover) -> Outcome:
    """Install the script that another mail server has sent."""
    peers.require_mail_server(spec, me)
    if request.node != me:
        raise SetupError(f"its address leads to {me}")
    if request.script:
        install(machine, request.script)
    return Outcome()

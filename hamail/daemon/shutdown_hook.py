"""Moves this node's groups to other nodes before systemd shuts down the machine or stops hamail.

This program is the stop command of two units. In a shutdown, hamail-leave.service runs it before any service that mail
depends on is stopped. hamaild.service runs it too, because hamaild can be stopped on its own. A restart of hamaild
moves nothing, unless hamaild would fail to start again.
"""

import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hamail.api.client import ControlClient, ControlError, DaemonDown, RequestRefused
from hamail.api.messages import DEFAULT_SOCKET, DEPARTURE_LIMIT_S, DepartureAnswer, DepartureRequest
from hamail.config.node_settings import load_node
from hamail.config.problem import ConfigError
from hamail.daemon.package_hooks import CONFIG, EXECUTOR, HAMAILD, print_lines, require_hamaild_startable
from hamail.system import log_priority, programs
from hamail.system.errors import HamailError
from hamail.system.patience import stretched_s
from hamail.system.systemd.systemctl import Systemctl

SHUTDOWN_TARGETS = ("reboot", "poweroff", "halt", "kexec", "soft-reboot", "exit", "rescue", "emergency")
# How long to wait for `systemctl list-jobs`. This is long enough for an overloaded machine, but shorter than the
# TimeoutStopSec= of hamaild.service.
LIST_JOBS_TIMEOUT_S = 7.0
PAUSE_S = 0.2  # The pause before systemd or hamaild is asked again.
# How long to keep trying to reach hamaild. It may just be restarting, for example if a reboot follows an upgrade.
RESTART_WAIT_S = 10.0


class DepartureResult(NamedTuple):
    """Whether this node's groups were handed over in order, and the message for the system log."""

    handed_over: bool
    message: str


def shutdown_kind(jobs: str | None) -> str:
    """Return the kind of shutdown that systemd's job list shows, such as "reboot".

    Return "" if hamaild is not stopping, or is only restarting. If the job list is unknown (None), return "stop" to be
    safe. An unnecessary move interrupts mail only briefly, whereas a node that shuts down without moving its groups is
    fenced.
    """
    if jobs is None:
        print_lines("systemd does not report why hamail is stopping, so its groups are moved away")
        return "stop"
    # Each line is "JOB UNIT TYPE STATE", such as "17 reboot.target start waiting".
    rows = (line.split() for line in jobs.splitlines() if line.count(" ") > 2)
    queued = {(unit, kind) for _, unit, kind, *_ in rows}
    if (HAMAILD, "restart") in queued:
        # A restart of hamaild alone needs no move. But if the executor stops too, treat the restart as a stop, because
        # hamaild then stays down until the executor has stopped its groups.
        if not queued & {(EXECUTOR, "restart"), (EXECUTOR, "stop")}:
            try:
                require_hamaild_startable()
                return ""
            except HamailError as error:
                print_lines(
                    "hamaild would not start again, so its groups are moved away before it stops:", error.reason
                )
    elif (HAMAILD, "stop") not in queued:
        return ""
    return next((name for name in SHUTDOWN_TARGETS if (f"{name}.target", "start") in queued), "stop")


def queued_jobs() -> str | None:
    """Return systemd's list of jobs, or None if systemd does not answer."""
    end_s = time.monotonic() + LIST_JOBS_TIMEOUT_S
    while (left_s := end_s - time.monotonic()) > 0:
        with suppress(programs.ProgramError):
            return Systemctl.within(left_s).queued_jobs()
        time.sleep(PAUSE_S)
    return None


def control_socket(config: Path = CONFIG) -> Path:
    """Return the control socket's path. If node.toml is damaged, return the default, as hamaild may still run."""
    try:
        return load_node(config).control_socket
    except (ConfigError, OSError):
        return Path(DEFAULT_SOCKET)


def move_groups_away(client: ControlClient, how: str) -> DepartureResult:
    """Ask hamaild to move this node's groups to other nodes, and wait until it has done so or time runs out.

    Any groups that remain are stopped by the executor before the network goes down.
    """
    began_s = answered_s = time.monotonic()
    waits_for = ""
    while time.monotonic() - began_s < DEPARTURE_LIMIT_S:
        try:
            waits_for = client.post("departure", DepartureRequest(how=how), DepartureAnswer).waits_for
            answered_s = time.monotonic()
        except DaemonDown:
            if time.monotonic() - answered_s >= stretched_s(RESTART_WAIT_S):
                return DepartureResult(False, "hamaild is not running, so the other nodes are not informed")
            time.sleep(PAUSE_S)
            continue
        except RequestRefused as error:
            return DepartureResult(False, f"not handed over: {error.reason}")
        except ControlError as error:
            waits_for = error.reason
            time.sleep(PAUSE_S)
            continue
        if not waits_for:
            return DepartureResult(True, f"handed over in order, in {time.monotonic() - began_s:.2f} s")
    return DepartureResult(False, f"not handed over within {DEPARTURE_LIMIT_S:.0f} s: {waits_for}")


def main() -> int:
    if how := shutdown_kind(queued_jobs()):
        outcome = move_groups_away(ControlClient(control_socket()), how)
        log_priority.write("info" if outcome.handed_over else "warning", f"hamail: {outcome.message}")
    return 0


if __name__ == "__main__":
    sys.exit(main())

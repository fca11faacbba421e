"""Lets containerd come and go with Docker if it keeps the images on the storage. Otherwise it is left alone.

Docker's unit starts it. Functions raise Failure.
"""

import signal

from hamail.ocf import systemd_units
from hamail.ocf.agent import Call
from hamail.ocf.codes import Code, Failure
from hamail.services.docker import engine
from hamail.system.host import Host
from hamail.system.patience import ExactLimit
from hamail.system.processes import send_signal, wait_gone
from hamail.system.waiting import wait_until

STOP_S = 3.0  # Its database survives a kill.
POLL_S = 0.05


def _moves() -> bool:
    return engine.driver_of_pair(Host()) == engine.CONTAINERD_DRIVER


def report(call: Call) -> None:
    """Have the executor verify its stop too, and kill it when a lease ends."""
    if _moves():
        call.cgroup(engine.CONTAINERD)


def stop(call: Call) -> None:
    """End containerd and the helpers of killed containers, which its unit leaves running. Docker has stopped."""
    if not _moves():
        return
    state = systemd_units.query_state(engine.CONTAINERD)
    if not state.down:
        systemd_units.begin_stop(engine.CONTAINERD, alone=True)
        wait_gone(list(filter(None, [state.main_process()])), STOP_S)

    def is_all_gone() -> bool:
        remaining = state.processes()
        send_signal(remaining, signal.SIGKILL)
        return not remaining

    if not wait_until(is_all_gone, ExactLimit(call.remaining_s()), POLL_S):
        raise Failure(Code.GENERIC, "processes of containerd have survived SIGKILL")
    systemd_units.ensure_inactive(engine.CONTAINERD, call.remaining_s(), call.remaining_s(), alone=True)

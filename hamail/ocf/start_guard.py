"""Records under which epoch a service was started on this node, and blocks starts from outside hamail.

Each assignment of a group to a node has a number, called its epoch. A package's script, a certificate hook or a person
may start a service while its group is on another node, and that service keeps running with outdated settings. So when
the group starts here, any instance that was not started under the current epoch is stopped first.

While hamail runs the service on another node, a marker file (see unit_inhibit) keeps systemd from starting the service
here. Package scripts then succeed without starting anything. The marker file has an effect only while hamail-executor
runs.

A single server needs neither, because its services belong there, no matter who has started them.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from hamail.ocf import unit_inhibit
from hamail.ocf.agent import Call
from hamail.ocf.codes import Code, Failure
from hamail.ocf.saved_state import delete_note, note_path, read_note, write_note
from hamail.system.locks import LockBusy, locked

LOCK = "tenure.lock"


def started_under_current_epoch(call: Call, name: str) -> bool:
    """True if hamail started the service since the group was last assigned here, or if hamail is not the manager."""
    return call.epoch is None or call.is_single or read_note(_note_name(name)) == str(call.epoch)


def before_start(call: Call, name: str, service: str = "") -> None:
    """Allow systemd to start the service, and record the epoch (the number of the group's assignment to this node).

    `service` is the service's name in hamail's systemd drop-ins, or "" if the service has no drop-in.
    """
    with _locked(call):
        if call.epoch is not None:
            write_note(_note_name(name), str(call.epoch))
        if service:
            unit_inhibit.allow_start(service)


def before_stop(call: Call, name: str, service: str = "") -> None:
    """Record that the service is about to be stopped, and block starts from outside hamail."""
    with _locked(call):
        delete_note(_note_name(name))
        _block_outside_starts(call, service)


def after_found_stopped(call: Call, name: str, service: str) -> None:
    """Block starts from outside hamail after a probe found the service stopped, unless hamail is now starting it."""
    with _locked(call):
        if not read_note(_note_name(name)):
            _block_outside_starts(call, service)


def _block_outside_starts(call: Call, service: str) -> None:
    if service and call.epoch is not None and not call.is_single:
        unit_inhibit.block_start(service, str(call.values.get("config_dir", "")))


@contextmanager
def _locked(call: Call) -> Iterator[None]:
    """Hold the lock of all agents. The wait may take the action's whole time, because a failed stop ends in a fence."""
    try:
        with locked(note_path(LOCK), wait_s=call.remaining_s()):
            yield
    except LockBusy as busy:
        raise Failure(Code.UNKNOWN, busy.reason) from None


def _note_name(name: str) -> str:
    return f"{name}.epoch"

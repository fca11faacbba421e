"""The part of the agent hamail:systemd for a unit whose data is on the group's storage.

The parameter `folders` names the unit's data folders. This module mounts them from the storage, waits until the unit
listens, and stops the unit in time.
"""

import signal
from contextlib import suppress
from functools import partial
from pathlib import Path

from hamail.core.model.group_parts import split_folders
from hamail.ocf import systemd_units
from hamail.ocf.agent import Call
from hamail.ocf.codes import Code, Failure
from hamail.ocf.systemd_units import UnitState
from hamail.services.base.companion_table import kind_of
from hamail.services.companions import bind_mounts, key_access, unsynced_files
from hamail.services.shared_settings import shared_files
from hamail.services.storage_safety import containers
from hamail.system.host import Host
from hamail.system.patience import ExactLimit
from hamail.system.processes import send_signal
from hamail.system.programs import ProgramError, read_head
from hamail.system.text.shell import shell_words
from hamail.system.waiting import wait_until

POLL_S = 0.05


def parameter_problem(text: str) -> str:
    """Return the first problem with the value of the parameter `folders`, or ""."""
    for folder in split_folders(text):
        if problem := bind_mounts.folder_problem(folder):
            return problem
    return ""


def _is_port(word: str) -> bool:
    return word.isascii() and word.isdigit() and 0 < int(word) < 65536


def ports_problem(text: str) -> str:
    wrong = [word for word in text.split() if not _is_port(word)]
    return f"{wrong[0]!r} is not the number of a port" if wrong else ""


def named(call: Call) -> tuple[str, ...]:
    """Return the folders that the parameter `folders` lists."""
    return split_folders(call.text("folders"))


def unmounted(call: Call) -> list[str]:
    """Return the unit's folders that are not mounted from the storage now."""
    points = call.meta("hamail_mounts").splitlines()
    return [folder for folder in named(call) if not any(bind_mounts.is_mounted(point, folder) for point in points)]


def mount(call: Call, unit: str) -> None:
    """Mount the unit's folders from the storage, and make writes to them synchronous. Raises Failure."""
    for folder in unmounted(call):
        from hamail.services.companions import stored  # The agents' server need not keep its libraries in memory.

        try:
            stored_folder = stored.find(call.meta("hamail_mounts").splitlines(), folder)
            if stored_folder is None:
                command = shell_words(
                    "hamailctl", "storage", "adopt", "--service", f"{unit.removesuffix('.service')}={folder}"
                )
                reason = f"the storage lacks {folder}: restore it from a backup, or use this node's own with {command}"
                raise Failure(Code.GENERIC, reason, "mail-outside")
            stored_folder.mount_in_place(partial(_remove_leftovers, call, folder))
        except OSError as error:
            raise Failure(Code.GENERIC, f"{folder} cannot be mounted from the storage: {error.strerror}") from None
        containers.end_those_without(folder, None, call.warn)
    for folder in named(call):
        try:
            unsynced_files.make_writes_synchronous(folder)
        except OSError as error:
            call.warn(f"a power cut may damage new files in {folder}, because chattr +S fails: {error.strerror}")


def _remove_leftovers(call: Call, folder: str, data: Path) -> None:
    try:
        unsynced_files.remove_leftovers(data)
    except OSError as error:
        call.warn(f"stale locks and sockets in {folder} cannot be removed: {error.strerror}")


def require_installed(call: Call, unit: str) -> None:
    """Raise Failure if the program that uses the folders is not installed.

    The unit alone does not prove that. A webmail, for example, uses the unit of the web server, which may be installed
    without it. So the program counts as installed if the parent of one of its usual data folders exists.
    """
    kind = kind_of(unit)
    moves_usual_folder = set(named(call)) & set(kind.folders)
    if moves_usual_folder and not any(Path(folder).parent.is_dir() for folder in kind.folders):
        raise Failure(Code.INSTALLED, f"{kind.title} is not installed on this node")


def require_readable_keys(call: Call, unit: str) -> None:
    """Raise Failure if the unit has folders, and its user cannot read the keys that it needs."""
    with suppress(ProgramError):  # A test without a result says nothing against this node.
        if named(call) and (problem := key_access.problem(read_head(shared_files.RULES), unit)):
            raise Failure(Code.INSTALLED, problem)


def wait_until_listening(call: Call, state: UnitState) -> None:
    """Wait until the service listens, so that Postfix neither defers the first mail nor passes it unchecked.

    The wait takes at most half of the remaining time. Postfix's own checks report a filter that stays dead.
    """
    from hamail.services.companions import local_servers

    host = Host()

    def listens_or_has_ended() -> bool:
        processes = state.processes()
        return not processes or local_servers.is_any_listening(host, [process.pid for process in processes])

    def closed_ports() -> set[str]:
        return set(call.text("ports").split()).difference(local_servers.listening_sockets(host).values())

    if call.text("ports"):
        if not wait_until(
            lambda: not closed_ports() or not state.processes(), ExactLimit(call.remaining_s() / 2), POLL_S
        ):
            call.warn(f"{state.name} does not listen on port {', '.join(sorted(closed_ports()))}. Check `ports`")
    elif kind_of(state.name).listens_late:
        wait_until(listens_or_has_ended, ExactLimit(call.remaining_s() / 2), POLL_S)


def stop_in_time(call: Call, state: UnitState) -> None:
    """Stop the unit, and kill what is left after at most half of the time limit.

    A failed stop would get this node fenced.
    """
    # `lingers_s` is set for a service that waits for its clients but has nothing to save. Such a service is killed
    # after that time, without a warning.
    lingers_s = kind_of(state.name).lingers_s
    patience_s = min(call.remaining_s() / 2, lingers_s or float("inf"))
    # With `alone`, systemd ignores the unit's dependencies, so that the stop waits for no other unit.
    systemd_units.begin_stop(state.name, alone=systemd_units.has_queued_job(state.name))

    def has_stopped() -> bool:
        return not state.processes() and systemd_units.query_state(state.name).down

    if wait_until(has_stopped, ExactLimit(patience_s), POLL_S):
        return
    if not lingers_s:
        call.warn(f"{state.name} has not stopped within {patience_s:.1f} s: killing it")

    def kill_the_rest() -> bool:
        send_signal(state.processes(), signal.SIGKILL)
        return systemd_units.query_state(state.name).down

    wait_until(kill_the_rest, ExactLimit(call.remaining_s()), POLL_S)

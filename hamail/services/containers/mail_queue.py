"""Looks after the queue of a stack's Postfix, if it has one.

A "back end" is a port or socket that Postfix connects to, such as that of a filter. If Postfix finds one closed, it
suspends that route for five minutes. A flush ends that at once.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import PurePosixPath
from typing import NamedTuple

from hamail.ocf import measurements
from hamail.ocf.agent import Call
from hamail.ocf.notes import Note
from hamail.ocf.saved_state import delete_note
from hamail.services.containers import memory
from hamail.services.docker import running
from hamail.services.postfix import commands, diagnose, facts, settings, waiting_mail
from hamail.services.postfix.settings import PostfixInstance
from hamail.system import programs
from hamail.system.processes import PROC, Process, boottime_s, read_proc_lines
from hamail.system.programs import ProgramError

PROGRAM_S = 5.0
YOUNG_S = 30
READ_AGAIN_S = 120  # How long the settings of a running Postfix are cached.
POSTFIX_ITSELF = "the socket cleanup"  # Every running Postfix listens there.
_TCP_LISTENS, _UNIX_LISTENS = "0A", "00010000"  # The state in /proc/net/tcp, and the flags in /proc/net/unix.
_SETTINGS = "containers-postfix"  # The note with the cached settings.
_FLUSHED = "containers-flushed"  # The note with the occasion of the last flush.

_OCCASION = Note(tuple[str, list[str], bool])  # The reasons for the last flush.


class Postfix(NamedTuple):
    """What the agent needs to know of the running Postfix."""

    master: str  # It differs for each start of Postfix.
    read_s: float
    queue: str
    back_ends: list[str]
    paused: str  # The setting with which an administrator keeps mail in the queue, or "".
    soft_bounce: str


_POSTFIX = Note(Postfix)


def forget() -> None:
    for note in (_SETTINGS, _FLUSHED):
        delete_note(note)


def ask(*words: str) -> str:
    return programs.run(words, PROGRAM_S).check().stdout


def find_postfix(max_age_s: float = READ_AGAIN_S) -> Postfix | None:
    """Return None while no container runs a Postfix whose settings can be read."""
    with suppress(ProgramError, OSError):
        master = str(commands.installation().server)
        known = _POSTFIX.read(_SETTINGS)
        if known is None or known.master != master or boottime_s() - known.read_s >= max_age_s:
            instance = settings.read_instance(ask, commands.config_in_use())
            paused = waiting_mail.pausing_setting(instance)
            back_ends = sorted({POSTFIX_ITSELF, *back_ends_of(instance)})
            known = Postfix(master, boottime_s(), instance.queue, back_ends, paused, instance.value("soft_bounce"))
            _POSTFIX.write(_SETTINGS, known)
        return known
    return None


def is_young() -> bool:
    """True if Postfix has started so recently that its back ends may still be starting."""
    with suppress(ProgramError):
        master = commands.installation().server
        return master is not None and running.age_s(master) < YOUNG_S
    return False


def back_ends_of(instance: PostfixInstance) -> Iterator[str]:
    """Name the back ends without their hosts and folders, which differ between the containers."""
    for peer in facts.peer_services(instance):
        if peer.socket:
            yield f"the socket {PurePosixPath(peer.socket).name}"
        elif port := settings.port_number(peer.address.rpartition(":")[2]):
            yield f"port {port}"


def listeners(processes: Iterable[Process]) -> set[str]:
    """Name all that listens in the containers of these processes. No connection is made, which would be logged."""
    found = set()
    for process in processes:
        for table in ("tcp", "tcp6", "unix"):
            with suppress(OSError):  # The process has ended, or the kernel has no IPv6.
                for words in map(str.split, read_proc_lines(PROC / str(process.pid) / "net" / table)):
                    if table == "unix" and words[3:4] == [_UNIX_LISTENS]:
                        found.add(f"the socket {PurePosixPath(words[-1]).name}")
                    elif table != "unix" and words[3:4] == [_TCP_LISTENS]:
                        found.add(f"port {int(words[1].partition(':')[2], 16)}")
    return found


def flush() -> None:
    """Have Postfix try all waiting mail now. That would override a pause, so the settings are read first."""
    postfix = find_postfix(max_age_s=1)
    if postfix and not postfix.paused:
        with suppress(ProgramError):  # The test mail and the length of the queue show if that has mattered.
            ask(*commands.flush_queue(commands.config_in_use()))


def tend(call: Call, postfix: Postfix, processes: Iterable[Process], *, is_well: bool, is_late: bool) -> None:
    """Measure the queue, and flush it once whenever there is a new reason to expect that its mail can go.

    The reasons are a start of Postfix, a change among its back ends, and a test mail that `is_late` or no longer is.
    """
    listening = sorted(listeners(processes).intersection(postfix.back_ends))
    occasion = (postfix.master, listening, is_late)
    if _OCCASION.read(_FLUSHED) != occasion:
        _OCCASION.write(_FLUSHED, occasion)
        flush()
    elif is_well and not is_late:
        memory.change(call, back_ends=listening)
    measure = partial(diagnose.measure_queue, postfix.queue)
    measurements.measure_if_due(call, "queue", measure, diagnose.MEASURE_EVERY_S)

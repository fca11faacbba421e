"""Lets the regular test of a spare reuse the settings that its last run has read, while nothing has changed.

Only settings are kept, never a verdict. Each test still checks the files, accounts, ports and filters that they name.

A spare tests regularly whether it could start each service. A "mark" is a text that changes whenever its source does.
"""

import socket
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from hamail.ocf.agent import Call
from hamail.ocf.notes import Note
from hamail.ocf.saved_state import delete_note
from hamail.system.packages.package_manager import DPKG_STATUS
from hamail.system.processes import boottime_s

REREAD_S = 600.0  # The settings are read again after this time, even if nothing seems to have changed.
# A change to one of these paths shows that packages, accounts or units have changed, and discards the saved settings.
SURROUNDINGS = (DPKG_STATUS, *map(Path, ("/etc", "/usr/sbin", "/etc/systemd/system", "/run/systemd/system")))

_TESTED = Note(tuple[int, float, dict[str, str]])  # The checksum of the settings, when they were read, and the cache.


@contextmanager
def remembering(call: Call, name: str, mark_of_settings: Callable[[], str]) -> Iterator[dict[str, str]]:
    """Yield what the last test has put into this dictionary, or an empty one if all settings must be read again.

    They are read again after a change, after a test that has not passed, after REREAD_S, and whenever a command asks
    for the test. `mark_of_settings` returns a text that changes with them, or "" if it cannot tell.
    """
    if not call.spare:
        yield {}
        return
    note = f"{name}.tested"
    saved = _TESTED.read(note)
    delete_note(note)  # It is written again below, unless the test raises an exception.
    # hamail_wanted is set if a command has asked for this test. With an empty mark, nothing is reused or saved.
    mark = "" if call.meta("hamail_wanted") else mark_of_settings()
    checksum = zlib.crc32(ascii([mark, dict(call.values), _mark_of_surroundings()]).encode())
    read_s = boottime_s()
    cache: dict[str, str] = {}
    if saved:
        last_checksum, last_read_s, last_cache = saved
        if last_checksum == checksum and 0 <= read_s - last_read_s < REREAD_S:
            read_s = last_read_s
            cache = last_cache
    yield cache
    if mark:
        _TESTED.write(note, (checksum, read_s, cache))


def _mark_of_surroundings() -> list[str]:
    """Return the host name and the change times of SURROUNDINGS."""
    marks = [socket.gethostname()]
    for path in SURROUNDINGS:
        with suppress(OSError):
            marks.append(f"{path} {path.stat().st_ctime_ns}")
    return marks

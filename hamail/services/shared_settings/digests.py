"""Records digests of the files and accounts that a mail service needs, so that hamaild can compare the nodes.

The agents call this in each monitor and in each test of the spare. Files are read only after one has changed.
"""

import grp
import math
import os
import pwd
import stat
import time
import zlib
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from msgspec import Struct

from hamail.ocf import measurements, saved_state
from hamail.ocf.agent import Call
from hamail.services.shared_settings import release_bound, shared_files
from hamail.system import service_files
from hamail.system.packages import dpkg
from hamail.system.processes import boottime_s
from hamail.system.stored_records import HintRecord
from hamail.system.timed_probe import ProbeFailed, ProbeHung, run_with_deadline

LIMIT_S = 3.0  # The time limit for computing the digests.
CLOCK_TICK_S = 0.02  # The time stamps of files lag behind the clock by at most this much.
# The digests are computed again after this time, since some changes, such as a new mail folder, touch no watched file.
REREAD_S = 900.0
ACCOUNT_FILES = ("/etc/passwd", "/etc/group")
FILE_BYTES_MAX = 64 << 20
DIGEST_CHARS = 4  # Two bytes are enough to show a difference, but too few to test guesses of a password in the file.
EXACT_CHARS = 16  # The length of an exact digest of a file that everybody may read.
EXACT_BYTES_MAX = 8 << 20
MAIL_OWNERS = ("vmail", "mail")


class _Validity(Struct):
    """The part of the digests' file that shows whether they are still current."""

    until_s: float
    mark: str
    watched: list[str]


_VALIDITY = HintRecord(_Validity, any_value=True)


class Needs(NamedTuple):
    """What a service needs on every node."""

    files: list[Path]
    others: dict[str, str]  # Its accounts and domains.
    # What its settings say about who gets mail, and where. This is compared only if the settings themselves cannot be.
    essentials: dict[str, str]


def file_digest(path: Path, *, exact: bool = False) -> str:
    """Return a digest of what must be equal in this file on all nodes, or "" if the file cannot be read.

    With `exact`, every byte counts, and the digest is longer if everybody may read the file.
    """
    import hashlib  # It loads OpenSSL, which the agents' server does not need.

    try:
        with service_files.open_plain(path) as (file, _):
            status = os.fstat(file.fileno())
            if exact and status.st_size > EXACT_BYTES_MAX:
                return ""
            content = file.read(FILE_BYTES_MAX)
    except OSError:
        return ""
    if exact:
        is_public = status.st_mode & stat.S_IROTH
        length = EXACT_CHARS if is_public else DIGEST_CHARS
        return hashlib.sha256(content).hexdigest()[:length]
    return hashlib.sha256(shared_files.comparable(path, content)).hexdigest()[:DIGEST_CHARS]


def account_ids(names: Iterable[str]) -> dict[str, str]:
    """Return the numbers of the users and groups with these names. Files on the storage name their owner by number."""
    ids = {}
    for name in dict.fromkeys(names):
        with suppress(KeyError, ValueError):
            user = pwd.getpwnam(name)
            ids[f"user {name}"] = f"{user.pw_uid}:{user.pw_gid}"
        with suppress(KeyError, ValueError):
            ids[f"group {name}"] = str(grp.getgrnam(name).gr_gid)
    return ids


def record(call: Call, find_needs: Callable[[set[str]], Needs]) -> None:
    """Bring the resource's digests up to date. If that fails, they grow old, and hamaild ignores them."""
    path = measurements.file_for_hamaild(call, "digests")
    if path is None or call.probe or call.is_single or call.remaining_s(measurements.RESERVE_S) < LIMIT_S:
        return
    last = _VALIDITY.read(path)
    with suppress(OSError, ValueError):
        # If no watched file has changed, only the file's time is renewed, which shows hamaild that it is still
        # current.
        if last and boottime_s() < last.until_s and last.mark == _change_mark(last.watched, spare=call.spare):
            os.utime(path)
            return
    if saved_state.find_background(path.name):
        return  # The previous attempt still hangs.
    try:
        run_with_deadline(lambda: _write(path, find_needs, spare=call.spare), LIMIT_S)
    except (ProbeFailed, ProbeHung) as error:
        if isinstance(error, ProbeHung) and error.child is not None:
            # Record the hanging child, so that `find_background` above finds it next time.
            saved_state.write_note(path.name, f"{error.child.pid} {error.child.start_ticks}")


def record_for_stack(call: Call) -> None:
    """Like `record`, for a stack. Its accounts are in its containers, and so move with them."""
    mounts = call.meta("hamail_mounts").splitlines() or None
    record(call, lambda visited: Needs(shared_files.docker_files(mounts, visited), {}, {}))


def _write(path: Path, find_needs: Callable[[set[str]], Needs], *, spare: bool) -> str:
    began_s = time.time()
    visited = {*ACCOUNT_FILES, str(shared_files.KNOWN_HOSTS), os.path.realpath(dpkg.OS_RELEASE)}
    files, others, essentials = find_needs(visited)
    digests = {str(file): digest for file in files if (digest := file_digest(file))} | others
    watched = sorted(visited)
    until_s = boottime_s() + REREAD_S
    mark = _change_mark(watched, spare=spare, before_s=began_s - CLOCK_TICK_S)
    recorded = {
        "until_s": until_s,
        "mark": mark,
        "watched": watched,
        "digests": digests,
        "release": dpkg.release(),
        "settings": release_bound.settings_among(map(str, files)),
        "essentials": essentials,
    }
    measurements.write_for_hamaild(path, recorded)
    return ""


def _change_mark(paths: Iterable[str], *, spare: bool, before_s: float = math.inf) -> str:
    """Return a text that changes with these files, or "" if one may have changed while it was read.

    That is the case for a file that has changed since the Unix time `before_s`.
    """
    marks = [f"{spare}"]
    for path in paths:
        with suppress(OSError):
            status = os.lstat(path)
            if before_s <= status.st_ctime <= time.time():
                return ""
            marks.append(f"{path!r} {status.st_ino} {status.st_ctime_ns}")
    return str(zlib.crc32("\n".join(marks).encode()))

"""Where Dovecot's mail is, and when its agent searches there for stale locks.

`location` is the setting mail_path, before Dovecot 2.4 mail_location.
"""

import os
from contextlib import suppress
from pathlib import Path

from hamail.ocf import away, dotlocks, unclean
from hamail.ocf.agent import Call
from hamail.ocf.codes import Code, Failure
from hamail.ocf.commands import need, run
from hamail.ocf.mounts import mount_of
from hamail.ocf.process import boottime_s

LOCKS_WAIT_S = 0.1
LOCKS_SEARCH_S = 500.0  # by then Dovecot and Postfix take stale locks over automatically
NICENESS = 10
IONICE_S = 5.0
REMOTE = ("nfs", "cifs", "smb", "ceph", "fuse", "9p", "virtiofs", "lustre")  # another machine's clock sets file times


def _fixed_folder(location: str) -> str:
    """The folder above all mailboxes; "" when that depends on the users' homes."""
    place = location if location.startswith("/") else location.partition(":")[2]
    root = place.partition(":")[0].partition("%")[0].rpartition("/")[0]
    return root if root.startswith("/") else ""


def store_of(call: Call, location: str) -> str:
    """A folder on the mail store, "" when none is known."""
    points = away.mount_points(call)
    return points[0] if len(points) == 1 else _fixed_folder(location) or call.text("mount")


def _lock_roots(call: Call, location: str) -> list[str]:
    """All the group's storage, since homes, links and namespaces can lead anywhere on it; and a store outside it."""
    roots, fixed = list(away.mount_points(call)), _fixed_folder(location)
    holder = mount_of(fixed) if fixed and not away.below(fixed, roots) else None
    if holder is not None and (not roots or holder.point != "/"):
        roots.append(fixed)
    return [root for root in roots if Path(root).is_dir()]


def remove_stale_locks(call: Call, location: str) -> dotlocks.Search | None:
    """Only if hamail guarantees that no other node has the storage. Returns the search if it is to continue.

    A planned stop leaves locks too when it has to kill a process. That is rare, so the start does not wait for them.
    """
    limit_s = call.number("lock_scan_timeout")
    if call.epoch is None or not limit_s:
        return None
    try:
        roots = _lock_roots(call, location)
        search = dotlocks.Search(roots)
    except OSError as error:
        raise Failure(Code.GENERIC, f"the mail store cannot be read: {error}") from None
    remote = any(mount.fstype.startswith(REMOTE) for mount in map(mount_of, roots) if mount is not None)
    if call.released and not remote and not any(map(unclean.marked, roots)):
        return search
    end_s = boottime_s() + (limit_s if remote or call.given("lock_scan_timeout") else LOCKS_WAIT_S)
    complete = search.run(lambda: boottime_s() < end_s)
    for root in roots:
        unclean.clear(root)
    if search.removed:
        call.warn(f"removed {search.removed} lock files that the previously active node left below {', '.join(roots)}")
    return None if complete or remote else search


def finish_search(search: dotlocks.Search) -> None:
    """Agents run at the highest priority for CPU and disk, but here the users come first."""
    os.nice(max(0, NICENESS - os.nice(0)))
    with suppress(Failure):
        run([need("ionice"), "--class", "best-effort", "--classdata", "7", "--pid", str(os.getpid())], IONICE_S)
    end_s = boottime_s() + LOCKS_SEARCH_S
    search.run(lambda: boottime_s() < end_s)

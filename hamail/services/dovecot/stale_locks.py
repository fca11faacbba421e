"""Removes the lock files that a dead node or a killed process left in mailboxes.

Dovecot and Postfix guard mailboxes and indexes with files such as `dovecot-uidlist.lock`. They cannot know whether a
lock's owner on another node is alive, so they wait for minutes before they break the lock. Removing a lock that is in
use would let two programs write to one mailbox. So locks are removed only when hamail guarantees that no other node has
the storage. A lock is kept if it is newer than the search, or if a process on this node may hold it, because mail may
already be running during the search.
"""

import os
import re
import stat
import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from hamail.ocf import unmounted_paths
from hamail.ocf.agent import Call
from hamail.ocf.codes import Code, Failure
from hamail.ocf.commands import require_program, run
from hamail.services.base import mountpoint
from hamail.services.base.places import tops_below
from hamail.system.mounts import mount_of
from hamail.system.processes import boottime_s, find
from hamail.system.timed_probe import ProbeFailed, ProbeHung, run_with_deadline

# Maildir's message folders. The search skips them, as they hold many files but no locks.
MESSAGE_FOLDERS = frozenset({"cur", "new", "tmp"})
# hamail's own folders in a mount point begin like this. One of them is the snapshot for backups, which has as many
# folders as all mailboxes together.
OWN_PREFIX = ".hamail-"
# The names of Dovecot's own lock files, such as dovecot-uidlist.lock or dovecot.index.log.newlock.
DOVECOT_LOCK = re.compile(
    r"""\.?(dovecot-(uidlist|keywords|acl|acl-list|attributes|quota|sync|vsize|fts|uidvalidity|box-sync)
    |dovecot\.(\w+\.)?(index|log|lda-dupes|autoexpunge)(\.[\w.]+)?
    |subscriptions|maildirsize|mailboxes)\.(new)?lock""",
    re.VERBOSE,
)
LOCK_SUFFIXES = (".lock", ".newlock")
LOCK_OWNER = re.compile(rb"\s*(?:(\d{1,9})(?::\S+)?)?[\s\0]*")  # A lock file contains "pid:host", a pid, or nothing.
HEAD_BYTES = 512  # How much of a file is read to recognise a lock or an mbox.
CLOCK_TOLERANCE_S = 0.1  # The allowance for comparing a file's time with the clock.
CLOCK_READINGS = 3


class StaleLockSearch:
    """Searches mail folders and removes the lock files that were created before this object.

    Create the object before launching Dovecot, so that the new Dovecot's locks are kept. File timestamps lag by a few
    milliseconds, but launching Dovecot takes longer than that. On NFS, the timestamps come from another machine's
    clock, so there the whole search must end before Dovecot starts.

    The search is breadth first, so inboxes come before deeper folders. Below each of the `roots`, it follows no
    symbolic link and enters no other file system.
    """

    def __init__(self, roots: Iterable[str]) -> None:
        self.removed = 0
        # Each entry is a folder's path, and the device number of the file system that its search must stay on.
        self._pending_folders = deque((top, Path(root).stat().st_dev) for root in roots for top in tops_below(root))
        # For each device number, the Unix time at which hamail mounted it, or None.
        self._mounted_s = {device: mountpoint.mount_time_s(root) for root, device in self._pending_folders}
        self._roots = {root for root, _ in self._pending_folders}
        self._began_s = boottime_s()
        self._began_wall_s = time.time()
        self._offset_s = _clock_offset_s()

    def run(self, in_time: Callable[[], bool]) -> bool:
        """Search until `in_time` returns False. Return True if every folder has been searched."""
        while self._pending_folders:
            # Skip a folder that cannot be read. A user may have deleted it, and broken storage is detected elsewhere.
            with suppress(OSError):
                self._visit(*self._pending_folders.popleft())
            if not in_time():
                break
        return not self._pending_folders

    def _visit(self, path: str, device: int) -> None:
        folder = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        try:
            if os.fstat(folder).st_dev != device:
                return
            below = set()
            with os.scandir(folder) as entries:
                for entry in entries:
                    if entry.is_dir(follow_symlinks=False):
                        below.add(entry.name)
                    elif entry.name.endswith(LOCK_SUFFIXES):
                        with suppress(OSError):  # The lock's owner may have just removed it.
                            self._remove_if_stale(folder, entry.name)
            # Skip Maildir's cur, new and tmp folders only if all three exist. Otherwise a folder with such a name
            # belongs to a user or mailbox of that name, and must be searched.
            if below >= MESSAGE_FOLDERS:
                below -= MESSAGE_FOLDERS
            if path in self._roots:
                below = {name for name in below if not name.startswith(OWN_PREFIX)}
            self._pending_folders.extend((f"{path}/{name}", device) for name in below)
        finally:
            os.close(folder)

    def _remove_if_stale(self, folder: int, name: str) -> None:
        """Remove a lock of Dovecot or of an mbox, unless it is new or a process on this node may hold it."""
        lock, content = _stat_and_read_first_bytes(folder, name)
        owner = LOCK_OWNER.fullmatch(content)
        inodes = {lock.st_ino}
        pid = int(owner[1] or 0) if owner else 0
        # Keep a new lock, and a file that begins with "From ", which is an mbox whose name merely ends like a lock's.
        if self._is_created_since(lock, self._began_wall_s) or content.startswith(b"From "):
            return
        if not DOVECOT_LOCK.fullmatch(name):  # Any other NAME.lock must be the lock of an mbox called NAME.
            mailbox, mail = _stat_and_read_first_bytes(folder, name.removesuffix(".lock"))
            is_empty_or_mbox = mail[:5] in {b"", b"From "}
            if owner is None or not name.endswith(".lock") or not is_empty_or_mbox:
                return  # The file is not the lock of an mbox.
            mounted_s = self._mounted_s.get(lock.st_dev)
            is_from_this_node = mounted_s is not None and self._is_created_since(lock, mounted_s)
            if is_from_this_node and (not pid or find(pid)):
                # Keep a lock created since this node mounted the storage: Postfix, procmail or mutt may still hold it.
                return
            inodes.add(mailbox.st_ino)
        # Keep the lock if a process has a kernel lock on it or on its mbox, or if its owner still runs here.
        if inodes & _locked_inodes() or self._is_older_dovecot_process(pid):
            return
        # An unchanged time shows that the file has not been replaced by a new lock meanwhile.
        if os.lstat(name, dir_fd=folder).st_ctime_ns == lock.st_ctime_ns:
            os.unlink(name, dir_fd=folder)
            self.removed += 1

    def _is_created_since(self, lock: os.stat_result, since_s: float) -> bool:
        """True if the lock file was created between `since_s` and now.

        A timestamp in the future gives False, because another node, whose clock was ahead, must have written it. If
        this node's own clock was set back, the accepted time range is widened by that amount.
        """
        now_s = time.time()
        set_back_s = self._offset_s - _clock_offset_s()
        slack_s = set_back_s + CLOCK_TOLERANCE_S if set_back_s > CLOCK_TOLERANCE_S / 100 else 0.0
        # Allow one more second if the timestamp is rounded to whole seconds, as on ext4 with 128-byte inodes.
        if lock.st_ctime.is_integer():
            slack_s += 1
        return since_s - slack_s <= lock.st_ctime <= now_s + slack_s + CLOCK_TOLERANCE_S

    def _is_older_dovecot_process(self, pid: int) -> bool:
        """True if `pid` is a Dovecot program that was already running when this search began.

        Programs such as dovecot-lda and doveadm can keep running while Dovecot is restarted.
        """
        process = find(pid)
        if process is None or not any(word in process.exe() for word in ("/dovecot/", "/doveadm")):
            return False
        return process.start_ticks / os.sysconf("SC_CLK_TCK") <= self._began_s


def _clock_offset_s() -> float:
    """Return how far the wall clock is ahead of the time since boot. That changes only if the wall clock is set.

    If the process is paused between reading the two clocks, the result is too large. So the smallest of a few counts.
    """
    offsets_s = []
    for _ in range(CLOCK_READINGS):
        since_boot_s = boottime_s()
        offsets_s.append(time.time() - since_boot_s)
    return min(offsets_s)


def _stat_and_read_first_bytes(folder: int, name: str) -> tuple[os.stat_result, bytes]:
    """Return the status and first bytes of a regular file, or raise OSError.

    The access time is preserved, because shells use it to decide whether an mbox has unread mail.
    """
    handle = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOATIME, dir_fd=folder)
    try:
        status = os.fstat(handle)
        if not stat.S_ISREG(status.st_mode):
            raise OSError(f"{name} is not a regular file")
        return status, os.read(handle, HEAD_BYTES)
    finally:
        os.close(handle)


def _locked_inodes() -> set[int]:
    """Return the inodes that are listed in /proc/locks.

    A program that writes to an mbox holds a kernel lock as well as a lock file, so these inodes are still in use.
    """
    return {int(inode) for inode in re.findall(r" \w+:\w+:(\d+) ", Path("/proc/locks").read_text())}


# The functions below decide where and when the agent searches for stale locks. Their `location` argument is the value
# of Dovecot's mail_path setting (mail_location before Dovecot 2.4).

LOCKS_WAIT_S = 0.1  # How long a start waits for the search by default.
# The time limit of the background search for stale locks. A longer search is pointless, because by then Dovecot and
# Postfix break stale locks automatically.
LOCKS_SEARCH_S = 500.0
NICENESS = 10
IONICE_S = 5.0
# On these file systems, another machine's clock sets the file times.
REMOTE_FILE_SYSTEMS = ("nfs", "cifs", "smb", "ceph", "fuse", "9p", "virtiofs", "lustre")


def _mailbox_root(location: str) -> str:
    """Return the folder that contains all mailboxes, or "" if the mailboxes are in the users' homes."""
    place = location if location.startswith("/") else location.partition(":")[2]
    root = place.partition(":")[0].partition("%")[0].rpartition("/")[0]
    return root if root.startswith("/") else ""


def mail_store_folder(call: Call, location: str) -> str:
    """Return a folder on the mail store, or "" if none is known."""
    points = unmounted_paths.mount_points(call)
    return points[0] if len(points) == 1 else _mailbox_root(location) or call.text("mount")


def _folders_to_search(call: Call, location: str) -> list[str]:
    """Return the folders to search for stale locks.

    These are all of the group's mount points, because mail can be anywhere on them. The folder that contains the
    mailboxes is added if it is elsewhere.
    """
    roots = list(unmounted_paths.mount_points(call))
    fixed = _mailbox_root(location)
    holder = mount_of(fixed) if fixed and not unmounted_paths.is_below(fixed, roots) else None
    if holder is not None and (not roots or holder.point != "/"):
        roots.append(fixed)
    return [root for root in roots if Path(root).is_dir()]


def remove_stale_locks(call: Call, location: str) -> StaleLockSearch | None:
    """Remove stale lock files, but only if hamail guarantees that no other node has the storage.

    If the search is unfinished, return it, so that the caller can continue it in the background. After a planned stop,
    which rarely leaves locks, the search is returned unstarted so that Dovecot starts at once.
    """
    limit_s = call.number("lock_scan_timeout")
    # On a single server, a lock may be that of a program which hamail does not run, and Dovecot knows its own.
    if call.epoch is None or call.is_single or not limit_s:
        return None
    try:
        roots = _folders_to_search(call, location)
        search = StaleLockSearch(roots)
    except OSError as error:
        raise Failure(Code.GENERIC, f"the mail store cannot be read: {error}") from None
    remote = any(mount.fstype.startswith(REMOTE_FILE_SYSTEMS) for mount in map(mount_of, roots) if mount is not None)
    if call.released and not remote and not any(map(mountpoint.was_unmounted_uncleanly, roots)):
        return search
    end_s = boottime_s() + (limit_s if remote or call.given("lock_scan_timeout") else LOCKS_WAIT_S)
    complete = search.run(lambda: boottime_s() < end_s)
    for root in roots:
        mountpoint.clear_unclean_mark(root)
    if search.removed:
        call.warn(f"removed {search.removed} lock files that the previously active node left below {', '.join(roots)}")
    return None if complete or remote else search


def remove_locks_in(mailbox: str, seconds: float) -> None:
    """Remove the stale locks in one mailbox while Dovecot is stopped. The next start searches for any that remain."""

    def search() -> None:
        StaleLockSearch([mailbox]).run(lambda: True)

    with suppress(ProbeFailed, ProbeHung):
        run_with_deadline(search, seconds)


def finish_search(search: StaleLockSearch) -> None:
    """Finish the search for stale locks at low CPU and disk priority, so that it does not slow down mail users."""
    os.nice(max(0, NICENESS - os.nice(0)))
    with suppress(Failure):
        run(
            [require_program("ionice"), "--class", "best-effort", "--classdata", "7", "--pid", str(os.getpid())],
            IONICE_S,
        )
    end_s = boottime_s() + LOCKS_SEARCH_S
    search.run(lambda: boottime_s() < end_s)
